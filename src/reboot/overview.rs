//! Combines a group's lock, records and requests into a status per machine.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, GetOptions};
use muster_model::records::reboot::{
    BlockerKind, HandledTriggers, PendingManualReboot, PolicyStatus, REQUEST_PICKUP_GRACE_SECONDS,
    RebootGroup, RebootPhase, RebootRecord, RebootRequest, RebootdInfo,
};
use muster_model::{MACHINES_DIR, RecordTime};

use super::RebootError;
use super::lock::RebootLock;
use super::patch::summary::{PatchSummary, ScheduledPatching, read_patch_summary};
use super::policy::semaphore::RebootSemaphore;
use super::records::{RebootRecords, WithStoreIndex};

/// Precedes what holds up a drain, in the reason for its wait. The drain goes on, so the record has no kind for that.
pub(crate) const DRAIN_OBSTACLE_PREFIX: &str = "; blocked by ";
/// Phase name that is displayed for a machine that holds the reboot lock without rebooting, as after `muster reboot
/// lock`.
const PHASE_LOCKED: &str = "locked";
/// Phase name that is displayed for a machine whose rebootd has not picked up its reboot request yet.
const PHASE_REQUESTED: &str = "requested";
/// Hint that is displayed for a machine whose rebootd has not picked up its reboot request.
const REQUEST_NOT_PICKED_UP_HINT: &str =
    "rebootd has not picked up the request; check that it is running and configured for this group";
