//! Decides what a change makes of a unit's record, and which copies of the unit it takes down. Does no I/O.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_cluster::{AwaitedUnitState, ClusterView};
use muster_model::options::MAX_REPLICAS;
use muster_model::records::unit::DesiredUnitState::{Inactive, Launched, Loaded};
use muster_model::records::unit::{UnitJobType, UnitRecord, UpdateRequest};
use muster_model::{RecordTime, replicas};

use super::history::add_revision;
use super::records::UnitRecords;
use super::update::{VersionsInUse, build_update_request};
use crate::{OpsError, ParsedUnit};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitCommand {
    /// Stores the unit file and keeps the desired state.
    Submit,
    /// Leaves a started unit running.
    Load,
    Start,
    Stop,
    Restart,
    /// A restart that does not stop all copies at once. A [`Plan`](super::plan::Plan) derives it from `Restart`.
    RestartInSteps,
    /// The start of a replica that its template already runs, which changes nothing. A plan derives it from `Start`.
    StartReplica,
    Reload,
    Unload,
    Destroy,
    Scale(u32),
    /// Runs a scheduled job. The record's new generation identifies the request.
    RunNow,
}

impl UnitCommand {
    /// Returns the verb and its past participle.
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Submit => ("submit", "submitted"),
            Self::Load => ("load", "loaded"),
            Self::Start | Self::StartReplica => ("start", "started"),
            Self::Stop => ("stop", "stopped"),
            Self::Restart | Self::RestartInSteps => ("restart", "restarted"),
            Self::Reload => ("reload", "reloaded"),
            Self::Unload => ("unload", "unloaded"),
            Self::Destroy => ("destroy", "destroyed"),
            Self::Scale(_) => ("scale", "scaled"),
            Self::RunNow => ("run", "run"),
        }
    }

    pub(super) fn places_unit(self) -> bool {
        matches!(self, Self::Load | Self::Start | Self::Restart)
    }

    fn stops_unit(self) -> bool {
        matches!(self, Self::Stop | Self::Restart | Self::Unload | Self::Destroy)
    }
}

/// The stored unit file that a change may replace or destroy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replaces {
    /// An existing unit keeps its file.
    Nothing,
    Anything,
    /// The hash of the file that the user saw, or `None` if there was no unit. Any other file refuses the change.
    Seen(Option<String>),
}

/// A user's request about one unit.
#[derive(Clone, Debug)]
pub struct ChangeRequest {
    pub unit: UnitName,
    pub request: UnitCommand,
    /// Stored in the same write as the request, so that the unit starts only once.
    pub file: Option<ParsedUnit>,
    pub replaces: Replaces,
}

/// The parts of a new record that are known only when it is written.
#[derive(Debug, Default)]
pub(super) struct WriteContext {
    /// A store index. It exceeds the generations of earlier units with this name, so their stale state reports cannot
    /// match the new unit.
    pub first_generation: u64,
    pub versions_in_use: VersionsInUse,
    pub author: String,
    pub now: Option<RecordTime>,
}

/// The effect of a [`ChangeRequest`] on the stored unit.
#[derive(Clone, Debug)]
pub struct UnitEffect {
    pub change: ChangeRequest,
    /// `None` for a new unit, and for a corrupt record that is destroyed.
    pub before: Option<UnitRecord>,
    pub after: Option<UnitRecord>,
    /// The unit itself or its replicas, before the change.
    pub(super) copies: Vec<UnitName>,
    /// Replicas that the template no longer has after the change.
    pub surplus: Vec<UnitName>,
}

impl ChangeRequest {
    pub fn new(unit: UnitName, request: UnitCommand) -> Self {
        Self { unit, request, file: None, replaces: Replaces::Anything }
    }

    /// Replaces the unit file whose hash is `seen`, and keeps the desired state.
    pub fn replacement(unit: UnitName, file: ParsedUnit, seen: &str) -> Self {
        Self {
            unit,
            request: UnitCommand::Submit,
            file: Some(file),
            replaces: Replaces::Seen(Some(seen.into())),
        }
    }

