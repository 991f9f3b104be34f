//! The one parsed model of the cluster, from which the scheduler, the commands, the dashboard and fleet's API read.
//!
//! - A [`Snapshot`] is a set of [`Table`]s, one per kind of record. It parses a key once per change.
//! - A record that cannot be parsed stays in its table as [`Invalid`], so that no reader mistakes it for a missing one.
//! - [`Snapshot::load`] reads the store once. A [`SnapshotFeed`] keeps a snapshot current and reports the [`Changes`].
//! - `units` adds what is implied but not stored: replicas, their versions, and the links between timers and services.
//! - A [`ClusterView`] indexes a snapshot by unit and machine; [`view`] derives the states of updates, jobs and conditions.
//! - [`CopyStatus`] says whether a unit is serving on a machine.
//! - [`MachineLookup`] resolves machine names, and [`id_claim`] guards a machine id.
//!
//! A new kind of record needs a variant of [`RecordKey`] and an arm in [`Snapshot::set`].

mod copy;
mod enrolled;
mod feed;
pub mod id_claim;
mod ignored_units;
mod machine_lookup;
pub mod patch;
#[cfg(any(test, feature = "test-hooks"))]
pub mod random_writes;
mod record_key;
pub mod restore;
mod snapshot;
mod table;
mod units;
pub mod view;

pub use copy::{CopyGoal, CopyStatus, DownCause, Health, Lag, PortState, StartStage};
pub use enrolled::EnrolledMachines;
pub use feed::{Directories, Mirrors, SnapshotFeed};
pub use ignored_units::{read_host_monitor, read_ignored_units};
pub use machine_lookup::MachineLookup;
pub use record_key::{RecordKey, reboot_groups};
pub use snapshot::{Changes, Snapshot, machine_infos};
pub use table::{Invalid, Row, set_entry};
pub use units::expand_units;
pub use view::{ALL_RECORDS, AwaitedUnitState, ClusterView, LiveClusterView, ViewUpdate};
