//! The commands that change units: turns arguments into changes, and prints and awaits their results.

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::concurrent::run_concurrently;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_loader::{
    differs_from_stored, find_companion, find_unit_file, pod_arguments, unit_name, verify_new_files,
    verify_unit_texts,
};
use muster_ops::folder::ApplyPlan;
use muster_ops::placement::submitted_requirements;
use muster_ops::{
    self as ops, ChangeOrigin, ChangeRequest, OpsError, Plan, Replaces, UnitCommand, UnitEffect, UnitRecords,
};

use super::empty_starts::{DataArgs, EmptyStarts};
use super::failures::{append_unprocessed_units, label_failures_by_unit};
use super::update_watch::{wait_for_states_and_updates, watch_restarts};
use super::wait::wait_for_unit_states;
use super::{DryRunArgs, UnitActionArgs, WaitArgs, combine_failures, names, unit_names};
use crate::Failure;
use crate::arguments::expand_all_braces;
use crate::terminal::password::confirm_on_terminal;
use crate::terminal::say::print_warning;

/// Runs `muster unit submit`, `load` or `start`, whose arguments may name local files.
pub(super) async fn offer_units(
    client: &Client,
    request: UnitCommand,
    arguments: &[String],
    replace: bool,
    dry_run: &DryRunArgs,
    wait_args: WaitArgs,
    data_args: DataArgs,
) -> Result<(), Failure> {
    let arguments = expand_all_braces(arguments)?;
    let abort = append_unprocessed_units(request.words().1, &arguments);
    let prepare = async {
        let mut arguments = match request {
            UnitCommand::Submit => arguments.clone(),
            _ => names::expand_patterns(client, &arguments).await?,
        };
        for path in pod_arguments(&arguments, request) {
            // Submitting a container leaves its stored pod alone.
            if request != UnitCommand::Submit
                || replace
                || ops::read_record(client, &unit_name(&path)?).await?.is_none()
            {
                arguments.push(path);
            }
        }
        let units = unit_names(&arguments)?;
        ops::require_not_adopted(client, &units).await?;
        ops::require_allowed_names(&units)?;
        let records = UnitRecords::read(client, &units).await?;
        verify_new_files(&arguments, |unit| Some(records.get(unit).ok()??.hash), replace, print_warning)
            .await?;
        let mut changes = Changes { data_args: Some(data_args), ..Changes::default() };
        let found = arguments.iter().map(|it| change_for_argument(client, request, it, &records, replace));
        for (change, argument) in run_concurrently(found.collect()).await.into_iter().zip(&arguments) {
            changes.add(client, argument, change).await;
        }
        if request == UnitCommand::Start {
            changes.add_requirements(client, &records).await?;
        }
        Ok(changes)
    };
    prepare.await.map_err(abort)?.run(client, dry_run, wait_args).await
}

/// Runs a command whose arguments name stored units.
pub(super) async fn change_units(
    client: &Client,
    request: UnitCommand,
    args: &UnitActionArgs,
) -> Result<(), Failure> {
    let arguments = expand_all_braces(&args.units)?;
    let abort = append_unprocessed_units(request.words().1, &arguments);
    let units = names::resolve_units(client, &arguments).await.map_err(abort)?;
    let changes = Changes::new(units.into_iter().map(|unit| ChangeRequest::new(unit, request)));
    changes.run(client, &DryRunArgs::default(), args.how).await
}

/// Makes one change without waiting for it, and prints only warnings.
pub(super) async fn apply_change(
    client: &Client,
    change: ChangeRequest,
    force: bool,
    data_args: Option<DataArgs>,
) -> Result<UnitEffect, Failure> {
    let plan = Plan::all_or_nothing(client, vec![change], caller(force)).await?;
    print_warnings(client, &plan).await?;
    empty_starts(&plan, data_args).confirm(force)?;
    Ok(plan.apply_one(client).await?)
}

fn empty_starts(plan: &Plan, args: Option<DataArgs>) -> EmptyStarts<'_> {
    let consequences = &plan.consequences;
    EmptyStarts { units: &consequences.empty_starts, is_unchecked: consequences.is_data_unchecked, args }
}

