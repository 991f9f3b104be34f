//! Finds out whether anything listens at the address that a heartbeat announces.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Time for which the machine's own kernel may take to refuse. Silence counts as no refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of refusals in a row that are reported. A service may open its main port after that of its check.
const MIN_REFUSALS: u32 = 3;
/// Number of checks without a probe after the address has listened, so that a working service gets few more connections.
const SKIPPED_CHECKS: u32 = 20;

/// Time that a question about an exemption may delay the next health check.
const EXEMPTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether a service may keep its port closed, or `None` if that cannot be found out now.
pub type ExemptionQuery = Arc<dyn Fn() -> BoxFuture<'static, Option<bool>> + Send + Sync>;

#[derive(Clone)]
pub struct AnnouncedAddress {
    /// Returns the address, or `None` while it is not known.
    pub resolve: Arc<dyn Fn() -> Option<SocketAddr> + Send + Sync>,
    /// Called only after a refusal, so that the checks of other services do not depend on the store.
    pub is_exempt: Option<ExemptionQuery>,
}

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
        let address = (self.announced.as_ref()?.resolve)()?;
        let is_closed = is_port_closed(address).await && !self.is_exempt().await;
        (self.refusals, self.skips_left) =
            if is_closed { (self.refusals.saturating_add(1), 0) } else { (0, SKIPPED_CHECKS) };
        (self.refusals >= MIN_REFUSALS).then_some(address)
    }

    /// Asks until there is an answer, which is final. An exempt service is not probed again.
    async fn is_exempt(&mut self) -> bool {
        let Some(announced) = &mut self.announced else { return true };
        let Some(query) = &announced.is_exempt else { return false };
        match timeout(EXEMPTION_TIMEOUT, query()).await.ok().flatten() {
            Some(true) => self.announced = None,
            Some(false) => announced.is_exempt = None,
            None => {}
        }
        self.announced.is_none()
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

    fn probe_of(address: SocketAddr, is_exempt: Option<ExemptionQuery>) -> AddressProbe {
        AddressProbe::new(Some(AnnouncedAddress { resolve: Arc::new(move || Some(address)), is_exempt }))
    }

    #[tokio::test]
    async fn a_refusal_counts_until_the_service_is_known_to_be_exempt() {
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 4], tcp.local_addr().unwrap().port()));
        for is_exempt in [false, true] {
            let answers = std::sync::Mutex::new(vec![Some(is_exempt), None]);
            let query = move || -> BoxFuture<'static, _> {
                Box::pin(std::future::ready(answers.lock().unwrap().pop().expect("an answer is final")))
            };
            let mut probe = probe_of(closed, Some(Arc::new(query)));
            let mut reports = Vec::new();
            for _ in 0..MIN_REFUSALS + SKIPPED_CHECKS {
                probe.refusing_address().await;
                reports.push(probe.is_closed());
            }
            assert!(
                reports[0] && reports[1..].iter().all(|is_closed| *is_closed != is_exempt),
                "{reports:?}"
            );
        }
    }

    #[tokio::test]
    async fn only_an_address_without_any_listener_is_reported() {
        let reports = async |address: SocketAddr| {
            let mut probe = probe_of(address, None);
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
        let mut probe = probe_of(closed, None);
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
        let mut probe = probe_of(address, None);
        assert_eq!(probe.refusing_address().await, None);
        drop(tcp);
        for _ in 1..SKIPPED_CHECKS + MIN_REFUSALS {
            assert_eq!(probe.refusing_address().await, None);
        }
        assert_eq!(probe.refusing_address().await, Some(address));
    }
}
