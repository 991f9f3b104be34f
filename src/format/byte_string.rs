//! Serde adapter that encodes a [`Bytes`] field as one byte string, for `#[serde(with = "…")]`.

use serde::{Deserialize, Deserializer, Serializer};
use tokio_util::bytes::Bytes;

pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    <&[u8]>::deserialize(deserializer).map(Bytes::copy_from_slice)
}
