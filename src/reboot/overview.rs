//! Combines a group's lock, records and requests into a status per machine.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::RebootError;
use super::lock::RebootLock;
use super::records::{Indexed, RebootRecords};
use super::semaphore::RebootSemaphore;
use crate::client::{Client, GetOptions};
use crate::ids::MachineId;
use crate::model::reboot::{
    HandledTriggers, RebootGroup, RebootPhase, RebootRecord, RebootRequest, RequiredReboot,
};
use crate::model::{MACHINES, RecordTime};

/// Pseudo-phase: the machine holds a slot without a record or request, as after `muster reboot lock`.
const PHASE_LOCKED: &str = "locked";
/// Pseudo-phase: the coordinator has not picked up the request yet.
const PHASE_REQUESTED: &str = "requested";
/// `waits_for` text in the `requested` pseudo-phase.
const UNANSWERED_REQUEST_HINT: &str =
    "its rebootd has not taken it up: does it run, with this group in its settings?";
/// Age in seconds up to which a request without a reaction from rebootd is normal.
const PICKUP_GRACE_SECONDS: u64 = 10;
/// Pseudo-phase: a trigger is present but ignored because of an earlier reboot.
const PHASE_ANSWERED: &str = "answered";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RebootGroupStatus {
    pub group: String,
    /// Free slots; negative when there are more holders than allowed now.
    pub available: i64,
    /// Number of machines that may reboot at once.
    pub max: i64,
    /// Percentage of the group from which `max` is derived, such as `25%`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<String>,
    /// Reason for the group's pause, if it is paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
    /// Individually paused machines, with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pauses: BTreeMap<MachineId, String>,
    /// End of the group's pause, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_until: Option<RecordTime>,
    /// End times of the timed entries in `pauses`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pauses_until: BTreeMap<MachineId, RecordTime>,
    /// Machines that need a reboot but have `strategy = "off"` and no request.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub required: BTreeMap<MachineId, RequiredReboot>,
    /// Lock holders that run neither an agent nor rebootd: FleetLock or locksmith clients.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub external: BTreeSet<MachineId>,
    /// Other reboot managers found on each machine.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rivals: BTreeMap<MachineId, Vec<String>>,
    /// Machines with a slot, a pending reboot or an ignored trigger. Holders come first, then oldest first.
    pub machines: Vec<MachineRebootStatus>,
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
    pub holds: bool,
    /// A reboot phase, or `locked` (slot held without a reboot), `requested` (not picked up yet) or `answered` (trigger
    /// ignored after an earlier reboot).
    pub phase: String,
    /// Time of the request or trigger, if known.
    pub since: Option<RecordTime>,
    pub reason: Option<String>,
    /// Why the reboot is waiting.
    pub waits_for: Option<String>,
    /// The machine is unhealthy after its reboot and blocks the group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stuck: bool,
}

impl MachineRebootStatus {
    /// Whether the machine has a request so recent that its rebootd need not have reacted yet.
    pub fn is_newly_requested(&self, now: Timestamp) -> bool {
        self.phase == PHASE_REQUESTED
            && self.since.is_some_and(|since| since.seconds_until(now) < PICKUP_GRACE_SECONDS)
    }

    /// Whether a reboot is requested or in progress.
    pub fn is_pending(&self) -> bool {
        self.phase != PHASE_LOCKED && self.phase != PHASE_ANSWERED
    }
}