/// Phase name that is displayed while a machine ignores a reboot trigger, such as a sentinel file. This happens if the
/// trigger survived the last reboot, or if the reboot rate limit is reached.
const PHASE_TRIGGER_IGNORED: &str = "answered";
/// Maximum number of machines that are named in the status text "queued behind …".
const MAX_MACHINES_IN_STATUS_TEXT: usize = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RebootGroupStatus {
    pub group: String,
    /// Number of free slots in the reboot lock. It is negative if the limit was lowered below the number of current
    /// holders.
    #[serde(rename = "available")]
    pub free_slots: i64,
    /// Number of machines that may reboot at once.
    pub max: i64,
    /// Limit on concurrent reboots as a percentage of the group's machines, such as `25%`. If set, `max` is computed
    /// from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "share")]
    pub max_percentage: Option<String>,
    /// Reason why the group's reboots are paused; `None` if they are not paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "paused")]
    pub pause_reason: Option<String>,
    /// Individually paused machines, with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "pauses")]
    pub machine_pause_reasons: BTreeMap<MachineId, String>,
    /// Time until which the group's reboots are paused; `None` if they are not paused or are paused indefinitely.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_until: Option<RecordTime>,
    /// End time of each machine's own reboot pause. An indefinite pause has no entry.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "pauses_until")]
    pub machine_pause_ends: BTreeMap<MachineId, RecordTime>,
    /// Machines that need a reboot and wait for an operator to request it, because their automatic reboots are off.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "required")]
    pub required_reboots: BTreeMap<MachineId, PendingManualReboot>,
    /// Holders of the reboot lock that run no Muster agent or rebootd, such as FleetLock and locksmith clients.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "external")]
    pub external_holders: BTreeSet<MachineId>,
    /// Other reboot managers found on each machine.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "rivals")]
    pub other_reboot_managers: BTreeMap<MachineId, Vec<String>>,
    /// Machines that hold the reboot lock, have a pending reboot or ignore a reboot trigger. Lock holders come first,
    /// followed by the others in order of request time.
    pub machines: Vec<MachineRebootStatus>,
    /// Remarks about each machine's configuration, worded to follow its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub notes: BTreeMap<MachineId, Vec<String>>,
    /// The patch rollout in progress, or the stop that holds back the schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patch: Option<PatchSummary>,
    #[serde(skip)]
    pub scheduled_patching: ScheduledPatching,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRebootStatus {
    pub machine: MachineId,
    /// Host name from the reboot record, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Whether the machine's agent is registered.
    pub present: bool,
    /// Whether the machine holds a lock slot.
    #[serde(rename = "holds")]
    pub holds_lock: bool,
    /// Name of the machine's reboot phase. Without a reboot in progress, it is one of:
    ///
    /// - `locked`: the machine holds the reboot lock.
    /// - `requested`: rebootd has not seen the reboot request yet.
    /// - `answered`: the machine ignores a reboot trigger, because it has already rebooted.
    pub phase: String,
    #[serde(skip)]
    pub stored_phase: RebootPhase,
    /// A budget, the store's quorum or another copy of a service keeps the machine waiting.
    #[serde(skip)]
    pub is_obstructed: bool,
    /// The reboot has a request that a user may withdraw, unlike one for a trigger or a patch rollout.
    #[serde(skip)]
    pub is_cancellable: bool,
    /// Time of the request or trigger, if known.
    pub since: Option<RecordTime>,
    pub reason: Option<String>,
    /// Why the reboot is waiting.
    #[serde(rename = "waits_for")]
    pub wait_reason: Option<String>,
    /// The machine is unhealthy after its reboot and blocks the group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stuck: bool,
}

impl MachineRebootStatus {
    /// Returns whether the machine's reboot request is so recent that rebootd may not have seen it yet.
    pub fn is_newly_requested(&self, now: Timestamp) -> bool {
        self.phase == PHASE_REQUESTED
            && self.since.is_some_and(|since| since.age_seconds(now) < REQUEST_PICKUP_GRACE_SECONDS)
    }

    /// Returns whether rebootd should have picked up the machine's reboot request by now, but has not.
    pub fn is_request_ignored(&self, now: Timestamp) -> bool {
        self.phase == PHASE_REQUESTED && !self.is_newly_requested(now)
    }

    /// Whether a reboot is requested or in progress.
    pub fn is_pending(&self) -> bool {
        self.phase != PHASE_LOCKED && self.phase != PHASE_TRIGGER_IGNORED
    }
}

impl RebootGroupStatus {
    /// Reads a group's status. Fails with `NoGroup` if the group does not exist.
    pub async fn read(client: &Client, group: &RebootGroup) -> Result<Self, RebootError> {
        Self::read_from(client, &RebootRecords::new(client.clone(), group.clone())).await
    }

    /// Reads a reboot group's status through `records`, which may serve cached data. The reboot lock is always read from
    /// the store.
    pub fn read_from<'a>(
        client: &'a Client,
        records: &'a RebootRecords,
    ) -> BoxFuture<'a, Result<Self, RebootError>> {
        Box::pin(async move {
            let group = records.group();
            let lock = RebootLock::new(client.clone(), group);
            lock.require_group_exists().await?;
            let (snapshot, reboots, requests, handled, present, paused, infos, max_percentage, pauses) = tokio::try_join!(
                lock.read(),
                records.list_reboot_records(),
                records.list_requests(),
                records.all_handled_triggers(),
                present_machines(client, records),
                records.group_pause(),
                records.list_rebootd_infos(),
                records.read_percentage_limit(),
                records.machine_pauses()
            )?;
            let mut overview = Self::new(group, &snapshot.semaphore, &reboots, &requests, &handled, &present);
            // Report the pause as the wait reason of every queued machine. Machines far back in the queue poll rarely and
            // may not have recorded it yet.
            for status in overview.machines.iter_mut().filter(|status| is_queued(status, &reboots)) {
                if let Some(pause) = paused.as_ref().or(pauses.get(&status.machine).map(|(pause, _)| pause)) {
                    status.wait_reason = Some(format!("reboots are paused: {}", pause.reason));
                }
            }
            let idle =
                infos.iter().filter(|(id, _)| !reboots.contains_key(*id) && !requests.contains_key(*id));
            let required = idle
                .filter_map(|(id, (info, _))| Some((id.clone(), info.required_reboot.clone()?)))
                .collect_map();
            let absent_holders =
                overview.machines.iter().filter(|status| status.phase == PHASE_LOCKED && !status.present);
            let external = absent_holders
                .map(|status| status.machine.clone())
                .filter(|id| !infos.contains_key(id))
                .collect();
            let paused_until = paused.as_ref().and_then(|pause| pause.until);
            let pauses_until =
                pauses.iter().filter_map(|(id, (pause, _))| Some((id.clone(), pause.until?))).collect_map();
            let (notes, (patch, scheduled_patching)) = tokio::try_join!(
                read_notes(client, group, &infos),
                read_patch_summary(client, group, &infos)
            )?;
            let other_reboot_managers =
                infos.into_iter().map(|(id, (info, _))| (id, info.other_reboot_managers));
            let other_reboot_managers = other_reboot_managers
                .filter(|(_, other_reboot_managers)| !other_reboot_managers.is_empty())
                .collect_map();
            let max_percentage = max_percentage.map(|max_percentage| max_percentage.to_string());
            let pauses = pauses.into_iter().map(|(id, (pause, _))| (id, pause.reason)).collect_map();
            Ok(Self {
                max_percentage,
                machine_pause_reasons: pauses,
                pause_reason: paused.map(|pause| pause.reason),
                paused_until,
                machine_pause_ends: pauses_until,
                required_reboots: required,
                external_holders: external,
                other_reboot_managers,
                notes,
                patch,
                scheduled_patching,
                ..overview
            })
        })
    }

    pub fn new(
        group: &RebootGroup,
        semaphore: &RebootSemaphore,
        reboots: &BTreeMap<MachineId, WithStoreIndex<RebootRecord>>,
        requests: &BTreeMap<MachineId, WithStoreIndex<RebootRequest>>,
        handled: &BTreeMap<MachineId, WithStoreIndex<HandledTriggers>>,
        present: &BTreeSet<MachineId>,
    ) -> Self {
        let ignore_reason =
            |id: &MachineId| handled.get(id).and_then(|(handled, _)| handled.ignore_reason.clone());
        let ignored = handled.keys().filter(|id| ignore_reason(id).is_some());
        let all: BTreeSet<&MachineId> =
            semaphore.holders().chain(reboots.keys()).chain(requests.keys()).chain(ignored).collect();
        let status = |id: &MachineId| {
            let record = reboots.get(id).map(|(record, _)| record);
            let request = requests.get(id).map(|(request, _)| request);
            let holds_lock = semaphore.is_held_by(id);
            let phase = match (record, request) {
                (Some(record), _) => record.phase_name(),
                (None, Some(_)) => PHASE_REQUESTED.into(),
                (None, None) if holds_lock => PHASE_LOCKED.into(),
                (None, None) => PHASE_TRIGGER_IGNORED.into(),
            };
            MachineRebootStatus {
                present: present.contains(id),
                // A machine counts as stuck only until its slot is released, which unblocks the group.
                stuck: record
                    .is_some_and(|record| record.health_timed_out && !record.is_unlocked(holds_lock)),
                machine: id.clone(),
                hostname: record.and_then(|record| record.hostname.clone()),
                holds_lock,
                phase,
                stored_phase: record.map(|record| record.phase).unwrap_or_default(),
                is_obstructed: record.is_some_and(is_obstructed),
                is_cancellable: request.is_some_and(|request| !request.patch),
                since: record.map(|h| h.since).or(request.and_then(|r| r.since)),
                reason: displayed_reason(record, request).map(Into::into),
                wait_reason: match (record, request) {
                    (Some(record), _) => record.blocked_by.clone(),
                    (None, Some(_)) => Some(REQUEST_NOT_PICKED_UP_HINT.into()),
                    (None, None) => ignore_reason(id),
                },
            }
        };
        let mut machines: Vec<MachineRebootStatus> = all.into_iter().map(status).collect();
        machines
            .sort_by(|a, b| (!a.holds_lock, a.since, &a.machine).cmp(&(!b.holds_lock, b.since, &b.machine)));
        set_queue_wait_reasons(machines.iter_mut().filter(|status| is_queued(status, reboots)), semaphore);
        let (available, max) = (semaphore.free_slots(), semaphore.max());
        Self { group: group.as_str().to_string(), free_slots: available, max, machines, ..Self::default() }
    }
}

