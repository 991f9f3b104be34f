//! TCP options for peer connections.

use std::io;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;

/// Time for which sent data may stay unacknowledged before the kernel closes the connection (`TCP_USER_TIMEOUT` in
/// tcp(7)). It allows for three retransmissions at a round trip of 400 ms.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle time before keepalive probes start. Probes unanswered for [`TCP_USER_TIMEOUT`] close the connection.
const KEEP_ALIVE_IDLE_TIME: Duration = Duration::from_secs(10);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Sets `TCP_NODELAY`, keepalive and a user timeout. Without the timeout, TCP's retransmission backoff would delay
/// recovery from a partition.
pub(crate) fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    let limit = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    setsockopt(stream, sockopt::TcpUserTimeout, &limit)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &seconds(KEEP_ALIVE_IDLE_TIME))?;
    setsockopt(stream, sockopt::TcpKeepInterval, &seconds(KEEP_ALIVE_INTERVAL))?;
    Ok(())
}
