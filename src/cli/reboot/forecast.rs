//! Forecasts a group's reboots from the current state in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::blockers::{GroupSnapshot, RebootBlockers};
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::machine::MachineInfo;
use crate::model::reboot::{RebootGroup, RebootPhase, RebootdInfo};
use crate::model::{self, MACHINES, RecordTime};
use crate::reboot::RebootError;
use crate::reboot::forecast::{PlannedReboot, RebootCandidate, forecast};
use crate::reboot::health;
use crate::reboot::member_probe::{members_at, probe_members};
use crate::reboot::overview::RebootGroupStatus;
use crate::reboot::records::{Indexed, RebootRecords};

/// Duration assumed for a machine without a recorded reboot.
const DEFAULT_REBOOT_DURATION: Duration = Duration::from_secs(120);

pub(super) struct RebootForecast {
    pub(super) overview: RebootGroupStatus,
    /// Settings published by each machine's rebootd.
    pub(super) members: BTreeMap<MachineId, Indexed<RebootdInfo>>,
    pub(super) reboots: Vec<PlannedReboot>,
    /// Machines whose reboot has no forecast time because it is blocked, with the reason.
    pub(super) blocked: RebootBlockers,
    /// Machines in the forecast whose agent is not present.
    pub(super) absent: BTreeSet<MachineId>,
}

impl RebootForecast {
    /// Forecasts reboots up to `until`. With `all`, assumes that every machine is requested to reboot now.
    pub(super) async fn read(
        client: &Client,
        group: &RebootGroup,
        all: bool,
        until: Timestamp,
    ) -> Result<Self, RebootError> {
        let overview = RebootGroupStatus::read(client, group).await?;
        let records = RebootRecords::new(client.clone(), group.clone());
        let members = records.members().await?;
        let now = wall_time();
        let mut candidates = candidates(&overview, &members, all, now, until);
        let requests = records.requests().await?;
        for candidate in &mut candidates {
            if requests.get(&candidate.id).is_some_and(|(request, _)| request.now) {
                candidate.windows.clear();
                candidate.blackouts.clear();
            }
        }
        candidates.retain(|it| {
            it.holds_slot
                || !overview.pauses.contains_key(&it.id)
                || overview.pauses_until.contains_key(&it.id)
        });
        let StoreTopology { spare, store_members, absent } = read_topology(client, &mut candidates).await?;
        let holders = records.reboots().await?;
        let mut down = absent.clone();
        // Without an agent, the only evidence that a machine is down is its own record of the shutdown.
        down.retain(|id| {
            members.get(id).is_none_or(|(member, _)| member.has_agent)
                || holders.get(id).is_some_and(|(holder, _)| {
                    holder.phase == RebootPhase::Leaving && holder.userspace.is_some()
                })
        });
        let snapshot = GroupSnapshot { overview: &overview, holders: &holders, absent: &down, now };
        let (mut blocked, slots) = snapshot.blockers(&candidates);
        // Without a request no rebootd reports on the quorum. During a reboot a missing member is expected.
        if all && !candidates.iter().any(|it| it.holds_slot && !blocked.contains_key(&it.id)) {
            for (id, why) in quorum_blockers(client, &store_members).await? {
                if members.get(&id).is_some_and(|(member, _)| member.keep_quorum) {
                    blocked.entry(id).or_insert(why);
                }
            }
        }
        candidates.retain(|candidate| !blocked.contains_key(&candidate.id));
        let mut turns = forecast(&candidates, slots, spare, now, until);
        turns.extend(blocked.keys().map(|id| PlannedReboot { id: id.clone(), downtime: None }));
        Ok(Self { overview, members, reboots: turns, blocked, absent })
    }
}

