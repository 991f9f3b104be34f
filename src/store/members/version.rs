//! Leader task that raises the cluster version once all members support a higher one.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use muster_format::{VERSION_0_3, Version, max_supported_version};
use muster_keyspace::Command;
use muster_keyspace::auth::{AuthCommand, AuthState, Permissions};
use muster_keyspace::batch::BatchError;
use muster_model::builtin_roles::{BuiltinRole, RolePermissions};

use crate::{Store, StoreError};

/// Delay between two attempts to raise the cluster version.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum time that a request waits for the cluster version that it needs. The wait helps in a new cluster, which
/// starts at the oldest version and raises it shortly afterwards.
const VERSION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

impl Store {
    /// Waits briefly until the cluster version is at least `needed`.
    ///
    /// # Errors
    /// `FailedPrecondition` if it stays lower.
    pub async fn wait_for_cluster_version(&self, needed: Version) -> Result<(), StoreError> {
        let state = self.node().state();
        if state.cluster_version().current() >= needed {
            return Ok(());
        }
        let mut changes = state.signals().watch_cluster_changes();
        let risen = changes.wait_for(|()| state.cluster_version().current() >= needed);
        let timeout = self.node().timeouts().add_latency_allowance(VERSION_WAIT_TIMEOUT);
        if tokio::time::timeout(timeout, risen).await.is_ok_and(|result| result.is_ok()) {
            return Ok(());
        }
        let error = BatchError::ClusterVersionTooLow { needed, cluster: state.cluster_version().current() };
        Err(StoreError::FailedPrecondition(error.to_string()))
    }

    /// Returns the name of a member that keeps the cluster version below `needed`, because it has not started with a
    /// binary of that version.
    pub fn member_below_version(&self, needed: Version) -> Option<String> {
        let id = {
            let keyspace = &self.node().state().read().keyspace;
            let is_below = |id: &u64| keyspace.members().get(*id).is_none_or(|it| it.version < needed);
            keyspace.member_list().members().keys().copied().find(is_below)?
        };
        let id = format!("{id:x}");
        let named = self.members().into_iter().find(|member| member.id == id && !member.name.is_empty());
        Some(named.map_or(id, |member| member.name))
    }
}

/// Proposes a higher cluster version whenever the members allow one, until `stop` is cancelled.
pub(crate) async fn run_version_upgrade_loop(store: Arc<Store>, stop: CancellationToken) {
    let mut cluster = store.node().state().signals().watch_cluster_changes();
    while !stop.is_cancelled() {
        #[cfg(feature = "test-hooks")]
        if !propose_upgrade_test_command(&store).await {
            stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
            continue;
        }
        let next = store.node().state().read().keyspace.upgrade_target_version();
        // Propose only a version that this process supports. A leader that runs a newer Muster will propose a higher
        // version.
        let Some(version) = next.filter(|version| *version <= max_supported_version()) else {
            stop.run_until_cancelled(cluster.changed()).await;
            continue;
        };
        if store.node().is_leader() {
            tracing::info!(%version, "all members support a newer version; raising the cluster version");
            if let Err(error) = raise_version(&store, version).await {
                tracing::info!(%error, "cannot raise the cluster version; retrying");
            }
        }
        stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
    }
}

/// Extends the built-in roles before it raises the version, so that the next leader repeats an interrupted attempt.
async fn raise_version(store: &Store, version: Version) -> Result<(), StoreError> {
    let is_new = store.node().state().cluster_version().current() < VERSION_0_3 && version >= VERSION_0_3;
    let grants = if is_new { role_upgrades(&store.auth().borrow()) } else { Vec::new() };
    for command in grants {
        if let Some(Err(error)) = store.propose(Command::Auth(Box::new(command))).await?.output.into_auth() {
            tracing::warn!(%error, "cannot extend a built-in role; run `muster role setup`");
        }
    }
    store.propose(Command::RaiseVersion { version }).await.map(drop)
}

fn role_upgrades(auth: &AuthState) -> Vec<AuthCommand> {
    let upgrade = |name: &str| {
        let builtin = BuiltinRole::named(name)?;
        let Permissions { read, write } = auth.role(name.as_bytes())?.permissions.clone();
        let current = RolePermissions { read: read.unwrap_or_default(), write: write.unwrap_or_default() };
        let RolePermissions { read, write } = builtin.upgrade_permissions(&current);
        let grant = Some(Permissions { read: Some(read), write: Some(write) }).filter(|it| !it.is_empty())?;
        Some(AuthCommand::UpdateRole { name: name.into(), grant: Some(grant), revoke: None })
    };
    auth.role_names().into_iter().filter_map(upgrade).collect()
}

/// For upgrade tests only: proposes a dummy command that belongs to a simulated future Muster version. Does nothing
/// until the cluster has been upgraded to that version. Returns `false` if the proposal failed.
#[cfg(feature = "test-hooks")]
async fn propose_upgrade_test_command(store: &Store) -> bool {
    let id = store.node().identity().member;
    let has_remark = {
        let replica = store.node().state().read();
        replica.keyspace.members().get(id).is_none_or(|attributes| attributes.remark.is_some())
    };
    if let Some(text) = muster_format::upgrade_test_field_value("said")
        && !has_remark
        && store.node().state().cluster_version().current() >= muster_format::SIMULATED_NEXT_VERSION
        && let Err(error) = store.propose(Command::Remark { id, text }).await
    {
        tracing::info!(%error, "cannot propose the upgrade test command; retrying");
        return false;
    }
    true
}
