//! Stores one revision of a v3 key, with its value and metadata, in a single allocation.

use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use muster_proto::{Bytes, KeyValue};

use super::list::{ListItem, ListTotals};

const KEY_LENGTH_PREFIX_BYTES: usize = 4;

/// Memory that an entry needs besides its own bytes: reference counts, rounding and a slot in a list. All members must
/// use the same value, because the history is compacted when its computed size reaches a limit.
const ENTRY_OVERHEAD_BYTES: u64 = 48;

/// A key with its value and metadata. The same bytes are stored in memory, snapshots and backups: the key's length (32
/// bits, little endian), the key, the fields of [`EntryMetadata`] as varints, and the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyEntry(Arc<[u8]>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EntryMetadata {
    pub mod_revision: i64,
    pub create_revision: i64,
    pub version: i64,
    pub lease: i64,
}

impl KeyEntry {
    pub(super) fn new(key: &[u8], metadata: EntryMetadata, value: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(KEY_LENGTH_PREFIX_BYTES + key.len() + 40 + value.len());
        // Requests and records are far smaller than 4 GiB.
        bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
        bytes.extend_from_slice(key);
        for number in [metadata.mod_revision, metadata.create_revision, metadata.version, metadata.lease] {
            encode_varint(number.cast_unsigned(), &mut bytes);
        }
        bytes.extend_from_slice(value);
        Self(bytes.into())
    }

    fn key_end(&self) -> usize {
        KEY_LENGTH_PREFIX_BYTES
            + self.0.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize)
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.0[KEY_LENGTH_PREFIX_BYTES..self.key_end()]
    }

    fn parse(&self) -> Option<(EntryMetadata, &[u8])> {
        let mut rest = self.0.get(self.key_end()..)?;
        let mut next = || decode_varint(&mut rest).ok().map(u64::cast_signed);
        let metadata = EntryMetadata {
            mod_revision: next()?,
            create_revision: next()?,
            version: next()?,
            lease: next()?,
        };
        Some((metadata, rest))
    }

    fn metadata_and_value(&self) -> (EntryMetadata, &[u8]) {
        self.parse().expect("entries are validated when they are decoded")
    }

    pub(super) fn metadata(&self) -> EntryMetadata {
        self.metadata_and_value().0
    }

    pub(super) fn value(&self) -> &[u8] {
        self.metadata_and_value().1
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.0.len() as u64 + ENTRY_OVERHEAD_BYTES
    }

    /// Converts the entry to a protobuf `KeyValue` without copying the key or the value.
    pub(super) fn to_key_value(&self) -> KeyValue {
        #[cfg(test)]
        super::tests::work_counter::count_result_key();
        let (EntryMetadata { mod_revision, create_revision, version, lease }, value) =
            self.metadata_and_value();
        let mut key = Bytes::from_owner(self.0.clone());
        let value = key.slice(self.0.len() - value.len()..);
        key.truncate(self.key_end());
        prost::bytes::Buf::advance(&mut key, KEY_LENGTH_PREFIX_BYTES);
        KeyValue { key, create_revision, mod_revision, version, value, lease }
    }
}

pub(super) fn compare_values(a: &[u8], b: &[u8]) -> std::cmp::Ordering {
    #[cfg(test)]
    super::tests::work_counter::count_comparison(a.len().min(b.len()));
    a.cmp(b)
}

impl ListItem for KeyEntry {
    fn totals(&self) -> ListTotals {
        ListTotals {
            items: 1,
            bytes: self.size_bytes(),
            leased: usize::from(self.metadata().lease != 0),
            deleted: 0,
            key_bytes: self.key().len() as u64,
        }
    }
}

impl Serialize for KeyEntry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for KeyEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entry = Self(<&[u8]>::deserialize(deserializer)?.into());
        if entry.parse().is_none() {
            return Err(serde::de::Error::custom("a v3 key is truncated"));
        }
        Ok(entry)
    }
}
