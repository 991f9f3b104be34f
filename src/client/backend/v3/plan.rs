//! Checks a write against a [`PathSnapshot`] by the rules of the v2 API, and builds the transaction that applies it.
//!
//! Each transaction succeeds only if the keys that the decision depends on are unchanged.

use muster_proto::{
    Bytes, Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RequestOp,
    TxnOperation, TxnRequest,
};

use super::path::{self, EXPLICIT_DIR_MARKER_VALUE};
use super::state::{self, PathSnapshot, V2ErrorCode, to_request_op};
use crate::error::ClientError;
use crate::options::{DeleteOptions, PutOptions};

/// Maximum number of puts in one nested transaction. etcd's default limit is 128 operations, and a nested transaction
/// shares that limit with its outer transaction.
const PUTS_PER_NESTED_TXN: usize = 64;
/// Maximum number of keys that can be moved to a new lease when their directory's TTL changes.
pub(super) const MAX_REATTACHED_KEYS: usize = 3840;

/// A write whose v2 preconditions, such as `prevExist`, have been checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CheckedPut {
    pub action: &'static str,
    /// The v3 key to write: the path itself for a file, or `DIR/` for a directory.
    pub key: Bytes,
    pub value: Bytes,
    /// Whether missing parents are created.
    pub creates_parents: bool,
}

pub(super) fn check_put(state: &PathSnapshot, options: &PutOptions) -> Result<CheckedPut, ClientError> {
    if state.path.is_root() {
        return Err(state.v2_error(V2ErrorCode::RootIsReadOnly));
    }
    state.require_parents_are_dirs()?;
    let value = options.value.as_deref().unwrap_or_default();
    let (action, is_dir) = if options.prev_exist == Some(false) {
        if state.node().is_some() {
            return Err(state.v2_error(V2ErrorCode::KeyExists));
        }
        ("create", options.dir)
    } else if options.prev_index.is_some() || options.prev_value.is_some() {
        check_conditions(state, options.prev_value.as_deref(), options.prev_index)?;
        ("compareAndSwap", false)
    } else if options.prev_exist == Some(true) {
        if state.require_node()?.dir && !value.is_empty() {
            return Err(state.v2_error(V2ErrorCode::NotAFile));
        }
        ("update", state.is_dir())
    } else {
        if options.refresh {
            state.require_node()?;
        }
        if state.is_dir() {
            return Err(state.v2_error(V2ErrorCode::NotAFile));
        }
        ("set", options.dir)
    };
    let (key, value) = match state.file() {
        _ if is_dir => (path::dir_marker_key(state.path.as_str()), path::to_bytes(EXPLICIT_DIR_MARKER_VALUE)),
        Some(file) if options.refresh => (file.key.clone(), file.value.clone()),
        _ => (path::to_bytes(state.path.as_str()), path::to_bytes(value)),
    };
    Ok(CheckedPut { action, key, value, creates_parents: !options.refresh })
}

fn check_conditions(
    state: &PathSnapshot,
    value: Option<&str>,
    index: Option<u64>,
) -> Result<(), ClientError> {
    let node = state.require_node()?;
    let Some(found) = &node.value else { return Err(state.v2_error(V2ErrorCode::NotAFile)) };
    let wrong_value = value.filter(|value| value != found).map(|value| format!("[{value} != {found}]"));
    let wrong_index = index
        .filter(|index| ![0, node.modified_index].contains(index))
        .map(|index| format!("[{index} != {}]", node.modified_index));
    let failures: Vec<String> = wrong_value.into_iter().chain(wrong_index).collect();
    match failures.is_empty() {
        true => Ok(()),
        false => Err(state.v2_error_with_cause(V2ErrorCode::CompareFailed, &failures.join(" "))),
    }
}

/// Builds the v3 transaction that performs the write `checked`. `own_lease` is the lease that implements the write's
/// TTL, or `None` for a write without a TTL.
///
/// Writing an existing directory attaches its keys to the directory's new lease. In that case `state` must contain all
/// keys below the directory.
pub(super) fn put_txn(
    state: &PathSnapshot,
    checked: &CheckedPut,
    own_lease: Option<i64>,
) -> Result<TxnRequest, ClientError> {
    let lease = own_lease.unwrap_or_else(|| state.inherited_lease());
    let mut txn = TxnRequest { compare: entries_unchanged_conditions(state), ..Default::default() };
    if checked.creates_parents {
        txn.success.extend(parent_dir_creation_ops(state));
    }
    if let Some(file) = state.file().filter(|file| file.key != checked.key) {
        txn.success.push(delete_op(DeleteRangeRequest { key: file.key.clone(), ..Default::default() }));
    }
    txn.success.push(put_op(checked.key.clone(), checked.value.clone(), lease));
    if checked.key.ends_with(b"/") {
        txn.compare.push(no_child_written_condition(state));
        txn.success.extend(reattach_contents_to_lease(state, lease)?);
    }
    Ok(txn)
}

