//! Writes the receipts of expected heartbeats, and judges an expectation by them.

use std::collections::BTreeSet;

use serde::Serialize;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_client::{Client, ClientError, PutOptions, RecordError};
use muster_cluster::Snapshot;
use muster_model::RecordTime;
use muster_model::records::expectation::{Expectation, Receipt, ReceiptSource};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatSource};

pub async fn write_receipt(
    client: &Client,
    name: &HeartbeatName,
    expectation: &Expectation,
    source: &ReceiptSource,
    status: u8,
) -> Result<(), ClientError> {
    let value = serde_json::to_string(&Receipt { at: RecordTime::new(wall_time()), status }).ok();
    let options = PutOptions { value, ttl: Some(expectation.receipt_ttl_seconds()), ..PutOptions::default() };
    client.put(&source.key(name), &options).await.map(drop)
}

/// Leaves a receipt with each expectation that the heartbeat `name` belongs to, such as `web` for `web@1.service`.
pub(super) async fn report_to_expectations(
    client: &Client,
    name: &HeartbeatName,
    machine: &MachineId,
    status: u8,
) -> Result<(), ClientError> {
    for name in BTreeSet::from([Some(name.canonical()), name.service().parse().ok()]).into_iter().flatten() {
        let source = ReceiptSource::Machine(machine.clone());
        let written = match client.read_record(&Expectation::key(&name)).await {
            Ok(Some(stored)) => write_receipt(client, &name, &stored.record, &source, status).await,
            Err(RecordError::Store(error)) => Err(error),
            // `muster status` reports an invalid expectation.
            _ => Ok(()),
        };
        // Rights on the heartbeat's own key suffice: `muster-notify.service` notices a beat without a receipt.
        written.or_else(|error| if error.is_denied() { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ExpectationState {
    OnTime,
    /// Too few instances have beaten, but they still have time.
    Waiting,
    Overdue,
    Failed,
}

#[derive(Clone, Debug)]
pub struct ExpectationStatus {
    pub name: HeartbeatName,
    pub expectation: Expectation,
    pub state: ExpectationState,
    /// Number of instances that are alive or have a successful receipt.
    pub instances: usize,
    /// Number of instances that are alive and write no receipts themselves.
    pub live_instances: usize,
    /// The failed receipt if the state is `Failed`, and otherwise the newest one.
    pub last: Option<(ReceiptSource, Receipt)>,
    pub timer_started: Option<RecordTime>,
}

impl ExpectationStatus {
    pub fn is_problem(&self) -> bool {
        matches!(self.state, ExpectationState::Overdue | ExpectationState::Failed)
    }
}

/// Judges all expectations. `snapshot` needs the expectations, the heartbeats and the machines.
pub fn expectation_statuses(snapshot: &Snapshot) -> Vec<ExpectationStatus> {
    if snapshot.expectations.is_empty() {
        return Vec::new();
    }
    snapshot.expectations.all_valid().map(|(name, record)| judge(snapshot, name, record)).collect()
}

fn judge(snapshot: &Snapshot, name: &HeartbeatName, expectation: &Expectation) -> ExpectationStatus {
    let rows =
        snapshot.receipts.rows().filter(|((of, source), _)| of == name && *source != ReceiptSource::Timer);
    let mut receipts: Vec<_> =
        rows.filter_map(|((_, source), row)| Some((row.index, source, *row.valid()?))).collect();
    receipts.sort_by_key(|(index, ..)| std::cmp::Reverse(*index));
    let belongs = |beat: &HeartbeatName| {
        beat.as_str().starts_with(name.as_str()) && beat.matches_service(name.as_str())
    };
    let has_receipt =
        |id: &MachineId| snapshot.receipts.row(&(name.clone(), ReceiptSource::Machine(id.clone()))).is_some();
    // The key of a single beat stands in for a missing receipt, unless its TTL is too long to tell when the beat came.
    let others = snapshot.heartbeats.all_valid().filter(|((beat, id), record)| {
        belongs(beat)
            && match record.source {
                HeartbeatSource::Beat => {
                    record.ttl <= u64::from(expectation.every_seconds) && !has_receipt(id)
                }
                HeartbeatSource::Command => expectation.counts_running_command,
                HeartbeatSource::Unit | HeartbeatSource::Agent => true,
            }
    });
    let live: BTreeSet<_> = snapshot
        .machine_heartbeats
        .names()
        .filter(|(beat, _)| belongs(beat))
        .chain(others.map(|(key, _)| key))
        .collect();
    let is_live = |source: &ReceiptSource| matches!(source, ReceiptSource::Machine(id) if live.iter().any(|(_, on)| on == id));
    let instances =
        live.len() + receipts.iter().filter(|(_, source, it)| it.status == 0 && !is_live(source)).count();
    // A failure is over once enough instances have succeeded after it, because a job may move to another machine.
    let failure = receipts.iter().take(expectation.min).find(|(.., receipt)| receipt.status != 0);
    let timer_started = snapshot.receipts.valid(&(name.clone(), ReceiptSource::Timer)).map(|timer| timer.at);
    let state = match (failure, timer_started) {
        (Some(_), _) => ExpectationState::Failed,
        _ if instances >= expectation.min => ExpectationState::OnTime,
        (_, Some(_)) => ExpectationState::Waiting,
        _ => ExpectationState::Overdue,
    };
    ExpectationStatus {
        name: name.clone(),
        expectation: expectation.clone(),
        state,
        instances,
        live_instances: live.len(),
        last: failure.or(receipts.first()).map(|(_, source, receipt)| ((*source).clone(), *receipt)),
        timer_started,
    }
}

#[cfg(test)]
mod tests {
    use muster_model::tree::VersionedValue;

    use super::ExpectationState::*;
    use super::*;

    const TIME: &str = "2026-01-31T12:00:00Z";

    fn state(min: usize, keys: &[(String, String)]) -> ExpectationState {
        let record = format!(r#"{{"every_seconds":60,"grace_seconds":5,"min":{min},"since":"{TIME}"}}"#);
        let mut snapshot = Snapshot::from_values([("/muster/expected/web", record)]);
        for ((key, value), modified_index) in keys.iter().cloned().zip(2..) {
            snapshot.set(&key, Some(&VersionedValue { value, modified_index }));
        }
        expectation_statuses(&snapshot)[0].state
    }

    fn receipt(source: &str, status: u8) -> (String, String) {
        (
            format!("/muster/expected/.receipts/web/{source}"),
            format!(r#"{{"at":"{TIME}","status":{status}}}"#),
        )
    }

    fn beat(key: &str, source: &str, ttl: u64) -> (String, String) {
        (format!("/muster/{key}"), format!(r#"{{"since":"{TIME}","ttl":{ttl},"source":"{source}"}}"#))
    }

    #[test]
    fn instances_are_counted_once() {
        assert_eq!(state(1, &[]), Overdue);
        assert_eq!(state(2, &[receipt("@timer", 0), receipt("m1", 0)]), Waiting);
        assert_eq!(state(2, &[receipt("m1", 0), receipt("@url", 0)]), OnTime);
        assert_eq!(state(2, &[receipt("m1", 0), beat("heartbeats/web/m1", "unit", 10)]), Overdue);
        let replica = |name: &str| beat(&format!("machines/m1/beats/{name}.service"), "agent", 10);
        assert_eq!(state(2, &[replica("web@1"), replica("web@2")]), OnTime);
        assert_eq!(state(2, &[replica("web@1"), replica("webmail")]), Overdue);
    }

    #[test]
    fn a_long_ttl_does_not_hide_a_missing_beat() {
        assert_eq!(state(1, &[beat("heartbeats/web/m1", "beat", 10)]), OnTime);
        assert_eq!(state(1, &[beat("heartbeats/web/m1", "beat", 90_000)]), Overdue);
    }

    #[test]
    fn a_command_that_hangs_is_overdue_unless_it_is_expected_to_keep_running() {
        let service =
            format!(r#"{{"every_seconds":60,"grace_seconds":5,"min":1,"since":"{TIME}","running":true}}"#);
        let keys = [beat("heartbeats/web/m1", "command", 10), ("/muster/expected/web".into(), service)];
        assert_eq!([state(1, &keys[..1]), state(1, &keys)], [Overdue, OnTime]);
    }

    #[test]
    fn a_failure_lasts_until_enough_instances_succeed() {
        assert_eq!(state(1, &[receipt("m2", 0), receipt("m1", 3), receipt("@timer", 0)]), Failed);
        assert_eq!(state(1, &[receipt("m1", 3), receipt("m2", 0)]), OnTime);
        assert_eq!(state(2, &[receipt("m1", 3), receipt("m2", 0)]), Failed);
    }
}
