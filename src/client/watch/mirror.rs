//! A local copy of a store directory, kept up to date by a watch.
//!
//! While the store is unreachable, the copy keeps its last state. A missing directory is distinct from an empty one, so
//! that callers do not mistake lost data for an empty desired state.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use muster_base::process;
use muster_base::util::backoff::Backoff;
use muster_model::tree::{DirectoryTree, KeyChange, KeyState, VersionedValue};

use crate::backend::TtlRequirement;
use crate::{Client, ClientError, GetOptions, KeyNode, KeyResponse, WatchEvent};

/// Time for which a watch without events must stay open before the retry backoff is reset. Without this delay, a server
/// that rejects every watch would be retried in a busy loop.
const BACKOFF_RESET_DELAY: Duration = Duration::from_secs(5);

/// The keys that have changed in a mirrored store directory. Callers use it to process only the changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangedMirrorKeys {
    /// Keys that were written or deleted, not counting directories. The set may be empty.
    Files(BTreeSet<String>),
    /// The whole directory was read from the store again, so any key in it may have changed.
    Everything,
}

/// Collects the keys that change in a mirrored store directory until the subscriber takes them.
#[derive(Clone, Debug)]
pub struct ChangeFeed(Arc<Mutex<ChangedMirrorKeys>>);

impl ChangeFeed {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(ChangedMirrorKeys::Everything)))
    }

    /// Returns the changes since the last call. The first call returns `Everything`.
    pub fn take(&self) -> ChangedMirrorKeys {
        std::mem::replace(
            &mut *self.0.lock().expect("feed lock poisoned"),
            ChangedMirrorKeys::Files(BTreeSet::new()),
        )
    }
}

/// Lock guard that keeps a mirror's contents from changing.
pub struct MirrorLockGuard<'a>(MutexGuard<'a, Option<DirectoryTree>>);

impl MirrorLockGuard<'_> {
    /// Returns the local copy of the directory, or `None` if it has not been loaded from the store yet.
    pub fn tree(&self) -> Option<&DirectoryTree> {
        self.0.as_ref()
    }
}

/// A local copy of a store directory. Clones share the copy; dropping the last one stops the watch.
#[derive(Clone)]
pub struct Mirror {
    shared: Arc<MirrorState>,
    change_receiver: watch::Receiver<u64>,
    _sync_task: Arc<AbortOnDropHandle<()>>,
}

struct MirrorState {
    dir: String,
    tree: Mutex<Option<DirectoryTree>>,
    is_denied: AtomicBool,
    history_losses: AtomicU64,
    requested_reloads: watch::Sender<u64>,
    /// The value of `requested_reloads` when the read of `tree` began.
    completed_reloads: AtomicU64,
    /// Counter that is incremented whenever the mirrored directory changes, to wake waiting tasks.
    change_counter: watch::Sender<u64>,
    feeds: Mutex<Vec<Weak<Mutex<ChangedMirrorKeys>>>>,
}

impl MirrorState {
    fn tree(&self) -> MutexGuard<'_, Option<DirectoryTree>> {
        self.tree.lock().expect("mirror lock poisoned")
    }

    fn replace(&self, new_tree: DirectoryTree, reloads: u64) {
        let mut tree = self.tree();
        *tree = Some(new_tree);
        self.completed_reloads.store(reloads, Ordering::SeqCst);
        self.is_denied.store(false, Ordering::Relaxed);
        self.update_feeds(|changed| *changed = ChangedMirrorKeys::Everything);
        drop(tree);
        self.change_counter.send_modify(|count| *count += 1);
    }

    /// Applies one key change to the local copy of the directory. Set `is_in_order` if all earlier changes have been
    /// applied; the copy's store index then advances to the index of `change`.
    fn apply(&self, change: &KeyChange<'_>, is_in_order: bool) {
        let mut copy = self.tree();
        let Some(tree) = &mut *copy else { return };
        if is_in_order {
            tree.index = tree.index.max(change.index);
        }
        let mut files = Vec::new();
        let differs = tree.apply_and_notify(&self.dir, change, |file| files.push(file));
        // Update the change feeds while the tree is locked, so that every change a reader sees in the tree is already in
        // its feed.
        self.update_feeds(|changed| {
            if let ChangedMirrorKeys::Files(keys) = changed {
                keys.extend(files.iter().cloned());
            }
        });
        drop(copy);
        if differs {
            self.change_counter.send_modify(|count| *count += 1);
        }
    }

    fn update_feeds(&self, update: impl Fn(&mut ChangedMirrorKeys)) {
        let mut feeds = self.feeds.lock().expect("feeds lock poisoned");
        feeds.retain(|feed| feed.strong_count() > 0);
        for feed in feeds.iter().filter_map(Weak::upgrade) {
            update(&mut feed.lock().expect("feed lock poisoned"));
        }
    }
}

impl Mirror {
    /// Starts mirroring `dir`. Needs a tokio runtime.
    pub fn open(client: &Client, dir: &str) -> Self {
        let (changes, mut seen) = watch::channel(0);
        seen.mark_changed();
        let shared = Arc::new(MirrorState {
            dir: dir.into(),
            tree: Mutex::new(None),
            is_denied: AtomicBool::new(false),
            history_losses: AtomicU64::new(0),
            requested_reloads: watch::Sender::new(0),
            completed_reloads: AtomicU64::new(0),
            change_counter: changes,
            feeds: Mutex::default(),
        });
        let task = process::spawn(mirror_directory(client.clone(), Arc::clone(&shared)));
        Self { shared, change_receiver: seen, _sync_task: Arc::new(AbortOnDropHandle::new(task)) }
    }