/// Returns the machines with a pending or scheduled reboot, or the whole group if `all` is set.
fn candidates(
    overview: &RebootGroupStatus,
    members: &BTreeMap<MachineId, Indexed<RebootdInfo>>,
    all: bool,
    now: Timestamp,
    until: Timestamp,
) -> Vec<RebootCandidate> {
    let mut wanted: BTreeMap<MachineId, (RecordTime, bool)> = overview
        .machines
        .iter()
        .filter(|line| line.is_pending())
        .map(|line| (line.machine.clone(), (line.since.unwrap_or(RecordTime::new(now)), line.holds)))
        .collect();
    for (id, (member, _)) in members {
        let obeyed = member.schedule.as_ref().filter(|_| member.strategy != "off");
        let due = obeyed.and_then(|schedule| schedule.next(now)).filter(|due| *due < until);
        let begins = if all { Some(now) } else { due };
        if let Some(begins) = begins {
            wanted.entry(id.clone()).or_insert((RecordTime::new(begins), false));
        }
    }
    let candidate = |(id, (since, holds)): (MachineId, (RecordTime, bool))| {
        let member = members.get(&id).map(|(member, _)| member);
        RebootCandidate {
            windows: member.map(|member| member.windows()).unwrap_or_default(),
            blackouts: member.map(RebootdInfo::blackouts).unwrap_or_default(),
            paused_until: overview.paused_until.max(overview.pauses_until.get(&id).copied()),
            duration: member
                .and_then(|member| member.took)
                .map_or(DEFAULT_REBOOT_DURATION, Duration::from_secs),
            id,
            since,
            holds_slot: holds,
            runs_store_member: false,
        }
    };
    wanted.into_iter().map(candidate).collect()
}

/// Where the store runs and which candidates are down.
struct StoreTopology {
    /// Number of store members that may reboot at once.
    spare: usize,
    /// Ids of the store members on each candidate.
    store_members: BTreeMap<MachineId, BTreeSet<String>>,
    absent: BTreeSet<MachineId>,
}

/// Returns the machines that the store cannot spare, given the current health of its members.
async fn quorum_blockers(
    client: &Client,
    store_members: &BTreeMap<MachineId, BTreeSet<String>>,
) -> Result<RebootBlockers, RebootError> {
    let mut seen = probe_members(client, &BTreeSet::new())
        .await
        .map_err(RebootError::store("check the store's members"))?;
    // The store has just served quorum reads, so this means that its members are unreachable only from here.
    if seen.iter().filter(|member| member.healthy).count() <= seen.len() / 2 {
        return Ok(RebootBlockers::new());
    }
    let blocked = store_members.iter().filter_map(|(id, own)| {
        seen.iter_mut().for_each(|member| member.is_local = own.contains(&member.id));
        Some((id.clone(), health::check_quorum(&seen, &BTreeSet::new()).err()?))
    });
    Ok(blocked.collect())
}

/// Reads the topology and sets `runs_store_member` of each candidate.
async fn read_topology(
    client: &Client,
    candidates: &mut [RebootCandidate],
) -> Result<StoreTopology, RebootError> {
    let (mut store_members, mut absent) = (BTreeMap::new(), BTreeSet::new());
    let members = client.members().await.map_err(RebootError::store("read who runs the store"))?;
    let machines = client.tree(MACHINES).await.map_err(RebootError::store("read where machines are"))?;
    for candidate in candidates {
        let info = machines.files.get(&model::machine_info_key(&candidate.id));
        // In a cluster without agents no machine is ever present.
        if info.is_none() && !machines.files.is_empty() {
            absent.insert(candidate.id.clone());
        }
        let info = info.and_then(|file| serde_json::from_str::<MachineInfo>(&file.value).ok());
        let addresses = info.iter().flat_map(|info| &info.addresses).filter_map(|text| text.parse().ok());
        let own = members_at(&members, &addresses.collect()).await;
        candidate.runs_store_member = !own.is_empty();
        store_members.insert(candidate.id.clone(), own);
    }
    // Allow at least one: a store that can spare no member reboots only with `keep_quorum = false`.
    Ok(StoreTopology { spare: (members.len().saturating_sub(1) / 2).max(1), store_members, absent })
}
