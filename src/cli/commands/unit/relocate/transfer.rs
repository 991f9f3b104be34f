//! Prepares the moves that take a group's data along, and follows them.

use std::time::Duration;

use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::{AgentClient, Client};
use muster_cluster::{ClusterView, LiveClusterView, Scope};
use muster_config::ClientSettings;
use muster_model::homes::transfer::{
    CALLED_OFF, TransferOrder, TransferPhase, TransferStage, order_key, report_key,
};
use muster_model::options::update_policy::DEFAULT_HEALTHY_TIME;
use muster_model::records::unit::DesiredUnitState;
use muster_ops::empty_start_question;
use muster_ops::placement::drain_targets::drain_targets;
use muster_ops::placement::locations::UncopiedPath;
use muster_ops::placement::transfer::{
    ClaimedSpace, GroupTransfer, MEASUREMENT_TIMEOUT, format_size, open_order,
};
use muster_ops::preview::PlanPreview;
use muster_status::problems::{ProblemKind, unit_problems};

use super::super::DryRunArgs;
use super::super::require_data::DataArgs;
use super::super::wait::no_scheduler_hint;
use crate::terminal::consent::Consent;
use crate::terminal::{signals, this_machine};
use crate::{Failure, Format};

/// Default limit on each phase other than the copy, which takes as long as the data needs.
const PHASE_TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two lines about the bytes that have been copied.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(4);

/// The moves with data that one command makes or joins.
#[derive(Default)]
pub(crate) struct Transfers {
    new: Vec<GroupTransfer>,
    /// Orders that were given earlier and have not ended.
    joined: Vec<(UnitName, TransferOrder, Vec<UncopiedPath>)>,
    /// Says why a group cannot move.
    pub refusals: Vec<String>,
}

async fn agents(client: &Client, settings: &ClientSettings) -> Result<AgentClient, Failure> {
    let (view, local_id) = (
        ClusterView::load_units(client, Scope::MACHINES).await?,
        this_machine::machine_id_or_local(None).ok(),
    );
    Ok(AgentClient::with_read_timeout(settings, view.machine_infos(), local_id, MEASUREMENT_TIMEOUT)?)
}

impl Transfers {
    pub(super) async fn join(
        &mut self,
        client: &Client,
        cluster: &ClusterView,
        (unit, order): (UnitName, TransferOrder),
    ) -> Result<(), Failure> {
        let uncopied = UncopiedPath::of_order(client, cluster, &order).await?;
        self.joined.push((unit, order, uncopied));
        Ok(())
    }
    pub(super) async fn of_group(
        client: &Client,
        settings: &ClientSettings,
        cluster: &ClusterView,
        mut transfer: GroupTransfer,
    ) -> Result<Self, Failure> {
        transfer.measure(client, cluster, &agents(client, settings).await?, &mut ClaimedSpace::new()).await?;
        Ok(Self { new: vec![transfer], ..Self::default() })
    }

    /// Prepares a move for each sticky group on machine `id`.
    pub(crate) async fn of_drain(
        client: &Client,
        settings: &ClientSettings,
        cluster: &ClusterView,
        id: &MachineId,
    ) -> Result<Self, Failure> {
        let (agents, mut claimed, mut all) =
            (agents(client, settings).await?, ClaimedSpace::new(), Self::default());
        for (unit, target) in drain_targets(cluster, id) {
            if let Some(order) = open_order(client, &unit).await? {
                all.join(client, cluster, order).await?;
                continue;
            }
            let prepare = async {
                let target =
                    target.map_err(|reason| Failure::new(format!("cannot move {unit}: {reason}")))?;
                let mut transfer = GroupTransfer::new(client, cluster, &unit, &target, false).await?;
                transfer.order.drain = true;
                transfer.measure(client, cluster, &agents, &mut claimed).await?;
                Ok::<_, Failure>(transfer)
            };
            match prepare.await {
                Ok(transfer) => all.new.push(transfer),
                Err(failure) => all.refusals.push(failure.message),
            }
        }
        Ok(all)
    }

    pub(crate) fn add_to_plan(&self, mut plan: PlanPreview) -> PlanPreview {
        for transfer in &self.new {
            plan.lines.push(transfer.summary());
            plan.details.extend(transfer.details.iter().chain(&transfer.questions).cloned());
            plan.file_hashes.extend(transfer.order.units.values().cloned());
        }
        plan.details
            .extend(self.joined.iter().map(|(unit, ..)| format!("{unit}: its move with data continues")));
        plan.details.extend(self.refusals.iter().cloned());
        plan.has_unplaceable_unit |= !self.refusals.is_empty();
        plan
    }

