//! Migrates the unit records that an earlier parser has derived, before any round plans with them.

use std::sync::Arc;

use tokio::time::Instant;

use muster_model::options::PARSER_VERSION;

use super::{ActiveScheduler, RETRY_DELAY};
use crate::migration::{outdated_records, read_migrated, write_migrated};

impl ActiveScheduler<'_> {
    /// Returns when to try the round again, if it has met such records.
    ///
    /// With access control, a machine may not write unit records, and the agents of the members do so instead. The scheduler
    /// does not wait for them: its cache gets the migrated records in any case.
    pub(super) async fn migrate_records(&mut self) -> Option<Instant> {
        let (client, outdated) = (&self.scheduler.client, outdated_records(&self.cache.cluster.snapshot));
        if outdated.is_empty() {
            return None;
        }
        let migration = async {
            let migrated = read_migrated(client, outdated).await?;
            match write_migrated(client, &migrated).await {
                Err(error) if !error.is_denied() => Err(error),
                _ => Ok(migrated),
            }
        };
        let migrated = match migration.await {
            Ok(migrated) => migrated,
            Err(error) => {
                tracing::warn!(%error, "cannot migrate the records of units; scheduling waits for that");
                return Some(Instant::now() + RETRY_DELAY);
            }
        };
        for mut unit in migrated {
            // The options of a file that the store has lost must do as they are.
            let record = &mut unit.stored.record;
            let previous = record.update.iter_mut().flat_map(|update| &mut update.previous);
            for options in previous.map(|version| &mut version.options).chain([&mut record.options]) {
                options.parser = options.parser.max(PARSER_VERSION);
            }
            Arc::make_mut(&mut self.cache.cluster.snapshot).units.replace(&unit.name, unit.stored);
        }
        Some(Instant::now())
    }
}