/// Returns the operations that attach the keys below a directory to `lease`. Keys that have their own TTL keep their
/// lease.
fn reattach_contents_to_lease(state: &PathSnapshot, lease: i64) -> Result<Vec<RequestOp>, ClientError> {
    let old_lease = state.own_lease().unwrap_or_else(|| state.inherited_lease());
    let moved =
        state.contents.iter().filter(|entry| [0, old_lease].contains(&entry.lease) && entry.lease != lease);
    let attach = |key| {
        to_request_op(TxnOperation::Put(PutRequest { key, lease, ignore_value: true, ..Default::default() }))
    };
    let puts: Vec<RequestOp> = moved.map(|entry| attach(entry.key.clone())).collect();
    if puts.len() > MAX_REATTACHED_KEYS {
        let dir = state.path.as_str();
        let message = format!("cannot change the TTL of {dir}: it has more than {MAX_REATTACHED_KEYS} keys");
        return Err(ClientError::Http { status: 400, message });
    }
    let nested = |puts: &[RequestOp]| TxnRequest { success: puts.to_vec(), ..Default::default() };
    Ok(puts.chunks(PUTS_PER_NESTED_TXN).map(|puts| to_request_op(TxnOperation::Txn(nested(puts)))).collect())
}

/// A deletion whose v2 preconditions, such as `prevValue`, have been checked.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CheckedDelete {
    pub action: &'static str,
    /// Transaction that performs the deletion. Its first operation returns the deleted keys.
    pub txn: TxnRequest,
    pub tombstone: Option<Bytes>,
}

pub(super) fn check_delete(
    state: &PathSnapshot,
    options: &DeleteOptions,
) -> Result<CheckedDelete, ClientError> {
    if state.path.is_root() {
        return Err(state.v2_error(V2ErrorCode::RootIsReadOnly));
    }
    let is_conditional = options.prev_index.is_some() || options.prev_value.is_some();
    if is_conditional {
        check_conditions(state, options.prev_value.as_deref(), options.prev_index)?;
    }
    let mut txn = TxnRequest { compare: entries_unchanged_conditions(state), ..Default::default() };
    let (key, range_end) = match state.require_node()?.dir {
        false => (path::to_bytes(state.path.as_str()), Bytes::new()),
        true => (path::dir_marker_key(state.path.as_str()), path::dir_range_end(state.path.as_str())),
    };
    if state.is_dir() && !options.recursive {
        if !options.dir {
            return Err(state.v2_error(V2ErrorCode::NotAFile));
        }
        if state.has_keys_below() {
            return Err(state.v2_error(V2ErrorCode::DirectoryNotEmpty));
        }
        txn.compare.push(no_child_written_condition(state));
    }
    txn.success.push(delete_op(DeleteRangeRequest { key, range_end, prev_kv: true }));
    let lease = state.entry().map_or(0, |entry| entry.lease);
    let tombstone = (lease != 0).then(|| path::tombstone_key(state.path.as_str()));
    match &tombstone {
        // Attach the tombstone to the deleted key's lease, so that it expires if this client fails to remove it.
        Some(tombstone) => txn.success.push(put_op(tombstone.clone(), Bytes::new(), lease)),
        // Create missing markers for the parent directories, so that they still exist after their last key is deleted.
        None => txn.success.extend(parent_dir_creation_ops(state)),
    }
    Ok(CheckedDelete { action: if is_conditional { "compareAndDelete" } else { "delete" }, txn, tombstone })
}

fn parent_dir_creation_ops(state: &PathSnapshot) -> Vec<RequestOp> {
    let (mut puts, mut lease) = (Vec::new(), 0);
    for parent in state.path.parents() {
        match state.dir_marker_entry(parent) {
            Some(marker) if marker.lease != 0 => lease = marker.lease,
            Some(_) => {}
            None => puts.push(put_op(path::dir_marker_key(parent), Bytes::new(), lease)),
        }
    }
    puts
}

fn entries_unchanged_conditions(state: &PathSnapshot) -> Vec<Compare> {
    let unchanged = |key: Bytes| {
        let revision = state.entries.get(&key).map_or(0, |entry| entry.mod_revision);
        mod_revision_condition(key, CompareResult::Equal, revision)
    };
    state::file_and_marker_keys(&state.path).map(unchanged).collect()
}

fn no_child_written_condition(state: &PathSnapshot) -> Compare {
    let contents = state.path.contents_range();
    let compare = mod_revision_condition(contents.key, CompareResult::Less, state.header.revision + 1);
    Compare { range_end: contents.range_end, ..compare }
}

fn mod_revision_condition(key: Bytes, result: CompareResult, revision: i64) -> Compare {
    Compare {
        result: result as i32,
        target: CompareTarget::Mod as i32,
        key,
        range_end: Bytes::new(),
        target_union: Some(CompareOperand::ModRevision(revision)),
    }
}

fn put_op(key: Bytes, value: Bytes, lease: i64) -> RequestOp {
    to_request_op(TxnOperation::Put(PutRequest { key, value, lease, ..Default::default() }))
}

fn delete_op(request: DeleteRangeRequest) -> RequestOp {
    to_request_op(TxnOperation::DeleteRange(request))
}
