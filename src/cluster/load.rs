//! Reads a [`ClusterView`] from the store.

use muster_client::{Client, ClientError};
use muster_model::homes::transfer::REPORTS_DIR;
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::certificate::ADMISSIONS_DIR;
use muster_model::records::expectation::EXPECTED_DIR;
use muster_model::records::notify::NOTIFY_DIR;
use muster_model::{
    ASSIGNMENTS_DIR, CERTIFICATES_DIR, HEARTBEATS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR,
    REBOOT_DIR, REFUSED_MACHINES_DIR, REVOCATIONS_DIR, UNITS_DIR,
};

use crate::{ClusterView, Directories, Snapshot};

/// Every directory whose records count for the cluster's health. The results of runs and the package lists of patch
/// rollouts are too large to read for every status.
pub const ALL_RECORDS: Directories<'static> = Directories {
    required: &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR, MACHINE_SETTINGS_DIR],
    optional: &[
        REFUSED_MACHINES_DIR,
        CERTIFICATES_DIR,
        BUDGETS_DIR,
        REBOOT_DIR,
        HEARTBEATS_DIR,
        EXPECTED_DIR,
        NOTIFY_DIR,
        REPORTS_DIR,
    ],
};

impl ClusterView {
    /// Loads a partial view: only unit records, online machines and unit states.
    pub async fn load_units(client: &Client) -> Result<Self, ClientError> {
        Ok(Self::new(Snapshot::load(client, &[UNITS_DIR, MACHINES_DIR]).await?))
    }

    pub async fn load(client: &Client) -> Result<Self, ClientError> {
        let optional = &[REFUSED_MACHINES_DIR, ADMISSIONS_DIR, REVOCATIONS_DIR, REPORTS_DIR];
        Ok(Self::new(Snapshot::load_permitted(client, Directories { optional, ..ALL_RECORDS }).await?))
    }

    /// Loads everything that the list of problems depends on.
    pub async fn load_all(client: &Client) -> Result<Self, ClientError> {
        Ok(Self::new(Snapshot::load_permitted(client, ALL_RECORDS).await?))
    }
}
