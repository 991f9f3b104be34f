//! Converts backup records from file format 1, written before Muster 0.1, to the encoding of Muster 0.1.
//!
//! Frames and checksums are the same in both formats. Muster 0.1 adds a length before each record and each extendable
//! struct, and a version to each member. The types here deserialize the old layout and serialize the new one.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize, Serializer};

use muster_base::clock::LogEntryTimestamp;
use muster_format::{DecodeError, Version, record, serialize_length_prefixed};

use crate::{Blob, Deadline, NodeKind};

pub(crate) const FORMAT_1_HEADER_LINE: &[u8] = b"muster backup 1\n";

/// Data format version that records have after conversion from the legacy backup file format 1.
pub(crate) const CONVERTED_RECORD_VERSION: Version = Version::new(0, 1);

pub(crate) fn convert_chunk(mut chunk: &[u8]) -> io::Result<Vec<u8>> {
    let mut converted = Vec::with_capacity(chunk.len());
    while !chunk.is_empty() {
        let (old, rest) = postcard::take_from_bytes::<Format1Record>(chunk)
            .map_err(|error| io::Error::other(DecodeError::from(error)))?;
        converted = record::push(converted, &old)?;
        chunk = rest;
    }
    Ok(converted)
}

/// Deserializes `T` without a length prefix and serializes it with one.
#[derive(Deserialize)]
struct WithLengthPrefix<T>(T);

impl<T: Serialize> Serialize for WithLengthPrefix<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_length_prefixed(&self.0, serializer)
    }
}

#[derive(Serialize, Deserialize)]
enum Format1Record {
    Head {
        index: u64,
        now: LogEntryTimestamp,
        members: BTreeMap<u64, WithLengthPrefix<Format1Member>>,
    },
    Node(WithLengthPrefix<Format1Node>),
    /// Placeholder that never occurs in a backup. It exists so that `Auth` gets the variant index that it has in the
    /// file.
    Event,
    Auth {
        used: bool,
        enabled: bool,
        users: BTreeMap<String, WithLengthPrefix<Format1User>>,
        roles: BTreeMap<String, WithLengthPrefix<Format1Role>>,
    },
}

#[derive(Serialize, Deserialize)]
struct Format1Member {
    name: String,
    client_urls: Vec<String>,
    #[serde(skip_deserializing, default = "converted_record_version")]
    version: Version,
}

fn converted_record_version() -> Version {
    CONVERTED_RECORD_VERSION
}

#[derive(Serialize, Deserialize)]
struct Format1Node {
    key: Blob,
    kind: NodeKind,
    created: u64,
    modified: u64,
    deadline: Option<Deadline>,
}

#[derive(Serialize, Deserialize)]
struct Format1User {
    hash: String,
    roles: Option<Vec<String>>,
}

#[derive(Serialize, Deserialize)]
struct Format1Role {
    permissions: WithLengthPrefix<Format1Permissions>,
    grant: Option<WithLengthPrefix<Format1Permissions>>,
    revoke: Option<WithLengthPrefix<Format1Permissions>>,
}

#[derive(Serialize, Deserialize)]
struct Format1Permissions {
    read: Option<Vec<String>>,
    write: Option<Vec<String>>,
}
