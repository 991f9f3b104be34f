//! DNS server for machines and for services with heartbeats. It answers from a mirror of their keys.

mod answer;
mod forwarder;
mod wildcard;
pub(crate) mod zone;

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use hickory_server::Server;
use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{Edns, Metadata, OpCode, ResponseCode};
use hickory_server::proto::rr::Name;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::Instant;

use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, GetOptions};
use muster_heartbeat::discovery::{Discovery, DiscoveryMirror};
use muster_model::SCHEDULER_LEASE_KEY;

use forwarder::Forwarder;
use wildcard::WildcardSocket;
use zone::Zone;

const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of DNS responses queued on one TCP connection.
const MAX_QUEUED_RESPONSES: usize = 32;
/// Largest EDNS payload, as recommended by dnsflagday.net/2020.
const MAX_UDP_PAYLOAD_BYTES: u16 = 1232;
/// Minimum time between rebuilds of the zone.
const MIN_ZONE_REBUILD_INTERVAL: Duration = Duration::from_millis(20);
const STORE_PROBE_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct DnsServerSettings {
    /// Addresses to listen on, for both UDP and TCP.
    pub listen: Vec<SocketAddr>,
    /// Addresses on which queries for other domains are forwarded to the machine's name servers.
    pub forwarding_listen: Vec<SocketAddrV4>,
    /// Domain for which this server answers queries.
    pub domain: String,
    /// TTL of records, in seconds.
    pub ttl: u32,
    /// Time for which queries are still answered while the store is unreachable.
    pub max_staleness: Duration,
}

/// Binds the sockets, calls `ready` and serves until the future is dropped.
///
/// # Errors
/// An address in `listen` cannot be bound, or the domain is invalid.
pub fn serve<'a>(
    client: &'a Client,
    settings: &'a DnsServerSettings,
    ready: &'a dyn Fn(),
) -> LocalBoxFuture<'a, io::Result<!>> {
    // Boxed, so that this crate compiles the server. The command line, which awaits it, is less optimized.
    Box::pin(bind_and_serve(client, settings, ready))
}

async fn bind_and_serve(client: &Client, settings: &DnsServerSettings, ready: &dyn Fn()) -> io::Result<!> {
    let domain = Name::from_ascii(&settings.domain).map_err(io::Error::other)?;
    let zone_mirror = Arc::new(ZoneMirror { zone: RwLock::default(), last_contact: Mutex::default() });
    let handler = DnsHandler {
        zone_mirror: zone_mirror.clone(),
        domain: domain.to_lowercase().append_domain(&Name::root()).map_err(io::Error::other)?,
        ttl: settings.ttl,
        max_staleness: settings.max_staleness,
        query_counter: Arc::default(),
    };
    let mut server = Server::new(handler.clone());
    let mut own_servers = JoinSet::new();
    for address in &settings.listen {
        let failed =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"));
        let socket = UdpSocket::bind(address).await.map_err(failed)?;
        if address.ip().to_canonical().is_unspecified() {
            own_servers.spawn(WildcardSocket::new(socket).map_err(failed)?.serve(handler.clone()));
        } else {
            server.register_socket(socket);
        }
        server.register_listener(
            TcpListener::bind(address).await.map_err(failed)?,
            TCP_IDLE_TIMEOUT,
            MAX_QUEUED_RESPONSES,
        );
    }
    for &address in &settings.forwarding_listen {
        let (handler, domain, resolv_conf) =
            (handler.clone(), handler.domain.clone(), "/etc/resolv.conf".into());
        match forwarder::bind(address) {
            Ok(sockets) => {
                drop(own_servers.spawn(Forwarder { handler, domain, resolv_conf, address }.serve(sockets)))
            }
            // Another attempt could take the port from a container that is restarting.
            Err(error) => tracing::error!(
                %address, %error,
                "cannot serve this address until the port is free and muster-dns is restarted"
            ),
        }
    }
    ready();
    tokio::select! {
        failed = zone_mirror.rebuild_on_changes(client) => failed,
        never = zone_mirror.probe_store(client) => never,
    }
}

struct ZoneMirror {
    zone: RwLock<Option<Arc<Zone>>>,
    /// Time of the store's last response.
    last_contact: Mutex<Option<Instant>>,
}

impl ZoneMirror {
    async fn rebuild_on_changes(self: &Arc<Self>, client: &Client) -> io::Result<!> {
        let mut mirror = DiscoveryMirror::open(client);
        loop {
            mirror.changed().await;
            let started_at = Instant::now();
            // Build the zone on another thread from a copy of the keys, so that queries are answered meanwhile.
            if let Some(Discovery { heartbeats, machines, silent }) = mirror.read() {
                let this = self.clone();
                let rebuild = move || {
                    let zone = Arc::new(Zone::new(&heartbeats, &machines, &silent));
                    // The previous zone is freed after the lock is released.
                    let _previous = this.zone.write().expect("zone lock poisoned").replace(zone);
                };
                tokio::task::spawn_blocking(rebuild).await?;
            }
            tokio::time::sleep(MIN_ZONE_REBUILD_INTERVAL.max(started_at.elapsed())).await;
        }
    }

