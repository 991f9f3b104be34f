//! Keeps unit records up to date: migrates those of earlier parsers, and retires the unit files that successful updates have
//! replaced, whichever command or API began the update.
//!
//! A machine may not write unit records, so only an agent that also holds a user's certificate does this. In a cluster
//! from `muster init`, these are the agents of the store members.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_base::util::log_throttle::LogThrottle;
use muster_client::{ChangedMirrorKeys, Client, Mirror};
use muster_cluster::Snapshot;
use muster_model::UNITS_DIR;
use muster_model::records::update::{UPDATES_DIR, UpdatePhase};
use muster_ops::{self as ops, OpsError};
use muster_schedule::migration::{outdated_records, read_migrated, write_migrated};

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Follows the store with the client `machine`, and changes unit records with `operator`. Never returns.
pub async fn maintain(machine: Client, operator: Client) {
    let _endpoint_refresh = operator.spawn_endpoint_refresh();
    tokio::join!(migrate_records(&machine, &operator), retire_replaced_files(&machine, &operator));
}

/// Ends if `operator` may not write unit records.
async fn migrate_records(machine: &Client, operator: &Client) {
    let mut mirror = Mirror::open(machine, UNITS_DIR);
    let (changes, error_log): (_, LogThrottle) = (mirror.change_feed(), LogThrottle::new());
    let mut has_failed = false;
    loop {
        let changed = mirror.read(|tree| match changes.take() {
            ChangedMirrorKeys::Files(keys) if !has_failed => {
                Snapshot::from_files(keys.iter().filter_map(|key| tree.files.get_key_value(key)))
            }
            _ => Snapshot::from_files(&tree.files),
        });
        if let Some(outdated) = changed.as_ref().map(outdated_records) {
            let outcome =
                async { write_migrated(operator, &read_migrated(machine, outdated).await?).await }.await;
            has_failed = outcome.is_err();
            if let Err(error) = outcome {
                if error_log.should_log_now() {
                    tracing::warn!(%error, "cannot store the migrated records of units; commands still see their old options");
                }
                if error.is_denied() {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        mirror.changed().await;
    }
}

async fn retire_replaced_files(machine: &Client, operator: &Client) {
    let mut mirror = Mirror::open(machine, UPDATES_DIR);
    let error_log: LogThrottle = LogThrottle::new();
    let mut handled = BTreeSet::new();
    loop {
        let mut updates =
            mirror.read(|tree| Snapshot::from_files(&tree.files).updates.to_map()).unwrap_or_default();
        updates.retain(|_, progress| progress.phase == UpdatePhase::Done && progress.waiting_for.is_empty());
        let succeeded: BTreeSet<_> =
            updates.into_iter().map(|(unit, progress)| (unit, progress.target)).collect();
        handled.retain(|update| succeeded.contains(update));
        for (unit, id) in &succeeded - &handled {
            if let Err(error) = ops::retire_replaced_versions(operator, &unit, id).await {
                if error_log.should_log_now() {
                    tracing::warn!(%unit, %error, "cannot retire the unit file that an update replaced; machines still accept it");
                }
                if !matches!(error, OpsError::Store(error) if error.is_denied()) {
                    continue;
                }
            }
            handled.insert((unit, id));
        }
        if handled == succeeded {
            mirror.changed().await;
        } else {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
