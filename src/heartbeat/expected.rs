//! Judges expected heartbeats by their receipts and by the heartbeats that are alive.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::Serialize;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_cluster::{Directories, Scope, Snapshot};
use muster_model::providers::heartbeat_aliases;
use muster_model::records::expectation::{
    EXPECTED_DIR, Expectation, Interruption, OverdueMark, Receipt, ReceiptSource,
};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord, HeartbeatSource};
use muster_model::{HEARTBEATS_DIR, MACHINES_DIR, RecordTime};

/// Limit on the machines that a note lists for one state.
const MAX_NAMED_MACHINES: usize = 5;

/// Returns the expectations that match `name`, if the user may read them.
pub async fn read_statuses(
    client: &Client,
    name: Option<&str>,
) -> Result<Vec<ExpectationStatus>, ClientError> {
    let scope = Scope::heartbeats(name);
    let only_expectations = Directories { required: &[], optional: &[EXPECTED_DIR] };
    if Snapshot::load_scope(client, only_expectations, scope.clone()).await?.expectations.is_empty() {
        return Ok(Vec::new());
    }
    let directories = Directories { required: &[EXPECTED_DIR, HEARTBEATS_DIR, MACHINES_DIR], optional: &[] };
    let mut statuses = expectation_statuses(&Snapshot::load_scope(client, directories, scope).await?);
    statuses.retain(|status| name.is_none_or(|name| status.name.matches_service(name)));
    Ok(statuses)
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
    /// Number of instances that are alive or have a successful receipt. If machines are expected, only they count, each once.
    pub instances: usize,
    /// Number of instances that are alive and write no receipts themselves.
    pub live_instances: usize,
    /// The failed receipt if the state is `Failed`, and otherwise the newest one.
    pub last: Option<(ReceiptSource, Receipt)>,
    /// The failures that last, newest first.
    pub failures: Vec<(ReceiptSource, Receipt)>,
    /// The state of each expected machine.
    pub machines: BTreeMap<MachineId, ExpectationState>,
    /// Number of machines that report beyond the expected ones. Any of them can stop without a problem.
    pub surplus_machines: usize,
    /// The times of the receipts that meet the expectation or give a machine time, newest first.
    pub good_beats: Vec<RecordTime>,
    pub timer_started: Option<RecordTime>,
    pub overdue: Option<OverdueMark>,
}

impl ExpectationStatus {
    pub fn state_text(&self) -> String {
        match self.state {
            ExpectationState::OnTime => "on time".into(),
            ExpectationState::Waiting => "waiting".into(),
            ExpectationState::Overdue => "overdue".into(),
            ExpectationState::Failed => match self.last_beat().and_then(|receipt| receipt.interruption) {
                Some(Interruption::Reboot) => "failed (reboot)".into(),
                Some(Interruption::WrapperKilled) => "failed (killed)".into(),
                Some(Interruption::ResultLost) => "failed (result lost)".into(),
                None => format!("failed (status {})", self.last_beat().map_or(0, |receipt| receipt.status)),
            },
        }
    }

    /// Returns the newest or failed receipt, even if it has expired.
    pub fn last_beat(&self) -> Option<Receipt> {
        self.last.as_ref().map(|(_, receipt)| *receipt).or_else(|| self.overdue?.last)
    }

    pub fn is_problem(&self) -> bool {
        matches!(self.state, ExpectationState::Overdue | ExpectationState::Failed)
    }

    /// Returns when the heartbeat is overdue without a further beat, by the wall clock. Returns `None` if it is a problem already.
    pub fn overdue_at(&self) -> Option<Timestamp> {
        let needed = self.good_beats.get(self.expectation.required_instances().saturating_sub(1)).copied();
        needed
            .max(self.timer_started)
            .filter(|_| !self.is_problem())
            .map(|beat| self.expectation.overdue_at(beat))
    }

    pub fn overdue_machines(&self) -> impl Iterator<Item = &MachineId> {
        self.machines.iter().filter(|(_, state)| **state == ExpectationState::Overdue).map(|(id, _)| id)
    }

