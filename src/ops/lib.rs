//! Every change of the cluster's desired state: its rules, its preview and its writes. The commands, the dashboard and
//! fleet's API only parse requests and word results.
//!
//! - [`Plan`] changes units, and [`folder`] derives such changes from a folder of unit files.
//! - [`MachineChange`] changes a machine's settings, and [`removal`] deletes what a lost machine has left.
//! - [`adoption`], [`budget`] and [`run`] change adopted units, disruption budgets and `muster run` commands.
//! - [`notify`] and [`expectation`] change notification channels, mutes and expected heartbeats.
//! - [`UpdateChange`] pauses and resumes rolling updates, and [`reboot`] requests, cancels and pauses reboots.
//! - [`placement`] moves a unit on request, with or without its data; [`left_behind`] lists the data that no unit uses.
//! - [`secret`] sets secrets and updates their units.
//! - [`preview`] runs the scheduler's planner on a changed copy of the cluster state.

pub mod adoption;
pub mod budget;
mod conditions;
pub mod erasure;
mod error;
pub mod expectation;
pub mod folder;
pub mod heartbeat;
pub mod host_monitor;
pub mod left_behind;
pub mod machine;
pub mod notify;
pub mod patch;
pub mod placement;
pub mod preview;
pub mod reboot;
pub mod reboot_policy;
pub mod removal;
pub mod run;
pub mod secret;
mod unit;

pub use adoption::{release_adopted_units, require_not_adopted};
pub use error::OpsError;
pub use machine::MachineChange;
pub use unit::admission::{ChangeOrigin, require_allowed_names};
pub use unit::change::{ChangeRequest, Replaces, UnitCommand, UnitEffect};
pub use unit::consequences::empty_start_question;
pub use unit::files::{ParsedUnit, parse_unit, read_stored_unit_file};
pub(crate) use unit::history::current_user_at_host;
pub use unit::history::{current_revision, read_revision, revisions};
pub use unit::image::{pull_change, read_image_digests};
pub use unit::job::{require_job, run_now_change};
pub use unit::migration::read_behaviour_changes;
pub use unit::pinning::{SecretPinner, find_revision, is_stored_file, text_with_stored_versions};
pub use unit::plan::Plan;
pub use unit::records::{UnitRecords, is_cluster_unit, read_record, require_record};
pub use unit::rollback::rollback_change;
pub use unit::update::{
    UpdateChange, UpdateCommand, is_updated_in_steps, read_update_status, require_updatable,
    retire_replaced_versions,
};
pub use unit::verify::verify_units;
