//! A set of unit changes that has passed all rules and can be previewed or applied.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;

use muster_base::ids::UnitName;
use muster_base::util::concurrent::run_concurrently;
use muster_client::Client;
use muster_model::records::budget::BudgetSlot;
use muster_model::records::unit::DesiredUnitState;
use muster_schedule::budget::{budget_slots_for_stop, check_slots, reserve_slots};

use super::admission::{ChangeOrigin, admit, admit_file};
use super::change::{ChangeRequest, UnitEffect, WriteContext};
use super::consequences::Consequences;
use super::pinning::SecretPinner;
use super::records::UnitRecords;
use super::restart::{choose_restarts_in_steps, keep_replicas_in_template};
use super::write::UnitWriter;
use crate::adoption::require_not_adopted;
use crate::budget::{global_stop_warnings, interruption_warning};
use crate::conditions::describe_waits;
use crate::{OpsError, left_behind};

#[derive(Debug)]
pub struct Plan {
    /// The accepted changes, in the caller's order.
    pub effects: Vec<UnitEffect>,
    /// Changes that were refused for a reason of their own. The others can still be applied.
    pub refusals: Vec<(UnitName, OpsError)>,
    /// All warnings, including those that `consequences` produces.
    pub warnings: Vec<String>,
    pub consequences: Consequences,
    records: UnitRecords,
    caller: ChangeOrigin,
}

type UnitOutcome = (UnitName, Result<UnitEffect, OpsError>);