fn is_obstructed(record: &RebootRecord) -> bool {
    record.blocker_kind.is_some_and(|kind| kind != BlockerKind::Other)
        || record.blocked_by.as_ref().is_some_and(|reason| reason.contains(DRAIN_OBSTACLE_PREFIX))
}

/// Returns whether a machine is ready to reboot and waits only for the reboot lock.
pub fn is_queued(
    status: &MachineRebootStatus,
    reboots: &BTreeMap<MachineId, WithStoreIndex<RebootRecord>>,
) -> bool {
    let record = reboots.get(&status.machine);
    !status.holds_lock
        && record
            .is_some_and(|(record, _)| record.phase == RebootPhase::WaitingForLock && record.checks_passed)
}

/// Sets `wait_reason` for each machine in the reboot queue. The reasons are computed on reading, because storing them
/// would mean rewriting every waiting machine's record after each reboot.
fn set_queue_wait_reasons<'a>(
    queue: impl Iterator<Item = &'a mut MachineRebootStatus>,
    semaphore: &RebootSemaphore,
) {
    let mut first: Vec<String> = Vec::new();
    for (ahead, status) in queue.enumerate() {
        if let Err(full) = semaphore.clone().acquire(&status.machine) {
            status.wait_reason = Some(full.to_string());
        } else if ahead > 0 {
            let mut names = first.join(", ");
            if ahead > first.len() {
                names += &format!(" and {} more", ahead - first.len());
            }
            status.wait_reason = Some(format!("queued behind {names}"));
        }
        if first.len() < MAX_MACHINES_IN_STATUS_TEXT {
            first.push(status.machine.to_string());
        }
    }
}

