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

use crate::{ClusterView, Directories, Scope, Snapshot};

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

/// The directories from which placements are planned. If a user may not read the heartbeats that have a TTL of their own,
/// their units count as unconfirmed. Without the budgets, no unit is preempted. After a restore, only the machines' reports
/// may tell where the newest data of a unit is.
pub const PLANNING_RECORDS: Directories<'static> = Directories {
    required: &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, MACHINE_SETTINGS_DIR, REBOOT_DIR],
    optional: &[HEARTBEATS_DIR, ASSIGNMENTS_DIR, BUDGETS_DIR, REPORTS_DIR],
};

const LISTED_RECORDS: Directories<'static> = Directories {
    optional: &[REFUSED_MACHINES_DIR, ADMISSIONS_DIR, REVOCATIONS_DIR, REPORTS_DIR],
    ..ALL_RECORDS
};

impl ClusterView {
    /// Reads `directories`. [`Snapshot::has_loaded`] tells which of the optional ones the view has.
    pub async fn load_from(
        client: &Client,
        directories: Directories<'_>,
        scope: Scope,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            may_declare_dead: true,
            ..Self::new(Snapshot::load_scope(client, directories, scope).await?)
        })
    }

    /// Loads the units and machines, without heartbeats, reboots and budgets.
    pub async fn load(client: &Client) -> Result<Self, ClientError> {
        Self::load_scope(client, Scope::Everything).await
    }

    /// Like [`Self::load`], for some units.
    pub async fn load_scope(client: &Client, scope: Scope) -> Result<Self, ClientError> {
        Self::load_from(client, LISTED_RECORDS, scope).await
    }

    /// Loads everything that the list of problems depends on, which includes what planners need.
    pub async fn load_all(client: &Client) -> Result<Self, ClientError> {
        Self::load_from(client, ALL_RECORDS, Scope::Everything).await
    }

    /// Like [`Self::load_all`], for the units of the placements, states and assignments that `scope` selects.
    pub async fn load_copies(client: &Client, scope: Scope) -> Result<Self, ClientError> {
        let directories =
            Directories { required: &[PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR], optional: &[] };
        let found = Snapshot::load_scope(client, directories, scope.clone()).await?;
        Self::load_from(client, ALL_RECORDS, scope.with_units_of_copies(&found)).await
    }

    /// Loads what planners need. That takes fewer rights than [`Self::load`].
    pub async fn load_for_planning(client: &Client) -> Result<Self, ClientError> {
        Self::load_from(client, PLANNING_RECORDS, Scope::Everything).await
    }

    /// Loads a partial view: only unit records, online machines and unit states.
    pub async fn load_units(client: &Client, scope: Scope) -> Result<Self, ClientError> {
        Self::load_from(client, Directories { required: &[UNITS_DIR, MACHINES_DIR], optional: &[] }, scope)
            .await
    }
}
