//! locksmith's reboot semaphore. The counter that locksmith clients read is derived from the holders, so the two cannot
//! disagree.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use muster_base::ids::MachineId;

/// State of the reboot lock: the machines that hold it, and how many may hold it at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebootSemaphore {
    max: i64,
    holders: BTreeSet<MachineId>,
    /// Unknown JSON fields, preserved on write.
    unknown_fields: Map<String, Value>,
}

/// Whether an operation changed the semaphore. All operations are idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SemaphoreChange {
    Changed,
    Unchanged,
}

#[derive(Debug, thiserror::Error)]
pub enum SemaphoreError {
    /// The document is invalid JSON, lacks `max`, or has a holder that is not a machine id.
    #[error("cannot parse the reboot lock: {cause}: {text}")]
    Document {
        /// The document as read.
        text: String,
        cause: serde_json::Error,
    },
    /// All slots are taken by others.
    #[error("the lock is taken: {} of {max} slots held by {}", holders.len(), format_holders(holders))]
    Full { max: i64, holders: Vec<MachineId> },
    #[error("the maximum must be at least 1, not {0}")]
    Max(i64),
}

/// JSON format of the reboot lock in the store. The fields and their order match locksmith's `lock/semaphore.go`.
#[derive(Serialize, Deserialize)]
struct SemaphoreJson {
    /// Number of free slots. Muster writes it for locksmith, but ignores it when reading.
    #[serde(default)]
    semaphore: i64,
    max: i64,
    /// Machines that hold a slot. locksmith writes `null` until the lock is first held.
    #[serde(default)]
    holders: Option<BTreeSet<MachineId>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Default for RebootSemaphore {
    /// Returns an unheld lock with one slot, which is also locksmith's default.
    fn default() -> Self {
        Self { max: 1, holders: BTreeSet::new(), unknown_fields: Map::new() }
    }
}

impl RebootSemaphore {
    /// Parses locksmith's JSON document, keeping unknown fields.
    pub fn parse(text: &str) -> Result<Self, SemaphoreError> {
        let document: SemaphoreJson = serde_json::from_str(text)
            .map_err(|cause| SemaphoreError::Document { text: text.into(), cause })?;
        let holders = document.holders.unwrap_or_default();
        Ok(Self { max: document.max, holders, unknown_fields: document.others })
    }

    /// Serializes the semaphore in locksmith's JSON format, with sorted holders and the current number of free slots.
    pub fn to_json(&self) -> String {
        let document = SemaphoreJson {
            semaphore: self.free_slots(),
            max: self.max,
            holders: Some(self.holders.clone()),
            others: self.unknown_fields.clone(),
        };
        serde_json::to_string(&document)
            .unwrap_or_else(|e| unreachable!("numbers and strings always serialize: {e}"))
    }

    /// Returns the number of slots.
    pub fn max(&self) -> i64 {
        self.max
    }

    /// Returns the number of free slots. It is negative if the maximum was lowered below the number of holders.
    pub fn free_slots(&self) -> i64 {
        self.max.saturating_sub(i64::try_from(self.holders.len()).unwrap_or(i64::MAX))
    }

    /// Returns the holders in sorted order.
    pub fn holders(&self) -> impl Iterator<Item = &MachineId> {
        self.holders.iter()
    }

    pub fn is_held_by(&self, id: &MachineId) -> bool {
        self.holders.contains(id)
    }

    /// Acquires a slot for machine `id`, or fails with `Full` if none is free. Always succeeds if `id` already holds a
    /// slot.
    pub fn acquire(&mut self, id: &MachineId) -> Result<SemaphoreChange, SemaphoreError> {
        if self.is_held_by(id) {
            return Ok(SemaphoreChange::Unchanged);
        }
        if self.free_slots() <= 0 {
            let holders = self.holders.iter().cloned().collect();
            return Err(SemaphoreError::Full { max: self.max, holders });
        }
        self.holders.insert(id.clone());
        Ok(SemaphoreChange::Changed)
    }

    pub fn release(&mut self, id: &MachineId) -> SemaphoreChange {
        if self.holders.remove(id) { SemaphoreChange::Changed } else { SemaphoreChange::Unchanged }
    }

