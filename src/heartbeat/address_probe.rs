//! Finds out whether anything listens at the address that a heartbeat announces.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Time for which the machine's own kernel may take to refuse. Silence counts as no refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of refusals in a row that are reported. A service may open its main port after that of its check.
const MIN_REFUSALS: u32 = 3;

/// Returns the announced address, or `None` while it is not known.
pub type AddressSource = Arc<dyn Fn() -> Option<SocketAddr> + Send + Sync>;

pub(crate) struct AddressProbe {
    /// `None` once the address has been seen to listen, so that a working service gets only one more connection.
    source: Option<AddressSource>,
    refusals: u32,
}

impl AddressProbe {
    pub(crate) fn new(source: Option<AddressSource>) -> Self {
        Self { source, refusals: 0 }
    }

    /// Probes once more. Returns the address if it keeps refusing both TCP and UDP.
    pub(crate) async fn refusing_address(&mut self) -> Option<SocketAddr> {
        let address = self.source.as_ref()?()?;
        let is_closed =
            is_refused(TcpStream::connect(address)).await && is_refused(send_empty_datagram(address)).await;
        self.source.take_if(|_| !is_closed);
        self.refusals = self.refusals.saturating_add(1);
        (is_closed && self.refusals >= MIN_REFUSALS).then_some(address)
    }
}

async fn is_refused<T>(attempt: impl Future<Output = io::Result<T>>) -> bool {
    matches!(timeout(REFUSAL_TIMEOUT, attempt).await, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Waits for the ICMP error with which a closed port answers.
async fn send_empty_datagram(address: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((address.ip(), 0)).await?;
    socket.connect(address).await?;
    socket.send(&[]).await?;
    socket.ready(Interest::ERROR).await?;
    socket.take_error()?.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_address_without_any_listener_is_reported() {
        let reports = async |address: SocketAddr| {
            let mut probe = AddressProbe::new(Some(Arc::new(move || Some(address))));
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
}
