//! Requests to a store node's journal of changes (`GET /muster/v1/journal`), and its answers.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{LOCKSMITH_DIR, ROOT};
use crate::homes::transfer::TransferProgress;
use crate::records::expectation::{Receipt, parse_overdue_key, parse_receipt_key};
use crate::time::rfc3339;

pub const JOURNAL_PATH: &str = "/muster/v1/journal";

/// Maximum number of entries in one [`JournalPage`].
pub const MAX_PAGE_ENTRIES: usize = 2000;

/// Maximum number of topics in one [`JournalQuery`].
pub const MAX_TOPICS: usize = 64;

/// Maximum of [`JournalQuery::wait_seconds`].
pub const MAX_WAIT_SECONDS: u64 = 60;

/// Journal topic for the whole cluster. An entry that has any other topic also has this one.
pub const CLUSTER_TOPIC: &str = "cluster";

/// Journal topic for elections, and for the outages of members and of the quorum.
pub const STORE_TOPIC: &str = "store";

/// Place of an entry in the journal, written `INDEX` or `INDEX.TERM`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct JournalPosition {
    pub index: u64,
    /// Orders the [local](JournalChange::is_local) entries that follow the change at `index`; 0 for that change. For an
    /// election it is at least the Raft term.
    pub term: u64,
}

impl JournalPosition {
    /// Returns the position of the change with this store index.
    pub fn at(index: u64) -> Self {
        Self { index, term: 0 }
    }
}

impl fmt::Display for JournalPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.term {
            0 => write!(f, "{}", self.index),
            term => write!(f, "{}.{term}", self.index),
        }
    }
}

impl FromStr for JournalPosition {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (index, term) = text.split_once('.').unwrap_or((text, "0"));
        Ok(Self { index: index.parse()?, term: term.parse()? })
    }
}

impl From<JournalPosition> for String {
    fn from(position: JournalPosition) -> Self {
        position.to_string()
    }
}

impl TryFrom<String> for JournalPosition {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalSelector {
    /// Changes of one key, including its removal as part of a deleted directory.
    Key { key: String, recursive: bool },
    /// Entries with any of these topics; see [`journal_topics_for_key`].
    Topics(Vec<String>),
}

/// A query for journal entries. Entries that mark a gap in the requested range are always returned, whatever the
/// selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalQuery {
    pub selector: JournalSelector,
    /// Selects only entries after this position (exclusive).
    pub after: Option<JournalPosition>,
    /// Selects only entries before this position (exclusive).
    pub before: Option<JournalPosition>,
    /// Selects only entries at or after this time.
    pub since: Option<Timestamp>,
    /// Selects only entries at or before this time.
    pub until: Option<Timestamp>,
    pub newest_first: bool,
    pub limit: usize,
    /// Long-poll timeout: how long the store node waits for a matching entry if there is none yet.
    pub wait_seconds: u64,
}

impl JournalQuery {
    pub fn new(selector: JournalSelector) -> Self {
        Self {
            selector,
            after: None,
            before: None,
            since: None,
            until: None,
            newest_first: false,
            limit: MAX_PAGE_ENTRIES,
            wait_seconds: 0,
        }
    }

    pub fn for_key(key: &str, recursive: bool) -> Self {
        Self::new(JournalSelector::Key { key: key.into(), recursive })
    }

    /// Makes the query return the next page: the entries that follow `position` in the query's sort order.
    pub fn continue_from(&mut self, position: JournalPosition) {
        *(if self.newest_first { &mut self.before } else { &mut self.after }) = Some(position);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPage {
    pub entries: Vec<JournalEntry>,
    /// Position to pass to [`JournalQuery::continue_from`] for the next page. It is set only if a limit cut this page
    /// short.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<JournalPosition>,
    /// Current end of the journal.
    pub head: JournalPosition,
    /// Store index after which the journal begins. Changes at or before this index are not in the journal.
    pub begins_after: u64,
    /// Time of the oldest entry.
    #[serde(default, with = "rfc3339::optional", skip_serializing_if = "Option::is_none")]
    pub begins_at: Option<Timestamp>,
    /// Set if the journal's size limit will drop changes before its age limit does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub short_reach: Option<JournalReach>,
}

/// How far back a journal reaches once it is full, estimated from its growth so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalReach {
    pub seconds: u64,
    pub configured_seconds: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalEntry {
    pub index: u64,
    #[serde(with = "rfc3339")]
    pub time: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(flatten)]
    pub change: JournalChange,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum JournalChange {
    Key(JournalKeyChange),
    /// The store node learned of a new Raft leader. `member` is the leader's name, or the leader's id if it has no name
    /// yet.
    Leader {
        member: String,
        term: u64,
    },
    /// The member list changed, or the store node made an `observation`.
    Member {
        text: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        observation: Option<MemberObservation>,
        /// Set if `text` describes a problem.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<ObservedProblem>,
    },
    /// Users, roles or the access control setting changed.
    Access {
        text: String,
    },
    /// Marks a gap in the journal: the changes after store index `after_index`, up to this entry's index, are missing.
    Gap {
        after_index: u64,
        reason: String,
    },
}

impl JournalChange {
    /// Returns whether the entry comes from the store node itself. It then shares the index of the preceding change.
    pub fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Leader { .. }
                | Self::Member { observation: Some(_), .. }
                | Self::Member { problem: Some(_), .. }
        )
    }
}

