//! Forecasts a group's reboots from the current state in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde_json::{Value, json};

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::{ClusterView, read_machine_infos};
use muster_model::RecordTime;
use muster_model::records::budget::{BudgetMembers, MaxUnavailable};
use muster_model::records::machine::MachineInfo;
use muster_model::records::reboot::{RebootPhase, RebootdInfo};
use muster_model::time::window;
use muster_schedule::disruption;
use muster_schedule::disruption::{BudgetError, ServiceGate};
use muster_schedule::placement::drains::{DrainForecast, forecast_drains};

use super::blockers::{RebootBlockers, RebootGroupSnapshot};
use crate::RebootError;
use crate::forecast::{PlannedReboot, RebootCandidate, forecast};
use crate::member_probe::{member_ids_at_addresses, probe_voters};
use crate::overview::RebootGroupStatus;
use crate::rebootd::quorum::check_departure;
use crate::records::{RebootRecords, WithStoreIndex, raw_machine_infos};

/// Reboot duration that the forecast assumes for a machine with no earlier reboot on record.
const DEFAULT_REBOOT_DURATION: Duration = Duration::from_secs(120);

pub struct RebootForecast {
    pub group_status: RebootGroupStatus,
    /// Settings published by each machine's rebootd.
    pub rebootd_infos: BTreeMap<MachineId, WithStoreIndex<RebootdInfo>>,
    pub reboots: Vec<PlannedReboot>,
    /// Machines whose reboot has no forecast time because it is blocked, with the reason.
    pub blocked: RebootBlockers,
    /// Machines in the forecast that have no agent registered in the store.
    pub absent_machines: BTreeSet<MachineId>,
    /// The cluster, if the forecast had to read it.
    pub cluster: Option<ClusterView>,
}

impl RebootForecast {
    /// Forecasts reboots up to `until`. With `all`, assumes that every machine is requested to reboot now.
    pub fn read<'a>(
        client: &'a Client,
        records: &'a RebootRecords,
        all: bool,
        until: Timestamp,
    ) -> BoxFuture<'a, Result<Self, RebootError>> {
        Box::pin(async move {
            let overview = RebootGroupStatus::read_from(client, records).await?;
            let rebootd_infos = records.list_rebootd_infos().await?;
            let now = wall_time();
            let mut candidates = reboot_candidates(&overview, &rebootd_infos, all, now, until);
            let requests = records.list_requests().await?;
            for candidate in &mut candidates {
                if requests.get(&candidate.id).is_some_and(|(request, _)| request.ignore_windows) {
                    candidate.windows.clear();
                    candidate.blackouts.clear();
                }
            }
            candidates.retain(|it| {
                it.holds_slot
                    || !overview.machine_pause_reasons.contains_key(&it.id)
                    || overview.machine_pause_ends.contains_key(&it.id)
            });
            let StoreTopology { max_members_down, store_members, absent_machines } =
                read_topology(client, records, &mut candidates).await?;
            let holders = records.list_reboot_records().await?;
            let mut down = absent_machines.clone();
            // A machine that runs no agent is never registered. Count it as down only if its reboot record shows that it has
            // begun to shut down.
            down.retain(|id| {
                rebootd_infos.get(id).is_none_or(|(info, _)| info.has_agent)
                    || holders.get(id).is_some_and(|(record, _)| {
                        record.phase == RebootPhase::Leaving && record.userspace_started_at.is_some()
                    })
            });
            let snapshot = RebootGroupSnapshot {
                group_status: &overview,
                records: &holders,
                offline_machines: &down,
                now,
            };
            let (mut blocked, slots) = snapshot.find_blocked_reboots(&candidates);
            let mut cluster = None;
            // rebootd checks the quorum and the services only for requested reboots, so check them here for `--all`. Skip the
            // checks during a reboot, when a member and some copies are expected to be down.
            if all && !candidates.iter().any(|it| it.holds_slot && !blocked.contains_key(&it.id)) {
                for (id, reason) in reboots_blocked_by_quorum(client, &store_members).await? {
                    if rebootd_infos.get(&id).is_some_and(|(info, _)| info.keep_quorum) {
                        blocked.entry(id).or_insert(reason);
                    }
                }
                cluster = match ClusterView::load_for_planning(client).await {
                    // The user's rights cover only reboots.
                    Err(error) if error.is_denied() => None,
                    cluster => Some(cluster.map_err(RebootError::store("read the copies of the services"))?),
                };
                for (id, reason) in
                    cluster.iter().flat_map(|it| reboots_blocked_by_last_copy(it, &candidates))
                {
                    blocked.entry(id).or_insert(reason);
                }
            }
            candidates.retain(|candidate| !blocked.contains_key(&candidate.id));
            let mut reboots = forecast(&candidates, slots, max_members_down, now, until);
            reboots.extend(blocked.keys().map(|id| PlannedReboot { id: id.clone(), downtime: None }));
            Ok(Self { group_status: overview, rebootd_infos, reboots, blocked, absent_machines, cluster })
        })
    }
}

