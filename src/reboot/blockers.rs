//! Determines which reboots are blocked and why. The time of a blocked reboot cannot be forecast. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_model::records::reboot::{RebootBlocker, RebootMethod, RebootPhase, RebootRecord};

use crate::forecast::RebootCandidate;
use crate::overview::{MachineRebootStatus, RebootGroupStatus};
use crate::records::WithStoreIndex;

/// Extra time that a rebooting machine gets, on top of its usual reboot duration, before it counts as overdue.
const REBOOT_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Maps each machine whose reboot is blocked to the reason.
pub type RebootBlockers = BTreeMap<MachineId, String>;

/// The state of a group of machines that share a reboot lock, at one point in time.
pub struct RebootGroupSnapshot<'a> {
    pub group_status: &'a RebootGroupStatus,
    pub records: &'a BTreeMap<MachineId, WithStoreIndex<RebootRecord>>,
    /// Machines in the reboot forecast that are known to be down.
    pub offline_machines: &'a BTreeSet<MachineId>,
    pub now: Timestamp,
}

impl RebootGroupSnapshot<'_> {
    /// Returns the machines whose reboots are blocked. Also returns how many slots of the reboot lock the other machines
    /// can use.
    pub fn find_blocked_reboots(&self, candidates: &[RebootCandidate]) -> (RebootBlockers, usize) {
        let pending = self.group_status.machines.iter().filter(|status| status.is_pending());
        let pending: BTreeMap<_, _> = pending.map(|status| (&status.machine, status)).collect_map();
        let machine_blockers = candidates.iter().filter_map(|it| {
            Some((it.id.clone(), self.machine_blocking_reason(it, pending.get(&it.id).copied())?))
        });
        let mut blocked: BTreeMap<MachineId, RebootBlocker> = machine_blockers.collect_map();
        if candidates.iter().any(|it| it.holds_slot && !blocked.contains_key(&it.id)) {
            // Another machine is rebooting. Do not count a machine as blocked if it waits for the quorum or a budget,
            // because that wait ends when the current reboot finishes.
            blocked.retain(|_, blocker| !blocker.kind.ends_with_other_reboots());
        }
        let mut blocked: RebootBlockers = blocked.into_iter().map(|(id, it)| (id, it.text)).collect_map();
        let statuses = &self.group_status.machines;
        let occupied: Vec<String> =
            statuses.iter().filter_map(|status| self.describe_indefinite_holder(status, &blocked)).collect();
        let slots = usize::try_from(self.group_status.max).unwrap_or(1).saturating_sub(occupied.len());
        let group_blocker = match statuses.iter().find(|status| status.stuck) {
            Some(status) => {
                Some(format!("the rollout has stopped at {}: {}", status.machine, failure_reason(status)))
            }
            None => (slots == 0).then(|| format!("the lock is held by {}", occupied.join(", "))),
        };
        if let Some(reason) = group_blocker {
            for waiting in candidates.iter().filter(|it| !it.holds_slot) {
                blocked.entry(waiting.id.clone()).or_insert_with(|| reason.clone());
            }
        }
        (blocked, slots)
    }

    /// Returns `"ID (reason)"` if the machine holds the reboot lock and its release time cannot be predicted, for
    /// example because an operator took the lock. Returns `None` otherwise.
    fn describe_indefinite_holder(
        &self,
        status: &MachineRebootStatus,
        blocked: &RebootBlockers,
    ) -> Option<String> {
        let reason = match blocked.get(&status.machine) {
            Some(reason) => reason.as_str(),
            None if status.is_pending() => return None,
            None if self.group_status.external_holders.contains(&status.machine) => {
                "a FleetLock or locksmith client"
            }
            None => "locked by an operator or another program",
        };
        status.holds_lock.then(|| format!("{} ({reason})", status.machine))
    }

    fn machine_blocking_reason(
        &self,
        candidate: &RebootCandidate,
        pending: Option<&MachineRebootStatus>,
    ) -> Option<RebootBlocker> {
        let id = &candidate.id;
        let record = self.records.get(id).map(|(record, _)| record);
        if self.offline_machines.contains(id)
            && !record.is_some_and(|record| self.is_within_expected_downtime(record, candidate.duration))
        {
            return Some(match candidate.holds_slot {
                true => format!("unreachable; if it will not return: muster reboot unlock {id}").into(),
                false => "unreachable: the machine or its agent is down".into(),
            });
        }
        let status = pending?;
        match record {
            _ if status.stuck => Some(format!("unhealthy: {}", failure_reason(status)).into()),
            None => {
                status.wait_reason.clone().filter(|_| !status.is_newly_requested(self.now)).map(Into::into)
            }
            Some(record) => {
                let is_held_back = !record.checks_passed
                    && matches!(record.phase, RebootPhase::WaitingForLock | RebootPhase::Leaving);
                record.blocker().filter(|_| is_held_back)
            }
        }
    }

    fn is_within_expected_downtime(&self, record: &RebootRecord, usual_duration: Duration) -> bool {
        let limit = usual_duration.saturating_add(REBOOT_GRACE_PERIOD).as_secs();
        record.method != Some(RebootMethod::PowerOff)
            && record.shutdown_started_at.is_some_and(|left| left.age_seconds(self.now) <= limit)
    }
}

