//! The one parsed model of the cluster, from which the scheduler, the commands, the dashboard and fleet's API read.
//!
//! - A [`Snapshot`] is a set of [`Table`]s, one per kind of record. It parses a key once per change.
//! - A record that cannot be parsed stays in its table as [`Invalid`], so that no reader mistakes it for a missing one.
//! - [`Snapshot::load`] reads the store once (`read`), wholly or for the units of a [`Scope`]. A [`SnapshotFeed`] keeps a
//!   snapshot current and reports the [`Changes`].
//! - `units` adds what is implied but not stored: replicas, their versions, and the links between timers and services.
//! - A [`ClusterView`] is derived from a snapshot (`derive`), once (`load`) or after each change (`live`). [`view`] has its
//!   lookups, and the states of updates, jobs and conditions.
//! - [`CopyStatus`] says whether a unit is serving on a machine, and a [`HealthTimer`] for how long.
//! - [`MachineLookup`] resolves machine names, and [`id_claim`] guards a machine id.
//!
//! A new kind of record needs a variant of [`RecordKey`] and an arm in [`Snapshot::set`].

mod copy;
mod derive;
mod enrolled;
mod feed;
#[cfg(any(test, feature = "test-hooks"))]
mod fixtures;
mod health_timer;
pub mod id_claim;
mod ignored_units;
mod live;
mod load;
mod machine_lookup;
mod machine_state;
pub mod patch;
#[cfg(any(test, feature = "test-hooks"))]
pub mod random_writes;
mod read;
mod record_key;
pub mod restore;
mod scope;
mod secret_access;
mod snapshot;
mod table;
mod units;
pub mod view;

pub use copy::{CopyGoal, CopyStatus, DownCause, Health, Lag, PortState, StartStage};
pub use enrolled::EnrolledMachines;
pub use feed::{Mirrors, SnapshotFeed};
pub use health_timer::HealthTimer;
pub use ignored_units::{read_host_monitor, read_ignored_units};
pub use live::{AwaitedUnitState, LiveClusterView, ViewUpdate};
pub use load::{ALL_RECORDS, PLANNING_RECORDS};
pub use machine_lookup::MachineLookup;
pub use machine_state::MachineState;
pub use read::{Directories, StoredRecords, read_machine_infos};
pub use record_key::{RecordKey, reboot_groups};
pub use scope::{Scope, text_of_pattern};
pub use secret_access::{SecretAccess, SecretObstacle, SecretRecords};
pub use snapshot::{Changes, Snapshot, machine_infos};
pub use table::{Invalid, Row, set_entry};
pub use units::expand_units;
pub use view::{ClusterView, CopyKey, UnitFailure};