    /// Fails if the request is invalid in any cluster.
    pub(super) fn check_usage(&self) -> Result<(), OpsError> {
        let unit = &self.unit;
        Err(OpsError::Usage(match self.request {
            UnitCommand::Scale(_) if !unit.is_template() => format!(
                "cannot scale {unit}: expected a template, such as {}@.{}",
                unit.prefix(),
                unit.suffix()
            ),
            UnitCommand::Scale(count) if count > MAX_REPLICAS => {
                format!("a template can have at most {MAX_REPLICAS} replicas")
            }
            _ => return Ok(()),
        }))
    }

    pub(super) fn effect(
        &self,
        records: &UnitRecords,
        context: &WriteContext,
    ) -> Result<UnitEffect, OpsError> {
        let unit = &self.unit;
        if let Some(template) = unit.template().filter(|_| self.request == UnitCommand::StartReplica) {
            let (change, record) = (self.clone(), records.get(&template)?);
            let (copies, surplus) = Default::default();
            return Ok(UnitEffect { change, before: record.clone(), after: record, copies, surplus });
        }
        let before = match records.get(unit) {
            Err(_) if self.request == UnitCommand::Destroy => None,
            before => before?,
        };
        let file = self.file.as_ref().filter(|_| before.is_none() || self.replaces != Replaces::Nothing);
        let file = file.map(|file| &file.record);
        self.check(records, before.as_ref(), file)?;
        let mut after = self.next_record(before.as_ref(), file, context);
        if let Some(record) = after.as_mut().filter(|_| self.request == UnitCommand::RestartInSteps) {
            request_restart(record, records.file(unit).map_or(0, |it| it.modified_index));
        }
        let copies_of = |record: &Option<UnitRecord>| records.copies(unit, record.as_ref());
        let (copies, kept) = (copies_of(&before), BTreeSet::from_iter(copies_of(&after)));
        let surplus = copies.iter().filter(|it| *it != unit && !kept.contains(*it)).cloned().collect();
        Ok(UnitEffect { change: self.clone(), before, after, copies, surplus })
    }

    fn check(
        &self,
        records: &UnitRecords,
        before: Option<&UnitRecord>,
        file: Option<&UnitRecord>,
    ) -> Result<(), OpsError> {
        let Self { unit, request, .. } = self;
        let stored_hash = before.map(|it| &it.hash);
        let has_replicas = before.into_iter().chain(file).any(|it| replicas::count(unit, it).is_some());
        let is_sidecar = file.or(before).is_some_and(|it| replicas::sidecar_target(unit, it).is_some());
        let is_stale = matches!(&self.replaces, Replaces::Seen(seen) if seen.as_ref() != stored_hash)
            && file.is_none_or(|file| Some(&file.hash) != stored_hash);
        Err(match *request {
            _ if request.places_unit() && unit.is_template() && !has_replicas && !is_sidecar => {
                OpsError::TemplateWithoutReplicas(unit.clone())
            }
            _ if !records.contains(unit) && file.is_none() => records.missing_record_error(unit),
            _ if is_stale => OpsError::Stale(unit.to_string()),
            // A stopped unit with a replica's name would override the replica, which may be running.
            UnitCommand::Submit | UnitCommand::Load if before.is_none() => {
                return records.replica_refusal(unit).map_or(Ok(()), Err);
            }
            UnitCommand::Scale(_) if !has_replicas => OpsError::refused(
                unit,
                "the unit file has no Replicas= in [X-Muster]; run `muster unit edit` to add it",
            ),
            UnitCommand::Reload | UnitCommand::RestartInSteps
                if before.is_none_or(|it| it.desired != Launched) =>
            {
                OpsError::Refused(format!("cannot {} {unit}: it is not started", request.words().0))
            }
            _ => return Ok(()),
        })
    }

