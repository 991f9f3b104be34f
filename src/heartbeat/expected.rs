//! Writes the receipts of expected heartbeats, and judges an expectation by them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_client::{Client, ClientError, PutOptions, RecordError};
use muster_cluster::{Directories, Snapshot};
use muster_model::providers::heartbeat_aliases;
use muster_model::records::expectation::{EXPECTED_DIR, Expectation, OverdueMark, Receipt, ReceiptSource};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord, HeartbeatSource};
use muster_model::{HEARTBEATS_DIR, MACHINES_DIR, RecordTime};

/// Age from which a result counts as late. Ages are whole seconds, so it has then waited for at least one.
const MIN_LATE_RESULT_AGE_SECONDS: u64 = 2;

/// Returns the expectations that match `name`, if the user may read them.
pub async fn read_statuses(
    client: &Client,
    name: Option<&str>,
) -> Result<Vec<ExpectationStatus>, ClientError> {
    let only_expectations = Directories { required: &[], optional: &[EXPECTED_DIR] };
    if Snapshot::load_permitted(client, only_expectations).await?.expectations.is_empty() {
        return Ok(Vec::new());
    }
    let mut statuses =
        expectation_statuses(&Snapshot::load(client, &[EXPECTED_DIR, HEARTBEATS_DIR, MACHINES_DIR]).await?);
    statuses.retain(|status| name.is_none_or(|name| status.name.matches_service(name)));
    Ok(statuses)
}

pub async fn write_receipt(
    client: &Client,
    name: &HeartbeatName,
    expectation: &Expectation,
    source: &ReceiptSource,
    receipt: Receipt,
) -> Result<(), ClientError> {
    let value = serde_json::to_string(&receipt).ok();
    let options = PutOptions { value, ttl: Some(expectation.receipt_ttl_seconds()), ..PutOptions::default() };
    client.put(&source.key(name), &options).await.map(drop)
}

/// A single beat, or the end of a wrapped command.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct JobResult {
    pub receipt: Receipt,
    /// The command was told to stop. That fails a job, but is no result of a service.
    pub was_stopped: bool,
}

