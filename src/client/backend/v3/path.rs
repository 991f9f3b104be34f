//! Maps v2 paths to v3 keys.

use muster_model::LOCKSMITH_DIR;
use muster_proto::{Bytes, RangeRequest};

use crate::error::ClientError;

/// Top-level directories that hold all of Muster's keys. They always count as existing, so no v3 key is stored to
/// represent them.
const TOP_LEVEL_DIRS: [&str; 2] = [MUSTER_ROOT, LOCKSMITH_DIR];
pub(super) const MUSTER_ROOT: &str = "/muster";

/// Maximum number of components in a path. A write makes two comparisons per component, and etcd allows 128 comparisons
/// per transaction.
const MAX_DEPTH: usize = 24;

/// Suffix of a tombstone key. In the v3 API, deleting a key and the expiry of its lease cause the same watch event. A
/// client that deletes such a key therefore also writes `KEY#deleted` briefly, so that watchers can tell the
/// difference. The suffix makes the tombstone sort between `KEY` and `KEY/`.
pub(super) const TOMBSTONE_SUFFIX: &str = "#deleted";

/// Value of the v3 key `DIR/` if a client wrote the directory `DIR` explicitly. If `DIR` was only created as the parent
/// of another key, the value is empty and watches report no event for `DIR`.
pub(super) const EXPLICIT_DIR_MARKER_VALUE: &str = r#"{"dir":true}"#;

/// A v2 key path within one of Muster's top-level directories, such as `/muster`. It is absolute and has no trailing
/// slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyPath {
    text: String,
    root_bytes: usize,
}

impl KeyPath {
    /// Normalizes `key` as the v2 API does. Fails if the key is outside Muster's root directories, is nested too deeply
    /// or uses the tombstone suffix.
    pub(crate) fn parse(key: &str) -> Result<Self, ClientError> {
        let mut names = Vec::new();
        for name in key.split('/') {
            match name {
                "" | "." => {}
                ".." => drop(names.pop()),
                name => names.push(name),
            }
        }
        let text = format!("/{}", names.join("/"));
        let invalid = |reason: String| ClientError::Http {
            status: 400,
            message: format!("cannot use the key {text} with client.api = 3: {reason}"),
        };
        let Some(root) =
            TOP_LEVEL_DIRS.iter().find(|root| text == **root || relative_path(&text, root).is_some())
        else {
            return Err(invalid(format!("it is not below {}", TOP_LEVEL_DIRS.join(" or "))));
        };
        if names.len() > MAX_DEPTH {
            return Err(invalid(format!("it has more than {MAX_DEPTH} levels")));
        }
        if names.iter().any(|name| name.ends_with(TOMBSTONE_SUFFIX)) {
            return Err(invalid(format!("names that end in {TOMBSTONE_SUFFIX} are reserved")));
        }
        Ok(Self { root_bytes: root.len(), text })
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn is_root(&self) -> bool {
        self.text.len() == self.root_bytes
    }

    /// Returns this path's parent directories, outermost first, without the top-level directory such as `/muster`.
    pub(crate) fn parents(&self) -> impl Iterator<Item = &str> {
        let slashes = self.text.match_indices('/').filter(|(position, _)| *position > self.root_bytes);
        slashes.map(|(position, _)| &self.text[..position])
    }

    /// Returns a request for all v3 keys that start with `PATH/`, including `PATH/` itself.
    pub(crate) fn contents_range(&self) -> RangeRequest {
        RangeRequest {
            key: dir_marker_key(&self.text),
            range_end: dir_range_end(&self.text),
            ..Default::default()
        }
    }

    /// Returns the start and end of the v3 key range to watch for this path. The range covers the key, its tombstone,
    /// its directory marker and, if `recursive`, all keys below it. It also covers unrelated keys such as `KEY.bak`.
    pub(crate) fn watch_range(&self, recursive: bool) -> (Bytes, Bytes) {
        let start = if self.is_root() { dir_marker_key(&self.text) } else { to_bytes(&self.text) };
        (start, if recursive { dir_range_end(&self.text) } else { format!("{}/\0", self.text).into() })
    }
}

pub(super) fn to_bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns `DIR/`, the v3 key that represents the directory `dir`.
pub(super) fn dir_marker_key(dir: &str) -> Bytes {
    format!("{dir}/").into()
}

/// Returns the exclusive end of the v3 key range with the prefix `DIR/`. The end is `DIR0`, because `0` follows `/` in
/// ASCII.
pub(super) fn dir_range_end(dir: &str) -> Bytes {
    format!("{dir}0").into()
}

pub(super) fn tombstone_key(path: &str) -> Bytes {
    format!("{path}{TOMBSTONE_SUFFIX}").into()
}

pub(super) fn is_tombstone(key: &[u8]) -> bool {
    key.ends_with(TOMBSTONE_SUFFIX.as_bytes())
}

/// Returns the part of `key` after `dir` and a slash, or `None` if the key is not in that directory.
pub(super) fn relative_path<'a>(key: &'a str, dir: &str) -> Option<&'a str> {
    key.strip_prefix(dir)?.strip_prefix('/')
}

/// Returns whether listings and watches of a directory omit the key at the path `relative` within it. A key is omitted
/// if a path component is empty, or starts with `_` (a hidden key in the v2 API).
pub(super) fn is_hidden(relative: &str) -> bool {
    relative.starts_with(['_', '/']) || relative.contains("/_") || relative.contains("//")
}