/// The beginning or end of an outage, as one store node sees it. The strings are member names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberObservation {
    Unreachable(String),
    Reachable(String),
    QuorumLost,
    QuorumRestored,
}

/// The beginning or end of a problem that no key's change marks, as one store node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObservedProblem {
    Warning,
    Error,
    Ended,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JournalKeyChange {
    /// etcd's name of the action, such as `set` or `expire`.
    pub action: String,
    pub key: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<i64>,
    pub created_index: u64,
    /// Store index of the key's previous change; absent if the key did not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_value: Option<String>,
    /// Whether the key's old and new values are omitted, because one of them is secret or too large.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub withheld: bool,
    /// Keys that were removed with this directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// Whether `removed` is incomplete, because the deleted directory held too many keys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed_more: bool,
}

impl JournalKeyChange {
    pub fn is_removal(&self) -> bool {
        matches!(self.action.as_str(), "delete" | "compareAndDelete" | "expire")
    }
}

/// Returns the journal topics for a unit's events. For an instance, these include its template's topic. For a template,
/// the topic covers all its instances.
pub fn journal_topics_for_unit(unit: &str) -> Vec<String> {
    match split_instance_name(unit) {
        Some((prefix, "", suffix)) => vec![format!("unit:{prefix}@*.{suffix}")],
        Some((prefix, _, suffix)) => vec![format!("unit:{unit}"), format!("unit:{prefix}@.{suffix}")],
        None => vec![format!("unit:{unit}")],
    }
}

/// Returns the journal topic for changes to a machine's registration, settings and reboots.
pub fn machine_topic(id: &str) -> String {
    format!("machine:{id}")
}

/// Returns the journal topic for changes to the units and heartbeats on a machine.
pub fn machine_units_topic(id: &str) -> String {
    format!("on:{id}")
}

/// Splits `web@2.service` into `web`, `2` and `service`.
pub fn split_instance_name(unit: &str) -> Option<(&str, &str, &str)> {
    let (prefix, rest) = unit.split_once('@')?;
    let (instance, suffix) = rest.rsplit_once('.')?;
    Some((prefix, instance, suffix))
}

