//! Expected heartbeats, below `/muster/expected`.
//!
//! Each beat leaves a *receipt*: a key that expires a grace period after the next beat is due. A heartbeat is overdue when
//! too few receipts are left. TTLs run on the cluster clock, so a store outage does not count, and only a calendar needs
//! a correct wall clock.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use muster_base::ids::MachineId;
use muster_base::util::duration::format_duration;
use muster_base::util::text::{shell_word, to_hex};

use super::heartbeat::HeartbeatName;
use crate::time::job_calendar::JobCalendar;
use crate::{Key, RecordTime};

pub const EXPECTED_DIR: &str = "/muster/expected";
/// The receipts lie below the expectations, so that one read sees both. No encoded name begins with a dot.
pub const RECEIPTS_DIR: &str = "/muster/expected/.receipts";
pub const PING_PATH: &str = "/muster/v1/ping";

pub const TOKEN_RANDOM_BYTES: usize = 24;

/// A beat that precedes its calendar's time by at most this belongs to that time. The job may run by another clock.
const MAX_EARLY_BEAT: SignedDuration = SignedDuration::from_secs(2);

/// `/muster/expected/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    /// With a calendar, the longest time between two runs. That applies wherever the calendar cannot be read.
    pub every_seconds: u32,
    /// A [`JobCalendar`] with its time zone.
    #[serde(default, rename = "at", skip_serializing_if = "Option::is_none")]
    pub calendar: Option<String>,
    pub grace_seconds: u32,
    /// Number of instances that must beat, unless `machines` has any. The ping URL is one instance.
    pub min: usize,
    /// The machines that must each beat.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub machines: BTreeSet<MachineId>,
    /// Metadata that selects `machines`. The sender of notifications keeps the list current, because an unreachable machine
    /// publishes no metadata.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// Names or ids of the users besides root whose results an agent passes on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub users: BTreeSet<String>,
    /// Whether a running `muster heartbeat -- COMMAND` counts as a beat. Otherwise only its end does, because a job may
    /// hang.
    #[serde(default, rename = "running", skip_serializing_if = "std::ops::Not::not")]
    pub counts_running_command: bool,
    pub since: RecordTime,
    /// SHA-256 of the ping URL's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_hash: Option<String>,
    /// Only release 0.4 reads this. Without it, it ignores a ping to `/start`.
    #[serde(default, rename = "timed", skip_serializing_if = "std::ops::Not::not")]
    pub limits_started_runs: bool,
    /// Only release 0.4 reads this. Without it, its reboots do not wait for the running job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delays_reboots: bool,
}

impl Expectation {
    pub fn key(name: &HeartbeatName) -> Key<Self> {
        Key::new(format!("{EXPECTED_DIR}/{}", name.to_key_component()))
    }

    /// Returns the number of instances or machines that must beat.
    pub fn required_instances(&self) -> usize {
        if self.machines.is_empty() { self.min } else { self.machines.len() }
    }

    /// Returns `None` without a calendar, and if this machine lacks the calendar's time zone.
    pub fn parse_calendar(&self) -> Option<JobCalendar> {
        JobCalendar::parse(self.calendar.as_ref()?, &TimeZone::UTC).ok()
    }

    /// Returns when the beat that follows one at `beat` is due.
    pub fn next_due(&self, beat: RecordTime) -> Timestamp {
        let beat = Timestamp::from(beat);
        let by_calendar = || self.parse_calendar()?.next(beat.checked_add(MAX_EARLY_BEAT).ok()?);
        by_calendar().unwrap_or_else(|| add_seconds(beat, self.every_seconds))
    }

    /// Returns when a beat at `beat` stops counting.
    pub fn overdue_at(&self, beat: RecordTime) -> Timestamp {
        add_seconds(self.next_due(beat), self.grace_seconds)
    }

    /// Returns the TTL for the receipt of a beat at `beat`. A period counts from the write, like the TTL itself.
    pub fn receipt_ttl_seconds(&self, beat: RecordTime, now: Timestamp) -> u64 {
        let until_due = match self.calendar {
            Some(_) => RecordTime::new(now).age_seconds(self.next_due(beat)),
            None => self.every_seconds.into(),
        };
        (until_due + u64::from(self.grace_seconds)).max(1)
    }

