//! Checks that scripts, programs and configurations written for version 0.1 still work.
//!
//! `tests/data/0.1/compat` holds transcripts: commands and HTTP requests, each with the facts observed on the released
//! binary. The tests replay them on the current binary, which must show every recorded fact and may show more.

#[allow(dead_code)] // shared with other test binaries
#[path = "../common"]
mod common {
    pub mod daemon;
    pub mod http;
    pub mod ports;
}

mod facts;
mod flags;
mod sandbox;
mod transcript;
mod variables;

use std::path::{Path, PathBuf};

use sandbox::Sandbox;

const CURRENT_BINARY: &str = env!("CARGO_BIN_EXE_muster");

fn data_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/0.1/compat")
}

fn read_data(name: &str) -> String {
    std::fs::read_to_string(data_dir().join(name)).expect(name)
}

fn assert_compatible(name: &str) {
    let mut sandbox = Sandbox::new(Path::new(CURRENT_BINARY));
    let failures = transcript::replay(&mut sandbox, &read_data(name));
    assert!(failures.is_empty(), "{name}: {} steps differ\n\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn released_commands_and_flags_are_accepted() {
    assert_compatible("flags.txt");
}

#[test]
fn released_settings_are_accepted() {
    assert_compatible("settings.txt");
}

#[test]
fn commands_keep_their_exit_statuses_and_json_fields() {
    assert_compatible("commands.txt");
}

#[test]
fn the_store_keeps_its_routes_and_metrics() {
    assert_compatible("routes.txt");
}

#[test]
fn the_services_keep_their_records_routes_and_metrics() {
    assert_compatible("cluster.txt");
}

#[test]
fn missing_facts_are_reported_and_additional_ones_are_not() {
    let recorded = r#"
$ muster status --removed-flag --help
    exit 0
$ echo '{"kept": 1, "added": 2, "retyped": "3"}'
    .kept: number
    .removed: number
    .retyped: number
"#;
    let report = transcript::replay(&mut Sandbox::new(Path::new(CURRENT_BINARY)), recorded).concat();
    let missing: Vec<_> = report.lines().filter_map(|line| line.strip_prefix("  missing: ")).collect();
    assert_eq!(missing, ["exit 0", ".removed: number", ".retyped: number"]);
}

/// Rewrites the facts of all transcripts, or only of the one that `MUSTER_TRANSCRIPT` names.
#[test]
#[ignore = "needs a binary of version 0.1 in MUSTER_RELEASED_BIN"]
fn record_the_released_binary() {
    let binary = std::env::var_os("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN");
    let selected = std::env::var("MUSTER_TRANSCRIPT");
    let all = vec!["flags.txt", "settings.txt", "commands.txt", "routes.txt", "cluster.txt"];
    for name in selected.as_deref().map_or(all, |name| vec![name]) {
        let mut sandbox = Sandbox::new(Path::new(&binary));
        let steps = if name == "flags.txt" { flags::steps_from_help(&sandbox) } else { read_data(name) };
        std::fs::write(data_dir().join(name), transcript::record(&mut sandbox, &steps)).expect(name);
    }
}
