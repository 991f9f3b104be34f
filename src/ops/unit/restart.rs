//! Adapts starts and restarts to units with several copies: a restart may go in steps, and a replica stays in its template.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_model::options::update_policy::UpdateStrategy;
use muster_model::records::budget::Budget;
use muster_model::records::unit::{DesiredUnitState, PlacementRecord, UnitRecord, UnitState};
use muster_model::{self as model, Key};
use muster_schedule::disruption::read_budgets;

use super::change::{ChangeRequest, Replaces, UnitCommand};
use super::records::UnitRecords;
use crate::OpsError;

/// Turns the restart of a started unit with several copies into one in steps, unless the unit has `Update=replace` and
/// no budget.
pub(super) async fn choose_restarts_in_steps(
    client: &Client,
    records: &UnitRecords,
    changes: &mut [ChangeRequest],
) -> Result<(), OpsError> {
    for change in changes.iter_mut().filter(|it| it.request == UnitCommand::Restart && it.file.is_none()) {
        // The check of the change reports a missing or invalid record.
        let Ok(Some(record)) = records.get(&change.unit) else { continue };
        let copies = records.copies(&change.unit, Some(&record));
        if record.desired != DesiredUnitState::Launched || !record.options.global && copies.len() < 2 {
            continue;
        }
        let budgets = match read_budgets(client).await {
            // Budgets never refuse an operator's restart of a global unit, so the user need not be able to read them.
            Err(_) if record.options.global => Vec::new(),
            budgets => budgets?,
        };
        if restarts_in_steps(&record, &copies, &budgets) {
            change.request = UnitCommand::RestartInSteps;
        }
    }
    Ok(())
}

/// Turns the start of a replica into a request that changes nothing, unless it needs a record of its own: for another file, or
/// because it is down. Returns warnings about those that leave their template, and adds to `questions` if the user has given
/// no other file.
pub(super) async fn keep_replicas_in_template(
    client: &Client,
    records: &UnitRecords,
    changes: &mut [ChangeRequest],
    questions: &mut Vec<String>,
) -> Result<Vec<String>, OpsError> {
    let mut warnings = Vec::new();
    for change in changes.iter_mut().filter(|change| change.request == UnitCommand::Start) {
        let unit = &change.unit;
        let is_replica = !records.contains(unit) && records.replica_refusal(unit).is_some();
        let Some(template) = unit.template().filter(|_| is_replica) else { continue };
        let Some(record) = records.get(&template)? else { continue };
        let has_same_file = change.file.as_ref().is_none_or(|file| file.record.hash == record.hash);
        if has_same_file && record.desired == DesiredUnitState::Launched && !is_down(client, unit).await? {
            *change = ChangeRequest {
                replaces: Replaces::Nothing,
                ..ChangeRequest::new(unit.clone(), UnitCommand::StartReplica)
            };
        } else {
            questions.extend(has_same_file.then(|| format!("Exempt {unit} from the updates of {template}?")));
            warnings.push(format!(
                "{unit} leaves its template, so updates of {template} skip it; `muster unit destroy {unit}` makes it a \
                 replica again"
            ));
        }
    }
    Ok(warnings)
}

/// Returns whether the machine of a placed unit reports that it has failed or ended.
async fn is_down(client: &Client, unit: &UnitName) -> Result<bool, OpsError> {
    let placement = client.read_record(&Key::<PlacementRecord>::new(model::placement_key(unit))).await?;
    let Some(placement) = placement.map(|stored| stored.record).filter(|placement| !placement.is_waiting())
    else {
        return Ok(false);
    };
    let Some(id) = &placement.machine else { return Ok(false) };
    let state = client.read_record(&Key::<UnitState>::new(model::unit_state_key(id, unit))).await?;
    Ok(state.is_some_and(|stored| {
        let state = stored.record;
        state.generation >= placement.generation && (state.active.is_failed() || state.active.is_inactive())
    }))
}

fn restarts_in_steps(record: &UnitRecord, copies: &[UnitName], budgets: &[(String, Budget)]) -> bool {
    let covers_a_copy = |(name, budget): &&(String, Budget)| {
        let patterns = budget.unit_patterns();
        record.options.budgets.contains(name) || copies.iter().any(|it| patterns.matches(it))
    };
    let limits =
        budgets.iter().filter(covers_a_copy).map(|(_, it)| it.max_unavailable.to_count(copies.len()));
    match limits.min() {
        // A limit of 0 suspends all disruptions on purpose, so the restart is refused and does not wait for ever.
        Some(limit) => limit > 0,
        None => record.options.update.as_ref().is_some_and(|it| it.strategy != UpdateStrategy::Replace),
    }
}
