//! The Lease service.

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;

use muster_keyspace::v3::auth::RangeAccess;
use muster_keyspace::v3::{LeaseTable, V3Request, V3Response};
use muster_proto::{
    Bytes, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader, V3Error,
};

use crate::Consistency;
use crate::v3::budget::ReservedResult;
use crate::v3::call::{V3Call, unexpected_response};
use crate::v3::pieces::UnchunkedMessage;
use crate::v3::reply::ResponseSender;
use crate::v3::requests::RequestStream;

/// Maximum number of concurrent lease renewals per keep-alive stream. They run concurrently because a client renews all
/// its leases on one stream, and each renewal waits for a Raft commit.
const MAX_PENDING_RENEWALS: usize = 256;

pub(crate) async fn grant(call: &V3Call, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, V3Error> {
    let V3Response::LeaseGrant(mut response) = call.propose(V3Request::LeaseGrant(request)).await? else {
        return Err(unexpected_response());
    };
    call.fill_in_header(&mut response.header);
    Ok(response)
}

pub(crate) async fn revoke(
    call: &V3Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, V3Error> {
    let V3Response::LeaseRevoke(mut response) = call.propose(V3Request::LeaseRevoke(request)).await? else {
        return Err(unexpected_response());
    };
    call.fill_in_header(&mut response.header);
    Ok(response)
}

/// Answers each renewal, in order, until the client has finished sending.
pub(crate) async fn keep_alive(
    call: &V3Call,
    mut requests: RequestStream<LeaseKeepAliveRequest>,
    out: &ResponseSender<LeaseKeepAliveResponse>,
) -> Result<(), V3Error> {
    let (mut pending, mut is_receiving) = (FuturesOrdered::new(), true);
    loop {
        tokio::select! {
            request = requests.next(call), if is_receiving && pending.len() < MAX_PENDING_RENEWALS => match request? {
                Some(request) => pending.push_back(renew(call, request)),
                None => is_receiving = false,
            },
            Some(response) = pending.next() => out.send(&response?).await?,
            else => return Ok(()),
        }
    }
}

async fn renew(call: &V3Call, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, V3Error> {
    let V3Response::LeaseKeepAlive(mut response) = call.propose(V3Request::LeaseKeepAlive(request)).await?
    else {
        return Err(unexpected_response());
    };
    call.fill_in_header(&mut response.header);
    Ok(response)
}

/// Serves `LeaseTimeToLive`. An unknown lease has a TTL of -1.
pub(crate) async fn time_to_live(
    call: &V3Call,
    request: LeaseTimeToLiveRequest,
) -> Result<ReservedResult<UnchunkedMessage<LeaseTimeToLiveResponse>>, V3Error> {
    let (id, (header, leases)) = (request.id, read_leases(call).await?);
    let Some(lease) = leases.get(id) else {
        let response = LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() };
        return Ok(ReservedResult::small(UnchunkedMessage(response)));
    };
    if request.keys {
        call.authorize(|rights| rights.check_lease(RangeAccess::Read, &leases, id)).await?;
    }
    let keys = match request.keys {
        true => {
            call.run_read(leases.keys_cost(id), move |cancel| {
                leases.keys(id).map(|key| cancel.check().map(|()| Bytes::copy_from_slice(key))).collect()
            })
            .await?
        }
        false => ReservedResult::small(Vec::new()),
    };
    let ttl = lease.remaining_ttl(call.store.node().read_clock());
    Ok(keys.map(|keys| {
        UnchunkedMessage(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: lease.granted_ttl, keys })
    }))
}

pub(crate) async fn leases(
    call: &V3Call,
    _: LeaseLeasesRequest,
) -> Result<ReservedResult<UnchunkedMessage<LeaseLeasesResponse>>, V3Error> {
    let (header, table) = read_leases(call).await?;
    let listing = call.run_read(table.listing_cost(), move |cancel| {
        table.iter().map(|(id, _)| cancel.check().map(|()| LeaseStatus { id })).collect()
    });
    Ok(listing.await?.map(|leases| UnchunkedMessage(LeaseLeasesResponse { header, leases })))
}

async fn read_leases(call: &V3Call) -> Result<(Option<ResponseHeader>, LeaseTable), V3Error> {
    call.wait_for_consistency(Consistency::Linearizable).await?;
    let (revision, leases) = {
        let state = call.store.node().state().read();
        (state.keyspace.v3().revision(), state.keyspace.v3().leases().clone())
    };
    Ok((call.header(revision), leases))
}
