//! Answers questions of the DNS for services that beat, and for machines, from a copy of their keys.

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

use super::copy::Copy;
use crate::client::{Client, GetOptions};
use crate::model::ENGINE_LEASE;
use wildcard::WildcardSocket;
use zone::Zone;

/// How long a connection may be silent.
const SILENCE: Duration = Duration::from_secs(10);
/// How many answers may wait for a slow reader of one connection.
const ANSWERS: usize = 32;
/// How large an answer over UDP may be for those who say that they take it, in bytes (dnsflagday.net/2020).
const PAYLOAD: u16 = 1232;
/// Changes that come so soon after another are taken in together.
const PAUSE: Duration = Duration::from_millis(20);
/// How often it is looked whether the store is there.
const LOOK_EVERY: Duration = Duration::from_secs(3);

/// How names are answered.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Where to listen, over UDP and TCP.
    pub listen: Vec<SocketAddr>,
    /// Below which name everything is.
    pub domain: String,
    /// For how many seconds others may remember an answer.
    pub ttl: u32,
    /// How old the copy may be while the store is away.
    pub stale: Duration,
}

/// Listens, calls `ready`, and answers until it is dropped.
///
/// # Errors
/// It cannot listen there, or `domain` is no name.
pub async fn serve(client: &Client, settings: &Settings, ready: impl FnOnce()) -> io::Result<Infallible> {
    let domain = Name::from_ascii(&settings.domain).map_err(io::Error::other)?;
    let names = Arc::new(Names { zone: RwLock::default(), seen: Mutex::default() });
    let answerer = Answerer {
        names: names.clone(),
        domain: domain.to_lowercase().append_domain(&Name::root()).map_err(io::Error::other)?,
        ttl: settings.ttl,
        stale: settings.stale,
        turn: Arc::default(),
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
        server.register_listener(TcpListener::bind(address).await.map_err(failed)?, SILENCE, ANSWERS);
    }
    ready();
    tokio::join!(names.follow(client), names.look(client)).0
}

/// What is known of the store's names.
struct Names {
    zone: RwLock<Option<Arc<Zone>>>,
    /// When the store last answered.
    seen: Mutex<Option<Instant>>,
}

impl Names {
    async fn follow(&self, client: &Client) -> io::Result<Infallible> {
        let mut copy = Copy::open(client);
        loop {
            copy.changed().await;
            if let Some(zone) = copy.read(Zone::new) {
                *self.zone.write().expect("nobody panics with it") = Some(Arc::new(zone));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn look(&self, client: &Client) -> Infallible {
        let mut was_there = true;
        loop {
            let said = client.get(ENGINE_LEASE, &GetOptions::linearizable()).await;
            // Whatever it says, it is there.
            let away = said.err().filter(|error| error.api().is_none());
            if away.is_none() {
                *self.seen.lock().expect("nobody panics with it") = Some(Instant::now());
            }
            match &away {
                Some(error) if was_there => tracing::warn!("answering from a copy: {error}"),
                None if !was_there => tracing::info!("the store answers again"),
                _ => {}
            }
            was_there = away.is_none();
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// The names, unless they are too old.
    fn now(&self, stale: Duration) -> Option<Arc<Zone>> {
        let seen = *self.seen.lock().expect("nobody panics with it");
        let zone = self.zone.read().expect("nobody panics with it").clone();
        zone.filter(|_| seen.is_some_and(|seen| seen.elapsed() <= stale + LOOK_EVERY))
    }
}

/// An odd number without any pattern: 2^64 divided by the golden ratio.
const SCATTER: usize = 0x9E37_79B9_7F4A_7C15;

#[derive(Clone)]
struct Answerer {
    names: Arc<Names>,
    domain: Name,
    ttl: u32,
    stale: Duration,
    turn: Arc<AtomicUsize>,
}

impl Answerer {
    /// What is said to a request; the code alone if it is none for us.
    fn reply(&self, request: &Request) -> Result<answer::Reply, ResponseCode> {
        if request.metadata.op_code != OpCode::Query {
            return Err(ResponseCode::NotImp);
        }
        let info = request.request_info().map_err(|_| ResponseCode::FormErr)?;
        let name: Name = info.query.name().into();
        if !self.domain.zone_of(&name) {
            return Err(ResponseCode::Refused);
        }
        let zone = self.names.now(self.stale).ok_or(ResponseCode::ServFail)?;
        let depth = usize::from(name.num_labels() - self.domain.num_labels());
        let labels: Vec<String> =
            name.iter().take(depth).map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
        // Scattered: a resolver asks for both kinds of addresses each time, and one kind would always begin with the same.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed).wrapping_mul(SCATTER) >> 16;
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
impl RequestHandler for Answerer {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut handle: R,
    ) -> ResponseInfo {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        // RFC 6891, section 6.1.3.
        let is_newer = request.edns.as_ref().is_some_and(|edns| edns.version() > 0);
        let reply = if is_newer { Err(ResponseCode::BADVERS) } else { self.reply(request) };
        let reply = reply.unwrap_or_else(|code| answer::Reply { code, ..answer::Reply::default() });
        metadata.response_code = reply.code;
        metadata.authoritative = !matches!(
            reply.code,
            ResponseCode::Refused | ResponseCode::NotImp | ResponseCode::FormErr | ResponseCode::BADVERS
        );
        let mut edns = Edns::new();
        let mut builder = MessageResponseBuilder::from_message_request(request);
        if let Some(theirs) = &request.edns {
            edns.set_max_payload(theirs.max_payload().clamp(512, PAYLOAD));
            builder.edns(&edns);
        }
        let response = builder.build(metadata, &reply.answers, [], reply.soa.as_ref(), &reply.more);
        match handle.send_response(response).await {
            Ok(info) => info,
            Err(error) => {
                tracing::debug!(%error, "an answer could not be sent");
                let mut metadata = Metadata::response_from_request(&request.metadata);
                metadata.response_code = ResponseCode::ServFail;
                hickory_server::proto::op::Header { metadata, counts: Default::default() }.into()
            }
        }
    }
}
