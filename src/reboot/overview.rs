//! A group's lock, records and requests put together, machine by machine, for people and programs to look at.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::RebootError;
use super::lock::Lock;
use super::records::{Indexed, Records};
use super::semaphore::Semaphore;
use crate::client::{Client, GetOptions};
use crate::ids::MachineId;
use crate::model::reboot::{Answered, Group, Holder, Phase, Request, RequiredReboot};
use crate::model::{MACHINES, Moment};

/// Instead of a phase: an operator holds the lock for the machine.
const LOCKED: &str = "locked";
/// Instead of a phase: the machine was asked, and its coordinator has not taken it up.
const REQUESTED: &str = "requested";
/// What a machine waits for whose coordinator has not taken up its request.
const NOT_TAKEN_UP: &str = "its rebootd has not taken it up: does it run, with this group in its settings?";
/// Age in seconds up to which a request without a reaction from rebootd is normal.
const PICKUP_GRACE_SECONDS: u64 = 10;
/// Instead of a phase: a file still asks for a reboot that there has been.
const ANSWERED: &str = "answered";

/// The state of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Overview {
    /// The group's name.
    pub group: String,
    /// Free slots; negative when there are more holders than allowed now.
    pub available: i64,
    /// How many may be away at once.
    pub max: i64,
    /// The part of the group that this comes from, such as `25%`, if somebody has said that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<String>,
    /// Why nobody of the group reboots now, if that is so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
    /// Machines that do not reboot now, and why.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pauses: BTreeMap<MachineId, String>,
    /// End of the group's pause, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_until: Option<Moment>,
    /// Ends of the entries of `pauses` that have one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pauses_until: BTreeMap<MachineId, Moment>,
    /// Machines that need a reboot but have `strategy = "off"` and no request.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub required: BTreeMap<MachineId, RequiredReboot>,
    /// Lock holders that run neither an agent nor rebootd: FleetLock or locksmith clients.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub external: BTreeSet<MachineId>,
    /// What else reboots machines of the group.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rivals: BTreeMap<MachineId, Vec<String>>,
    /// Machines that hold the lock, are on their way or were asked to go; holders first, then by their time.
    pub machines: Vec<Line>,
}

/// One machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Its id.
    pub machine: MachineId,
    /// Its host name, if its coordinator has written that down for this way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Whether its agent says that it is there.
    pub present: bool,
    /// Whether it holds the lock.
    pub holds: bool,
    /// How far it has come: a phase, `locked` when an operator holds the lock for it, `requested` when its coordinator
    /// has not taken notice yet, `answered` when a file still asks for a reboot that there has been.
    pub phase: String,
    /// Since when a reboot is wanted, if known.
    pub since: Option<Moment>,
    /// Why it reboots.
    pub reason: Option<String>,
    /// What it waits for.
    pub waits_for: Option<String>,
    /// It has not become well after its reboot: nobody else of the group goes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stuck: bool,
}

impl Line {
    /// Whether the machine has a request so recent that its rebootd need not have reacted yet.
    pub fn is_newly_requested(&self, now: Timestamp) -> bool {
        self.phase == REQUESTED
            && self.since.is_some_and(|since| since.seconds_until(now) < PICKUP_GRACE_SECONDS)
    }

    /// Whether the machine was asked to reboot or is on its way. One that an operator holds the lock for is not, nor is
    /// one whose file still asks for a reboot that there has been.
    pub fn is_under_way(&self) -> bool {
        self.phase != LOCKED && self.phase != ANSWERED
    }
}

impl Overview {
    /// Reads a group's state.
    ///
    /// # Errors
    /// Those of [`Lock::expect`] and of [`Records`].
    pub async fn read(client: &Client, group: &Group) -> Result<Self, RebootError> {
        let records = Records::new(client.clone(), group.clone());
        let lock = Lock::new(client.clone(), group);
        lock.expect().await?;
        let (reading, holders, requests, answered, present, paused, members, share, pauses) = tokio::try_join!(
            lock.read(),
            records.holders(),
            records.requests(),
            records.all_answered(),
            present(client),
            records.pause_of_group(),
            records.members(),
            records.share(),
            records.paused()
        )?;
        let overview = Self::new(group, &reading.semaphore, &holders, &requests, &answered, &present);
        let idle = members.iter().filter(|(id, _)| !holders.contains_key(*id) && !requests.contains_key(*id));
        let required =
            idle.filter_map(|(id, (member, _))| Some((id.clone(), member.required.clone()?))).collect();
        let unseen = overview.machines.iter().filter(|line| line.phase == LOCKED && !line.present);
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

    /// Puts together what was read.
    pub fn new(
        group: &Group,
        semaphore: &Semaphore,
        holders: &BTreeMap<MachineId, Indexed<Holder>>,
        requests: &BTreeMap<MachineId, Indexed<Request>>,
        answered: &BTreeMap<MachineId, Indexed<Answered>>,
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
                (None, Some(_)) => REQUESTED.into(),
                (None, None) if holds => LOCKED.into(),
                (None, None) => ANSWERED.into(),
            };
            Line {
                present: present.contains(id),
                // Whoever has taken its slot away lets others go.
                stuck: holder.is_some_and(|holder| holder.stuck && (holds || !holder.took_lock)),
                machine: id.clone(),
                hostname: holder.and_then(|holder| holder.hostname.clone()),
                holds,
                phase,
                since: holder.map(|h| h.since).or(request.and_then(|r| r.since)),
                reason: reason(holder, request).map(Into::into),
                waits_for: match (holder, request) {
                    (Some(holder), _) => holder.waits_for.clone(),
                    (None, Some(_)) => Some(NOT_TAKEN_UP.into()),
                    (None, None) => says(id),
                },
            }
        };
        let mut machines: Vec<Line> = all.into_iter().map(line).collect();
        machines.sort_by(|a, b| (!a.holds, a.since, &a.machine).cmp(&(!b.holds, b.since, &b.machine)));
        let (available, max) = (semaphore.available(), semaphore.max());
        Self { group: group.as_str().to_string(), available, max, machines, ..Self::default() }
    }
}