    /// Returns a warning if more machines report than are expected.
    pub fn surplus_warning(&self) -> Option<String> {
        let expected = self.expectation.required_instances();
        (self.surplus_machines > 0).then(|| {
            let count = match self.machines.is_empty() {
                true => format!("{} machines report, {expected} expected", expected + self.surplus_machines),
                false => format!("{} more than the expected machines report", self.surplus_machines),
            };
            format!("{count}; to judge each, name them with `muster heartbeat expect --machine` or `--on`")
        })
    }

    /// Returns what the state leaves open: on which machines the job has failed or is overdue, and the surplus warning.
    pub fn notes(&self, machine_name: impl Fn(&MachineId) -> String) -> Vec<String> {
        let list = |state: &str, machines: Vec<&MachineId>| {
            let names = Vec::from_iter(machines.iter().take(MAX_NAMED_MACHINES).map(|id| machine_name(id)));
            let rest = machines.len() - names.len();
            let rest = if rest > 0 { format!(" and {rest} more") } else { String::new() };
            (!names.is_empty()).then(|| format!("{state} on {}{rest}", names.join(", ")))
        };
        let failed =
            list("failed", self.failures.iter().filter_map(|(source, _)| source.machine()).collect());
        [failed, list("overdue", self.overdue_machines().collect()), self.surplus_warning()]
            .into_iter()
            .flatten()
            .collect()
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
        evidence.entry(name.as_str()).or_default().receipts.extend(
            row.valid()
                .filter(|receipt| !receipt.is_placeholder)
                .map(|receipt| (row.index, source, *receipt)),
        );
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
fn newest_first(mut receipts: Vec<(u64, &ReceiptSource, Receipt)>) -> Vec<(ReceiptSource, Receipt)> {
    receipts.sort_by_key(|(index, ..)| std::cmp::Reverse(*index));
    let (late, mut sorted): (Vec<_>, Vec<_>) =
        receipts.into_iter().partition(|(.., receipt)| receipt.is_late);
    for entry in late {
        let is_earlier = |(.., other): &(u64, &ReceiptSource, Receipt)| other.end() < entry.2.end();
        sorted.insert(sorted.iter().position(is_earlier).unwrap_or(sorted.len()), entry);
    }
    sorted.into_iter().map(|(_, source, receipt)| (source.clone(), receipt)).collect()
}

fn judge(
    snapshot: &Snapshot,
    name: &HeartbeatName,
    expectation: &Expectation,
    ExpectationEvidence { receipts, heartbeats }: ExpectationEvidence<'_>,
) -> ExpectationStatus {
    let receipt_of =
        |id: &MachineId| snapshot.receipts.row(&(name.clone(), ReceiptSource::Machine(id.clone())));
    let runs = newest_first(receipts);
    // The key of a single beat stands in for a missing receipt, unless its TTL is too long to tell when the beat came.
    let counts = |id: &MachineId, record: &HeartbeatRecord| match record.source {
        HeartbeatSource::Beat => {
            record.ttl <= u64::from(expectation.every_seconds) && receipt_of(id).is_none()
        }
        HeartbeatSource::Command => expectation.counts_running_command,
        HeartbeatSource::Unit | HeartbeatSource::Agent => true,
    };
    let live =
        heartbeats.into_iter().filter(|((_, id), record)| record.is_none_or(|record| counts(id, record)));
    let live: BTreeSet<_> = live.map(|(key, _)| key).collect();
    let live_machines: BTreeSet<_> = live.iter().map(|(_, id)| id).collect();
    let timer_started = snapshot.receipts.valid(&(name.clone(), ReceiptSource::Timer)).map(|timer| timer.at);
    let machine_state = |id: &MachineId| match receipt_of(id).and_then(|row| row.valid()) {
        Some(receipt) if receipt.status != 0 => ExpectationState::Failed,
        Some(receipt) if !receipt.is_placeholder => ExpectationState::OnTime,
        _ if live_machines.contains(id) => ExpectationState::OnTime,
        None if timer_started.is_none() => ExpectationState::Overdue,
        _ => ExpectationState::Waiting,
    };
    let machines = expectation.machines.iter().map(|id| (id.clone(), machine_state(id))).collect_map();
    let count_machines = |state| machines.values().filter(|actual| **actual == state).count();
    let (instances, has_time) = if machines.is_empty() {
        let is_live = |source: &ReceiptSource| source.machine().is_some_and(|id| live_machines.contains(id));
        let succeeded = runs.iter().filter(|(source, receipt)| receipt.status == 0 && !is_live(source));
        (live.len() + succeeded.count(), timer_started.is_some())
    } else {
        (count_machines(ExpectationState::OnTime), count_machines(ExpectationState::Overdue) == 0)
    };
    let mut good_beats: Vec<_> = match machines.is_empty() {
        true => runs.iter().map(|(_, receipt)| receipt).collect(),
        false => machines.keys().filter_map(|id| receipt_of(id)?.valid()).collect(),
    };
    good_beats.retain(|receipt| receipt.status == 0);
    good_beats.sort_by_key(|receipt| std::cmp::Reverse(receipt.at));
    let failures = lasting_failures(expectation, &runs);
    let state = match failures.is_empty() {
        false => ExpectationState::Failed,
        true if instances >= expectation.required_instances() => ExpectationState::OnTime,
        true if has_time => ExpectationState::Waiting,
        true => ExpectationState::Overdue,
    };
    ExpectationStatus {
        name: name.clone(),
        expectation: expectation.clone(),
        state,
        instances,
        live_instances: live.len(),
        last: failures.first().or(runs.first()).cloned(),
        surplus_machines: count_surplus_machines(expectation, &runs),
        good_beats: good_beats.iter().map(|receipt| receipt.at).collect(),
        failures,
        machines,
        timer_started,
        overdue: snapshot.overdue.valid(name).copied(),
    }
}

/// Returns the failures among `runs` that last. A success of the same source has replaced a failure's receipt. A job may also
/// move, so a failure ends when a later turn has succeeded elsewhere, unless its own machine is expected.
fn lasting_failures(
    expectation: &Expectation,
    runs: &[(ReceiptSource, Receipt)],
) -> Vec<(ReceiptSource, Receipt)> {
    let lasts = |(position, (source, failure)): &(usize, &(ReceiptSource, Receipt))| {
        let next_turn = expectation.next_turn(failure);
        let is_recovery =
            |receipt: &Receipt| receipt.status == 0 && Timestamp::from(receipt.start()) >= next_turn;
        source.machine().is_some_and(|id| expectation.machines.contains(id))
            || runs[..*position].iter().filter(|(_, receipt)| is_recovery(receipt)).count() < expectation.min
    };
    let failed = runs.iter().enumerate().filter(|(_, (_, receipt))| receipt.status != 0);
    failed.filter(lasts).map(|(_, run)| run.clone()).collect()
}

fn count_surplus_machines(expectation: &Expectation, runs: &[(ReceiptSource, Receipt)]) -> usize {
    let reports =
        Vec::from_iter(runs.iter().filter_map(|(source, receipt)| Some((source.machine()?, receipt))));
    if !expectation.machines.is_empty() {
        return reports.iter().filter(|(id, _)| !expectation.machines.contains(id)).count();
    }
    if reports.len() <= expectation.min {
        return 0;
    }
    // A job that has moved still has a receipt of its previous turn on another machine.
    let newest = Timestamp::from(reports[0].1.start());
    let of_newest_turn = reports.iter().filter(|(_, receipt)| newest < expectation.next_turn(receipt));
    of_newest_turn.count().saturating_sub(expectation.min)
}

#[cfg(test)]
mod tests {
    use muster_model::tree::VersionedValue;

    use super::ExpectationState::*;
    use super::*;

    const TIME: &str = "2026-01-31T12:00:00Z";

    /// Judges the expectation `web`. `terms` has further fields of its record.
    fn status(terms: &str, keys: &[(String, String)]) -> ExpectationStatus {
        let record = format!(r#"{{"every_seconds":60,"grace_seconds":5,"since":"{TIME}",{terms}}}"#);
        let mut snapshot = Snapshot::from_values([("/muster/expected/web", record)]);
        for ((key, value), modified_index) in keys.iter().cloned().zip(2..) {
            snapshot.set(&key, Some(&VersionedValue { value, modified_index }));
        }
        expectation_statuses(&snapshot).remove(0)
    }

    fn state(min: usize, keys: &[(String, String)]) -> ExpectationState {
        status(&format!(r#""min":{min}"#), keys).state
    }

    /// Returns the receipt of a run between two seconds after [`TIME`].
    fn run(source: &str, start: u64, end: u64, status: u8) -> (String, String) {
        let at = TIME.parse::<Timestamp>().unwrap() + std::time::Duration::from_secs(end);
        let value = Receipt { duration_seconds: Some((end - start) as u32), ..Receipt::new(at, status) };
        (receipt(source, status).0, serde_json::to_string(&value).unwrap())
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
        let late = |(key, value): (String, String)| (key, value.replace('}', r#","late":true}"#));
        assert_eq!(state(1, &[late(run("m1", 60, 60, 3)), late(run("m2", 0, 0, 0))]), Failed);
        assert_eq!(state(1, &[late(run("m2", 60, 60, 0)), late(run("m1", 0, 0, 3))]), OnTime);
    }

    #[test]
    fn a_failure_lasts_until_a_later_turn_has_succeeded_on_enough_other_machines() {
        for schedule in ["", r#","at":"* * * * * UTC""#] {
            let state = |min, keys: &[_]| status(&format!(r#""min":{min}{schedule}"#), keys).state;
            assert_eq!(state(1, &[run("m2", 0, 1, 0), run("m1", 0, 2, 3), receipt("@timer", 0)]), Failed);
            assert_eq!(state(1, &[run("m1", 0, 1, 3), run("m2", 1, 55, 0)]), Failed);
            assert_eq!(state(1, &[run("m1", 1, 55, 3), run("m2", 60, 61, 0)]), OnTime);
            assert_eq!(state(2, &[run("m1", 0, 1, 3), run("m2", 60, 61, 0)]), Failed);
        }
    }

    #[test]
    fn each_expected_machine_is_judged_by_itself() {
        let judge = |keys: &[_]| {
            let status = status(r#""min":1,"machines":["m1","m2"]"#, keys);
            (status.state, status.instances, status.notes(MachineId::to_string).join("; "))
        };
        let (key, value) = receipt("m2", 0);
        let placeholder = (key, value.replace('}', r#","placeholder":true}"#));
        assert_eq!(judge(&[receipt("@timer", 0)]), (Waiting, 0, "".into()));
        assert_eq!(judge(&[receipt("m1", 0), placeholder]), (Waiting, 1, "".into()));
        assert_eq!(judge(&[receipt("m1", 0), beat("heartbeats/web/m2", "unit", 10)]), (OnTime, 2, "".into()));
        assert_eq!(judge(&[receipt("m1", 0), receipt("@url", 0)]), (Overdue, 1, "overdue on m2".into()));
        assert_eq!(judge(&[run("m1", 0, 1, 3), run("m2", 60, 61, 0)]), (Failed, 1, "failed on m1".into()));
        assert_eq!(judge(&[receipt("m1", 3)]), (Failed, 0, "failed on m1; overdue on m2".into()));
        assert!(judge(&[receipt("m3", 0)]).2.starts_with("overdue on m1, m2; 1 more than the expected"));
    }

    #[test]
    fn machines_are_a_surplus_only_if_they_report_the_same_turn() {
        let surplus = |keys: &[_]| status(r#""min":1"#, keys).surplus_machines;
        assert_eq!(surplus(&[run("m1", 0, 1, 0), run("m2", 1, 9, 3), run("m3", 0, 50, 0)]), 2);
        assert_eq!(surplus(&[run("m1", 0, 1, 0), run("m2", 60, 61, 0), receipt("@url", 0)]), 0);
    }
}
