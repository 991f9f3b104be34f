//! `muster apply`: makes the cluster run the unit files in a folder.
//!
//! `folder` reads the files, `plan` compares them with the store, and `execute` makes the changes with the functions
//! behind `muster unit start --replace`, `load`, `scale` and `destroy`.

mod execute;
mod folder;
mod plan;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::{DryRunArgs, WaitArgs, change, verify};
use crate::cli::terminal::{say, table};
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::UnitRecord;
use crate::model::{replicas, timer_services};
use crate::ops;
use crate::schedule::{self, ClusterState, PlacementAction};
use crate::status::ClusterView;
use crate::status::preview::load_cluster;
use crate::status::update_status::UpdateStatus;
use folder::UnitFolder;
use plan::{ApplyAction, ApplyPlan, replicas_or_self, stored_record};

/// Exit status of a dry run that finds changes.
const CHANGES_FOUND_EXIT_STATUS: u8 = 2;

/// Make the cluster run the unit files in a folder
///
/// Validates all files and prints a plan. Then creates and starts new units, and replaces and restarts changed ones.
/// Subfolders, hidden files and files that are not units are skipped. See `muster help folders`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Folder of unit files
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    directory: PathBuf,

    /// Destroy units that were applied from this folder and whose files are gone
    #[arg(long)]
    prune: bool,

    /// Name that marks units as belonging to this folder [default: the last component of its path]
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,

    #[command(flatten)]
    caution: DryRunArgs,

    #[command(flatten)]
    how: WaitArgs,
}

pub(in crate::cli) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let folder = UnitFolder::read(&args.directory).map_err(append_nothing_changed_note)?;
    let client = Client::new(&context.client_settings()?)?;
    block_on(async {
        let (plan, view) = build_plan(&client, args, &folder).await.map_err(append_nothing_changed_note)?;
        let (id, is_json) = (plan.id(), context.output == Format::Json);
        let has_changes = plan.changes().next().is_some();
        if let Some(expected) = args.caution.if_plan.as_ref().filter(|expected| **expected != id) {
            return Err(Failure::new(format!(
                "nothing was changed: plan {expected} is out of date (the current plan is {id}); review it with \
                 --dry-run"
            )));
        }
        if is_json {
            let document = json!({
                "plan": id, "folder": plan.folder_name, "changes": has_changes, "units": plan.steps,
                "orphans": plan.orphans, "skipped": folder.skipped,
            });
            jsonln!(serde_json::to_string_pretty(&document)?);
            say::send_text_to_stderr();
        } else {
            print_plan(&plan, &folder, args.caution.dry_run)?;
        }
        if args.caution.dry_run {
            require_no_failed_update(&plan, &view)?;
            return if has_changes { Err(Failure::with_code(CHANGES_FOUND_EXIT_STATUS, "")) } else { Ok(()) };
        }
        if plan.is_folder_unfamiliar && !plan.pruned_units().is_empty() && args.caution.if_plan.is_none() {
            return Err(Failure::new(format!(
                "nothing was changed: --prune would destroy every unit applied earlier as \"{}\", which may have been \
                 another folder; use --name to tell the folders apart, or --if-plan {id} to confirm",
                plan.folder_name
            )));
        }
        execute::execute(&client, &plan, &view, args.how).await?;
        require_no_failed_update(&plan, &view)
    })
}

/// Fails if the plan leaves a template's unit file unchanged and the template's last rolling update has failed.
fn require_no_failed_update(plan: &ApplyPlan, view: &ClusterView) -> Result<(), Failure> {
    let kept =
        plan.steps.iter().filter(|step| !matches!(step.action, ApplyAction::Update | ApplyAction::Prune));
    let failed = kept
        .filter_map(|step| UpdateStatus::latest_for_template(view, &step.unit))
        .filter(|it| !it.failure.is_empty());
    super::combine_failures(failed.map(|it| Failure::new(format!("{}: {}", it.unit, it.summary()))).collect())
}

fn append_nothing_changed_note(failure: Failure) -> Failure {
    Failure { message: format!("{}\nmuster: nothing was changed", failure.message), ..failure }
}

/// Compares the folder with the cluster. Returns the plan and the cluster view from which it was computed.
async fn build_plan(
    client: &Client,
    args: &Args,
    folder: &UnitFolder,
) -> Result<(ApplyPlan, ClusterView), Failure> {
    let name = args.name.clone().map_or_else(|| default_folder_name(&args.directory), Ok)?;
    let units: Vec<UnitName> = folder.files.keys().cloned().collect();
    ops::require_not_adopted(client, &units).await?;
    change::require_allowed_names(client, &units).await?;
    let view = ClusterView::load(client).await?;
    if let Some(error) = units.iter().find_map(|unit| view.parse_errors.get(unit)) {
        return Err(Failure::new(error));
    }
    reject_timer_schedule_conflicts(folder)?;
    let same_text = units_equal_after_normalizing(client, folder, &view).await?;
    let mut plan = ApplyPlan::new(folder, &name, &view, &same_text, args.prune);
    if let Some((target, trigger)) = plan.find_pruned_trigger_target(folder) {
        return Err(Failure::new(format!(
            "cannot prune {target}, because {trigger} starts it; remove both files or neither"
        )));
    }
    if plan.changes().next().is_none() {
        return Ok((plan, view));
    }
    let paths: Vec<String> = plan.changes().filter_map(|step| step.file.clone()).collect();
    verify::verify_new_files(&paths, &view, true).await?;
    for (unit, file) in plan.changes().filter_map(|step| folder.files.get_key_value(&step.unit)) {
        change::require_known_machine(client, unit, &file.parsed.record.options).await?;
    }
    let cluster = load_cluster(client).await?;
    if !args.how.force {
        execute::check_budgets(client, &plan, &view, &cluster).await?;
    }
    add_placement_notes(&mut plan, folder, &view, cluster);
    Ok((plan, view))
}