/// The machines whose agents say that they are there.
async fn present(client: &Client) -> Result<BTreeSet<MachineId>, RebootError> {
    match client.get(MACHINES, &GetOptions::linearizable()).await {
        Ok(answer) => {
            let names = answer.node.nodes.iter().filter(|node| node.dir && node.ttl.is_some());
            Ok(names.filter_map(|node| node.key.rsplit('/').next()?.parse().ok()).collect())
        }
        Err(error) if error.is_not_found() => Ok(BTreeSet::new()),
        Err(cause) => Err(RebootError::store("read which machines are there")(cause)),
    }
}

/// Why a machine reboots: the last request says so for as long as the reboot that begins will answer it.
fn reason<'a>(holder: Option<&'a Holder>, request: Option<&'a Request>) -> Option<&'a str> {
    let renewed = request.filter(|_| holder.is_none_or(|holder| holder.phase < Phase::Leaving));
    renewed.map(|request| request.reason.as_str()).or(holder.map(|holder| holder.reason.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> MachineId {
        text.parse().unwrap()
    }

    fn holder(phase: Phase, waits_for: Option<&str>) -> Indexed<Holder> {
        let holder = Holder {
            phase,
            hostname: Some("h".into()),
            waits_for: waits_for.map(Into::into),
            ..Holder::new(Moment::new("2026-01-31T12:00:00Z".parse().unwrap()), "b".into(), "kernel".into())
        };
        (holder, 1)
    }

    #[test]
    fn holders_come_first_and_everybody_says_where_they_stand() {
        let mut semaphore = Semaphore::default();
        semaphore.set_max(2).unwrap();
        semaphore.acquire(&id("d")).unwrap();
        semaphore.acquire(&id("c")).unwrap();
        let holders = BTreeMap::from([
            (id("b"), holder(Phase::WaitingForLock, Some("the lock is taken"))),
            (id("c"), holder(Phase::Checking, None)),
        ]);
        let requests = BTreeMap::from([
            (id("a"), (Request { reason: "by hand".into(), ..Request::default() }, 1)),
            (id("b"), (Request { reason: "kernel".into(), ..Request::default() }, 2)),
        ]);
        let says = Some("a file is still there".to_string());
        let since = Moment::new("2026-01-31T12:00:00Z".parse().unwrap());
        let last =
            |says| (Answered { boot_id: "b".into(), since, left: Vec::new(), says, times: Vec::new() }, 3);
        let answered = BTreeMap::from([(id("e"), last(says)), (id("f"), last(None))]);
        let present = [id("c")].into();
        let overview = Overview::new(&Group::default(), &semaphore, &holders, &requests, &answered, &present);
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
                ("a", false, "requested", Some(NOT_TAKEN_UP)),
                ("e", false, "answered", Some("a file is still there")),
                ("b", false, "waiting-for-lock", Some("the lock is taken")),
            ]
        );
        assert_eq!((overview.available, overview.max), (0, 2));
    }
    #[test]
    fn a_request_that_is_renewed_in_time_gives_the_reason() {
        let request = Request { reason: "firmware".into(), ..Request::default() };
        for (phase, reboots_for) in [
            (Phase::WaitingForLock, "firmware"),
            (Phase::Draining, "firmware"),
            (Phase::Leaving, "kernel"),
            (Phase::Checking, "kernel"),
        ] {
            let (holder, _) = holder(phase, None);
            assert_eq!(reason(Some(&holder), Some(&request)), Some(reboots_for), "{phase}");
            assert_eq!(reason(Some(&holder), None), Some("kernel"), "{phase}");
        }
        assert_eq!(reason(None, Some(&request)), Some("firmware"));
    }
}
