//! The backup as it is restored: without what has happened on machines since, or must not happen again.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::restore::{MERGED_DIRS, RestoreEffects, RestoreMerge, read_live_nodes};
use muster_model::tree::StoredNodes;
use muster_model::{ASSIGNMENTS_DIR, PLACEMENTS_DIR};
use muster_store::BackupSummary;
use muster_store::backup::edited::{EditedBackup, read_nodes};
use muster_store::backup::file::open_backup;

use crate::Failure;

/// Time for which a restore waits for the store to answer, as each of its steps does.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A verified backup file, and the cluster that it is restored into. That is empty until [`Self::read_cluster`].
pub(super) struct MergedBackup<'a> {
    path: &'a Path,
    summary: &'a BackupSummary,
    merge: RestoreMerge,
}

impl<'a> MergedBackup<'a> {
    pub(super) fn new(path: &'a Path, summary: &'a BackupSummary) -> Result<Self, Failure> {
        let backup = read_nodes(open_backup(path)?, summary, &MERGED_DIRS)
            .map_err(|error| read_error(path, &error))?;
        Ok(Self { path, summary, merge: RestoreMerge { backup, ..RestoreMerge::default() } })
    }

    pub(super) async fn read_cluster(&mut self, client: &Client) -> Result<(), Failure> {
        let id = client.cluster_id().await;
        (self.merge.live, self.merge.live_index) = read_with_retries(client).await?;
        // A new cluster with the same URLs has the same id, but fewer writes.
        self.merge.is_same_cluster =
            id == Some(self.summary.info.cluster_id) && self.merge.live_index >= self.summary.index;
        Ok(())
    }

    /// Returns whether a placement, home or assignment has changed since [`Self::read_cluster`].
    pub(super) async fn has_scheduler_moved_on(&self, client: &Client) -> Result<bool, Failure> {
        let (now, _) = read_with_retries(client).await?;
        let is_decision =
            |(key, _): &(&String, _)| key.starts_with(PLACEMENTS_DIR) || key.starts_with(ASSIGNMENTS_DIR);
        Ok(now.iter().filter(is_decision).ne(self.merge.live.iter().filter(is_decision)))
    }

    pub(super) fn effects(&self) -> RestoreEffects {
        self.merge.effects()
    }

    /// Opens the content to restore, in the format of a backup file. Returns `None` if that is the file itself.
    pub(super) fn open_edited(&self) -> Result<Option<Box<dyn Read>>, Failure> {
        let edits = self.merge.edits();
        if edits.is_empty() {
            return Ok(None);
        }
        let edited = EditedBackup::new(open_backup(self.path)?, self.summary, edits);
        Ok(Some(Box::new(edited.map_err(|error| read_error(self.path, &error))?)))
    }
}

async fn read_with_retries(client: &Client) -> Result<(StoredNodes, u64), Failure> {
    let deadline = Instant::now() + READ_TIMEOUT;
    loop {
        match read_live_nodes(client).await {
            Err(error) if error.is_unavailable() && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            read => return read.map_err(|error| Failure::new(format!("{error}; nothing was changed"))),
        }
    }
}

fn read_error(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(format!("cannot read {}: {error}; nothing was changed", path.display()))
}

/// Returns a line for each kind of effect that the restore has.
pub(super) fn render_effects(effects: &RestoreEffects) -> String {
    let names = |units: &[UnitName]| Vec::from_iter(units.iter().map(UnitName::to_string));
    let keeps = effects
        .keeps
        .iter()
        .map(|(unit, home)| format!("{unit} on {home} (moved since the backup)"))
        .collect();
    let lists = [
        ("Keeps", keeps),
        ("Stops", names(&effects.stops)),
        ("Starts", names(&effects.starts)),
        ("Changes", names(&effects.changes)),
        ("No longer sticky, and free to start on an old copy", names(&effects.loses_home)),
    ];
    let lists = lists.into_iter().filter(|(_, items)| !items.is_empty());
    lists.map(|(title, items)| format!("{title}: {}\n", items.join(", "))).collect()
}
