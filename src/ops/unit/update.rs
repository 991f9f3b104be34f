//! Writes requests for updates in steps. The scheduler carries them out.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_cluster::{ClusterView, Scope, Snapshot};
use muster_model::options::UnitOptions;
use muster_model::records::unit::{DesiredUnitState, UnitJobType, UnitRecord, UnitVersion, UpdateRequest};
use muster_model::records::update::{UpdateProgress, stable_version};
use muster_model::{ASSIGNMENTS_DIR, PLACEMENTS_DIR, replicas};

use super::files::delete_unused_unit_files;
use super::records::{edit_record, require_record};
use crate::{OpsError, read_record};

/// Versions of a unit that its copies may be running, according to their placements and the update's progress.
#[derive(Debug, Default)]
pub(super) struct VersionsInUse {
    progress: Option<UpdateProgress>,
    /// Version IDs in the replicas' placement records. `None` represents placements without a version.
    placed: BTreeSet<Option<u64>>,
}

impl VersionsInUse {
    pub(crate) async fn read(
        client: &Client,
        unit: &UnitName,
        record: &UnitRecord,
    ) -> Result<Self, OpsError> {
        let directories: &[&str] =
            if record.options.global { &[PLACEMENTS_DIR, ASSIGNMENTS_DIR] } else { &[PLACEMENTS_DIR] };
        let snapshot = Snapshot::load(client, directories).await?;
        let is_copy = |it: &UnitName| it == unit || it.template().as_ref() == Some(unit);
        let placed = snapshot.placements.all_valid().filter(|(it, _)| is_copy(it)).map(|(_, it)| &it.version);
        let assigned = snapshot.assignments.of_unit(unit).filter_map(|(_, row)| Some(&row.valid()?.version));
        let placed = placed.chain(assigned).map(|version| version.as_ref().map(|it| it.id)).collect();
        Ok(Self { progress: snapshot.updates.valid(unit).cloned(), placed })
    }

    /// Returns whether the update to the current file of `record` has failed or is unfinished.
    pub(crate) fn is_unverified(&self, record: &UnitRecord) -> bool {
        record.update.as_deref().is_some_and(|it| stable_version(it, self.progress.as_ref()) != it.id)
    }

    /// Returns [`UpdateRequest::fallback`] for an update from `current` to the file `hash`.
    fn fallback(&self, current: &UnitRecord, hash: &str) -> u64 {
        let Some(request) = current.update.as_deref().filter(|_| self.is_unverified(current)) else {
            return 0;
        };
        let progress = self.progress.as_ref().filter(|progress| progress.target == request.id);
        let stable = stable_version(request, self.progress.as_ref());
        let earlier = current.history.iter().rev().skip(1);
        let is_rollback = request.rollback
            || earlier.filter(|revision| !revision.unverified).any(|it| it.hash == current.hash);
        let is_taken_back =
            request.previous.iter().any(|version| version.id == stable && version.hash == hash);
        match progress {
            Some(progress) if progress.phase.has_failed() => 0,
            _ if is_rollback && !is_taken_back => request.id,
            Some(_) => 0,
            None => request.fallback,
        }
    }

    /// Returns whether a replica may still run version `id`. This is the case if a placement uses the version. The
    /// placements may be stale, so it is also assumed for the stable version and for all versions from the update's
    /// target on.
    fn may_still_run_version(&self, request: &UpdateRequest, id: u64) -> bool {
        let progress = self.progress.as_ref().filter(|progress| request.has_version(progress.stable));
        let version_of = |placed: &Option<u64>| {
            placed.filter(|id| request.has_version(*id)).unwrap_or(request.oldest_version())
        };
        let is_placed = self.placed.iter().any(|placed| version_of(placed) == id);
        is_placed || progress.is_none_or(|it| id == it.stable || id >= it.target)
    }
}

/// Returns whether both files run as the same copies: as replicas, as their sidecars, on every machine, or as one unit
/// that is no job.
fn have_same_copies(one: &UnitOptions, other: &UnitOptions) -> bool {
    let kind = |it: &UnitOptions| {
        let is_sidecar = it.replicas.is_none() && it.machine_of.iter().any(UnitName::is_template);
        (it.replicas.is_some(), is_sidecar, it.global, it.job.is_scheduled())
    };
    kind(one) == kind(other)
}

/// Returns whether a change from the unit record `current` to `new` goes in steps. It does not if `new` has no policy, the unit
/// is not started, or its copies change in kind. All copies then get the new file at once.
pub fn is_updated_in_steps(unit: &UnitName, current: &UnitRecord, new: &UnitRecord) -> bool {
    new.options.update.is_some()
        && current.desired == DesiredUnitState::Launched
        && have_same_copies(&current.options, &new.options)
        && unit.is_template()
            == (new.options.replicas.is_some() || replicas::sidecar_target(unit, new).is_some())
}

