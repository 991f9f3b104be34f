//! Actions on units.

use super::{ActionContext, PreparedChange};
use crate::client::Client;
use crate::dashboard::details::read_revision;
use crate::dashboard::error::ApiError;
use crate::ids::UnitName;
use crate::model::options::MAX_REPLICAS;
use crate::model::records::unit::{DesiredUnitState, UnitJobType, UnitRecord};
use crate::model::unitfile::lint;
use crate::model::{replicas, unit_record_key};
use crate::ops::{self, ParsedUnit};
use crate::schedule::{ClusterState, budget};
use crate::status::ClusterView;
use crate::status::preview::{apply_scale, apply_unit_records, surplus_replicas};
use crate::status::update_status::rollback_revision;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum UnitCommand {
    Start,
    Stop,
    Restart,
}

impl UnitCommand {
    fn apply(self, record: &mut UnitRecord) {
        match self {
            Self::Start => record.desired = DesiredUnitState::Launched,
            Self::Stop => record.desired = record.desired.min(DesiredUnitState::Loaded),
            Self::Restart => {
                (record.desired, record.job_type) = (DesiredUnitState::Launched, UnitJobType::Restart)
            }
        }
    }
}

async fn authorize_write_and_read_record(
    context: ActionContext<'_>,
    unit: &UnitName,
) -> Result<UnitRecord, ApiError> {
    context.account.require_write_access(&unit_record_key(unit)).await?;
    Ok(ops::require_record(context.client, unit).await?)
}

/// Returns the names of the replicas if `unit` is a template with `Replicas=`, and otherwise just `unit`.
fn replicas_or_self(unit: &UnitName, record: &UnitRecord) -> Vec<UnitName> {
    match replicas::count(unit, record) {
        Some(count) => replicas::instance_names(unit, count).collect(),
        None => vec![unit.clone()],
    }
}

/// Returns a preview line `UNIT: EFFECT on MACHINE` for each machine on which one of `units` is running. An example of
/// `effect` is "stopped".
fn describe_effect_on_running_units(view: &ClusterView, units: &[UnitName], effect: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for unit in units {
        let running =
            view.states.get(unit).into_iter().flatten().filter(|(_, state)| !state.active.is_stopped());
        lines.extend(running.map(|(id, _)| format!("{unit}: {effect} on {}", view.machine_name(id))));
    }
    lines
}

/// Returns a closure that replaces the record of `unit` with `next` in a simulated cluster state. If `unit` is a
/// template, the closure also regenerates its replicas from the new record.
fn simulate_record_change(
    view: &ClusterView,
    unit: UnitName,
    next: UnitRecord,
) -> impl FnOnce(&mut ClusterState) + Send + use<> {
    let count = view.units.get(&unit).and_then(|record| replicas::count(&unit, record));
    let derived = surplus_replicas(view, &unit, count.unwrap_or_default(), 0);
    move |cluster| {
        for replica in &derived {
            cluster.units.remove(replica);
        }
        apply_unit_records(cluster, [(unit, next)]);
    }
}

async fn reserve_slots(client: &Client, units: &[UnitName], reason: &str) -> Result<(), ApiError> {
    let slots = budget::budget_slots_for_stop(units, reason);
    Ok(budget::reserve_slots(client, &slots).await?)
}

/// Fails if a disruption budget would not allow stopping `units` now.
async fn check_budgets(client: &Client, units: &[UnitName]) -> Result<(), ApiError> {
    let slots = budget::budget_slots_for_stop(units, "dry run");
    Ok(budget::check_slots(client, &slots).await?)
}

pub async fn prepare_state_change(
    context: ActionContext<'_>,
    unit: UnitName,
    request: UnitCommand,
) -> Result<PreparedChange<'_>, ApiError> {
    let (client, mut record) = (context.client, authorize_write_and_read_record(context, &unit).await?);
    let view = ClusterView::load_units(client).await?;
    if request != UnitCommand::Stop {
        if unit.is_template() && replicas::count(&unit, &record).is_none() {
            return Err(ApiError::conflict(format!(
                "{unit} is a template without Replicas=; start one of its instances"
            )));
        }
        view.name_conflict(&unit).map_or(Ok(()), |conflict| Err(ApiError::conflict(conflict)))?;
    }
    let units = replicas_or_self(&unit, &record);
    let (verb, effect) = match request {
        UnitCommand::Start => ("start", None),
        UnitCommand::Stop => ("stop", Some("stopped")),
        UnitCommand::Restart => ("restart", Some("restarted")),
    };
    let running =
        effect.map(|effect| describe_effect_on_running_units(&view, &units, effect)).unwrap_or_default();
    if effect.is_some() {
        check_budgets(client, &units).await?;
    }
    let name = unit.clone();
    let mut change = PreparedChange::new(format!("{verb} {unit}"), async move {
        if let Some(effect) = effect {
            reserve_slots(client, &units, &format!("{effect} by hand")).await?;
        }
        ops::update_unit_record(client, &name, move |record| request.apply(record)).await?;
        Ok(Vec::new())
    });
    change.lines.extend(running);
    request.apply(&mut record);
    record.generation += 1;
    change.with_placement_preview(context, simulate_record_change(&view, unit, record)).await
}

