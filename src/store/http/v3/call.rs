//! Turns an HTTP request into a v3 call.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use hyper::body::{Body, Incoming};
use hyper::{HeaderMap, Request};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use muster_proto::{Code, V3Error};

use crate::Store;
use crate::http::origin::ClientConnectionInfo;
use crate::v3::{Encoding, Method, RequestReader, V3Call};

/// State shared by all calls on one connection.
#[derive(Clone)]
pub(crate) struct V3Connection {
    pub store: Arc<Store>,
    pub client: Arc<ClientConnectionInfo>,
    /// Cancelled when the connection begins to shut down.
    pub stop: CancellationToken,
}

impl V3Connection {
    pub(super) fn into_call(
        self,
        method: &Method,
        encoding: Encoding,
        request: Request<Incoming>,
    ) -> (V3Call, RequestReader) {
        let (parts, body) = request.into_parts();
        let headers = parts.headers;
        let leader_header = if encoding == Encoding::Json { "grpc-metadata-hasleader" } else { "hasleader" };
        let call = V3Call {
            store: self.store,
            method: method.path,
            encoding,
            certificate: self.client.certificate.clone(),
            peer: self.client.address,
            requires_leader: headers.get(leader_header).is_some_and(|value| value == "true"),
            deadline: deadline(&headers),
            stop: self.stop,
            ends_on_disconnect: parts.extensions.get().cloned(),
            headers,
            caller: Default::default(),
        };
        (call, request_reader(body))
    }
}

fn request_reader(mut body: Incoming) -> RequestReader {
    let frames = futures_util::stream::poll_fn(move |context| {
        if body.is_end_stream() {
            return None.into();
        }
        std::pin::Pin::new(&mut body).poll_frame(context)
    });
    let chunks = frames.map(|frame| match frame {
        // A frame without data holds trailers, which are ignored.
        Ok(frame) => Ok(frame.into_data().unwrap_or_default()),
        Err(error) => Err(V3Error::Other(Code::Cancelled, format!("cannot read the request: {error}"))),
    });
    RequestReader::new(chunks.boxed())
}

fn deadline(headers: &HeaderMap) -> Option<Instant> {
    let timeout = parse_timeout(headers.get("grpc-timeout")?.to_str().ok()?)?;
    Instant::now().checked_add(timeout)
}

/// Parses `grpc-timeout`: a number and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_a_number_and_a_unit() {
        assert_eq!(parse_timeout("4999871u"), Some(Duration::from_micros(4_999_871)));
        assert_eq!(parse_timeout("2M"), Some(Duration::from_secs(120)));
        for invalid in ["", "S", "5", "-1S", "1s", "99999999999H"] {
            assert_eq!(parse_timeout(invalid), None, "{invalid}");
        }
    }
}
