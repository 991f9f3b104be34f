//! Encodes the result of a unary call. A large result is encoded on low-priority threads while it is sent.

use std::mem::take;

use futures_util::future::BoxFuture;

use muster_keyspace::v3::RangeSelection;
use muster_proto::{
    DeleteRangeResponse, JsonMessage, KeyValue, Message, RangeResponse, ResponseHeader, TxnResponse,
    TxnResult, V3Error,
};

use super::budget::{ReservedResult, UNKNOWN_PINNED_BYTES};
use super::call::{Encoding, V3Call};
use super::reply::Reply;
use super::state::too_many_large_responses_error;
use super::writer::{MessageField, MessageWriter, repeated_field_encoded_len};
use crate::limits::{MAX_SMALL_RESPONSE_BYTES, RESPONSE_CHUNK_BYTES};

/// A response with more keys than this is treated as large, without computing its encoded size.
const MAX_SMALL_RESPONSE_KEYS: usize = 1024;

const KVS_FIELD: MessageField = MessageField(2, "kvs");
const PREV_KVS_FIELD: MessageField = MessageField(3, "prev_kvs");
const TXN_RESPONSES_FIELD: MessageField = MessageField(3, "responses");

/// A unary call's result that can be encoded piece by piece while it is sent. Needed for results that may hold any
/// number of keys.
pub(crate) trait ChunkedEncode: Sized + Send + 'static {
    /// Returns the encoded response if it is small.
    fn encode_if_small(&self, encoding: Encoding) -> Option<Reply>;

    /// Returns the result's memory use in bytes, excluding data that it shares with the keyspace.
    fn unshared_memory_bytes(&self) -> usize;

    /// Returns the size of the keys and values that the result shares with the keyspace.
    fn pinned_bytes(&self) -> u64 {
        UNKNOWN_PINNED_BYTES
    }

    fn write(self, writer: &mut MessageWriter<'_>) -> impl Future<Output = Result<(), V3Error>> + Send;
}

pub(crate) async fn reply(
    call: &V3Call,
    result: ReservedResult<impl ChunkedEncode>,
) -> Result<Reply, V3Error> {
    match result.value.encode_if_small(call.encoding) {
        Some(reply) => Ok(reply),
        None => reply_large(call, result),
    }
}

/// Builds the reply for a response message that must be encoded all at once, even if it is large.
pub(crate) async fn reply_unchunked(
    call: &V3Call,
    message: impl Message + JsonMessage + 'static,
) -> Result<Reply, V3Error> {
    reply(call, ReservedResult::small(UnchunkedMessage(message))).await
}

fn reply_large(call: &V3Call, result: ReservedResult<impl ChunkedEncode>) -> Result<Reply, V3Error> {
    let ReservedResult { value: result, memory } = result;
    let result_memory = match memory {
        Some(memory) => memory,
        None => call.store.v3.reserve_result_memory(result.unshared_memory_bytes())?,
    };
    let owned_call = call.clone();
    Ok(Reply::spawn(&call.store.runtimes().responses, |pieces| async move {
        let (call, _result_memory, pinned_bytes) = (owned_call, result_memory, result.pinned_bytes());
        let sending = async {
            let _piece_memory = call
                .store
                .limits()
                .reserve_response_memory()
                .await
                .ok_or_else(too_many_large_responses_error)?;
            let mut writer = MessageWriter::for_unary(&pieces, call.encoding);
            result.write(&mut writer).await?;
            writer.flush().await
        };
        call.limit_pinned_bytes(pinned_bytes, sending).await
    }))
}

fn encode_if_small(message: &(impl Message + JsonMessage), keys: usize, encoding: Encoding) -> Option<Reply> {
    (keys <= MAX_SMALL_RESPONSE_KEYS && message.encoded_len() <= MAX_SMALL_RESPONSE_BYTES)
        .then(|| Reply::whole(encoding, message))
}

pub(crate) struct UnchunkedMessage<T>(pub T);

