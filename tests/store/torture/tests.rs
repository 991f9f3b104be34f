//! Torture runs and tests of the checker. The short run is part of the suite; `contrib/torture` starts long ones.

use crate::common;

use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::cluster::Cluster;
use super::driver::{TortureConfig, history_file, run};
use super::history::{Operation, Outcome, Record, VersionedValue};
use super::v3::{WatchedChange, check_watch};
use super::{checker, data_faults, env_number};
use crate::common::network::Network;

const SHORT_RUN_DURATION: Duration = Duration::from_secs(40);

fn run_torture(seed: u64, nodes: usize, duration: Duration, directory: PathBuf) -> bool {
    let plan = TortureConfig { seed, nodes, duration, directory };
    let verdict = run(&plan);
    println!("{verdict}");
    println!("history: {}", history_file(&plan.directory).display());
    verdict.passed()
}

#[test]
#[ignore = "contrib/torture runs it"]
fn a_long_torture() {
    let minutes = env_number("MUSTER_TORTURE_MINUTES", 20);
    let seed = env_number("MUSTER_TORTURE_SEED", 1);
    let nodes = usize::try_from(env_number("MUSTER_TORTURE_NODES", 3)).expect("a few nodes");
    let directory =
        std::env::var_os("MUSTER_TORTURE_FOLDER").expect("MUSTER_TORTURE_FOLDER names a folder").into();
    assert!(run_torture(seed, nodes, Duration::from_secs(60 * minutes), directory), "FAILED");
}

/// Builds the record of an answered operation.
fn record(client: usize, act: Operation, began: u64, ended: u64, told: Outcome) -> Record {
    let index = match told {
        Outcome::Done { index, .. } | Outcome::Found(VersionedValue { index, .. }) => Some(index),
        _ => None,
    };
    Record { client, node: 0, key: 1, act, began, ended: Some(ended), told: Some(told), index }
}

fn done(index: u64, before: Option<(u64, u64)>) -> Outcome {
    Outcome::Done { index, before: before.map(|(value, index)| VersionedValue { value, index }) }
}

fn found(value: u64, index: u64) -> Outcome {
    Outcome::Found(VersionedValue { value, index })
}

/// Returns a linearizable history.
fn valid_history() -> Vec<Record> {
    let unanswered = Record {
        ended: None,
        told: None,
        index: None,
        ..record(3, Operation::Set(4), 45, 0, Outcome::Absent)
    };
    vec![
        record(1, Operation::Set(1), 0, 10, done(5, None)),
        record(2, Operation::Get, 5, 30, found(1, 5)),
        record(1, Operation::Swap { from: 1, to: 2 }, 20, 40, done(6, Some((1, 5)))),
        record(1, Operation::SwapAt { at: 5, to: 3 }, 50, 60, Outcome::Differs),
        unanswered,
        record(2, Operation::Get, 70, 80, found(2, 6)),
        record(2, Operation::Get, 90, 95, found(4, 9)),
        record(1, Operation::Delete, 100, 110, done(10, Some((4, 9)))),
        record(1, Operation::Create(5), 120, 130, done(11, None)),
        record(2, Operation::Create(6), 140, 150, Outcome::Exists),
    ]
}

#[test]
fn checker_accepts_valid_history() {
    assert_eq!(checker::linearizable(&valid_history()), Ok(1));
    assert_eq!(checker::indexes_in_order(&valid_history()), Ok(()));
}

#[test]
fn checker_rejects_stale_read() {
    let mut records = valid_history();
    // This read starts after the swap was acknowledged but returns the old value.
    records.push(record(4, Operation::Get, 61, 65, found(1, 5)));
    let error = checker::linearizable(&records).unwrap_err();
    assert!(error.contains("key 1 is not linearizable") && error.contains("client 4"), "{error}");
    let error = checker::indexes_in_order(&records).unwrap_err();
    assert!(error.contains("client: 4"), "{error}");
}

