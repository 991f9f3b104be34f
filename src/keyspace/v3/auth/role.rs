//! v3 roles. A role is a list of permissions on key ranges; the ranges are merged to speed up access checks.

use serde::{Deserialize, Serialize};

use crate::Blob;

/// The `range_end` that means "no upper bound".
const UNBOUNDED_RANGE_END: &[u8] = b"\0";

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
enum RangeEnd {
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

    fn ranges(&self, access: RangeAccess) -> &MergedRanges {
        match access {
            RangeAccess::Read => &self.readable,
            RangeAccess::Write => &self.writable,
        }
    }
}

/// Returns whether `roles` together allow `access` to every key in a set, such as the keys of a lease.
/// `first_key_from(k)` must return the smallest key in the set that is at least `k`. The running time depends on the
/// number of permissions, not on the size of the set.
pub(super) fn roles_allow_keys<'a, 'k>(
    roles: impl Iterator<Item = &'a V3Role> + Clone,
    access: RangeAccess,
    first_key_from: impl Fn(&[u8]) -> Option<&'k [u8]>,
) -> bool {
    let mut next = first_key_from(b"");
    while let Some(key) = next {
        match roles.clone().filter_map(|role| role.ranges(access).end_of_range_containing(key)).max() {
            None => return false,
            Some(RangeEnd::Unbounded) => break,
            Some(RangeEnd::Before(end)) => next = first_key_from(end),
        }
    }
    true
}

/// Returns whether `roles` together allow `access` to every key from `key` to `range_end`. Access to `key` itself is
/// required even if that range is empty.
pub(super) fn roles_allow_range<'a>(
    roles: impl Iterator<Item = &'a V3Role> + Clone,
    access: RangeAccess,
    key: &[u8],
    range_end: &[u8],
) -> bool {
    let mut first_unchecked = key;
    loop {
        let ends =
            roles.clone().filter_map(|role| role.ranges(access).end_of_range_containing(first_unchecked));
        match ends.max() {
            None => return false,
            Some(RangeEnd::Unbounded) => return true,
            Some(RangeEnd::Before(end))
                if range_end != UNBOUNDED_RANGE_END && range_end <= end.as_slice() =>
            {
                return true;
            }
            Some(RangeEnd::Before(end)) => first_unchecked = end,
        }
    }
}