    /// Prints the details, and asks before a unit starts without its data. A dry run has them in its plan.
    pub(crate) fn confirm(
        &self,
        cluster: &ClusterView,
        caution: &DryRunArgs,
        data: DataArgs,
        consent: Consent,
    ) -> Result<(), Failure> {
        let units = Vec::from_iter(self.new.iter().flat_map(|transfer| transfer.empty_starts(cluster)));
        let allowed = data.check(&units, false);
        if caution.dry_run && allowed.is_ok() {
            return Ok(());
        }
        self.new.iter().flat_map(|transfer| &transfer.details).for_each(|line| errln!("{line}"));
        allowed?;
        let questions = self.new.iter().flat_map(|transfer| transfer.questions.clone());
        consent.confirm(empty_start_question(&units).into_iter().chain(questions))
    }

    pub(crate) async fn apply(&self, client: &Client) -> Result<(), Failure> {
        for transfer in &self.new {
            transfer.apply(client).await?;
        }
        Ok(())
    }

    /// Follows the moves in the order in which they run. Returns the number of units that have moved, and the failures.
    /// After a move that has not ended in time, it only reports the state of the others.
    pub(crate) async fn follow(
        &self,
        client: &Client,
        mut deadline: Option<Instant>,
        output: Format,
    ) -> (usize, Vec<String>) {
        let (mut moved, mut failures, mut live) = (0, Vec::new(), LiveClusterView::open(client));
        let joined = self.joined.iter().map(|(unit, order, uncopied)| (unit, order, uncopied.clone()));
        let orders: Vec<_> =
            joined.chain(self.new.iter().map(|new| (&new.unit, &new.order, new.uncopied_paths()))).collect();
        if let Some((first, ..)) = orders.first() {
            let words = format!("muster: the move continues; see `muster unit status {first}`");
            failures.extend(signals::exit_on_signal(words).err().map(|failure| failure.message));
        }
        for (unit, order, uncopied) in orders {
            match (TransferWatch { client, unit, order, uncopied, output }).follow(&mut live, deadline).await
            {
                Ok(Ok(())) => moved += order.units.len(),
                Ok(Err(failure)) => failures.push(failure),
                Err(unfinished) => {
                    failures.push(unfinished);
                    deadline = Some(Instant::now());
                }
            }
        }
        (moved, failures)
    }
}

struct TransferWatch<'a> {
    client: &'a Client,
    unit: &'a UnitName,
    order: &'a TransferOrder,
    uncopied: Vec<UncopiedPath>,
    output: Format,
}

