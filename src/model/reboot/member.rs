//! The record in which each rebootd publishes its settings and its machine's need for a reboot.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::model::Moment;
use crate::model::calendar::Calendar;
use crate::model::window::Window;

/// `/muster/reboot/GROUP/members/ID`: what a machine's coordinator says of itself, for those who look ahead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The machine's host name.
    pub hostname: String,
    /// Whether it reboots without being asked by a person: `off`, `lock` or `reboot`.
    pub strategy: String,
    /// When it may reboot; always if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<MemberWindow>,
    /// When it reboots whatever else is so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// What else on the machine reboots it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rivals: Vec<String>,
    /// How many seconds its last reboot took, until it was well again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took: Option<u64>,
    /// Dates without reboots: calendar expressions that end in their time zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blackout_dates: Vec<String>,
    /// The setting `keep_quorum`; false in records of older versions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_quorum: bool,
    /// Set while a trigger asks for a reboot that `strategy = "off"` does not start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub required: Option<RequiredReboot>,
}

/// A reboot that a machine needs and that only an operator can start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequiredReboot {
    /// When rebootd first saw the trigger.
    pub since: Moment,
    /// Description of the trigger.
    pub reason: String,
}

/// When a machine reboots whatever else is so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// A calendar expression of systemd's.
    pub calendar: String,
    /// Whose clocks count.
    pub time_zone: String,
    /// Since when that is set: what was due before does not count.
    pub since: Moment,
}

impl Schedule {
    /// One that is set now.
    pub fn new(calendar: &Calendar, now: Moment) -> Self {
        Self { calendar: calendar.to_string(), time_zone: zone_name(calendar), since: now }
    }

    /// The first time after `after` at which it is due.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        calendar(&self.calendar, &self.time_zone)?.next(after.max(self.since.into()))
    }
}

/// A calendar expression as another machine has read it; `None` if it is not understood here.
fn calendar(text: &str, time_zone: &str) -> Option<Calendar> {
    let zone = TimeZone::get(time_zone).unwrap_or(TimeZone::UTC);
    Calendar::parse(text, zone, |name| TimeZone::get(name).ok()).ok()
}

/// One of its windows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberWindow {
    /// When it opens: a calendar expression of systemd's.
    pub start: String,
    /// For how many seconds.
    pub length: u64,
    /// Whose clocks count.
    pub time_zone: String,
}

impl Member {
    /// Parses `blackout_dates`, skipping entries that this version or machine cannot read.
    pub fn blackouts(&self) -> Vec<Calendar> {
        self.blackout_dates.iter().filter_map(|text| calendar(text, "UTC")).collect()
    }

    /// Its windows, as far as they are understood here.
    pub fn windows(&self) -> Vec<Window> {
        let window = |window: &MemberWindow| {
            let start = calendar(&window.start, &window.time_zone)?;
            Some(Window { start, length: Duration::from_secs(window.length) })
        };
        self.windows.iter().filter_map(window).collect()
    }
}

/// A time zone's name, as far as it has one.
fn zone_name(calendar: &Calendar) -> String {
    calendar.zone().iana_name().unwrap_or("UTC").into()
}

impl From<&Window> for MemberWindow {
    fn from(window: &Window) -> Self {
        Self {
            start: window.start.to_string(),
            length: window.length.as_secs(),
            time_zone: zone_name(&window.start),
        }
    }
}