fn failure_reason(status: &MachineRebootStatus) -> &str {
    status.wait_reason.as_deref().unwrap_or("no reason recorded")
}

#[cfg(test)]
mod tests {
    use muster_model::RecordTime;
    use muster_model::records::reboot::RebootGroup;

    use super::*;
    use crate::policy::semaphore::RebootSemaphore;

    fn record(phase: RebootPhase, waits_for: Option<&str>) -> RebootRecord {
        let start = RecordTime::new(Timestamp::UNIX_EPOCH);
        let left = (phase >= RebootPhase::Leaving).then_some(start);
        RebootRecord {
            phase,
            shutdown_started_at: left,
            blocked_by: waits_for.map(Into::into),
            ..RebootRecord::new(start, "boot".into(), "test".into())
        }
    }

    fn queued() -> RebootRecord {
        RebootRecord { checks_passed: true, ..record(RebootPhase::WaitingForLock, Some("the lock is taken")) }
    }

    /// Returns the reasons why the reboots of machines `a` and `b` are blocked. Only one machine may reboot at a time,
    /// and a reboot usually takes 60 seconds.
    fn blockers(records: [RebootRecord; 2], is_a_absent: bool, seconds: i64) -> [String; 2] {
        let ids: [MachineId; 2] = ["a", "b"].map(|id| id.parse().unwrap());
        let holders: BTreeMap<_, _> = ids.iter().cloned().zip(records.map(|record| (record, 1))).collect();
        let (mut semaphore, mut candidates) = (RebootSemaphore::default(), Vec::new());
        for (id, (holder, _)) in &holders {
            let holds = holder.phase >= RebootPhase::Draining && semaphore.acquire(id).is_ok();
            candidates.push(RebootCandidate {
                id: id.clone(),
                since: holder.since,
                windows: vec![],
                blackouts: vec![],
                paused_until: None,
                duration: Duration::from_secs(60),
                holds_slot: holds,
                runs_store_member: false,
            });
        }
        let overview = RebootGroupStatus::new(
            &RebootGroup::default(),
            &semaphore,
            &holders,
            &[].into(),
            &[].into(),
            &[].into(),
        );
        let absent = is_a_absent.then(|| ids[0].clone()).into_iter().collect();
        let now = Timestamp::from_second(seconds).unwrap();
        let (mut blocked, _) = RebootGroupSnapshot {
            group_status: &overview,
            records: &holders,
            offline_machines: &absent,
            now,
        }
        .find_blocked_reboots(&candidates);
        ids.map(|id| blocked.remove(&id).unwrap_or_default())
    }

    #[test]
    fn an_absent_holder_blocks_the_queue_unless_it_is_within_its_usual_reboot() {
        assert_eq!(blockers([record(RebootPhase::Leaving, None), queued()], true, 90), ["", ""]);
        for (phase, seconds) in [(RebootPhase::Leaving, 91), (RebootPhase::Draining, 1)] {
            let [a, b] = blockers([record(phase, None), queued()], true, seconds);
            assert_eq!(a, "unreachable; if it will not return: muster reboot unlock a");
            assert_eq!(b, format!("the lock is held by a ({a})"));
        }
    }

    #[test]
    fn an_inhibitor_blocks_one_machine_and_a_stopped_rollout_blocks_all() {
        assert_eq!(
            blockers([record(RebootPhase::WaitingForLock, Some("apt")), queued()], false, 1),
            ["apt", ""]
        );
        let stuck =
            RebootRecord { health_timed_out: true, ..record(RebootPhase::Checking, Some("degraded")) };
        assert_eq!(
            blockers([stuck, queued()], false, 1),
            ["unhealthy: degraded", "the rollout has stopped at a: degraded"]
        );
    }

    #[test]
    fn the_quorum_blocks_only_if_no_running_reboot_will_restore_it() {
        use muster_model::records::reboot::BlockerKind;
        for (text, kind) in
            [("too few voters", BlockerKind::Quorum), ("budget db: full", BlockerKind::Budget)]
        {
            let waiting = || RebootRecord {
                blocker_kind: Some(kind),
                ..record(RebootPhase::WaitingForLock, Some(text))
            };
            assert_eq!(blockers([record(RebootPhase::Leaving, None), waiting()], true, 1), ["", ""]);
            assert_eq!(blockers([queued(), waiting()], false, 1), ["", text]);
        }
    }
}
