//! Records the problems that begin without a change of a v2 key: v3 alarms, slow links, and those that only the passing
//! of time causes. The entries are local.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_keyspace::{Key, Keyspace};
use muster_model::journal::{JournalChange, ObservedProblem};
use muster_model::records::certificate::{
    ADMISSIONS_DIR, AdmissionRecord, admission_to_revocation_key, overdue_admissions,
};
use muster_model::records::reboot::{
    REQUEST_PICKUP_GRACE_SECONDS, parse_group_from_key, parse_reboot_request_key,
};
use muster_model::{REBOOT_DIR, RecordTime, machine_info_key};
use muster_raft::RaftNode;

use super::members::MIN_OUTAGE;
use super::recorder::JournalRecorder;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Limit on the keys of one directory that a check visits while it holds the keyspace's lock.
const MAX_VISITED_KEYS: usize = 10_000;

struct Symptom {
    /// Identifies the problem. It is also the text of the entry for its end.
    end_text: String,
    text: String,
    severity: ObservedProblem,
    /// Time for which the symptom must last to be a problem.
    delay: Duration,
}

impl Symptom {
    fn warning(text: String, end_text: String, delay: Duration) -> Self {
        Self { end_text, text, severity: ObservedProblem::Warning, delay }
    }
}

/// The present symptoms by their end text, each with its beginning until that has been recorded.
#[derive(Default)]
struct SymptomTracker(BTreeMap<String, Option<Instant>>);

impl SymptomTracker {
    /// Returns the beginnings and ends to record.
    fn update(&mut self, symptoms: Vec<Symptom>, now: Instant) -> Vec<(String, ObservedProblem)> {
        let (mut before, mut entries) = (std::mem::take(&mut self.0), Vec::new());
        for Symptom { end_text, text, severity, delay } in symptoms {
            let mut since = before.remove(&end_text).unwrap_or(Some(now));
            entries.extend(since.take_if(|since| now - *since >= delay).map(|_| (text, severity)));
            self.0.insert(end_text, since);
        }
        let ended = before.into_iter().filter(|(_, since)| since.is_none());
        entries.extend(ended.map(|(end_text, _)| (end_text, ObservedProblem::Ended)));
        entries
    }
}

/// Records problems until the future is dropped.
pub(super) async fn record_problems(recorder: &JournalRecorder, node: &RaftNode) {
    let record = async |interval, find: fn(&RaftNode) -> Vec<Symptom>| {
        let (mut tracker, mut checked_at) = (SymptomTracker::default(), Instant::now());
        loop {
            node.housekeeping_tick().await;
            if checked_at.elapsed() < interval {
                continue;
            }
            checked_at = Instant::now();
            for (text, problem) in tracker.update(find(node), checked_at) {
                let entry = JournalChange::Member { text, observation: None, problem: Some(problem) };
                recorder.record_local_change(entry);
            }
        }
    };
    tokio::join!(
        record(CHECK_INTERVAL, |node| [alarms, split_cluster, slow_links, ignored_requests]
            .into_iter()
            .flat_map(|find| find(node))
            .collect()),
        record(CERTIFICATE_CHECK_INTERVAL, overdue_certificates),
    );
}

fn alarms(node: &RaftNode) -> Vec<Symptom> {
    let symptom = |name: &str| Symptom {
        end_text: format!("the alarm {name} was disarmed"),
        text: format!("the alarm {name} is raised, and v3 writes fail"),
        severity: ObservedProblem::Error,
        delay: Duration::ZERO,
    };
    node.state().read().keyspace.v3().alarm_names().map(symptom).collect()
}

fn split_cluster(node: &RaftNode) -> Vec<Symptom> {
    Vec::from_iter(node.hears_excluded_member().then(|| Symptom {
        end_text: "the members that --force-new-cluster has excluded are silent".into(),
        text: "a member that --force-new-cluster has excluded still runs".into(),
        severity: ObservedProblem::Error,
        delay: Duration::ZERO,
    }))
}

