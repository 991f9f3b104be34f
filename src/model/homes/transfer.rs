//! The records of a *transfer*: the move of a sticky group together with its data.
//!
//! An operator writes the order, the scheduler the progress, and each of the two machines its own report. Every machine may
//! become the scheduler, so only the order and a machine's own report decide whether that machine hands out or replaces data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::strip_controls;

use crate::options::local_data::DataLocation;
use crate::{ASSIGNMENTS_DIR, Key, RecordTime};

pub const ORDERS_DIR: &str = "/muster/balance/orders";
pub const REPORTS_DIR: &str = "/muster/balance/reports";
/// Inside the placements directory, so that one watch sees both in order.
pub const PROGRESS_DIR: &str = "/muster/schedule/transfers";

/// Lifetime of an order and of a report. A report is written later, so it outlasts the order that it closes.
pub const TRANSFER_TTL_SECONDS: u64 = 7 * 24 * 60 * 60;

/// The route of an agent's API that measures data.
pub const USAGE_ROUTE: &str = "data/usage";
/// The route of an agent's API that returns a [`UnitSurvey`].
pub const SURVEY_ROUTE: &str = "data/survey";
/// The route of an agent's API that hands data to the target of a transfer.
pub const ARCHIVE_ROUTE: &str = "data/archive";

/// The reason of a transfer that an operator has ended.
pub const CALLED_OFF: &str = "it was called off";

const MAX_FAILURE_CHARS: usize = 600;

/// `/muster/balance/orders/UNIT`, where `UNIT` is the group's first sticky unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferOrder {
    pub id: u32,
    /// The units of the group, each with the hash of the file from which `data` was derived.
    pub units: BTreeMap<UnitName, String>,
    pub from: MachineId,
    pub to: MachineId,
    pub data: Vec<DataLocation>,
    /// The state directories in `data` that systemd keeps in `/var/lib/private`, because of `DynamicUser=`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub private: Vec<DataLocation>,
    /// Size of the data at the time of the order.
    pub bytes: u64,
    /// Data that already lies on the target may be set aside.
    pub force: bool,
    /// The directories into which the target puts that data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<String>,
    /// For each volume that has them, podman's options for its owner, such as `uid=70,gid=70`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub owners: BTreeMap<String, String>,
    /// The [`DataUsage::inode`] of each location on the source, before the group stopped.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub inodes: BTreeMap<String, u64>,
    /// The order belongs to a drain of `from`, and ends with it.
    pub drain: bool,
    pub since: RecordTime,
}

/// `/muster/schedule/transfers/UNIT`. It repeats the order, because the group stays on the target even if that expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferProgress {
    pub order: TransferOrder,
    pub phase: TransferPhase,
    /// Why the transfer waits or has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TransferPhase {
    /// The group still runs on the source.
    Waiting,
    /// The group may run nowhere.
    Copying,
    /// The group may run only on the target. This phase never leads to `Failed`.
    Starting,
    /// The target is the group's home.
    Done,
    /// The group stays on the source.
    Failed,
}

/// `/muster/balance/reports/MACHINE/UNIT`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferReport {
    /// The [`TransferOrder::id`].
    pub id: u32,
    pub stage: TransferStage,
    /// The target has begun to set its data aside, whatever came of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "installing")]
    pub is_installing: bool,
}

