//! Unit records: desired state, placement, assignment and reported state.

mod assignment;
mod cause;
mod moves;

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use super::conditions::ConditionState;
use super::health::{CrashLoop, FailingCheck};
use super::job::JobState;
use crate::ActiveState;
use crate::RecordTime;
use crate::bounded::bounded_records;
use crate::omitted::is_zero;
use crate::options::UnitOptions;
use crate::options::failure::FailureHistory;
use crate::options::resources::ResourceAmounts;
use crate::options::update_policy::UpdatePolicy;

pub use assignment::{AssignmentRecord, UNBOUNDED_STOP_SECONDS};
pub use cause::PlacementCause;
pub use moves::{FailedMoves, MoveTrial};

/// Desired state of a unit, as in fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DesiredUnitState {
    /// Submitted but not placed.
    Inactive,
    /// Placed and loaded into systemd, but not started.
    Loaded,
    /// Placed and started.
    Launched,
}

impl fmt::Display for DesiredUnitState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Inactive => "inactive",
            Self::Loaded => "loaded",
            Self::Launched => "launched",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid desired state \"{0}\": expected inactive, loaded or launched")]
pub struct ParseDesiredStateError(String);

impl FromStr for DesiredUnitState {
    type Err = ParseDesiredStateError;

    fn from_str(word: &str) -> Result<Self, ParseDesiredStateError> {
        [Self::Inactive, Self::Loaded, Self::Launched]
            .into_iter()
            .find(|desired| desired.to_string() == word)
            .ok_or_else(|| ParseDesiredStateError(word.into()))
    }
}

/// The kind of systemd job that a user has requested for a unit that should be running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UnitJobType {
    /// Start the unit unless it is already running.
    #[default]
    Start,
    /// Restart the unit, or start it if it is not running.
    Restart,
    /// Reload the unit's configuration. Fails if the unit is not running.
    Reload,
}

impl UnitJobType {
    pub fn is_start(&self) -> bool {
        *self == Self::Start
    }
}

/// Policy for a non-global unit whose machine is partitioned from the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PartitionPolicy {
    /// Keep the unit running. It may then run on two machines at once until the partition heals.
    #[default]
    Keep,
    /// Stop the unit before another machine may start it; see the `partition` module.
    Stop,
}

/// `/muster/units/NAME`: the desired state of a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRecord {
    /// Hex SHA-1 of the unit file, which is stored at `/muster/files/HASH`.
    pub hash: String,
    pub options: UnitOptions,
    pub desired: DesiredUnitState,
    /// Version number of this record. Every user request, such as a start or restart, increments it, and agents act once
    /// on each new value. The first value is the current store index, so a unit that is deleted and created again never
    /// reuses a number.
    pub generation: u64,
    #[serde(default)]
    #[serde(rename = "partition")]
    pub on_partition: PartitionPolicy,
    /// Maximum number of seconds that the unit takes to stop. With `OnPartition=stop`, the scheduler waits at least this
    /// long before it moves the unit off a partitioned machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "stop_within")]
    pub stop_seconds: Option<u64>,
    /// The systemd job that the latest user request asks for: start, restart or reload.
    #[serde(default, skip_serializing_if = "UnitJobType::is_start")]
    #[serde(rename = "verb")]
    pub job_type: UnitJobType,
    /// If this unit is a socket with `Accept=yes`, the service template that it starts for each connection. The template
    /// must be loaded on the same machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "template")]
    pub service_template: Option<UnitName>,
    /// Replica count that overrides the template's `Replicas=`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "scale")]
    pub replicas_override: Option<u32>,
    /// The latest request for an update or restart in steps. In a record that a reader has derived for one version, `id`
    /// identifies that version and `previous` is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<Box<UpdateRequest>>,
    /// The latest revisions of the unit file, oldest first, ending with the current one. Empty until the file is first
    /// replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<UnitRevision>,
    /// Id of the last request to run this scheduled job immediately. It is the generation that the request created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_now: Option<u64>,
    /// Name of the folder from which `muster apply` last applied this unit. `muster apply --prune` removes the unit
    /// only if it is run on that folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
}

impl UnitRecord {
    /// Returns the id that identifies this record's unit file in rolling updates, or `None` if the unit has never had
    /// one.
    pub fn version_id(&self) -> Option<u64> {
        self.update.as_ref().map(|update| update.id)
    }

    /// Returns the record with the newest unit file, as stored. A reader's record of a unit that is being updated, or whose
    /// update has failed, describes the version that runs instead.
    pub fn latest(&self) -> &Self {
        self.origin().map_or(self, |origin| &origin.stored)
    }

