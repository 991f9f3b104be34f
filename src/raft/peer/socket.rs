//! How the system treats connections between members.

use std::io;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;

/// How long sent data may stay unacknowledged by the other machine's TCP (tcp(7), TCP_USER_TIMEOUT). Allows three
/// retransmissions at a round trip of 400 ms.
const UNACKNOWLEDGED_LIMIT: Duration = Duration::from_secs(5);

/// After so long a silence the system asks whether the other machine is still there, and how often it asks. When it does
/// not answer for [`UNACKNOWLEDGED_LIMIT`], the connection ends.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Sends small messages at once, and gives a connection up whose data nobody acknowledges: after a partition, TCP
/// alone would wait for its own next try, which may be far away. An idle one whose other end is gone ends as well.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    let limit = u32::try_from(UNACKNOWLEDGED_LIMIT.as_millis()).unwrap_or(u32::MAX);
    setsockopt(stream, sockopt::TcpUserTimeout, &limit)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &seconds(KEEP_ALIVE_IDLE))?;
    setsockopt(stream, sockopt::TcpKeepInterval, &seconds(KEEP_ALIVE_INTERVAL))?;
    Ok(())
}
