//! Rejects requests to etcd's v3 API with a clear error, and logs them.
//!
//! A gRPC client retries a failed connection until its deadline, but reports a failed call immediately. This module
//! therefore implements just enough HTTP/2 (RFC 9113) to fail every call with `UNIMPLEMENTED`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_util::bytes::Bytes;
use warp::http::StatusCode;
use warp::reply::Response;

use super::response::with_content_type;
use crate::repeats::LogThrottle;
use crate::trust;

const V3_UNSUPPORTED_MESSAGE: &str =
    "Muster does not serve the etcd v3 API; use the v2 API (for etcdctl, set ETCDCTL_API=2)";

/// First bytes that an HTTP/2 client sends.
pub const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Time after which an HTTP/2 connection is closed.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Default of `SETTINGS_MAX_FRAME_SIZE`.
const MAX_FRAME_BYTES: usize = 16 << 10;

// Frame types, flags and error codes.
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_SIZE_ERROR: u32 = 6;
const HTTP_1_1_REQUIRED: u32 = 13;

/// The content type of gRPC in both encodings of HPACK: plain, and Huffman code (RFC 7541, appendix B).
const GRPC_CONTENT_TYPES: [&[u8]; 2] = [b"application/grpc", b"\x1d\x75\xd0\x62\x0d\x26\x3d\x4c\x4d\x65\x64"];

static V3_CLIENT_LOG_THROTTLE: LogThrottle<(IpAddr, &str)> = LogThrottle::new();

fn log_v3_client(peer: SocketAddr, protocol: &'static str) {
    if let Some(suppressed) = V3_CLIENT_LOG_THROTTLE.should_log(&(peer.ip(), protocol)) {
        tracing::warn!(
            %peer, protocol, repeats = suppressed,
            "the etcd v3 API is not served; configure the client for the v2 API"
        );
    }
}

/// Whether `path` belongs to the JSON gateway of any etcd 3 release.
pub fn is_gateway_path(path: &[u8]) -> bool {
    matches!(path.split(|byte| *byte == b'/').nth(1), Some(b"v3" | b"v3beta" | b"v3alpha"))
}

/// Logs and rejects a request to etcd's v3 JSON gateway. The reply contains Go's "404 page not found", by which clients
/// such as APISIX detect a missing gateway.
pub fn reject_gateway_request(peer: SocketAddr) -> Response {
    log_v3_client(peer, "JSON gateway");
    let body = Bytes::from(format!("404 page not found\n{V3_UNSUPPORTED_MESSAGE}\n"));
    with_content_type(StatusCode::NOT_FOUND, "text/plain; charset=utf-8", body)
}

/// Fails all calls on an HTTP/2 connection. `received` holds the bytes already read, starting with the preface.
pub async fn reject_grpc_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    received: &[u8],
    peer: SocketAddr,
) {
    log_v3_client(peer, "gRPC (HTTP/2)");
    let (input, output) = tokio::io::split(&mut stream);
    match tokio::time::timeout(CONNECTION_TIMEOUT, reject_grpc_calls(received.chain(input), output)).await {
        Ok(Ok(code)) => {
            let payload = [0, code].map(u32::to_be_bytes).concat();
            trust::send_and_close(stream, &encode_frame(GOAWAY, 0, 0, &payload)).await;
        }
        Ok(Err(error)) => tracing::debug!(%peer, %error, "HTTP/2 connection ended"),
        Err(_) => tracing::debug!(%peer, "HTTP/2 connection timed out"),
    }
}

/// Answers every gRPC call with `UNIMPLEMENTED`. Returns the HTTP/2 error code with which to close the connection.
async fn reject_grpc_calls(
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<u32> {
    input.read_exact(&mut [0; HTTP2_PREFACE.len()]).await?;
    output.write_all(&encode_frame(SETTINGS, 0, 0, &[])).await?;
    // Remember whether the client uses gRPC. With HPACK compression, only the first call contains the content type as
    // text.
    let mut is_grpc = false;
    loop {
        output.flush().await?;
        let mut header = [0; 9];
        input.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, stream_id @ ..] = header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > MAX_FRAME_BYTES {
            return Ok(FRAME_SIZE_ERROR);
        }
        let mut payload = vec![0; length];
        input.read_exact(&mut payload).await?;
        let reply = match kind {
            SETTINGS if flags & ACK == 0 => encode_frame(SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => encode_frame(PING, ACK, 0, &payload),
            HEADERS => {
                is_grpc |= GRPC_CONTENT_TYPES
                    .iter()
                    .any(|text| payload.windows(text.len()).any(|part| part == *text));
                // A failed gRPC call has HTTP status 200, which a plain HTTP/2 client would mistake for success.
                if !is_grpc {
                    return Ok(HTTP_1_1_REQUIRED);
                }
                encode_frame(
                    HEADERS,
                    END_STREAM | END_HEADERS,
                    u32::from_be_bytes(stream_id),
                    &grpc_unimplemented_headers(),
                )
            }
            _ => continue,
        };
        output.write_all(&reply).await?;
    }
}

/// Returns the HPACK header block of a gRPC `UNIMPLEMENTED` response. Each field is a literal without indexing (RFC
/// 7541, section 6.2.2).
fn grpc_unimplemented_headers() -> Vec<u8> {
    const { assert!(V3_UNSUPPORTED_MESSAGE.len() < 127, "the length must fit into one byte") };
    let fields = [
        (":status", "200"),
        ("content-type", "application/grpc"),
        ("grpc-status", "12"),
        ("grpc-message", V3_UNSUPPORTED_MESSAGE),
    ];
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            block.push(text.len() as u8);
            block.extend(text.bytes());
        }
    }
    block
}

fn encode_frame(kind: u8, flags: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream_id.to_be_bytes(), payload].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn exchange(frames: &[Vec<u8>]) -> (Option<u32>, Vec<u8>) {
        let (input, mut output) = ([HTTP2_PREFACE, &frames.concat()].concat(), Vec::new());
        (reject_grpc_calls(&input[..], &mut output).await.ok(), output)
    }

    #[tokio::test]
    async fn every_grpc_call_on_a_connection_fails() {
        let calls = [
            encode_frame(HEADERS, END_HEADERS, 1, b"\x5f\x10application/grpc"),
            encode_frame(HEADERS, END_HEADERS, 3, b"\xbe"),
        ];
        let replies = [1, 3]
            .map(|id| encode_frame(HEADERS, END_STREAM | END_HEADERS, id, &grpc_unimplemented_headers()));
        assert!(exchange(&calls).await.1.ends_with(&replies.concat()));
    }

    #[tokio::test]
    async fn other_http2_requests_and_oversized_frames_close_the_connection() {
        let get = encode_frame(HEADERS, END_HEADERS, 1, b"\x82\x84\x86");
        assert_eq!(exchange(&[get]).await, (Some(HTTP_1_1_REQUIRED), encode_frame(SETTINGS, 0, 0, &[])));
        for (length, code) in [(MAX_FRAME_BYTES, None), (MAX_FRAME_BYTES + 1, Some(FRAME_SIZE_ERROR))] {
            assert_eq!(exchange(&[encode_frame(0, 0, 1, &vec![0; length])]).await.0, code);
        }
    }
}
