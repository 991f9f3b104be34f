//! Splits a request body into messages and decodes them, within limits on size, memory and time.

use std::io::Read;
use std::marker::PhantomData;
use std::time::Duration;

use flate2::bufread::GzDecoder;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio::time::Instant;
use tokio_util::bytes::{Buf, BytesMut};

use muster_proto::{Bytes, Code, HeapSize, JsonMessage, Message, V3Error};

use super::call::{Encoding, GRPC_PREFIX_BYTES, V3Call};
use crate::limits::{ClientClass, MAX_SMALL_BODY_BYTES, ResourcePermit};
use crate::read::stall_timeout::MIN_BYTES_PER_SECOND;

/// Number of bytes by which a request may exceed `max_request_bytes` and still be decoded, as in etcd. Writes are
/// checked against the exact limit afterwards.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// Size limit of a JSON request, as a multiple of the size limit of a protobuf request.
const JSON_SIZE_LIMIT_FACTOR: usize = 2;

/// Base timeout for receiving one request message. It is extended by the time that the received bytes would take at the
/// minimum transfer rate.
const MESSAGE_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Most memory that one decoded message reserves. A message of this size has too many operations, and is refused for
/// that reason before it waits for anything.
const MAX_DECODED_RESERVATION_BYTES: usize = 32 << 20;

/// Maximum number of bytes that are read and discarded from the body of a rejected request.
const MAX_DRAINED_BYTES: usize = 10 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the messages of one call.
#[derive(Default)]
pub(crate) struct RequestReader {
    /// Unread chunks of the request body; `None` after its end.
    chunks: Option<BoxStream<'static, Result<Bytes, V3Error>>>,
    buffer: BytesMut,
    scanner: JsonScanner,
    /// Time at which the wait for the rest of the current message began.
    waiting_since: Option<Instant>,
    /// Memory reserved for a large message, with its size and budget. It is held until the next message is requested.
    reservation: Option<(ResourcePermit, usize, ClientClass)>,
}

impl RequestReader {
    pub(crate) fn new(chunks: BoxStream<'static, Result<Bytes, V3Error>>) -> Self {
        Self { chunks: Some(chunks), ..Self::default() }
    }

    /// Discards the rest of the body, so that a client that is still sending can read an error. Returns whether the body
    /// has ended.
    pub(crate) async fn drain(self) -> bool {
        let Self { chunks: Some(mut chunks), buffer, reservation, .. } = self else { return true };
        drop((buffer, reservation));
        let draining = async {
            let mut discarded = 0;
            while discarded < MAX_DRAINED_BYTES {
                match chunks.next().await {
                    Some(Ok(chunk)) => discarded += chunk.len(),
                    end => return end.is_none(),
                }
            }
            false
        };
        tokio::time::timeout(DRAIN_TIMEOUT, draining).await.unwrap_or(false)
    }

    /// Reads the whole body and decodes its first message. An empty JSON body is the default message.
    pub(super) async fn read_unary<T: Message + JsonMessage + HeapSize>(
        &mut self,
        call: &V3Call,
    ) -> Result<T, V3Error> {
        while self.chunks.is_some() {
            self.message_length(call)?;
            self.read_chunk(call, true).await?;
        }
        let message = self.take_message(call).await?;
        self.buffer = BytesMut::new();
        match message {
            Some(message) => Ok(message),
            None if call.encoding == Encoding::Json => Ok(T::default()),
            None => Err(V3Error::Other(Code::Internal, "grpc: the request has no message".into())),
        }
    }

    /// Returns the next message, or `None` at the end of the body. Cancel-safe.
    async fn next<T: Message + JsonMessage + HeapSize>(
        &mut self,
        call: &V3Call,
    ) -> Result<Option<T>, V3Error> {
        loop {
            if self.buffer.is_empty() {
                (self.buffer, self.reservation) = (BytesMut::new(), None);
            }
            let message = self.take_message(call).await?;
            if message.is_some() || self.chunks.is_none() {
                return Ok(message);
            }
            self.read_chunk(call, !self.buffer.is_empty()).await?;
        }
    }

    /// Appends the next chunk of the body to the buffer. If `has_timeout` is false, waits for it indefinitely.
    async fn read_chunk(&mut self, call: &V3Call, has_timeout: bool) -> Result<(), V3Error> {
        if self.buffer.len() > MAX_SMALL_BODY_BYTES {
            let (buffered, max) = (self.buffer.len(), max_message_bytes(call) * JSON_SIZE_LIMIT_FACTOR);
            if buffered > max {
                return Err(message_too_large_error(buffered, max));
            }
            Box::pin(self.reserve_memory(call, buffered, 2 * buffered)).await?;
        }
        let Some(chunks) = &mut self.chunks else { return Ok(()) };
        let chunk = if has_timeout {
            let earned = Duration::from_secs(self.buffer.len() as u64 / u64::from(MIN_BYTES_PER_SECOND));
            let deadline =
                *self.waiting_since.get_or_insert_with(Instant::now) + MESSAGE_STALL_TIMEOUT + earned;
            let stalled = |_| V3Error::Other(Code::DeadlineExceeded, "timed out reading the request".into());
            tokio::time::timeout_at(deadline, chunks.next()).await.map_err(stalled)?
        } else {
            chunks.next().await
        };
        match chunk {
            Some(chunk) => self.buffer.extend_from_slice(&chunk?),
            None => self.chunks = None,
        }
        Ok(())
    }

