//! Writes requests for rolling updates of a template's replicas. The scheduler carries them out.

use std::collections::BTreeSet;

use super::files::delete_unused_unit_files;
use super::records::edit_record;
use crate::client::Client;
use crate::cluster::Snapshot;
use crate::ids::UnitName;
use crate::model::PLACEMENTS_DIR;
use crate::model::records::unit::{DesiredUnitState, UnitJobType, UnitRecord, UnitVersion, UpdateRequest};
use crate::model::records::update::UpdateProgress;
use crate::ops::{OpsError, read_record};
use crate::status::ClusterView;
use crate::status::update_status::{UpdateState, UpdateStatus};

/// Versions of a template that its replicas may be running, according to their placements and the update's progress.
#[derive(Debug, Default)]
pub(super) struct VersionsInUse {
    progress: Option<UpdateProgress>,
    /// Version IDs in the replicas' placement records. `None` represents placements without a version.
    placed: BTreeSet<Option<u64>>,
}

impl VersionsInUse {
    pub async fn read(client: &Client, template: &UnitName) -> Result<Self, OpsError> {
        let snapshot = Snapshot::load(client, &[PLACEMENTS_DIR]).await?;
        let placements =
            snapshot.placements.all_valid().filter(|(unit, _)| unit.template().as_ref() == Some(template));
        let placed =
            placements.map(|(_, placement)| placement.version.as_ref().map(|version| version.id)).collect();
        Ok(Self { progress: snapshot.updates.valid(template).cloned(), placed })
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

/// Builds the request for a rolling update from the unit record `current` to `new`. Returns `None` if `new` has no
/// `Update=` or `current` has no started replicas. In that case, all replicas get the new file at once.
pub(super) fn build_update_request(
    current: &UnitRecord,
    new: &UnitRecord,
    in_use: &VersionsInUse,
) -> Option<Box<UpdateRequest>> {
    let policy = new.options.update.as_deref()?.clone();
    let is_running = current.desired == DesiredUnitState::Launched;
    if !is_running || current.options.replicas.is_none() {
        return None;
    }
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
    });
    Some(Box::new(UpdateRequest {
        id: current.generation + 1,
        previous,
        policy,
        paused: false,
        promoted: false,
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
    let in_use = VersionsInUse::read(client, template).await?;
    let retry = |record: &mut UnitRecord| {
        if let Some(request) =
            build_update_request(record, record, &in_use).filter(|_| record.update == failed.update)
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
    Ok(UpdateStatus::latest_for_template(&ClusterView::load(client).await?, template))
}

/// Returns the record of `template`, or explains why the unit cannot be updated in steps.
pub async fn require_template(client: &Client, template: &UnitName) -> Result<UnitRecord, OpsError> {
    if !template.is_template() {
        let example = format!("{}@.{}", template.prefix(), template.suffix());
        return Err(OpsError::Usage(format!(
            "only templates with Replicas=, such as {example}, are updated in steps; run `muster unit start --replace` \
             to replace the file of {template}"
        )));
    }
    read_record(client, template).await?.map(|stored| stored.record).ok_or_else(|| {
        OpsError::Refused(format!("unit {template} not found; run `muster unit start` for its first version"))
    })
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
        let record = require_template(client, template).await?;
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
        let record = require_template(client, template).await?;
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
    use super::*;
    use crate::model::records::update::UpdatePhase;
    use crate::ops::parse_unit;

    fn record(number: u64) -> UnitRecord {
        let text =
            format!("[Service]\nExecStart=/bin/web {number}\n[X-Muster]\nReplicas=2\nUpdate=rolling\n");
        let record = parse_unit(&"web@.service".parse().unwrap(), text).unwrap().record;
        UnitRecord { desired: DesiredUnitState::Launched, generation: number, ..record }
    }

    fn previous_ids(record: &UnitRecord) -> Vec<u64> {
        record.update.as_ref().unwrap().previous.iter().map(|version| version.id).collect()
    }

    #[test]
    fn an_earlier_version_is_kept_while_a_replica_may_need_it() {
        let replace = |current: &UnitRecord, in_use: &VersionsInUse| {
            let new = record(current.generation + 1);
            UnitRecord { update: build_update_request(current, &new, in_use), ..new }
        };
        let fifth = (1..5).fold(record(1), |current, _| replace(&current, &VersionsInUse::default()));
        assert_eq!(previous_ids(&fifth), [1, 2, 3, 4], "the scheduler has not begun");
        let (waiting_for, failure) = Default::default();
        let progress = UpdateProgress {
            blocked: false,
            target: 5,
            stable: 2,
            phase: UpdatePhase::Running,
            surge: 0,
            waiting_for,
            failure,
        };
        let in_use = VersionsInUse { progress: Some(progress), placed: [Some(4), Some(5)].into() };
        assert_eq!(previous_ids(&replace(&fifth, &in_use)), [2, 4, 5]);
    }

    #[test]
    fn stopped_replicas_get_the_new_file_at_once() {
        let stopped = UnitRecord { desired: DesiredUnitState::Loaded, ..record(1) };
        assert_eq!(build_update_request(&stopped, &record(2), &VersionsInUse::default()), None);
    }
}
