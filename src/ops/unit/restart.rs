//! Chooses the restarts that go in steps.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_model::options::update_policy::UpdateStrategy;
use muster_model::records::budget::Budget;
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::replicas;
use muster_schedule::budget::read_budgets;

use super::change::{ChangeRequest, UnitCommand};
use super::records::UnitRecords;
use crate::OpsError;
use crate::machine::outdated_agent;

/// Turns the restart of a started unit with several copies into one in steps, if the unit has `Update=rolling`,
/// `Update=canary` or a budget. Returns warnings.
pub(super) async fn choose_restarts_in_steps(
    client: &Client,
    records: &UnitRecords,
    changes: &mut [ChangeRequest],
) -> Result<Vec<String>, OpsError> {
    let mut warnings = Vec::new();
    for change in changes.iter_mut().filter(|it| it.request == UnitCommand::Restart && it.file.is_none()) {
        // The check of the change reports a missing or invalid record.
        let Ok(Some(record)) = records.get(&change.unit) else { continue };
        let copies = replicas::copies(&change.unit, Some(&record), |it| records.contains(it));
        if record.desired != DesiredUnitState::Launched || !record.options.global && copies.len() < 2 {
            continue;
        }
        let budgets = if record.options.global { Vec::new() } else { read_budgets(client).await? };
        if !restarts_in_steps(&record, &copies, &budgets) {
            continue;
        }
        match outdated_agent(client).await? {
            None => change.request = UnitCommand::RestartInSteps,
            Some(hostname) => warnings.push(format!(
                "{}: the agent on {hostname} is from a release that cannot restart in steps, so all copies restart at once",
                change.unit
            )),
        }
    }
    Ok(warnings)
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