impl<T: Message + JsonMessage + 'static> ChunkedEncode for UnchunkedMessage<T> {
    fn encode_if_small(&self, encoding: Encoding) -> Option<Reply> {
        encode_if_small(&self.0, 0, encoding)
    }

    fn unshared_memory_bytes(&self) -> usize {
        self.0.encoded_len()
    }

    async fn write(self, writer: &mut MessageWriter<'_>) -> Result<(), V3Error> {
        writer.write_message(&self.0).await
    }
}

/// Result of a range read whose keys have not been converted to protobuf messages yet.
pub(crate) struct RangeResult {
    pub header: Option<ResponseHeader>,
    pub selection: RangeSelection,
}

impl RangeResult {
    pub(crate) fn to_response(&self) -> RangeResponse {
        RangeResponse { header: self.header.clone(), ..self.selection.to_response() }
    }
}

impl ChunkedEncode for RangeResult {
    fn encode_if_small(&self, encoding: Encoding) -> Option<Reply> {
        if self.selection.len() > MAX_SMALL_RESPONSE_KEYS {
            return None;
        }
        encode_if_small(&self.to_response(), 0, encoding)
    }

    fn unshared_memory_bytes(&self) -> usize {
        0
    }

    fn pinned_bytes(&self) -> u64 {
        self.selection.pinned_bytes()
    }

    async fn write(self, writer: &mut MessageWriter<'_>) -> Result<(), V3Error> {
        let summary = RangeResponse { header: self.header, ..self.selection.summary() };
        let mut length = summary.encoded_len();
        if writer.needs_message_length() {
            for chunk in self.selection.clone().into_chunks(RESPONSE_CHUNK_BYTES) {
                length += repeated_field_encoded_len(KVS_FIELD, chunk.into_iter());
                tokio::task::coop::consume_budget().await;
            }
        }
        writer.begin_message(|| length)?;
        write_range(writer, summary, self.selection.key_values()).await?;
        writer.end_message().await
    }
}

impl ChunkedEncode for DeleteRangeResponse {
    fn encode_if_small(&self, encoding: Encoding) -> Option<Reply> {
        encode_if_small(self, self.prev_kvs.len(), encoding)
    }

    fn unshared_memory_bytes(&self) -> usize {
        size_of_val(&self.prev_kvs[..])
    }

    async fn write(self, writer: &mut MessageWriter<'_>) -> Result<(), V3Error> {
        writer.begin_message(|| self.encoded_len())?;
        write_delete(writer, self).await?;
        writer.end_message().await
    }
}

impl ChunkedEncode for TxnResponse {
    fn encode_if_small(&self, encoding: Encoding) -> Option<Reply> {
        encode_if_small(self, count_keys(self), encoding)
    }

    fn unshared_memory_bytes(&self) -> usize {
        count_keys(self) * size_of::<KeyValue>()
    }

    async fn write(self, writer: &mut MessageWriter<'_>) -> Result<(), V3Error> {
        writer.begin_message(|| self.encoded_len())?;
        write_txn(writer, self).await?;
        writer.end_message().await
    }
}

fn count_keys(txn: &TxnResponse) -> usize {
    let results = txn.responses.iter().filter_map(|operation| operation.response.as_ref());
    let keys = results.map(|result| match result {
        TxnResult::Range(range) => range.kvs.len(),
        TxnResult::Put(_) => 1,
        TxnResult::DeleteRange(delete) => delete.prev_kvs.len(),
        TxnResult::Txn(nested) => count_keys(nested),
    });
    keys.sum()
}

/// Writes the fields of a range response. The keys come from `key_values`, and all other fields from `summary`.
async fn write_range(
    writer: &mut MessageWriter<'_>,
    mut summary: RangeResponse,
    key_values: impl Iterator<Item = KeyValue>,
) -> Result<(), V3Error> {
    writer.write_fields(&RangeResponse { header: summary.header.take(), ..RangeResponse::default() });
    writer.write_key_values(KVS_FIELD, key_values).await?;
    writer.write_fields(&summary);
    Ok(())
}

