//! Reads directories of the store once.

use std::collections::BTreeMap;

use futures_util::future::{BoxFuture, try_join_all};

use muster_client::{Client, ClientError};
use muster_config::ClientApi;
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_model::{MACHINES_DIR, UNITS_DIR};

use super::scope::{MACHINE_INFO, Scope};
use super::snapshot::Snapshot;

/// The store directories that a reader wants in its snapshot. They must not overlap.
#[derive(Clone, Copy, Debug)]
pub struct Directories<'a> {
    pub required: &'a [&'a str],
    /// Directories that are left out if the user may not read them. A [`SnapshotFeed`] does not wait for them.
    pub optional: &'a [&'a str],
}

/// The unparsed records of some directories.
#[derive(Debug, Default)]
pub struct StoredRecords {
    api: ClientApi,
    /// A directory that the user may not read has no entry.
    directories: BTreeMap<String, DirectoryTree>,
}

impl StoredRecords {
    /// Reads directories concurrently. Each read is linearizable, but together they are not atomic.
    pub fn read<'a>(
        client: &'a Client,
        directories: Directories<'a>,
        scope: Scope,
    ) -> BoxFuture<'a, Result<Self, ClientError>> {
        Box::pin(async move {
            let names = [directories.required, directories.optional].concat();
            let scope =
                if names.contains(&UNITS_DIR) { follow_references(client, scope).await? } else { scope };
            let reads: Vec<_> = names
                .iter()
                .map(|name| read_directory(client, name, &scope, directories.optional.contains(name)))
                .collect();
            let trees = names.iter().zip(try_join_all(reads).await?);
            let directories = trees.filter_map(|(name, tree)| Some((name.to_string(), tree?))).collect();
            Ok(Self { api: client.api(), directories })
        })
    }

    pub fn directory(&self, name: &str) -> Option<&BTreeMap<String, VersionedValue>> {
        self.directories.get(name).map(|tree| &tree.files)
    }

    pub fn parse(&self) -> Snapshot {
        Snapshot {
            api: self.api,
            loaded_directories: self.directories.keys().cloned().collect(),
            ..Snapshot::from_files(self.directories.values().flat_map(|tree| &tree.files))
        }
    }
}

impl Snapshot {
    pub async fn load(client: &Client, required: &[&str]) -> Result<Self, ClientError> {
        Self::load_permitted(client, Directories { required, optional: &[] }).await
    }

    pub async fn load_permitted(client: &Client, directories: Directories<'_>) -> Result<Self, ClientError> {
        Self::load_scope(client, directories, Scope::Everything).await
    }

    pub async fn load_scope(
        client: &Client,
        directories: Directories<'_>,
        scope: Scope,
    ) -> Result<Self, ClientError> {
        Ok(StoredRecords::read(client, directories, scope).await?.parse())
    }
}

/// Reads the machines' directory for its info records. The far more numerous unit states may be missing.
pub async fn read_machine_infos(client: &Client) -> Result<DirectoryTree, ClientError> {
    client.read_tree_containing(MACHINES_DIR, vec![MACHINE_INFO.into()]).await
}

/// Widens `scope` until the units in it refer to no others.
async fn follow_references(client: &Client, mut scope: Scope) -> Result<Scope, ClientError> {
    while scope != Scope::Everything && scope != Scope::MACHINES {
        let found = read_directory(client, UNITS_DIR, &scope, true).await?.unwrap_or_default();
        let wider = scope.widened(&Snapshot::from_files(&found.files));
        if std::mem::replace(&mut scope, wider) == scope {
            break;
        }
    }
    Ok(scope)
}

async fn read_directory(
    client: &Client,
    name: &str,
    scope: &Scope,
    is_optional: bool,
) -> Result<Option<DirectoryTree>, ClientError> {
    match client.read_tree_containing(name, scope.texts_for(name)).await {
        Err(error) if is_optional && error.is_denied() => Ok(None),
        tree => tree.map(Some),
    }
}