impl TransferReport {
    /// Returns whether this report of the source opens the data of the order `id`.
    pub fn offers(&self, id: u32) -> bool {
        self.id == id && self.stage == TransferStage::Stopped
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TransferStage {
    /// The agent is ready for the transfer. The target has the images of the units.
    Accepted,
    /// The source no longer has the units, and hands out their data.
    Stopped,
    /// The target has fetched this many bytes.
    Receiving(u64),
    /// The target has the verified data on its disk, where the units expect it.
    Received,
    Failed(#[serde(deserialize_with = "deserialize_failure")] String),
    /// The machine takes no further part.
    Closed,
}

/// The data at one [`DataLocation`] of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataUsage {
    pub exists: bool,
    /// The volume or directory is not empty.
    pub has_data: bool,
    /// podman mounts the volume from a device or through a plugin.
    pub is_external: bool,
    /// The state directory is a link into `/var/lib/private`.
    pub is_private: bool,
    /// Disk space in use.
    pub bytes: u64,
    /// Identifies the file system that holds the location, or would hold it.
    pub device: u64,
    pub free_bytes: u64,
    /// The mount points below the location, relative to it. They are no part of its data.
    #[serde(default)]
    pub mounts: Vec<String>,
    /// The first few symbolic links that lead out of the location, as `NAME -> TARGET`, and the number of all.
    #[serde(default)]
    pub outward_links: (Vec<String>, u64),
    /// The directory into which the present data would be set aside, without the order's id.
    #[serde(default)]
    pub aside_prefix: Option<String>,
    /// podman's options for the owner of a volume.
    #[serde(default)]
    pub owner: Option<String>,
    /// The state directory is a symbolic link that systemd has not made for `DynamicUser=`.
    #[serde(default)]
    pub is_link: bool,
    /// A running service that may write to the location.
    #[serde(default)]
    pub writer: Option<String>,
    /// Tells the directory from the mount point that it may cover.
    #[serde(default)]
    pub inode: Option<u64>,
    /// The services that run as the owner of the location, or have it as their working directory.
    #[serde(default)]
    pub possible_writers: BTreeSet<String>,
}

/// One machine's report on a unit's mounts and missing requirements.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitSurvey {
    /// The unit's checked port, if a program listens on it.
    #[serde(default)]
    pub taken_port: Option<u16>,
    /// What podman has mounted into the unit's container, each with whether it is writable. `None` if there is no container.
    pub mounts: Option<Vec<(DataLocation, bool)>>,
    /// The programs, users and groups that the unit needs and the machine lacks, such as "the user postgres".
    pub missing: Vec<String>,
    pub has_tar: bool,
}

/// Returns the name of a directory that belongs to the order `id`.
pub fn with_order_id(prefix: &str, id: u32) -> String {
    format!("{prefix}{id:08x}")
}

/// `/muster/assignments/MACHINE/transfers`: the orders that a machine should look at. It spares agents a watch of their own.
pub type TransferNotice = BTreeSet<UnitName>;

impl TransferPhase {
    /// Returns whether the transfer decides where its units run.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Copying | Self::Starting)
    }

    pub fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Failed)
    }
}

impl fmt::Display for TransferPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Waiting => "waiting",
            Self::Copying => "copying",
            Self::Starting => "starting",
            Self::Done => "done",
            Self::Failed => "failed",
        })
    }
}

impl TransferStage {
    /// Returns whether the machine never leaves this stage for the same order.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Received | Self::Failed(_) | Self::Closed)
    }
}

fn deserialize_failure<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(strip_controls(
        &String::deserialize(deserializer)?.chars().take(MAX_FAILURE_CHARS).collect::<String>(),
    ))
}

pub fn order_key(unit: &UnitName) -> Key<TransferOrder> {
    Key::new(format!("{ORDERS_DIR}/{unit}"))
}

pub fn parse_order_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(ORDERS_DIR)?.strip_prefix('/')?.parse().ok()
}

pub fn progress_key(unit: &UnitName) -> Key<TransferProgress> {
    Key::new(format!("{PROGRESS_DIR}/{unit}"))
}

pub fn parse_progress_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(PROGRESS_DIR)?.strip_prefix('/')?.parse().ok()
}

pub fn report_key(unit: &UnitName, machine: &MachineId) -> Key<TransferReport> {
    Key::new(format!("{REPORTS_DIR}/{machine}/{unit}"))
}

pub fn parse_report_key(key: &str) -> Option<(UnitName, MachineId)> {
    let (machine, unit) = key.strip_prefix(REPORTS_DIR)?.strip_prefix('/')?.split_once('/')?;
    Some((unit.parse().ok()?, machine.parse().ok()?))
}

pub fn notice_key(id: &MachineId) -> String {
    format!("{ASSIGNMENTS_DIR}/{id}/transfers")
}

pub fn parse_notice_key(key: &str) -> Option<MachineId> {
    key.strip_prefix(ASSIGNMENTS_DIR)?.strip_prefix('/')?.strip_suffix("/transfers")?.parse().ok()
}
