//! Puts, deletes and transactions. A request is checked completely before its first change, so one that fails changes
//! nothing.

use muster_proto::{
    Code, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseOp, TxnOperation, TxnRequest, TxnResponse, TxnResult, V3Error,
};

use super::V3State;
use super::cancel::CancelFlag;
use super::change::Change;
use super::compare::{choose_branch, count_compared_keys};
use super::cost::RequestCost;
use super::entry::{EntryMetadata, KeyEntry};
use super::key_range::KeyRange;
use super::list::SharedList;
use super::response::{DeferredKeyLists, KeyListSource, V3Response};
use super::selection::header;

/// Maximum number of keys that the conditions of one write transaction may compare. The limit exists because the
/// comparisons run on Raft's thread. It decides whether a log entry takes effect, so it must not change.
pub(super) const MAX_COMPARED_KEYS: usize = 1_000_000;

/// Minimum number of keys for which a delete is stored in the history as one `DeleteMany` item.
pub(super) const DELETE_MANY_THRESHOLD: usize = 32;

/// The operations that a transaction will run, chosen by evaluating all its conditions before the first write. As in
/// etcd, the conditions of nested transactions do not see earlier writes of the same request.
struct TxnPlan<'a> {
    succeeded: bool,
    steps: Vec<TxnStep<'a>>,
}

enum TxnStep<'a> {
    Operation(&'a TxnOperation),
    Nested(TxnPlan<'a>),
}

impl TxnPlan<'_> {
    fn try_for_each(&self, check: &impl Fn(&TxnOperation) -> Result<(), V3Error>) -> Result<(), V3Error> {
        self.steps.iter().try_for_each(|step| match step {
            TxnStep::Operation(operation) => check(operation),
            TxnStep::Nested(plan) => plan.try_for_each(check),
        })
    }
}

/// State of one v3 write request while it is being applied.
#[derive(Default)]
struct WriteContext {
    /// Revision that all changes of the request get.
    revision: i64,
    path: Vec<usize>,
    deferred_key_lists: DeferredKeyLists,
    /// Cost of the key lists that were built on Raft's thread.
    inline_cost: RequestCost,
}

impl WriteContext {
    /// Returns whether a key list may be built on Raft's thread, and counts its cost if so. A single key always may,
    /// because deferring it would cost more.
    fn try_charge_inline(&mut self, cost: RequestCost) -> bool {
        let total = self.inline_cost + cost;
        let is_within_budget = total.is_within(RequestCost::MAX_INLINE);
        if is_within_budget {
            self.inline_cost = total;
        }
        is_within_budget || cost.visited_keys <= 1
    }
}

impl V3State {
    fn begin_write(&self) -> WriteContext {
        WriteContext { revision: self.revision() + 1, ..WriteContext::default() }
    }

    pub(super) fn apply_put(&mut self, request: &PutRequest) -> Result<V3Response, V3Error> {
        // Outside a transaction, etcd checks the lease before the key.
        self.check_lease(request).and_then(|()| self.check_key_exists(request))?;
        Ok(V3Response::Put(self.put(request, self.revision() + 1)))
    }

    pub(super) fn apply_delete(&mut self, request: &DeleteRangeRequest) -> V3Response {
        let mut context = self.begin_write();
        V3Response::DeleteRange(self.delete(request, &mut context))
            .with_deferred_key_lists(context.deferred_key_lists)
    }

    pub(super) fn apply_txn(&mut self, request: &TxnRequest) -> Result<V3Response, V3Error> {
        let plan = self.plan_txn(request, &mut 0)?;
        plan.try_for_each(&|operation| match operation {
            TxnOperation::Put(put) => self.check_key_exists(put).and_then(|()| self.check_lease(put)),
            _ => Ok(()),
        })?;
        plan.try_for_each(&|operation| match operation {
            TxnOperation::Range(range) => self.current.check_revision_in_txn(range.revision),
            _ => Ok(()),
        })?;
        let mut context = self.begin_write();
        let response = self.run_txn(&plan, &mut context);
        let response = TxnResponse { header: header(self.revision()), ..response };
        Ok(V3Response::Txn(response).with_deferred_key_lists(context.deferred_key_lists))
    }

