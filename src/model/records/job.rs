//! Scheduled jobs: oneshot services with `[X-Muster] Schedule=`. Holds their options, and the state that the scheduler
//! keeps in their placement records.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use crate::RecordTime;
use crate::time::calendar::{CalendarSpec, ParseCalendarError};
use crate::unitfile::trigger;
use crate::unitfile::{self, UnitFileEntry, UnitFileError};

const MAX_SCHEDULES_PER_JOB: usize = 16;

/// Number of finished runs that a job's history keeps.
pub const MAX_RUNS_IN_HISTORY: usize = 10;

/// Bytes of output that the history keeps for each run. The limit is low because every unit listing reads the history.
pub const MAX_OUTPUT_BYTES: usize = 1000;

/// The unit options of a scheduled job, or of a timer that starts a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobOptions {
    /// `Schedule=`: calendar expressions. A run is due whenever one of them matches.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedule: Vec<String>,
    /// The service that this timer starts. The scheduler keeps both on one machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<UnitName>,
}

impl JobOptions {
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    pub fn is_scheduled(&self) -> bool {
        !self.schedule.is_empty()
    }

    /// Parses the job options from the entries of a unit file.
    ///
    /// # Errors
    /// A calendar expression is invalid, or the unit cannot be run on a schedule.
    pub fn parse(unit: &UnitName, entries: &[UnitFileEntry]) -> Result<Self, UnitFileError> {
        let assignments = schedule_entries(entries);
        if let Some(extra) = assignments.get(MAX_SCHEDULES_PER_JOB) {
            return Err(extra.error(format!("a job can have at most {MAX_SCHEDULES_PER_JOB} schedules")));
        }
        for entry in &assignments {
            parse_calendar(&entry.value).map_err(|_| {
                entry.error(
                    "expected a calendar expression, such as daily or Mon..Fri 22:00 Europe/Berlin".into(),
                )
            })?;
        }
        if let Some(first) = assignments.first() {
            check_schedule_compatibility(unit, first, entries)?;
        }
        let schedule = assignments.into_iter().map(|entry| entry.value.clone()).collect();
        Ok(Self { schedule, service: trigger::timer_service(unit, entries) })
    }

    pub fn to_unit_file_lines(&self) -> Vec<String> {
        self.schedule.iter().map(|calendar| format!("Schedule={calendar}")).collect()
    }
}

/// Returns the `Schedule=` assignments that are in effect. An empty assignment cancels the earlier ones.
pub fn schedule_entries(entries: &[UnitFileEntry]) -> Vec<&UnitFileEntry> {
    let all = entries.iter().rev().filter(|entry| &*entry.section == "X-Muster" && entry.key == "Schedule");
    let mut effective: Vec<_> = all.take_while(|entry| !entry.value.is_empty()).collect();
    effective.reverse();
    effective
}

/// Rejects unit options that cannot be combined with `Schedule=`, such as `RemainAfterExit=yes` (a run would never end)
/// or `Restart=` (a run would start without the scheduler).
fn check_schedule_compatibility(
    unit: &UnitName,
    schedule: &UnitFileEntry,
    entries: &[UnitFileEntry],
) -> Result<(), UnitFileError> {
    let last = |section: &str, key: &str| {
        entries.iter().rfind(|entry| &*entry.section == section && entry.key == key)
    };
    if unit.suffix() != "service" || last("Service", "Type").is_none_or(|entry| entry.value != "oneshot") {
        return Err(schedule.error("requires a service with Type=oneshot in [Service]".into()));
    }
    let one_copy = "a scheduled job runs on one machine at a time";
    let retry = "use OnFailure=restart in [X-Muster] to retry a failed run";
    let unless = |section, key, allowed: &[&str], hint| {
        let is_refused =
            |entry: &&UnitFileEntry| !entry.value.is_empty() && !allowed.contains(&&*entry.value);
        last(section, key).filter(is_refused).map(|entry| (entry, hint))
    };
    let if_true = |section, key, hint| {
        let is_true =
            |entry: &&UnitFileEntry| unitfile::parse_bool(entry.value.trim_matches('"')) == Some(true);
        last(section, key).filter(is_true).map(|entry| (entry, hint))
    };
    let conflict = if_true("Service", "RemainAfterExit", "the run would never end")
        .or(if_true("X-Fleet", "Global", "use a .timer with Global=true to run a job on every machine"))
        .or(unless("X-Muster", "Replicas", &[], one_copy))
        .or(unless("Service", "Restart", &["no"], retry))
        .or(unless("X-Muster", "OnFailure", &["give-up", "restart"], retry))
        .or(unless("X-Muster", "OnHeartbeatLost", &[], "use TimeoutStartSec= to end a run that hangs"));
    match conflict {
        Some((entry, hint)) => Err(entry.error(format!("cannot be combined with Schedule=; {hint}"))),
        None => Ok(()),
    }
}

