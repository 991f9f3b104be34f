//! Moves data on a real machine. The agent's sandbox cannot read or write the data of units, so each step runs as a
//! transient service (`muster agent --data`) whose standard streams are sockets of the agent.

mod archive;
mod checksum;
pub mod disk;
pub mod needs;
mod writers;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::bytes::{Bytes, BytesMut};

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_client::{AgentClient, Client};
use muster_config::ClientSettings;
use muster_model::homes::transfer::{ARCHIVE_ROUTE, TransferOrder};
use muster_model::records::machine::MachineInfo;
use muster_model::unitfile::start_check::MUSTER_BINARY_PATH;
use muster_model::{Key, machine_info_key};
use muster_systemd::Bus;
use muster_systemd::transient::{self, TransientCommand, TransientUnitOutcome, open_stream};

use super::DataReceiver;
use disk::DiskRequest;

/// Size of the chunks that are read from a step.
const CHUNK_BYTES: usize = 256 << 10;
const MAX_ERROR_BYTES: u64 = 2000;
/// Time for which the source may send nothing, or the import take nothing. The scheduler notices a lost machine much earlier.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub struct HostDataReceiver {
    pub client: Client,
    /// The settings with this machine's certificate.
    pub settings: ClientSettings,
}

impl HostDataReceiver {
    async fn fetch_all(
        &self,
        unit: &UnitName,
        order: &TransferOrder,
        bytes: &AtomicU64,
    ) -> Result<(), String> {
        let info = self.client.read_record(&Key::<MachineInfo>::new(machine_info_key(&order.from))).await;
        let info = info.map_err(describe)?.ok_or("the source is unreachable")?.record;
        let machines = [(&order.from, &info)];
        let source = AgentClient::with_read_timeout(&self.settings, machines, None, STALL_TIMEOUT)
            .map_err(describe)?;
        for (index, location) in order.data.iter().enumerate() {
            let failed = |error: String| format!("cannot fetch {location} from {}: {error}", info.hostname);
            let parameters =
                [("unit", unit.to_string()), ("id", order.id.to_string()), ("index", index.to_string())];
            let mut body =
                source.get_confidential(&order.from, ARCHIVE_ROUTE, &parameters).await.map_err(failed)?;
            let (mut sender, input) = open_stream().map_err(describe)?;
            let feed = async move {
                while let Some(chunk) = body.next_chunk().await.map_err(failed)? {
                    // The import has ended, and has the reason.
                    let written = tokio::time::timeout(STALL_TIMEOUT, sender.write_all(&chunk)).await;
                    if written
                        .map_err(|_| {
                            format!("the disk has taken no data of {location} for {STALL_TIMEOUT:?}")
                        })?
                        .is_err()
                    {
                        break;
                    }
                    bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
                }
                Ok(())
            };
            let (id, force, is_private) = (order.id, order.force, order.private.contains(location));
            let owner = order.owners.get(&location.to_string()).cloned();
            let request = DiskRequest::Import { location: location.clone(), id, force, is_private, owner };
            tokio::try_join!(feed, run_on_disk(&request, Some(input), None))?;
        }
        Ok(())
    }
}

impl DataReceiver for HostDataReceiver {
    fn fetch<'a>(
        &'a self,
        unit: &'a UnitName,
        order: &'a TransferOrder,
        received_bytes: &'a AtomicU64,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.fetch_all(unit, order, received_bytes))
    }

    fn install<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>> {
        let request =
            DiskRequest::Install { locations: order.data.clone(), id: order.id, force: order.force };
        Box::pin(async move { run_on_disk(&request, None, None).await })
    }

    fn discard<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>> {
        let request = DiskRequest::Discard { locations: order.data.clone(), id: order.id };
        Box::pin(async move { run_on_disk(&request, None, None).await })
    }
}

/// Runs `request` and sends its output to `chunks`, as fast as their receiver takes it. The request ends with the receiver.
pub(crate) async fn stream_from_disk(
    request: &DiskRequest,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<(), String> {
    let (mut reader, output) = open_stream().map_err(describe)?;
    let forward = async move {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            if reader.read_buf(&mut chunk).await.map_err(describe)? == 0 {
                return Ok(());
            }
            chunks.send(chunk.freeze()).await.map_err(|_| "the caller has closed the connection")?;
        }
    };
    tokio::try_join!(forward, run_on_disk(request, None, Some(output))).map(drop)
}

/// Runs `request` as root, outside the agent's sandbox.
async fn run_on_disk(
    request: &DiskRequest,
    input: Option<OwnedFd>,
    output: Option<OwnedFd>,
) -> Result<(), String> {
    let (mut error_reader, errors) = open_stream().map_err(describe)?;
    let streams = [input, output, Some(errors)].map(|it| it.map(Arc::new));
    let json = serde_json::to_string(request).map_err(describe)?;
    let argv = vec![MUSTER_BINARY_PATH.into(), "agent".into(), "--data".into(), json];
    let mut command = TransientCommand::new("data", argv, Duration::MAX);
    command.options.streams = streams;
    command.options.required_mounts = request.paths();
    // The streams end only when `command` is dropped too.
    let run = async move { transient::run(&Bus::system(), &command).await.map_err(describe) };
    let read_errors = async {
        let mut text = Vec::new();
        (&mut error_reader).take(MAX_ERROR_BYTES).read_to_end(&mut text).await.map_err(describe)?;
        tokio::io::copy(&mut error_reader, &mut tokio::io::sink()).await.map_err(describe)?;
        Ok(String::from_utf8_lossy(&text).trim().trim_start_matches("muster: ").replace('\n', "; "))
    };
    match tokio::try_join!(run, read_errors)? {
        (TransientUnitOutcome::Exited(0), _) => Ok(()),
        (outcome, text) if text.is_empty() => Err(format!("`muster agent --data` {outcome}")),
        (_, text) => Err(text),
    }
}

fn describe(error: impl std::error::Error) -> String {
    format_error_chain(&error)
}