    /// Returns this record and those of the other versions that a single or global unit may run.
    pub fn versions(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.origin().into_iter().flat_map(|origin| &origin.versions))
    }

    /// Returns whether a move may start the new copy before the old one stops. The old copy of a sticky group would write
    /// data that is left behind.
    pub fn may_overlap(&self) -> bool {
        self.on_partition == PartitionPolicy::Keep
            && !self.options.stays_with_data()
            && !self.is_lone_worker()
    }

    /// Returns whether the unit is a single service that neither clients nor other units follow. A second copy would only do
    /// its work twice, so a move stops the old one first, and is taken back if the new one fails.
    pub fn is_lone_worker(&self) -> bool {
        let options = &self.options;
        let is_linked = options.group.is_some() || options.has_followers || !options.machine_of.is_empty();
        let has_siblings = options.global || options.replicas.is_some();
        options.update.is_some()
            && self.on_partition == PartitionPolicy::Keep
            && !(options.has_heartbeat || options.is_sticky() || is_linked || has_siblings)
    }

    fn origin(&self) -> Option<&VersionOrigin> {
        self.update.as_ref()?.origin.as_deref()
    }

    /// Returns the hashes of the current unit file and of the earlier files that replicas may still run during an
    /// update.
    pub fn file_hashes_in_use(&self) -> impl Iterator<Item = &String> {
        let previous = self.update.iter().flat_map(|update| &update.previous);
        std::iter::once(&self.hash).chain(previous.map(|version| &version.hash))
    }
}

/// A user's request to give the copies of a unit its current file in steps, or to restart them in steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateRequest {
    /// Id of the version that the update installs. It equals the generation of the unit record when the update was
    /// requested, and is 0 if only a restart has been requested.
    pub id: u64,
    /// Earlier versions of the unit, oldest first. Copies may still run them, or be reverted to them.
    pub previous: Vec<UnitVersion>,
    pub policy: UpdatePolicy,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// A user has let a canary update continue beyond its first replica.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub promoted: bool,
    /// Id of the latest restart in steps, or 0. Later restarts have higher ids.
    #[serde(skip_serializing_if = "is_zero")]
    pub restart: u64,
    /// The version to revert to, if the update interrupts a rollback; otherwise 0. It is the rollback's, because the last
    /// healthy version is the one that the user wants to be rid of.
    #[serde(skip_serializing_if = "is_zero")]
    pub fallback: u64,
    /// The update is a rollback to a healthy revision. Its hash does not show that if a secret has changed since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rollback: bool,
    #[serde(skip)]
    pub origin: Option<Arc<VersionOrigin>>,
}

/// The stored record from which a reader has derived a unit's record.
#[derive(Debug, PartialEq, Eq)]
pub struct VersionOrigin {
    pub stored: UnitRecord,
    /// A derived record for each version in the stored request. Empty for a template.
    pub versions: Vec<UnitRecord>,
}

impl UpdateRequest {
    pub fn oldest_version(&self) -> u64 {
        self.previous.first().map_or(self.id, |oldest| oldest.id)
    }

    pub fn has_version(&self, id: u64) -> bool {
        self.id == id || self.previous.iter().any(|version| version.id == id)
    }
}

/// An earlier version of a unit, kept for a rolling update. Its fields are copied from the [`UnitRecord`] of that time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitVersion {
    pub id: u64,
    pub hash: String,
    pub options: UnitOptions,
    #[serde(rename = "partition")]
    pub on_partition: PartitionPolicy,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "stop_within")]
    pub stop_seconds: Option<u64>,
    #[serde(default, rename = "scale", skip_serializing_if = "Option::is_none")]
    pub replicas_override: Option<u32>,
}

/// One entry of `muster unit history`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRevision {
    pub revision: u64,
    pub hash: String,
    /// Time at which this revision replaced the previous one; `None` for the first revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<RecordTime>,
    /// Author of the revision as `user@host`. The client supplies this value.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
    /// The revision was replaced after its update had failed, or before it had succeeded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unverified: bool,
}

/// The version that a copy of a unit runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedVersion {
    pub id: u64,
    /// The latest [`UpdateRequest::restart`] in which the copy has had its turn.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restart: u64,
}