    /// Waits for a change that this handle has not seen. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.change_receiver.changed().await.is_err() {
            // Happens only at runtime shutdown.
            std::future::pending::<()>().await;
        }
    }

    /// Calls `reader` with the local copy of the directory. Returns `None` if the directory has not been loaded from the
    /// store yet.
    pub fn read<T>(&self, reader: impl FnOnce(&DirectoryTree) -> T) -> Option<T> {
        self.shared.tree().as_ref().map(reader)
    }

    /// Like [`Self::read`], but also returns `None` until the copy has all changes up to the store index `index`.
    pub fn read_since<T>(&self, index: u64, reader: impl FnOnce(&DirectoryTree) -> T) -> Option<T> {
        self.shared.tree().as_ref().filter(|tree| tree.index >= index).map(reader)
    }

    /// Returns whether the store denied the last read, so that the copy no longer follows it.
    pub fn is_denied(&self) -> bool {
        self.shared.is_denied.load(Ordering::Relaxed)
    }

    /// Returns how often the watch has missed events, as it does in a restore. The count rises before the copy changes.
    pub fn history_losses(&self) -> u64 {
        self.shared.history_losses.load(Ordering::SeqCst)
    }

    /// Reads the directory again in the background.
    pub fn reload(&self) {
        self.shared.requested_reloads.send_modify(|count| *count += 1);
    }

    /// Returns whether the copy may be older than the last call of [`Self::reload`].
    pub fn is_reloading(&self) -> bool {
        self.shared.completed_reloads.load(Ordering::SeqCst) < *self.shared.requested_reloads.borrow()
    }

    /// Locks the local copy of the directory. Hold the guard only briefly, because it blocks updates to the copy.
    pub fn lock(&self) -> MirrorLockGuard<'_> {
        MirrorLockGuard(self.shared.tree())
    }

    /// Returns a feed that collects the keys that change in the mirrored directory. A change reaches the feed before
    /// [`Mirror::read`] can see it.
    pub fn change_feed(&self) -> ChangeFeed {
        let feed = ChangeFeed::new();
        self.shared.feeds.lock().expect("feeds lock poisoned").push(Arc::downgrade(&feed.0));
        feed
    }

    /// Updates the local copy from the `response` to a write, so that the writer sees its change before the watch event
    /// arrives.
    pub fn apply_response(&self, response: &KeyResponse) {
        self.shared.apply(&to_key_change(&response.action, &response.node), false);
    }
}

/// Reads and watches the directory, starting over whenever the watch fails.
async fn mirror_directory(client: Client, shared: Arc<MirrorState>) {
    let (mut backoff, mut requests) = (Backoff::default(), shared.requested_reloads.subscribe());
    loop {
        let reloads = *requests.borrow_and_update();
        match read_directory(&client, &shared.dir).await {
            Ok(tree) => {
                let after = tree.index;
                shared.replace(tree, reloads);
                let since = Instant::now();
                let (received_event, error) = tokio::select! {
                    biased;
                    Ok(()) = requests.changed() => continue,
                    ended = apply_events(&client, &shared, after) => ended,
                };
                if matches!(error, ClientError::HistoryCleared { .. }) {
                    shared.history_losses.fetch_add(1, Ordering::SeqCst);
                }
                if received_event || since.elapsed() >= BACKOFF_RESET_DELAY {
                    backoff.reset();
                }
                tracing::debug!(dir = shared.dir, %error, "watch of a mirrored directory failed; reloading");
            }
            Err(error) => {
                if error.is_denied() && !shared.is_denied.swap(true, Ordering::Relaxed) {
                    shared.update_feeds(|changed| *changed = ChangedMirrorKeys::Everything);
                    shared.change_counter.send_modify(|count| *count += 1);
                }
                tracing::debug!(dir = shared.dir, %error, "cannot read a mirrored directory; retrying")
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn read_directory(client: &Client, dir: &str) -> Result<DirectoryTree, ClientError> {
    let options = GetOptions { recursive: true, ..GetOptions::linearizable() };
    match client.backend().read(dir, &options, TtlRequirement::Unused).await {
        Ok(response) => Ok(tree_from_response(response)),
        Err(error) if error.is_not_found() => {
            let index = error.etcd_error().map_or(0, |api| api.index);
            Ok(DirectoryTree { index, ..DirectoryTree::default() })
        }
        Err(error) => Err(error),
    }
}

/// Applies events until the watch fails. Returns whether any event arrived, and the error.
async fn apply_events(client: &Client, shared: &MirrorState, after: u64) -> (bool, ClientError) {
    let mut watch = client.watch(&shared.dir, true, Some(after));
    let mut received_event = false;
    loop {
        match watch.next().await {
            Ok(WatchEvent { action, node, .. }) => {
                received_event = true;
                shared.apply(&to_key_change(&action, &node), true);
            }
            Err(error) => return (received_event, error),
        }
    }
}

/// Flattens the response to a recursive read into a map from keys to values. Directories get no entry.
pub(crate) fn tree_from_response(answer: KeyResponse) -> DirectoryTree {
    let (exists, mut open, mut files) = (answer.node.dir, vec![answer.node], Vec::new());
    while let Some(node) = open.pop() {
        open.extend(node.nodes.into_iter().rev());
        if !node.dir {
            let value = node.value.unwrap_or_default();
            files.push((node.key, VersionedValue { value, modified_index: node.modified_index }));
        }
    }
    DirectoryTree { exists, files: files.into_iter().collect(), index: answer.index }
}

fn to_key_change<'a>(action: &str, node: &'a KeyNode) -> KeyChange<'a> {
    let state = match action {
        "delete" | "compareAndDelete" | "expire" => KeyState::Deleted,
        _ if node.dir => KeyState::Directory,
        _ => KeyState::File(node.value.as_deref().unwrap_or_default()),
    };
    KeyChange { key: &node.key, index: node.modified_index, state }
}