pub(super) fn caller(force: bool) -> ChangeOrigin {
    ChangeOrigin { ignores_budgets: force, ..ChangeOrigin::default() }
}

pub(super) async fn print_warnings(client: &Client, plan: &Plan) -> Result<(), OpsError> {
    for warning in plan.check_budgets(client).await?.iter().chain(&plan.warnings) {
        errln!("muster: warning: {warning}");
    }
    Ok(())
}

/// The changes of one command, which all have the same kind of request.
#[derive(Default)]
pub(super) struct Changes {
    requested: Vec<ChangeRequest>,
    /// Services that are submitted because a requested timer or socket needs them.
    companions: Vec<ChangeRequest>,
    failures: Vec<(String, Failure)>,
    /// The warnings of a larger plan that these changes are part of. Its other parts may remove the reason for a warning.
    warnings_of_whole: Option<Vec<String>>,
    data_args: Option<DataArgs>,
}

impl Changes {
    pub(crate) fn new(requested: impl IntoIterator<Item = ChangeRequest>) -> Self {
        Self { requested: requested.into_iter().collect(), ..Self::default() }
    }

    pub(crate) fn part_of(whole: &ApplyPlan) -> Self {
        Self { warnings_of_whole: Some(whole.warnings.clone()), ..Self::default() }
    }

    /// Adds the change for `argument`, and the service that its unit needs from the same directory.
    pub(crate) async fn add(
        &mut self,
        client: &Client,
        argument: &str,
        change: Result<ChangeRequest, Failure>,
    ) {
        let add = async {
            let change = change?;
            if let Some(service) = find_companion(client, argument, &change).await? {
                let text = service.file.as_ref().map(|file| (service.unit.clone(), file.text.clone()));
                verify_unit_texts(text.as_slice(), print_warning).await?;
                self.companions.push(service);
            }
            self.requested.push(change);
            Ok(())
        };
        let failure = add.await.err();
        self.failures.extend(failure.map(|failure| (argument.into(), failure)));
    }

    /// Also starts the submitted units that the requested ones need, as systemd would on one machine.
    async fn add_requirements(&mut self, client: &Client, records: &UnitRecords) -> Result<(), OpsError> {
        let record = |it: &ChangeRequest| {
            it.file.as_ref().map(|it| it.record.clone()).or(records.get(&it.unit).ok()?)
        };
        let required =
            submitted_requirements(client, self.requested.iter().filter_map(record).collect()).await?;
        self.requested.extend(required.into_iter().map(|unit| ChangeRequest::new(unit, UnitCommand::Start)));
        Ok(())
    }