/// The scheduler's choice of machine for a unit. It is stored at `/muster/schedule/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementRecord {
    /// Machine on which the unit is placed; `None` while the unit is unplaced.
    pub machine: Option<MachineId>,
    /// Fencing token of this placement, passed to the unit as `MUSTER_GENERATION`. Its value is the store index at the
    /// time of placement. It therefore increases with each placement, even if the unit is deleted and created again.
    pub generation: u64,
    /// Human-readable reason for the placement, or why there is none.
    pub reason: String,
    /// `None` in the records of releases up to 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<PlacementCause>,
    /// Some of the machines that could run the pending unit, but are cordoned or drained.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cordoned: Vec<MachineId>,
    /// Time of the decision (RFC 3339).
    pub since: String,
    /// Generation of the unit record that this placement is based on.
    #[serde(default)]
    #[serde(rename = "request")]
    pub unit_generation: u64,
    /// Generation of the unit record when this `oneshot` service last completed successfully. The service runs again
    /// only after a user request raises the generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "finished")]
    pub finished_generation: Option<u64>,
    #[serde(default, skip_serializing_if = "FailureHistory::is_none")]
    pub failures: FailureHistory,
    /// An operator has chosen the machine with `muster unit move`.
    #[serde(default, rename = "ordered", skip_serializing_if = "std::ops::Not::not")]
    pub is_ordered: bool,
    /// The machine that the unit has left for a reboot, as long as the unit may return there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returns_to: Option<MachineId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Box<MoveTrial>>,
    /// The last of `failures` has caused this placement.
    #[serde(default, rename = "retry", skip_serializing_if = "std::ops::Not::not")]
    pub is_retry: bool,
    /// CPU and memory that the scheduler has reserved for the unit. The scheduler raises this reservation only if the
    /// larger amount fits on the machine.
    #[serde(default, skip_serializing_if = "ResourceAmounts::is_zero")]
    pub claim: ResourceAmounts,
    /// Set if the unit was evicted for a unit of higher priority. The unit must stop on its old machine even if no
    /// other machine can run it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preempted: Option<Preemption>,
    /// The version that this unit runs. It is set only if the unit or its template has been updated or restarted in steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<PlacedVersion>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobState>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conditions: Option<Box<ConditionState>>,
}

/// Why a placed unit starts again. `since` is the time of the decision.
#[derive(Clone, Copy, Debug)]
pub enum StartCause<'a> {
    /// An update or a restart in steps.
    Update {
        since: &'a str,
    },
    /// The beginning or end of a wait, or `RestartOn=`.
    Condition {
        since: &'a str,
    },
    JobRun,
}

impl PlacementRecord {
    /// Returns whether the unit's next start waits for a condition. An earlier copy may still run.
    pub fn is_waiting(&self) -> bool {
        self.conditions.as_ref().is_some_and(|state| state.waits_for.is_some())
    }

    pub fn is_stopped_by_condition(&self) -> bool {
        self.conditions.as_ref().is_some_and(|state| state.stopped)
    }

    /// Returns this placement with a new start on the same machine. The new generation is at least `min_generation`.
    pub fn with_new_start(mut self, cause: StartCause<'_>, min_generation: u64) -> Self {
        self.generation = min_generation.max(self.generation.saturating_add(1));
        // A finished unit would not start, and a reboot would not wait for it.
        self.finished_generation = None;
        match cause {
            StartCause::Update { since } => {
                (self.since, self.is_retry, self.failures) = (since.into(), false, FailureHistory::default())
            }
            StartCause::Condition { since } => (self.since, self.is_retry) = (since.into(), false),
            StartCause::JobRun => {}
        }
        self
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    /// The machine that the unit had to leave.
    pub machine: MachineId,
    /// The higher-priority unit that caused the preemption.
    pub by: UnitName,
}

/// `/muster/machines/ID/units/NAME`: a unit's state as reported by one machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct UnitState {
    /// systemd's load state: `loaded`, `not-found`, …
    pub load: String,
    pub active: ActiveState,
    /// systemd's sub state: `running`, `dead`, …
    pub sub: String,
    /// How a service's last run ended: `success`, `exit-code`, …; empty if unknown.
    #[serde(default)]
    pub result: String,
    /// SHA-1 of the loaded unit file; empty if none is loaded.
    #[serde(default)]
    pub hash: String,
    /// Fencing token of the last assignment that the machine has applied for this unit.
    pub generation: u64,
    /// Latest generation of the unit record that the machine has finished applying. Each user request, such as a
    /// restart, raises the generation.
    #[serde(default)]
    #[serde(rename = "request")]
    pub unit_generation: u64,
    /// Time of the last state change (RFC 3339); empty if there was none.
    #[serde(default)]
    pub since: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main_pid: Option<u32>,
    /// Exit status or signal number of a failed service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "exit")]
    pub exit_status: Option<i32>,
    /// Last output lines of a failed unit, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log: Vec<String>,
    /// The unit is a `oneshot` service that has completed successfully.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finished: bool,
    /// The service is starting, and is no `oneshot`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_readiness: bool,
    /// Whether the machine has refused to load the unit. If so, `error` holds the reason and `hash` identifies the
    /// refused unit file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// Human-readable list of local modifications, such as a mask, a drop-in or a different unit file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drift: Vec<String>,
    /// Time at which the unit's heartbeat was lost. Set only if the unit has an `OnHeartbeatLost=` action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "lost")]
    pub heartbeat_lost_at: Option<RecordTime>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_check: Option<Box<FailingCheck>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crash_loop: Option<Box<CrashLoop>>,
    /// The address and port of the unit's heartbeat, if they refuse connections although the checks pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusing_address: Option<SocketAddr>,
    /// Set by the machine that a unit is leaving, while its copy waits for a healthy successor.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_moves: FailedMoves,
    /// The agent has taken this copy out of service discovery, because it is about to stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withdrawn: bool,
    /// The dependencies with which systemd has stopped this started unit. It starts again when they are back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped_with: Vec<UnitName>,
    /// Something other than the agent has stopped this started service, which did not exit by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_stopped: bool,
    /// Number of automatic restarts since the last requested start.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u64,
    /// Human-readable error that keeps the unit from its desired state.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "problem")]
    pub error: String,
}

