//! The commands that change units: turns arguments into changes, and prints and awaits their results.

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::concurrent::run_concurrently;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_config::ClientSettings;
use muster_loader::{
    differs_from_stored, find_companion, find_unit_file, pod_arguments, require_local_file, unit_name,
    verify_new_files, verify_unit_texts,
};
use muster_ops::placement::submitted_requirements;
use muster_ops::{
    self as ops, ChangeOrigin, ChangeRequest, OpsError, Plan, Replaces, UnitCommand, UnitEffect, UnitRecords,
};

use super::failures::{append_unprocessed_units, label_failures_by_unit};
use super::first_checks::wait_for_new_copies;
use super::require_data::DataArgs;
use super::update_watch::{wait_for_states_and_updates, watch_restarts};
use super::wait::wait_for_unit_states;
use super::{DryRunArgs, UnitActionArgs, WaitArgs, combine_failures, names, unit_names};
use crate::Failure;
use crate::arguments::expand_all_braces;
use crate::terminal::consent::Consent;
use crate::terminal::say::print_warning;

/// The flags that say how a command treats its plan's questions.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(super) struct Safeguards {
    #[command(flatten)]
    pub data: DataArgs,
    #[command(flatten)]
    pub consent: Consent,
}

impl Safeguards {
    pub(super) fn check_data(self, plan: &Plan) -> Result<(), Failure> {
        self.data.check(&plan.consequences.empty_starts, plan.consequences.is_data_unchecked)
    }

    /// Prints the warnings of `plan`, and asks its questions.
    pub(super) async fn confirm(self, client: &Client, plan: &mut Plan) -> Result<(), Failure> {
        print_warnings(client, plan).await?;
        self.check_data(plan)?;
        self.consent.confirm(&plan.questions)?;
        plan.confirm();
        Ok(())
    }
}

impl From<Consent> for Safeguards {
    fn from(consent: Consent) -> Self {
        Self { consent, ..Self::default() }
    }
}

/// Runs `muster unit submit`, `load` or `start`, whose arguments may name local files.
pub(super) async fn offer_units(
    (client, settings): (&Client, &ClientSettings),
    request: UnitCommand,
    arguments: &[String],
    replace: bool,
    dry_run: &DryRunArgs,
    wait_args: WaitArgs,
    safeguards: Safeguards,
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
        let mut changes = Changes::new([], safeguards);
        if request != UnitCommand::Submit && !replace {
            changes.questions = edited_file_questions(client, &arguments, &records).await;
        }
        let found = arguments.iter().map(|it| change_for_argument(client, request, it, &records, replace));
        for (change, argument) in run_concurrently(found.collect()).await.into_iter().zip(&arguments) {
            changes.add(client, argument, change).await;
        }
        if request == UnitCommand::Start {
            changes.add_requirements(client, &records).await?;
        }
        let is_replaced = |it: &&ChangeRequest| it.file.is_some() && records.contains(&it.unit);
        let replaced = changes
            .requested
            .iter()
            .filter(is_replaced)
            .filter_map(|it| Some((it.unit.clone(), it.file.clone()?.record)));
        let replaced = Vec::from_iter(replaced.filter(|_| !wait_args.no_block && !dry_run.dry_run));
        let before =
            if replaced.is_empty() { ClusterView::default() } else { view_before_change(client).await? };
        Ok((changes, replaced, before))
    };
    let (changes, replaced, before) = prepare.await.map_err(abort)?;
    changes.run(client, dry_run, wait_args).await?;
    let replaced = Vec::from_iter(replaced.iter().map(|(unit, record)| (unit, record)));
    wait_for_new_copies(client, settings, &replaced, &before, wait_args).await
}

/// Runs a command whose arguments name stored units.
pub(super) async fn change_units(
    client: &Client,
    request: UnitCommand,
    args: &UnitActionArgs,
    consent: Consent,
) -> Result<(), Failure> {
    let arguments = expand_all_braces(&args.units)?;
    let abort = append_unprocessed_units(request.words().1, &arguments);
    let units = names::resolve_units(client, &arguments).await.map_err(abort)?;
    let questions = match request {
        UnitCommand::Restart => {
            edited_file_questions(
                client,
                &arguments,
                &UnitRecords::read(client, &units).await.map_err(|error| abort(error.into()))?,
            )
            .await
        }
        _ => Vec::new(),
    };
    let changes =
        Changes::new(units.into_iter().map(|unit| ChangeRequest::new(unit, request)), consent.into());
    Changes { questions, ..changes }.run(client, &DryRunArgs::default(), args.how).await
}

/// Returns a question for each stored unit whose local file was edited, since the user may expect that one to run.
async fn edited_file_questions(client: &Client, arguments: &[String], records: &UnitRecords) -> Vec<String> {
    let question = async |argument: &String| {
        let unit = unit_name(argument).ok()?;
        // A file that cannot be read or parsed is not the stored one either.
        let differs = differs_from_stored(client, argument, &unit, &records.get(&unit).ok()??).await;
        differs.unwrap_or(true).then(|| {
            format!(
                "The local file of {unit} differs from the stored one, and only `muster unit start --replace` runs it. \
                 Use the stored file?"
            )
        })
    };
    run_concurrently(arguments.iter().map(&question).collect()).await.into_iter().flatten().collect()
}