    pub(crate) async fn run(
        self,
        client: &Client,
        dry_run: &DryRunArgs,
        wait_args: WaitArgs,
    ) -> Result<(), Failure> {
        let Self { requested, companions, mut failures, warnings_of_whole, data_args } = self;
        let Some(request) = requested.first().map(|it| it.request) else {
            return combine_failures(label_failures_by_unit(failures));
        };
        let units: Vec<UnitName> = requested.iter().map(|it| it.unit.clone()).collect();
        let abort = |error: OpsError| append_unprocessed_units(request.words().1, &units)(error.into());
        let mut plan = Plan::new(client, [requested, companions].concat(), caller(wait_args.force))
            .await
            .map_err(abort)?;
        failures.extend(plan.refusals.drain(..).map(|(unit, error)| (unit.to_string(), error.into())));
        if let Some(whole) = warnings_of_whole {
            plan.warnings.retain(|warning| {
                whole.contains(warning) || plan.consequences.warnings().any(|own| own == *warning)
            });
            // The whole plan has been confirmed.
            plan.consequences.empty_starts.clear();
        }
        print_warnings(client, &plan).await.map_err(abort)?;
        empty_starts(&plan, data_args).require_none()?;
        if dry_run.needs_plan() {
            combine_failures(label_failures_by_unit(std::mem::take(&mut failures)))?;
            let view = ClusterView::load(client).await?;
            let notes = plan.condition_notes(client).await?;
            if !dry_run.print_or_verify_plan(client, |cluster| plan.preview(&view, cluster, &notes)).await? {
                return Ok(());
            }
        }
        empty_starts(&plan, data_args).confirm(wait_args.force || dry_run.if_plan.is_some())?;
        if !plan.consequences.outages.is_empty() && !wait_args.force {
            confirm_on_terminal(&format!(
                "Leave {} without a serving copy?",
                plan.consequences.outages.join(", ")
            ))?;
        }
        let (mut goals, mut restarts) = (Vec::new(), Vec::new());
        for (unit, outcome) in plan.apply(client).await.map_err(abort)? {
            match outcome {
                Err(error) => failures.push((unit.to_string(), error.into())),
                Ok(effect) if units.contains(&unit) => {
                    print_effect(&effect)?;
                    goals.extend(effect.goals());
                    restarts.extend(effect.restart_id().map(|id| (unit, id)));
                }
                Ok(effect) if effect.before.is_none() && !unit.is_template() => {
                    errln!("{unit}: submitted with its timer")
                }
                Ok(_) => {}
            }
        }
        let waited = match request {
            UnitCommand::Submit => Ok(()),
            UnitCommand::Scale(_) if !wait_args.no_block => {
                wait_for_unit_states(client, goals.into_iter().collect_map(), wait_args).await
            }
            _ => wait_for_states_and_updates(client, goals, wait_args).await,
        };
        let restarted = watch_restarts(client, &restarts, wait_args).await;
        combine_failures(
            label_failures_by_unit(failures).into_iter().chain(waited.err()).chain(restarted.err()).collect(),
        )
    }
}

/// Prints the result of a request that is complete once it is stored.
fn print_effect(effect: &UnitEffect) -> Result<(), Failure> {
    let unit = &effect.change.unit;
    match (effect.change.request, effect.replica_count_before()) {
        (UnitCommand::Submit, _) if effect.before.is_none() => outln!("{unit}: submitted"),
        (UnitCommand::Submit, _) if effect.replaces_file() => outln!("{unit}: replaced"),
        (UnitCommand::Submit, _) => outln!("{unit}: already submitted"),
        (UnitCommand::Scale(count), Some(before)) => {
            outln!("{unit}: scaled from {before} to {count} replica(s)")
        }
        _ => {}
    }
    Ok(())
}

/// Finds the unit file for `argument`. A stored unit keeps its file unless `replace` is set.
async fn change_for_argument(
    client: &Client,
    request: UnitCommand,
    argument: &str,
    records: &UnitRecords,
    replace: bool,
) -> Result<ChangeRequest, Failure> {
    let unit = unit_name(argument)?;
    let file = match records.get(&unit)? {
        Some(_) if request == UnitCommand::Load => None,
        Some(stored) if !replace => {
            match (differs_from_stored(client, argument, &unit, &stored).await?, request) {
                (false, _) => {}
                (true, UnitCommand::Submit) => {
                    let advice = "use --replace to overwrite it";
                    return Err(Failure::new(format!(
                        "{unit} already exists with a different unit file; {advice}"
                    )));
                }
                (true, _) => errln!(
                    "muster: {unit}: the local unit file differs from the stored one; starting the stored one \
                     (use --replace to overwrite it)"
                ),
            }
            None
        }
        _ => find_unit_file(client, argument, &unit).await?,
    };
    // The plan refuses to start a template, which is the more helpful message.
    if file.is_none() && !records.contains(&unit) && (request == UnitCommand::Submit || !unit.is_template()) {
        let template = unit.template().map(|it| format!(", nor was its template {it}")).unwrap_or_default();
        return Err(Failure::new(format!(
            "unit {unit} was not found in the store or as a local file{template}"
        )));
    }
    Ok(ChangeRequest {
        unit,
        request,
        file,
        replaces: if replace { Replaces::Anything } else { Replaces::Nothing },
    })
}