    /// Returns the time from which a run that starts belongs to a later turn of the job than `receipt`. One turn's runs on
    /// several machines start at about the same time.
    pub fn next_turn(&self, receipt: &Receipt) -> Timestamp {
        match self.calendar {
            Some(_) => {
                self.next_due(receipt.start()).saturating_sub(MAX_EARLY_BEAT).unwrap_or(Timestamp::MAX)
            }
            None => add_seconds(receipt.start().into(), self.every_seconds.div_ceil(2)),
        }
    }

    /// Returns `every 1d` or `at CALENDAR`.
    pub fn schedule_text(&self) -> String {
        match &self.calendar {
            Some(calendar) => format!("at {calendar:?}"),
            None => format!("every {}", format_duration(self.every_seconds.into())),
        }
    }

    /// Returns a phrase such as `expected every 1d, with a grace period of 2h`.
    pub fn terms_text(&self) -> String {
        let sources = match (self.machines.len(), self.min) {
            (0, ..=1) => String::new(),
            (0, min) => format!(" from {min} instances"),
            (1, _) => " on 1 machine".into(),
            (count, _) => format!(" on each of {count} machines"),
        };
        let grace = format_duration(self.grace_seconds.into());
        let users = String::from_iter(self.users.iter().map(|user| format!(" or {user}")));
        let users = if users.is_empty() { users } else { format!(", run by root{users}") };
        format!("expected {}{sources}{users}, with a grace period of {grace}", self.schedule_text())
    }

    /// Returns the options of `muster heartbeat expect` that give these terms.
    pub fn options_text(&self) -> String {
        let mut options = vec![match &self.calendar {
            Some(calendar) => format!("--at {}", shell_word(calendar)),
            None => format!("--every {}s", self.every_seconds),
        }];
        options.push(format!("--grace {}s", self.grace_seconds));
        let pairs = self.metadata.iter().map(|(key, value)| format!("{key}={value}"));
        options.extend(pairs.map(|pair| format!("--on {}", shell_word(&pair))));
        if self.metadata.is_empty() {
            options.extend(self.machines.iter().map(|id| format!("--machine {id}")));
            options.extend(self.machines.is_empty().then(|| format!("--min {}", self.min)));
        }
        options.extend(self.users.iter().map(|user| format!("--user {}", shell_word(user))));
        options.extend(self.counts_running_command.then(|| "--running".into()));
        options.join(" ")
    }
}

fn add_seconds(time: Timestamp, seconds: u32) -> Timestamp {
    time.saturating_add(SignedDuration::from_secs(seconds.into())).unwrap_or(Timestamp::MAX)
}

/// `/muster/expected/.receipts/NAME/SOURCE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub at: RecordTime,
    /// Exit status of the job.
    pub status: u8,
    /// The job's wrapper has written the receipt. It keeps trying during a store outage.
    #[serde(default, rename = "retried", skip_serializing_if = "std::ops::Not::not")]
    pub is_retried: bool,
    /// The part of a second that `at` lacks.
    #[serde(default)]
    pub millis: u16,
    /// The result has waited for the store, so its store index does not tell when the run ended.
    #[serde(default, rename = "late", skip_serializing_if = "std::ops::Not::not")]
    pub is_late: bool,
    /// A failure of the same source that this result hides. The sender of notifications may not have seen it yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden_failure: Option<FailedRun>,
    /// Time from the start of the run until `at`, if a wrapper has measured it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_seconds: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interruption: Option<Interruption>,
    /// When the first of the source's consecutive failures was written, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since_ms: Option<u64>,
    /// The receipt stands for no run. It gives a newly expected machine the time for its first.
    #[serde(default, rename = "placeholder", skip_serializing_if = "std::ops::Not::not")]
    pub is_placeholder: bool,
}

/// The outside cause of a run's failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Interruption {
    /// The machine shut down or lost power.
    Reboot,
    WrapperKilled,
    /// The wrapper ended while the agent was not running.
    ResultLost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRun {
    pub at: RecordTime,
    pub millis: u16,
    pub status: u8,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interruption: Option<Interruption>,
}

impl FailedRun {
    pub fn reason(&self) -> String {
        match self.interruption {
            Some(Interruption::Reboot) => "a reboot or shutdown of the machine ended the job".into(),
            Some(Interruption::WrapperKilled) => "`muster heartbeat` was killed while the job ran".into(),
            Some(Interruption::ResultLost) => {
                "the job ended while the agent was away, and its result is lost".into()
            }
            None => format!("exit status {}", self.status),
        }
    }
}

