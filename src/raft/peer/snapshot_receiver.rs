//! Receives snapshots from peers. A partial file is deleted as soon as its connection closes, its sender starts another
//! transfer, or an error occurs.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tokio::fs::File;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};

use crate::state::background;
use crate::state::snapshot::SnapshotDir;

/// Maximum number of members that may send a snapshot to this node at once. It is more than one because a former leader
/// may still be sending.
const MAX_CONCURRENT_TRANSFERS: usize = 4;

/// Maximum size of a received snapshot. The limit exists because the snapshot's contents must fit in memory.
const MAX_SNAPSHOT_BYTES: u64 = 64 << 30;

/// Snapshots being received, at most one per sender. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct IncomingSnapshots(Arc<Mutex<IncomingSnapshotsInner>>);

#[derive(Debug, Default)]
struct IncomingSnapshotsInner {
    started_count: u64,
    /// Snapshot transfers in progress. Maps the sender's member id to the transfer's number and its temporary file.
    by_sender: BTreeMap<u64, (u64, PathBuf)>,
}

impl IncomingSnapshots {
    /// Starts a transfer from `member` into `path`, aborting that member's previous transfer.
    fn begin(&self, member: u64, path: &Path) -> io::Result<PartialSnapshot> {
        let mut open = self.0.lock().expect("transfers lock poisoned");
        if !open.by_sender.contains_key(&member) && open.by_sender.len() >= MAX_CONCURRENT_TRANSFERS {
            return Err(io::Error::other("too many concurrent snapshot transfers"));
        }
        open.started_count += 1;
        let number = open.started_count;
        let earlier = open.by_sender.insert(member, (number, path.to_path_buf()));
        drop(open);
        if let Some((_, earlier)) = earlier {
            remove_in_background(earlier);
        }
        Ok(PartialSnapshot { transfers: self.clone(), member, number, path: path.to_path_buf() })
    }

    /// Marks transfer `number` from `member` as complete, so that the member's next transfer does not delete the file.
    /// Returns `false` if a newer transfer has already replaced this one.
    fn mark_complete(&self, member: u64, number: u64) -> bool {
        let mut open = self.0.lock().expect("transfers lock poisoned");
        let known = open.by_sender.get(&member).is_some_and(|(known, _)| *known == number);
        if known {
            open.by_sender.remove(&member);
        }
        known
    }

    /// Whether `number` is still the member's current transfer.
    fn is_current_transfer(&self, member: u64, number: u64) -> bool {
        let open = self.0.lock().expect("transfers lock poisoned");
        open.by_sender.get(&member).is_some_and(|(known, _)| *known == number)
    }
}

/// Temporary file of an incoming snapshot. Deleted on drop unless it has been renamed.
#[derive(Debug)]
pub(crate) struct PartialSnapshot {
    transfers: IncomingSnapshots,
    member: u64,
    number: u64,
    path: PathBuf,
}

impl PartialSnapshot {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for PartialSnapshot {
    fn drop(&mut self) {
        if let Ok(mut open) = self.transfers.0.lock()
            && open.by_sender.get(&self.member).is_some_and(|(number, _)| *number == self.number)
        {
            open.by_sender.remove(&self.member);
        }
        remove_in_background(std::mem::take(&mut self.path));
    }
}

/// Deletes a file in the background, because deleting a large file is slow.
fn remove_in_background(path: PathBuf) {
    background::run_detached(move || match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, file = %path.display(), "cannot delete the file of a discarded snapshot transfer");
        }
        _ => {}
    });
}

/// Receives the snapshots of one connection, one at a time.
pub(crate) struct SnapshotReceiver {
    transfers: IncomingSnapshots,
    member: u64,
    snapshot_dir: SnapshotDir,
    current: Option<CurrentTransfer>,
}

struct CurrentTransfer {
    /// Transfer id chosen by the sender.
    id: u64,
    file: File,
    received_bytes: u64,
    part: PartialSnapshot,
}

impl SnapshotReceiver {
    pub(crate) fn new(transfers: IncomingSnapshots, member: u64, snapshot_dir: SnapshotDir) -> Self {
        Self { transfers, member, snapshot_dir, current: None }
    }

    /// Stores a chunk of transfer `id`. Offset 0 starts a new transfer.
    ///
    /// # Errors
    /// The chunk is out of order, the snapshot is too large, or the disk fails. Any error aborts the transfer.
    pub(crate) async fn receive_chunk(&mut self, id: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        let result = self.write_chunk(id, offset, data).await;
        if result.is_err() {
            self.current = None;
        }
        result
    }

    async fn write_chunk(&mut self, id: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset == 0 {
            self.current = None;
            let part =
                self.transfers.begin(self.member, &self.snapshot_dir.incoming_path(crate::random_id()?))?;
            let file = File::create(part.path()).await?;
            self.current = Some(CurrentTransfer { id, file, received_bytes: 0, part });
        }
        let current = self.current.as_mut().filter(|current| current.id == id);
        let current = current.ok_or_else(|| io::Error::other("unknown transfer"))?;
        if !self.transfers.is_current_transfer(self.member, current.part.number) {
            return Err(io::Error::other("the sender started a newer snapshot transfer"));
        }
        if offset != current.received_bytes {
            return Err(io::Error::other("a snapshot chunk is missing"));
        }
        if current.received_bytes + data.len() as u64 > MAX_SNAPSHOT_BYTES {
            return Err(io::Error::other("the snapshot is too large"));
        }
        current.file.seek(io::SeekFrom::Start(offset)).await?;
        current.file.write_all(data).await?;
        current.received_bytes += data.len() as u64;
        Ok(())
    }