/// Returns what would keep each machine of the group from rebooting until an operator acts.
pub async fn persistent_blockers(
    client: &Client,
    records: &RebootRecords,
    ignores_windows: bool,
) -> Result<RebootBlockers, RebootError> {
    let now = wall_time();
    let RebootForecast { group_status: status, rebootd_infos, mut blocked, .. } =
        RebootForecast::read(client, records, true, now).await?;
    let budgets = suspending_budgets(client).await?;
    for (id, (info, _)) in rebootd_infos {
        let of_group = status.pause_reason.as_ref().filter(|_| status.paused_until.is_none());
        let pause = of_group.or(status
            .machine_pause_reasons
            .get(&id)
            .filter(|_| !status.machine_pause_ends.contains_key(&id)));
        let has_window =
            ignores_windows || window::next_allowed_time(&info.windows(), &info.blackouts(), now).is_some();
        let reason = pause
            .map(|reason| format!("reboots are paused ({reason}); run `muster reboot resume`"))
            .or_else(|| (!has_window).then(|| "it has no upcoming reboot window".into()))
            .or_else(|| budgets.get(&id).cloned())
            .or(info.method_error);
        blocked.extend(reason.map(|reason| (id, reason)));
    }
    Ok(blocked)
}

/// Returns the machines whose reboot a budget with the limit 0 forbids, with the reason.
async fn suspending_budgets(client: &Client) -> Result<RebootBlockers, RebootError> {
    let mut budgets = match disruption::read_budgets(client).await {
        Err(BudgetError::Store(cause)) => {
            return Err(RebootError::store("read the budgets")(cause));
        }
        // `muster status` lists an invalid budget as a problem.
        read => read.unwrap_or_default(),
    };
    budgets.retain(|(_, it)| it.max_unavailable == MaxUnavailable::Count(0));
    let mut blocked = RebootBlockers::new();
    if budgets.is_empty() {
        return Ok(blocked);
    }
    let cluster =
        ClusterView::load_for_planning(client).await.map_err(RebootError::store("read the units"))?;
    for (name, budget) in budgets {
        let BudgetMembers { members, by_machine, .. } = disruption::budget_members(&cluster, &name, &budget);
        let is_covered =
            |id: &&MachineId| members.contains(id.as_str()) || by_machine.contains_key(id.as_str());
        let of_units =
            cluster.running.iter().filter(|(unit, _)| members.contains(unit.as_str())).flat_map(|it| it.1);
        for id in of_units.chain(cluster.machines.keys().filter(is_covered)) {
            blocked.insert(id.clone(), format!("budget {name} allows nothing to be unavailable"));
        }
    }
    Ok(blocked)
}

/// Returns the machines with a pending or scheduled reboot, or the whole group if `all` is set.
fn reboot_candidates(
    overview: &RebootGroupStatus,
    rebootd_infos: &BTreeMap<MachineId, WithStoreIndex<RebootdInfo>>,
    all: bool,
    now: Timestamp,
    until: Timestamp,
) -> Vec<RebootCandidate> {
    let mut pending: BTreeMap<MachineId, (RecordTime, bool)> = overview
        .machines
        .iter()
        .filter(|status| status.is_pending())
        .map(|status| {
            (status.machine.clone(), (status.since.unwrap_or(RecordTime::new(now)), status.holds_lock))
        })
        .collect_map();
    for (id, (info, _)) in rebootd_infos {
        let active_schedule = info.schedule.as_ref().filter(|_| info.strategy != "off");
        let due = active_schedule.and_then(|schedule| schedule.next(now)).filter(|due| *due < until);
        let start = if all { Some(now) } else { due };
        if let Some(start) = start {
            pending.entry(id.clone()).or_insert((RecordTime::new(start), false));
        }
    }
    let candidate = |(id, (since, holds_slot)): (MachineId, (RecordTime, bool))| {
        let info = rebootd_infos.get(&id).map(|(info, _)| info);
        RebootCandidate {
            windows: info.map(|info| info.windows()).unwrap_or_default(),
            blackouts: info.map(RebootdInfo::blackouts).unwrap_or_default(),
            paused_until: overview.paused_until.max(overview.machine_pause_ends.get(&id).copied()),
            duration: info
                .and_then(|info| info.last_reboot_seconds)
                .map_or(DEFAULT_REBOOT_DURATION, Duration::from_secs),
            id,
            since,
            holds_slot,
            runs_store_member: false,
        }
    };
    pending.into_iter().map(candidate).collect()
}

