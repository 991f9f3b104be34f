//! The name server of this machine's containers and resolv.conf. A resolver asks one server for all names, so this one
//! passes the queries outside the cluster's domain to the machine's other name servers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{MessageType, OpCode, ResponseCode};
use hickory_server::proto::rr::Name;
use hickory_server::server::{Request, RequestHandler};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, sockopt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::wildcard::{MAX_QUERY_BYTES, answer_message};

/// Time after which the next name server is asked. Resolvers usually give up after 5 s.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of name servers that count, as in resolv.conf(5).
const MAX_UPSTREAMS: usize = 3;
/// Limit for the UDP queries in progress, and for the TCP connections. Further ones wait in the kernel's queue.
const MAX_CONCURRENT_CLIENTS: usize = 200;
const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const SOCKET_ERROR_DELAY: Duration = Duration::from_millis(100);

/// Flags in the third and fourth byte of a message (RFC 1035, section 4.1.1).
const RESPONSE_FLAG: u8 = 0x80;
const RECURSION_AVAILABLE_FLAG: u8 = 0x80;

pub(crate) struct Forwarder<H> {
    pub handler: H,
    pub domain: Name,
    /// File that lists the machine's name servers. It is read for each query, because DHCP clients rewrite it.
    pub resolv_conf: PathBuf,
    /// Address of this server. The machine's name servers have the same port.
    pub address: SocketAddrV4,
}

/// Binds `address` although no interface may have it yet. The first container's service adds it.
pub(crate) fn bind(address: SocketAddrV4) -> io::Result<(UdpSocket, TcpListener)> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let udp = socket::socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    socket::setsockopt(&udp, sockopt::IpFreebind, &true)?;
    socket::bind(udp.as_raw_fd(), &SockaddrIn::from(address))?;
    let tcp = TcpSocket::new_v4()?;
    socket::setsockopt(&tcp, sockopt::IpFreebind, &true)?;
    tcp.set_reuseaddr(true)?;
    tcp.bind(address.into())?;
    Ok((UdpSocket::from_std(udp.into())?, tcp.listen(MAX_CONCURRENT_CLIENTS as u32)?))
}

impl<H: RequestHandler> Forwarder<H> {
    /// Serves until the future is dropped.
    pub(crate) async fn serve(self, (udp, tcp): (UdpSocket, TcpListener)) {
        let (this, udp) = (Arc::new(self), Arc::new(udp));
        let (mut queries, mut connections) = (JoinSet::new(), JoinSet::new());
        let mut buffer = vec![0; MAX_QUERY_BYTES];
        loop {
            let this = this.clone();
            let accepted = tokio::select! {
                Some(_) = queries.join_next() => Ok(()),
                Some(_) = connections.join_next() => Ok(()),
                received = udp.recv_from(&mut buffer), if queries.len() < MAX_CONCURRENT_CLIENTS => {
                    received.map(|(length, client)| {
                        queries.spawn(this.serve_datagram(udp.clone(), buffer[..length].to_vec(), client));
                    })
                }
                accepted = tcp.accept(), if connections.len() < MAX_CONCURRENT_CLIENTS => {
                    accepted.map(|(stream, client)| drop(connections.spawn(this.serve_connection(stream, client))))
                }
            };
            if let Err(error) = accepted {
                tracing::debug!(%error, "cannot receive a DNS query");
                tokio::time::sleep(SOCKET_ERROR_DELAY).await;
            }
        }
    }

    async fn serve_datagram(
        self: Arc<Self>,
        udp: Arc<UdpSocket>,
        query: Vec<u8>,
        client: SocketAddr,
    ) -> Option<usize> {
        udp.send_to(&self.answer(query, client, Protocol::Udp).await?, client).await.ok()
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream, client: SocketAddr) -> Option<()> {
        loop {
            let query = timeout(CONNECTION_IDLE_TIMEOUT, read_message(&mut stream)).await.ok()?.ok()?;
            let reply = self.answer(query, client, Protocol::Tcp).await?;
            timeout(CONNECTION_IDLE_TIMEOUT, write_message(&mut stream, &reply)).await.ok()?.ok()?;
        }
    }