/// Returns the machines whose agents are registered.
async fn present_machines(
    client: &Client,
    records: &RebootRecords,
) -> Result<BTreeSet<MachineId>, RebootError> {
    if let Some(snapshot) = records.snapshot() {
        return Ok(snapshot.machines.keys().cloned().collect());
    }
    match client.get(MACHINES_DIR, &GetOptions::linearizable()).await {
        Ok(response) => {
            let names = response.node.nodes.iter().filter(|node| node.dir && node.ttl.is_some());
            Ok(names.filter_map(|node| node.key.rsplit('/').next()?.parse().ok()).collect())
        }
        Err(error) if error.is_not_found() => Ok(BTreeSet::new()),
        Err(cause) => Err(RebootError::store("list the registered machines")(cause)),
    }
}

/// Returns the reboot reason to display. Until the machine starts to shut down, this is the reason in the latest
/// request. After that, it is the reason in the reboot record.
fn displayed_reason<'a>(
    record: Option<&'a RebootRecord>,
    request: Option<&'a RebootRequest>,
) -> Option<&'a str> {
    let latest_request = request.filter(|_| record.is_none_or(|record| record.phase < RebootPhase::Leaving));
    latest_request.map(|request| request.reason.as_str()).or(record.map(|record| record.reason.as_str()))
}

