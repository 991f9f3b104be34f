//! Fills a [`Snapshot`] from the store: once, or continuously through watches.

use std::collections::BTreeSet;

use futures_util::future::{BoxFuture, select_all, try_join_all};

use muster_client::{ChangeFeed, ChangedMirrorKeys, Client, ClientError, KeyResponse, Mirror};
use muster_config::ClientApi;
use muster_model::tree::{DirectoryTree, is_at_or_below};

use super::snapshot::{Changes, Snapshot};

/// The store directories that a reader wants in its snapshot. They must not overlap.
#[derive(Clone, Copy, Debug)]
pub struct Directories<'a> {
    pub required: &'a [&'a str],
    /// Directories that are left out if the user may not read them. A [`SnapshotFeed`] does not wait for them.
    pub optional: &'a [&'a str],
}

impl Snapshot {
    /// Reads directories concurrently. Each read is linearizable, but together they are not atomic.
    pub async fn load(client: &Client, required: &[&str]) -> Result<Self, ClientError> {
        Self::load_permitted(client, Directories { required, optional: &[] }).await
    }

    pub fn load_permitted<'a>(
        client: &'a Client,
        directories: Directories<'a>,
    ) -> BoxFuture<'a, Result<Self, ClientError>> {
        Box::pin(async move {
            let names = [directories.required, directories.optional].concat();
            let reads: Vec<_> = names
                .iter()
                .map(|name| read_directory(client, name, directories.optional.contains(name)))
                .collect();
            let trees = try_join_all(reads).await?;
            let loaded = names.iter().zip(&trees).filter(|(_, tree)| tree.is_some());
            Ok(Self {
                api: client.api(),
                loaded_directories: loaded.map(|(name, _)| name.to_string()).collect(),
                ..Self::from_files(trees.iter().flatten().flat_map(|tree| &tree.files))
            })
        })
    }
}

async fn read_directory(
    client: &Client,
    name: &str,
    is_optional: bool,
) -> Result<Option<DirectoryTree>, ClientError> {
    match client.read_tree(name).await {
        Err(error) if is_optional && error.is_denied() => Ok(None),
        tree => tree.map(Some),
    }
}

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
