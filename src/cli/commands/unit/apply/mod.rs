//! `muster apply`: makes the cluster run the unit files in a folder.
//!
//! `folder` reads the files, [`muster_ops::folder`] compares them with the store, and `execute` follows the plan.

mod execute;

use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};

use serde_json::json;

use muster_base::ids::UnitName;
use muster_base::util::text::{abridged_list, shell_word};
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_cluster::view::update_status::UpdateStatus;
use muster_loader::{find_companion, read_folder, verify_unit_texts};
use muster_ops::folder::{ApplyAction, ApplyPlan, UnitFolder, check_folder_plan, plan_folder};

use super::preview::CHANGES_FOUND_EXIT_STATUS;
use super::update_watch::watch_update;
use super::{DryRunArgs, WaitArgs, change, first_checks};

use crate::terminal::say::print_warning;
use crate::terminal::{say, table};
use crate::{Context, Failure, Format, block_on};

/// Make the cluster run the unit files in a folder
///
/// Validates all files and prints a plan. Then creates and starts new units, and replaces and restarts changed ones.
/// Waits until those with HealthCheck= have passed it, unless --no-block is given.
/// Files that a unit names travel with it; other files are skipped, and so are subfolders without --recursive. See `muster help folders`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Folder of unit files
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    directory: PathBuf,

    /// Also apply the unit files in subfolders
    #[arg(long, short)]
    recursive: bool,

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

    #[command(flatten)]
    safeguards: change::Safeguards,
}

pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut folder = read_folder(&args.directory, args.recursive, print_warning)
        .map_err(|error| append_nothing_changed_note(error.into()))?;
    folder.add_activated_instances().map_err(|error| append_nothing_changed_note(error.into()))?;
    let settings = context.client_settings()?;
    let client = Client::new(&settings)?;
    block_on(async {
        let (plan, view) = build_plan(&client, args, &folder).await.map_err(append_nothing_changed_note)?;
        // Freeing the records of a large cluster takes longer than ending the process.
        let view = ManuallyDrop::new(view);
        let (id, is_json) = (plan.id(), context.output == Format::Json);
        let has_changes = plan.changes().next().is_some();
        args.caution.require_plan(&id)?;
        if is_json {
            let document = json!({
                "plan": id, "folder": plan.folder_name, "changes": has_changes, "units": plan.steps,
                "orphans": plan.orphans, "questions": plan.questions, "skipped": folder.skipped,
            });
            jsonln!(serde_json::to_string_pretty(&document)?);
            say::send_text_to_stderr();
        } else {
            print_plan(&plan, &folder, args.caution.dry_run)?;
        }
        plan.checked.warnings.iter().for_each(|warning| print_warning(warning));
        if args.caution.dry_run {
            require_no_failed_update(&plan, &view)?;
        }
        args.safeguards.check_data(&plan.checked)?;
        if args.caution.dry_run {
            return if has_changes { Err(Failure::with_code(CHANGES_FOUND_EXIT_STATUS, "")) } else { Ok(()) };
        }
        args.safeguards.consent.confirm(&plan.questions)?;
        execute::execute(&client, &plan, &view, args.how).await?;
        let changed =
            plan.changes().filter_map(|it| Some((&it.unit, &folder.files.get(&it.unit)?.parsed.record)));
        first_checks::wait_for_new_copies(&client, &settings, &Vec::from_iter(changed), &view, args.how)
            .await?;
        wait_for_earlier_updates(&client, &plan, &view, args.how).await?;
        require_no_failed_update(&plan, &view)
    })
}

/// Returns the latest rolling updates of the units whose files the plan leaves unchanged.
fn earlier_updates(plan: &ApplyPlan, view: &ClusterView) -> impl Iterator<Item = UpdateStatus> {
    let kept =
        plan.steps.iter().filter(|step| !matches!(step.action, ApplyAction::Update | ApplyAction::Prune));
    kept.filter_map(|step| UpdateStatus::latest(view, &step.unit))
}

/// Follows the updates that an earlier command has begun, because the cluster runs the folder only if they succeed.
async fn wait_for_earlier_updates(
    client: &Client,
    plan: &ApplyPlan,
    view: &ClusterView,
    how: WaitArgs,
) -> Result<(), Failure> {
    for update in earlier_updates(plan, view).filter(|update| !how.no_block && !update.has_ended()) {
        watch_update(client, &update.unit, update.id, how.wait, Format::Simple).await?;
    }
    Ok(())
}

fn require_no_failed_update(plan: &ApplyPlan, view: &ClusterView) -> Result<(), Failure> {
    let failed = earlier_updates(plan, view).filter(|update| !update.failure.is_empty());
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
    // With a name of its own, a recursive apply is safe from a `--prune` that lacks `--recursive`.
    let name = if args.recursive { format!("{name}/**") } else { name };
    let mut view = ClusterView::load_all(client).await?;
    let mut plan = plan_folder(client, folder, &name, &view, args.prune).await?;
    if plan.is_folder_unfamiliar && args.name.is_none() {
        let (name, others) = (name.trim_end_matches("/**"), [plan.pruned_units(), plan.orphans].concat());
        return Err(Failure::new(format!(
            "a folder called \"{name}\" has applied {}, which this one lacks; if it is another folder, give it \
             its own name with --name NAME, or else pass --name {}",
            abridged_list(others.iter().map(UnitName::as_str)),
            shell_word(name)
        )));
    }
    if plan.changes().next().is_none() {
        return Ok((plan, view));
    }
    let mut companions = Vec::new();
    for (step, file) in plan.changes().filter_map(|step| Some((step, folder.files.get(&step.unit)?))) {
        let record = &file.parsed.record;
        let mut needed = record.service_template.iter().chain(&record.options.job.service);
        if needed.any(|service| !folder.files.contains_key(service)) {
            companions.extend(find_companion(client, &file.path, &step.change(folder)).await?);
        }
    }
    let changed = plan.changes().filter(|step| step.hash != step.stored_hash).map(|step| step.change(folder));
    let texts = changed.chain(companions.clone()).filter_map(|it| Some((it.unit, it.file?.text)));
    verify_unit_texts(&texts.collect::<Vec<_>>(), print_warning).await?;
    check_folder_plan(client, &mut plan, folder, &mut view, companions, change::caller(args.how.force))
        .await?;
    Ok((plan, view))
}

fn default_folder_name(directory: &Path) -> Result<String, Failure> {
    // Resolve only paths such as `.` and `..`. A symlink such as `current` must keep its own name.
    let path = if directory.file_name().is_some() { directory.into() } else { directory.canonicalize()? };
    let name = path.file_name().ok_or_else(|| Failure::usage("the folder has no name; use --name"))?;
    Ok(name.to_string_lossy().into_owned())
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
    for question in plan.questions.iter().filter(|_| is_dry_run) {
        outln!("will ask: {question}");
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
