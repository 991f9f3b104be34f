//! Checks a history: each key is linearizable, and indexes follow real-time order across all keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::Duration;

use stateright::semantics::{ConsistencyTester, LinearizabilityTester};

use super::history::{Operation, Outcome, Record};
use super::model::KeyModel;

/// Time limit per key for the tester's exhaustive search.
const KEY_CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// First thread ID for unanswered operations. Each gets its own thread, with a high ID so that it is tried last.
const FIRST_UNANSWERED_THREAD: usize = 1 << 20;

/// Checks each key separately and returns the number of keys.
///
/// # Errors
/// A key's history is not linearizable or its check timed out. The message includes that history.
pub fn linearizable(records: &[Record]) -> Result<usize, String> {
    let mut keys: BTreeMap<u64, Vec<Record>> = BTreeMap::new();
    for record in records {
        keys.entry(record.key).or_default().push(record.clone());
    }
    let count = keys.len();
    for (key, mut records) in keys {
        records.sort_by_key(|record| record.began);
        let history = format_history(&records);
        let (sender, receiver) = mpsc::channel();
        // The tester's recursion needs a large stack. The thread is abandoned on timeout.
        let work = move || drop(sender.send(key_linearizable(&records)));
        std::thread::Builder::new().stack_size(64 << 20).spawn(work).expect("a thread");
        match receiver.recv_timeout(KEY_CHECK_TIMEOUT) {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => return Err(format!("key {key} is not linearizable:\n{history}")),
            Ok(Err(reason)) => return Err(format!("key {key}: {reason}")),
            Err(_) => {
                return Err(format!(
                    "key {key} could not be decided within {KEY_CHECK_TIMEOUT:?}:\n{history}"
                ));
            }
        }
    }
    Ok(count)
}

/// # Errors
/// The history is malformed: one client has two operations in flight.
fn key_linearizable(records: &[Record]) -> Result<bool, String> {
    let mut tester = LinearizabilityTester::new(KeyModel::default());
    // On equal timestamps, invocations sort before returns, which avoids false failures.
    let mut events = Vec::new();
    for (number, record) in records.iter().enumerate() {
        let thread = if record.told.is_some() { record.client } else { FIRST_UNANSWERED_THREAD + number };
        if record.told.is_none() && record.act == Operation::Get {
            continue;
        }
        events.push((record.began, 0, thread, record));
        events.extend(record.ended.map(|ended| (ended, 1, thread, record)));
    }
    events.sort_by_key(|(at, kind, ..)| (*at, *kind));
    for (_, kind, thread, record) in events {
        match record.told {
            _ if kind == 0 => tester.on_invoke(thread, record.act)?,
            Some(outcome) => tester.on_return(thread, outcome)?,
            None => &mut tester,
        };
    }
    Ok(tester.is_consistent())
}

fn format_history(records: &[Record]) -> String {
    let line = |r: &Record| {
        let ended = r.ended.map_or("?".into(), |at| format!("{:.3}", at as f64 / 1e6));
        let began = r.began as f64 / 1e6;
        format!(
            "  {began:.3}..{ended} ms client {} node {} {:?} -> {:?} index {:?}",
            r.client, r.node, r.act, r.told, r.index
        )
    };
    records.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Checks indexes across all keys: writes have unique, increasing indexes, and a read after an acknowledged write
/// reports at least that write's index.
///
/// # Errors
/// A description of the first record that breaks these rules.
pub fn indexes_in_order(records: &[Record]) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    let mut events = Vec::new();
    for (number, record) in records.iter().enumerate() {
        let Some(ended) = record.ended else { continue };
        events.push((record.began, 0, number));
        events.push((ended, 1, number));
    }
    events.sort_unstable();
    let mut highest = 0;
    let mut floors = vec![0; records.len()];
    for (_, kind, number) in events {
        let record = &records[number];
        if kind == 0 {
            floors[number] = highest;
            continue;
        }
        let floor = floors[number];
        if let Some(Outcome::Done { index, .. }) = record.told {
            if !seen.insert(index) {
                return Err(format!("two writes have index {index}; the second is {record:?}"));
            }
            if index <= floor {
                return Err(format!(
                    "a write after index {floor} was acknowledged got a lower one: {record:?}"
                ));
            }
            highest = highest.max(index);
        }
        if let Some(index) = record.index {
            if index < floor {
                return Err(format!(
                    "index {floor} was known before this began, and it was told less: {record:?}"
                ));
            }
            highest = highest.max(index);
        }
    }
    Ok(())
}
