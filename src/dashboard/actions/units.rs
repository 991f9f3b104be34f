//! Actions on units.

use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_model::records::unit::UnitRecord;
use muster_model::unit_record_key;
use muster_model::unitfile::secret_versions::unpin;
use muster_ops::{
    self as ops, ChangeOrigin, ChangeRequest, Plan, Replaces, UnitCommand, UnitEffect, UpdateChange,
    UpdateCommand,
};

use super::{ActionContext, PreparedChange, Replacement};
use crate::error::ApiError;

pub(crate) async fn prepare_request(
    context: ActionContext<'_>,
    unit: UnitName,
    request: UnitCommand,
) -> Result<PreparedChange<'_>, ApiError> {
    context.account.require_write_access(&unit_record_key(&unit)).await?;
    prepare(context, ChangeRequest::new(unit, request), "").await
}

pub(crate) async fn prepare_update(
    context: ActionContext<'_>,
    unit: UnitName,
    text: String,
) -> Result<PreparedChange<'_>, ApiError> {
    context.account.require_write_access(&unit_record_key(&unit)).await?;
    let record = ops::require_record(context.client, &unit).await?;
    let replacement = replacement_of(context, &unit, &record, text.clone()).await?;
    let file = ops::parse_unit(&unit, text).map_err(ApiError::bad_request)?;
    let warnings =
        ops::verify_units(&[(unit.clone(), file.text.clone())]).await.map_err(ApiError::bad_request)?;
    let mut change =
        prepare(context, ChangeRequest::replacement(unit, file, &record.hash), "the new text").await?;
    change.warnings.extend(warnings);
    Ok(PreparedChange { replacement, ..change })
}

pub(crate) async fn prepare_rollback(
    context: ActionContext<'_>,
    unit: UnitName,
    to: Option<u64>,
) -> Result<PreparedChange<'_>, ApiError> {
    context.account.require_write_access(&unit_record_key(&unit)).await?;
    let record = ops::require_record(context.client, &unit).await?;
    let (mut change, number) = ops::rollback_change(context.client, &unit, to).await?;
    // The change may replace only the file that the dry run shows.
    change.replaces = Replaces::Seen(Some(record.hash.clone()));
    let text = ops::read_revision(context.client, &unit, &record, number).await?;
    let replacement = replacement_of(context, &unit, &record, text).await?;
    Ok(PreparedChange {
        replacement,
        ..prepare(context, change, &format!("that of revision {number}")).await?
    })
}

async fn replacement_of(
    context: ActionContext<'_>,
    unit: &UnitName,
    record: &UnitRecord,
    after: String,
) -> Result<Option<Replacement>, ApiError> {
    let before = unpin(&ops::read_stored_unit_file(context.client, unit, &record.hash).await?);
    Ok(Some(Replacement { before: Some(before), after }))
}

pub(crate) async fn prepare_run(
    context: ActionContext<'_>,
    unit: UnitName,
) -> Result<PreparedChange<'_>, ApiError> {
    context.account.require_write_access(&unit_record_key(&unit)).await?;
    prepare(context, ops::run_now_change(context.client, &unit).await?, "").await
}

pub(crate) async fn prepare_update_change(
    context: ActionContext<'_>,
    unit: UnitName,
    pauses: bool,
) -> Result<PreparedChange<'_>, ApiError> {
    context.account.require_write_access(&unit_record_key(&unit)).await?;
    let change = match pauses {
        true => UpdateChange::pause(context.client, &unit).await?,
        false => UpdateChange::resume(context.client, &unit).await?,
    };
    let target = change.status.revision.map(|number| format!(" to revision {number}")).unwrap_or_default();
    let line = match change.command {
        UpdateCommand::Pause => {
            format!("pause the update of {unit}{target}; updated replicas keep the new file")
        }
        UpdateCommand::Resume => format!("resume the update of {unit}{target}"),
        UpdateCommand::Promote => format!("promote the canary of {unit}: update the other replicas{target}"),
        UpdateCommand::Retry => format!("retry the failed update of {unit}{target}"),
    };
    Ok(PreparedChange::new(line, async move { Ok(change.apply(context.client).await.map(|()| Vec::new())?) }))
}

/// Plans and describes `change`. `source` says where its unit file comes from, if it has one.
async fn prepare<'a>(
    context: ActionContext<'a>,
    change: ChangeRequest,
    source: &str,
) -> Result<PreparedChange<'a>, ApiError> {
    let name = Some(context.account.name().unwrap_or("dashboard").into());
    // `handle_action` applies the change only once its questions are answered.
    let (client, caller) =
        (context.client, ChangeOrigin { name, has_confirmed: true, ..ChangeOrigin::default() });
    let plan = Plan::all_or_nothing(client, vec![change], caller).await?;
    let effect = &plan.effects[0];
    let Some(headline) = headline(effect, source) else { return Ok(PreparedChange::default()) };
    let warnings = [plan.check_budgets(client).await?, plan.warnings.clone()].concat();
    let view = ClusterView::load_all(client).await?;
    let (running, restarts_all) =
        (effect.describe_running_copies(&view), effect.restarts_several_copies(&view));
    let (notes, questions) = (plan.condition_notes(client).await?, plan.questions.clone());
    let (preview, plan) = context.dashboard.run_blocking(move || (plan.preview(&view, &notes), plan)).await?;
    let mut change =
        PreparedChange::new(headline, async move { Ok(plan.apply_one(client).await.map(|_| Vec::new())?) });
    change.questions = questions;
    change.lines.extend(running);
    change.warnings.extend(warnings);
    Ok(change.with_warning(restarts_all, "All copies restart at once.").with_preview(preview))
}

/// Returns the first line of the dry run, or `None` if nothing would change.
fn headline(effect: &UnitEffect, source: &str) -> Option<String> {
    let unit = &effect.change.unit;
    Some(match effect.change.request {
        UnitCommand::Submit => {
            let revision = ops::current_revision(effect.before.as_ref().filter(|_| effect.replaces_file())?);
            format!("replace the file of {unit}, revision {revision}, with {source}")
        }
        UnitCommand::Scale(count) => {
            let before = effect.replica_count_before().filter(|before| *before != count)?;
            format!("scale {unit} from {before} to {count} replicas")
        }
        request => format!("{} {unit}", request.words().0),
    })
}