/// A parsed store key whose changes appear as events in the cluster's timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimelineKey<'a> {
    Unit(&'a str),
    Placement(&'a str),
    Assignment {
        machine: &'a str,
        unit: &'a str,
    },
    /// A key below `/muster/flags`.
    Flag,
    Update(&'a str),
    /// The progress of a move with data.
    Transfer,
    /// The home of this sticky unit.
    Home(&'a str),
    UnitState {
        machine: &'a str,
        unit: &'a str,
    },
    Heartbeat {
        machine: &'a str,
        name: &'a str,
    },
    /// A receipt of an expected heartbeat, or its mark as overdue.
    Receipt,
    Presence(&'a str),
    MachineInfo(&'a str),
    MachineSettings(&'a str),
    RebootRequest(&'a str),
    Reboot(&'a str),
    RebootPause {
        group: &'a str,
        machine: Option<&'a str>,
    },
    RebootLock,
    /// The value is the machine.
    RebootdInfo(&'a str),
    /// The value is the reboot group.
    PatchOrder(&'a str),
    PatchProgress(&'a str),
    /// The value is the machine.
    PatchReport(&'a str),
    SchedulerLease,
    /// The record of a secret, which does not hold its value.
    Secret(&'a str),
    /// A planned step of this unit waits for another copy.
    StepWait(&'a str),
    /// A second machine has used this machine id.
    RefusedMachine(&'a str),
    /// The deliveries to this notification channel.
    Delivery(&'a str),
    SenderAlive,
    /// Any other record, such as a budget or a join token. The values are the record's kind and name, for display.
    Record(&'static str, &'a str),
}

impl<'a> TimelineKey<'a> {
    pub fn parse(key: &'a str) -> Option<Self> {
        if key.starts_with(LOCKSMITH_DIR) {
            return key.ends_with("/semaphore").then_some(Self::RebootLock);
        }
        let parts: Vec<&str> = key.strip_prefix(ROOT)?.strip_prefix('/')?.splitn(5, '/').collect();
        Some(match parts[..] {
            ["units", unit] => Self::Unit(unit),
            ["schedule", "updates" | "homes" | "transfers" | "waits"] | ["settings", "adopted"] => {
                return None;
            }
            ["schedule", unit] => Self::Placement(unit),
            ["schedule", "updates", unit] => Self::Update(unit),
            ["schedule", "homes", unit] => Self::Home(unit),
            ["schedule", "transfers", _] => Self::Transfer,
            ["schedule", "waits", unit] => Self::StepWait(unit),
            ["refused", id, _] => Self::RefusedMachine(id),
            ["notify", "deliveries", channel] => Self::Delivery(channel),
            ["notify", "alive"] => Self::SenderAlive,
            ["balance", "orders", unit] => Self::Record("order to move the data of", unit),
            ["assignments", machine, unit] => Self::Assignment { machine, unit },
            ["flags", _, ..] => Self::Flag,
            ["machines", id] => Self::Presence(id),
            ["machines", id, "info"] => Self::MachineInfo(id),
            ["machines", machine, "units" | "adopted", unit] => Self::UnitState { machine, unit },
            ["heartbeats", ".serving", _] => return None,
            ["machines", machine, "beats", name] | ["heartbeats", name, machine] => {
                Self::Heartbeat { machine, name }
            }
            ["settings", id] => Self::MachineSettings(id),
            ["reboot", _, "requests", id] => Self::RebootRequest(id),
            ["reboot", _, "holders", id] => Self::Reboot(id),
            ["reboot", _, "members", id] => Self::RebootdInfo(id),
            ["settings", "cluster", "monitor"] => Self::Record("monitoring of", "host units"),
            ["reboot", group, "pause"] => Self::RebootPause { group, machine: None },
            ["reboot", group, "pauses", id] => Self::RebootPause { group, machine: Some(id) },
            ["reboot", group, "policy"] => Self::Record("reboot policy of group", group),
            ["patch", group, "schedule"] => Self::Record("patch schedule of group", group),
            ["patch", group, "rollout"] => Self::PatchOrder(group),
            ["patch", group, "progress"] => Self::PatchProgress(group),
            ["patch", _, "machines", id] => Self::PatchReport(id),
            ["lease", "engine"] => Self::SchedulerLease,
            ["settings", "secrets", name] => Self::Secret(name),
            ["budgets", name] => Self::Record("budget", name),
            ["expected", ".receipts"] => return None,
            ["expected", ".receipts", _, _] => Self::Receipt,
            ["expected", name] => Self::Record("expectation of heartbeat", name),
            ["notify", "channels", name] => Self::Record("notification channel", name),
            ["notify", "mutes", id] => Self::Record("notification mute", id),
            ["runs", id, "run"] => Self::Record("command run", id),
            ["balance", "request"] => Self::Record("rebalancing", "request"),
            ["settings", "adopted", _, unit] => Self::Record("adoption of", unit),
            ["certificates", "barred", id] => Self::Record("certificate revocation", id),
            ["tokens", _] => Self::Record("join", "token"),
            _ => return None,
        })
    }
}

/// Returns the topics under which the journal indexes a change of `key`. `values` holds the old and the new value.
pub fn journal_topics_for_key(path: &str, values: [&[u8]; 2]) -> Vec<String> {
    #[derive(Deserialize)]
    struct MachineIdFields {
        machine: Option<String>,
        #[serde(default)]
        holders: Vec<String>,
    }
    let Some(key) = TimelineKey::parse(path) else { return Vec::new() };
    let referenced = || {
        let records = values.into_iter().filter_map(|it| serde_json::from_slice::<MachineIdFields>(it).ok());
        records.flat_map(|record| record.machine.into_iter().chain(record.holders))
    };
    let mentions =
        |text: &str| values.iter().any(|json| str::from_utf8(json).is_ok_and(|json| json.contains(text)));
    let is_set = |flag: &str| mentions(&format!("\"{flag}\":true"));
    let mut topics = vec![CLUSTER_TOPIC.to_string()];
    let mut add_unit = |unit: &str| {
        topics.push(format!("unit:{unit}"));
        topics
            .extend(split_instance_name(unit).map(|(prefix, _, suffix)| format!("unit:{prefix}@*.{suffix}")));
    };
    match key {
        TimelineKey::Unit(unit) | TimelineKey::Update(unit) => add_unit(unit),
        // These records change with every step or message, but only a problem gives an event.
        TimelineKey::StepWait(_) if !is_set("is_broken") => return Vec::new(),
        TimelineKey::Delivery(_) if !is_set("is_problem") => return Vec::new(),
        TimelineKey::RebootdInfo(_) if !mentions("\"lost_units\":") && !mentions("\"failed_sources\":") => {
            return Vec::new();
        }
        TimelineKey::Home(_) if !mentions("\"not_copied_from\":") => return Vec::new(),
        TimelineKey::StepWait(unit) | TimelineKey::Home(unit) => add_unit(unit),
        TimelineKey::Transfer => {
            let progress = serde_json::from_slice::<TransferProgress>(values[1]).ok();
            progress.iter().flat_map(|it| it.order.units.keys()).for_each(|unit| add_unit(unit.as_str()));
        }
        TimelineKey::Placement(unit) => {
            add_unit(unit);
            topics.extend(referenced().map(|id| machine_units_topic(&id)));
        }
        // Only the assignment of a global unit with conditions says more than the placement.
        TimelineKey::Assignment { .. } if !values.into_iter().any(explains_conditions) => return Vec::new(),
        TimelineKey::Assignment { machine, unit }
        | TimelineKey::UnitState { machine, unit }
        | TimelineKey::Heartbeat { machine, name: unit } => {
            add_unit(unit);
            topics.push(machine_units_topic(machine));
        }
        TimelineKey::Receipt => {
            let receipts = values.map(|value| serde_json::from_slice::<Receipt>(value).ok());
            let [old, new] = receipts.map(|receipt| receipt?.last_failure());
            let has_failed = old != new || receipts.iter().flatten().any(|receipt| receipt.status != 0);
            let failed = parse_receipt_key(path).filter(|_| has_failed);
            let Some(name) = failed.map(|(name, _)| name).or_else(|| parse_overdue_key(path)) else {
                return Vec::new();
            };
            name.service_unit().iter().for_each(|unit| add_unit(unit.as_str()));
        }
        TimelineKey::Presence(id)
        | TimelineKey::MachineInfo(id)
        | TimelineKey::MachineSettings(id)
        | TimelineKey::RebootRequest(id)
        | TimelineKey::Reboot(id)
        | TimelineKey::RebootdInfo(id)
        | TimelineKey::PatchReport(id)
        | TimelineKey::RefusedMachine(id)
        | TimelineKey::RebootPause { machine: Some(id), .. } => topics.push(machine_topic(id)),
        TimelineKey::RebootLock => topics.extend(referenced().map(|id| machine_topic(&id))),
        TimelineKey::RebootPause { .. }
        | TimelineKey::PatchOrder(_)
        | TimelineKey::PatchProgress(_)
        | TimelineKey::SchedulerLease
        | TimelineKey::Flag
        | TimelineKey::Delivery(_)
        | TimelineKey::SenderAlive
        | TimelineKey::Secret(_)
        | TimelineKey::Record(..) => {}
    }
    topics
}

fn explains_conditions(assignment: &[u8]) -> bool {
    str::from_utf8(assignment)
        .is_ok_and(|json| json.contains("\"waits_for\":") || json.contains("\"cause\":"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_shares_topics_with_its_template_but_not_with_its_siblings() {
        let selects = |unit: &str, key: &str| {
            journal_topics_for_unit(unit)
                .iter()
                .any(|topic| journal_topics_for_key(key, [b"", b""]).contains(topic))
        };
        assert!(selects("web@2.service", "/muster/machines/a/units/web@2.service"));
        assert!(selects("web@2.service", "/muster/schedule/updates/web@.service"));
        assert!(selects("web@.service", "/muster/schedule/web@2.service"));
        assert!(!selects("web@2.service", "/muster/schedule/web@1.service"));
        assert!(!selects("web.service", "/musterx/units/web.service"));
    }

    #[test]
    fn a_move_concerns_both_machines() {
        let topics = journal_topics_for_key(
            "/muster/schedule/a.service",
            [br#"{"machine":"x"}"#, br#"{"machine":"y"}"#],
        );
        assert_eq!(topics, ["cluster", "unit:a.service", "on:x", "on:y"]);
    }
}
