//! A proxy in front of each member's peer port, which breaks the links between chosen members.
//!
//! Unlike a packet filter, it acknowledges the data that it holds back. TCP then never reports the fault.

use std::collections::BTreeMap;
use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::pattern::LinkFault;
use crate::common::ports::free_ports;
use crate::common::store::Cluster;

/// Faults by the id of the member that connects and the index of the node that listens.
pub type LinkFaults = BTreeMap<(u64, usize), LinkFault>;

/// Length of the peer protocol's preface and of the first frame's length.
const HANDSHAKE_HEAD_BYTES: usize = 14 + 4;

pub struct PeerProxies {
    faults: watch::Sender<LinkFaults>,
    _runtime: Runtime,
}

impl PeerProxies {
    /// Takes over the advertised peer port of each node, which must not have started yet.
    pub fn start(cluster: &mut Cluster) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let (runtime, faults) = (runtime.expect("a runtime"), watch::Sender::default());
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            let (advertised, hidden) = (node.peer_url(), format!("127.0.0.1:{}", free_ports(1)[0]));
            node.remove_arguments(&["--listen-peer-urls", "--initial-advertise-peer-urls", &advertised]);
            node.add_arguments(&["--initial-advertise-peer-urls", &advertised]);
            node.add_arguments(&["--listen-peer-urls", &format!("http://{hidden}")]);
            let listener = runtime.block_on(TcpListener::bind(advertised.trim_start_matches("http://")));
            let (listener, faults) = (listener.expect("the peer port"), faults.subscribe());
            runtime.spawn(async move {
                while let Ok((caller, _)) = listener.accept().await {
                    tokio::spawn(forward(caller, index, hidden.clone(), faults.clone()));
                }
            });
        }
        Self { faults, _runtime: runtime }
    }

    pub fn set_faults(&self, faults: LinkFaults) {
        self.faults.send_replace(faults);
    }
}

/// The current fault of one link.
#[derive(Clone)]
struct LinkWatch {
    faults: watch::Receiver<LinkFaults>,
    link: (u64, usize),
}

impl LinkWatch {
    async fn wait_for(&mut self, condition: impl Fn(Option<LinkFault>) -> bool) -> io::Result<()> {
        let link = self.link;
        let reached = self.faults.wait_for(|faults| condition(faults.get(&link).copied())).await;
        reached.map(drop).map_err(io::Error::other)
    }
}

fn passes_requests(fault: Option<LinkFault>) -> bool {
    matches!(fault, None | Some(LinkFault::AnswersLost))
}

async fn forward(
    mut caller: TcpStream,
    node: usize,
    address: String,
    faults: watch::Receiver<LinkFaults>,
) -> io::Result<()> {
    let mut handshake = vec![0; HANDSHAKE_HEAD_BYTES];
    caller.read_exact(&mut handshake).await?;
    let length = u32::from_be_bytes(*handshake.last_chunk().expect("a length"));
    handshake.resize(HANDSHAKE_HEAD_BYTES + length as usize, 0);
    caller.read_exact(&mut handshake[HANDSHAKE_HEAD_BYTES..]).await?;
    let link = LinkWatch { faults, link: (caller_id(&handshake[HANDSHAKE_HEAD_BYTES..]), node) };
    let forwarding = async {
        link.clone().wait_for(passes_requests).await?;
        let mut listener = TcpStream::connect(address).await?;
        caller.set_nodelay(true).and(listener.set_nodelay(true))?;
        listener.write_all(&handshake).await?;
        let ((requests, to_caller), (answers, to_listener)) = (caller.split(), listener.split());
        tokio::select! {
            ended = copy(requests, to_listener, link.clone(), passes_requests) => ended,
            ended = copy(answers, to_caller, link.clone(), |fault| fault.is_none()) => ended,
        }
    };
    let mut refusal = link.clone();
    tokio::select! {
        biased;
        _ = refusal.wait_for(|fault| fault == Some(LinkFault::Refused)) => {}
        ended = forwarding => return ended,
    }
    caller.set_zero_linger()
}

/// Copies data while `passes` holds. What is held back arrives once the link works again, as TCP would retransmit it.
async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut link: LinkWatch,
    passes: fn(Option<LinkFault>) -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let length = from.read(&mut buffer).await?;
        link.wait_for(passes).await?;
        if length == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..length]).await?;
    }
}

/// Returns the member id in a handshake frame. After the request number, the frame has three varints: the length of the
/// caller's identity, its cluster id and its member id.
fn caller_id(frame: &[u8]) -> u64 {
    let varint = frame[8..].split_inclusive(|byte| *byte < 0x80).nth(2).expect("a member id");
    varint.iter().rev().fold(0, |id, byte| (id << 7) | u64::from(byte & 0x7f))
}
