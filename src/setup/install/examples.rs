//! The examples, alerts and dashboards that the manual expects in `/usr/share/muster`.

pub(super) const EXAMPLES_DIR: &str = "usr/share/muster";

macro_rules! embed {
    ($($name:literal),* $(,)?) => {
        &[$((concat!("usr/share/muster/", $name), include_str!(concat!("../../../contrib/", $name)))),*]
    };
}

/// Relative path and content of each file.
pub(super) const EXAMPLE_FILES: &[(&str, &str)] = embed![
    "alerts/heartbeats.yml",
    "alerts/reboots.yml",
    "alerts/store.yml",
    "alerts/units.yml",
    "dashboards/muster.json",
    "examples/alive@.service",
    "examples/checked.service",
    "examples/configured.service",
    "examples/container/backend.network",
    "examples/container/cache.volume",
    "examples/container/cache@.container",
    "examples/few@.service",
    "examples/follower.service",
    "examples/hourly.service",
    "examples/hungry.service",
    "examples/nightly-backup/nightly-backup.service",
    "examples/picky.service",
    "examples/postgres/pg-main.service",
    "examples/prometheus/node-metrics.service",
    "examples/prometheus/prometheus-ha@.service",
    "examples/replicas@.service",
    "examples/rolling@.service",
    "examples/shop/README.md",
    "examples/shop/db.container",
    "examples/shop/db.sh",
    "examples/shop/httpd.conf",
    "examples/shop/shop.env",
    "examples/shop/shop@.container",
    "examples/shop/visits.cgi",
    "examples/single.service",
    "examples/spread@.service",
    "examples/stateful.service",
    "examples/stubborn.service",
    "examples/web/README.md",
    "examples/web/haproxy.cfg.j2",
    "examples/web/web@.service",
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    #[test]
    fn the_binary_embeds_the_same_examples_as_the_packages() {
        let contrib = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../contrib");
        let (mut pending, mut packaged) =
            (vec!["examples".to_string(), "alerts".into(), "dashboards".into()], BTreeSet::new());
        while let Some(name) = pending.pop() {
            match std::fs::read_dir(contrib.join(&name)) {
                Ok(entries) => pending
                    .extend(entries.map(|entry| format!("{name}/{}", entry.unwrap().file_name().display()))),
                Err(_) => drop(packaged.insert(format!("{EXAMPLES_DIR}/{name}"))),
            }
        }
        assert_eq!(packaged, EXAMPLE_FILES.iter().map(|(name, _)| name.to_string()).collect());
    }
}