    /// Grows the memory reservation to `target` bytes if it is below `needed`. Only the first reservation waits for free
    /// memory. Later ones fail instead, because calls that wait while holding memory could deadlock.
    async fn reserve_memory(&mut self, call: &V3Call, needed: usize, target: usize) -> Result<(), V3Error> {
        let limits = call.store.limits();
        match &mut self.reservation {
            Some((_, reserved, _)) if *reserved >= needed => {}
            Some((permit, reserved, class)) => {
                let more = limits.try_reserve_body_memory(*class, target - *reserved);
                permit.merge(more.ok_or(V3Error::TooManyRequests)?);
                *reserved = target;
            }
            None => {
                let class = client_class(call);
                let permit = limits.reserve_body_memory(class, target).await;
                self.reservation = Some((permit.ok_or(V3Error::TooManyRequests)?, target, class));
            }
        }
        Ok(())
    }

    /// Returns the length of the first message in the buffer, or `None` if it is incomplete.
    fn message_length(&mut self, call: &V3Call) -> Result<Option<usize>, V3Error> {
        if call.encoding == Encoding::Protobuf {
            return grpc_frame_length(&self.buffer, max_message_bytes(call));
        }
        if self.scanner.scanned_bytes == 0 {
            self.buffer.advance(self.buffer.len() - self.buffer.trim_ascii_start().len());
        }
        Ok(self.scanner.find_end(&self.buffer))
    }

    /// Decompresses the gRPC frame in the first `length` bytes of the buffer. Cancel-safe.
    async fn decompress(&mut self, call: &V3Call, length: usize) -> Result<Vec<u8>, V3Error> {
        if call.headers.get("grpc-encoding").is_none_or(|encoding| encoding != "gzip") {
            let text = "grpc: a compressed message needs the grpc-encoding gzip";
            return Err(V3Error::Other(Code::Unimplemented, text.into()));
        }
        // gzip ends with the uncompressed size (RFC 1952), so the limits apply before any work is done.
        let trailer = self.buffer[GRPC_PREFIX_BYTES..length].last_chunk();
        let size = trailer.map_or(0, |bytes| u32::from_le_bytes(*bytes) as usize);
        if size > max_message_bytes(call) {
            return Err(message_too_large_error(size, max_message_bytes(call)));
        }
        if size > MAX_SMALL_BODY_BYTES {
            self.reserve_memory(call, size, 2 * size).await?;
            // One chunk can hold many such messages; let other clients run between them.
            tokio::task::yield_now().await;
        }
        let mut message = Vec::with_capacity(size);
        let mut decoder = GzDecoder::new(&self.buffer[GRPC_PREFIX_BYTES..length]);
        let reason = match decoder.by_ref().take(size as u64 + 1).read_to_end(&mut message) {
            Ok(read) if read == size && decoder.get_ref().is_empty() => return Ok(message),
            Ok(_) => "its size is not the declared one".into(),
            Err(error) => error.to_string(),
        };
        Err(V3Error::Other(
            Code::Internal,
            format!("grpc: failed to decompress the received message: {reason}"),
        ))
    }

    async fn take_message<T: Message + JsonMessage + HeapSize>(
        &mut self,
        call: &V3Call,
    ) -> Result<Option<T>, V3Error> {
        let length = match self.message_length(call)? {
            Some(length) => length,
            None if self.chunks.is_some() || self.buffer.is_empty() => return Ok(None),
            None => return Err(V3Error::Other(Code::InvalidArgument, "unexpected EOF".into())),
        };
        let mut message: T = self.decode(call, length).await?;
        let needed = message.heap_bytes().min(MAX_DECODED_RESERVATION_BYTES);
        if needed > self.reservation.as_ref().map_or(MAX_SMALL_BODY_BYTES, |(_, reserved, _)| *reserved) {
            // Hold only the encoded message while waiting for memory.
            drop(message);
            Box::pin(self.reserve_memory(call, needed, needed)).await?;
            message = self.decode(call, length).await?;
        }
        call.metrics().received_bytes.inc_by(length as u64);
        self.buffer.advance(length);
        (self.scanner, self.waiting_since) = (JsonScanner::default(), None);
        Ok(Some(message))
    }

    /// Decodes the message in the first `length` bytes of the buffer. Cancel-safe.
    async fn decode<T: Message + JsonMessage>(&mut self, call: &V3Call, length: usize) -> Result<T, V3Error> {
        // Decoding from a slice copies the fields, so a stored key does not keep the buffer alive.
        match call.encoding {
            Encoding::Protobuf if self.buffer[0] == 0 => {
                decode_protobuf(&self.buffer[GRPC_PREFIX_BYTES..length])
            }
            Encoding::Protobuf => decode_protobuf(&Box::pin(self.decompress(call, length)).await?),
            Encoding::Json => decode_json(&self.buffer[..length], max_message_bytes(call)),
        }
    }
}

