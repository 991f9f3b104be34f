//! Leases, their deadlines on the cluster clock, and the keys attached to them.

use std::ops::Range;

use imbl::{OrdMap, OrdSet};

use muster_base::clock::NANOS_PER_SECOND;

use super::cost::RequestCost;
use super::entry::KeyEntry;
use super::key_range::KeyRange;
use super::list::{ListTotals, SharedList};

/// Minimum TTL of a lease; shorter TTLs are rounded up. etcd has the same minimum with its default election timeout.
pub(crate) const MIN_LEASE_TTL_SECONDS: i64 = 2;

/// Maximum TTL of a lease, as in etcd: about 285 years.
pub(crate) const MAX_LEASE_TTL_SECONDS: i64 = 9_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Full TTL of the lease in seconds. Each keep-alive resets the remaining time to this value.
    pub granted_ttl: i64,
    /// Time of expiry, in nanoseconds on the cluster clock.
    pub deadline: i64,
}

impl Lease {
    pub(super) fn starting_at(clock: i64, granted_ttl: i64) -> Self {
        Self { granted_ttl, deadline: clock.saturating_add(granted_ttl.saturating_mul(NANOS_PER_SECOND)) }
    }

    /// Returns the whole seconds that are left at cluster time `clock`.
    pub fn remaining_ttl(&self, clock: i64) -> i64 {
        (self.deadline.saturating_sub(clock) / NANOS_PER_SECOND).clamp(0, self.granted_ttl)
    }
}

/// All leases. Cloning takes constant time, so long listings can run on a clone without the state lock.
#[derive(Clone, Debug, Default)]
pub struct LeaseTable {
    by_id: OrdMap<i64, Lease>,
    /// All leases as `(deadline, lease id)`, earliest deadline first.
    by_deadline: OrdSet<(i64, i64)>,
    /// Current keys that have a lease, sorted by lease and key.
    attached: SharedList<KeyEntry>,
}

impl LeaseTable {
    pub fn get(&self, id: i64) -> Option<Lease> {
        self.by_id.get(&id).copied()
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns all leases with their ids, earliest deadline first.
    pub fn iter(&self) -> impl Iterator<Item = (i64, Lease)> {
        self.by_deadline.iter().filter_map(|(_, id)| Some((*id, self.get(*id)?)))
    }

    /// Returns the keys that are attached to lease `id`, in order.
    pub fn keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        self.attached.range(self.attached_key_positions(id)).map(KeyEntry::key)
    }

    /// Returns the cost of listing all leases.
    pub fn listing_cost(&self) -> RequestCost {
        RequestCost::of_result_keys(self.len())
    }

    /// Returns the cost of listing the keys of lease `id`.
    pub fn keys_cost(&self, id: i64) -> RequestCost {
        let totals = self.key_totals(id);
        // The response holds a copy of each key, and its JSON encoding holds two more in Base64.
        RequestCost {
            visited_keys: 0,
            compared_bytes: totals.key_bytes,
            held_bytes: 4 * totals.key_bytes,
            scratch_bytes: 0,
        } + RequestCost::of_result_keys(totals.items)
    }

    pub(super) fn key_totals(&self, id: i64) -> ListTotals {
        self.attached.totals_in(self.attached_key_positions(id))
    }

    /// Returns the first key of lease `id` that sorts at or after `start`.
    pub(super) fn first_key_from(&self, id: i64, start: &[u8]) -> Option<&[u8]> {
        let first =
            self.attached.partition_point(|entry| (entry.metadata().lease, entry.key()) < (id, start));
        self.attached.range(first..self.attached_key_positions(id).end).next().map(KeyEntry::key)
    }

    /// Returns the deadline and id of the lease that expires first.
    pub(super) fn next_to_expire(&self) -> Option<(i64, i64)> {
        self.by_deadline.get_min().copied()
    }

    /// Adds or renews a lease.
    pub(super) fn set(&mut self, id: i64, lease: Lease) {
        if let Some(old) = self.by_id.insert(id, lease) {
            self.by_deadline.remove(&(old.deadline, id));
        }
        self.by_deadline.insert((lease.deadline, id));
    }

    /// Removes a lease and returns its keys, or `None` if it does not exist.
    pub(super) fn remove(&mut self, id: i64) -> Option<SharedList<KeyEntry>> {
        let lease = self.by_id.remove(&id)?;
        self.by_deadline.remove(&(lease.deadline, id));
        let positions = self.attached_key_positions(id);
        let entries = self.attached.slice(positions.clone());
        self.attached.remove(positions);
        Some(entries)
    }

    /// Moves all deadlines by `nanos`.
    pub(super) fn shift_deadlines(&mut self, nanos: i64) {
        for (id, lease) in &self.by_id.clone() {
            self.set(*id, Lease { deadline: lease.deadline.saturating_add(nanos), ..*lease });
        }
    }

    fn attached_key_positions(&self, id: i64) -> Range<usize> {
        let start = self.attached.partition_point(|entry| entry.metadata().lease < id);
        start..self.attached.partition_point(|entry| entry.metadata().lease <= id)
    }

    /// Returns the position of `entry` in the sorted list of leased keys, or `None` if the entry has no lease.
    fn position_of(&self, entry: &KeyEntry) -> Option<usize> {
        let place = (entry.metadata().lease, entry.key());
        (place.0 != 0)
            .then(|| self.attached.partition_point(|other| (other.metadata().lease, other.key()) < place))
    }

    pub(super) fn attach(&mut self, entry: &KeyEntry) {
        if let Some(position) = self.position_of(entry) {
            self.attached.insert(position, entry.clone());
        }
    }

    /// Removes `entry` from the keys of its lease. Does nothing if the entry has no lease.
    pub(super) fn detach(&mut self, entry: &KeyEntry) {
        if let Some(position) = self.position_of(entry) {
            self.attached.remove(position..position + 1);
        }
    }

    /// Removes `deleted`, which were all keys in `range`, from their leases. Takes one step for each existing lease or
    /// for each deleted key with a lease, whichever are fewer.
    pub(super) fn detach_range(&mut self, range: KeyRange<'_>, deleted: &SharedList<KeyEntry>) {
        let attached = &mut self.attached;
        let mut detach_from = |id: i64| {
            let is_before = |entry: &KeyEntry| (entry.metadata().lease, entry.key()) < (id, range.key);
            let is_inside = |entry: &KeyEntry| entry.metadata().lease == id && range.contains(entry.key());
            let start = attached.partition_point(is_before);
            let end = attached.partition_point(|entry| is_before(entry) || is_inside(entry));
            attached.remove(start..end);
        };
        if self.by_id.len() < deleted.totals().leased {
            self.by_id.keys().copied().for_each(detach_from);
        } else {
            deleted.for_each_from(0, |totals| totals.leased > 0, |entry| detach_from(entry.metadata().lease));
        }
    }
}