/// The facts that the reboot forecast needs about the cluster: which machines run store members, and which machines are
/// down.
struct StoreTopology {
    /// Number of store members that may reboot at once.
    max_members_down: usize,
    /// Maps each machine that is due to reboot to the IDs of the store members that it runs.
    store_members: BTreeMap<MachineId, BTreeSet<String>>,
    absent_machines: BTreeSet<MachineId>,
}

/// Returns the machines that cannot reboot now, because the store would lose its quorum.
async fn reboots_blocked_by_quorum(
    client: &Client,
    store_members: &BTreeMap<MachineId, BTreeSet<String>>,
) -> Result<RebootBlockers, RebootError> {
    let mut probed = probe_voters(client, &BTreeSet::new())
        .await
        .map_err(RebootError::store("check the store's members"))?;
    // The store has just served quorum reads. If no majority appears healthy, the members are merely unreachable from
    // this machine.
    if probed.iter().filter(|member| member.healthy).count() <= probed.len() / 2 {
        return Ok(RebootBlockers::new());
    }
    let mut blocked = RebootBlockers::new();
    for (id, member_ids) in store_members {
        probed.iter_mut().for_each(|member| member.is_local = member_ids.contains(&member.id));
        let checked = check_departure(client, id, &probed, &BTreeSet::new()).await?;
        blocked.extend(checked.err().map(|reason| (id.clone(), reason)));
    }
    Ok(blocked)
}

/// Returns the machines that have the last serving copy of a service whose other copies are broken, and cannot move it away.
fn reboots_blocked_by_last_copy(cluster: &ClusterView, candidates: &[RebootCandidate]) -> RebootBlockers {
    let gate = ServiceGate::default();
    let blocked = candidates.iter().filter_map(|RebootCandidate { id, .. }| {
        let wait = gate.reboot_wait(cluster, id, true).filter(|wait| wait.is_broken)?;
        Some((id.clone(), format!("waiting for {}", wait.reason())))
    });
    blocked.collect_map()
}

/// Determines which of the machines in `candidates` run a voting store member and which are offline. Also sets
/// `runs_store_member` on each candidate.
async fn read_topology(
    client: &Client,
    records: &RebootRecords,
    candidates: &mut [RebootCandidate],
) -> Result<StoreTopology, RebootError> {
    let (mut store_members, mut absent) = (BTreeMap::new(), BTreeSet::new());
    let voters = client.voters().await.map_err(RebootError::store("list the store's voters"))?;
    let machines = match records.snapshot() {
        Some(snapshot) => snapshot.machines.clone(),
        None => raw_machine_infos(
            &read_machine_infos(client).await.map_err(RebootError::store("read the machine addresses"))?,
        ),
    };
    for candidate in candidates {
        let info = machines.get(&candidate.id);
        // If no machine is registered at all, the cluster runs no agents, so a missing registration does not mean that a
        // machine is down.
        if info.is_none() && !machines.is_empty() {
            absent.insert(candidate.id.clone());
        }
        let info = info.and_then(|text| serde_json::from_str::<MachineInfo>(text).ok());
        let addresses = info.iter().flat_map(|info| &info.addresses).filter_map(|text| text.parse().ok());
        let member_ids = member_ids_at_addresses(&voters, &addresses.collect()).await;
        candidate.runs_store_member = !member_ids.is_empty();
        store_members.insert(candidate.id.clone(), member_ids);
    }
    // Let at least one member reboot. With two members, the forecast thus assumes `keep_quorum = false`.
    Ok(StoreTopology {
        max_members_down: (voters.len().saturating_sub(1) / 2).max(1),
        store_members,
        absent_machines: absent,
    })
}

/// Returns what each of `reboots` does to the units. One that has no time does nothing.
pub fn simulate_drains(cluster: ClusterView, reboots: &[PlannedReboot]) -> Vec<DrainForecast> {
    let due = Vec::from_iter(reboots.iter().filter(|it| it.downtime.is_some()).map(|it| &it.id));
    let mut drains = forecast_drains(cluster, &due).into_iter();
    reboots.iter().map(|it| it.downtime.and_then(|_| drains.next()).unwrap_or_default()).collect()
}

impl PlannedReboot {
    /// Returns the turn as `muster reboot plan` and the dashboard show it.
    pub fn to_json(&self, DrainForecast { moves, stops }: &DrainForecast, blocked: &RebootBlockers) -> Value {
        let (from, to) = self.downtime.map(|(from, to)| (RecordTime::new(from), RecordTime::new(to))).unzip();
        let blocked_by = blocked.get(&self.id);
        json!({ "machine": self.id, "from": from, "to": to, "moves": moves, "stops": stops, "blocked_by": blocked_by })
    }
}
