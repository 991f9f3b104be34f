//! Reads and writes keys through the v3 API. A write reads the [`PathSnapshot`], checks its conditions and commits a
//! transaction. After a conflict it starts over.

use std::collections::BTreeSet;

use muster_proto::{KeyValue, RangeRequest, TxnRequest, TxnResponse, TxnResult, V3Error};

use super::V3Backend;
use super::leases::{LeaseRenewalOutcome, remaining_seconds, set_remaining_ttl};
use super::path::KeyPath;
use super::plan::{self, CheckedPut};
use super::state::{self, PathSnapshot};
use crate::backend::TtlRequirement;
use crate::error::ClientError;
use crate::grpc::V3ClientError;
use crate::options::{DeleteOptions, GetOptions, PutOptions};
use crate::response::{KeyNode, KeyResponse};

/// Maximum number of keys in one response of a listing.
const MAX_KEYS_PER_PAGE: i64 = 1000;
/// Maximum number of keys below a path that are read before the path is written. These keys show whether the path is a
/// non-empty directory.
const EMPTY_DIR_CHECK_KEY_LIMIT: i64 = 8;
/// Maximum number of times that a listing starts over because its revision was compacted.
const MAX_READ_ATTEMPTS: u32 = 5;
/// Maximum number of times that a write starts over because other clients changed the same keys.
const MAX_WRITE_ATTEMPTS: u32 = 100;

impl V3Backend {
    pub(super) async fn get(
        &self,
        key: &str,
        options: &GetOptions,
        ttls: TtlRequirement,
    ) -> Result<KeyResponse, ClientError> {
        let path = KeyPath::parse(key)?;
        let failed = |error| self.read_error(error, &path);
        let state = self.read_contents(&path, options).await.map_err(failed)?;
        let mut ids = BTreeSet::new();
        let mut node = state.node_with_children(options.recursive, &mut |_, id| _ = ids.insert(id))?;
        let mut header = state.header.clone();
        if ttls == TtlRequirement::Needed && !ids.is_empty() {
            let leases = self.fetch_lease_ttls(ids).await.map_err(failed)?;
            let remaining = |id| leases.get(&id).map_or(0, remaining_seconds);
            node = state.node_with_children(options.recursive, &mut |node, id| {
                set_remaining_ttl(node, remaining(id))
            })?;
            // An election resets all lease TTLs. Report the highest term seen, so that the caller can detect this.
            let terms = leases.values().filter_map(|lease| Some(lease.header.as_ref()?.raft_term));
            header.raft_term = terms.fold(header.raft_term, u64::max);
        }
        Ok(state::key_response("get", node, None, &header))
    }

    async fn read_path_snapshot(
        &self,
        path: &KeyPath,
        limit: i64,
        serializable: bool,
    ) -> Result<PathSnapshot, V3ClientError> {
        let response =
            self.calls.call_idempotent(PathSnapshot::build_read_txn(path, limit, serializable)).await?;
        PathSnapshot::parse(path, response).ok_or_else(|| V3ClientError::Malformed {
            attempt: self.failed_attempt("expected one result per range"),
        })
    }

