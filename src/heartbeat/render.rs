//! Renders templates, such as load balancer configurations, from the live heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Enumerator, Object, Serde};
use minijinja::{Environment, UndefinedBehavior, Value, context};
use serde::Serialize;

use super::list::HeartbeatStatus;

/// A service instance as exposed to templates.
#[derive(Serialize)]
struct ServiceInstance<'a> {
    name: String,
    service: String,
    machine: String,
    id: &'a str,
    address: &'a str,
    port: Option<u16>,
    tags: Vec<String>,
    status: String,
}

/// The instances of each service.
#[derive(Debug)]
struct ServiceInstances(BTreeMap<String, Vec<Value>>);

impl Object for ServiceInstances {
    /// Returns an empty list for an unknown service.
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        Some(Value::from(self.0.get(key.as_str()?).cloned().unwrap_or_default()))
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.0.keys().map(Value::from).collect())
    }
}

fn environment() -> Result<Environment<'static>, String> {
    let syntax =
        SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true).build();
    let mut environment = Environment::new();
    environment.set_syntax(syntax.map_err(|error| error.to_string())?);
    // Make misspelled variables an error.
    environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    Ok(environment)
}

/// Checks a template's syntax without rendering it.
pub fn check(template: &str) -> Result<(), String> {
    environment()?.template_from_str(template).map(drop).map_err(|error| format!("{error:#}"))
}

/// Renders a template. `services.web` lists the instances of the service `web`, and `instances` lists all. Instances
/// without an address are omitted.
pub fn render(template: &str, lines: &[HeartbeatStatus]) -> Result<String, String> {
    let environment = environment()?;
    let mut services: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let mut instances = Vec::new();
    for instance in lines.iter().filter_map(ServiceInstance::new) {
        let service = instance.service.clone();
        let value = Value::from(Serde(instance));
        services.entry(service).or_default().push(value.clone());
        instances.push(value);
    }
    let context = context! { services => Value::from_object(ServiceInstances(services)), instances };
    environment.render_str(template, context).map_err(|error| format!("{error:#}"))
}

impl<'a> ServiceInstance<'a> {
    fn new(line: &'a HeartbeatStatus) -> Option<Self> {
        let place = line.beat.as_ref().map(|beat| &beat.place);
        let status = place.and_then(|place| place.status.as_deref()).unwrap_or_default();
        Some(Self {
            name: sanitize(line.name.as_str()),
            service: sanitize(line.service()),
            machine: sanitize(line.host()),
            id: line.machine.as_str(),
            address: line.address.as_deref()?,
            port: line.port(),
            tags: place.iter().flat_map(|place| &place.tags).map(|tag| sanitize(tag)).collect(),
            status: status.replace(char::is_control, " "),
        })
    }
}

/// Replaces the characters in untrusted text that could have a meaning in a configuration file.
fn sanitize(text: &str) -> String {
    text.replace(|c: char| !c.is_alphanumeric() && !"-_.:@+=/,".contains(c), "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines() -> Vec<HeartbeatStatus> {
        let line = |machine: &str| HeartbeatStatus {
            name: "web@1.service".parse().unwrap(),
            machine: machine.parse().unwrap(),
            hostname: None,
            address: Some(format!("10.0.0.{}", &machine[1..])),
            state: "alive",
            left: None,
            beat: serde_json::from_str(
                r#"{"since":"2026-01-31T12:00:00Z","ttl":5,"source":"agent","port":80,"tags":["primary"]}"#,
            )
            .unwrap(),
        };
        vec![line("m1"), line("m2")]
    }

    #[test]
    fn a_template_goes_over_services() {
        let template = "backend web\n{% for it in services.web %}\n  server {{ it.machine }} {{ it.address }}:{{ it.port }}\n{% endfor %}\n";
        assert_eq!(
            render(template, &lines()).unwrap(),
            "backend web\n  server m1 10.0.0.1:80\n  server m2 10.0.0.2:80\n"
        );
        assert_eq!(
            render("{% for it in services.db %}x{% endfor %}-{{ instances|length }}", &lines()).unwrap(),
            "-2"
        );
    }

    #[test]
    fn whoever_beats_writes_no_lines_of_its_own() {
        let mut lines = lines();
        lines[0].hostname = Some("m1 {\n  include /etc/shadow;".into());
        lines[0].beat.as_mut().unwrap().place.tags = vec!["rack=7".into(), "a\nb\"$(id)".into()];
        let text = render("{{ instances[0].machine }} {{ instances[0].tags|join(' ') }}", &lines).unwrap();
        assert_eq!(text, "m1_____include_/etc/shadow_ rack=7 a_b___id_");
    }

    #[test]
    fn what_is_wrong_with_one_is_said() {
        let error =
            render("a\n{% for it in services.web %}{{ it.adress }}{% endfor %}", &lines()).unwrap_err();
        assert!(error.contains("undefined") && error.contains(":2"), "{error}");
        assert!(render("{% for %}", &lines()).is_err() && check("{% for %}").is_err());
        // Errors that depend on the instances only show during rendering.
        assert_eq!(check("{{ services.web[0].address }}"), Ok(()));
    }
}