pub async fn prepare_scale(
    context: ActionContext<'_>,
    template: UnitName,
    count: u32,
) -> Result<PreparedChange<'_>, ApiError> {
    if count > MAX_REPLICAS {
        return Err(ApiError::bad_request(format!("a template can have at most {MAX_REPLICAS} replicas")));
    }
    let (client, record) = (context.client, authorize_write_and_read_record(context, &template).await?);
    let before = replicas::count(&template, &record).ok_or_else(|| {
        ApiError::conflict(format!("{template} is not a template with Replicas= in [X-Muster]"))
    })?;
    if before == count {
        return Ok(PreparedChange::default());
    }
    let surplus = surplus_replicas(&ClusterView::load_units(client).await?, &template, before, count);
    let stopped = if record.desired == DesiredUnitState::Launched { surplus.clone() } else { Vec::new() };
    check_budgets(client, &stopped).await?;
    let name = template.clone();
    let change =
        PreparedChange::new(format!("scale {template} from {before} to {count} replicas"), async move {
            reserve_slots(client, &stopped, "scaled by hand").await?;
            ops::set_replica_count(client, &name, count).await?;
            Ok(Vec::new())
        });
    change
        .with_placement_preview(context, move |cluster| apply_scale(cluster, &template, count, &surplus))
        .await
}

pub async fn prepare_update(
    context: ActionContext<'_>,
    unit: UnitName,
    text: String,
) -> Result<PreparedChange<'_>, ApiError> {
    let record = authorize_write_and_read_record(context, &unit).await?;
    lint::check_unit_file(&text).map_err(|error| ApiError::bad_request(format!("{unit}: {error}")))?;
    let text = ops::parse_unit(&unit, text).map_err(ApiError::bad_request)?;
    prepare_file_replacement(context, unit, record, text, "the new text".into()).await
}

pub async fn prepare_rollback(
    context: ActionContext<'_>,
    unit: UnitName,
    to: Option<u64>,
) -> Result<PreparedChange<'_>, ApiError> {
    let record = authorize_write_and_read_record(context, &unit).await?;
    let number = match to {
        Some(number) => number,
        None => {
            rollback_revision(&ClusterView::load(context.client).await?, &unit, current_revision(&record))
        }
    };
    if to.is_none() && number == 0 {
        return Err(ApiError::conflict(format!("{unit} has no earlier revision")));
    }
    let text = ops::parse_unit_for_rollback(
        &unit,
        &record,
        read_revision(context.client, &unit, &record, number).await?,
    )?;
    prepare_file_replacement(context, unit, record, text, format!("that of revision {number}")).await
}

fn current_revision(record: &UnitRecord) -> u64 {
    ops::revisions(record).last().map_or(1, |current| current.revision)
}

async fn prepare_file_replacement(
    context: ActionContext<'_>,
    unit: UnitName,
    record: UnitRecord,
    text: ParsedUnit,
    source: String,
) -> Result<PreparedChange<'_>, ApiError> {
    if text.record.hash == record.hash {
        return Ok(PreparedChange::default());
    }
    let (client, options) = (context.client, text.record.options.clone());
    let units = replicas_or_self(&unit, &record);
    let loses_replicas = replicas::count(&unit, &record).is_some() && options.replicas.is_none();
    let is_stepwise = options.update.is_some() && options.replicas.is_some();
    let effect = match (loses_replicas, is_stepwise) {
        (true, _) => "removed",
        (false, true) => "updated in its turn",
        (false, false) => "restarted",
    };
    let view = ClusterView::load_units(client).await?;
    let running = describe_effect_on_running_units(&view, &units, effect);
    if loses_replicas {
        check_budgets(client, &units).await?;
    }
    let line = format!("replace the file of {unit}, revision {}, with {source}", current_revision(&record));
    let replicas_override = record.replicas_override.filter(|_| record.options.replicas == options.replicas);
    let next = UnitRecord {
        desired: record.desired,
        generation: record.generation + 1,
        replicas_override,
        ..text.record.clone()
    };
    let (name, author) = (unit.clone(), context.account.name().unwrap_or("dashboard"));
    let mut change = PreparedChange::new(line, async move {
        if loses_replicas {
            reserve_slots(client, &units, "Replicas= was removed from its template").await?;
        }
        ops::replace_unit_file_with_author(client, &name, &text, author, |_| {}).await?;
        Ok(Vec::new())
    });
    let restarts_all = running.len() > 1 && !is_stepwise && !loses_replicas;
    change.lines.extend(running);
    let change = change.with_warning(
        restarts_all,
        "All copies restart at once. Replicas with Update=rolling restart in steps.",
    );
    change.with_placement_preview(context, simulate_record_change(&view, unit, next)).await
}