/// Parses a calendar expression. Its time zone is UTC unless it names one, so that all schedulers agree.
fn parse_calendar(text: &str) -> Result<CalendarSpec, ParseCalendarError> {
    CalendarSpec::parse(text, TimeZone::UTC, |name| TimeZone::get(name).ok())
}

/// A job's schedule and runs. Only the scheduler writes it, as part of the job's placement record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobState {
    /// The job's schedule and next due time; `None` while the job is stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ActiveJobSchedule>,
    /// Id of the last request for an immediate run that the scheduler has started. It is copied from `run_now` in the
    /// unit record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_now: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<CurrentRun>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeat: Option<PendingRerun>,
    /// The last finished runs, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<FinishedRun>,
}

impl JobState {
    pub fn next_due(&self) -> Option<RecordTime> {
        self.schedule.as_ref()?.next
    }
}

/// The schedule of a started job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveJobSchedule {
    /// The `Schedule=` values from which `next` was computed.
    pub calendars: Vec<String>,
    /// Time at which the next run is due; `None` if no calendar expression matches again. The value advances only when
    /// that run starts, so a missed run is started late and not skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<RecordTime>,
    /// Error message if the scheduler cannot compute the next due time, for example because a time zone is not
    /// installed on the scheduler's machine.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub problem: String,
}

impl ActiveJobSchedule {
    /// Creates a schedule from the expressions `calendars`. Its next run is due at their first match after `now`.
    pub fn after(calendars: &[String], now: Timestamp) -> Self {
        let parsed: Result<Vec<_>, _> = calendars.iter().map(|text| parse_calendar(text)).collect();
        let (next, problem) = match parsed {
            Ok(parsed) => (parsed.iter().filter_map(|calendar| calendar.next(now)).min(), String::new()),
            Err(error) => (None, format!("the scheduler's machine may lack the time zone: {error}")),
        };
        Self { calendars: calendars.to_vec(), next: next.map(RecordTime::new), problem }
    }
}

/// Why a job's run was started: its schedule, a user's request, or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunCause {
    /// The scheduled time that the run is for; the earliest one if several were missed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<RecordTime>,
    /// Id of the request, if a user asked for this run. It is copied from `run_now` in the unit record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_now: Option<u64>,
    /// Number of earlier attempts at this run that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<u32>,
}

/// A run of a scheduled job that is in progress. The run keeps the values that the unit record had at its start.
/// Replacing the unit file therefore neither stops nor repeats the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrentRun {
    #[serde(flatten)]
    pub start: RunStartInfo,
    /// Fencing token of the job's placement when the run started. A new placement interrupts the run.
    pub generation: u64,
    /// Generation of the unit record.
    #[serde(rename = "request")]
    pub unit_generation: u64,
    pub hash: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "stop_within")]
    pub stop_seconds: Option<u64>,
}

/// When, where and why a run started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStartInfo {
    /// Sequence number of this run of the job, starting at 1.
    pub number: u64,
    pub machine: MachineId,
    pub hostname: String,
    pub started: RecordTime,
    #[serde(flatten)]
    pub cause: RunCause,
}

