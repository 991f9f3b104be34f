//! When which machine of a group will reboot, by what the store knows now.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::blockers::{Blockers, GroupSnapshot};
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::machine::MachineInfo;
use crate::model::reboot::{Group, Member};
use crate::model::{self, MACHINES, Moment};
use crate::reboot::RebootError;
use crate::reboot::forecast::{Candidate, Turn, forecast};
use crate::reboot::gate;
use crate::reboot::overview::Overview;
use crate::reboot::records::{Indexed, Records};
use crate::reboot::survey::{members_at, survey};

/// How long a machine is away of which nobody has seen a reboot.
const USUAL: Duration = Duration::from_secs(120);

/// A group and what is ahead of it.
pub(super) struct Outlook {
    /// How it is now.
    pub(super) overview: Overview,
    /// The settings of its machines.
    pub(super) members: BTreeMap<MachineId, Indexed<Member>>,
    /// Who goes when.
    pub(super) turns: Vec<Turn>,
    /// Reasons for the turns that have no time because something blocks them.
    pub(super) blocked: Blockers,
    /// Machines with a turn that are down.
    pub(super) absent: BTreeSet<MachineId>,
}

impl Outlook {
    /// Looks ahead as far as `until`; `all` as if every machine were asked to reboot now.
    ///
    /// # Errors
    /// Those of [`Overview::read`].
    pub(super) async fn read(
        client: &Client,
        group: &Group,
        all: bool,
        until: Timestamp,
    ) -> Result<Self, RebootError> {
        let overview = Overview::read(client, group).await?;
        let records = Records::new(client.clone(), group.clone());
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
            it.holds || !overview.pauses.contains_key(&it.id) || overview.pauses_until.contains_key(&it.id)
        });
        let Topology { spare, store_members, absent } = locate(client, &mut candidates).await?;
        let holders = records.holders().await?;
        let snapshot = GroupSnapshot { overview: &overview, holders: &holders, absent: &absent, now };
        let (mut blocked, slots) = snapshot.blockers(&candidates);
        // Without a request no rebootd reports on the quorum. During a reboot a missing member is expected.
        if all && !candidates.iter().any(|it| it.holds && !blocked.contains_key(&it.id)) {
            for (id, why) in quorum_blockers(client, &store_members).await? {
                if members.get(&id).is_some_and(|(member, _)| member.keep_quorum) {
                    blocked.entry(id).or_insert(why);
                }
            }
        }
        candidates.retain(|candidate| !blocked.contains_key(&candidate.id));
        let mut turns = forecast(&candidates, slots, spare, now, until);
        turns.extend(blocked.keys().map(|id| Turn { id: id.clone(), away: None }));
        Ok(Self { overview, members, turns, blocked, absent })
    }
}

/// The machines that are to reboot, also by their schedule, or all of the group.
fn candidates(
    overview: &Overview,
    members: &BTreeMap<MachineId, Indexed<Member>>,
    all: bool,
    now: Timestamp,
    until: Timestamp,
) -> Vec<Candidate> {
    let mut wanted: BTreeMap<MachineId, (Moment, bool)> = overview
        .machines
        .iter()
        .filter(|line| line.is_under_way())
        .map(|line| (line.machine.clone(), (line.since.unwrap_or(Moment::new(now)), line.holds)))
        .collect();
    for (id, (member, _)) in members {
        let obeyed = member.schedule.as_ref().filter(|_| member.strategy != "off");
        let due = obeyed.and_then(|schedule| schedule.next(now)).filter(|due| *due < until);
        let begins = if all { Some(now) } else { due };
        if let Some(begins) = begins {
            wanted.entry(id.clone()).or_insert((Moment::new(begins), false));
        }
    }
    let candidate = |(id, (since, holds)): (MachineId, (Moment, bool))| {
        let member = members.get(&id).map(|(member, _)| member);
        Candidate {
            windows: member.map(|member| member.windows()).unwrap_or_default(),
            blackouts: member.map(Member::blackouts).unwrap_or_default(),
            paused_until: overview.paused_until.max(overview.pauses_until.get(&id).copied()),
            takes: member.and_then(|member| member.took).map_or(USUAL, Duration::from_secs),
            id,
            since,
            holds,
            stores: false,
        }
    };
    wanted.into_iter().map(candidate).collect()
}

/// Where the store runs and which candidates are down.
struct Topology {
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
) -> Result<Blockers, RebootError> {
    let mut seen =
        survey(client, &BTreeSet::new()).await.map_err(RebootError::store("check the store's members"))?;
    // The store has just served quorum reads, so this means that its members are unreachable only from here.
    if seen.iter().filter(|member| member.healthy).count() <= seen.len() / 2 {
        return Ok(Blockers::new());
    }
    let blocked = store_members.iter().filter_map(|(id, own)| {
        seen.iter_mut().for_each(|member| member.here = own.contains(&member.id));
        Some((id.clone(), gate::may_leave(&seen, &BTreeSet::new()).err()?))
    });
    Ok(blocked.collect())
}

/// Reads the topology and sets `stores` of each candidate.
async fn locate(client: &Client, candidates: &mut [Candidate]) -> Result<Topology, RebootError> {
    let (mut store_members, mut absent) = (BTreeMap::new(), BTreeSet::new());
    let members = client.members().await.map_err(RebootError::store("read who runs the store"))?;
    let machines = client.tree(MACHINES).await.map_err(RebootError::store("read where machines are"))?;
    for candidate in candidates {
        let info = machines.files.get(&model::machine_info(&candidate.id));
        // In a cluster without agents no machine is ever present.
        if info.is_none() && !machines.files.is_empty() {
            absent.insert(candidate.id.clone());
        }
        let info = info.and_then(|file| serde_json::from_str::<MachineInfo>(&file.value).ok());
        let addresses = info.iter().flat_map(|info| &info.addresses).filter_map(|text| text.parse().ok());
        let own = members_at(&members, &addresses.collect()).await;
        candidate.stores = !own.is_empty();
        store_members.insert(candidate.id.clone(), own);
    }
    // Where none can be spared, none would ever go but for `keep_quorum = false`.
    Ok(Topology { spare: (members.len().saturating_sub(1) / 2).max(1), store_members, absent })
}
