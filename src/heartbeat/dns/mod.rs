//! DNS server for machines and for services with heartbeats. It answers from a mirror of their keys.

mod answer;
mod wildcard;
pub mod zone;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use hickory_server::Server;
use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{Edns, Metadata, OpCode, ResponseCode};
use hickory_server::proto::rr::Name;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::mirror::HeartbeatMirror;
use crate::client::{Client, GetOptions};
use crate::model::ENGINE_LEASE;
use wildcard::WildcardSocket;
use zone::Zone;

const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit per TCP connection.
const MAX_QUEUED_RESPONSES: usize = 32;
/// Largest EDNS payload, as recommended by dnsflagday.net/2020.
const MAX_UDP_PAYLOAD_BYTES: u16 = 1232;
/// Minimum time between rebuilds of the zone.
const CHANGE_BATCH_DELAY: Duration = Duration::from_millis(20);
const STORE_PROBE_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct DnsServerSettings {
    /// Addresses to listen on, for both UDP and TCP.
    pub listen: Vec<SocketAddr>,
    /// The zone's origin.
    pub domain: String,
    /// TTL of records, in seconds.
    pub ttl: u32,
    /// Time for which queries are still answered while the store is unreachable.
    pub max_staleness: Duration,
}

/// Binds the sockets, calls `ready` and serves until the future is dropped.
///
/// # Errors
/// An address cannot be bound, or the domain is invalid.
pub async fn serve(
    client: &Client,
    settings: &DnsServerSettings,
    ready: impl FnOnce(),
) -> io::Result<Infallible> {
    let domain = Name::from_ascii(&settings.domain).map_err(io::Error::other)?;
    let names = Arc::new(ZoneMirror { zone: RwLock::default(), last_contact: Mutex::default() });
    let answerer = DnsHandler {
        names: names.clone(),
        domain: domain.to_lowercase().append_domain(&Name::root()).map_err(io::Error::other)?,
        ttl: settings.ttl,
        stale: settings.max_staleness,
        query_counter: Arc::default(),
    };
    let mut server = Server::new(answerer.clone());
    let mut wildcard_servers = JoinSet::new();
    for address in &settings.listen {
        let failed =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"));
        let socket = UdpSocket::bind(address).await.map_err(failed)?;
        if address.ip().to_canonical().is_unspecified() {
            wildcard_servers.spawn(WildcardSocket::new(socket).map_err(failed)?.serve(answerer.clone()));
        } else {
            server.register_socket(socket);
        }
        server.register_listener(
            TcpListener::bind(address).await.map_err(failed)?,
            TCP_IDLE_TIMEOUT,
            MAX_QUEUED_RESPONSES,
        );
    }
    ready();
    tokio::join!(names.follow(client), names.probe_store(client)).0
}

struct ZoneMirror {
    zone: RwLock<Option<Arc<Zone>>>,
    /// Time of the store's last response.
    last_contact: Mutex<Option<Instant>>,
}

impl ZoneMirror {
    async fn follow(&self, client: &Client) -> io::Result<Infallible> {
        let mut copy = HeartbeatMirror::open(client);
        loop {
            copy.changed().await;
            if let Some(zone) = copy.read(Zone::new) {
                *self.zone.write().expect("nobody panics with it") = Some(Arc::new(zone));
            }
            tokio::time::sleep(CHANGE_BATCH_DELAY).await;
        }
    }

    async fn probe_store(&self, client: &Client) -> Infallible {
        let mut was_there = true;
        loop {
            let said = client.get(ENGINE_LEASE, &GetOptions::linearizable()).await;
            // An API error also proves that the store is reachable.
            let away = said.err().filter(|error| error.api().is_none());
            if away.is_none() {
                *self.last_contact.lock().expect("nobody panics with it") = Some(Instant::now());
            }
            match &away {
                Some(error) if was_there => {
                    tracing::warn!(%error, "store unreachable; answering DNS queries from cached data")
                }
                None if !was_there => tracing::info!("store reachable again; DNS data is being updated"),
                _ => {}
            }
            was_there = away.is_none();
            tokio::time::sleep(STORE_PROBE_INTERVAL).await;
        }
    }

    /// Returns the zone, unless the store has been unreachable for longer than `stale`.
    fn current_zone(&self, stale: Duration) -> Option<Arc<Zone>> {
        let seen = *self.last_contact.lock().expect("nobody panics with it");
        let zone = self.zone.read().expect("nobody panics with it").clone();
        zone.filter(|_| seen.is_some_and(|seen| seen.elapsed() <= stale + STORE_PROBE_INTERVAL))
    }
}

/// Multiplier for Fibonacci hashing: 2^64 divided by the golden ratio.
const ROTATION_MULTIPLIER: usize = 0x9E37_79B9_7F4A_7C15;

#[derive(Clone)]
struct DnsHandler {
    names: Arc<ZoneMirror>,
    domain: Name,
    ttl: u32,
    stale: Duration,
    query_counter: Arc<AtomicUsize>,
}

impl DnsHandler {
    /// Returns the reply, or an error code if the request cannot be answered from the zone.
    fn reply(&self, request: &Request) -> Result<answer::DnsReply, ResponseCode> {
        if request.metadata.op_code != OpCode::Query {
            return Err(ResponseCode::NotImp);
        }
        let info = request.request_info().map_err(|_| ResponseCode::FormErr)?;
        let name: Name = info.query.name().into();
        if !self.domain.zone_of(&name) {
            return Err(ResponseCode::Refused);
        }
        let zone = self.names.current_zone(self.stale).ok_or(ResponseCode::ServFail)?;
        let depth = usize::from(name.num_labels() - self.domain.num_labels());
        let labels: Vec<String> =
            name.iter().take(depth).map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
        // Hash the counter: resolvers query A and AAAA in pairs, so plain rotation could give each type a fixed order.
        let turn = self.query_counter.fetch_add(1, Ordering::Relaxed).wrapping_mul(ROTATION_MULTIPLIER) >> 16;
        let asked = info.query.original().name();
        Ok(answer::reply(
            &zone,
            &self.domain,
            asked,
            &labels.join("."),
            info.query.query_type(),
            self.ttl,
            turn,
        ))
    }
}

#[async_trait]
impl RequestHandler for DnsHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut handle: R,
    ) -> ResponseInfo {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        // RFC 6891, section 6.1.3.
        let is_newer = request.edns.as_ref().is_some_and(|edns| edns.version() > 0);
        let reply = if is_newer { Err(ResponseCode::BADVERS) } else { self.reply(request) };
        let reply = reply.unwrap_or_else(|code| answer::DnsReply { code, ..answer::DnsReply::default() });
        metadata.response_code = reply.code;
        metadata.authoritative = !matches!(
            reply.code,
            ResponseCode::Refused | ResponseCode::NotImp | ResponseCode::FormErr | ResponseCode::BADVERS
        );
        let mut edns = Edns::new();
        let mut builder = MessageResponseBuilder::from_message_request(request);
        if let Some(theirs) = &request.edns {
            edns.set_max_payload(theirs.max_payload().clamp(512, MAX_UDP_PAYLOAD_BYTES));
            builder.edns(&edns);
        }
        let response = builder.build(metadata, &reply.answers, [], reply.soa.as_ref(), &reply.additionals);
        match handle.send_response(response).await {
            Ok(info) => info,
            Err(error) => {
                tracing::debug!(%error, "cannot send a DNS response");
                let mut metadata = Metadata::response_from_request(&request.metadata);
                metadata.response_code = ResponseCode::ServFail;
                hickory_server::proto::op::Header { metadata, counts: Default::default() }.into()
            }
        }
    }
}