    async fn answer(&self, query: Vec<u8>, client: SocketAddr, protocol: Protocol) -> Option<Vec<u8>> {
        let is_foreign = Request::from_bytes(query.clone(), client, protocol).is_ok_and(|request| {
            (request.metadata.message_type, request.metadata.op_code) == (MessageType::Query, OpCode::Query)
                && request.request_info().is_ok_and(|info| !self.domain.zone_of(&info.query.name().into()))
        });
        let mut reply = if is_foreign {
            self.forward(query, protocol).await
        } else {
            answer_message(&self.handler, query, client, protocol).await?
        };
        *reply.get_mut(3)? |= RECURSION_AVAILABLE_FLAG;
        Some(reply)
    }

    /// Returns the first useful reply of the machine's name servers to a valid query, or else SERVFAIL.
    async fn forward(&self, mut query: Vec<u8>, protocol: Protocol) -> Vec<u8> {
        let text = tokio::fs::read_to_string(&self.resolv_conf).await.unwrap_or_default();
        let failures = [ResponseCode::ServFail, ResponseCode::Refused].map(ResponseCode::low);
        for server in name_servers(&text).filter(|it| it != self.address.ip()).take(MAX_UPSTREAMS) {
            let server = SocketAddr::new(server, self.address.port());
            if let Ok(Ok(reply)) = timeout(UPSTREAM_TIMEOUT, exchange(server, &query, protocol)).await
                && reply.get(3).is_some_and(|flags| !failures.contains(&(flags & 0xf)))
            {
                return reply;
            }
        }
        query[2] |= RESPONSE_FLAG;
        query[3] = ResponseCode::ServFail.low();
        query
    }
}

fn name_servers(resolv_conf: &str) -> impl Iterator<Item = IpAddr> {
    resolv_conf
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok())
}

async fn exchange(server: SocketAddr, query: &[u8], protocol: Protocol) -> io::Result<Vec<u8>> {
    if protocol == Protocol::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream).await;
    }
    // A new socket has a random port, which makes forged replies unlikely.
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut reply = vec![0; u16::MAX.into()];
    loop {
        let length = socket.recv(&mut reply).await?;
        if reply[..length].get(..2) == query.get(..2) {
            return Ok(reply[..length].to_vec());
        }
    }
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], message].concat()).await
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, RwLock};

    use hickory_server::proto::op::Message;

    use super::super::{DnsHandler, ZoneMirror, zone};
    use super::*;

    /// Returns a query for the IPv4 addresses of `name`.
    fn query(name: &str) -> Vec<u8> {
        let labels = name.split('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
        [7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0].into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect()
    }

    #[tokio::test]
    async fn only_foreign_names_go_to_the_machines_name_servers() {
        let (udp, tcp, upstream, address) = loop {
            let upstream = UdpSocket::bind("127.0.0.2:0").await.unwrap();
            let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, upstream.local_addr().unwrap().port());
            if let Ok((udp, tcp)) = bind(address) {
                break (udp, tcp, upstream, address);
            }
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        let zone_mirror = Arc::new(ZoneMirror {
            zone: RwLock::new(Some(Arc::new(zone::tests::zone()))),
            last_contact: Mutex::new(Some(tokio::time::Instant::now())),
        });
        let (domain, max_staleness) = (Name::from_ascii("muster.").unwrap(), Duration::from_secs(3600));
        let handler = DnsHandler {
            zone_mirror,
            domain: domain.clone(),
            ttl: 0,
            max_staleness,
            query_counter: Arc::default(),
        };
        tokio::spawn(
            Forwarder { handler, domain, resolv_conf: file.path().into(), address }.serve((udp, tcp)),
        );
        let ask = async |name: &str, protocol| {
            let reply =
                Message::from_vec(&exchange(address.into(), &query(name), protocol).await.unwrap()).unwrap();
            (reply.metadata.response_code, reply.answers.len())
        };
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            assert_eq!(ask("many.service.muster", protocol).await, (ResponseCode::NoError, 1));
            assert_eq!(ask("a.example", protocol).await, (ResponseCode::ServFail, 0));
        }
        std::fs::write(file.path(), "# itself\nnameserver 127.0.0.1\r\nnameserver\t127.0.0.2\n").unwrap();
        tokio::spawn(async move {
            let mut message = [0; MAX_QUERY_BYTES];
            let (length, client) = upstream.recv_from(&mut message).await.unwrap();
            (message[2], message[3]) = (RESPONSE_FLAG, ResponseCode::NXDomain.low());
            upstream.send_to(&message[..length], client).await.unwrap();
        });
        assert_eq!(ask("a.example", Protocol::Udp).await, (ResponseCode::NXDomain, 0));
    }
}
