//! Exports the live services in the formats of other programs.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use muster_base::util::collect::CollectMap;

use super::list::HeartbeatStatus;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceListFormat {
    /// Shell variables, also valid for `EnvironmentFile=`: `WEB="10.0.0.7:80 10.0.0.8:80"`.
    Env,
    /// Lines of hosts(5).
    Hosts,
    /// HAProxy `backend` sections.
    Haproxy,
    /// Targets of Prometheus' file service discovery.
    Prometheus,
}

/// Environment variables that the exported service list must never set, because they control shells and other programs
/// (environ(7), ld.so(8)).
const RESERVED_VARIABLES: [&str; 22] = [
    "BASHOPTS",
    "CDPATH",
    "EDITOR",
    "ENV",
    "HOME",
    "IFS",
    "LANG",
    "LANGUAGE",
    "LOGNAME",
    "MAIL",
    "OLDPWD",
    "PAGER",
    "PATH",
    "PROMPT_COMMAND",
    "PS1",
    "PS4",
    "PWD",
    "SHELL",
    "SHELLOPTS",
    "TERM",
    "TMPDIR",
    "USER",
];
const RESERVED_VARIABLE_PREFIXES: [&str; 6] = ["BASH_", "GLIBC_", "LC_", "LD_", "MUSTER_", "SYSTEMD_"];

/// Renders the service instances in the given output format. Generated host names end in `domain`. Instances without an
/// address are omitted. Instances without a port are omitted if the format needs a port.
pub fn render_services(instances: &[HeartbeatStatus], style: ServiceListFormat, domain: &str) -> String {
    let mut services: BTreeMap<&str, Vec<&HeartbeatStatus>> = BTreeMap::new();
    // An invalid host name could inject lines or names into hosts(5).
    let is_shown = |instance: &&HeartbeatStatus| {
        target_address(instance, style).is_some()
            && (style != ServiceListFormat::Hosts || is_valid_hostname(instance.service()))
    };
    for instance in instances.iter().filter(is_shown) {
        services.entry(instance.service()).or_default().push(instance);
    }
    match style {
        ServiceListFormat::Env => {
            render_each_service(convert_service_names(services, shell_variable_name), |service, instances| {
                let targets: Vec<String> =
                    instances.iter().filter_map(|instance| target_address(instance, style)).collect();
                format!("{service}=\"{}\"\n", targets.join(" "))
            })
        }
        ServiceListFormat::Hosts => {
            render_each_service(convert_service_names(services, str::to_string), |service, instances| {
                let names = |instance: &&HeartbeatStatus| {
                    let address = instance.address.as_deref().unwrap_or_default();
                    // Add the service name without the domain only if it cannot shadow a dotted DNS name or localhost.
                    let is_short = !service.contains('.') && !service.eq_ignore_ascii_case("localhost");
                    let short = if is_short { format!(" {service}") } else { String::new() };
                    format!("{address}\t{service}.service.{domain}{short}\n")
                };
                instances.iter().map(names).collect()
            })
        }
        ServiceListFormat::Haproxy => {
            render_each_service(convert_service_names(services, haproxy_name), |service, instances| {
                let mut taken = BTreeSet::new();
                let mut server = |instance: &&HeartbeatStatus| {
                    let target = target_address(instance, style).unwrap_or_default();
                    let name =
                        format!("{}-{}", haproxy_name(instance.host()), haproxy_name(instance.name.as_str()));
                    let name = unique_name(name, &mut taken);
                    format!("    server {name} {target} check\n")
                };
                format!("backend {service}\n{}", instances.iter().map(&mut server).collect::<String>())
            })
        }
        ServiceListFormat::Prometheus => {
            let group = |instance: &HeartbeatStatus| {
                Some(
                    json!({ "targets": [target_address(instance, style)?], "labels": prometheus_labels(instance) }),
                )
            };
            let groups: Vec<Value> =
                services.values().flatten().filter_map(|instance| group(instance)).collect();
            format!("{:#}\n", Value::Array(groups))
        }
    }
}

/// Applies the function `convert_name` to each service name. Appends underscores if two results collide.
fn convert_service_names<'a>(
    services: BTreeMap<&str, Vec<&'a HeartbeatStatus>>,
    convert_name: impl Fn(&str) -> String,
) -> BTreeMap<String, Vec<&'a HeartbeatStatus>> {
    let mut taken = BTreeSet::new();
    services
        .into_iter()
        .map(|(service, instances)| (unique_name(convert_name(service), &mut taken), instances))
        .collect_map()
}

/// Makes `name` unique by appending underscores until it is not in `taken`. Adds the result to `taken` and returns it.
fn unique_name(mut name: String, taken: &mut BTreeSet<String>) -> String {
    while !taken.insert(name.clone()) {
        name.push('_');
    }
    name
}

fn render_each_service(
    services: BTreeMap<String, Vec<&HeartbeatStatus>>,
    render: impl Fn(&str, &[&HeartbeatStatus]) -> String,
) -> String {
    services.iter().map(|(service, instances)| render(service, instances)).collect()
}