    fn next_record(
        &self,
        before: Option<&UnitRecord>,
        file: Option<&UnitRecord>,
        context: &WriteContext,
    ) -> Option<UnitRecord> {
        let mut record = before.or(file)?.clone();
        let replacement = file.filter(|file| file.hash != record.hash);
        // Agents act once on each generation, so a request that must not touch running copies keeps it.
        let is_new_request = match self.request {
            UnitCommand::Submit | UnitCommand::Scale(_) | UnitCommand::RestartInSteps => false,
            UnitCommand::Load => record.desired != Launched,
            _ => true,
        };
        if let Some(file) = replacement {
            record = with_file(&self.unit, record, file, context);
            if let Some(update) = &mut record.update {
                update.rollback = self.file.as_ref().is_some_and(|parsed| parsed.is_rollback);
            }
        }
        if before.is_none() {
            record.generation = context.first_generation;
        } else if is_new_request || replacement.is_some() {
            (record.generation, record.job_type) = (record.generation + 1, UnitJobType::Start);
        }
        match self.request {
            UnitCommand::Submit | UnitCommand::RestartInSteps | UnitCommand::StartReplica => {}
            UnitCommand::Load => record.desired = record.desired.max(Loaded),
            UnitCommand::Start => record.desired = Launched,
            UnitCommand::Stop => record.desired = record.desired.min(Loaded),
            UnitCommand::Restart => (record.desired, record.job_type) = (Launched, UnitJobType::Restart),
            UnitCommand::Reload => record.job_type = UnitJobType::Reload,
            UnitCommand::Unload => record.desired = Inactive,
            UnitCommand::Destroy => return None,
            UnitCommand::Scale(count) => record.replicas_override = Some(count),
            UnitCommand::RunNow => {
                (record.desired, record.run_now) = (record.desired.max(Loaded), Some(record.generation))
            }
        }
        Some(record)
    }
}

/// Returns `record` with a new revision of its unit file, and with a rolling update if it can have one.
fn with_file(
    unit: &UnitName,
    mut record: UnitRecord,
    file: &UnitRecord,
    context: &WriteContext,
) -> UnitRecord {
    let update = build_update_request(unit, &record, file, &context.versions_in_use);
    let is_unverified = context.versions_in_use.is_unverified(&record);
    add_revision(&mut record, &file.hash, is_unverified, context.now, &context.author);
    // After a failed update the replicas have the count of an earlier version, which a file with its `Replicas=` keeps.
    let mut earlier = record.update.iter().filter(|_| is_unverified).flat_map(|it| &it.previous);
    let replicas_override = match earlier.rfind(|it| it.options.replicas == file.options.replicas) {
        _ if record.options.replicas == file.options.replicas => record.replicas_override,
        version => version.and_then(|it| record.replicas_override.or(it.replicas_override)),
    };
    let UnitRecord { desired, generation, history, run_now, folder, .. } = record;
    UnitRecord { desired, generation, history, run_now, folder, update, replicas_override, ..file.clone() }
}

/// Adds a restart in steps to `record`, whose last write had the store index `index`. That index exceeds the ids in the
/// placements even if the record has lost its earlier request.
fn request_restart(record: &mut UnitRecord, index: u64) {
    let policy = record.options.update.as_deref().cloned().unwrap_or_default();
    let request =
        record.update.get_or_insert_with(|| Box::new(UpdateRequest { policy, ..UpdateRequest::default() }));
    request.restart = index.max(request.restart + 1);
}

/// Gives `cluster` the unit records that result from `effects`.
pub(super) fn simulate_effects(effects: &[UnitEffect], cluster: &mut ClusterView) {
    for effect in effects {
        let ChangeRequest { unit, request, .. } = &effect.change;
        let mut record = effect.after.clone();
        let mut outdated = &effect.copies;
        match (&mut record, &effect.before) {
            // The preview shows the end of a rolling update.
            (Some(record), _) if effect.replaces_file() => record.update = None,
            (Some(record), Some(before))
                if record.desired == before.desired && *request != UnitCommand::Restart =>
            {
                (record.generation, outdated) = (before.generation, &effect.surplus);
            }
            _ => {}
        }
        for unit in outdated.iter().chain([unit]) {
            cluster.units.remove(unit);
        }
        cluster.units.extend(record.map(|record| (unit.clone(), record)));
    }
    cluster.expand_units();
}

