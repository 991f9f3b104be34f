//! v3 roles. A role is a list of permissions on key ranges; the ranges are merged to speed up access checks.

use serde::{Deserialize, Serialize};

use crate::Blob;

/// The `range_end` that means "no upper bound".
pub(super) const UNBOUNDED_RANGE_END: &[u8] = b"\0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeAccess {
    Read,
    Write,
}

/// Rights on one key or range. This struct is stored in the Raft log, so its encoding must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct V3Permission {
    pub key: Blob,
    /// Exclusive end, as in a range request: empty for the key alone, a zero byte for no upper bound.
    pub range_end: Blob,
    pub read: bool,
    pub write: bool,
}

impl V3Permission {
    pub(super) fn approx_bytes(&self) -> usize {
        16 + self.key.len() + self.range_end.len()
    }
}

/// Exclusive end of a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RangeEnd {
    Before(Vec<u8>),
    Unbounded,
}

impl RangeEnd {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_slice(),
            Self::Unbounded => true,
        }
    }
}

/// Sorted ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MergedRanges(Vec<(Blob, RangeEnd)>);

impl MergedRanges {
    /// Merges the key ranges of `permissions`, which must be sorted by key.
    fn new<'a>(permissions: impl Iterator<Item = &'a V3Permission>) -> Self {
        let mut merged: Vec<(Blob, RangeEnd)> = Vec::new();
        for V3Permission { key, range_end, .. } in permissions {
            let end = match &**range_end {
                [] => RangeEnd::Before([key, &b"\0"[..]].concat()),
                UNBOUNDED_RANGE_END => RangeEnd::Unbounded,
                end => RangeEnd::Before(end.to_vec()),
            };
            match merged.last_mut() {
                _ if !end.is_after(key) => {}
                Some((_, RangeEnd::Before(last))) if last.as_slice() < &**key => {
                    merged.push((key.clone(), end));
                }
                Some((_, last)) if *last < end => *last = end,
                Some(_) => {}
                None => merged.push((key.clone(), end)),
            }
        }
        Self(merged)
    }

    /// Returns the end of the range that contains `key`.
    fn end_of_range_containing(&self, key: &[u8]) -> Option<&RangeEnd> {
        let (_, end) = self.0[..self.0.partition_point(|(start, _)| &**start <= key)].last()?;
        end.is_after(key).then_some(end)
    }
}

/// A v3 role. Only its permissions are serialized; the merged ranges are rebuilt from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<V3Permission>", into = "Vec<V3Permission>")]
pub struct V3Role {
    permissions: Vec<V3Permission>,
    readable: MergedRanges,
    writable: MergedRanges,
}

impl From<Vec<V3Permission>> for V3Role {
    fn from(mut permissions: Vec<V3Permission>) -> Self {
        permissions.sort_by(|a, b| a.key.cmp(&b.key));
        let readable = MergedRanges::new(permissions.iter().filter(|permission| permission.read));
        let writable = MergedRanges::new(permissions.iter().filter(|permission| permission.write));
        Self { permissions, readable, writable }
    }
}

impl From<V3Role> for Vec<V3Permission> {
    fn from(role: V3Role) -> Self {
        role.permissions
    }
}

impl V3Role {
    /// Returns the permissions sorted by key.
    pub fn permissions(&self) -> &[V3Permission] {
        &self.permissions
    }

    /// Returns the end of the largest range around `key` to which this role gives `access`.
    pub(super) fn end_of_allowed_range(&self, access: RangeAccess, key: &[u8]) -> Option<&RangeEnd> {
        match access {
            RangeAccess::Read => self.readable.end_of_range_containing(key),
            RangeAccess::Write => self.writable.end_of_range_containing(key),
        }
    }
}
