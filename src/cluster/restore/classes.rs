//! Says for every kind of key whether a restore takes it from the backup or leaves it as it is.
//!
//! A restore brings back what the operator wanted. It must not rewind what has happened on machines.

use muster_base::ids::{MachineId, SecretName, UnitName};
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::expectation::EXPECTED_DIR;
use muster_model::records::notify::NOTIFY_DIR;
use muster_model::records::patch::PATCH_DIR;
use muster_model::records::run::RUNS_DIR;
use muster_model::records::secret::{CIPHERTEXTS_DIR, parse_ciphertext_key};
use muster_model::records::serving::SERVING_DIR;
use muster_model::{self as model, LOCKSMITH_DIR};

use crate::RecordKey;

/// The directories of all keys whose class is not [`KeyClass::Wanted`].
pub const MERGED_DIRS: [&str; 20] = [
    CIPHERTEXTS_DIR,
    model::MACHINE_SETTINGS_DIR,
    model::UNITS_DIR,
    model::PLACEMENTS_DIR,
    model::ASSIGNMENTS_DIR,
    model::MACHINES_DIR,
    model::REFUSED_MACHINES_DIR,
    model::LEASE_GUARDS_DIR,
    model::REBALANCE_DIR,
    model::HEARTBEATS_DIR,
    model::LOCKS_DIR,
    model::REBOOT_DIR,
    LOCKSMITH_DIR,
    BUDGETS_DIR,
    PATCH_DIR,
    RUNS_DIR,
    EXPECTED_DIR,
    NOTIFY_DIR,
    "/muster/lease",
    "/muster/erasures",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyClass {
    /// A key that an operator has set. It comes from the backup.
    Wanted,
    /// Wanted, unless the machine has joined since the backup.
    WantedOf(MachineId),
    /// An order that is carried out once, or a sign of life. It never comes from a backup.
    Momentary,
    /// A record of an event. It stays as it is; only the backup of another cluster adds what this one lacks.
    Happened,
    /// A record of a unit's event. Another cluster's backup adds it only if this cluster does not know the unit.
    HappenedTo(UnitName),
    /// Like [`Self::HappenedTo`], but a unit that the restore brings back also needs its data, and its finished run.
    Home(UnitName),
    Placement(UnitName),
    Assignment(UnitName),
    /// Which revision of a unit's file runs. It stays if the file does.
    OfFile(UnitName),
    /// Wanted, apart from the requests that its generation counts.
    Unit(UnitName),
    /// Wanted, but a machine that has joined since the backup stays selected.
    Secret,
    /// A version of a secret. If the cluster has it too, that ciphertext stays, because the backup's key may be gone.
    Ciphertext(SecretName, u64),
    /// A wanted limit, together with the holders of its slots, which stay as they are.
    Limit,
}

impl KeyClass {
    pub(super) fn of(key: &str) -> Self {
        use RecordKey::*;
        let Some(record) = RecordKey::parse(key) else { return Self::of_plain_key(key) };
        match record {
            Settings(id) | Adoption((id, _)) => Self::WantedOf(id),
            Secret(_) => Self::Secret,
            HostMonitor | RebootPause | RebootShare | RebootPolicy | PatchSchedule => Self::Wanted,
            Expectation(_) | Channel(_) | Mute(_) => Self::Wanted,
            // The store itself keeps these, if the cluster has its own CA.
            Admission(_) | Revocation(_) | Authority | StoreNodes => Self::Wanted,
            Move(_) | TransferOrder(_) | TransferReport(_) | TransferNotice(_) | RebalanceRequest
            | RebootRequest => Self::Momentary,
            Run | RunExecution | RunAssignment(_) | RunFailureNotice(_) => Self::Momentary,
            Machine(_) | State(_) | AdoptionReport(_) | RefusedMachine(_) | Heartbeat(_)
            | MachineHeartbeat(_) => Self::Momentary,
            Withdrawal(_) | StopRequest(_) | StopPermit(_) | LastCopyWait(_) | OldDataNotice(_) => {
                Self::Momentary
            }
            TimerRun(_) => Self::Happened,
            OldDataReport(_) | LeaseGuard(_) | Reboot(_) | RebootdInfo | HandledTriggers => Self::Happened,
            PatchOrder | PatchProgress | PatchReport | PatchPackages | Receipt(_) | Overdue(_)
            | Delivery(_) => Self::Happened,
            Transfer(unit) => Self::HappenedTo(unit),
            Home(unit) => Self::Home(unit),
            Placement(unit) => Self::Placement(unit),
            Assignment((unit, _)) => Self::Assignment(unit),
            Update(unit) => Self::OfFile(unit),
            ImageDigests => model::images::parse_key(key).map_or(Self::Wanted, Self::OfFile),
            Unit(unit) => Self::Unit(unit),
            Budget(_) => Self::Limit,
        }
    }

    /// Classifies a key that is no [`RecordKey`]. Whatever Muster does not write belongs to users.
    fn of_plain_key(key: &str) -> Self {
        let is_below =
            |directory: &str| key.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'));
        match key {
            _ if is_below(LOCKSMITH_DIR) && key.ends_with("/semaphore") => Self::Limit,
            _ if model::records::reboot::is_queue_outline_key(key) => Self::Momentary,
            _ if [model::MACHINES_DIR, SERVING_DIR, RUNS_DIR, "/muster/lease"].into_iter().any(is_below) => {
                Self::Momentary
            }
            _ if [model::LOCKS_DIR, NOTIFY_DIR, "/muster/erasures"].into_iter().any(is_below) => {
                Self::Happened
            }
            _ => parse_ciphertext_key(key)
                .map_or(Self::Wanted, |(name, version)| Self::Ciphertext(name, version)),
        }
    }
}