/// Leaves a receipt with each expectation that the heartbeat `name` belongs to, such as `web` for `web@1.service`.
pub(super) async fn report_to_expectations(
    client: &Client,
    name: &HeartbeatName,
    machine: &MachineId,
    JobResult { receipt, was_stopped }: JobResult,
) -> Result<(), ClientError> {
    for name in BTreeSet::from([Some(name.canonical()), name.service().parse().ok()]).into_iter().flatten() {
        let source = ReceiptSource::Machine(machine.clone());
        let write = async |expectation: Expectation| {
            if was_stopped && expectation.counts_running_command {
                return Ok(());
            }
            merge_receipt(client, &source.key(&name), receipt, expectation.receipt_ttl_seconds()).await
        };
        let written = match client.read_record(&Expectation::key(&name)).await {
            Ok(Some(stored)) => write(stored.record).await,
            Err(RecordError::Store(error)) => Err(error),
            // `muster status` reports an invalid expectation.
            _ => Ok(()),
        };
        // Rights on the heartbeat's own key suffice: `muster-notify.service` notices a beat without a receipt.
        written.or_else(|error| if error.is_denied() { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Writes by compare-and-swap, because runs may overlap, and the results of a store outage all arrive at once.
/// [`Client::compare_and_swap`] would give up after a few conflicts, and so lose a result.
async fn merge_receipt(client: &Client, key: &str, receipt: Receipt, ttl: u64) -> Result<(), ClientError> {
    loop {
        let (file, now) = (client.read_value(key).await?, wall_time());
        let receipt =
            Receipt { is_late: receipt.at.age_seconds(now) >= MIN_LATE_RESULT_AGE_SECONDS, ..receipt };
        let stored = file.as_ref().and_then(|file| serde_json::from_str::<Receipt>(&file.value).ok());
        let merged = stored.map_or(receipt, |stored| receipt.merged_with(&stored, now));
        if stored == Some(merged) {
            return Ok(());
        }
        let options = PutOptions {
            value: serde_json::to_string(&merged).ok(),
            ttl: Some(ttl),
            prev_exist: file.is_none().then_some(false),
            prev_index: file.map(|file| file.modified_index),
            ..PutOptions::default()
        };
        match client.put(key, &options).await {
            Err(error) if error.is_conflict() => {}
            written => return written.map(drop),
        }
    }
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
    pub overdue: Option<OverdueMark>,
}

impl ExpectationStatus {
    pub fn state_text(&self) -> String {
        match self.state {
            ExpectationState::OnTime => "on time".into(),
            ExpectationState::Waiting => "waiting".into(),
            ExpectationState::Overdue => "overdue".into(),
            ExpectationState::Failed => {
                format!("failed (status {})", self.last_beat().map_or(0, |receipt| receipt.status))
            }
        }
    }

    /// Returns the newest or failed receipt, even if it has expired.
    pub fn last_beat(&self) -> Option<Receipt> {
        self.last.as_ref().map(|(_, receipt)| *receipt).or_else(|| self.overdue?.last)
    }

    pub fn is_problem(&self) -> bool {
        matches!(self.state, ExpectationState::Overdue | ExpectationState::Failed)
    }
}

/// Judges all expectations. `snapshot` needs the expectations, the heartbeats and the machines.
pub fn expectation_statuses(snapshot: &Snapshot) -> Vec<ExpectationStatus> {
    if snapshot.expectations.is_empty() {
        return Vec::new();
    }
    let mut evidence = BTreeMap::<&str, ExpectationEvidence>::new();
    for ((name, source), row) in
        snapshot.receipts.rows().filter(|((_, source), _)| *source != ReceiptSource::Timer)
    {
        evidence
            .entry(name.as_str())
            .or_default()
            .receipts
            .extend(row.valid().map(|it| (row.index, source, *it)));
    }
    let of_agents = snapshot.machine_heartbeats.names().map(|key| (key, None));
    for beat @ ((name, _), _) in
        of_agents.chain(snapshot.heartbeats.all_valid().map(|(key, it)| (key, Some(it))))
    {
        for alias in heartbeat_aliases(name.as_str(), None) {
            evidence.entry(alias).or_default().heartbeats.push(beat);
        }
    }
    let judged = snapshot.expectations.all_valid().map(|(name, record)| {
        judge(snapshot, name, record, evidence.remove(name.as_str()).unwrap_or_default())
    });
    judged.collect()
}

/// The records that bear on one expectation.
#[derive(Default)]
struct ExpectationEvidence<'a> {
    /// Each with the store index of its write.
    receipts: Vec<(u64, &'a ReceiptSource, Receipt)>,
    /// A heartbeat in its machine's directory needs no record.
    heartbeats: Vec<(&'a (HeartbeatName, MachineId), Option<&'a HeartbeatRecord>)>,
}

/// Sorts receipts by the ends of their runs. The machines' clocks may differ, so they place only the late ones.
fn newest_first(mut receipts: Vec<(u64, &ReceiptSource, Receipt)>) -> Vec<(u64, &ReceiptSource, Receipt)> {
    receipts.sort_by_key(|(index, ..)| std::cmp::Reverse(*index));
    let (late, mut sorted): (Vec<_>, Vec<_>) =
        receipts.into_iter().partition(|(.., receipt)| receipt.is_late);
    for entry in late {
        let is_earlier = |(.., other): &(u64, &ReceiptSource, Receipt)| other.end() < entry.2.end();
        sorted.insert(sorted.iter().position(is_earlier).unwrap_or(sorted.len()), entry);
    }
    sorted
}

fn judge(
    snapshot: &Snapshot,
    name: &HeartbeatName,
    expectation: &Expectation,
    ExpectationEvidence { receipts, heartbeats }: ExpectationEvidence<'_>,
) -> ExpectationStatus {
    let receipts = newest_first(receipts);
    let has_receipt =
        |id: &MachineId| snapshot.receipts.row(&(name.clone(), ReceiptSource::Machine(id.clone()))).is_some();
    // The key of a single beat stands in for a missing receipt, unless its TTL is too long to tell when the beat came.
    let counts = |id: &MachineId, record: &HeartbeatRecord| match record.source {
        HeartbeatSource::Beat => record.ttl <= u64::from(expectation.every_seconds) && !has_receipt(id),
        HeartbeatSource::Command => expectation.counts_running_command,
        HeartbeatSource::Unit | HeartbeatSource::Agent => true,
    };
    let live =
        heartbeats.into_iter().filter(|((_, id), record)| record.is_none_or(|record| counts(id, record)));
    let live: BTreeSet<_> = live.map(|(key, _)| key).collect();
    let live_machines: BTreeSet<_> = live.iter().map(|(_, id)| id).collect();
    let is_live =
        |source: &ReceiptSource| matches!(source, ReceiptSource::Machine(id) if live_machines.contains(id));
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
        overdue: snapshot.overdue.valid(name).copied(),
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
    fn late_results_count_in_the_order_of_their_runs() {
        let late = |source, status, millis| {
            let (key, value) = receipt(source, status);
            (key, value.replace('}', &format!(r#","late":true,"millis":{millis}}}"#)))
        };
        assert_eq!(state(1, &[late("m1", 3, 500), late("m2", 0, 100)]), Failed);
        assert_eq!(state(1, &[late("m2", 0, 500), late("m1", 3, 100)]), OnTime);
    }

    #[test]
    fn a_failure_lasts_until_enough_instances_succeed() {
        assert_eq!(state(1, &[receipt("m2", 0), receipt("m1", 3), receipt("@timer", 0)]), Failed);
        assert_eq!(state(1, &[receipt("m1", 3), receipt("m2", 0)]), OnTime);
        assert_eq!(state(2, &[receipt("m1", 3), receipt("m2", 0)]), Failed);
    }
}