async fn write_delete(
    writer: &mut MessageWriter<'_>,
    mut delete: DeleteRangeResponse,
) -> Result<(), V3Error> {
    let previous = take(&mut delete.prev_kvs);
    writer.write_fields(&delete);
    writer.write_key_values(PREV_KVS_FIELD, previous.into_iter()).await
}

fn write_txn<'a>(
    writer: &'a mut MessageWriter<'_>,
    mut txn: TxnResponse,
) -> BoxFuture<'a, Result<(), V3Error>> {
    Box::pin(async move {
        let operations = take(&mut txn.responses);
        writer.write_fields(&txn);
        if operations.is_empty() {
            return Ok(());
        }
        writer.begin_list(TXN_RESPONSES_FIELD);
        for operation in operations {
            writer.begin_item(TXN_RESPONSES_FIELD, &operation);
            if let Some(result) = operation.response {
                write_txn_result(writer, result).await?;
            }
            writer.end_nested();
        }
        writer.end_list();
        Ok(())
    })
}

async fn write_txn_result(writer: &mut MessageWriter<'_>, result: TxnResult) -> Result<(), V3Error> {
    match result {
        TxnResult::Range(mut range) => {
            writer.begin_field(MessageField(1, "response_range"), &range);
            let key_values = take(&mut range.kvs);
            write_range(writer, range, key_values.into_iter()).await?;
        }
        TxnResult::Put(mut put) => {
            writer.begin_field(MessageField(2, "response_put"), &put);
            let previous = put.prev_kv.take();
            writer.write_fields(&put);
            if let Some(previous) = previous {
                writer.begin_field(MessageField(2, "prev_kv"), &previous);
                writer.write_key_value_fields(previous).await?;
                writer.end_nested();
            }
            writer.flush_if_full().await?;
        }
        TxnResult::DeleteRange(delete) => {
            writer.begin_field(MessageField(3, "response_delete_range"), &delete);
            write_delete(writer, delete).await?;
        }
        TxnResult::Txn(nested) => {
            // Each level of nesting measures all keys below it without sending anything.
            tokio::task::yield_now().await;
            writer.begin_field(MessageField(4, "response_txn"), &nested);
            write_txn(writer, nested).await?;
        }
    }
    writer.end_nested();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use muster_proto::{PutResponse, ResponseOp};

    use super::*;

    #[tokio::test]
    async fn pieces_add_up_to_the_whole_encoding() {
        let header = Some(ResponseHeader { revision: 7, ..Default::default() });
        let key_value = KeyValue { key: "a".into(), value: vec![1; 30_000].into(), ..Default::default() };
        let kvs = vec![key_value.clone(); 5];
        let txn = |results: Vec<TxnResult>| TxnResponse {
            header: header.clone(),
            succeeded: true,
            responses: results.into_iter().map(|result| ResponseOp { response: Some(result) }).collect(),
        };
        let message = txn(vec![
            TxnResult::Range(RangeResponse {
                header: header.clone(),
                kvs: kvs.clone(),
                more: true,
                count: 9,
            }),
            TxnResult::Range(RangeResponse::default()),
            TxnResult::Txn(txn(vec![TxnResult::Put(PutResponse { header: None, prev_kv: Some(key_value) })])),
            TxnResult::Txn(TxnResponse::default()),
            TxnResult::DeleteRange(DeleteRangeResponse { header: None, deleted: 0, prev_kvs: kvs }),
        ]);
        for encoding in [Encoding::Protobuf, Encoding::Json] {
            let Reply::Whole(whole) = Reply::whole(encoding, &message) else { unreachable!() };
            let message = message.clone();
            let reply = Reply::spawn(&tokio::runtime::Handle::current(), |pieces| async move {
                let mut writer = MessageWriter::for_unary(&pieces, encoding);
                message.write(&mut writer).await?;
                writer.flush().await
            });
            let Reply::Stream(mut stream) = reply else { unreachable!() };
            let mut pieces = Vec::new();
            while let Some(piece) = poll_fn(|context| stream.poll_chunk(context)).await.unwrap() {
                pieces.push(piece);
            }
            assert!(pieces.len() > 3 && pieces.concat() == whole, "{encoding:?}");
        }
    }
}