    /// Ends transfer `id` and returns its synced file.
    ///
    /// # Errors
    /// The file is not `length` bytes long, the transfer was superseded, or the disk fails.
    pub(crate) async fn finish(&mut self, id: u64, length: u64) -> io::Result<PartialSnapshot> {
        let current = self.current.take().filter(|current| current.id == id);
        let CurrentTransfer { file, received_bytes: received, part, .. } =
            current.ok_or_else(|| io::Error::other("unknown transfer"))?;
        if received != length {
            return Err(io::Error::other("the snapshot is not complete"));
        }
        file.sync_all().await?;
        if !self.transfers.mark_complete(self.member, part.number) {
            return Err(io::Error::other("the sender started a newer snapshot transfer"));
        }
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// Waits until `directory` has `count` files, since deletion is asynchronous, and returns them.
    async fn wait_for_files(directory: &Path, count: usize) -> Vec<PathBuf> {
        let until = Instant::now() + Duration::from_secs(30);
        loop {
            let all: Vec<_> =
                std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
            if all.len() == count {
                return all;
            }
            assert!(Instant::now() < until, "{all:?}");
            tokio::task::yield_now().await;
        }
    }

    fn receiver(transfers: &IncomingSnapshots, member: u64, directory: &Path) -> SnapshotReceiver {
        SnapshotReceiver::new(
            transfers.clone(),
            member,
            SnapshotDir::open(directory.join(member.to_string())).unwrap(),
        )
    }

    #[tokio::test]
    async fn abandoned_transfer_files_are_deleted() {
        let root = tempfile::tempdir().unwrap();
        let transfers = IncomingSnapshots::default();
        let mut first = receiver(&transfers, 1, root.path());
        let snapshot_dir = root.path().join("1");
        first.receive_chunk(5, 0, b"abc").await.unwrap();
        wait_for_files(&snapshot_dir, 1).await;
        // A new transfer on the same connection.
        first.receive_chunk(6, 0, b"abc").await.unwrap();
        wait_for_files(&snapshot_dir, 1).await;
        assert!(first.receive_chunk(5, 3, b"d").await.is_err());
        wait_for_files(&snapshot_dir, 0).await;
        // A new transfer on another connection.
        first.receive_chunk(7, 0, b"abc").await.unwrap();
        let mut second = SnapshotReceiver::new(transfers.clone(), 1, first.snapshot_dir.clone());
        second.receive_chunk(8, 0, b"abcd").await.unwrap();
        wait_for_files(&snapshot_dir, 1).await;
        assert!(first.receive_chunk(7, 3, b"d").await.is_err());
        let part = second.finish(8, 4).await.unwrap();
        assert_eq!(std::fs::read(part.path()).unwrap(), b"abcd");
        // A new transfer must not delete the file that is being installed.
        first.receive_chunk(10, 0, b"ab").await.unwrap();
        wait_for_files(&snapshot_dir, 2).await;
        assert_eq!(std::fs::read(part.path()).unwrap(), b"abcd");
        assert!(first.finish(10, 3).await.is_err());
        wait_for_files(&snapshot_dir, 1).await;
        // A file that was not installed is deleted on drop.
        drop(part);
        wait_for_files(&snapshot_dir, 0).await;
        // The connection closes.
        second.receive_chunk(9, 0, b"abc").await.unwrap();
        wait_for_files(&snapshot_dir, 1).await;
        drop(second);
        wait_for_files(&snapshot_dir, 0).await;
        assert!(transfers.0.lock().unwrap().by_sender.is_empty());
    }

    #[tokio::test]
    async fn chunks_must_be_sequential_and_transfers_are_limited() {
        let root = tempfile::tempdir().unwrap();
        let transfers = IncomingSnapshots::default();
        let mut one = receiver(&transfers, 0, root.path());
        assert!(one.receive_chunk(1, 7, b"x").await.is_err(), "it never began");
        one.receive_chunk(1, 0, b"ab").await.unwrap();
        assert!(one.receive_chunk(1, 3, b"x").await.is_err(), "a piece is missing");
        wait_for_files(&root.path().join("0"), 0).await;
        one.receive_chunk(2, 0, b"ab").await.unwrap();
        assert!(one.finish(2, 3).await.is_err(), "it is too short");
        wait_for_files(&root.path().join("0"), 0).await;

        let mut all: Vec<SnapshotReceiver> = (0..MAX_CONCURRENT_TRANSFERS as u64)
            .map(|member| receiver(&transfers, member, root.path()))
            .collect();
        for receiver in &mut all {
            receiver.receive_chunk(1, 0, b"ab").await.unwrap();
        }
        let mut late = receiver(&transfers, 9, root.path());
        assert!(late.receive_chunk(1, 0, b"ab").await.is_err());
        all.pop();
        late.receive_chunk(1, 0, b"ab").await.unwrap();
    }
}
