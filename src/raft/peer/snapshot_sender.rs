//! Sends a snapshot file to another member.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use openraft::raft::SnapshotResponse;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::channel::{PeerConnection, transfer_time};
use super::pipeline::pipeline_requests;
use super::wire::{PeerRequest, PeerResponse, SNAPSHOT_CHUNK_BYTES, unexpected_response_error};
use crate::types::{RaftVote, TypeConfig};

/// Time allowed for the receiver to store one chunk, in addition to the network transfer time.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Sends the file at `path` to member `target`, and waits until the member has installed it.
pub(crate) async fn send_snapshot(
    connection: &PeerConnection,
    target: u64,
    vote: RaftVote,
    path: &Path,
) -> io::Result<SnapshotResponse<TypeConfig>> {
    let file = File::open(path).await?;
    let (id, length) = (crate::random_id()?, file.metadata().await?.len());
    let sent_chunks = stream::try_unfold((file, 0), move |(mut file, offset)| async move {
        let mut data = Vec::with_capacity(SNAPSHOT_CHUNK_BYTES);
        let read = (&mut file).take(SNAPSHOT_CHUNK_BYTES as u64).read_to_end(&mut data).await?;
        if read == 0 {
            return Ok(None);
        }
        let (_, reply) = connection.send(&PeerRequest::Chunk { id, offset, data: data.into() })?;
        io::Result::Ok(Some((reply, (file, offset + read as u64))))
    });
    let limit = CHUNK_TIMEOUT + transfer_time(SNAPSHOT_CHUNK_BYTES);
    let requests =
        sent_chunks.map(|reply| (SNAPSHOT_CHUNK_BYTES, async move { timeout(limit, reply?).await? }));
    let mut replies = pipeline_requests(requests, || true).boxed();
    while let Some(reply) = replies.next().await {
        match reply? {
            PeerResponse::Chunk => {}
            other => return Err(unexpected_response_error(other)),
        }
    }
    tracing::info!(to_member = format!("{target:x}"), bytes = length, "snapshot sent");
    let (_, reply) = connection.send(&PeerRequest::Install { id, vote, length })?;
    match timeout(INSTALL_TIMEOUT, reply).await?? {
        PeerResponse::Installed(reply) => Ok(reply),
        other => Err(unexpected_response_error(other)),
    }
}
