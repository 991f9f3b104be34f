//! The KV service.

use muster_keyspace::v3::auth::RangeAccess;
use muster_keyspace::v3::{
    V3Request, V3Response, is_read_only, validate_range, validate_txn, validate_txn_size,
};
use muster_proto::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, TxnOperation, TxnRequest, TxnResponse, V3Error,
};

use crate::Consistency;
use crate::v3::budget::ReservedResult;
use crate::v3::call::{V3Call, unexpected_response};
use crate::v3::pieces::RangeResult;

/// Serves `Range`. Call [`RangeResult::to_response`] to convert the result to a `RangeResponse`.
pub(crate) async fn range(
    call: &V3Call,
    request: RangeRequest,
) -> Result<ReservedResult<RangeResult>, V3Error> {
    validate_range(&request)?;
    call.wait_for_consistency(consistency(request.serializable)).await?;
    call.authorize(|rights| rights.check_range(RangeAccess::Read, &request.key, &request.range_end)).await?;
    call.metrics().ranges.inc();
    let view = call.view();
    let revision = view.revision();
    let cost = view.select_cost(&request);
    let selection = call.run_read(cost, move |cancel| Ok(view.select(&request, cancel)?.detached())).await?;
    Ok(selection.map(|selection| RangeResult { header: call.header(revision), selection }))
}

pub(crate) async fn put(call: &V3Call, request: PutRequest) -> Result<PutResponse, V3Error> {
    let V3Response::Put(mut response) = call.propose(V3Request::Put(request)).await? else {
        return Err(unexpected_response());
    };
    call.fill_in_header(&mut response.header);
    Ok(response)
}

pub(crate) async fn delete_range(
    call: &V3Call,
    request: DeleteRangeRequest,
) -> Result<ReservedResult<DeleteRangeResponse>, V3Error> {
    let ReservedResult { value, memory } =
        call.propose_with_large_result(V3Request::DeleteRange(request)).await?;
    let V3Response::DeleteRange(mut value) = value else { return Err(unexpected_response()) };
    call.fill_in_header(&mut value.header);
    Ok(ReservedResult { value, memory })
}

pub(crate) async fn txn(call: &V3Call, request: TxnRequest) -> Result<ReservedResult<TxnResponse>, V3Error> {
    // Check this before any wait: a transaction over the limit can exceed the memory that was reserved for it.
    validate_txn_size(&request, call.store.v3_settings().max_txn_ops)?;
    let mut response = if is_read_only(&request) {
        read_only_txn(call, request).await?
    } else {
        let ReservedResult { value, memory } =
            call.propose_with_large_result(V3Request::Txn(request)).await?;
        let V3Response::Txn(value) = value else { return Err(unexpected_response()) };
        ReservedResult { value, memory }
    };
    call.fill_in_header(&mut response.value.header);
    Ok(response)
}

async fn read_only_txn(call: &V3Call, request: TxnRequest) -> Result<ReservedResult<TxnResponse>, V3Error> {
    validate_txn(&request, call.store.v3_settings().max_txn_ops)?;
    call.wait_for_consistency(consistency(is_serializable(&request))).await?;
    call.authorize(|rights| rights.check_read_only_txn(&request)).await?;
    let view = call.view();
    call.run_read(view.read_only_txn_cost(&request), move |cancel| view.txn(&request, cancel)).await
}

pub(crate) async fn compact(
    call: &V3Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, V3Error> {
    let V3Response::Compact(mut response) = call.propose(V3Request::Compact(request)).await? else {
        return Err(unexpected_response());
    };
    call.fill_in_header(&mut response.header);
    Ok(response)
}

fn consistency(is_serializable: bool) -> Consistency {
    if is_serializable { Consistency::Local } else { Consistency::Linearizable }
}

/// Whether `txn` has operations and all are serializable reads. A transaction with only compares is linearizable.
fn is_serializable(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).peekable();
    operations.peek().is_some()
        && operations.all(|op| matches!(&op.request, Some(TxnOperation::Range(range)) if range.serializable))
}