impl RebootGroupStatus {
    /// Reads a group's status. Fails with `NoGroup` if the group does not exist.
    pub async fn read(client: &Client, group: &RebootGroup) -> Result<Self, RebootError> {
        let records = RebootRecords::new(client.clone(), group.clone());
        let lock = RebootLock::new(client.clone(), group);
        lock.require_exists().await?;
        let (reading, holders, requests, answered, present, paused, members, share, pauses) = tokio::try_join!(
            lock.read(),
            records.reboots(),
            records.requests(),
            records.all_handled_triggers(),
            present_machines(client),
            records.group_pause(),
            records.members(),
            records.percentage(),
            records.machine_pauses()
        )?;
        let overview = Self::new(group, &reading.semaphore, &holders, &requests, &answered, &present);
        let idle = members.iter().filter(|(id, _)| !holders.contains_key(*id) && !requests.contains_key(*id));
        let required =
            idle.filter_map(|(id, (member, _))| Some((id.clone(), member.required.clone()?))).collect();
        let unseen = overview.machines.iter().filter(|line| line.phase == PHASE_LOCKED && !line.present);
        let external =
            unseen.map(|line| line.machine.clone()).filter(|id| !members.contains_key(id)).collect();
        let paused_until = paused.as_ref().and_then(|pause| pause.until);
        let pauses_until =
            pauses.iter().filter_map(|(id, (pause, _))| Some((id.clone(), pause.until?))).collect();
        let rivals = members.into_iter().map(|(id, (member, _))| (id, member.rivals));
        let rivals = rivals.filter(|(_, rivals)| !rivals.is_empty()).collect();
        let share = share.map(|share| share.to_string());
        let pauses = pauses.into_iter().map(|(id, (pause, _))| (id, pause.reason)).collect();
        Ok(Self {
            share,
            pauses,
            paused: paused.map(|pause| pause.reason),
            paused_until,
            pauses_until,
            required,
            external,
            rivals,
            ..overview
        })
    }

    pub fn new(
        group: &RebootGroup,
        semaphore: &RebootSemaphore,
        holders: &BTreeMap<MachineId, Indexed<RebootRecord>>,
        requests: &BTreeMap<MachineId, Indexed<RebootRequest>>,
        answered: &BTreeMap<MachineId, Indexed<HandledTriggers>>,
        present: &BTreeSet<MachineId>,
    ) -> Self {
        let says = |id: &MachineId| answered.get(id).and_then(|(answered, _)| answered.says.clone());
        let in_vain = answered.keys().filter(|id| says(id).is_some());
        let all: BTreeSet<&MachineId> =
            semaphore.holders().chain(holders.keys()).chain(requests.keys()).chain(in_vain).collect();
        let line = |id: &MachineId| {
            let holder = holders.get(id).map(|(holder, _)| holder);
            let request = requests.get(id).map(|(request, _)| request);
            let holds = semaphore.holds(id);
            let phase = match (holder, request) {
                (Some(holder), _) => holder.phase.to_string(),
                (None, Some(_)) => PHASE_REQUESTED.into(),
                (None, None) if holds => PHASE_LOCKED.into(),
                (None, None) => PHASE_ANSWERED.into(),
            };
            MachineRebootStatus {
                present: present.contains(id),
                // Releasing a stuck machine's slot unblocks the group.
                stuck: holder.is_some_and(|holder| holder.stuck && (holds || !holder.took_lock)),
                machine: id.clone(),
                hostname: holder.and_then(|holder| holder.hostname.clone()),
                holds,
                phase,
                since: holder.map(|h| h.since).or(request.and_then(|r| r.since)),
                reason: reason(holder, request).map(Into::into),
                waits_for: match (holder, request) {
                    (Some(holder), _) => holder.waits_for.clone(),
                    (None, Some(_)) => Some(UNANSWERED_REQUEST_HINT.into()),
                    (None, None) => says(id),
                },
            }
        };
        let mut machines: Vec<MachineRebootStatus> = all.into_iter().map(line).collect();
        machines.sort_by(|a, b| (!a.holds, a.since, &a.machine).cmp(&(!b.holds, b.since, &b.machine)));
        let (available, max) = (semaphore.available(), semaphore.max());
        Self { group: group.as_str().to_string(), available, max, machines, ..Self::default() }
    }
}

