//! Checks that scripts, programs and configurations written for a released version still work.
//!
//! `tests/data/RELEASE/compat` holds transcripts: commands and HTTP requests, each with the facts observed on the released
//! binary. The tests replay them on the current binary, which must show every recorded fact and may show more.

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
/// The commit of each release, and its directory in `tests/data`. `--version` does not tell bf8cfd50 from b3cab169.
const RELEASES: [(&str, &str); 5] = [
    ("34dc8d2", "0.1"),
    ("bf8cfd50", "0.2"),
    ("b3cab169", "b3cab169"),
    ("98ea3344", "0.3"),
    ("68a32e3a", "0.3"),
];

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
    released_commands_and_flags_are_accepted: "0.1/flags.txt",
    released_settings_are_accepted: "0.1/settings.txt",
    commands_keep_their_exit_statuses_and_json_fields: "0.1/commands.txt",
    the_store_keeps_its_routes_and_metrics: "0.1/routes.txt",
    the_services_keep_their_records_routes_and_metrics: "0.1/cluster.txt",
    commands_and_flags_of_0_2_are_accepted: "0.2/flags.txt",
    settings_and_commands_of_0_2_keep_their_results: "0.2/commands.txt",
    the_v3_api_and_the_journal_keep_their_routes_and_metrics: "0.2/routes.txt",
    the_services_and_the_dashboard_of_0_2_keep_their_records_and_routes: "0.2/cluster.txt",
    a_data_directory_and_a_backup_of_0_2_open_whole: "0.2/data.txt",
    commands_and_flags_of_b3cab169_are_accepted: "b3cab169/flags.txt",
    settings_and_commands_of_b3cab169_keep_their_results: "b3cab169/commands.txt",
    secrets_pings_and_probes_keep_their_routes_and_metrics: "b3cab169/routes.txt",
    conditions_files_and_groups_keep_their_records_and_results: "b3cab169/cluster.txt",
    notifications_and_expected_heartbeats_keep_their_messages_and_records: "b3cab169/notifications.txt",
    patch_rollouts_and_the_reboot_policy_keep_their_records_and_results: "b3cab169/patching.txt",
    a_data_directory_and_a_backup_of_b3cab169_open_whole: "b3cab169/data.txt",
    the_services_take_over_a_backup_of_b3cab169: "b3cab169/restored.txt",
    commands_and_flags_of_0_3_are_accepted: "0.3/flags.txt",
    homes_and_left_data_of_0_3_keep_their_records_and_results: "0.3/cluster.txt",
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

/// Returns the binary that `MUSTER_RELEASED_BIN` names, and its release. The path must end in `COMMIT/muster`.
fn released_binary() -> (String, &'static str) {
    let binary = std::env::var("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN");
    let found = RELEASES.iter().find(|(commit, _)| Path::new(&binary).ends_with(format!("{commit}/muster")));
    let (_, release) = found.expect("MUSTER_RELEASED_BIN ends in COMMIT/muster, with a commit of RELEASES");
    (binary, release)
}

/// Detects a transcript that was adapted to the current binary.
#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn transcripts_hold_only_facts_of_the_released_binary() {
    let (binary, release) = released_binary();
    let names: Vec<_> = TRANSCRIPTS.iter().filter(|name| name.starts_with(&format!("{release}/"))).collect();
    assert!(!names.is_empty(), "release {release} has no transcripts");
    names.iter().for_each(|name| assert_compatible(&binary, name));
}

#[test]
#[ignore = "rewrites the facts of MUSTER_TRANSCRIPT from MUSTER_RELEASED_BIN"]
fn record_a_transcript() {
    let (binary, release) = released_binary();
    let file = std::env::var("MUSTER_TRANSCRIPT").expect("MUSTER_TRANSCRIPT");
    let name = format!("{release}/{file}");
    let mut sandbox = sandbox_for(&binary, &name);
    let steps = if file == "flags.txt" { flags::steps_from_help(&sandbox) } else { read_data(&name) };
    std::fs::write(data_path(&name), transcript::record(&mut sandbox, &steps)).expect(&name);
}