    async fn probe_store(&self, client: &Client) -> ! {
        let outage_log = LogThrottle::log_once_until_reset();
        loop {
            let response = client.get(SCHEDULER_LEASE_KEY, &GetOptions::linearizable()).await;
            // An API error also proves that the store is reachable.
            let outage = response.err().filter(|error| error.etcd_error().is_none());
            if outage.is_none() {
                *self.last_contact.lock().expect("last contact lock poisoned") = Some(Instant::now());
            }
            match &outage {
                Some(error) if outage_log.should_log_now() => {
                    tracing::warn!(%error, "store unreachable; answering DNS queries from cached data")
                }
                None if outage_log.reset() => {
                    tracing::info!("store reachable again; DNS record updates resumed")
                }
                _ => {}
            }
            tokio::time::sleep(STORE_PROBE_INTERVAL).await;
        }
    }

    /// Returns the zone, unless the store has been unreachable for longer than `max_staleness`.
    fn current_zone(&self, max_staleness: Duration) -> Option<Arc<Zone>> {
        let last_contact = *self.last_contact.lock().expect("last contact lock poisoned");
        let zone = self.zone.read().expect("zone lock poisoned").clone();
        zone.filter(|_| {
            last_contact
                .is_some_and(|last_contact| last_contact.elapsed() <= max_staleness + STORE_PROBE_INTERVAL)
        })
    }
}

/// Multiplier for Fibonacci hashing: 2^64 divided by the golden ratio.
const FIBONACCI_HASH_MULTIPLIER: usize = 0x9E37_79B9_7F4A_7C15;

#[derive(Clone)]
struct DnsHandler {
    zone_mirror: Arc<ZoneMirror>,
    domain: Name,
    ttl: u32,
    max_staleness: Duration,
    query_counter: Arc<AtomicUsize>,
}

impl DnsHandler {
    /// Returns the reply, or an error code if the request cannot be answered from the zone.
    fn answer_request(&self, request: &Request) -> Result<answer::DnsReply, ResponseCode> {
        if request.metadata.op_code != OpCode::Query {
            return Err(ResponseCode::NotImp);
        }
        let info = request.request_info().map_err(|_| ResponseCode::FormErr)?;
        let name: Name = info.query.name().into();
        if !self.domain.zone_of(&name) {
            return Err(ResponseCode::Refused);
        }
        let zone = self.zone_mirror.current_zone(self.max_staleness).ok_or(ResponseCode::ServFail)?;
        let depth = usize::from(name.num_labels() - self.domain.num_labels());
        let labels: Vec<String> =
            name.iter().take(depth).map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
        // Hash the query counter: resolvers query A and AAAA in pairs, so each type would see only every second
        // rotation.
        let rotation =
            self.query_counter.fetch_add(1, Ordering::Relaxed).wrapping_mul(FIBONACCI_HASH_MULTIPLIER) >> 16;
        let query_name = info.query.original().name();
        Ok(answer::build_reply(
            &zone,
            &self.domain,
            query_name,
            &labels.join("."),
            info.query.query_type(),
            self.ttl,
            rotation,
        ))
    }
}

impl RequestHandler for DnsHandler {
    fn handle_request<
        'handler: 'future,
        'request: 'future,
        'future,
        R: ResponseHandler + 'future,
        T: Time + 'future,
    >(
        &'handler self,
        request: &'request Request,
        handle: R,
    ) -> BoxFuture<'future, ResponseInfo> {
        Box::pin(self.send_reply(request, handle))
    }
}

impl DnsHandler {
    async fn send_reply<R: ResponseHandler>(&self, request: &Request, mut handle: R) -> ResponseInfo {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        // An unsupported EDNS version must be answered with BADVERS (RFC 6891, section 6.1.3).
        let is_newer = request.edns.as_ref().is_some_and(|edns| edns.version() > 0);
        let reply = if is_newer { Err(ResponseCode::BADVERS) } else { self.answer_request(request) };
        let reply = reply.unwrap_or_else(|code| answer::DnsReply { code, ..answer::DnsReply::default() });
        metadata.response_code = reply.code;
        metadata.authoritative = !matches!(
            reply.code,
            ResponseCode::Refused | ResponseCode::NotImp | ResponseCode::FormErr | ResponseCode::BADVERS
        );
        let mut edns = Edns::new();
        let mut builder = MessageResponseBuilder::from_message_request(request);
        if let Some(client_edns) = &request.edns {
            edns.set_max_payload(client_edns.max_payload().clamp(512, MAX_UDP_PAYLOAD_BYTES));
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
