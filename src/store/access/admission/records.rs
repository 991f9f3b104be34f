//! Access to the JSON records that the store itself keeps in the keyspace.

use std::sync::Arc;

use serde::Serialize;

use muster_base::clock::NANOS_PER_SECOND;
use muster_keyspace::{Command, CommandError, CompareCondition, Key, KeyError, TreeNode, Ttl, WriteContent};
use muster_model::records::parse::ParseRecord;

use super::AdmissionError;
use crate::{Consistency, Store, StoreError};

pub(in crate::access) const MAX_CAS_ATTEMPTS: usize = 32;

/// A JSON record read from the keyspace, with the metadata needed to update it by compare-and-swap.
pub(in crate::access) struct StoredRecord<T> {
    pub value: T,
    /// Store index of the last modification.
    pub modified_index: u64,
    /// TTL that was left at the time of the read; `None` if the record is permanent.
    pub remaining_ttl: Option<Ttl>,
}

impl<T> StoredRecord<T> {
    /// Returns the remaining TTL, rounded down.
    pub(crate) fn remaining_ttl_seconds(&self) -> Option<u64> {
        self.remaining_ttl
            .map(|remaining_ttl| u64::try_from(remaining_ttl.nanos / NANOS_PER_SECOND).unwrap_or_default())
    }
}

impl Store {
    /// Reads a record from the local state. Fails if it exists but cannot be parsed.
    pub(in crate::access) fn read_record<T: ParseRecord>(
        &self,
        key: &str,
    ) -> Result<Option<StoredRecord<T>>, AdmissionError> {
        let parsed_key = parse_record_key(key);
        let clock = self.node().read_clock();
        let found = {
            let replica = self.node().state().read();
            replica.keyspace.find(&parsed_key).cloned()
        };
        let Ok(node) = found else { return Ok(None) };
        let remaining_ttl =
            node.deadline.as_ref().map(|deadline| Ttl { nanos: (deadline.clock - clock).max(0) });
        decode_record(&node)
            .map(|value| Some(StoredRecord { value, modified_index: node.modified, remaining_ttl }))
    }

    /// Returns all records below `directory`, recursively, with their keys. Skips records that cannot be parsed.
    pub(in crate::access) fn read_records_recursively<T: ParseRecord>(
        &self,
        directory: &str,
    ) -> Vec<(String, T)> {
        let nodes = self.files_below(directory);
        let record = |node: &TreeNode| {
            Some((String::from_utf8_lossy(node.key.as_bytes()).into(), decode_record(node).ok()?))
        };
        nodes.iter().filter_map(|node| record(node)).collect()
    }

    pub(in crate::access) fn files_below(&self, directory: &str) -> Vec<Arc<TreeNode>> {
        let replica = self.node().state().read();
        replica.keyspace.descendants(directory.as_bytes()).filter(|node| !node.is_dir()).cloned().collect()
    }

    /// Writes a record unconditionally, with a TTL of `ttl_seconds`.
    pub(in crate::access) async fn write_record(
        &self,
        key: &str,
        value: &impl Serialize,
        ttl_seconds: u64,
    ) -> Result<(), StoreError> {
        let content = WriteContent {
            value: encode_record(value).into(),
            ttl: Some(Ttl::from_secs(ttl_seconds)),
            refresh: false,
        };
        self.propose(Command::Set { key: parse_record_key(key), dir: false, content }).await.map(drop)
    }

    /// Applies `change` to a record by compare-and-swap, retrying on conflict. Resets the TTL to `ttl_seconds` if given.
    /// Does nothing if the record is missing.
    pub(in crate::access) async fn update_record<T: Serialize + ParseRecord + Clone + PartialEq>(
        &self,
        key: &str,
        ttl_seconds: Option<u64>,
        change: impl Fn(&mut T),
    ) -> Result<(), AdmissionError> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let Some(mut record) = self.read_record::<T>(key)? else { return Ok(()) };
            let before = record.value.clone();
            change(&mut record.value);
            if record.value == before && ttl_seconds.is_none() {
                return Ok(());
            }
            record.remaining_ttl = ttl_seconds.map(Ttl::from_secs).or(record.remaining_ttl);
            if self.replace_record(key, &record).await? {
                return Ok(());
            }
            self.wait_for_consistency(Consistency::Linearizable).await?;
        }
        Err(AdmissionError::Contended)
    }

    /// Creates a permanent record. Returns false if the key exists.
    pub(in crate::access) async fn create_record(
        &self,
        key: &str,
        value: &impl Serialize,
    ) -> Result<bool, StoreError> {
        let content = WriteContent { value: encode_record(value).into(), ttl: None, refresh: false };
        match self.propose(Command::Create { key: parse_record_key(key), dir: false, content }).await {
            Ok(_) => Ok(true),
            Err(StoreError::Refused(CommandError { error: KeyError::Exists { .. }, .. })) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes `record` back with its remaining TTL. Returns false if the stored record has changed since it was read.
    pub(in crate::access) async fn replace_record<T: Serialize>(
        &self,
        key: &str,
        record: &StoredRecord<T>,
    ) -> Result<bool, StoreError> {
        let content = WriteContent {
            value: encode_record(&record.value).into(),
            ttl: record.remaining_ttl,
            refresh: false,
        };
        let compare = CompareCondition { value: None, index: Some(record.modified_index) };
        match self.propose(Command::CompareAndSwap { key: parse_record_key(key), compare, content }).await {
            Ok(_) => Ok(true),
            Err(StoreError::Refused(CommandError {
                error: KeyError::CompareFailed(_) | KeyError::NotFound { .. },
                ..
            })) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

pub(in crate::access) fn decode_record<T: ParseRecord>(node: &TreeNode) -> Result<T, AdmissionError> {
    let key = || String::from_utf8_lossy(node.key.as_bytes()).into();
    T::parse_record(node.value()).map_err(|cause| AdmissionError::Record { key: key(), cause })
}

fn encode_record(value: &impl Serialize) -> Vec<u8> {
    // Serializing structs of strings and numbers cannot fail.
    serde_json::to_vec(value).unwrap_or_default()
}

/// Parses a record key. Cannot fail, because these keys consist of constants, hashes and ids.
pub(in crate::access) fn parse_record_key(key: &str) -> Key {
    Key::parse(key.as_bytes()).expect("record keys are valid")
}