fn slow_links(node: &RaftNode) -> Vec<Symptom> {
    let symptom = |id| {
        let round_trip =
            node.ping_result(id)?.ok().filter(|time| *time > node.timeouts().election_timeout)?;
        let link = format!("the round trip to store member {}", node.state().read().member_name(id));
        let text = format!("{link} exceeds the election timeout: {} ms", round_trip.as_millis());
        Some(Symptom::warning(text, format!("{link} no longer exceeds the election timeout"), MIN_OUTAGE))
    };
    node.members().into_keys().filter_map(symptom).collect()
}

fn find_value<'a>(keyspace: &'a Keyspace, key: &str) -> Option<&'a [u8]> {
    Some(keyspace.find(&Key::parse(key.as_bytes())?).ok()?.value())
}

fn ignored_requests(node: &RaftNode) -> Vec<Symptom> {
    let replica = node.state().read();
    let keyspace = &replica.keyspace;
    let symptom = |key: &str| {
        let id = parse_reboot_request_key(key)?;
        if find_value(keyspace, &parse_group_from_key(key)?.record_key(&id)).is_some() {
            return None;
        }
        Some((find_value(keyspace, &machine_info_key(&id)).is_some(), id))
    };
    let keys = keyspace.descendants(REBOOT_DIR.as_bytes()).take(MAX_VISITED_KEYS);
    let ignored: BTreeMap<MachineId, bool> = keys
        .filter_map(|file| symptom(str::from_utf8(file.key.as_bytes()).ok()?))
        .map(|(is_present, id)| (id, is_present))
        .collect_map();
    drop(replica);
    let describe = |(id, is_present): (MachineId, bool)| {
        let request = format!("the reboot request for machine {}", id.short());
        let reason = if is_present {
            "its rebootd is not running, or is in another group"
        } else {
            "the machine is unreachable"
        };
        let delay = Duration::from_secs(REQUEST_PICKUP_GRACE_SECONDS);
        Symptom::warning(
            format!("{request} is not picked up: {reason}"),
            format!("{request} is no longer ignored"),
            delay,
        )
    };
    ignored.into_iter().map(describe).collect()
}

fn overdue_certificates(node: &RaftNode) -> Vec<Symptom> {
    let exists = |key: &str| find_value(&node.state().read().keyspace, key).is_some();
    let files: Vec<_> = node
        .state()
        .read()
        .keyspace
        .descendants(ADMISSIONS_DIR.as_bytes())
        .take(MAX_VISITED_KEYS)
        .cloned()
        .collect();
    let admissions: Vec<AdmissionRecord> = files
        .iter()
        .filter(|file| {
            admission_to_revocation_key(&String::from_utf8_lossy(file.key.as_bytes()))
                .is_some_and(|key| !exists(&key))
        })
        .filter_map(|file| serde_json::from_slice(file.value()).ok())
        .collect();
    let overdue = overdue_admissions(&admissions, RecordTime::new(wall_time()));
    let symptom = |record: &AdmissionRecord| {
        let certificate = format!("the certificate of {}", record.hostname);
        let text = format!("{certificate} is overdue for renewal and ends at {}", record.expires_at);
        Symptom::warning(text, format!("{certificate} is no longer overdue"), Duration::ZERO)
    };
    overdue.into_values().map(symptom).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symptom_that_lasts_has_one_beginning_and_one_end() {
        let (mut tracker, start) = (SymptomTracker::default(), Instant::now());
        let mut entries = Vec::new();
        for (second, mark) in (0..).zip(".xx.xxxxxx..".chars()) {
            let symptom = (mark == 'x').then(|| Symptom::warning("slow".into(), "fast".into(), MIN_OUTAGE));
            let recorded = tracker.update(Vec::from_iter(symptom), start + Duration::from_secs(second));
            entries.extend(recorded.into_iter().map(|(text, _)| format!("{second} {text}")));
        }
        assert_eq!(entries, ["7 slow", "10 fast"]);
    }
}