fn reject_timer_schedule_conflicts(folder: &UnitFolder) -> Result<(), Failure> {
    for (timer, file) in &folder.files {
        let Some(service) = &file.parsed.record.options.job.service else { continue };
        if folder.files.get(service).is_some_and(|file| file.parsed.record.options.job.is_scheduled()) {
            return Err(Failure::new(format!(
                "{timer} cannot start {service}, which has Schedule=; use one or the other"
            )));
        }
    }
    Ok(())
}

fn default_folder_name(directory: &Path) -> Result<String, Failure> {
    // Resolve only paths such as `.` and `..`. A symlink such as `current` must keep its own name.
    let path = if directory.file_name().is_some() { directory.into() } else { directory.canonicalize()? };
    let name = path.file_name().ok_or_else(|| Failure::usage("the folder has no name; use --name"))?;
    Ok(name.to_string_lossy().into_owned())
}

/// Returns the units whose local file differs from the stored one only in line endings or a byte order mark. Version
/// control can introduce such differences, and they must not restart a unit.
async fn units_equal_after_normalizing(
    client: &Client,
    folder: &UnitFolder,
    view: &ClusterView,
) -> Result<BTreeSet<UnitName>, Failure> {
    let mut same = BTreeSet::new();
    for (unit, file) in &folder.files {
        let stored = stored_record(view, unit).filter(|stored| stored.hash != file.parsed.record.hash);
        let Some(stored) = stored else { continue };
        let text = match ops::read_stored_unit_file(client, unit, &stored.hash).await {
            // Treat the unit as changed if its stored file is missing, so that the update writes the file again.
            Err(ops::RegistryError::Corrupt(_)) => continue,
            text => text?,
        };
        let [stored, local] =
            [&text, &file.parsed.text].map(|text| text.trim_start_matches('\u{feff}').lines());
        if stored.eq(local) {
            same.insert(unit.clone());
        }
    }
    Ok(same)
}

/// Simulates scheduling after the plan is applied. Adds a note to the plan for each unit that could not be placed or
/// would be preempted.
fn add_placement_notes(
    plan: &mut ApplyPlan,
    folder: &UnitFolder,
    view: &ClusterView,
    mut cluster: ClusterState,
) {
    for step in plan.changes() {
        for unit in replicas_or_self(view, &step.unit) {
            cluster.units.remove(&unit);
        }
        match folder.files.get(&step.unit) {
            Some(file) => {
                let record = UnitRecord { desired: step.desired, ..file.parsed.record.clone() };
                cluster.units.insert(step.unit.clone(), record)
            }
            None => cluster.units.remove(&step.unit),
        };
    }
    replicas::expand_templates(&mut cluster.units);
    timer_services::colocate_with_timers(&mut cluster.units);
    let actions = schedule::forecast(&cluster);
    for step in plan.steps.iter_mut().filter(|step| step.action != ApplyAction::Unchanged) {
        let note = actions.iter().find_map(|action| match action {
            PlacementAction::Wait { unit, reason } if *unit == step.unit => {
                Some(format!("pending: {reason}"))
            }
            PlacementAction::Wait { unit, reason } if unit.template().as_ref() == Some(&step.unit) => {
                Some(format!("{unit} pending: {reason}"))
            }
            _ => None,
        });
        step.notes.extend(note);
        for action in &actions {
            if let PlacementAction::Preempt { unit, preemption, .. } = action
                && (preemption.by == step.unit || preemption.by.template().as_ref() == Some(&step.unit))
            {
                step.notes.push(format!("preempts {unit}"));
            }
        }
    }
}

fn print_plan(plan: &ApplyPlan, folder: &UnitFolder, is_dry_run: bool) -> Result<(), Failure> {
    let rows = plan
        .steps
        .iter()
        .map(|step| vec![step.action.as_str().into(), step.unit.to_string(), step.notes.join("; ")]);
    out!("{}", table::render_untruncated(&["ACTION", "UNIT", "NOTE"], &rows.collect::<Vec<_>>()));
    if !folder.skipped.is_empty() {
        outln!("skipped: {}", folder.skipped.join(" "));
    }
    if !plan.orphans.is_empty() {
        let names: Vec<&str> = plan.orphans.iter().map(UnitName::as_str).collect();
        outln!("no longer in the folder: {}; use --prune to destroy them", names.join(" "));
    }
    let id = plan.id();
    match (plan.changes().count(), is_dry_run) {
        (0, true) => outln!("nothing would change"),
        (0, false) => outln!("nothing to change"),
        (_, true) => outln!("plan {id}: use --if-plan {id} to apply exactly these changes"),
        (count, false) => outln!("plan {id}: {count} change(s)"),
    }
    Ok(())
}