/// Returns the machines whose agents are registered.
async fn present_machines(client: &Client) -> Result<BTreeSet<MachineId>, RebootError> {
    match client.get(MACHINES, &GetOptions::linearizable()).await {
        Ok(answer) => {
            let names = answer.node.nodes.iter().filter(|node| node.dir && node.ttl.is_some());
            Ok(names.filter_map(|node| node.key.rsplit('/').next()?.parse().ok()).collect())
        }
        Err(error) if error.is_not_found() => Ok(BTreeSet::new()),
        Err(cause) => Err(RebootError::store("read which machines are there")(cause)),
    }
}

/// Returns the reboot reason: that of the latest request before `Leaving`, and that of the record from then on.
fn reason<'a>(holder: Option<&'a RebootRecord>, request: Option<&'a RebootRequest>) -> Option<&'a str> {
    let renewed = request.filter(|_| holder.is_none_or(|holder| holder.phase < RebootPhase::Leaving));
    renewed.map(|request| request.reason.as_str()).or(holder.map(|holder| holder.reason.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> MachineId {
        text.parse().unwrap()
    }

    fn holder(phase: RebootPhase, waits_for: Option<&str>) -> Indexed<RebootRecord> {
        let holder = RebootRecord {
            phase,
            hostname: Some("h".into()),
            waits_for: waits_for.map(Into::into),
            ..RebootRecord::new(
                RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap()),
                "b".into(),
                "kernel".into(),
            )
        };
        (holder, 1)
    }

    #[test]
    fn holders_come_first_and_everybody_says_where_they_stand() {
        let mut semaphore = RebootSemaphore::default();
        semaphore.set_max(2).unwrap();
        semaphore.acquire(&id("d")).unwrap();
        semaphore.acquire(&id("c")).unwrap();
        let holders = BTreeMap::from([
            (id("b"), holder(RebootPhase::WaitingForLock, Some("the lock is taken"))),
            (id("c"), holder(RebootPhase::Checking, None)),
        ]);
        let requests = BTreeMap::from([
            (id("a"), (RebootRequest { reason: "by hand".into(), ..RebootRequest::default() }, 1)),
            (id("b"), (RebootRequest { reason: "kernel".into(), ..RebootRequest::default() }, 2)),
        ]);
        let says = Some("a file is still there".to_string());
        let since = RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap());
        let last = |says| {
            (HandledTriggers { boot_id: "b".into(), since, left: Vec::new(), says, times: Vec::new() }, 3)
        };
        let answered = BTreeMap::from([(id("e"), last(says)), (id("f"), last(None))]);
        let present = [id("c")].into();
        let overview = RebootGroupStatus::new(
            &RebootGroup::default(),
            &semaphore,
            &holders,
            &requests,
            &answered,
            &present,
        );
        let told: Vec<_> = overview
            .machines
            .iter()
            .map(|line| (line.machine.as_str(), line.holds, line.phase.as_str(), line.waits_for.as_deref()))
            .collect();
        assert_eq!(
            told,
            [
                ("d", true, "locked", None),
                ("c", true, "checking", None),
                ("a", false, "requested", Some(UNANSWERED_REQUEST_HINT)),
                ("e", false, "answered", Some("a file is still there")),
                ("b", false, "waiting-for-lock", Some("the lock is taken")),
            ]
        );
        assert_eq!((overview.available, overview.max), (0, 2));
    }
    #[test]
    fn a_request_that_is_renewed_in_time_gives_the_reason() {
        let request = RebootRequest { reason: "firmware".into(), ..RebootRequest::default() };
        for (phase, reboots_for) in [
            (RebootPhase::WaitingForLock, "firmware"),
            (RebootPhase::Draining, "firmware"),
            (RebootPhase::Leaving, "kernel"),
            (RebootPhase::Checking, "kernel"),
        ] {
            let (holder, _) = holder(phase, None);
            assert_eq!(reason(Some(&holder), Some(&request)), Some(reboots_for), "{phase}");
            assert_eq!(reason(Some(&holder), None), Some("kernel"), "{phase}");
        }
        assert_eq!(reason(None, Some(&request)), Some("firmware"));
    }
}
