//! Reads the keys that units follow, which may be single keys or directories.

use muster_model::builtin_roles::UnitPermissions;
use muster_model::tree::DirectoryTree;

use crate::request::EndpointRequest;
use crate::{Client, ClientError};

/// etcd's error code for a path that leads through a key.
const NOT_A_DIRECTORY: u32 = 104;

impl Client {
    /// Like [`Self::read_tree`], but a path below a key counts as missing too.
    pub async fn read_keys_at(&self, path: &str) -> Result<DirectoryTree, ClientError> {
        match self.read_tree(path).await {
            Err(error) if error.etcd_error().is_some_and(|it| it.code == NOT_A_DIRECTORY) => {
                Ok(DirectoryTree::default())
            }
            result => result,
        }
    }

    pub async fn read_keys_if_permitted(&self, path: &str) -> Result<Option<DirectoryTree>, ClientError> {
        match self.read_keys_at(path).await {
            Err(error) if error.is_denied() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns whether the role `machine` may read `path` recursively, or `None` if the server cannot tell.
    pub async fn may_machines_watch(&self, path: &str) -> Result<Option<bool>, ClientError> {
        if self.v3_backend.is_some() {
            return Ok(None);
        }
        let query =
            url::form_urlencoded::Serializer::new(String::new()).append_pair("machines", path).finish();
        let (reply, endpoint) = self
            .send_idempotent(&EndpointRequest { query, ..EndpointRequest::get("/muster/v1/rights") })
            .await?;
        // etcd lacks the route.
        if reply.status == 404 {
            Ok(None)
        } else {
            reply.parse(&endpoint).map(|it: UnitPermissions| Some(it.read))
        }
    }
}