/// Returns the view that tells new copies from old ones. It is empty if the user's rights cover only some units.
async fn view_before_change(client: &Client) -> Result<ClusterView, Failure> {
    match ClusterView::load(client).await {
        Err(error) if error.is_denied() => Ok(ClusterView::default()),
        view => Ok(view?),
    }
}

/// A confirmed plan that gives one unit another file.
pub(super) struct Replacement {
    pub effect: UnitEffect,
    before: ClusterView,
}

impl Replacement {
    pub(super) async fn apply(
        client: &Client,
        mut plan: Plan,
        safeguards: Safeguards,
    ) -> Result<Self, Failure> {
        safeguards.confirm(client, &mut plan).await?;
        let before = view_before_change(client).await?;
        Ok(Self { effect: plan.apply_one(client).await?, before })
    }

    /// Waits until the new copies serve.
    pub(super) async fn wait(
        &self,
        client: &Client,
        settings: &ClientSettings,
        how: WaitArgs,
    ) -> Result<(), Failure> {
        wait_for_states_and_updates(client, self.effect.goals(), how).await?;
        self.wait_for_copies(client, settings, how).await
    }

    pub(super) async fn wait_for_copies(
        &self,
        client: &Client,
        settings: &ClientSettings,
        how: WaitArgs,
    ) -> Result<(), Failure> {
        let changed = self.effect.after.as_ref().map(|record| (&self.effect.change.unit, record));
        wait_for_new_copies(client, settings, changed.as_slice(), &self.before, how).await
    }
}

pub(super) fn caller(force: bool) -> ChangeOrigin {
    ChangeOrigin { ignores_budgets: force, ..ChangeOrigin::default() }
}

async fn print_warnings(client: &Client, plan: &Plan) -> Result<(), OpsError> {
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
    safeguards: Safeguards,
    /// Questions beside those of the plan.
    questions: Vec<String>,
}

impl Changes {
    pub(crate) fn new(requested: impl IntoIterator<Item = ChangeRequest>, safeguards: Safeguards) -> Self {
        Self { requested: requested.into_iter().collect(), safeguards, ..Self::default() }
    }

    /// Adds the change for `argument`, and the service that its unit needs from the same directory.
    async fn add(&mut self, client: &Client, argument: &str, change: Result<ChangeRequest, Failure>) {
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
        let Self { requested, companions, mut failures, safeguards, questions } = self;
        let Some(request) = requested.first().map(|it| it.request) else {
            return combine_failures(label_failures_by_unit(failures));
        };
        let units: Vec<UnitName> = requested.iter().map(|it| it.unit.clone()).collect();
        let abort = |error: OpsError| append_unprocessed_units(request.words().1, &units)(error.into());
        let mut plan = Plan::new(client, [requested, companions].concat(), caller(wait_args.force))
            .await
            .map_err(abort)?;
        failures.extend(plan.refusals.drain(..).map(|(unit, error)| (unit.to_string(), error.into())));
        if !failures.is_empty() {
            let accepted = Vec::from_iter(plan.effects.iter().map(|it| it.change.unit.as_str())).join(" ");
            let rest = (!accepted.is_empty())
                .then(|| Failure::new(format!("not {}: {accepted}", request.words().1)));
            return combine_failures(label_failures_by_unit(failures).into_iter().chain(rest).collect());
        }
        print_warnings(client, &plan).await.map_err(abort)?;
        safeguards.check_data(&plan)?;
        let preview = async || {
            Ok(plan.preview(
                &ClusterView::load_for_planning(client).await?,
                &plan.condition_notes(client).await?,
            ))
        };
        if !dry_run.print_or_verify_plan(preview).await? {
            return Ok(());
        }
        safeguards.consent.confirm(questions.iter().chain(&plan.questions))?;
        plan.confirm();
        apply_and_wait(client, plan, request, &units, wait_args).await
    }
}

/// Applies a confirmed plan, prints the results of the requested `units`, and waits until they have taken effect.
pub(super) async fn apply_and_wait(
    client: &Client,
    plan: Plan,
    request: UnitCommand,
    units: &[UnitName],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = |error: OpsError| append_unprocessed_units(request.words().1, units)(error.into());
    let (mut goals, mut restarts, mut failures) = (Vec::new(), Vec::new(), Vec::new());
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
    let stored = records.get(&unit)?;
    let file = match &stored {
        Some(stored) if !replace => {
            if request == UnitCommand::Submit && differs_from_stored(client, argument, &unit, stored).await? {
                let advice = "use --replace to overwrite it";
                return Err(Failure::new(format!(
                    "{unit} already exists with a different unit file; {advice}"
                )));
            }
            None
        }
        _ => find_unit_file(client, argument, &unit).await?,
    };
    if stored.is_some() && replace && file.is_none() {
        return Err(Failure::new(format!("--replace needs a file, but {argument} does not exist")));
    } else if stored.is_some() {
        require_local_file(argument, &unit)?;
    }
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
