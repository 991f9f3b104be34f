//! What Prometheus is told, and whether alerts and the dashboard ask for figures that there are.

use crate::common;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use common::lab::{Lab, expect_success, wait_for};

const SOON: Duration = Duration::from_secs(30);
const SETTINGS: &str =
    "[rebootd]\nlisten = \"127.0.0.1:2391\"\nmetrics = true\n\n[dns]\nmetrics = \"127.0.0.1:8601\"";

/// The names of figures in a text.
fn names(text: &str) -> BTreeSet<String> {
    let is_part = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let words = text.split(|character| !is_part(character));
    let own =
        words.filter(|word| ["muster_", "etcd_", "process_"].iter().any(|begin| word.starts_with(begin)));
    let whole = |word: &str| {
        let parts = ["_bucket", "_count", "_sum"];
        parts.iter().find_map(|part| word.strip_suffix(part)).unwrap_or(word).to_string()
    };
    own.map(whole).collect()
}

#[test]
fn alerts_and_dashboard_ask_for_figures_that_there_are() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib");
    let rules: Vec<_> =
        fs::read_dir(root.join("alerts")).expect("a folder").map(|file| file.unwrap().path()).collect();
    expect_success(Command::new("promtool").args(["check", "rules"]).args(&rules));
    let board = fs::read_to_string(root.join("dashboards/muster.json")).expect("a dashboard");
    let board: serde_json::Value = serde_json::from_str(&board).expect("JSON");
    let panels = board["panels"].as_array().expect("panels");
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().cloned().unwrap_or_default());
    let expressions: Vec<String> = targets
        .map(|target| target["expr"].as_str().expect("a question").replace("$__rate_interval", "5m"))
        .collect();
    assert!(expressions.len() > 20);
    // promtool judges questions in rules alone.
    let mut file = "groups:\n  - name: board\n    rules:\n".to_string();
    for (place, expression) in expressions.iter().enumerate() {
        file.push_str(&format!("      - record: board:{place}\n        expr: {expression:?}\n"));
    }
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("board.yml");
    fs::write(&path, file).expect("it can be written");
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
        names(&format!("{agent}{store}{}{}", more[0], more[1]))
    };
    let mut asked = names(&expressions.join(" "));
    for path in rules {
        let text = fs::read_to_string(&path).expect("rules");
        let questions = text.lines().filter(|line| line.trim_start().starts_with("expr:"));
        asked.extend(names(&questions.collect::<Vec<_>>().join(" ")));
    }
    wait_for("all that is asked for", SOON, || {
        let there = all();
        let missing: Vec<&String> = asked.iter().filter(|name| !there.contains(*name)).collect();
        if !missing.is_empty() {
            println!("not there: {missing:?}");
        }
        missing.is_empty()
    });
    let documented = ["metrics", "reboots", "heartbeats", "units"]
        .map(|page| fs::read_to_string(root.join(format!("doc/{page}.md"))).expect("a page"))
        .concat();
    let of_agents = names(&agent);
    let hidden: Vec<&String> = of_agents.iter().filter(|name| !documented.contains(*name)).collect();
    assert!(hidden.is_empty(), "contrib/doc does not say what these are: {hidden:?}");
    let mut check = Command::new("promtool");
    fs::write(folder.path().join("agent"), format!("{agent}\n")).expect("it can be written");
    let input = fs::File::open(folder.path().join("agent")).expect("it was just written");
    expect_success(check.args(["check", "metrics"]).stdin(input));
}
