//! Encodes and sends a response message incrementally, so that its whole encoding is never in memory.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::OwnedSemaphorePermit;

use muster_proto::{Bytes, Code, JsonMessage, JsonStyle, KeyValue, Message, V3Error};

use super::call::Encoding;
use super::pools::StreamChunkMemory;
use super::reply::{JSON_STREAM_PREFIX, JSON_STREAM_SUFFIX, ResponseChunkSender, append_grpc_prefix};
use crate::limits::RESPONSE_CHUNK_BYTES;
use crate::read::stall_timeout::{MIN_BYTES_PER_SECOND, StallTimeout};

/// Largest message of a JSON stream that is sent as a single HTTP chunk. Splitting is avoided because some clients
/// parse each chunk as one message.
const MAX_UNSPLIT_JSON_BYTES: usize = 4 << 20;

/// Largest chunk of a stream that needs no [`StreamChunkMemory`].
const MAX_UNRESERVED_CHUNK_BYTES: usize = 2 * RESPONSE_CHUNK_BYTES;

/// Time that a client may stall, or fall behind the minimum transfer rate, while it reads a large response.
const READER_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Largest message that gRPC's libraries can receive.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize;

/// Size of the parts in which a large key or value is encoded. A multiple of 3, so that base64 pads only the last part.
const BYTES_FIELD_PART_BYTES: usize = 24 << 10;

