//! The record in which each rebootd publishes its settings and its machine's need for a reboot.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::RecordTime;
use crate::bounded::bounded_records;
use crate::records::host::HostFindings;
use crate::time::calendar::CalendarSpec;
use crate::time::window::TimeWindow;

/// `/muster/reboot/GROUP/members/ID`: settings and state that a machine's rebootd publishes, used to forecast reboots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RebootdInfo {
    #[serde(deserialize_with = "crate::bounded::hostname")]
    pub hostname: String,
    /// Configured reboot strategy: `off`, `lock` or `reboot`.
    pub strategy: String,
    /// Times at which reboots are allowed; empty means always.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<RebootWindowRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<RebootSchedule>,
    /// Other programs on the machine that can reboot it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "rivals")]
    pub other_reboot_managers: Vec<String>,
    /// Number of seconds that the last reboot took, until the machine was healthy again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "took")]
    pub last_reboot_seconds: Option<u64>,
    /// Dates on which the machine must not reboot, as calendar expressions with an explicit time zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blackout_dates: Vec<String>,
    /// Value of rebootd's `keep_quorum` setting.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_quorum: bool,
    /// Whether `muster agent` was running on the machine when this record was published. A machine without an agent
    /// never registers, so it must not be considered down for being unregistered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_agent: bool,
    /// Reboot that the machine needs but that rebootd does not start, because `strategy` is `off` or it is for
    /// `preexisting_kernel`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "required")]
    pub required_reboot: Option<PendingManualReboot>,
    /// The newer kernel that was installed before any rebootd looked for one. It triggers no reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preexisting_kernel: Option<String>,
    /// `None` in a record that version 0.2 or earlier has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyStatus>,
    /// Why the machine cannot reboot with its configured method.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method_error: Option<String>,
    /// Whether the machine has a patch driver.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_patch: bool,
    /// Equals `can_patch`. Only release 0.4 reads it, and refuses `--security` without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_security_updates: bool,
    /// Whether the machine has a `notify_command`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_notify: bool,
    /// Other programs on the machine that install updates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_installers: Vec<String>,
    /// Paths of the hooks that do not run, because they are not executable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ignored_hooks: Vec<String>,
    #[serde(default, skip_serializing_if = "HostFindings::is_empty")]
    pub host: HostFindings,
}

bounded_records!(RebootdInfo);

/// How a machine deviates from its group's reboot policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyStatus {
    /// Keys of the policy that are also set locally.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overridden: Vec<String>,
    /// Why the machine cannot apply the policy. Its reboot window stays closed meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A reboot that a machine needs and that only an operator can start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingManualReboot {
    /// Time at which rebootd first noticed that the machine needs a reboot.
    pub since: RecordTime,
    /// Human-readable reason why the machine needs a reboot.
    pub reason: String,
}

/// Schedule of periodic reboots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootSchedule {
    /// A systemd calendar expression.
    pub calendar: String,
    pub time_zone: String,
    /// Time at which the reboot schedule was configured. Scheduled times before it do not cause a reboot.
    pub since: RecordTime,
}

impl RebootSchedule {
    pub fn new(calendar: &CalendarSpec, now: RecordTime) -> Self {
        Self { calendar: calendar.to_string(), time_zone: zone_name(calendar), since: now }
    }

    /// Returns the first occurrence after `after`.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        parse_calendar(&self.calendar, &self.time_zone)?.next(after.max(self.since.into()))
    }
}

/// Parses another machine's calendar expression. An unknown `time_zone` falls back to UTC.
fn parse_calendar(text: &str, time_zone: &str) -> Option<CalendarSpec> {
    let zone = TimeZone::get(time_zone).unwrap_or(TimeZone::UTC);
    CalendarSpec::parse(text, zone, |name| TimeZone::get(name).ok()).ok()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootWindowRecord {
    /// Times at which the reboot window opens, as a systemd calendar expression.
    pub start: String,
    /// Length in seconds.
    #[serde(rename = "length")]
    pub length_seconds: u64,
    pub time_zone: String,
}

impl RebootdInfo {
    /// Parses `blackout_dates`, skipping entries that this version or machine cannot read.
    pub fn blackouts(&self) -> Vec<CalendarSpec> {
        self.blackout_dates.iter().filter_map(|text| parse_calendar(text, "UTC")).collect()
    }

    /// Returns the reboot windows. Skips a window with unknown syntax, or with a time zone that this machine lacks.
    pub fn windows(&self) -> Vec<TimeWindow> {
        let window = |window: &RebootWindowRecord| {
            let start = parse_calendar(&window.start, &window.time_zone)?;
            Some(TimeWindow { start, length: Duration::from_secs(window.length_seconds) })
        };
        self.windows.iter().filter_map(window).collect()
    }
}

/// Returns the IANA name of the calendar's time zone, or `UTC` if it has none.
fn zone_name(calendar: &CalendarSpec) -> String {
    calendar.zone().iana_name().unwrap_or("UTC").into()
}

impl From<&TimeWindow> for RebootWindowRecord {
    fn from(window: &TimeWindow) -> Self {
        Self {
            start: window.start.to_string(),
            length_seconds: window.length.as_secs(),
            time_zone: zone_name(&window.start),
        }
    }
}
