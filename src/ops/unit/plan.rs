//! A set of unit changes that has passed all rules and can be previewed or applied.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;

use muster_base::ids::UnitName;
use muster_base::util::concurrent::run_concurrently;
use muster_client::Client;
use muster_model::records::budget::BudgetSlot;
use muster_model::records::unit::DesiredUnitState;
use muster_schedule::disruption::{budget_slots_for_stop, check_slots, reserve_slots};

use super::admission::{ChangeOrigin, admit, admit_file};
use super::change::{ChangeRequest, UnitEffect, WriteContext};
use super::consequences::Consequences;
use super::pinning::SecretPinner;
use super::records::UnitRecords;
use super::restart::{choose_restarts_in_steps, keep_replicas_in_template};
use super::write::UnitWriter;
use crate::OpsError;
use crate::adoption::require_not_adopted;
use crate::budget::{check_global_stops, check_interruption};
use crate::conditions::describe_waits;

#[derive(Debug, Default)]
pub struct Plan {
    /// The accepted changes, in the caller's order.
    pub effects: Vec<UnitEffect>,
    /// Changes that were refused for a reason of their own. The others can still be applied.
    pub refusals: Vec<(UnitName, OpsError)>,
    /// All warnings, including those that `consequences` produces.
    pub warnings: Vec<String>,
    pub consequences: Consequences,
    /// One for each loss of data or service that the user has not named. The warnings explain them.
    pub questions: Vec<String>,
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
            let mut questions = Vec::new();
            let mut warnings =
                keep_replicas_in_template(client, &records, &mut changes, &mut questions).await?;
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
            warnings.extend(admit(client, &records, &effects, &mut questions).await?);
            let consequences = Consequences::read(client, &effects, &caller).await?;
            warnings.extend(consequences.warnings());
            questions.extend(consequences.questions());
            Ok(Self { effects, refusals, warnings, consequences, questions, records, caller })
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

    /// Returns the plan for some `changes` that lead to this one's effects, on the present records. The files get the newest
    /// secrets, and only the budgets are checked again.
    pub async fn part(&self, client: &Client, changes: &[ChangeRequest]) -> Result<Self, OpsError> {
        let units = Vec::from_iter(changes.iter().map(|it| it.unit.clone()));
        let (records, context) = (UnitRecords::read(client, &units).await?, WriteContext::default());
        let mut changes = changes.to_vec();
        pin_secrets(client, &records, &mut changes)
            .await?
            .into_iter()
            .try_for_each(|(_, error)| Err(error))?;
        let effects = changes.iter().map(|it| it.effect(&records, &context)).collect::<Result<_, _>>()?;
        let part = Self { effects, records, caller: self.caller.clone(), ..Self::default() };
        part.check_budgets(client).await.map(|_| part)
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

    /// Fails if the plan would exceed a budget now. Returns a warning if the budgets cannot be read.
    pub fn check_budgets<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Vec<String>, OpsError>> {
        Box::pin(async move {
            if self.caller.ignores_budgets {
                return Ok(Vec::new());
            }
            check_slots(client, &self.budget_slots()).await?;
            self.check_global_stops(client).await?;
            let mut interrupted = Vec::new();
            for effect in self.effects.iter().filter(|it| it.replaces_file() && !it.drops_replicas()) {
                let surplus = effect.surplus.iter().filter(|_| !effect.starts_rolling_update());
                interrupted.extend(effect.interrupted_copies().iter().chain(surplus).cloned());
            }
            Ok(Vec::from_iter(check_interruption(client, &interrupted).await?))
        })
    }

    pub(crate) async fn check_global_stops(&self, client: &Client) -> Result<(), OpsError> {
        let is_global = |effect: &&UnitEffect| {
            effect.was_started() && effect.before.iter().any(|record| record.options.global)
        };
        let globals = self.effects.iter().filter(is_global).filter(|_| !self.caller.ignores_budgets);
        let stopped =
            globals.flat_map(|effect| effect.stopped_copies().0.iter().chain(effect.interrupted_copies()));
        check_global_stops(client, &Vec::from_iter(stopped)).await
    }

    /// Records that the user has answered [`Self::questions`] with yes.
    pub fn confirm(&mut self) {
        self.caller.has_confirmed = true;
    }

    pub(crate) fn require_confirmed(&self) -> Result<(), OpsError> {
        match self.caller.has_confirmed || self.questions.is_empty() {
            true => Ok(()),
            false => Err(OpsError::Unconfirmed(self.questions.clone())),
        }
    }

    /// Reserves the budget slots and writes the records, unless a question is open. Returns each unit's outcome, refusals
    /// included.
    pub fn apply(self, client: &Client) -> BoxFuture<'_, Result<Vec<UnitOutcome>, OpsError>> {
        Box::pin(async move {
            self.require_confirmed()?;
            reserve_slots(client, &self.budget_slots()).await?;
            let writer = UnitWriter { client, records: &self.records, caller: &self.caller };
            let mut outcomes = writer.write(&self.effects).await?;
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