/// Protobuf number and JSON name of a field that holds messages or bytes.
#[derive(Clone, Copy)]
pub(crate) struct MessageField(pub u32, pub &'static str);

/// An encoded chunk whose memory stays reserved until the transport drops it.
struct ReservedChunk {
    bytes: Vec<u8>,
    _memory: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ReservedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

pub(crate) struct MessageWriter<'a> {
    pieces: &'a ResponseChunkSender,
    encoding: Encoding,
    /// `None` if the message is a unary response.
    stream_memory: Option<&'a StreamChunkMemory>,
    buffer: Vec<u8>,
    /// Whether the current JSON object or array has a member already.
    needs_comma: bool,
    stall_timeout: Option<StallTimeout>,
}

impl<'a> MessageWriter<'a> {
    pub(crate) fn for_stream(
        pieces: &'a ResponseChunkSender,
        encoding: Encoding,
        memory: &'a StreamChunkMemory,
    ) -> Self {
        Self { stream_memory: Some(memory), stall_timeout: None, ..Self::for_unary(pieces, encoding) }
    }

    pub(crate) fn for_unary(pieces: &'a ResponseChunkSender, encoding: Encoding) -> Self {
        let stall_timeout = Some(StallTimeout::new(READER_STALL_TIMEOUT));
        Self { pieces, encoding, stream_memory: None, buffer: Vec::new(), needs_comma: false, stall_timeout }
    }

    fn is_stream(&self) -> bool {
        self.stream_memory.is_some()
    }

    /// Turns the timeout for slow clients on or off. Turn it on while the response holds much memory, so that a client
    /// that stops reading cannot keep that memory in use.
    pub(crate) fn set_stall_timeout_enabled(&mut self, is_required: bool) {
        self.stall_timeout = is_required.then(|| StallTimeout::new(READER_STALL_TIMEOUT));
    }

    pub(crate) fn needs_message_length(&self) -> bool {
        self.encoding == Encoding::Protobuf
    }

    /// Begins a top-level message. `length` returns the length of its protobuf form.
    pub(crate) fn begin_message(&mut self, length: impl FnOnce() -> usize) -> Result<(), V3Error> {
        self.needs_comma = false;
        match self.encoding {
            Encoding::Protobuf => match length() {
                length @ ..=MAX_MESSAGE_BYTES => append_grpc_prefix(&mut self.buffer, length),
                length => {
                    let text = format!(
                        "grpc: trying to send message larger than max ({length} vs. {MAX_MESSAGE_BYTES})"
                    );
                    return Err(V3Error::Other(Code::ResourceExhausted, text));
                }
            },
            Encoding::Json if self.is_stream() => self.buffer.extend([JSON_STREAM_PREFIX, b"{"].concat()),
            Encoding::Json => self.buffer.push(b'{'),
        }
        Ok(())
    }

    /// Ends a top-level message. Small gRPC messages stay buffered, so call [`Self::flush`] after the last one.
    pub(crate) async fn end_message(&mut self) -> Result<(), V3Error> {
        self.close(b'}');
        if self.encoding == Encoding::Protobuf {
            return self.flush_if_full().await;
        }
        if self.is_stream() {
            self.buffer.extend_from_slice(JSON_STREAM_SUFFIX);
        }
        self.flush().await
    }

    /// Writes a whole top-level message.
    pub(crate) async fn write_message(
        &mut self,
        message: &(impl Message + JsonMessage),
    ) -> Result<(), V3Error> {
        self.begin_message(|| message.encoded_len())?;
        self.write_fields(message);
        self.end_message().await
    }

    /// Appends the non-default fields of `part` to the current message.
    pub(crate) fn write_fields(&mut self, part: &(impl Message + JsonMessage)) {
        if self.encoding == Encoding::Protobuf {
            return part.encode_raw(&mut self.buffer);
        }
        let object = part.to_json(JsonStyle::Gateway);
        let fields = &object.as_bytes()[1..object.len() - 1];
        if !fields.is_empty() {
            self.write_comma();
            self.buffer.extend_from_slice(fields);
            self.needs_comma = true;
        }
    }

    /// Adds a repeated field to the current message.
    pub(crate) async fn write_list<T: Message + JsonMessage>(
        &mut self,
        field: MessageField,
        items: impl Iterator<Item = T>,
    ) -> Result<(), V3Error> {
        let mut is_open = false;
        for item in items {
            if !std::mem::replace(&mut is_open, true) {
                self.begin_list(field);
            }
            self.write_item(field, &item);
            self.flush_if_full().await?;
        }
        if is_open {
            self.end_list();
        }
        Ok(())
    }

    /// Like [`Self::write_list`], but holds no more than a chunk even if a key or value is larger.
    pub(crate) async fn write_key_values(
        &mut self,
        field: MessageField,
        pairs: impl Iterator<Item = KeyValue>,
    ) -> Result<(), V3Error> {
        let mut pairs = pairs.peekable();
        if pairs.peek().is_none() {
            return Ok(());
        }
        self.begin_list(field);
        for pair in pairs {
            if pair.key.len() + pair.value.len() <= BYTES_FIELD_PART_BYTES {
                self.write_item(field, &pair);
            } else {
                self.begin_item(field, &pair);
                Box::pin(self.write_key_value_fields(pair)).await?;
                self.end_nested();
            }
            self.flush_if_full().await?;
        }
        self.end_list();
        Ok(())
    }

    pub(crate) async fn write_key_value_fields(&mut self, pair: KeyValue) -> Result<(), V3Error> {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = pair;
        self.write_bytes_field(MessageField(1, "key"), &key).await?;
        self.write_fields(&KeyValue { create_revision, mod_revision, version, ..KeyValue::default() });
        self.write_bytes_field(MessageField(5, "value"), &value).await?;
        self.write_fields(&KeyValue { lease, ..KeyValue::default() });
        Ok(())
    }

    async fn write_bytes_field(&mut self, field: MessageField, bytes: &[u8]) -> Result<(), V3Error> {
        if bytes.is_empty() {
            return Ok(());
        }
        self.write_name(field);
        if self.encoding == Encoding::Protobuf {
            encode_key(field.0, WireType::LengthDelimited, &mut self.buffer);
            encode_varint(bytes.len() as u64, &mut self.buffer);
        }
        self.open(b'"');
        for part in bytes.chunks(BYTES_FIELD_PART_BYTES) {
            match self.encoding {
                Encoding::Protobuf => self.buffer.extend_from_slice(part),
                Encoding::Json => self.buffer.extend_from_slice(BASE64_STANDARD.encode(part).as_bytes()),
            }
            self.flush_if_full().await?;
        }
        self.close(b'"');
        Ok(())
    }

    fn write_item(&mut self, field: MessageField, item: &(impl Message + JsonMessage)) {
        match self.encoding {
            Encoding::Protobuf => prost::encoding::message::encode(field.0, item, &mut self.buffer),
            Encoding::Json => {
                self.write_comma();
                item.write_json(&mut self.buffer, JsonStyle::Gateway);
                self.needs_comma = true;
            }
        }
    }

    pub(crate) fn begin_list(&mut self, field: MessageField) {
        self.write_name(field);
        self.open(b'[');
    }

    pub(crate) fn end_list(&mut self) {
        self.close(b']');
    }

    /// Begins `message` as the value of a field that is not repeated.
    pub(crate) fn begin_field(&mut self, field: MessageField, message: &impl Message) {
        self.write_name(field);
        self.begin_item(field, message);
    }

    /// Begins `message` as the next item of the current list.
    pub(crate) fn begin_item(&mut self, field: MessageField, message: &impl Message) {
        if self.encoding == Encoding::Protobuf {
            encode_key(field.0, WireType::LengthDelimited, &mut self.buffer);
            encode_varint(message.encoded_len() as u64, &mut self.buffer);
        }
        self.open(b'{');
    }

    /// Ends the innermost field or item.
    pub(crate) fn end_nested(&mut self) {
        self.close(b'}');
    }

    fn write_name(&mut self, field: MessageField) {
        if self.encoding == Encoding::Json {
            self.write_comma();
            self.buffer.extend([b"\"", field.1.as_bytes(), b"\":"].concat());
        }
    }

    fn open(&mut self, bracket: u8) {
        if self.encoding == Encoding::Json {
            self.write_comma();
            self.buffer.push(bracket);
        }
    }

    fn close(&mut self, bracket: u8) {
        if self.encoding == Encoding::Json {
            self.buffer.push(bracket);
            self.needs_comma = true;
        }
    }

    fn write_comma(&mut self) {
        if std::mem::take(&mut self.needs_comma) {
            self.buffer.push(b',');
        }
    }

    pub(crate) async fn flush_if_full(&mut self) -> Result<(), V3Error> {
        let is_json_stream = self.is_stream() && self.encoding == Encoding::Json;
        let limit = if is_json_stream { MAX_UNSPLIT_JSON_BYTES } else { RESPONSE_CHUNK_BYTES };
        if self.buffer.len() < limit { Ok(()) } else { self.flush().await }
    }

    /// Sends what has been written.
    pub(crate) async fn flush(&mut self) -> Result<(), V3Error> {
        let piece = std::mem::take(&mut self.buffer);
        if piece.is_empty() {
            return Ok(());
        }
        match self.stream_memory.filter(|_| piece.len() > MAX_UNRESERVED_CHUNK_BYTES) {
            Some(memory) => Box::pin(self.send_large_chunk(piece, memory)).await,
            None => self.send(piece.into()).await,
        }
    }

    async fn send_large_chunk(&mut self, bytes: Vec<u8>, memory: &StreamChunkMemory) -> Result<(), V3Error> {
        let permits = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        if let Ok(reserved) = memory.whole.clone().try_acquire_many_owned(permits) {
            return self.send(Bytes::from_owner(ReservedChunk { bytes, _memory: reserved })).await;
        }
        // etcd's clients resume their watches after `Unavailable`.
        let _reserved = memory.split.try_acquire_many(permits).map_err(|_| {
            V3Error::Other(
                Code::Unavailable,
                "too many large watch responses are waiting for their clients".into(),
            )
        })?;
        let earlier_timeout = self.stall_timeout.replace(StallTimeout::new(READER_STALL_TIMEOUT));
        for part in bytes.chunks(RESPONSE_CHUNK_BYTES) {
            self.send(Bytes::copy_from_slice(part)).await?;
        }
        self.stall_timeout = earlier_timeout;
        Ok(())
    }

    async fn send(&mut self, piece: Bytes) -> Result<(), V3Error> {
        let Some(stall_timeout) = &mut self.stall_timeout else { return self.pieces.send(piece).await };
        // The send blocks until the client reads an earlier chunk. Allow extra time for that, assuming equal sizes.
        let (began, bytes) = (Instant::now(), piece.len());
        let allowance = Duration::from_secs(bytes as u64 / u64::from(MIN_BYTES_PER_SECOND));
        let sending =
            Box::pin(tokio::time::timeout(stall_timeout.remaining() + allowance, self.pieces.send(piece)));
        sending.await.map_err(|_| {
            let text =
                format!("the client reads a large response slower than {} KiB/s", MIN_BYTES_PER_SECOND >> 10);
            V3Error::Other(Code::Unavailable, text)
        })??;
        stall_timeout.record_wait(began.elapsed());
        stall_timeout.record_bytes(bytes);
        Ok(())
    }
}

/// Returns the length of a repeated field's protobuf form.
pub(crate) fn repeated_field_encoded_len<T: Message>(
    field: MessageField,
    items: impl Iterator<Item = T>,
) -> usize {
    items.map(|item| prost::encoding::message::encoded_len(field.0, &item)).sum()
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use super::*;
    use crate::v3::reply::Reply;

    #[tokio::test]
    async fn large_chunks_are_sent_whole_then_in_parts_then_refused() {
        const LARGE: usize = 8 * RESPONSE_CHUNK_BYTES;
        let memory = Arc::new(StreamChunkMemory::new(LARGE));
        let read_first_chunk = async |bytes: usize| {
            let memory = memory.clone();
            let reply = Reply::spawn(&tokio::runtime::Handle::current(), |pieces| async move {
                let mut writer = MessageWriter::for_stream(&pieces, Encoding::Json, &memory);
                writer.buffer = vec![0; bytes];
                writer.flush().await
            });
            let Reply::Stream(mut stream) = reply else { unreachable!() };
            poll_fn(|context| stream.poll_chunk(context)).await.map(|chunk| (chunk.unwrap(), stream))
        };
        let (whole, _) = read_first_chunk(LARGE).await.unwrap();
        let (part, mut stalled) = read_first_chunk(LARGE).await.unwrap();
        assert_eq!((whole.len(), part.len()), (LARGE, RESPONSE_CHUNK_BYTES));
        let refusal = read_first_chunk(MAX_UNRESERVED_CHUNK_BYTES + 1).await.err().unwrap();
        assert_eq!(refusal.code(), Code::Unavailable);
        assert!(read_first_chunk(MAX_UNRESERVED_CHUNK_BYTES).await.is_ok());

        let mut received = part.len();
        while let Some(part) = poll_fn(|context| stalled.poll_chunk(context)).await.unwrap() {
            received += part.len();
        }
        drop(whole);
        assert_eq!(
            [received, memory.whole.available_permits(), memory.split.available_permits()],
            [LARGE; 3]
        );
    }

    #[tokio::test]
    async fn a_large_key_or_value_is_sent_in_small_chunks_with_the_usual_encoding() {
        let pair = |key_bytes: usize, value_bytes: usize| KeyValue {
            key: vec![b'k'; key_bytes].into(),
            value: Bytes::from_iter((0..=u8::MAX).cycle().take(value_bytes)),
            mod_revision: 3,
            lease: value_bytes as i64 % 2,
            ..KeyValue::default()
        };
        let kvs = vec![pair(1, 700_001), pair(1, 5), pair(300_000, 0), pair(2, 2 * BYTES_FIELD_PART_BYTES)];
        let response = muster_proto::RangeResponse { kvs: kvs.clone(), ..Default::default() };
        for encoding in [Encoding::Protobuf, Encoding::Json] {
            let (kvs, length) = (kvs.clone(), response.encoded_len());
            let reply = Reply::spawn(&tokio::runtime::Handle::current(), |pieces| async move {
                let mut writer = MessageWriter::for_unary(&pieces, encoding);
                writer.begin_message(|| length)?;
                writer.write_key_values(MessageField(2, "kvs"), kvs.into_iter()).await?;
                writer.end_message().await?;
                writer.flush().await
            });
            let (Reply::Stream(mut stream), Reply::Whole(whole)) = (reply, Reply::whole(encoding, &response))
            else {
                unreachable!()
            };
            let mut received = Vec::new();
            while let Some(chunk) = poll_fn(|context| stream.poll_chunk(context)).await.unwrap() {
                assert!(chunk.len() <= MAX_UNRESERVED_CHUNK_BYTES, "{}", chunk.len());
                received.extend_from_slice(&chunk);
            }
            assert!(received == whole);
        }
    }
}