/// Time for which later receipts pass on a failure.
const FAILURE_MEMORY_SECONDS: u64 = 24 * 60 * 60;

impl Receipt {
    pub fn new(at: Timestamp, status: u8) -> Self {
        let millis = at.subsec_millisecond().unsigned_abs() as u16;
        Self {
            at: RecordTime::new(at),
            status,
            is_retried: false,
            millis,
            is_late: false,
            hidden_failure: None,
            duration_seconds: None,
            interruption: None,
            failing_since_ms: None,
            is_placeholder: false,
        }
    }

    /// Returns the receipt as it is written at `now`, before it is merged with a stored one.
    pub fn written_at(self, now: Timestamp) -> Self {
        Self { failing_since_ms: now.as_millisecond().try_into().ok().filter(|_| self.status != 0), ..self }
    }

    /// Returns when the run started, or when it ended if its duration is unknown.
    pub fn start(&self) -> RecordTime {
        let duration = SignedDuration::from_secs(self.duration_seconds.unwrap_or(0).into());
        Timestamp::from(self.at).checked_sub(duration).map_or(self.at, RecordTime::new)
    }

    /// Returns this run's failure.
    pub fn failure(&self) -> Option<FailedRun> {
        let Self { at, millis, status, interruption, .. } = *self;
        (status != 0).then_some(FailedRun { at, millis, status, interruption })
    }

    /// Returns the time at which the run ended, for comparisons.
    pub fn end(&self) -> (RecordTime, u16) {
        (self.at, self.millis)
    }

    /// Returns the failure that was written last: this run's, unless it hides another.
    pub fn last_failure(&self) -> Option<FailedRun> {
        self.hidden_failure.or(self.failure())
    }

    /// Returns the receipt to write over `stored`. It has the later result, and loses no failure.
    pub fn merged_with(self, stored: &Self, now: Timestamp) -> Self {
        // A stored time in the future comes from a wrong clock.
        if self.end() < stored.end() && stored.at <= RecordTime::new(now) {
            return Self { hidden_failure: self.last_failure().or(stored.hidden_failure), ..*stored };
        }
        self.replacing(stored)
    }

    /// Returns this receipt as the successor of `stored`.
    pub fn replacing(self, stored: &Self) -> Self {
        let is_hidden = |failure: &FailedRun| {
            self.status == 0 && failure.at.age_seconds(self.at.into()) < FAILURE_MEMORY_SECONDS
        };
        let failing_since_ms = self.failing_since_ms.map(|own| stored.failing_since_ms.unwrap_or(own));
        Self { hidden_failure: stored.last_failure().filter(is_hidden), failing_since_ms, ..self }
    }
}

/// `/muster/expected/.receipts/NAME/@overdue`, which the sender of notifications keeps while a heartbeat is overdue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverdueMark {
    pub since: RecordTime,
    /// The last receipt that the sender has seen.
    pub last: Option<Receipt>,
}

const OVERDUE_SUFFIX: &str = "/@overdue";

impl OverdueMark {
    pub fn key(name: &HeartbeatName) -> Key<Self> {
        Key::new(receipts_dir(name) + OVERDUE_SUFFIX)
    }
}

