//! Decides the phases of the moves that take a group's data along. Does no I/O.
//!
//! One compare-and-swap of the progress record ends the phase `Copying`: towards `Starting` if the target has the data, or
//! else towards `Failed`. The group runs nowhere until then, so the copy that it uses afterwards is the newest.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::ClusterView;
use muster_model::groups::group_members;
use muster_model::homes::transfer::{
    CALLED_OFF, TransferNotice, TransferOrder, TransferPhase, TransferProgress, TransferStage,
};

use crate::placement::move_obstacle;
use crate::placement::planner::homes::{has_arrived, home_of, hostname};

#[derive(Debug, Default)]
pub(crate) struct TransferPlan {
    /// The records to write; `None` deletes one. Each that enters the phase `Copying` needs its budget slots first.
    pub progress: BTreeMap<UnitName, Option<TransferProgress>>,
    pub notices: BTreeMap<MachineId, TransferNotice>,
    /// Some transfer has not ended.
    pub is_busy: bool,
}

/// An order with the stages that its two machines report.
struct Transfer<'a> {
    cluster: &'a ClusterView,
    unit: &'a UnitName,
    order: &'a TransferOrder,
    source: Option<&'a TransferStage>,
    target: Option<&'a TransferStage>,
}

/// A timer's run that begins this long after the order is not awaited, because one run may follow another without a gap.
const MAX_TIMER_RUN_DELAY_SECONDS: u64 = 600;

type Step = (TransferPhase, String);

/// `exhausted_budget` says why the budgets, the built-in one included, do not allow an order now, if they do not.
pub(crate) fn plan_transfers(
    cluster: &ClusterView,
    mut exhausted_budget: impl FnMut(&TransferOrder) -> Option<String>,
) -> TransferPlan {
    let (mut plan, snapshot) = (TransferPlan::default(), &cluster.snapshot);
    let mut orders: Vec<_> = snapshot.transfer_orders.all_valid().collect();
    orders.sort_by_key(|(unit, order)| (order.since, *unit));
    for (unit, progress) in snapshot.transfers.all_valid() {
        let is_ordered = snapshot.transfer_orders.valid(unit).is_some_and(|it| it.id == progress.order.id);
        let next = match progress.phase {
            TransferPhase::Starting => has_new_home(cluster, progress).then_some(TransferPhase::Done),
            TransferPhase::Copying => (!is_ordered).then_some(TransferPhase::Failed),
            _ => {
                plan.progress.extend((!is_ordered).then(|| (unit.clone(), None)));
                None
            }
        };
        let reason = if next == Some(TransferPhase::Failed) { CALLED_OFF } else { "" }.into();
        let next = next.map(|phase| TransferProgress { order: progress.order.clone(), phase, reason });
        plan.progress.extend(next.map(|next| (unit.clone(), Some(next))));
        plan.is_busy |= progress.phase.is_active();
    }
    // Each machine hands over one group at a time.
    let mut turns: BTreeMap<&MachineId, &UnitName> =
        cluster.transfers.iter().map(|(unit, progress)| (&progress.order.from, unit)).collect_map();
    for (unit, order) in orders {
        let stage = |id: &MachineId| {
            let report = snapshot.transfer_reports.valid(&(unit.clone(), id.clone()));
            report.filter(|it| it.id == order.id).map(|it| &it.stage)
        };
        let transfer =
            Transfer { cluster, unit, order, source: stage(&order.from), target: stage(&order.to) };
        let stored = snapshot.transfers.valid(unit).filter(|it| it.order.id == order.id);
        let (phase, mut has_turn) = (stored.map_or(TransferPhase::Waiting, |it| it.phase), true);
        let step = match phase {
            // The unit's earlier transfer still needs the record.
            TransferPhase::Waiting if cluster.transfers.contains_key(unit) => continue,
            TransferPhase::Waiting => {
                // A group that has to wait anyway takes no turn.
                let awaited = transfer.awaited_job().or_else(|| exhausted_budget(order)).or_else(|| {
                    let first = *turns.entry(&order.from).or_insert(unit);
                    (first != unit).then(|| format!("the move of {first}"))
                });
                has_turn = awaited.is_none();
                Some(transfer.step_from_waiting(awaited))
            }
            TransferPhase::Copying => transfer.step_from_copying(),
            _ => None,
        };
        let next = step.map(|(phase, reason)| TransferProgress { order: order.clone(), phase, reason });
        plan.progress.extend(next.filter(|it| Some(it) != stored).map(|it| (unit.clone(), Some(it))));
        plan.is_busy |= !phase.has_ended();
        for (id, stage) in transfer.parties() {
            if has_turn && cluster.machines.contains_key(id) && !stage.is_some_and(TransferStage::is_final) {
                plan.notices.entry(id.clone()).or_default().insert(unit.clone());
            }
        }
    }
    plan
}