async fn read_notes(
    client: &Client,
    group: &RebootGroup,
    infos: &BTreeMap<MachineId, WithStoreIndex<RebootdInfo>>,
) -> Result<BTreeMap<MachineId, Vec<String>>, RebootError> {
    let policy =
        client.read_value(&group.policy_key()).await.map_err(RebootError::store("read the reboot policy"))?;
    let notes = infos.iter().map(|(id, (info, _))| {
        let deviation = policy.as_ref().and_then(|_| match &info.policy {
            None => None,
            Some(PolicyStatus { error: Some(error), .. }) => Some(format!("does not reboot: {error}")),
            Some(status) if status.overridden.is_empty() => None,
            Some(status) => Some(format!(
                "overrides the reboot policy with local settings: {}",
                status.overridden.join(", ")
            )),
        });
        let hooks =
            info.ignored_hooks.iter().map(|path| format!("ignores the hook {path}, which is not executable"));
        (id.clone(), deviation.into_iter().chain(hooks).collect::<Vec<_>>())
    });
    Ok(notes.filter(|(_, notes)| !notes.is_empty()).collect_map())
}
#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> MachineId {
        text.parse().unwrap()
    }

    fn holder(phase: RebootPhase, waits_for: Option<&str>) -> WithStoreIndex<RebootRecord> {
        let record = RebootRecord {
            phase,
            hostname: Some("h".into()),
            blocked_by: waits_for.map(Into::into),
            ..RebootRecord::new(
                RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap()),
                "b".into(),
                "kernel".into(),
            )
        };
        (record, 1)
    }

    #[test]
    fn overview_lists_holders_first_with_each_phase() {
        let mut semaphore = RebootSemaphore::default();
        semaphore.set_max(2).unwrap();
        semaphore.acquire(&id("d")).unwrap();
        semaphore.acquire(&id("c")).unwrap();
        let reboots = BTreeMap::from([
            (id("b"), holder(RebootPhase::WaitingForLock, Some("the lock is taken"))),
            (id("c"), holder(RebootPhase::Checking, None)),
        ]);
        let requests = BTreeMap::from([
            (id("a"), (RebootRequest { reason: "by hand".into(), ..RebootRequest::default() }, 1)),
            (id("b"), (RebootRequest { reason: "kernel".into(), ..RebootRequest::default() }, 2)),
        ]);
        let ignore_reason = Some("a file is still there".to_string());
        let since = RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap());
        let last = |ignore_reason| {
            (
                HandledTriggers {
                    boot_id: "b".into(),
                    since,
                    still_active: Vec::new(),
                    ignore_reason,
                    recent_reboot_times: Vec::new(),
                },
                3,
            )
        };
        let handled = BTreeMap::from([(id("e"), last(ignore_reason)), (id("f"), last(None))]);
        let present = [id("c")].into();
        let overview = RebootGroupStatus::new(
            &RebootGroup::default(),
            &semaphore,
            &reboots,
            &requests,
            &handled,
            &present,
        );
        let rows: Vec<_> = overview
            .machines
            .iter()
            .map(|status| {
                (
                    status.machine.as_str(),
                    status.holds_lock,
                    status.phase.as_str(),
                    status.wait_reason.as_deref(),
                )
            })
            .collect();
        assert_eq!(
            rows,
            [
                ("d", true, "locked", None),
                ("c", true, "checking", None),
                ("a", false, "requested", Some(REQUEST_NOT_PICKED_UP_HINT)),
                ("e", false, "answered", Some("a file is still there")),
                ("b", false, "waiting-for-lock", Some("the lock is taken")),
            ]
        );
        assert_eq!((overview.free_slots, overview.max), (0, 2));
    }
    #[test]
    fn new_request_replaces_the_reason_until_leaving() {
        let request = RebootRequest { reason: "firmware".into(), ..RebootRequest::default() };
        for (phase, reboots_for) in [
            (RebootPhase::WaitingForLock, "firmware"),
            (RebootPhase::Draining, "firmware"),
            (RebootPhase::Leaving, "kernel"),
            (RebootPhase::Checking, "kernel"),
        ] {
            let (holder, _) = holder(phase, None);
            assert_eq!(displayed_reason(Some(&holder), Some(&request)), Some(reboots_for), "{phase}");
            assert_eq!(displayed_reason(Some(&holder), None), Some("kernel"), "{phase}");
        }
        assert_eq!(displayed_reason(None, Some(&request)), Some("firmware"));
    }

    #[test]
    fn a_queued_machine_shows_the_current_holder_or_at_most_three_machines_ahead() {
        let record =
            RebootRecord { checks_passed: true, ..holder(RebootPhase::WaitingForLock, Some("stale")).0 };
        let reboots = ["a", "b", "c", "d", "e", "f"].map(|name| (id(name), (record.clone(), 1))).into();
        let last_reason = |semaphore: &RebootSemaphore| {
            let (group, requests, handled, present) = Default::default();
            let mut status =
                RebootGroupStatus::new(&group, semaphore, &reboots, &requests, &handled, &present);
            status.machines.pop().unwrap().wait_reason.unwrap()
        };
        let mut semaphore = RebootSemaphore::default();
        assert_eq!(last_reason(&semaphore), "queued behind a, b, c and 2 more");
        semaphore.acquire(&id("holder")).unwrap();
        assert_eq!(last_reason(&semaphore), semaphore.acquire(&id("f")).unwrap_err().to_string());
    }
}
