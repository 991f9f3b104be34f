//! Renders templates, such as load balancer configurations, from the state of service discovery.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Enumerator, Object, Serde};
use minijinja::{Environment, ErrorKind, UndefinedBehavior, Value, context};
use serde::Serialize;

use muster_base::ids::MachineId;
use muster_model::records::heartbeat::{HeartbeatName, ServiceInfo};

use super::discovery::Discovery;
use super::list::{CLOSED, HeartbeatStatus, is_ip_or_hostname};
use super::mirror::live_statuses;
use super::silent::SilentCopy;

/// Limit on the instructions of one rendering. A line for each of 10,000 instances takes about a hundredth of it.
const MAX_STEPS: u64 = 20_000_000;
/// Limit on nested loops and blocks. A call of a macro counts several times.
const MAX_DEPTH: usize = 100;
const MAX_OUTPUT_BYTES: usize = 64 << 20;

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

fn template_environment() -> Result<Environment<'static>, String> {
    let syntax =
        SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true).build();
    let mut environment = Environment::new();
    environment.set_syntax(syntax.map_err(|error| error.to_string())?);
    // Make misspelled variables an error.
    environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    environment.set_fuel(Some(MAX_STEPS));
    environment.set_recursion_limit(MAX_DEPTH);
    Ok(environment)
}

/// Checks a template's syntax without rendering it.
pub fn check_template(template: &str) -> Result<(), String> {
    template_environment()?.template_from_str(template).map(drop).map_err(|error| format!("{error:#}"))
}

/// Renders a template. `services.web` lists the instances of the service `web`, and `instances` lists all. Instances
/// without an address are omitted, and so are those that are passed over for a closed port.
pub fn render_template(template: &str, discovery: &Discovery) -> Result<String, String> {
    render_instances(template, &live_statuses(&discovery.heartbeats, &discovery.machines), &discovery.silent)
}

fn render_instances(
    template: &str,
    heartbeats: &[HeartbeatStatus],
    silent: &[SilentCopy],
) -> Result<String, String> {
    let environment = template_environment()?;
    // A copy keeps its position when its machine falls silent, so that the output stays the same.
    let live = heartbeats
        .iter()
        .filter(|it| it.state != CLOSED)
        .filter_map(|it| Some(((&it.name, &it.machine), ServiceInstance::live(it)?)));
    let silent = silent.iter().filter_map(|it| Some(((&it.name, &it.machine), ServiceInstance::silent(it)?)));
    let sorted: BTreeMap<_, _> = live.chain(silent).collect();
    let mut services: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let mut instances = Vec::new();
    for instance in sorted.into_values() {
        let service = instance.service.clone();
        let value = Value::from(Serde(instance));
        services.entry(service).or_default().push(value.clone());
        instances.push(value);
    }
    let context = context! { services => Value::from_object(ServiceInstances(services)), instances };
    let mut output = LimitedOutput(Vec::new());
    let template = environment.template_from_str(template).map_err(|error| format!("{error:#}"))?;
    template.render_captured_to(context, &mut output).map_err(|error| match error.kind() {
        ErrorKind::OutOfFuel => {
            format!("the template takes more than {MAX_STEPS} steps; look for nested loops")
        }
        ErrorKind::WriteFailure => format!("the output has more than {} MiB", MAX_OUTPUT_BYTES >> 20),
        _ => format!("{error:#}"),
    })?;
    String::from_utf8(output.0).map_err(|error| error.to_string())
}

struct LimitedOutput(Vec<u8>);