pub(super) fn build_update_request(
    unit: &UnitName,
    current: &UnitRecord,
    new: &UnitRecord,
    in_use: &VersionsInUse,
) -> Option<Box<UpdateRequest>> {
    let policy = new.options.update.as_deref().filter(|_| is_updated_in_steps(unit, current, new))?.clone();
    let needed = |request: &UpdateRequest| {
        request
            .previous
            .iter()
            .filter(|version| in_use.may_still_run_version(request, version.id))
            .cloned()
            .collect()
    };
    let mut previous: Vec<UnitVersion> = current.update.as_deref().map(needed).unwrap_or_default();
    previous.push(UnitVersion {
        id: current.version_id().unwrap_or(current.generation),
        hash: current.hash.clone(),
        options: current.options.clone(),
        on_partition: current.on_partition,
        stop_seconds: current.stop_seconds,
        replicas_override: None,
    });
    for version in &mut previous {
        version.replicas_override = current.replicas_override.or(version.replicas_override);
    }
    let restart = current.update.as_ref().map_or(0, |it| it.restart);
    Some(Box::new(UpdateRequest {
        id: current.generation + 1,
        previous,
        policy,
        restart,
        fallback: in_use.fallback(current, &new.hash),
        ..UpdateRequest::default()
    }))
}

/// Applies `change` to the template's current update request if its id is `id`; a newer request is left unchanged.
/// Keeps the generation of the template's record, because a higher generation would make agents start the replicas.
async fn modify_update_request(
    client: &Client,
    template: &UnitName,
    id: u64,
    change: impl Fn(&mut UpdateRequest),
) -> Result<(), OpsError> {
    let change = |record: &mut UnitRecord| {
        record.update.as_deref_mut().filter(|request| request.id == id).into_iter().for_each(&change);
    };
    edit_record(client, template, change).await
}

/// Retries a template's failed rolling update. `failed` is the template's record as read after the failure. Does
/// nothing if another update has been requested since.
async fn retry_rolling_update(
    client: &Client,
    template: &UnitName,
    failed: &UnitRecord,
) -> Result<(), OpsError> {
    let in_use = VersionsInUse::read(client, template, failed).await?;
    let retry = |record: &mut UnitRecord| {
        if let Some(request) =
            build_update_request(template, record, record, &in_use).filter(|_| record.update == failed.update)
        {
            (record.generation, record.job_type) = (request.id, UnitJobType::Start);
            record.update = Some(request);
        }
    };
    edit_record(client, template, retry).await?;
    delete_unused_unit_files(client, failed.file_hashes_in_use().cloned().collect()).await
}

/// Removes the versions that the finished update `id` has replaced from the template's record, so that agents refuse
/// their files. The scheduler cannot do this: whatever it may write, any machine can forge.
pub async fn retire_replaced_versions(client: &Client, template: &UnitName, id: u64) -> Result<(), OpsError> {
    let request = read_record(client, template).await?.and_then(|stored| stored.record.update);
    let Some(request) = request.filter(|it| it.id == id && !it.previous.is_empty()) else { return Ok(()) };
    modify_update_request(client, template, id, |request| request.previous.clear()).await?;
    delete_unused_unit_files(client, request.previous.into_iter().map(|version| version.hash).collect()).await
}

pub async fn read_update_status(
    client: &Client,
    template: &UnitName,
) -> Result<Option<UpdateStatus>, OpsError> {
    Ok(UpdateStatus::latest(&ClusterView::load_scope(client, Scope::units([template])).await?, template))
}