impl Plan {
    /// Checks `changes`, of which only the first for each unit counts. Writes nothing.
    pub fn new(
        client: &Client,
        mut changes: Vec<ChangeRequest>,
        caller: ChangeOrigin,
    ) -> BoxFuture<'_, Result<Self, OpsError>> {
        Box::pin(async move {
            changes.iter().try_for_each(ChangeRequest::check_usage)?;
            let mut units = BTreeSet::new();
            changes.retain(|change| units.insert(change.unit.clone()));
            let mut units = Vec::from_iter(units);
            let records = UnitRecords::read(client, &units).await?;
            units.retain(|unit| !records.contains(unit));
            require_not_adopted(client, &units).await?;
            let mut warnings = keep_replicas_in_template(client, &records, &mut changes).await?;
            let mut refusals = pin_secrets(client, &records, &mut changes).await?;
            if !caller.ignores_budgets {
                choose_restarts_in_steps(client, &records, &mut changes).await?;
            }
            let checks =
                changes.iter().map(|change| check_change(client, &records, change, &caller)).collect();
            let mut effects = Vec::new();
            for (outcome, change) in run_concurrently(checks).await.into_iter().zip(&changes) {
                match outcome {
                    Ok(effect) => effects.push(effect),
                    Err(error) if error.is_usage() => return Err(error),
                    Err(error) => refusals.push((change.unit.clone(), error)),
                }
            }
            warnings.extend(admit(client, &records, &effects).await?);
            let consequences = Consequences::read(client, &effects, &caller.retired).await?;
            warnings.extend(consequences.warnings());
            Ok(Self { effects, refusals, warnings, consequences, records, caller })
        })
    }

    /// Like [`Self::new`], but fails if any change is refused.
    pub async fn all_or_nothing(
        client: &Client,
        changes: Vec<ChangeRequest>,
        caller: ChangeOrigin,
    ) -> Result<Self, OpsError> {
        let mut plan = Self::new(client, changes, caller).await?;
        match plan.refusals.len() {
            0 => Ok(plan),
            2.. if plan.refusals.iter().all(|(_, error)| matches!(error, OpsError::Refused(_))) => {
                let reasons = plan.refusals.iter().map(|(_, error)| error.to_string());
                Err(OpsError::Refused(Vec::from_iter(reasons).join("\n")))
            }
            _ => Err(plan.refusals.remove(0).1),
        }
    }

    /// Returns a note for each started unit that would wait for a condition.
    pub async fn condition_notes(&self, client: &Client) -> Result<Vec<(UnitName, String)>, OpsError> {
        let mut started: Vec<_> = self.effects.iter().filter_map(UnitEffect::new_record).collect();
        started.retain(|(_, record)| record.desired == DesiredUnitState::Launched);
        Ok(describe_waits(client, &started).await?)
    }

    /// Returns the slots that [`Self::apply`] reserves in the disruption budgets.
    pub fn budget_slots(&self) -> Vec<BudgetSlot> {
        let stops =
            self.effects.iter().filter(|_| !self.caller.ignores_budgets).map(UnitEffect::stopped_copies);
        stops.flat_map(|(units, reason)| budget_slots_for_stop(units, &reason)).collect()
    }

    /// Fails if the budgets would refuse the plan now. Otherwise returns warnings about what its new unit files take
    /// down, which budgets do not prevent.
    pub fn check_budgets<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Vec<String>, OpsError>> {
        Box::pin(async move {
            check_slots(client, &self.budget_slots()).await?;
            let (mut warnings, mut interrupted) = (Vec::new(), Vec::new());
            for effect in self.effects.iter().filter(|it| it.replaces_file()) {
                if effect.drops_replicas() {
                    let (unit, count) = (&effect.change.unit, effect.surplus.len());
                    warnings.push(format!(
                        "{unit} no longer has Replicas=, which removes its {count} replica(s)"
                    ));
                } else if !self.caller.ignores_budgets {
                    let surplus = effect.surplus.iter().filter(|_| !effect.starts_rolling_update());
                    interrupted.extend(effect.interrupted_copies().iter().chain(surplus).cloned());
                }
            }
            warnings.extend(interruption_warning(client, &interrupted).await?);
            let is_global = |effect: &&UnitEffect| {
                effect.was_started() && effect.before.iter().any(|record| record.options.global)
            };
            let globals = self.effects.iter().filter(is_global).filter(|_| !self.caller.ignores_budgets);
            let stopped = globals
                .flat_map(|effect| effect.stopped_copies().0.iter().chain(effect.interrupted_copies()));
            warnings.extend(global_stop_warnings(client, &Vec::from_iter(stopped)).await?);
            Ok(warnings)
        })
    }

    /// Reserves the budget slots and writes the records. Returns each unit's outcome, refusals included.
    pub fn apply(self, client: &Client) -> BoxFuture<'_, Result<Vec<UnitOutcome>, OpsError>> {
        Box::pin(async move {
            reserve_slots(client, &self.budget_slots()).await?;
            let writer = UnitWriter { client, records: &self.records, caller: &self.caller };
            let mut outcomes = writer.write(&self.effects).await?;
            for (unit, machine) in &self.consequences.lost_homes {
                let is_owner = |other: &UnitName| other == unit || Some(other) == unit.template().as_ref();
                if outcomes.iter().any(|(other, outcome)| is_owner(other) && outcome.is_ok()) {
                    left_behind::forget(client, unit, machine).await?;
                }
            }
            outcomes.extend(self.refusals.into_iter().map(|(unit, refusal)| (unit, Err(refusal))));
            Ok(outcomes)
        })
    }

    /// Applies a plan that has one change.
    pub async fn apply_one(self, client: &Client) -> Result<UnitEffect, OpsError> {
        self.apply(client).await?.into_iter().next().expect("the plan has a change").1
    }
}

/// Removes the changes whose secrets cannot be pinned, and returns their refusals.
async fn pin_secrets(
    client: &Client,
    records: &UnitRecords,
    changes: &mut Vec<ChangeRequest>,
) -> Result<Vec<(UnitName, OpsError)>, OpsError> {
    let (mut pinner, mut refusals) = (SecretPinner::new(client), Vec::new());
    for ChangeRequest { unit, file, .. } in changes.iter_mut() {
        let Some(file) = file else { continue };
        // The check of the change reports an invalid record.
        match pinner.pin(unit, file, records.get(unit).ok().flatten().as_ref()).await {
            Ok(()) => {}
            Err(error @ OpsError::Store(_)) => return Err(error),
            Err(error) => refusals.push((unit.clone(), error)),
        }
    }
    changes.retain(|change| refusals.iter().all(|(unit, _)| *unit != change.unit));
    Ok(refusals)
}

async fn check_change(
    client: &Client,
    records: &UnitRecords,
    change: &ChangeRequest,
    caller: &ChangeOrigin,
) -> Result<UnitEffect, OpsError> {
    let effect = change.effect(records, &WriteContext { first_generation: 1, ..WriteContext::default() })?;
    if let Some(file) = effect.new_file() {
        admit_file(client, &change.unit, file, caller).await?;
    }
    Ok(effect)
}