/// A run that was interrupted or has failed, and will be started again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRerun {
    #[serde(flatten)]
    pub cause: RunCause,
    pub not_before: RecordTime,
    /// Generation of the unit record when the previous attempt ended. If a user stops the job at a later generation,
    /// the run is not attempted again.
    #[serde(rename = "request")]
    pub unit_generation: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedRun {
    #[serde(flatten)]
    pub start: RunStartInfo,
    /// Duration of the run. For an interrupted run, it includes the time until the scheduler noticed.
    pub seconds: u64,
    pub outcome: RunOutcome,
    /// Exit status of the main process, if it exited by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<i32>,
    /// Number of the signal that killed the main process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<i32>,
    /// Cause of the failure, if `exit` and `signal` do not explain it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// Last output lines, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunOutcome {
    Succeeded,
    Failed,
    /// A user stopped the job during the run.
    Stopped,
    /// The run has no result, for example because its machine was lost.
    Interrupted,
}

/// Returns for how long the run of a job or timer may hold up the next one before that is a problem.
pub fn max_run_delay_seconds(longest_success_seconds: u64) -> u64 {
    longest_success_seconds.saturating_mul(2).max(60 * 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(unit: &str, text: &str) -> Result<JobOptions, String> {
        JobOptions::parse(&unit.parse().unwrap(), &unitfile::parse(text).unwrap())
            .map_err(|error| error.to_string())
    }

    const JOB: &str = "[Service]\nType=oneshot\n[X-Muster]\nSchedule=daily\n";

    #[test]
    fn schedules_add_up_and_an_empty_one_resets_them() {
        assert_eq!(
            parse("a.service", &format!("{JOB}Schedule=Sat 12:00")).unwrap().schedule,
            ["daily", "Sat 12:00"]
        );
        assert!(parse("a.service", &format!("{JOB}Schedule=")).unwrap().is_none());
        assert!(parse("a.service", &JOB.repeat(MAX_SCHEDULES_PER_JOB)).is_ok());
        assert!(
            parse("a.service", &JOB.repeat(MAX_SCHEDULES_PER_JOB + 1)).unwrap_err().contains("at most 16")
        );
    }

    #[test]
    fn unit_that_cannot_run_on_a_schedule_is_refused() {
        for (more, expected) in [
            ("Schedule=nightly", "line 5: Schedule=nightly: expected a calendar"),
            ("Schedule=02:00 Europe/Nowhere", "expected a calendar"),
            ("[Service]\nType=simple", "Type=oneshot"),
            ("[Service]\nRemainAfterExit=yes", "never end"),
            ("[Service]\nRestart=on-failure", "OnFailure=restart"),
            ("OnFailure=move", "OnFailure=restart"),
            ("Replicas=2", "one machine at a time"),
            ("[X-Fleet]\nGlobal=true", ".timer"),
        ] {
            let error = parse("a.service", &format!("{JOB}{more}")).unwrap_err();
            assert!(error.contains(expected), "{more}: {error}");
        }
        assert!(parse("a.timer", JOB).is_err());
        let harmless =
            "OnFailure=restart\n[Service]\nRestart=no\nRemainAfterExit=no\n[X-Fleet]\nGlobal=false";
        assert!(parse("a.service", &format!("{JOB}{harmless}")).is_ok());
    }

    #[test]
    fn next_run_is_the_earliest_match_in_utc() {
        let armed = |calendars: &[&str]| {
            let calendars: Vec<String> = calendars.iter().map(|text| text.to_string()).collect();
            ActiveJobSchedule::after(&calendars, "2026-07-01T12:00:00Z".parse().unwrap())
        };
        assert_eq!(armed(&["daily", "18:30"]).next.unwrap().to_string(), "2026-07-01T18:30:00Z");
        assert_eq!(armed(&["2020-01-01"]).next, None);
        assert!(armed(&["02:00 Europe/Nowhere"]).problem.contains("time zone"));
    }
}