    /// Sets the number of slots, which must be at least 1. Current holders keep their slots.
    pub fn set_max(&mut self, max: i64) -> Result<SemaphoreChange, SemaphoreError> {
        if max < 1 {
            return Err(SemaphoreError::Max(max));
        }
        let before = std::mem::replace(&mut self.max, max);
        Ok(if before == max { SemaphoreChange::Unchanged } else { SemaphoreChange::Changed })
    }
}

fn format_holders(holders: &[MachineId]) -> String {
    if holders.is_empty() {
        return "nobody".into();
    }
    holders.iter().map(MachineId::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> MachineId {
        text.parse().unwrap()
    }

    #[test]
    fn json_matches_locksmith() {
        let mut semaphore = RebootSemaphore::parse(r#"{"semaphore":1,"max":1,"holders":null}"#).unwrap();
        assert_eq!(semaphore, RebootSemaphore::default());
        assert_eq!(semaphore.acquire(&id("b")).unwrap(), SemaphoreChange::Changed);
        assert_eq!(semaphore.to_json(), r#"{"semaphore":0,"max":1,"holders":["b"]}"#);
        assert_eq!(semaphore.release(&id("b")), SemaphoreChange::Changed);
        assert_eq!(semaphore.to_json(), r#"{"semaphore":1,"max":1,"holders":[]}"#);
    }

    #[test]
    fn holders_are_sorted_and_the_counter_is_derived() {
        let semaphore = RebootSemaphore::parse(r#"{"semaphore":7,"max":3,"holders":["c","a"]}"#).unwrap();
        assert_eq!(semaphore.to_json(), r#"{"semaphore":1,"max":3,"holders":["a","c"]}"#);
    }

    #[test]
    fn acquire_and_release_are_idempotent() {
        let mut semaphore = RebootSemaphore::default();
        assert_eq!(semaphore.acquire(&id("a")).unwrap(), SemaphoreChange::Changed);
        assert_eq!(semaphore.acquire(&id("a")).unwrap(), SemaphoreChange::Unchanged);
        assert_eq!(semaphore.free_slots(), 0);
        assert_eq!(semaphore.release(&id("a")), SemaphoreChange::Changed);
        assert_eq!(semaphore.release(&id("a")), SemaphoreChange::Unchanged);
        assert_eq!(semaphore.free_slots(), 1);
    }

    #[test]
    fn a_full_semaphore_says_who_holds_it() {
        let mut semaphore = RebootSemaphore::default();
        semaphore.acquire(&id("a")).unwrap();
        let error = semaphore.acquire(&id("b")).unwrap_err().to_string();
        assert_eq!(error, "the lock is taken: 1 of 1 slots held by a");
    }

    #[test]
    fn lower_maximum_keeps_holders_and_blocks_new_ones() {
        let mut semaphore =
            RebootSemaphore::parse(r#"{"semaphore":0,"max":3,"holders":["a","b","c"]}"#).unwrap();
        assert_eq!(semaphore.set_max(1).unwrap(), SemaphoreChange::Changed);
        assert_eq!(semaphore.to_json(), r#"{"semaphore":-2,"max":1,"holders":["a","b","c"]}"#);
        assert_eq!(semaphore.acquire(&id("b")).unwrap(), SemaphoreChange::Unchanged);
        semaphore.release(&id("a"));
        semaphore.release(&id("b"));
        assert!(semaphore.acquire(&id("d")).is_err());
        semaphore.release(&id("c"));
        assert_eq!(semaphore.acquire(&id("d")).unwrap(), SemaphoreChange::Changed);
    }

    #[test]
    fn a_maximum_below_one_is_refused() {
        let mut semaphore = RebootSemaphore::default();
        for bad in [0, -1, i64::MIN] {
            assert!(matches!(semaphore.set_max(bad), Err(SemaphoreError::Max(max)) if max == bad));
        }
        assert_eq!(semaphore, RebootSemaphore::default());
    }

    #[test]
    fn unknown_fields_are_preserved() {
        let mut semaphore = RebootSemaphore::parse(r#"{"max":2,"ttl":5,"by":{"x":[1]}}"#).unwrap();
        semaphore.acquire(&id("a")).unwrap();
        assert_eq!(semaphore.to_json(), r#"{"semaphore":1,"max":2,"holders":["a"],"by":{"x":[1]},"ttl":5}"#);
    }

    #[test]
    fn invalid_json_is_rejected() {
        for bad in [
            "",
            "{}",
            "[]",
            r#"{"semaphore":1,"holders":[]}"#,
            r#"{"semaphore":1,"max":1,"holders":["a/b"]}"#,
            r#"{"semaphore":"1","max":1,"holders":[]}"#,
        ] {
            assert!(RebootSemaphore::parse(bad).is_err(), "{bad} was accepted");
        }
    }

    #[test]
    fn maximum_of_zero_from_locksmith_blocks_acquisition() {
        let mut semaphore = RebootSemaphore::parse(r#"{"semaphore":0,"max":0,"holders":[]}"#).unwrap();
        assert!(semaphore.acquire(&id("a")).is_err());
        semaphore.set_max(1).unwrap();
        assert!(semaphore.acquire(&id("a")).is_ok());
    }
}