impl TransferWatch<'_> {
    /// The outer error means that the move has not ended.
    async fn follow(
        &self,
        live: &mut LiveClusterView,
        deadline: Option<Instant>,
    ) -> Result<Result<(), String>, String> {
        let Self { unit, order, .. } = *self;
        let phase_in = |view: &ClusterView| {
            let progress = view.snapshot.transfers.valid(unit).filter(|it| it.order.id == order.id);
            progress.map(|it| (it.phase, it.reason.clone()))
        };
        let (mut seen, mut changed_at, mut printed) = (None, Instant::now(), (String::new(), Instant::now()));
        loop {
            let is_new = |view: &ClusterView| (phase_in(view) != seen).then_some(());
            let has_changed = live.wait_until(Instant::now() + REFRESH_INTERVAL, is_new).await.is_some();
            let view = live.view().unwrap_or_default();
            if has_changed {
                (seen, changed_at) = (phase_in(&view), Instant::now());
            }
            let [from, to] = [&order.from, &order.to].map(|id| view.machine_name(id));
            let failed =
                |reason: &str| format!("{unit} has not moved and stays with its data on {from}: {reason}");
            let status = match &seen {
                None if self.is_called_off().await => return Ok(Err(failed(CALLED_OFF))),
                None => format!("waiting for the scheduler{}", no_scheduler_hint(self.client).await),
                Some((TransferPhase::Waiting, reason)) => format!("waiting for {reason}"),
                Some((TransferPhase::Copying, _)) => self.copy_status(&from, &to).await,
                Some((TransferPhase::Starting, _)) => {
                    self.require_no_failure(&view, &from)?;
                    format!("the copy is verified; waiting until it is healthy on {to}")
                }
                Some((TransferPhase::Failed, reason)) => return Ok(Err(failed(reason))),
                Some((TransferPhase::Done, _)) => {
                    return Ok(self.finish(live, &from, &to).await);
                }
            };
            let phase = seen.as_ref().map_or(TransferPhase::Waiting, |(phase, _)| *phase);
            // Most waits end at once.
            let is_due = match phase {
                TransferPhase::Waiting => !has_changed,
                _ => {
                    has_changed
                        || printed.1.elapsed() >= PROGRESS_INTERVAL
                        || !printed.0.starts_with("copying")
                }
            };
            if is_due && status != printed.0 {
                errln!("{unit}: {status}");
                printed = (status.clone(), Instant::now());
            }
            let limit = deadline.or((phase != TransferPhase::Copying).then_some(changed_at + PHASE_TIMEOUT));
            if limit.is_some_and(|limit| Instant::now() >= limit) {
                return Err(format!(
                    "{unit}: timed out: {status}. The move continues; see `muster unit status {unit}`"
                ));
            }
        }
    }

    /// Without a check, a service counts as healthy from its start, so this watches for an early crash.
    async fn finish(&self, live: &mut LiveClusterView, from: &str, to: &str) -> Result<(), String> {
        let crash = |view: &ClusterView| {
            self.order.units.keys().find_map(|unit| {
                let record = view.units.get(unit).filter(|record| {
                    record.options.job.is_none() && record.desired == DesiredUnitState::Launched
                })?;
                let health = view.snapshot.copy_status(unit, &self.order.to, Some(record)).health;
                health.has_failed().then(|| format!("{unit} {}", health.description()))
            })
        };
        match live.wait_until(Instant::now() + DEFAULT_HEALTHY_TIME, crash).await {
            Some(crash) => Err(format!("{crash} after its move to {to}; {}", self.way_back(from))),
            None => self.print_result(from, to).map_err(|failure| failure.message),
        }
    }

    fn way_back(&self, from: &str) -> String {
        format!(
            "`muster unit move {} --to {} --without-data` returns to the old data",
            self.unit,
            from.split('/').next().unwrap_or(from)
        )
    }

    fn print_result(&self, from: &str, to: &str) -> Result<(), Failure> {
        match self.output {
            Format::Json => jsonln!(
                serde_json::json!({ "unit": self.unit, "moved": self.order, "not_copied": self.uncopied })
            ),
            _ => {
                let copied = Vec::from_iter(self.order.data.iter().map(ToString::to_string)).join(", ");
                outln!(
                    "{}: moved to {to} with its data in {copied}; the old copy stays on {from}",
                    self.unit
                );
                for uncopied @ UncopiedPath { unit, path } in &self.uncopied {
                    outln!("{unit}: {path} was not copied, and stays on {from}; {}", uncopied.advice());
                }
            }
        }
        Ok(())
    }

    async fn is_called_off(&self) -> bool {
        let stored = self.client.read_record(&order_key(self.unit)).await;
        stored.is_ok_and(|it| it.is_none_or(|it| it.record.id != self.order.id))
    }

    async fn copy_status(&self, from: &str, to: &str) -> String {
        let report = self.client.read_record(&report_key(self.unit, &self.order.to)).await;
        let total = format_size(self.order.bytes);
        match report.ok().flatten().map(|it| it.record).filter(|it| it.id == self.order.id).map(|it| it.stage)
        {
            None | Some(TransferStage::Accepted) => format!("stopping on {from}"),
            Some(TransferStage::Receiving(bytes)) if bytes > 0 => {
                format!("copying to {to}: {} of about {total}", format_size(bytes))
            }
            Some(_) => format!("copying to {to}: about {total}"),
        }
    }

    fn require_no_failure(&self, view: &ClusterView, from: &str) -> Result<(), String> {
        let mut problems = self.order.units.keys().flat_map(|unit| unit_problems(view, unit, wall_time()));
        let failure = problems.find(|it| {
            it.machine.as_ref() == Some(&self.order.to)
                && matches!(
                    it.kind,
                    ProblemKind::UnitFailed | ProblemKind::UnitUnhealthy | ProblemKind::UnitRestarting
                )
        });
        let Some(problem) = failure else { return Ok(()) };
        Err(format!(
            "{}. It stays there with the copied data, and the move ends once it is healthy; {}",
            problem.text,
            self.way_back(from)
        ))
    }
}