impl UnitEffect {
    /// Returns the id of the restart in steps that the change requests.
    pub fn restart_id(&self) -> Option<u64> {
        let request = self.after.as_ref()?.update.as_ref()?;
        (self.change.request == UnitCommand::RestartInSteps).then_some(request.restart)
    }

    /// Returns whether the new file lacks the `Schedule=` of the old one, so that the started unit runs at once.
    pub(crate) fn starts_former_job(&self) -> bool {
        self.before.as_ref().is_some_and(|it| it.options.job.is_scheduled())
            && self.after.as_ref().is_some_and(|it| it.desired == Launched && !it.options.job.is_scheduled())
    }

    pub(crate) fn new_record(&self) -> Option<(&UnitName, &UnitRecord)> {
        Some((&self.change.unit, self.after.as_ref()?))
    }

    /// Returns the unit file if the change stores it for this unit.
    pub fn new_file(&self) -> Option<&ParsedUnit> {
        let [before, after] = [&self.before, &self.after].map(|record| record.as_ref().map(|it| &it.hash));
        self.change.file.as_ref().filter(|_| before != after)
    }

    pub fn replaces_file(&self) -> bool {
        self.before.is_some() && self.new_file().is_some()
    }

    pub fn generation(&self) -> u64 {
        self.after.as_ref().map_or(0, |it| it.generation)
    }

    pub fn was_started(&self) -> bool {
        self.before.as_ref().is_some_and(|it| it.desired == Launched)
    }

    pub fn replica_count_before(&self) -> Option<u32> {
        replicas::count(&self.change.unit, self.before.as_ref()?)
    }

    /// Returns whether the new unit file takes `Replicas=` from a template that has replicas.
    pub(super) fn drops_replicas(&self) -> bool {
        !self.surplus.is_empty() && self.new_file().is_some_and(|it| it.record.options.replicas.is_none())
    }

    pub fn starts_rolling_update(&self) -> bool {
        self.replaces_file() && self.after.as_ref().is_some_and(|it| it.update.is_some())
    }

    /// Returns the copies that the change is meant to stop, with the reason. Each needs a slot in its budgets.
    pub fn stopped_copies(&self) -> (&[UnitName], String) {
        let by_hand = format!("{} by hand", self.change.request.words().1);
        match self.change.request {
            request if request.stops_unit() => (&self.copies, by_hand),
            UnitCommand::Scale(_) if self.was_started() => (&self.surplus, by_hand),
            _ if self.drops_replicas() => (&self.surplus, "Replicas= was removed from its template".into()),
            _ => (&[], by_hand),
        }
    }

    /// Returns the copies that the new unit file interrupts all at once, if they are running.
    pub(crate) fn interrupted_copies(&self) -> &[UnitName] {
        if self.replaces_file() && !self.starts_rolling_update() { &self.copies } else { &[] }
    }

    /// Returns the states that show that the change has taken effect.
    pub fn goals(&self) -> Vec<(UnitName, AwaitedUnitState)> {
        let (request, generation) = (self.change.request, self.generation());
        let goal = match request {
            UnitCommand::Submit | UnitCommand::Scale(_) if !self.was_started() => return Vec::new(),
            UnitCommand::RestartInSteps => return Vec::new(),
            UnitCommand::Load | UnitCommand::StartReplica if self.was_started() => {
                AwaitedUnitState::Started(0)
            }
            UnitCommand::Load => AwaitedUnitState::Loaded(generation),
            UnitCommand::Stop => AwaitedUnitState::Stopped(generation),
            UnitCommand::Unload | UnitCommand::Destroy => AwaitedUnitState::Removed(request.words().1),
            _ => AwaitedUnitState::Started(generation),
        };
        let removed = self.surplus.iter().filter(|_| matches!(request, UnitCommand::Scale(_)));
        let removed = removed.map(|unit| (unit.clone(), AwaitedUnitState::Removed("removed")));
        removed.chain([(self.change.unit.clone(), goal)]).collect()
    }
}