/// Stream of request messages in a client-streaming call.
pub(crate) struct RequestStream<T>(RequestReader, PhantomData<T>);

impl<T: Message + JsonMessage + HeapSize> RequestStream<T> {
    pub(super) fn new(reader: RequestReader) -> Self {
        Self(reader, PhantomData)
    }

    /// Returns the next message, or `None` once the client has finished sending. Cancel-safe.
    pub(crate) async fn next(&mut self, call: &V3Call) -> Result<Option<T>, V3Error> {
        self.0.next(call).await
    }
}

fn client_class(call: &V3Call) -> ClientClass {
    if call.check_rights(|rights| rights.require_root()).is_ok() {
        ClientClass::Root
    } else if call.check_rights(|rights| rights.require_user()).is_ok() {
        ClientClass::User
    } else {
        ClientClass::Anonymous
    }
}

fn max_message_bytes(call: &V3Call) -> usize {
    call.max_request_bytes().saturating_add(MESSAGE_OVERHEAD_BYTES)
}

fn message_too_large_error(bytes: usize, max: usize) -> V3Error {
    V3Error::Other(
        Code::ResourceExhausted,
        format!("grpc: received message larger than max ({bytes} vs. {max})"),
    )
}

/// Returns the length of the gRPC frame at the start of `bytes`, or `None` if it is incomplete.
fn grpc_frame_length(bytes: &[u8], max: usize) -> Result<Option<usize>, V3Error> {
    let Some(&[_, a, b, c, d]) = bytes.first_chunk() else { return Ok(None) };
    match u32::from_be_bytes([a, b, c, d]) as usize {
        length if length > max => Err(message_too_large_error(length, max)),
        length => Ok(Some(GRPC_PREFIX_BYTES + length).filter(|frame| *frame <= bytes.len())),
    }
}

fn decode_protobuf<T: Message + Default>(bytes: &[u8]) -> Result<T, V3Error> {
    T::decode(bytes).map_err(|error| match error.to_string() {
        // prost tells the kind of an error only in its text.
        text if text.ends_with("recursion limit reached") => {
            V3Error::Other(Code::InvalidArgument, "the request is nested too deeply".into())
        }
        text => V3Error::Other(Code::Internal, format!("grpc: error unmarshalling request: {text}")),
    })
}

fn decode_json<T: Message + JsonMessage>(text: &[u8], max: usize) -> Result<T, V3Error> {
    let invalid = |reason: String| V3Error::Other(Code::InvalidArgument, reason);
    let value = serde_json::from_slice(text).map_err(|error| invalid(format!("invalid JSON: {error}")))?;
    let message = T::from_json(&value).map_err(|error| invalid(error.0))?;
    match message.encoded_len() {
        length if length > max => Err(message_too_large_error(length, max)),
        _ => Ok(message),
    }
}

/// Finds the end of a JSON object that arrives in chunks, reading each byte once.
#[derive(Default)]
struct JsonScanner {
    scanned_bytes: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonScanner {
    /// Returns the length of the JSON object at the start of `text`, or `None` if the object is incomplete. If `text`
    /// does not start with `{`, returns the length of `text`, so that the JSON parser gets it and reports the error.
    fn find_end(&mut self, text: &[u8]) -> Option<usize> {
        if *text.first()? != b'{' {
            return Some(text.len());
        }
        while self.scanned_bytes == 0 || self.depth > 0 {
            match *text.get(self.scanned_bytes)? {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                byte if self.is_in_string => self.is_escaped = byte == b'\\',
                b'{' => self.depth += 1,
                b'}' => self.depth -= 1,
                _ => {}
            }
            self.scanned_bytes += 1;
        }
        Some(self.scanned_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_object_ends_at_its_own_brace_however_it_is_split() {
        let object = br#"{"a":{"b":"}\"}\\"},"c":[{}]}"#;
        let text = [&object[..], b"{}"].concat();
        let mut scanner = JsonScanner::default();
        for received in 0..=text.len() {
            let expected = (received >= object.len()).then_some(object.len());
            assert_eq!(scanner.find_end(&text[..received]), expected, "after {received} bytes");
        }
        assert_eq!(JsonScanner::default().find_end(b"}x"), Some(2));
    }

    #[test]
    fn grpc_frame_is_checked_before_its_content_arrives() {
        assert_eq!(grpc_frame_length(b"\0\0\0\0", 2), Ok(None));
        assert_eq!(grpc_frame_length(b"\0\0\0\0\x02a", 2), Ok(None));
        assert_eq!(grpc_frame_length(b"\0\0\0\0\x02abc", 2), Ok(Some(7)));
        assert_eq!(grpc_frame_length(b"\0\0\0\0\x03", 2), Err(message_too_large_error(3, 2)));
    }
}
