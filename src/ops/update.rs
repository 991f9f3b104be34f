//! Writes requests for rolling updates of a template's replicas. The scheduler carries them out.

use std::collections::BTreeSet;

use super::RegistryError;
use super::change::update_record;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::{
    DesiredUnitState, PlacementRecord, UnitRecord, UnitVersion, UpdateRequest,
};
use crate::model::records::update::{self, UpdateProgress};
use crate::model::tree::DirectoryTree;
use crate::model::{self, PLACEMENTS_DIR};

/// Versions of a template that its replicas may be running, according to their placements and the update's progress.
#[derive(Debug, Default)]
pub(super) struct VersionsInUse {
    progress: Option<UpdateProgress>,
    /// Version IDs in the replicas' placement records. `None` represents placements without a version.
    placed: BTreeSet<Option<u64>>,
}

impl VersionsInUse {
    pub async fn read(client: &Client, template: &UnitName) -> Result<Self, RegistryError> {
        let DirectoryTree { files, .. } = client.read_tree(PLACEMENTS_DIR).await?;
        let is_replica = |key: &str| model::parse_unit_key(key)?.template().filter(|own| own == template);
        let replicas = files.iter().filter(|(key, _)| is_replica(key).is_some());
        let placements =
            replicas.filter_map(|(_, file)| serde_json::from_str::<PlacementRecord>(&file.value).ok());
        let placed = placements.map(|placement| placement.version.map(|version| version.id)).collect();
        Ok(Self { progress: update::parse_progress(&files).remove(template), placed })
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
pub async fn modify_update_request(
    client: &Client,
    template: &UnitName,
    id: u64,
    change: impl Fn(&mut UpdateRequest),
) -> Result<(), RegistryError> {
    let change = |record: &mut UnitRecord| {
        record.update.as_deref_mut().filter(|request| request.id == id).into_iter().for_each(&change);
    };
    update_record(client, template, None, change).await.map(drop)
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
