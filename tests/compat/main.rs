//! Checks that scripts and configurations written for the last release still work, and that old data still opens.
//!
//! `tests/data/RELEASE/compat` holds transcripts: commands and HTTP requests, each with the facts observed on the released
//! binary. The tests replay them on the current binary, which must show every recorded fact and may show more. Of earlier
//! releases, only those remain that read a data directory or a backup.

#![allow(unreachable_pub)] // a program exports nothing
#![allow(clippy::disallowed_methods)] // tests read the real clock, and report after a panic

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
/// The directory of the last release in `tests/data`.
const LAST_RELEASE: &str = "0.4";

/// Returns the path of a file that is named as `RELEASE/FILE`.
fn data_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name.replacen('/', "/compat/", 1))
}

fn read_data(name: &str) -> String {
    std::fs::read_to_string(data_path(name)).expect(name)
}

fn sandbox_for(binary: &str, name: &str) -> Sandbox {
    Sandbox::new(Path::new(binary), data_path(name).parent().expect("a directory"))
}

fn assert_compatible(binary: &str, name: &str) {
    let failures = transcript::replay(&mut sandbox_for(binary, name), &read_data(name));
    assert!(failures.is_empty(), "{name}: {} steps differ\n\n{}", failures.len(), failures.join("\n"));
}

/// Declares a test for each transcript, and `TRANSCRIPTS` with all their names.
macro_rules! transcripts {
    ($($test:ident: $name:literal,)*) => {
        const TRANSCRIPTS: &[&str] = &[$($name),*];
        $(
            #[test]
            fn $test() {
                assert_compatible(CURRENT_BINARY, $name);
            }
        )*
    };
}

transcripts! {
    released_commands_and_flags_are_accepted: "0.4/flags.txt",
    released_settings_are_accepted: "0.4/settings.txt",
    commands_keep_their_exit_statuses_and_json_fields: "0.4/commands.txt",
    commands_in_a_cluster_keep_their_json_fields_and_services_their_metrics: "0.4/cluster.txt",
    a_data_directory_and_a_backup_of_0_2_open_whole: "0.2/data.txt",
    a_data_directory_and_a_backup_of_b3cab169_open_whole: "b3cab169/data.txt",
    the_services_take_over_a_backup_of_b3cab169: "b3cab169/restored.txt",
    a_data_directory_and_a_backup_of_0_3_open_whole: "0.3/data.txt",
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
    let mut sandbox = Sandbox::new(Path::new(CURRENT_BINARY), Path::new("/nonexistent"));
    let report = transcript::replay(&mut sandbox, recorded).concat();
    let missing: Vec<_> = report.lines().filter_map(|line| line.strip_prefix("  missing: ")).collect();
    assert_eq!(missing, ["exit 0", ".removed: number", ".retyped: number"]);
}

fn released_binary() -> String {
    std::env::var("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN")
}

/// Detects a transcript that was adapted to the current binary.
#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn transcripts_hold_only_facts_of_the_released_binary() {
    let binary = released_binary();
    let names: Vec<_> =
        TRANSCRIPTS.iter().filter(|name| name.starts_with(&format!("{LAST_RELEASE}/"))).collect();
    assert!(!names.is_empty(), "release {LAST_RELEASE} has no transcripts");
    names.iter().for_each(|name| assert_compatible(&binary, name));
}

#[test]
#[ignore = "rewrites the facts of MUSTER_TRANSCRIPT from MUSTER_RELEASED_BIN"]
fn record_a_transcript() {
    let binary = released_binary();
    let file = std::env::var("MUSTER_TRANSCRIPT").expect("MUSTER_TRANSCRIPT");
    let name = format!("{LAST_RELEASE}/{file}");
    let mut sandbox = sandbox_for(&binary, &name);
    let steps = if file == "flags.txt" { flags::steps_from_help(&sandbox) } else { read_data(&name) };
    std::fs::write(data_path(&name), transcript::record(&mut sandbox, &steps)).expect(&name);
}
