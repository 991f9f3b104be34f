//! Parses etcd 0.4 snapshots, which come in two formats (etcd 2.0, `migrate/snapshot.go` and `store/store.go`).
//!
//! - `GET /v2/migration/snapshot` of etcd 0.4.7 and later returns the store as JSON:
//!   `{"Root":{"Path","CreatedIndex","ModifiedIndex","ExpireTime","Value","Children":{NAME:{…}}},"CurrentIndex":…}`.
//! - The file `snapshot/TERM_INDEX.ss` in the data directory starts with a line of eight hexadecimal digits, the CRC-32
//!   (IEEE) of the rest. The rest is a JSON object whose `state` field holds the store's JSON in Base64.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::Deserialize;

/// Number of hexadecimal digits in the checksum, which is the first line of a snapshot file.
const CHECKSUM_DIGITS: usize = 8;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Etcd04SnapshotError {
    #[error("checksum mismatch: the file is corrupt")]
    ChecksumMismatch,
    #[error("not an etcd 0.4 snapshot: {0}")]
    NotASnapshot(String),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Etcd04Snapshot {
    root: Etcd04Node,
    #[serde(default)]
    current_index: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Etcd04Node {
    #[serde(default)]
    path: String,
    #[serde(default)]
    expire_time: Option<String>,
    #[serde(default)]
    value: Option<String>,
    /// Entries of this directory, by name. The field is `null` for a key that is not a directory.
    #[serde(default)]
    children: Option<BTreeMap<String, Etcd04Node>>,
}

/// One action in the import of an etcd 0.4 snapshot.
#[derive(Debug, PartialEq, Eq)]
pub enum ImportStep {
    /// Only logs the directory's path; writes nothing.
    EnterDirectory(String),
    Write {
        key: String,
        value: String,
        /// Seconds until the key expires, rounded up. `None` if it has no TTL; zero or negative if it has expired.
        ttl: Option<i64>,
    },
}

/// Outer JSON object of a snapshot file.
#[derive(Deserialize)]
struct SnapshotEnvelope {
    state: String,
}

impl Etcd04Snapshot {
    /// Parses a snapshot file or the response of `/v2/migration/snapshot`.
    pub fn parse(bytes: &[u8]) -> Result<Self, Etcd04SnapshotError> {
        let format_error =
            |problem: &dyn std::fmt::Display| Etcd04SnapshotError::NotASnapshot(problem.to_string());
        let Some((checksum, rest)) = split_checksum(bytes) else {
            return serde_json::from_slice(bytes).map_err(|error| format_error(&error));
        };
        if crc32fast::hash(rest) != checksum {
            return Err(Etcd04SnapshotError::ChecksumMismatch);
        }
        let envelope: SnapshotEnvelope =
            serde_json::from_slice(rest).map_err(|error| format_error(&error))?;
        let state = STANDARD.decode(envelope.state).map_err(|error| format_error(&error))?;
        serde_json::from_slice(&state).map_err(|error| format_error(&error))
    }

    /// Returns the store index at which the snapshot was taken.
    pub fn index(&self) -> u64 {
        self.current_index
    }

    /// Returns the steps that import the key tree at `path`, in key order. Skips hidden keys below `path`, whose names
    /// start with `_`. Returns `None` if `path` does not exist.
    pub fn import_steps(&self, path: &str, now: Timestamp) -> Option<Vec<ImportStep>> {
        let mut node = &self.root;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            node = node.children.as_ref()?.get(name)?;
        }
        let mut steps = Vec::new();
        collect_import_steps(node, now, &mut steps);
        Some(steps)
    }
}

fn split_checksum(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (first, rest) = bytes.split_at_checked(CHECKSUM_DIGITS)?;
    let rest = rest.strip_prefix(b"\n")?;
    let checksum = u32::from_str_radix(std::str::from_utf8(first).ok()?, 16).ok()?;
    Some((checksum, rest))
}

fn collect_import_steps(node: &Etcd04Node, now: Timestamp, steps: &mut Vec<ImportStep>) {
    let Some(children) = &node.children else {
        let (key, value) = (node.path.clone(), node.value.clone().unwrap_or_default());
        return steps.push(ImportStep::Write { key, value, ttl: node.ttl(now) });
    };
    steps.push(ImportStep::EnterDirectory(node.path.clone()));
    let visible = children.iter().filter(|(name, _)| !name.starts_with('_'));
    visible.for_each(|(_, child)| collect_import_steps(child, now, steps));
}

impl Etcd04Node {
    /// Returns the remaining TTL of this key or directory in seconds, rounded up. Returns `None` if it never expires,
    /// which etcd records as an expiry date in the year 1.
    fn ttl(&self, now: Timestamp) -> Option<i64> {
        let text = self.expire_time.as_deref().filter(|text| !text.starts_with("0001-"))?;
        let expires: Timestamp = text.parse().ok()?;
        let remaining_nanos = expires.as_nanosecond() - now.as_nanosecond();
        i64::try_from(
            remaining_nanos.div_euclid(1_000_000_000)
                + i128::from(remaining_nanos.rem_euclid(1_000_000_000) > 0),
        )
        .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: &str = r#"{"Root":{"Path":"/","CreatedIndex":0,"ModifiedIndex":0,"ExpireTime":"0001-01-01T00:00:00Z","ACL":"","Value":"","Children":{
        "b":{"Path":"/b","CreatedIndex":3,"ModifiedIndex":3,"ExpireTime":"2030-01-01T00:00:10.5Z","ACL":"","Value":"2","Children":null},
        "a":{"Path":"/a","ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{
            "x":{"Path":"/a/x","ExpireTime":"0001-01-01T00:00:00Z","Value":"1","Children":null}}},
        "_h":{"Path":"/_h","ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{
            "y":{"Path":"/_h/y","ExpireTime":"0001-01-01T00:00:00Z","Value":"3","Children":null}}}}},
        "WatcherHub":{},"CurrentIndex":7,"Stats":{},"CurrentVersion":2}"#;

    fn now() -> Timestamp {
        "2030-01-01T00:00:00Z".parse().expect("a time")
    }

    fn write(key: &str, value: &str, ttl: Option<i64>) -> ImportStep {
        ImportStep::Write { key: key.into(), value: value.into(), ttl }
    }

    #[test]
    fn import_lists_visible_keys_in_order_with_remaining_ttl() {
        let snapshot = Etcd04Snapshot::parse(STORE.as_bytes()).expect("a snapshot");
        assert_eq!(
            snapshot.import_steps("/", now()).expect("the root"),
            [
                ImportStep::EnterDirectory("/".into()),
                ImportStep::EnterDirectory("/a".into()),
                write("/a/x", "1", None),
                write("/b", "2", Some(11))
            ]
        );
        assert_eq!(snapshot.index(), 7);
    }

    #[test]
    fn hidden_trees_are_found_by_name() {
        let snapshot = Etcd04Snapshot::parse(STORE.as_bytes()).expect("a snapshot");
        let steps = snapshot.import_steps("/_h", now()).expect("it is there");
        assert_eq!(steps, [ImportStep::EnterDirectory("/_h".into()), write("/_h/y", "3", None)]);
        assert!(snapshot.import_steps("/_none", now()).is_none());
    }

    #[test]
    fn snapshot_file_is_unwrapped_and_its_checksum_verified() {
        let inner =
            format!(r#"{{"state":"{}","lastIndex":7,"lastTerm":1,"peers":[]}}"#, STANDARD.encode(STORE));
        let mut file = format!("{:08x}\n{inner}", crc32fast::hash(inner.as_bytes())).into_bytes();
        assert_eq!(Etcd04Snapshot::parse(&file).expect("a snapshot").index(), 7);
        let last = file.len() - 1;
        file[last] ^= 1;
        assert_eq!(Etcd04Snapshot::parse(&file).expect_err("damage"), Etcd04SnapshotError::ChecksumMismatch);
        std::assert_matches!(Etcd04Snapshot::parse(b"{}"), Err(Etcd04SnapshotError::NotASnapshot(_)));
        std::assert_matches!(Etcd04Snapshot::parse(b""), Err(Etcd04SnapshotError::NotASnapshot(_)));
    }
}