    fn check_lease(&self, put: &PutRequest) -> Result<(), V3Error> {
        if put.lease != 0 && self.leases.get(put.lease).is_none() {
            Err(V3Error::LeaseNotFound)
        } else {
            Ok(())
        }
    }

    fn check_key_exists(&self, put: &PutRequest) -> Result<(), V3Error> {
        let is_missing = (put.ignore_value || put.ignore_lease) && self.current.entry(&put.key).is_none();
        if is_missing { Err(V3Error::KeyNotFound) } else { Ok(()) }
    }

    fn plan_txn<'a>(&self, request: &'a TxnRequest, compared: &mut usize) -> Result<TxnPlan<'a>, V3Error> {
        *compared += count_compared_keys(&self.current.keys, request);
        if *compared > MAX_COMPARED_KEYS {
            let text = format!(
                "the conditions of a transaction that writes cover more than {MAX_COMPARED_KEYS} keys"
            );
            return Err(V3Error::Other(Code::InvalidArgument, text));
        }
        let (succeeded, operations) = choose_branch(&self.current.keys, request, &CancelFlag::default());
        let steps = operations.map(|operation| match operation {
            TxnOperation::Txn(nested) => self.plan_txn(nested, compared).map(TxnStep::Nested),
            other => Ok(TxnStep::Operation(other)),
        });
        Ok(TxnPlan { succeeded, steps: steps.collect::<Result<_, _>>()? })
    }

    fn run_txn(&mut self, plan: &TxnPlan<'_>, context: &mut WriteContext) -> TxnResponse {
        let mut responses = Vec::with_capacity(plan.steps.len());
        for (index, step) in plan.steps.iter().enumerate() {
            context.path.push(index);
            let result = match step {
                TxnStep::Nested(nested) => TxnResult::Txn(self.run_txn(nested, context)),
                TxnStep::Operation(TxnOperation::Put(put)) => TxnResult::Put(self.put(put, context.revision)),
                TxnStep::Operation(TxnOperation::DeleteRange(delete)) => {
                    TxnResult::DeleteRange(self.delete(delete, context))
                }
                TxnStep::Operation(TxnOperation::Range(range)) => {
                    TxnResult::Range(self.range(range, context))
                }
                TxnStep::Operation(TxnOperation::Txn(_)) => {
                    unreachable!("the plan has a nested plan instead")
                }
            };
            context.path.pop();
            responses.push(ResponseOp { response: Some(result) });
        }
        TxnResponse { header: header(0), succeeded: plan.succeeded, responses }
    }

    fn range(&self, request: &RangeRequest, context: &mut WriteContext) -> RangeResponse {
        let cost = self.current.txn_range_cost(request);
        if context.try_charge_inline(cost) {
            return self.current.select_unchecked(request, &CancelFlag::default()).to_response();
        }
        let source = || KeyListSource::Range(Box::new(self.view()), request.clone());
        context.deferred_key_lists.push(&context.path, cost, source);
        RangeResponse::default()
    }

    fn put(&mut self, request: &PutRequest, revision: i64) -> PutResponse {
        let positions = KeyRange::new(&request.key, &[]).positions(&self.current.keys);
        let previous = self.current.keys.range(positions.clone()).next();
        let old = previous
            .map_or(EntryMetadata { create_revision: revision, ..Default::default() }, KeyEntry::metadata);
        let lease = if request.ignore_lease { old.lease } else { request.lease };
        let metadata = EntryMetadata { mod_revision: revision, version: old.version + 1, lease, ..old };
        let value = previous.filter(|_| request.ignore_value).map_or(&request.value[..], KeyEntry::value);
        let prev_kv = previous.filter(|_| request.prev_kv).map(KeyEntry::to_key_value);
        let entry = KeyEntry::new(&request.key, metadata, value);
        let previous = self.store_entry(positions, entry.clone());
        self.current.overwritten_bytes += previous.as_ref().map_or(0, KeyEntry::size_bytes);
        self.current.history.push(Change::Put { entry, previous });
        self.current.revision = revision;
        PutResponse { header: header(revision), prev_kv }
    }

    /// Stores `entry` as the current version of its key. `positions` locates the key in the sorted key list, and is
    /// empty for a new key. Returns the replaced entry.
    pub(super) fn store_entry(
        &mut self,
        positions: std::ops::Range<usize>,
        entry: KeyEntry,
    ) -> Option<KeyEntry> {
        let previous = if positions.is_empty() {
            self.current.keys.insert(positions.start, entry.clone());
            None
        } else {
            self.current.keys.replace(positions.start, entry.clone())
        };
        if let Some(previous) = &previous {
            self.leases.detach(previous);
        }
        self.leases.attach(&entry);
        previous
    }

    fn delete(&mut self, request: &DeleteRangeRequest, context: &mut WriteContext) -> DeleteRangeResponse {
        let deleted = self.delete_range(KeyRange::new(&request.key, &request.range_end), context.revision);
        let (count, mut prev_kvs) = (deleted.len(), Vec::new());
        let cost = RequestCost::of_result_keys(count);
        if request.prev_kv && context.try_charge_inline(cost) {
            prev_kvs = deleted.iter().map(KeyEntry::to_key_value).collect();
        } else if request.prev_kv {
            context.deferred_key_lists.push(&context.path, cost, || KeyListSource::Deleted(deleted));
        }
        DeleteRangeResponse { header: header(self.revision()), deleted: count as i64, prev_kvs }
    }

    /// Deletes the keys in `range` and returns them. Takes logarithmic time, unless some of them have a lease.
    pub(super) fn delete_range(&mut self, range: KeyRange<'_>, revision: i64) -> SharedList<KeyEntry> {
        let keys = &mut self.current.keys;
        let positions = range.positions(keys);
        let deleted = keys.slice(positions.clone());
        keys.remove(positions);
        self.leases.detach_range(range, &deleted);
        self.record_deletes(&deleted, revision);
        deleted
    }

    /// Removes a lease and deletes its keys in one revision. Returns the number of keys.
    pub(super) fn revoke_lease(&mut self, id: i64) -> Result<usize, V3Error> {
        let deleted = self.leases.remove(id).ok_or(V3Error::LeaseNotFound)?;
        let (keys, mut removed) = (&mut self.current.keys, 0);
        while let Some(first) = deleted.get(removed) {
            let start = keys.partition_point(|entry| entry.key() < first.key());
            // Both lists are sorted, so if they agree at an offset, no other key lies before it.
            let agree_at = |offset: usize| {
                let pair = deleted.get(removed + offset).zip(keys.get(start + offset));
                pair.is_some_and(|(leased, stored)| leased.key() == stored.key())
            };
            let mut adjacent = 1;
            while agree_at(2 * adjacent - 1) {
                adjacent *= 2;
            }
            keys.remove(start..start + adjacent);
            removed += adjacent;
        }
        self.record_deletes(&deleted, self.revision() + 1);
        Ok(deleted.len())
    }

    fn record_deletes(&mut self, deleted: &SharedList<KeyEntry>, revision: i64) {
        self.current.overwritten_bytes += deleted.totals().bytes;
        let history = &mut self.current.history;
        match deleted.len() {
            0 => return,
            1..DELETE_MANY_THRESHOLD => {
                deleted
                    .iter()
                    .for_each(|entry| history.push(Change::Delete { revision, previous: entry.clone() }));
            }
            _ => history.push(Change::DeleteMany { revision, previous: Box::new(deleted.clone()) }),
        }
        self.current.revision = revision;
    }
}
