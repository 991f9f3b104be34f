//! Checks the Prometheus metrics, and that the alerts and the dashboard use only metrics that exist.

use crate::common;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use common::TIMEOUT;
use common::lab::{Lab, expect_success, wait_for};

const SETTINGS: &str =
    "[rebootd]\nlisten = \"127.0.0.1:2391\"\nmetrics = true\n\n[dns]\nmetrics = \"127.0.0.1:8601\"";

/// Extracts the metric names from `text`, without histogram suffixes.
fn metric_names(text: &str) -> BTreeSet<String> {
    let is_part = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let words = text.split(|character| !is_part(character));
    let own =
        words.filter(|word| ["muster_", "etcd_", "process_"].iter().any(|begin| word.starts_with(begin)));
    let base_name = |word: &str| {
        let parts = ["_bucket", "_count", "_sum"];
        parts.iter().find_map(|part| word.strip_suffix(part)).unwrap_or(word).to_string()
    };
    own.map(base_name).collect()
}

#[test]
fn alerts_and_dashboard_use_existing_metrics() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib");
    let rules: Vec<_> = fs::read_dir(root.join("alerts"))
        .expect("create a directory")
        .map(|file| file.unwrap().path())
        .collect();
    expect_success(Command::new("promtool").args(["check", "rules"]).args(&rules));
    let board = fs::read_to_string(root.join("dashboards/muster.json")).expect("a dashboard");
    let board: serde_json::Value = serde_json::from_str(&board).expect("JSON");
    let panels = board["panels"].as_array().expect("panels");
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().cloned().unwrap_or_default());
    let expressions: Vec<String> = targets
        .map(|target| target["expr"].as_str().expect("a query").replace("$__rate_interval", "5m"))
        .collect();
    assert!(expressions.len() > 20);
    // promtool validates queries only inside rule files.
    let mut file = "groups:\n  - name: board\n    rules:\n".to_string();
    for (index, expression) in expressions.iter().enumerate() {
        file.push_str(&format!("      - record: board:{index}\n        expr: {expression:?}\n"));
    }
    let directory = tempfile::tempdir().expect("create a directory");
    let path = directory.path().join("board.yml");
    fs::write(&path, file).expect("write the file");
    expect_success(Command::new("promtool").args(["check", "rules"]).arg(&path));

    let lab = Lab::up(1);
    let one = lab.machine(1);
    one.write("/etc/muster/muster.toml.d/figures.toml", SETTINGS);
    one.ok(&["systemctl", "restart", "muster-rebootd"]);
    one.ok(&["systemctl", "start", "muster-dns"]);
    one.write("/root/a.service", "[Service]\nExecStart=/bin/sleep infinity\n[X-Muster]\nHeartbeat=yes\n");
    one.ok(&["muster", "unit", "start", "/root/a.service"]);
    let certificates =
        "--cacert /etc/muster/tls/ca.crt --cert /etc/muster/tls/root.crt --key /etc/muster/tls/root.key";
    let agent = one.ok(&["sh", "-c", &format!("curl -sSfk {certificates} https://10.77.0.11:2390/metrics")]);
    assert!(
        agent.contains("muster_agent_units{state=\"active\"} 1") && agent.contains("muster_engine_leader 1"),
        "{agent}"
    );
    let store = one.ok(&["sh", "-c", &format!("curl -sSf {certificates} https://m1:2379/metrics")]);
    let all = || {
        let more = ["http://127.0.0.1:2391/metrics", "http://127.0.0.1:8601/metrics"]
            .map(|url| String::from_utf8_lossy(&one.run(&["curl", "-sS", url]).stdout).into_owned());
        metric_names(&format!("{agent}{store}{}{}", more[0], more[1]))
    };
    let mut referenced = metric_names(&expressions.join(" "));
    for path in rules {
        let text = fs::read_to_string(&path).expect("rules");
        let queries = text.lines().filter(|line| line.trim_start().starts_with("expr:"));
        referenced.extend(metric_names(&queries.collect::<Vec<_>>().join(" ")));
    }
    wait_for("all referenced metrics", TIMEOUT, || {
        let exported = all();
        let missing: Vec<&String> = referenced.iter().filter(|name| !exported.contains(*name)).collect();
        if !missing.is_empty() {
            println!("not there: {missing:?}");
        }
        missing.is_empty()
    });
    let documented = fs::read_to_string(root.join("doc/details/metrics.md")).expect("a page");
    let agent_metrics = metric_names(&agent);
    let undocumented: Vec<&String> =
        agent_metrics.iter().filter(|name| !documented.contains(*name)).collect();
    assert!(undocumented.is_empty(), "metrics missing from contrib/doc: {undocumented:?}");
    let mut check = Command::new("promtool");
    fs::write(directory.path().join("agent"), format!("{agent}\n")).expect("write the file");
    let input = fs::File::open(directory.path().join("agent")).expect("it was just written");
    expect_success(check.args(["check", "metrics"]).stdin(input));
}