pub fn parse_overdue_key(key: &str) -> Option<HeartbeatName> {
    HeartbeatName::from_key_component(
        key.strip_prefix(RECEIPTS_DIR)?.strip_suffix(OVERDUE_SUFFIX)?.strip_prefix('/')?,
    )
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReceiptSource {
    /// Stands for all instances. Written at creation, after a store outage, and while enough heartbeats stay alive.
    Timer,
    Url,
    Machine(MachineId),
}

impl ReceiptSource {
    pub fn machine(&self) -> Option<&MachineId> {
        if let Self::Machine(id) = self { Some(id) } else { None }
    }

    pub fn key(&self, name: &HeartbeatName) -> String {
        let source = match self {
            Self::Timer => "@timer",
            Self::Url => "@url",
            Self::Machine(id) => id.as_str(),
        };
        format!("{}/{source}", receipts_dir(name))
    }
}

pub fn receipts_dir(name: &HeartbeatName) -> String {
    format!("{RECEIPTS_DIR}/{}", name.to_key_component())
}

pub fn parse_expectation_key(key: &str) -> Option<HeartbeatName> {
    HeartbeatName::from_key_component(key.strip_prefix(EXPECTED_DIR)?.strip_prefix('/')?)
}

pub fn parse_receipt_key(key: &str) -> Option<(HeartbeatName, ReceiptSource)> {
    let (name, source) = key.strip_prefix(RECEIPTS_DIR)?.strip_prefix('/')?.split_once('/')?;
    let source = match source {
        "@timer" => ReceiptSource::Timer,
        "@url" => ReceiptSource::Url,
        id => ReceiptSource::Machine(id.parse().ok()?),
    };
    Some((HeartbeatName::from_key_component(name)?, source))
}

/// Returns the token of a ping URL. The token includes the name, so that an anonymous request costs one lookup.
pub fn ping_token(name: &HeartbeatName, random: &[u8; TOKEN_RANDOM_BYTES]) -> String {
    URL_SAFE_NO_PAD.encode([random.as_slice(), name.as_str().as_bytes()].concat())
}

pub fn hash_ping_token(token: &str) -> String {
    to_hex(&Sha256::digest(token))
}

/// A request to a ping URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ping {
    pub name: HeartbeatName,
    pub token_hash: String,
    pub signal: PingSignal,
}

/// The meaning of what follows the token, as in the pinging API of Healthchecks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PingSignal {
    Start,
    /// The ping carries only the job's output, which the store discards.
    Log,
    End {
        status: u8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PingRefusal {
    #[error("unknown token; `muster heartbeat expect --url` prints a new URL")]
    UnknownToken,
    #[error("only start, fail, log or an exit status from 0 to 255 may follow the token")]
    InvalidStatus,
    #[error("too many pings with different statuses; send at most one a second")]
    TooFrequent,
}

impl Ping {
    /// Parses `TOKEN` or `TOKEN/SIGNAL`.
    pub fn parse(path: &str) -> Result<Self, PingRefusal> {
        let (token, signal) = path.split_once('/').unwrap_or((path, "0"));
        let name = || {
            let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
            str::from_utf8(bytes.get(TOKEN_RANDOM_BYTES..)?).ok()?.parse().ok()
        };
        Ok(Self {
            name: name().ok_or(PingRefusal::UnknownToken)?,
            token_hash: hash_ping_token(token),
            signal: match signal {
                "start" => PingSignal::Start,
                "log" => PingSignal::Log,
                "fail" => PingSignal::End { status: 1 },
                status => PingSignal::End { status: status.parse().map_err(|_| PingRefusal::InvalidStatus)? },
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_any_order_of_arrival_the_last_result_stands_and_a_failure_is_kept() {
        let time = |millis| Timestamp::from_millisecond(millis).unwrap();
        for statuses in [[0, 0, 7], [0, 7, 0], [7, 0, 0]] {
            for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
                let results = order.map(|run: usize| Receipt::new(time(300 * run as i64), statuses[run]));
                let stored =
                    results.into_iter().reduce(|stored, new| new.merged_with(&stored, time(9000))).unwrap();
                let failure = stored.last_failure().map(|failure| failure.status);
                assert_eq!(
                    (stored.status, stored.millis, failure),
                    (statuses[2], 600, Some(7)),
                    "{statuses:?} {order:?}"
                );
            }
        }
    }

    #[test]
    fn keys_and_tokens_round_trip_for_any_name() {
        for name in ["dump", ".receipts", "a/b ü", "_x"] {
            let name: HeartbeatName = name.parse().unwrap();
            assert_ne!(Expectation::key(&name).path(), RECEIPTS_DIR);
            assert_eq!(parse_expectation_key(Expectation::key(&name).path()), Some(name.clone()));
            for source in
                [ReceiptSource::Timer, ReceiptSource::Url, ReceiptSource::Machine("url".parse().unwrap())]
            {
                assert_eq!(parse_expectation_key(&source.key(&name)), None);
                assert_eq!(parse_receipt_key(&source.key(&name)), Some((name.clone(), source)));
            }
            let token = ping_token(&name, &[255; TOKEN_RANDOM_BYTES]);
            let ping = Ping::parse(&format!("{token}/3")).unwrap();
            assert_eq!((ping.name, ping.signal), (name, PingSignal::End { status: 3 }));
        }
    }
}
