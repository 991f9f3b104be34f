//! Copies keys from one store to another.

mod v2;
mod v3;

pub use v2::{CopiedTree, exposure_of_tree, list_tree, write_tree};
pub use v3::{CopiedKeys, CopyOptions, RangeMirror, copy_range, exposure_of_range};

use reqwest::Method;

use muster_config::{ClientApi, ClientSettings, ClientTls};
use muster_model::{LOCKSMITH_DIR, ROOT};

use crate::request::EndpointRequest;
use crate::{Client, ClientError, V3ClientError};

#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("cannot read the source store: {0}")]
    Read(V3ClientError),
    #[error("cannot list the keys of this store: {0}")]
    List(String),
    #[error("cannot write {key}: {reason}")]
    Write { key: String, reason: String },
    #[error("cannot grant lease {0:x}: {1}")]
    Grant(i64, Box<V3ClientError>),
    #[error(
        "the keys were copied, but new in-order keys in {directory}/ would sort before them, because this store's index \
         cannot be raised: {reason}"
    )]
    IndexTooLow { directory: String, reason: Box<RaiseError> },
    #[error("--prune would remove every key, because the source store has none there")]
    EmptySource,
    /// The watch of a mirror or one of its transactions has failed.
    #[error(transparent)]
    Replay(V3ClientError),
}

/// The reason why a copy could not raise the destination's index or revision.
#[derive(Debug, thiserror::Error)]
pub enum RaiseError {
    #[error("that needs the role root")]
    Denied,
    #[error(
        "that would discard the history of its other keys, which a Muster store does with `muster kv --api 3 copy --discard-history`"
    )]
    InUse,
    #[error("only a Muster store can, with 0.4 on all members")]
    Unsupported,
    #[error(transparent)]
    Failed(ClientError),
}

/// What a copy found besides the keys that it has written.
#[derive(Default)]
pub struct CopyFindings {
    /// Keys that the destination has and the source lacks.
    pub extra: Vec<Vec<u8>>,
    /// Number of such keys that the copy has removed. They are not in `extra`.
    pub removed: usize,
    /// Set if a watch that resumes from the source would miss writes instead of failing.
    pub not_raised: Option<RaiseError>,
}

/// Removes the keys that the source lacks, and names each as soon as it is gone.
pub struct Pruner {
    report: fn(&[u8]),
    busy: tokio::sync::Mutex<()>,
}

impl Pruner {
    pub fn new(report: fn(&[u8])) -> Self {
        Self { report, busy: tokio::sync::Mutex::new(()) }
    }

    /// Resolves between two removals, where the copy can be dropped without leaving one unreported.
    pub async fn pause(&self) -> impl Sized {
        self.busy.lock().await
    }
}

impl CopyFindings {
    /// Notes a `key` that the source lacks. With a `pruner`, awaits `removal`, which says whether the key is gone.
    async fn add_extra(
        &mut self,
        key: &[u8],
        pruner: Option<&Pruner>,
        removal: impl Future<Output = Result<bool, CopyError>>,
    ) -> Result<(), CopyError> {
        if let Some(pruner) = pruner {
            let _busy = pruner.pause().await;
            if removal.await? {
                (pruner.report)(key);
                self.removed += 1;
                return Ok(());
            }
        }
        self.extra.push(key.into());
        Ok(())
    }
}

/// What a store allows a client without a password or certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    Closed,
    /// Access control is enabled, but guests may read.
    Guests,
    Open,
}

fn without_credentials(settings: &ClientSettings) -> ClientSettings {
    let tls = ClientTls { identity: None, ..settings.tls.clone() };
    ClientSettings { credentials: None, on_behalf_of: None, tls, ..settings.clone().with_user_from_urls() }
}

/// Returns whether `key` is one of the records of Muster's services, or a directory above them. No source needs to have them.
fn is_muster_record(key: &[u8]) -> bool {
    let is_within = |inner: &[u8], outer: &[u8]| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
    };
    [ROOT, LOCKSMITH_DIR].map(str::as_bytes).iter().any(|root| is_within(key, root) || is_within(root, key))
}

/// Raises the `counter` of the store, `index` or `revision`, above `past`, and drops the history up to there.
async fn raise(settings: &ClientSettings, counter: &str, past: u64) -> Result<(), RaiseError> {
    let request = EndpointRequest {
        query: format!("{counter}={past}"),
        ..EndpointRequest::without_body(Method::POST, "/muster/v1/raise")
    };
    let client = Client::new(&ClientSettings { api: ClientApi::V2, ..settings.clone() });
    match client.map_err(RaiseError::Failed)?.send_idempotent(&request).await {
        Ok((reply, _)) if reply.status == 200 => Ok(()),
        // etcd lacks the route, and a cluster whose version has not risen refuses.
        Ok((reply, _)) if matches!(reply.status, 404 | 409) => Err(RaiseError::Unsupported),
        Ok((reply, endpoint)) => Err(RaiseError::Failed(reply.to_error(&endpoint))),
        Err(error) if error.is_denied() => Err(RaiseError::Denied),
        Err(error) => Err(RaiseError::Failed(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_muster_and_their_parents_are_recognized() {
        for key in
            ["/muster", "/muster/", "/muster/units/a", "/coreos.com", &format!("{LOCKSMITH_DIR}/semaphore")]
        {
            assert!(is_muster_record(key.as_bytes()), "{key}");
        }
        for key in ["/mustered", "/app/muster", "muster", "/coreos.com/network", "/coreos"] {
            assert!(!is_muster_record(key.as_bytes()), "{key}");
        }
    }
}
