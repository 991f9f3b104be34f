//! Stores the changes of a plan: first the unit files, then the records in batches, and last deletes unused files.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::concurrent::run_concurrently;
use muster_client::{Client, ClientError, Swap, WriteOp};
use muster_cluster::expand_units;
use muster_model::RecordTime;
use muster_model::records::unit::{DesiredUnitState, UnitRecord};

use super::admission::ChangeOrigin;
use super::change::{ChangeRequest, UnitCommand, UnitEffect, WriteContext};
use super::files::{delete_unused_unit_files, ensure_unit_file, store_unit_file};
use super::history::{archive_unit_file, current_user_at_host, delete_dropped_revisions};
use super::records::{UnitRecords, unit_key};
use super::update::VersionsInUse;
use crate::conditions::dependency_depths;
use crate::{OpsError, ParsedUnit};

pub(super) struct UnitWriter<'a> {
    pub client: &'a Client,
    /// The records that the plan was made from. Each write is conditional on them.
    pub records: &'a UnitRecords,
    pub caller: &'a ChangeOrigin,
}

type Outcome = Result<UnitEffect, OpsError>;

fn swap_for(effect: &UnitEffect) -> Swap {
    match &effect.after {
        None => Swap::Delete,
        Some(_) if effect.before == effect.after => Swap::Keep,
        Some(record) => Swap::record(record),
    }
}

/// Returns the units and templates that form groups with each other after `effects`.
fn grouped_units(effects: &[UnitEffect]) -> BTreeSet<UnitName> {
    let records = effects.iter().filter_map(UnitEffect::new_record).filter(|_| effects.len() > 1);
    let mut units = records.map(|(unit, record)| (unit.clone(), record.clone())).collect_map();
    expand_units(&mut units, &BTreeMap::new(), &BTreeMap::new());
    let grouped = units.into_iter().filter(|(_, record)| record.options.group.is_some());
    grouped.flat_map(|(unit, _)| unit.template().into_iter().chain([unit])).collect()
}