impl io::Write for LimitedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let fits = self.0.len() + bytes.len() <= MAX_OUTPUT_BYTES;
        if fits { self.0.write(bytes) } else { Err(io::ErrorKind::FileTooLarge.into()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> ServiceInstance<'a> {
    fn live(heartbeat: &'a HeartbeatStatus) -> Option<Self> {
        let info = heartbeat.record.as_ref().map(|beat| beat.service_info.clone()).unwrap_or_default();
        let address = heartbeat.address.as_deref()?;
        Some(Self::new(&heartbeat.name, &heartbeat.machine, heartbeat.host(), address, &info))
    }

    fn silent(copy: &'a SilentCopy) -> Option<Self> {
        let mut addresses = copy.service_info.address.iter().chain(copy.addresses.first());
        let address = addresses.find(|text| is_ip_or_hostname(text))?;
        Some(Self::new(&copy.name, &copy.machine, &copy.hostname, address, &copy.service_info))
    }

    fn new(
        name: &HeartbeatName,
        id: &'a MachineId,
        host: &str,
        address: &'a str,
        info: &ServiceInfo,
    ) -> Self {
        Self {
            name: sanitize_value(name.as_str()),
            service: sanitize_value(info.service_name(name)),
            machine: sanitize_value(host),
            id: id.as_str(),
            address,
            port: info.port,
            tags: info.tags.iter().map(|tag| sanitize_value(tag)).collect(),
            status: info.status.as_deref().unwrap_or_default().replace(char::is_control, " "),
        }
    }
}

/// Replaces the characters in untrusted text that could have a meaning in a configuration file.
fn sanitize_value(text: &str) -> String {
    text.replace(|c: char| !c.is_alphanumeric() && !"-_.:@+=/,".contains(c), "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_template(template: &str, heartbeats: &[HeartbeatStatus]) -> Result<String, String> {
        render_instances(template, heartbeats, &[])
    }

    fn sample_heartbeats() -> Vec<HeartbeatStatus> {
        let heartbeat = |machine: &str| HeartbeatStatus {
            name: "web@1.service".parse().unwrap(),
            machine: machine.parse().unwrap(),
            hostname: None,
            address: Some(format!("10.0.0.{}", &machine[1..])),
            state: "alive",
            remaining_ttl: None,
            record: serde_json::from_str(
                r#"{"since":"2026-01-31T12:00:00Z","ttl":5,"source":"agent","port":80,"tags":["primary"]}"#,
            )
            .unwrap(),
        };
        vec![heartbeat("m1"), heartbeat("m2")]
    }

    #[test]
    fn template_iterates_over_services() {
        let template = "backend web\n{% for it in services.web %}\n  server {{ it.machine }} {{ it.address }}:{{ it.port }}\n{% endfor %}\n";
        assert_eq!(
            render_template(template, &sample_heartbeats()).unwrap(),
            "backend web\n  server m1 10.0.0.1:80\n  server m2 10.0.0.2:80\n"
        );
        assert_eq!(
            render_template(
                "{% for it in services.db %}x{% endfor %}-{{ instances|length }}",
                &sample_heartbeats()
            )
            .unwrap(),
            "-2"
        );
    }

    #[test]
    fn a_silent_copy_renders_as_it_did_before() {
        let (template, live) = ("{{ instances }}", sample_heartbeats());
        let silent = |address: &str| SilentCopy {
            name: live[0].name.clone(),
            machine: live[0].machine.clone(),
            hostname: "m1".into(),
            addresses: vec![address.into()],
            service_info: live[0].record.clone().unwrap().service_info,
        };
        let render = |address| render_instances(template, &live[1..], &[silent(address)]).unwrap();
        assert_eq!(render("10.0.0.1"), render_template(template, &live).unwrap());
        assert_eq!(render("$(id)"), render_template(template, &live[1..]).unwrap());
    }

    #[test]
    fn heartbeat_data_cannot_inject_lines() {
        let mut lines = sample_heartbeats();
        lines[0].hostname = Some("m1 {\n  include /etc/shadow;".into());
        lines[0].record.as_mut().unwrap().service_info.tags = vec!["rack=7".into(), "a\nb\"$(id)".into()];
        let text =
            render_template("{{ instances[0].machine }} {{ instances[0].tags|join(' ') }}", &lines).unwrap();
        assert_eq!(text, "m1_____include_/etc/shadow_ rack=7 a_b___id_");
    }

    #[test]
    fn template_errors_are_reported() {
        let error = render_template(
            "a\n{% for it in services.web %}{{ it.adress }}{% endfor %}",
            &sample_heartbeats(),
        )
        .unwrap_err();
        assert!(error.contains("undefined") && error.contains(":2"), "{error}");
        assert!(
            render_template("{% for %}", &sample_heartbeats()).is_err()
                && check_template("{% for %}").is_err()
        );
        // Errors that depend on the instances only show during rendering.
        assert_eq!(check_template("{{ services.web[0].address }}"), Ok(()));
    }

    #[test]
    fn a_template_is_limited_in_time_output_and_depth() {
        for (template, expected) in [
            ("{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}", "steps"),
            ("{% set line = 'x' * 1000000 %}{% for a in range(99999) %}{{ line }}{% endfor %}", "64 MiB"),
            ("{% macro again() %}{{ again() }}{% endmacro %}{{ again() }}", "recursion limit"),
        ] {
            let error = render_instances(template, &[], &[]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