fn has_new_home(cluster: &ClusterView, progress: &TransferProgress) -> bool {
    let mut homes = progress.order.units.keys().filter_map(|unit| cluster.homes.get(unit));
    has_arrived(cluster, progress) && homes.all(|home| home.machine == progress.order.to)
}

impl Transfer<'_> {
    fn parties(&self) -> [(&MachineId, Option<&TransferStage>); 2] {
        [(&self.order.from, self.source), (&self.order.to, self.target)]
    }

    fn awaited_job(&self) -> Option<String> {
        let has_begun_early = |unit: &UnitName| {
            let began = self.cluster.state(unit, &self.order.from).and_then(|state| state.since.parse().ok());
            began.is_some_and(|began| self.order.since.age_seconds(began) < MAX_TIMER_RUN_DELAY_SECONDS)
        };
        let is_mid_run = |unit: &&UnitName| {
            let job = self.cluster.placements.get(*unit).and_then(|it| it.job.as_ref());
            job.is_some_and(|job| job.current.is_some())
                || self.cluster.is_in_timer_run(unit) && has_begun_early(unit)
        };
        self.order.units.keys().find(is_mid_run).map(|job| format!("the end of the run of {job}"))
    }

    fn step_from_waiting(&self, awaited: Option<String>) -> Step {
        if let Some(reason) = self.failure().or_else(|| self.lost_machine()) {
            return (TransferPhase::Failed, reason);
        }
        let is_unready = |(id, stage): &(&MachineId, Option<&TransferStage>)| {
            stage.is_none()
                || self.cluster.machines.get(*id).is_none_or(|it| it.agent_stopped || it.will_shut_down)
        };
        let agent = self.parties().into_iter().find(is_unready).map(|(id, stage)| {
            let is_preparing = *id == self.order.to && stage.is_none();
            format!(
                "the agent on {}{}",
                hostname(self.cluster, id),
                if is_preparing { " to prepare the units" } else { "" }
            )
        });
        match awaited.or(agent) {
            Some(awaited) => (TransferPhase::Waiting, awaited),
            None => self.failure_if_target_unfit().unwrap_or((TransferPhase::Copying, String::new())),
        }
    }

    fn step_from_copying(&self) -> Option<Step> {
        let has_data =
            self.source == Some(&TransferStage::Stopped) && self.target == Some(&TransferStage::Received);
        let is_target_there = self.cluster.machines.contains_key(&self.order.to);
        // Once the target has the data, the source is no longer needed.
        let loss = || self.lost_machine().filter(|_| !(has_data && is_target_there));
        if let Some(reason) = self.failure().or_else(loss) {
            return Some((TransferPhase::Failed, reason));
        }
        let can_start = self.cluster.machines.get(&self.order.to).is_some_and(|it| !it.agent_stopped);
        (has_data && can_start)
            .then(|| self.failure_if_target_unfit().unwrap_or((TransferPhase::Starting, String::new())))
    }

    /// Returns why the order no longer applies, or which machine has given up.
    fn failure(&self) -> Option<String> {
        let Self { cluster, unit, order, .. } = *self;
        if order.units.keys().any(|member| cluster.moves.contains_key(member)) {
            return Some(CALLED_OFF.into());
        }
        let members: BTreeSet<&UnitName> = group_members(&cluster.units, unit).into_iter().collect();
        let is_unchanged = |(member, hash): (&UnitName, &String)| {
            cluster
                .units
                .get(member)
                .is_some_and(|it| it.hash == *hash && cluster.should_schedule(member, it))
        };
        if !order.units.iter().all(is_unchanged) || !members.into_iter().eq(order.units.keys()) {
            return Some("a unit of the group was changed, added or removed".into());
        }
        if home_of(cluster, unit) != Some(&order.from) {
            return Some(format!("{} is no longer its home", hostname(cluster, &order.from)));
        }
        self.parties().into_iter().find_map(|(id, stage)| match stage? {
            TransferStage::Failed(reason) => Some(format!("{}: {reason}", hostname(cluster, id))),
            TransferStage::Closed => Some(format!("{} has closed the order", hostname(cluster, id))),
            _ => None,
        })
    }

    fn lost_machine(&self) -> Option<String> {
        let is_lost =
            |id: &&MachineId| self.cluster.may_declare_dead && !self.cluster.machines.contains_key(*id);
        let lost = [&self.order.to, &self.order.from].into_iter().find(is_lost)?;
        Some(format!("{} is unreachable", hostname(self.cluster, lost)))
    }

    fn failure_if_target_unfit(&self) -> Option<Step> {
        move_obstacle(self.cluster, self.unit, &self.order.to).map(|reason| (TransferPhase::Failed, reason))
    }
}
