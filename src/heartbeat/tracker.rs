//! Translates store events into the heartbeat events `alive`, `lost`, `back` and `stopped`. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use muster_base::ids::MachineId;
use muster_model::records::heartbeat::{HeartbeatName, parse_heartbeat_key};

/// Maximum number of lost heartbeats to remember. A limit is needed because some never come back.
const MAX_TRACKED_LOST_HEARTBEATS: usize = 100_000;

/// Identifies the heartbeat of one service on one machine.
pub type HeartbeatId = (HeartbeatName, MachineId);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HeartbeatEvent {
    /// The key was created for the first time, or after it had been deleted.
    Alive,
    /// The key expired.
    Lost,
    /// The key was created again after it had expired.
    Back,
    /// The key was deleted on purpose.
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HeartbeatChange {
    pub name: HeartbeatName,
    pub machine: MachineId,
    pub event: HeartbeatEvent,
}

#[derive(Debug, Default)]
pub struct HeartbeatTracker {
    /// Maps each existing heartbeat key to its service and machine. Two keys can map to the same pair, because a
    /// heartbeat can be stored both in the heartbeats directory and in its machine's directory.
    alive: BTreeMap<String, HeartbeatId>,
    /// Number of store keys that currently exist for each heartbeat. A heartbeat can have one key in the heartbeats
    /// directory and another in its machine's directory.
    key_counts: BTreeMap<HeartbeatId, usize>,
    /// Heartbeats that were lost and have not come back.
    lost: BTreeSet<HeartbeatId>,
}

impl HeartbeatTracker {
    /// Applies a watch event for `key` and returns the resulting heartbeat changes. `action` is the etcd v2 action, such
    /// as `expire`. If a directory is removed, all heartbeats in it end.
    pub fn handle_event(&mut self, action: &str, key: &str) -> Vec<HeartbeatChange> {
        match action {
            "expire" => self.mark_ended(key, HeartbeatEvent::Lost),
            "delete" | "compareAndDelete" => self.mark_ended(key, HeartbeatEvent::Stopped),
            _ => self.mark_alive(key).into_iter().collect(),
        }
    }

    /// Resynchronizes the tracker after the watch has missed events, and returns the resulting changes. `alive` contains
    /// the heartbeat keys that exist now. A key that has disappeared is reported as lost, although it may have been
    /// deleted on purpose.
    pub fn resync(&mut self, alive: &BTreeSet<String>) -> Vec<HeartbeatChange> {
        let gone: Vec<String> = self.alive.keys().filter(|key| !alive.contains(*key)).cloned().collect();
        let mut changes: Vec<HeartbeatChange> =
            gone.iter().flat_map(|key| self.mark_ended(key, HeartbeatEvent::Lost)).collect();
        changes.extend(alive.iter().filter_map(|key| self.mark_alive(key)));
        changes
    }

    fn mark_alive(&mut self, key: &str) -> Option<HeartbeatChange> {
        let id = parse_heartbeat_key(key)?;
        if self.alive.insert(key.into(), id.clone()).is_some() {
            return None;
        }
        let count = self.key_counts.entry(id.clone()).or_default();
        *count += 1;
        let event = if self.lost.remove(&id) { HeartbeatEvent::Back } else { HeartbeatEvent::Alive };
        (*count == 1).then(|| heartbeat_change(id, event))
    }

    fn mark_ended(&mut self, key: &str, event: HeartbeatEvent) -> Vec<HeartbeatChange> {
        // `0` follows `/` in ASCII, so the range from `KEY/` to `KEY0` holds exactly the keys below `KEY`.
        let below = self.alive.range(format!("{key}/")..format!("{key}0")).map(|(key, _)| key.clone());
        let gone: Vec<String> =
            self.alive.get_key_value(key).map(|(key, _)| key.clone()).into_iter().chain(below).collect();
        let mut changes = Vec::new();
        for id in gone.iter().filter_map(|key| self.alive.remove(key)) {
            let remaining = self.key_counts.get(&id).map_or(0, |count| count - 1);
            if remaining > 0 {
                self.key_counts.insert(id, remaining);
                continue;
            }
            self.key_counts.remove(&id);
            if event == HeartbeatEvent::Lost {
                if self.lost.len() == MAX_TRACKED_LOST_HEARTBEATS {
                    self.lost.pop_first();
                }
                self.lost.insert(id.clone());
            }
            changes.push(heartbeat_change(id, event));
        }
        changes
    }
}

fn heartbeat_change((name, machine): HeartbeatId, event: HeartbeatEvent) -> HeartbeatChange {
    HeartbeatChange { name, machine, event }
}

impl fmt::Display for HeartbeatEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Alive => "alive",
            Self::Lost => "lost",
            Self::Back => "back",
            Self::Stopped => "stopped",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "/muster/heartbeats/web/m1";

    fn keys(all: &[&str]) -> BTreeSet<String> {
        all.iter().map(|key| format!("/muster/heartbeats/{key}")).collect()
    }

    fn describe_changes(changes: Vec<HeartbeatChange>) -> Vec<String> {
        changes.iter().map(|c| format!("{} {} {}", c.name, c.machine, c.event)).collect()
    }

    #[test]
    fn expired_key_reports_lost_then_back() {
        let mut tracker = HeartbeatTracker::default();
        assert_eq!(describe_changes(tracker.handle_event("create", KEY)), ["web m1 alive"]);
        assert_eq!(describe_changes(tracker.handle_event("expire", KEY)), ["web m1 lost"]);
        assert_eq!(describe_changes(tracker.handle_event("create", KEY)), ["web m1 back"]);
        assert!(tracker.handle_event("update", KEY).is_empty());
    }

    #[test]
    fn deleted_key_reports_stopped_then_alive() {
        let mut tracker = HeartbeatTracker::default();
        tracker.handle_event("create", KEY);
        assert_eq!(describe_changes(tracker.handle_event("delete", KEY)), ["web m1 stopped"]);
        assert_eq!(describe_changes(tracker.handle_event("create", KEY)), ["web m1 alive"]);
    }

    #[test]
    fn lost_heartbeat_reports_back_after_directory_cleanup() {
        let mut tracker = HeartbeatTracker::default();
        tracker.handle_event("create", KEY);
        tracker.handle_event("expire", KEY);
        assert!(tracker.handle_event("delete", "/muster/heartbeats/web").is_empty());
        assert_eq!(describe_changes(tracker.handle_event("create", KEY)), ["web m1 back"]);
    }

    #[test]
    fn directory_removal_stops_all_its_heartbeats() {
        let mut tracker = HeartbeatTracker::default();
        tracker.resync(&keys(&["web/m1", "web/m2", "web2/m1"]));
        let changes = describe_changes(tracker.handle_event("delete", "/muster/heartbeats/web"));
        assert_eq!(changes, ["web m1 stopped", "web m2 stopped"]);
    }

    #[test]
    fn resync_reports_missed_changes() {
        let mut tracker = HeartbeatTracker::default();
        tracker.resync(&keys(&["a/m", "b/m"]));
        assert_eq!(describe_changes(tracker.resync(&keys(&["b/m", "c/m"]))), ["a m lost", "c m alive"]);
        assert_eq!(describe_changes(tracker.resync(&keys(&["a/m", "c/m"]))), ["b m lost", "a m back"]);
    }

    #[test]
    fn expired_machine_loses_its_heartbeats() {
        let mut tracker = HeartbeatTracker::default();
        tracker.handle_event("set", "/muster/machines/m1/beats/web");
        tracker.handle_event("set", "/muster/machines/m10/beats/web");
        assert_eq!(describe_changes(tracker.handle_event("expire", "/muster/machines/m1")), ["web m1 lost"]);
        assert_eq!(
            describe_changes(tracker.handle_event("set", "/muster/machines/m1/beats/web")),
            ["web m1 back"]
        );
    }

    #[test]
    fn heartbeat_with_two_keys_ends_with_the_last() {
        let mut tracker = HeartbeatTracker::default();
        tracker.handle_event("create", KEY);
        assert!(tracker.handle_event("set", "/muster/machines/m1/beats/web").is_empty());
        assert!(tracker.handle_event("expire", KEY).is_empty());
        assert_eq!(
            describe_changes(tracker.handle_event("delete", "/muster/machines/m1/beats/web")),
            ["web m1 stopped"]
        );
    }

    #[test]
    fn unrelated_keys_are_ignored() {
        let mut tracker = HeartbeatTracker::default();
        assert!(tracker.handle_event("set", "/muster/heartbeats/web").is_empty());
        assert!(tracker.handle_event("expire", KEY).is_empty());
    }
}