impl UnitWriter<'_> {
    /// systemd starts a socket or timer only if its service is loaded, and refuses a socket whose service is already
    /// running. Such services are therefore loaded first and started last. The units of a group are loaded first too, so
    /// that none starts on a machine that the others cannot use.
    pub(crate) async fn write(&self, effects: &[UnitEffect]) -> Result<Vec<(UnitName, Outcome)>, OpsError> {
        let changes = effects.iter().map(|it| &it.change);
        let (submits, others): (Vec<_>, Vec<_>) = changes.partition(|it| it.request == UnitCommand::Submit);
        let (services, others): (Vec<_>, Vec<_>) = others
            .into_iter()
            .partition(|it| it.request == UnitCommand::Start && it.unit.suffix() == "service");
        let stems: BTreeSet<&str> = others.iter().map(|it| it.unit.stem()).collect();
        let is_activated = |it: &&UnitEffect| {
            let unit = &it.change.unit;
            !it.was_started() && stems.contains(unit.stem()) && services.iter().any(|it| it.unit == *unit)
        };
        let grouped = grouped_units(effects);
        let is_loaded_first = |it: &&UnitEffect| {
            let is_new = it.before.as_ref().is_none_or(|before| before.desired == DesiredUnitState::Inactive);
            is_activated(it)
                || is_new && it.change.request == UnitCommand::Start && grouped.contains(&it.change.unit)
        };
        let load = |it: &UnitEffect| ChangeRequest { request: UnitCommand::Load, ..it.change.clone() };
        let loads: Vec<ChangeRequest> = effects.iter().filter(is_loaded_first).map(load).collect();
        for (_, outcome) in self.write_batch(loads.iter().collect()).await {
            outcome?;
        }
        let mut outcomes = Vec::new();
        let depths =
            dependency_depths(&effects.iter().filter_map(UnitEffect::new_record).collect::<Vec<_>>());
        for mut batch in [submits, others, services] {
            batch.sort_by_key(|it| depths.get(&it.unit));
            let levels: Vec<_> = batch
                .chunk_by(|a, b| depths.get(&a.unit) == depths.get(&b.unit))
                .map(<[_]>::to_vec)
                .collect();
            for level in levels {
                // These units may depend on the one that has failed.
                match outcomes.iter().find(|(_, outcome): &&(UnitName, Outcome)| outcome.is_err()) {
                    None => outcomes.extend(self.write_batch(level).await),
                    Some((failed, _)) => {
                        let reason = format!("not changed, because the change of {failed} has failed");
                        let skip =
                            |it: &ChangeRequest| (it.unit.clone(), Err(OpsError::refused(&it.unit, &reason)));
                        outcomes.extend(level.into_iter().map(skip));
                    }
                }
            }
        }
        // The scheduler and other commands also end updates. Their files go when they drop out of the history.
        let dropped = |effect: &UnitEffect| {
            let in_use = |record: &Option<UnitRecord>| {
                BTreeSet::from_iter(record.iter().flat_map(UnitRecord::file_hashes_in_use).cloned())
            };
            let in_history = |record: &Option<UnitRecord>| {
                BTreeSet::from_iter(
                    record.iter().flat_map(|it| &it.history).map(|revision| revision.hash.clone()),
                )
            };
            let (before, after) = (&effect.before, &effect.after);
            // The write decides which earlier versions stay in use.
            let current = BTreeSet::from_iter(after.iter().map(|record| record.hash.clone()));
            &(&in_use(before) - &current) | &(&in_history(before) - &in_history(after))
        };
        let hashes = effects.iter().flat_map(dropped).collect();
        if let Err(error) = delete_unused_unit_files(self.client, hashes).await {
            outcomes.splice(0..0, effects.first().map(|it| (it.change.unit.clone(), Err(error))));
        }
        Ok(outcomes)
    }

    async fn write_batch(&self, changes: Vec<&ChangeRequest>) -> Vec<(UnitName, Outcome)> {
        let preparations = changes.iter().map(|change| self.store_files(change)).collect();
        let prepared = run_concurrently(preparations).await;
        let write_of = |effect: &UnitEffect| {
            let index = self.records.file(&effect.change.unit).map(|file| file.modified_index);
            swap_for(effect).conditional(unit_key(&effect.change.unit).path(), index)
        };
        let writes: Vec<WriteOp> =
            prepared.iter().flatten().filter_map(|(effect, _)| write_of(effect)).collect();
        let mut replies = self.client.write_all(&writes).await.into_iter();
        let mut completions = Vec::new();
        for prepared in prepared {
            let reply =
                prepared.as_ref().ok().and_then(|(effect, _)| write_of(effect)).and_then(|_| replies.next());
            completions.push(self.complete(prepared, reply.and_then(Result::err)));
        }
        let outcomes = run_concurrently(completions).await;
        changes.iter().map(|it| it.unit.clone()).zip(outcomes).collect()
    }

    /// Stores the unit files that the new record refers to, and computes that record.
    async fn store_files(&self, change: &ChangeRequest) -> Result<(UnitEffect, WriteContext), OpsError> {
        let (client, unit, mut context) = (self.client, &change.unit, WriteContext::default());
        let planned = change.effect(self.records, &context)?;
        let Some(file) = stored_file(&planned) else { return Ok((planned, context)) };
        context.first_generation = store_unit_file(client, &file.text).await?;
        if let Some(before) = planned.before.as_ref().filter(|_| planned.replaces_file()) {
            archive_unit_file(client, unit, &before.hash).await?;
            // Archive the new file too: a concurrent client that read the old record may overwrite this change without
            // archiving the new file.
            archive_unit_file(client, unit, &file.record.hash).await?;
            if before.update.is_some() {
                context.versions_in_use = VersionsInUse::read(client, unit, before).await?;
            }
        }
        context.author = self.caller.name.clone().unwrap_or_else(current_user_at_host);
        context.now = Some(RecordTime::new(wall_time()));
        Ok((change.effect(self.records, &context)?, context))
    }

    /// Repeats a write that ended with `error` if that is safe, and then updates the unit's files.
    async fn complete(
        &self,
        prepared: Result<(UnitEffect, WriteContext), OpsError>,
        error: Option<ClientError>,
    ) -> Outcome {
        let (planned, context) = prepared?;
        let effect = match error {
            None => planned,
            Some(ClientError::UnknownOutcome { .. }) => {
                self.retry(&planned, &context, vec![(swap_for(&planned), planned.clone())]).await?
            }
            Some(error) if error.is_conflict() => self.retry(&planned, &context, Vec::new()).await?,
            Some(error) => return Err(error.into()),
        };
        if let Some(file) = stored_file(&effect) {
            ensure_unit_file(self.client, &file.text).await?;
        }
        delete_dropped_revisions(
            self.client,
            &effect.change.unit,
            effect.before.as_ref(),
            effect.after.as_ref(),
        )
        .await?;
        Ok(effect)
    }

    /// Makes the change on the current record, unless it would now stop copies that have no budget slot.
    async fn retry(
        &self,
        planned: &UnitEffect,
        context: &WriteContext,
        maybe_written: Vec<(Swap, UnitEffect)>,
    ) -> Outcome {
        let (unit, mut records) = (&planned.change.unit, self.records.clone());
        let mut decide = |current| {
            records.set(unit, current);
            let effect = planned.change.effect(&records, context)?;
            let stops_more = effect.stopped_copies().0.len() > planned.stopped_copies().0.len();
            if stops_more && !self.caller.ignores_budgets
                || effect.new_file().is_some() && context.now.is_none()
            {
                return Err(OpsError::Stale(unit.to_string()));
            }
            Ok((swap_for(&effect), effect))
        };
        let key = unit_key(unit);
        self.client
            .resume_compare_and_swap(key.path(), maybe_written, |it| std::future::ready(decide(it)))
            .await
    }
}

/// Returns the change's unit file if the new record refers to it. Storing an unchanged file restores a lost one.
fn stored_file(effect: &UnitEffect) -> Option<&ParsedUnit> {
    effect
        .change
        .file
        .as_ref()
        .filter(|file| effect.after.as_ref().is_some_and(|it| it.hash == file.record.hash))
}