/// Returns the record of a unit that is to be updated. Fails for a replica, which is updated with its template.
pub async fn require_updatable(client: &Client, unit: &UnitName) -> Result<UnitRecord, OpsError> {
    match require_record(client, unit).await {
        Err(OpsError::UnknownUnit(_)) => Err(OpsError::Refused(format!(
            "unit {unit} not found; run `muster unit start` for its first version"
        ))),
        record => record,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateCommand {
    Pause,
    Resume,
    Promote,
    Retry,
}

/// A checked change of a template's latest rolling update.
#[derive(Debug)]
pub struct UpdateChange {
    pub command: UpdateCommand,
    /// Status of the update before the change.
    pub status: UpdateStatus,
    record: UnitRecord,
}

impl UpdateChange {
    pub async fn pause(client: &Client, template: &UnitName) -> Result<Self, OpsError> {
        let record = require_updatable(client, template).await?;
        let status = read_update_status(client, template).await?;
        let status = status.filter(|it| {
            matches!(it.state, UpdateState::Running | UpdateState::Paused | UpdateState::Canary)
        });
        let status =
            status.ok_or_else(|| OpsError::Refused(format!("{template} has no update in progress")))?;
        Ok(Self { command: UpdateCommand::Pause, status, record })
    }

    /// Plans to continue a paused update, promote a canary, or retry a failed update.
    pub async fn resume(client: &Client, template: &UnitName) -> Result<Self, OpsError> {
        let record = require_updatable(client, template).await?;
        let status = read_update_status(client, template).await?.filter(|it| it.state != UpdateState::Done);
        let status =
            status.ok_or_else(|| OpsError::Refused(format!("{template} has no update to resume")))?;
        let command = match status.state {
            _ if !status.failure.is_empty() => UpdateCommand::Retry,
            UpdateState::Canary => UpdateCommand::Promote,
            _ => UpdateCommand::Resume,
        };
        if command == UpdateCommand::Retry && record.desired != DesiredUnitState::Launched {
            return Err(OpsError::refused(
                template,
                "the replicas are not started; run `muster unit start` first",
            ));
        }
        Ok(Self { command, status, record })
    }

    pub async fn apply(self, client: &Client) -> Result<(), OpsError> {
        let Self { command, status, record } = self;
        if command == UpdateCommand::Retry {
            return retry_rolling_update(client, &status.unit, &record).await;
        }
        let change = |request: &mut UpdateRequest| {
            request.paused = command == UpdateCommand::Pause;
            request.promoted |= command == UpdateCommand::Promote;
        };
        modify_update_request(client, &status.unit, status.id, change).await
    }
}

#[cfg(test)]
mod tests {
    use muster_model::records::update::UpdatePhase;

    use super::*;
    use crate::parse_unit;

    fn template() -> UnitName {
        "web@.service".parse().unwrap()
    }

    fn record(number: u64) -> UnitRecord {
        let text =
            format!("[Service]\nExecStart=/bin/web {number}\n[X-Muster]\nReplicas=2\nUpdate=rolling\n");
        let record = parse_unit(&template(), text).unwrap().record;
        UnitRecord { desired: DesiredUnitState::Launched, generation: number, ..record }
    }

    fn previous_ids(record: &UnitRecord) -> Vec<u64> {
        record.update.as_ref().unwrap().previous.iter().map(|version| version.id).collect()
    }

    #[test]
    fn an_earlier_version_is_kept_while_a_replica_may_need_it() {
        let replace = |current: &UnitRecord, in_use: &VersionsInUse| {
            let new = record(current.generation + 1);
            UnitRecord { update: build_update_request(&template(), current, &new, in_use), ..new }
        };
        let fifth = (1..5).fold(record(1), |current, _| replace(&current, &VersionsInUse::default()));
        assert_eq!(previous_ids(&fifth), [1, 2, 3, 4], "the scheduler has not begun");
        let (waiting_for, failure) = Default::default();
        let progress = UpdateProgress {
            blocked: false,
            accepted_clients: false,
            target: 5,
            stable: 2,
            phase: UpdatePhase::Running,
            surge: 0,
            waiting_for,
            failure,
            failed_copy: None,
            unproven: None,
            restart: None,
        };
        let in_use = VersionsInUse { progress: Some(progress), placed: [Some(4), Some(5)].into() };
        assert_eq!(previous_ids(&replace(&fifth, &in_use)), [2, 4, 5]);
    }

    #[test]
    fn an_instance_with_its_own_copy_of_a_replicated_file_is_not_updated_in_steps() {
        let instance = "web@a.service".parse().unwrap();
        assert_eq!(build_update_request(&instance, &record(1), &record(2), &VersionsInUse::default()), None);
    }

    #[test]
    fn stopped_replicas_get_the_new_file_at_once() {
        let stopped = UnitRecord { desired: DesiredUnitState::Loaded, ..record(1) };
        assert_eq!(build_update_request(&template(), &stopped, &record(2), &VersionsInUse::default()), None);
    }

    #[test]
    fn an_update_that_interrupts_a_rollback_reverts_to_the_file_of_that_rollback() {
        let (good, buggy, hotfix) = (record(1), record(2), record(4));
        let mut rollback = UnitRecord { generation: 3, ..good.clone() };
        rollback.update = build_update_request(&template(), &buggy, &rollback, &VersionsInUse::default());
        let revision = |(file, number): (&UnitRecord, u64)| {
            serde_json::from_value(serde_json::json!({"revision": number, "hash": file.hash})).unwrap()
        };
        rollback.history = [&good, &buggy, &good].into_iter().zip(1..).map(revision).collect();
        for (phase, next, stable) in
            [("running", &hotfix, 3), ("reverted", &hotfix, 2), ("running", &buggy, 2)]
        {
            let progress = serde_json::json!({"target": 3, "stable": 2, "phase": phase});
            let in_use =
                VersionsInUse { progress: serde_json::from_value(progress).ok(), ..Default::default() };
            let request = build_update_request(&template(), &rollback, next, &in_use).unwrap();
            assert_eq!(stable_version(&request, in_use.progress.as_ref()), stable, "{phase}");
        }
    }

    #[test]
    fn a_rollback_with_newer_secrets_is_reverted_to_as_well() {
        let (mut rollback, in_use) = (record(3), VersionsInUse::default());
        rollback.update = build_update_request(&template(), &record(2), &rollback, &in_use);
        assert_eq!(in_use.fallback(&rollback, &record(4).hash), 0);
        rollback.update.as_mut().unwrap().rollback = true;
        assert_eq!(in_use.fallback(&rollback, &record(4).hash), 3);
    }
}