bounded_records!(UnitState);

/// Start of [`UnitState::error`] for a unit that systemd has skipped because of a condition.
pub const UNMET_CONDITION_PREFIX: &str = "not started: ";

impl UnitState {
    /// Returns whether systemd has skipped the start because of a `Condition…=`. Released agents report that only as text.
    pub fn is_skipped_by_systemd(&self) -> bool {
        self.error.starts_with(UNMET_CONDITION_PREFIX)
    }

    /// Returns whether the machine could not prepare a new file, and keeps the previous version running.
    pub fn keeps_previous_version(&self) -> bool {
        self.error.ends_with(crate::unitfile::quadlet::UPDATE_FAILED_MESSAGE_SUFFIX)
    }

    /// Returns the failing health check, unless the unit is within its start period.
    pub fn unhealthy_check(&self) -> Option<&FailingCheck> {
        self.failing_check.as_deref().filter(|check| !check.starting)
    }

    /// Returns whether the machine refused to load this cluster unit because of its name. The name is either reserved or
    /// already used by a unit installed on the machine. The systemd state fields then hold only placeholders.
    pub fn is_name_refused(&self) -> bool {
        self.refused && self.hash.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_without_a_policy_defaults_to_keep() {
        let text = r#"{"hash":"ab","options":{},"desired":"launched","generation":1}"#;
        let record: UnitRecord = serde_json::from_str(text).unwrap();
        assert_eq!(
            (record.desired, record.on_partition),
            (DesiredUnitState::Launched, PartitionPolicy::Keep)
        );
    }

    #[test]
    fn record_without_options_or_valid_desired_state_is_rejected() {
        for bad in [
            r#"{"hash":"ab","desired":"launched","generation":1}"#,
            r#"{"hash":"ab","options":{},"desired":"started","generation":1}"#,
        ] {
            assert!(serde_json::from_str::<UnitRecord>(bad).is_err());
        }
    }

    #[test]
    fn desired_states_are_ordered_and_parsed() {
        assert!(
            DesiredUnitState::Inactive < DesiredUnitState::Loaded
                && DesiredUnitState::Loaded < DesiredUnitState::Launched
        );
        assert_eq!("loaded".parse(), Ok(DesiredUnitState::Loaded));
        assert!("started".parse::<DesiredUnitState>().is_err());
    }

    #[test]
    fn state_json_omits_unset_fields() {
        let state = UnitState {
            load: "loaded".into(),
            active: "inactive".into(),
            sub: "dead".into(),
            result: String::new(),
            hash: "ab".into(),
            generation: 7,
            unit_generation: 1,
            since: String::new(),
            main_pid: None,
            exit_status: None,
            log: Vec::new(),
            finished: false,
            refused: false,
            drift: Vec::new(),
            heartbeat_lost_at: None,
            failing_check: None,
            crash_loop: None,
            refusing_address: None,
            failed_moves: FailedMoves::new(),
            withdrawn: false,
            stopped_with: Vec::new(),
            was_stopped: false,
            awaits_readiness: false,
            restarts: 0,
            error: String::new(),
        };
        let text = serde_json::to_string(&state).unwrap();
        assert!(!text.contains("main_pid") && !text.contains("problem"), "{text}");
        assert_eq!(serde_json::from_str::<UnitState>(&text).unwrap(), state);
    }
}
