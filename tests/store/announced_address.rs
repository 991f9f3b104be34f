//! The announced address on a machine without an agent.

use std::process::Command;

use serde_json::Value;

use muster_agent::presence::address::candidate_addresses;

use crate::common::lab::binary;
use crate::common::store::{Cluster, Node};

/// Runs `muster -o json LINE` with `selector` as `agent.address`. Returns null if it prints nothing.
fn run(node: &Node, selector: Option<&str>, line: &str) -> Value {
    let mut command = Command::new(binary());
    command.env("MUSTER_CONFIG", "/dev/null").env("MUSTER_STORE_DATA_DIR", node.data_dir());
    command.envs(selector.map(|selector| ("MUSTER_AGENT_ADDRESS", selector)));
    command.args(["--endpoints", &node.url(), "--timeout", "60s", "-o", "json"]).args(line.split(' '));
    let output = command.output().expect("muster runs");
    eprintln!("{line}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

#[test]
fn heartbeat_announces_the_machines_address_until_an_agent_does() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let announced = |selector, options: &str| {
        run(node, selector, &format!("heartbeat beat web --machine m1 --ttl 1h{options}"));
        run(node, None, "heartbeat ls")[0]["address"].clone()
    };
    let (default, local) = (announced(None, ""), candidate_addresses());
    assert!(local.is_empty() || local.iter().any(|(_, address)| default == address.to_string()), "{default}");
    assert_eq!(announced(Some("missing0"), ""), default);
    assert_eq!(announced(Some("203.0.113.1"), ""), "203.0.113.1");
    assert_eq!(announced(Some("203.0.113.1"), " --address 203.0.113.2"), "203.0.113.2");
    let info = r#"{"id":"m1","hostname":"m1","addresses":["203.0.113.3"],"metadata":{},"version":"0.2.0","boot_id":"b","since":"2026-01-31T12:00:00Z"}"#;
    run(node, None, &format!("kv set /muster/machines/m1/info {info}"));
    assert_eq!(announced(Some("203.0.113.1"), ""), "203.0.113.3");
}

#[test]
fn doctor_reports_an_address_setting_that_matches_nothing() {
    let cluster = Cluster::start(1, &[]);
    let local = candidate_addresses();
    let matching = local.first().map(|(interface, _)| (interface.as_str(), "ok"));
    let others = [("missing0", "wrong"), ("203.0.113.8/31", "wrong"), ("203.0.113.9", "unknown")];
    for (selector, state) in others.into_iter().chain(matching) {
        let findings = run(&cluster.nodes[0], Some(selector), "doctor");
        let finding =
            findings.as_array().expect("findings").iter().find(|finding| finding["check"] == "address");
        assert_eq!(finding.expect("the address check")["state"], state, "{selector}");
    }
}