/// Returns the `address[:port]` of a service instance. Returns `None` if the address is unknown, or if the output format
/// needs a port and the instance has none.
fn target_address(instance: &HeartbeatStatus, style: ServiceListFormat) -> Option<String> {
    let address = instance.address.as_deref()?;
    let address = if address.contains(':') { format!("[{address}]") } else { address.to_string() };
    match (instance.port(), style) {
        (Some(port), _) => Some(format!("{address}:{port}")),
        (None, ServiceListFormat::Env | ServiceListFormat::Hosts) => Some(address),
        (None, ServiceListFormat::Haproxy | ServiceListFormat::Prometheus) => None,
    }
}

fn prometheus_labels(instance: &HeartbeatStatus) -> Value {
    let mut labels = Map::new();
    labels.insert("service".into(), instance.service().into());
    labels.insert("machine".into(), instance.host().into());
    let mut plain_tags = Vec::new();
    for tag in instance.record.iter().flat_map(|beat| &beat.service_info.tags) {
        match tag.split_once('=') {
            Some((key, value)) => {
                labels.insert(format!("tag_{}", sanitize_name(key).replace('-', "_")), value.into());
            }
            None => plain_tags.push(tag.as_str()),
        }
    }
    if !plain_tags.is_empty() {
        labels.insert("tags".into(), plain_tags.join(",").into());
    }
    Value::Object(labels)
}

fn is_valid_hostname(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

/// Converts a service name to a safe shell variable name.
fn shell_variable_name(service: &str) -> String {
    let name = sanitize_name(service).replace('-', "_").to_uppercase();
    let is_special = RESERVED_VARIABLES.contains(&name.as_str())
        || RESERVED_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    match name.starts_with(|first: char| first.is_ascii_digit()) || is_special {
        true => format!("_{name}"),
        false => name,
    }
}

/// Replaces all characters except letters, digits and `-_.:`, as HAProxy requires.
fn haproxy_name(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.:".contains(c), "_")
}

/// Replaces all characters except letters, digits, `-` and `_`.
fn sanitize_name(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_heartbeats() -> Vec<HeartbeatStatus> {
        let instance = |name: &str, machine: &str, address: &str, place: &str| {
            let beat = format!(r#"{{"since":"2026-01-31T12:00:00Z","ttl":5,"source":"agent"{place}}}"#);
            HeartbeatStatus {
                name: name.parse().unwrap(),
                machine: machine.parse().unwrap(),
                hostname: Some(machine.into()),
                address: Some(address.into()),
                state: "alive",
                remaining_ttl: None,
                record: serde_json::from_str(&beat).unwrap(),
            }
        };
        vec![
            instance("backup.timer", "m1", "10.0.0.1", ""),
            instance("web@1.service", "m1", "10.0.0.1", r#","port":80,"tags":["rack=7","primary"]"#),
            instance("web@2.service", "m2", "fd00::2", r#","port":80"#),
        ]
    }

    #[test]
    fn env_and_hosts_formats_list_every_service() {
        assert_eq!(
            render_services(&sample_heartbeats(), ServiceListFormat::Env, "muster"),
            "BACKUP_TIMER=\"10.0.0.1\"\nWEB=\"10.0.0.1:80 [fd00::2]:80\"\n"
        );
        assert_eq!(
            render_services(&sample_heartbeats(), ServiceListFormat::Hosts, "muster"),
            "10.0.0.1\tbackup.timer.service.muster\n\
             10.0.0.1\tweb.service.muster web\nfd00::2\tweb.service.muster web\n"
        );
    }

    #[test]
    fn unsafe_and_colliding_names_are_sanitized() {
        let mut lines = sample_heartbeats();
        lines[0].name = "x localhost".parse().unwrap();
        assert!(!render_services(&lines, ServiceListFormat::Hosts, "muster").contains("localhost"));
        (lines[1].name, lines[2].name) = ("my-web".parse().unwrap(), "my_web".parse().unwrap());
        assert_eq!(
            render_services(&lines[1..], ServiceListFormat::Env, "muster"),
            "MY_WEB=\"10.0.0.1:80\"\nMY_WEB_=\"[fd00::2]:80\"\n"
        );
        let mut special = lines.clone();
        (special[1].name, special[2].name) = ("path".parse().unwrap(), "ld-preload".parse().unwrap());
        assert_eq!(
            render_services(&special[1..], ServiceListFormat::Env, "muster"),
            "_LD_PRELOAD=\"[fd00::2]:80\"\n_PATH=\"10.0.0.1:80\"\n"
        );
        // Two machines may have the same host name.
        (lines[1].name, lines[1].hostname) = (lines[2].name.clone(), lines[2].hostname.clone());
        let proxy = render_services(&lines[1..], ServiceListFormat::Haproxy, "muster");
        assert!(proxy.contains("server m2-my_web 10") && proxy.contains("server m2-my_web_ [fd"), "{proxy}");
    }

    #[test]
    fn haproxy_and_prometheus_formats_list_services_with_a_port() {
        let text = "backend web\n    server m1-web_1.service 10.0.0.1:80 check\n    server m2-web_2.service [fd00::2]:80 check\n";
        assert_eq!(render_services(&sample_heartbeats(), ServiceListFormat::Haproxy, "muster"), text);
        let groups: Value = serde_json::from_str(&render_services(
            &sample_heartbeats(),
            ServiceListFormat::Prometheus,
            "muster",
        ))
        .unwrap();
        let first = json!({ "targets": ["10.0.0.1:80"], "labels": { "service": "web", "machine": "m1", "tag_rack": "7", "tags": "primary" } });
        assert_eq!((groups.as_array().unwrap().len(), &groups[0]), (2, &first));
    }
}
