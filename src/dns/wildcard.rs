//! DNS over UDP on `0.0.0.0` or `[::]`. A reply must come from the address that the query was sent to (RFC 2181,
//! section 4.1). Hickory's UDP server lets the kernel choose the source address, so resolvers would drop its replies.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;

use futures_util::StreamExt;
use hickory_server::net::BufDnsStreamHandle;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{Header, Message, MessageType, ResponseCode};
use hickory_server::proto::serialize::binary::BinDecodable;
use hickory_server::server::{Request, RequestHandler, ResponseHandle};
use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

pub(super) const MAX_QUERY_BYTES: usize = 4096;

/// A UDP socket that reports the destination address of each datagram.
pub(crate) struct WildcardSocket(UdpSocket);

/// Source address of a DNS reply. On a socket bound to `[::]`, an IPv4 address appears as an IPv4-mapped IPv6 address.
enum ReplySourceAddress {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl ReplySourceAddress {
    /// Returns the address to which the query was sent, so that the reply can be sent from it. The reply is bound to
    /// the query's interface only for a link-local IPv6 address. Otherwise the routing table chooses the interface.
    fn from_control_message(message: ControlMessageOwned) -> Option<Self> {
        match message {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                Some(Self::V4(in_pktinfo { ipi_ifindex: 0, ..info }))
            }
            ControlMessageOwned::Ipv6PacketInfo(mut info) => {
                if !Ipv6Addr::from(info.ipi6_addr.s6_addr).is_unicast_link_local() {
                    info.ipi6_ifindex = 0;
                }
                Some(Self::V6(info))
            }
            _ => None,
        }
    }
}

struct ReceivedQuery {
    query: Vec<u8>,
    client: SocketAddr,
    source: ReplySourceAddress,
}

impl WildcardSocket {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        match socket.local_addr()? {
            SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
            SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
        }
        Ok(Self(socket))
    }

    /// Answers DNS queries one at a time until the future is dropped. `handler` must not wait for I/O, because that
    /// would delay all other queries.
    pub(crate) async fn serve(self, handler: impl RequestHandler) {
        loop {
            if let Err(error) = self.answer_next_query(&handler).await {
                tracing::debug!(%error, "cannot answer a DNS query");
            }
            tokio::task::consume_budget().await;
        }
    }

    async fn answer_next_query(&self, handler: &impl RequestHandler) -> io::Result<()> {
        let ReceivedQuery { query, client, source } =
            self.0.async_io(Interest::READABLE, || self.receive_query()).await?;
        let Some(reply) = answer_message(handler, query, client, Protocol::Udp).await else { return Ok(()) };
        self.0.async_io(Interest::WRITABLE, || self.send_reply(&reply, client, &source)).await
    }

    fn receive_query(&self) -> io::Result<ReceivedQuery> {
        let mut query = [0; MAX_QUERY_BYTES];
        let mut control = nix::cmsg_space!(in6_pktinfo);
        let mut buffers = [IoSliceMut::new(&mut query)];
        let received = recvmsg::<SockaddrStorage>(
            self.0.as_raw_fd(),
            &mut buffers,
            Some(&mut control),
            MsgFlags::empty(),
        )?;
        let source = received.cmsgs()?.find_map(ReplySourceAddress::from_control_message);
        let client = received.address.and_then(|address| {
            let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::V4((*v4).into()));
            v4.or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddr::V6((*v6).into())))
        });
        let length = received.bytes;
        let (client, source) =
            client.zip(source).ok_or_else(|| io::Error::other("datagram without addresses"))?;
        Ok(ReceivedQuery { query: query[..length].to_vec(), client, source })
    }

    fn send_reply(&self, reply: &[u8], client: SocketAddr, source: &ReplySourceAddress) -> io::Result<()> {
        let control = match source {
            ReplySourceAddress::V4(info) => ControlMessage::Ipv4PacketInfo(info),
            ReplySourceAddress::V6(info) => ControlMessage::Ipv6PacketInfo(info),
        };
        let client = SockaddrStorage::from(client);
        sendmsg(self.0.as_raw_fd(), &[IoSlice::new(reply)], &[control], MsgFlags::empty(), Some(&client))?;
        Ok(())
    }
}

/// Returns the encoded response to a message. Anything other than a query is ignored, because answering a response
/// could start a loop between two servers.
pub(super) async fn answer_message(
    handler: &impl RequestHandler,
    query: Vec<u8>,
    client: SocketAddr,
    protocol: Protocol,
) -> Option<Vec<u8>> {
    let header = Header::from_bytes(&query).ok()?.metadata;
    if header.message_type != MessageType::Query || client.ip().to_canonical().is_unspecified() {
        return None;
    }
    let Ok(request) = Request::from_bytes(query, client, protocol) else {
        return Message::error_msg(header.id, header.op_code, ResponseCode::FormErr).to_vec().ok();
    };
    let (sender, mut replies) = BufDnsStreamHandle::new(client);
    handler.handle_request::<_, TokioTime>(&request, ResponseHandle::new(client, sender, protocol)).await;
    Some(replies.next().await?.into_parts().0)
}