    /// Reads the keys at and below `path`, recursively if `options` say so. All pages are read at the same revision.
    async fn read_contents(
        &self,
        path: &KeyPath,
        options: &GetOptions,
    ) -> Result<PathSnapshot, V3ClientError> {
        let serializable = options.quorum == Some(false);
        let mut attempts = 0;
        'read: loop {
            attempts += 1;
            let mut state = self.read_path_snapshot(path, MAX_KEYS_PER_PAGE, serializable).await?;
            while let Some(key) = state.next_page_start(options.recursive) {
                let revision = state.header.revision;
                let request = RangeRequest {
                    key,
                    limit: MAX_KEYS_PER_PAGE,
                    revision,
                    serializable,
                    ..path.contents_range()
                };
                match self.calls.call(request).await {
                    Ok(page) => state.add_page(page.kvs, page.more),
                    Err(V3ClientError::Server(V3Error::Compacted | V3Error::FutureRevision))
                        if attempts < MAX_READ_ATTEMPTS =>
                    {
                        continue 'read;
                    }
                    Err(error) => return Err(error),
                }
            }
            return Ok(state);
        }
    }

    pub(super) async fn put(&self, key: &str, options: &PutOptions) -> Result<KeyResponse, ClientError> {
        let path = KeyPath::parse(key)?;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            match self.try_put(&path, options).await {
                Ok(None) => {}
                Ok(Some(response)) => return Ok(response),
                // An idempotent write is safe to retry, so report `Unavailable`, as the v2 back end does.
                Err(ClientError::UnknownOutcome { attempt }) if options.is_idempotent() => {
                    return Err(ClientError::Unavailable { attempts: vec![attempt] });
                }
                Err(error) => return Err(error),
            }
        }
        Err(self.contention_error(&path))
    }

    /// Attempts the write once. Returns `None` after a conflict with a concurrent change.
    async fn try_put(
        &self,
        path: &KeyPath,
        options: &PutOptions,
    ) -> Result<Option<KeyResponse>, ClientError> {
        let failed = |error| self.write_preparation_error(error, path);
        let mut state =
            self.read_path_snapshot(path, EMPTY_DIR_CHECK_KEY_LIMIT, false).await.map_err(failed)?;
        let mut checked = plan::check_put(&state, options)?;
        if let (true, Some(ttl), Some(id)) = (options.refresh, options.ttl, state.own_lease()) {
            match self.renew_lease(id, ttl, &state).await.map_err(failed)? {
                LeaseRenewalOutcome::Renewed(seconds) => {
                    let mut node = state.require_node()?;
                    set_remaining_ttl(&mut node, seconds);
                    return Ok(Some(state::key_response(checked.action, node, state.node(), &state.header)));
                }
                LeaseRenewalOutcome::ReadAgain => return Ok(None),
                LeaseRenewalOutcome::OtherTtl => {}
            }
        }
        if state.is_dir() && state.more_after.is_some() {
            let everything = GetOptions { recursive: true, ..GetOptions::linearizable() };
            state = self.read_contents(path, &everything).await.map_err(failed)?;
            checked = plan::check_put(&state, options)?;
        }
        self.commit_put(&state, checked, options.ttl).await
    }

    async fn commit_put(
        &self,
        state: &PathSnapshot,
        checked: CheckedPut,
        ttl: Option<u64>,
    ) -> Result<Option<KeyResponse>, ClientError> {
        let granted = match ttl {
            Some(ttl) => Some(
                self.grant_lease(ttl)
                    .await
                    .map_err(|error| self.write_preparation_error(error, &state.path))?,
            ),
            None => None,
        };
        let lease = granted.as_ref().map(|granted| granted.id);
        let outcome = match plan::put_txn(state, &checked, lease) {
            Ok(txn) => self.commit(txn).await.map_err(|error| self.write_error(error, &state.path)),
            Err(error) => Err(error),
        };
        let unused_lease = match &outcome {
            Ok(Some(_)) => state.own_lease(),
            // Do not revoke the new lease: the transaction may still be applied, or the store cannot be reached.
            Err(ClientError::UnknownOutcome { .. } | ClientError::Unavailable { .. }) => None,
            Ok(None) | Err(_) => lease,
        };
        self.clean_up_tombstone_and_leases(None, unused_lease.into_iter().collect()).await;
        let Some(response) = outcome? else { return Ok(None) };
        let header = response.header.unwrap_or_default();
        let mut node = state::to_v2_node(&KeyValue {
            create_revision: state
                .entries
                .get(&checked.key)
                .map_or(header.revision, |entry| entry.create_revision),
            mod_revision: header.revision,
            key: checked.key,
            value: checked.value,
            ..Default::default()
        });
        if let Some(granted) = granted {
            set_remaining_ttl(&mut node, granted.ttl);
        }
        Ok(Some(state::key_response(checked.action, node, state.node(), &header)))
    }

    /// Creates a key with a random name. The v2 API names the key after the write's index, but a v3 client cannot know
    /// the revision in advance.
    pub(super) async fn post(
        &self,
        dir: &str,
        value: &str,
        ttl: Option<u64>,
    ) -> Result<KeyResponse, ClientError> {
        let name = muster_base::util::random::u64().map_err(|error| ClientError::Setup {
            problem: format!("cannot generate a key name: {error}"),
        })?;
        let options =
            PutOptions { value: Some(value.into()), ttl, prev_exist: Some(false), ..Default::default() };
        self.put(&format!("{dir}/{name:016x}"), &options).await
    }

    pub(super) async fn delete(
        &self,
        key: &str,
        options: &DeleteOptions,
    ) -> Result<KeyResponse, ClientError> {
        let path = KeyPath::parse(key)?;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let state = self.read_path_snapshot(&path, EMPTY_DIR_CHECK_KEY_LIMIT, false).await;
            let state = state.map_err(|error| self.write_preparation_error(error, &path))?;
            let mut checked = plan::check_delete(&state, options)?;
            let mut outcome = self.commit(checked.txn.clone()).await;
            if outcome.as_ref().is_err_and(|error| error.is(&V3Error::NoSpace)) {
                // A full etcd refuses the puts of the tombstone and of parent markers, so send only the deletion.
                checked.txn.success.truncate(1);
                outcome = self.commit(checked.txn).await;
            }
            let Some(response) = outcome.map_err(|error| self.write_error(error, &path))? else { continue };
            let deleted = response.responses.into_iter().flat_map(|result| match result.response {
                Some(TxnResult::DeleteRange(deletion)) => deletion.prev_kvs,
                _ => Vec::new(),
            });
            let leases =
                deleted.map(|entry| entry.lease).filter(|id| ![0, state.inherited_lease()].contains(id));
            self.clean_up_tombstone_and_leases(checked.tombstone, leases.collect()).await;
            let header = response.header.unwrap_or_default();
            let node = KeyNode {
                value: None,
                modified_index: state::revision_to_index(header.revision),
                ..state.require_node()?
            };
            return Ok(state::key_response(checked.action, node, state.node(), &header));
        }
        Err(self.contention_error(&path))
    }

    /// Commits `txn`. Returns `None`, with nothing changed, if a key or lease that it depends on has changed since it
    /// was read.
    async fn commit(&self, txn: TxnRequest) -> Result<Option<TxnResponse>, V3ClientError> {
        match self.calls.call(txn).await {
            Ok(response) => Ok(response.succeeded.then_some(response)),
            Err(V3ClientError::Server(V3Error::LeaseNotFound | V3Error::KeyNotFound)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn contention_error(&self, path: &KeyPath) -> ClientError {
        self.unavailable_error(&format!(
            "{} changed during each of {MAX_WRITE_ATTEMPTS} attempts to write it",
            path.as_str()
        ))
    }
}