#[test]
fn checker_rejects_lost_write() {
    let mut records = valid_history();
    // The write is acknowledged, but the next read returns the old value.
    records.push(record(4, Operation::Set(7), 82, 84, done(8, Some((2, 6)))));
    records.push(record(4, Operation::Get, 85, 88, found(2, 6)));
    assert!(checker::linearizable(&records).unwrap_err().contains("key 1 is not linearizable"));
}

#[test]
fn checker_rejects_two_swaps_of_the_same_value() {
    let mut records = valid_history();
    records.push(record(4, Operation::Swap { from: 1, to: 8 }, 21, 41, done(7, Some((1, 5)))));
    assert!(checker::linearizable(&records).is_err());
}

#[test]
fn checker_rejects_out_of_order_indexes_across_keys() {
    let mut records = valid_history();
    records.push(Record { key: 2, ..record(4, Operation::Set(9), 135, 138, done(8, None)) });
    assert_eq!(checker::linearizable(&records), Ok(2), "each key for itself is fine");
    assert!(checker::indexes_in_order(&records).unwrap_err().contains("got a lower one"));
    let last = records.last_mut().expect("one was added");
    *last = Record { key: 2, ..record(4, Operation::Set(9), 135, 138, done(11, None)) };
    assert!(checker::indexes_in_order(&records).unwrap_err().contains("two writes have index 11"));
}

#[test]
fn checker_rejects_visible_write_reported_as_not_applied() {
    let mut records = valid_history();
    records.push(Record { index: None, ..record(4, Operation::Set(7), 82, 84, Outcome::Untouched) });
    assert_eq!(checker::linearizable(&records), Ok(1), "it did not happen");
    records.push(record(4, Operation::Get, 85, 88, found(7, 8)));
    assert!(checker::linearizable(&records).is_err());
}

#[test]
fn watch_check_rejects_missed_repeated_and_wrong_events() {
    let records = [
        record(1, Operation::Set(7), 0, 10, done(2, None)),
        record(1, Operation::Delete, 20, 30, done(3, Some((7, 2)))),
    ];
    let put = WatchedChange { revision: 2, key: 1, value: Some(7) };
    let delete = WatchedChange { revision: 3, key: 1, value: None };
    assert_eq!(check_watch(&[put, delete], &records), Ok(()));
    let wrong = WatchedChange { value: Some(8), ..put };
    for changes in [&[delete][..], &[put], &[put, put, delete], &[wrong, delete]] {
        assert!(check_watch(changes, &records).is_err(), "{changes:?}");
    }
}

mod privileged {
    use super::*;

    #[test]
    fn a_short_torture_loses_nothing_and_shows_nothing_stale() {
        if let Some(reason) = Network::missing_prerequisite() {
            common::skip(&reason);
            return;
        }
        let directory = tempfile::Builder::new()
            .prefix("muster-torture-")
            .tempdir()
            .expect("create a temporary directory");
        let seed = env_number("MUSTER_TORTURE_SEED", common::seed());
        let passed = run_torture(seed, 3, SHORT_RUN_DURATION, directory.path().to_path_buf());
        if !passed {
            // Keep the logs and history for debugging.
            println!("kept: {}", directory.keep().display());
        }
        assert!(passed, "seed {seed}");
    }

    #[test]
    fn a_wiped_node_whose_disk_fails_is_still_rejected_and_replaced() {
        if let Some(reason) = Network::missing_prerequisite() {
            return common::skip(&reason);
        }
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let mut cluster = Cluster::start(3, directory.path());
        data_faults::wipe(&mut cluster, 0);
        cluster.inject_disk_failure(0);
        // This ends the node, as a write beyond the limit does before the node has installed its signal handlers.
        cluster.signal(0, Signal::SIGKILL);
        assert_eq!(data_faults::replace_rejected_nodes(&mut cluster), Ok(()));
        cluster.wait_until_healthy();
    }
}
