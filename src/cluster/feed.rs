//! Keeps a [`Snapshot`] current through watches.

use std::collections::BTreeSet;

use futures_util::future::select_all;

use muster_client::{ChangeFeed, ChangedMirrorKeys, Client, KeyResponse, Mirror};
use muster_config::ClientApi;
use muster_model::tree::is_at_or_below;

use super::read::Directories;
use super::snapshot::{Changes, Snapshot};

/// The unparsed copies of a feed's directories. Clones share the data, but each is notified of changes separately.
#[derive(Clone)]
pub struct Mirrors(Vec<(&'static str, Mirror)>);

impl Mirrors {
    /// # Panics
    /// Panics if the feed was opened without `directory`.
    pub fn get(&self, directory: &str) -> &Mirror {
        &self.0.iter().find(|(name, _)| *name == directory).expect("the directory is mirrored").1
    }

    /// Waits until any directory changes. Cancel-safe.
    pub async fn changed(&mut self) {
        let changes: Vec<_> = self.0.iter_mut().map(|(_, mirror)| Box::pin(mirror.changed())).collect();
        select_all(changes).await;
    }

    /// Waits until all directories have loaded, which never happens if the user may not read one.
    pub async fn wait_until_loaded(mut self) {
        while self.0.iter().any(|(_, mirror)| mirror.read(|_| ()).is_none()) {
            self.changed().await;
        }
    }

    /// Applies the response to a write, so that the writer sees its change before the watch event arrives.
    pub fn apply_response(&self, response: &KeyResponse) {
        for (_, mirror) in self.0.iter().filter(|(name, _)| is_at_or_below(&response.node.key, name)) {
            mirror.apply_response(response);
        }
    }
}

/// Watches directories for one [`Snapshot`]. While the store is unreachable, the snapshot keeps its last state.
pub struct SnapshotFeed {
    pub mirrors: Mirrors,
    /// Changed keys of each mirror, in the same order.
    feeds: Vec<ChangeFeed>,
    api: ClientApi,
    required: &'static [&'static str],
}

impl SnapshotFeed {
    pub fn open(client: &Client, Directories { required, optional }: Directories<'static>) -> Self {
        let mirrors: Vec<_> =
            required.iter().chain(optional).map(|name| (*name, Mirror::open(client, name))).collect();
        let feeds = mirrors.iter().map(|(_, mirror)| mirror.change_feed()).collect();
        Self { mirrors: Mirrors(mirrors), feeds, api: client.api(), required }
    }

    /// Parses the keys that have changed since the last call. Returns `None` until the required directories have loaded.
    pub fn update(&mut self, snapshot: &mut Snapshot) -> Option<Changes> {
        self.required.iter().try_for_each(|name| self.mirrors.get(name).read(|_| ()))?;
        snapshot.api = self.api;
        let mut changes = Changes::default();
        for ((name, mirror), feed) in self.mirrors.0.iter().zip(&self.feeds) {
            // Taking the keys under the mirror's lock gives a state that the directory has really had.
            mirror.read(|tree| {
                let keys: BTreeSet<String> = match feed.take() {
                    ChangedMirrorKeys::Files(keys) => keys,
                    ChangedMirrorKeys::Everything => {
                        changes.has_reloaded = true;
                        snapshot.loaded_directories.insert(name.to_string());
                        snapshot.keys_below(name).chain(tree.files.keys()).cloned().collect()
                    }
                };
                keys.iter().for_each(|key| snapshot.apply(key, tree.files.get(key), &mut changes));
            });
        }
        Some(changes)
    }
}
