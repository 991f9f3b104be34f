//! Checks that the cluster's DNS names resolve for the units on this machine that use them.

use muster_base::util::text::abridged_list;
use muster_config::{AgentFragment, AgentSettings, DnsFragment, DnsSettings};
use muster_setup::resolver::do_names_resolve;

use super::{Finding, SettingsSource};

const CHECK_NAME: &str = "names";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NameResolver {
    Machine,
    Container,
}

/// Returns no findings if the settings are invalid, which another check reports.
pub(super) fn check_names(source: &impl SettingsSource) -> Vec<Finding> {
    let agent = source.section::<AgentFragment>().ok().and_then(|agent| AgentSettings::try_from(agent).ok());
    let dns = source.section::<DnsFragment>().ok().and_then(|dns| DnsSettings::try_from(dns).ok());
    let (Some(agent), Some(dns)) = (agent, dns) else { return Vec::new() };
    let files = std::fs::read_dir(agent.run_directory.join("units")).into_iter().flatten().flatten();
    let mut users = Vec::from_iter(files.filter_map(|file| {
        let resolver = needed_resolver(&std::fs::read_to_string(file.path()).ok()?, &dns)?;
        Some((file.file_name().into_string().ok()?, resolver))
    }));
    users.sort_by(|a, b| a.0.cmp(&b.0));
    let check = |resolver| {
        let units =
            abridged_list(users.iter().filter(|(_, used)| *used == resolver).map(|(unit, _)| unit.as_str()));
        if units.is_empty() {
            return None;
        }
        let (works, fix) = match resolver {
            NameResolver::Machine => (do_names_resolve(&dns.domain), "muster dns enable"),
            NameResolver::Container => (
                agent.container_dns.is_some(),
                "muster dns disable; muster dns enable, then unload and start the units (see `muster help containers`)",
            ),
        };
        Some(match works {
            true => Finding::ok(CHECK_NAME, format!("names in .{} are set up for {units}", dns.domain)),
            false => Finding::failed(
                CHECK_NAME,
                format!("names in .{} do not resolve for {units}", dns.domain),
                fix,
            ),
        })
    };
    [NameResolver::Machine, NameResolver::Container].into_iter().filter_map(check).collect()
}

/// Returns the resolver through which a service looks up the cluster's names. Returns `None` if it has no such name, or
/// names its own server.
fn needed_resolver(service: &str, dns: &DnsSettings) -> Option<NameResolver> {
    let has = |text: &str| {
        service.lines().any(|line| !line.trim_start().starts_with(['#', ';']) && line.contains(text))
    };
    let has_name = ["service", "machine"].iter().any(|kind| has(&format!(".{kind}.{}", dns.domain)));
    let has_own_server =
        has("muster-dns.service") || dns.listen.iter().any(|server| has(&server.port().to_string()));
    let is_container = has("podman run ") && !has("--network host") && !has("--network=host");
    (has_name && !has_own_server).then_some(if is_container {
        NameResolver::Container
    } else {
        NameResolver::Machine
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_needs_the_resolver_that_it_asks() {
        let dns = DnsFragment::default().try_into().unwrap();
        for (line, resolver) in [
            ("ExecStart=/bin/psql -h db.service.muster", Some(NameResolver::Machine)),
            ("ExecStart=/usr/bin/podman run --env A=m1.machine.muster a", Some(NameResolver::Container)),
            ("ExecStart=/usr/bin/podman run --network host a db.service.muster", Some(NameResolver::Machine)),
            ("ExecStart=/bin/dig -p 8600 @127.0.0.1 db.service.muster", None),
            ("# db.service.muster", None),
            ("After=db.service", None),
        ] {
            assert_eq!(needed_resolver(&format!("[Service]\n{line}\n"), &dns), resolver, "{line}");
        }
    }
}
