//! Closes a refused connection gracefully, so the peer can read the reason.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for more data from the peer while a connection is being closed. Such data is read and discarded, to
/// avoid a TCP reset.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends `message`, which may be empty, and closes the connection.
pub async fn send_and_close(mut stream: impl AsyncRead + AsyncWrite + Unpin, message: &[u8]) {
    let shutdown = async {
        stream.write_all(message).await?;
        stream.shutdown().await?;
        // Closing with unread data would reset the connection, and the peer might never read the message.
        let mut unread = [0; 4 << 10];
        while let Ok(read) = tokio::time::timeout(DRAIN_TIMEOUT, stream.read(&mut unread)).await {
            if read? == 0 {
                break;
            }
        }
        io::Result::Ok(())
    };
    // Best effort.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, shutdown).await;
}
