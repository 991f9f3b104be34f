//! Finds out whether anything listens at the address that a heartbeat announces.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

/// Time for which the machine's own kernel may take to refuse. Silence counts as no refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of refusals in a row that are reported. A service may open its main port after that of its check.
const MIN_REFUSALS: u32 = 3;
/// Number of checks without a probe after the address has listened, so that a working service gets few more connections.
const SKIPPED_CHECKS: u32 = 20;
const OPENING_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the address that clients get, or `None` while it is not known.
pub type AnnouncedAddress = Arc<dyn Fn() -> Option<SocketAddr> + Send + Sync>;

pub(crate) struct AddressProbe {
    announced: Option<AnnouncedAddress>,
    refusals: u32,
    skips_left: u32,
}

impl AddressProbe {
    pub(crate) fn new(announced: Option<AnnouncedAddress>) -> Self {
        Self { announced, refusals: 0, skips_left: 0 }
    }

    /// Returns whether the latest probe was refused.
    pub(crate) fn is_closed(&self) -> bool {
        self.refusals > 0
    }

    /// Probes once more. Returns the address if it keeps refusing both TCP and UDP.
    pub(crate) async fn refusing_address(&mut self) -> Option<SocketAddr> {
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return None;
        }
        let address = self.announced.as_ref()?()?;
        let is_closed = is_port_closed(address).await;
        (self.refusals, self.skips_left) =
            if is_closed { (self.refusals.saturating_add(1), 0) } else { (0, SKIPPED_CHECKS) };
        (self.refusals >= MIN_REFUSALS).then_some(address)
    }

    /// Waits until a closed port opens. A service that starts would otherwise count as closed until its next check. Never
    /// returns for a port that is open, or has been reported. Cancel-safe.
    pub(crate) async fn opened(&mut self) {
        let address = self.announced.as_ref().and_then(|resolve| resolve());
        let Some(address) = address.filter(|_| (1..MIN_REFUSALS).contains(&self.refusals)) else {
            return std::future::pending().await;
        };
        while is_port_closed(address).await {
            sleep(OPENING_POLL_INTERVAL).await;
        }
        (self.refusals, self.skips_left) = (0, SKIPPED_CHECKS);
    }
}

/// Returns whether nothing listens at `address`, with either TCP or UDP.
async fn is_port_closed(address: SocketAddr) -> bool {
    let datagram = async { send_empty_datagram(UdpSocket::bind((address.ip(), 0)).await?, address).await };
    proves_closed(connect(address).await, address) && proves_closed(datagram.await, address)
}

/// Judges an attempt that returns its source address unless it fails. The kernel may choose the probed port as the source,
/// but only while that port is free. The attempt then reaches its own socket, and is not refused.
fn proves_closed(attempt: io::Result<SocketAddr>, address: SocketAddr) -> bool {
    attempt.map_or_else(|error| error.kind() == ErrorKind::ConnectionRefused, |source| source == address)
}

async fn connect(address: SocketAddr) -> io::Result<SocketAddr> {
    close(timeout(REFUSAL_TIMEOUT, TcpStream::connect(address)).await??, address)
}

/// Returns the source address. Resets a connection to itself, whose TIME_WAIT would keep the service from binding its port.
fn close(stream: TcpStream, address: SocketAddr) -> io::Result<SocketAddr> {
    let source = stream.local_addr()?;
    if source == address {
        stream.set_zero_linger()?;
    }
    Ok(source)
}

/// Waits for the ICMP error with which a closed port answers.
async fn send_empty_datagram(socket: UdpSocket, address: SocketAddr) -> io::Result<SocketAddr> {
    socket.connect(address).await?;
    socket.send(&[]).await?;
    // The socket's error decides, and not the timer, which also runs out while this process gets no CPU time.
    timeout(REFUSAL_TIMEOUT, socket.ready(Interest::READABLE | Interest::ERROR)).await.ok();
    socket.take_error()?.map_or_else(|| socket.local_addr(), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe_of(address: SocketAddr) -> AddressProbe {
        AddressProbe::new(Some(Arc::new(move || Some(address))))
    }

    #[tokio::test]
    async fn a_port_that_opens_is_noticed_before_the_next_check() {
        let reserved = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = SocketAddr::from(([127, 0, 0, 4], reserved.local_addr().unwrap().port()));
        let mut probe = probe_of(address);
        probe.refusing_address().await;
        assert!(timeout(OPENING_POLL_INTERVAL * 3, probe.opened()).await.is_err() && probe.is_closed());
        let _listener = std::net::TcpListener::bind(address).unwrap();
        probe.opened().await;
        assert!(!probe.is_closed());
    }

    #[tokio::test]
    async fn only_an_address_without_any_listener_is_reported() {
        let reports = async |address: SocketAddr| {
            let mut probe = probe_of(address);
            let mut reports = Vec::new();
            for _ in 0..MIN_REFUSALS {
                reports.push(probe.refusing_address().await.is_some());
            }
            reports
        };
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        assert_eq!(reports(tcp.local_addr().unwrap()).await, [false; 3]);
        assert_eq!(reports(udp.local_addr().unwrap()).await, [false; 3]);
        let other_address = SocketAddr::from(([127, 0, 0, 2], tcp.local_addr().unwrap().port()));
        assert_eq!(reports(other_address).await, [false, false, true]);
    }

    #[tokio::test]
    async fn a_probe_does_not_take_its_own_socket_for_a_listener() {
        let socket = UdpSocket::bind("127.0.0.5:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        assert!(proves_closed(send_empty_datagram(socket, address).await, address));
    }

    #[tokio::test]
    async fn a_probe_that_has_connected_to_itself_leaves_the_port_free() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 7], 0))).unwrap();
        let address = socket.local_addr().unwrap();
        assert!(proves_closed(close(socket.connect(address).await.unwrap(), address), address));
        std::net::TcpListener::bind(address).unwrap();
    }

    #[tokio::test]
    async fn a_stalled_probe_still_sees_the_refusal() {
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 6], tcp.local_addr().unwrap().port()));
        let mut probe = probe_of(closed);
        let mut attempt = Box::pin(probe.refusing_address());
        std::future::poll_fn(move |context| {
            let progress = attempt.as_mut().poll(context);
            std::thread::sleep(2 * REFUSAL_TIMEOUT);
            progress
        })
        .await;
        assert!(probe.is_closed());
    }

    #[tokio::test]
    async fn an_address_that_has_listened_is_probed_again() {
        let tcp = std::net::TcpListener::bind("127.0.0.3:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let mut probe = probe_of(address);
        assert_eq!(probe.refusing_address().await, None);
        drop(tcp);
        for _ in 1..SKIPPED_CHECKS + MIN_REFUSALS {
            assert_eq!(probe.refusing_address().await, None);
        }
        assert_eq!(probe.refusing_address().await, Some(address));
    }
}
