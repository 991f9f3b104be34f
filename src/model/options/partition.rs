//! Timing and validation for units that must never run on two machines at once (`[X-Muster] OnPartition=stop`).
//!
//! A machine with such a unit runs a *lease guard*: a service that stays active only while it can refresh a lease key in
//! the store. When the guard exits, systemd itself stops the unit. The stop takes a bounded time, counted from when the
//! last successful refresh was sent:
//!
//! 1. The guard pings systemd's watchdog for at most [`WATCHDOG_TIMEOUT`].
//! 2. systemd kills the guard after one more [`WATCHDOG_TIMEOUT`].
//! 3. systemd begins to stop the unit within [`STOP_GRACE_PERIOD`].
//! 4. The unit stops within the timeouts in its unit file.
//!
//! The lease key lasts at least [`LEASE_TTL`] from the same refresh. After the key expires, the scheduler waits for the
//! rest of this time before it starts the unit elsewhere.

use std::time::Duration;

use muster_base::ids::UnitName;

use super::UnitOptions;
use crate::options;
use crate::records::job;
use crate::records::unit::PartitionPolicy;
use crate::unitfile::quadlet;
use crate::unitfile::{self, UnitFileEntry, UnitFileError};

pub const LEASE_GUARD_SERVICE: &str = "muster-guard.service";

pub const LEASE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Time without a successful lease refresh after which `muster-guard.service` exits. systemd then stops all
/// `OnPartition=stop` units. This is also the service's `WatchdogSec=`.
///
/// The units survive a store outage that is shorter than this timeout minus [`LEASE_REFRESH_INTERVAL`].
pub const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(10);

pub const LEASE_TTL: Duration = Duration::from_secs(20);

/// Extra time that an `OnPartition=stop` unit is given to stop after its machine has lost its lease. It covers clock
/// drift and delays in systemd, such as a daemon-reload.
pub const STOP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Largest accepted `TimeoutStopSec=`.
const MAX_STOP_TIMEOUT: Duration = Duration::from_secs(3600);

/// Stop deadline of a scheduled job without `TimeoutStopSec=`. `muster-guard-end.service` enforces it.
const DEFAULT_JOB_STOP_SECONDS: u64 = 30;

/// Parses `OnPartition=`, which defaults to `stop` for scheduled jobs and to `keep` otherwise. For `stop`, also returns
/// the maximum number of seconds that the unit takes to stop.
///
/// # Errors
/// The file is invalid, or the unit cannot be guaranteed to stop in bounded time.
pub fn parse_policy(unit: &UnitName, text: &str) -> Result<(PartitionPolicy, Option<u64>), UnitFileError> {
    let entries = unitfile::parse(text)?;
    let policy_entry = entries
        .iter()
        .rfind(|entry| &*entry.section == options::MUSTER_SECTION && entry.key == "OnPartition");
    let schedule = job::schedule_entries(&entries).first().copied();
    let Some(policy_entry) = policy_entry.or(schedule) else { return Ok((PartitionPolicy::Keep, None)) };
    let value_error = UnitFileEntry::error;
    match policy_entry.value.as_str() {
        "keep" => return Ok((PartitionPolicy::Keep, None)),
        "stop" => {}
        _ if Some(policy_entry) == schedule => {}
        _ => return Err(value_error(policy_entry, "expected keep or stop".into())),
    }
    if unit.suffix() != "service" {
        return Err(value_error(
            policy_entry,
            "supported only for services; other unit types cannot be guaranteed to stop".into(),
        ));
    }
    if UnitOptions::parse(unit, text)?.global {
        return Err(value_error(
            policy_entry,
            "cannot be combined with Global=true, which runs the unit on every machine".into(),
        ));
    }
    let service = |key: &'static str| {
        entries.iter().filter(move |entry| &*entry.section == "Service" && entry.key == key)
    };
    // systemd ignores an invalid value, so the previous assignment stays in effect.
    let is_valid = |entry: &&UnitFileEntry| match entry.key.as_str() {
        "KillMode" => ["", "control-group", "mixed", "process", "none"].contains(&entry.value.as_str()),
        "SendSIGKILL" => unitfile::parse_bool(&entry.value).is_some(),
        _ => !entry.value.is_empty(),
    };
    let may_leave_processes = |entry: &&UnitFileEntry| match (entry.key.as_str(), entry.value.as_str()) {
        ("KillMode", mode) => matches!(mode, "none" | "process"),
        ("SendSIGKILL", sends) => unitfile::parse_bool(sends) == Some(false),
        (_, signal) => !matches!(signal, "KILL" | "SIGKILL" | "9"),
    };
    for key in ["KillMode", "SendSIGKILL", "FinalKillSignal"] {
        if let Some(entry) = service(key).rfind(is_valid).filter(may_leave_processes) {
            let default = if schedule.is_some() { " (the default with Schedule=)" } else { "" };
            let reason = "because processes could keep running after the unit stops";
            return Err(value_error(entry, format!("not allowed with OnPartition=stop{default}, {reason}")));
        }
    }
    let mut limits = entries.iter().filter(|entry| {
        &*entry.section == "Service" && matches!(entry.key.as_str(), "TimeoutStopSec" | "TimeoutSec")
    });
    let Some(limit) = limits.next_back() else {
        if schedule.is_some() {
            return Ok((PartitionPolicy::Stop, Some(DEFAULT_JOB_STOP_SECONDS)));
        }
        let problem = "requires TimeoutStopSec= in [Service], which determines how long other machines wait for the unit to stop";
        return Err(value_error(policy_entry, problem.into()));
    };
    let span =
        unitfile::parse_time_span(&limit.value).filter(|span| !span.is_zero() && *span <= MAX_STOP_TIMEOUT);
    let Some(span) = span else {
        let problem =
            format!("OnPartition=stop requires a nonzero timeout of at most {}s", MAX_STOP_TIMEOUT.as_secs());
        return Err(value_error(limit, problem));
    };
    let total = span.checked_mul(stop_phase_count(&entries)).unwrap_or(Duration::MAX);
    Ok((PartitionPolicy::Stop, Some(total.as_secs() + u64::from(total.subsec_nanos() > 0))))
}

/// Returns the number of phases in stopping the service. Each phase can take up to `TimeoutStopSec=`
/// (systemd.service(5)). Every `ExecStop=` or `ExecStopPost=` command is one phase. Four more phases are the waits for
/// SIGTERM and SIGKILL, which systemd sends after `ExecStop=` and again after `ExecStopPost=`.
fn stop_phase_count(entries: &[UnitFileEntry]) -> u32 {
    let is_command = |entry: &&UnitFileEntry| {
        &*entry.section == "Service"
            && matches!(entry.key.as_str(), "ExecStop" | "ExecStopPost")
            && !entry.value.is_empty()
    };
    // A standalone semicolon separates commands on one line.
    let count =
        |entry: &UnitFileEntry| 1 + entry.value.split_whitespace().filter(|word| *word == ";").count();
    let commands: usize = entries.iter().filter(is_command).map(count).sum();
    let generated = if quadlet::is_quadlet(entries) { quadlet::GENERATED_STOP_COMMAND_COUNT } else { 0 };
    u32::try_from(commands + generated + 4).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy_for(service: &str) -> Result<(PartitionPolicy, Option<u64>), UnitFileError> {
        let text = format!("[Service]\nExecStart=/x\n{service}\n[X-Muster]\nOnPartition=stop");
        parse_policy(&"a.service".parse().unwrap(), &text)
    }

    #[test]
    fn stop_deadline_covers_all_stop_phases() {
        assert_eq!(policy_for("TimeoutStopSec=5").unwrap(), (PartitionPolicy::Stop, Some(20)));
        assert_eq!(
            policy_for("ExecStop=/a\nExecStop=/b\nExecStopPost=/c\nTimeoutSec=1min 30s").unwrap().1,
            Some(630)
        );
        assert_eq!(policy_for("TimeoutStopSec=1\nPrivateNetwork=off").unwrap().1, Some(4));
        assert_eq!(policy_for("TimeoutStopSec=0.3").unwrap().1, Some(2));
        assert_eq!(policy_for("TimeoutStopSec=1\nExecStop=/a 1 ; /b 2 ; /c").unwrap().1, Some(7));
        assert_eq!(policy_for("TimeoutStopSec=1\n[Container]\nImage=a").unwrap().1, Some(6));
    }

    #[test]
    fn unit_without_a_bounded_stop_is_rejected() {
        for bad in [
            "",
            "TimeoutStopSec=infinity",
            "TimeoutStopSec=0",
            "TimeoutStopSec=2h",
            "TimeoutStopSec=5\nKillMode=none",
            "TimeoutStopSec=5\nKillMode=process",
            "TimeoutStopSec=5\nSendSIGKILL=no",
            "TimeoutStopSec=5\nFinalKillSignal=SIGCONT",
            "TimeoutStopSec=5\nSendSIGKILL=Off\nSendSIGKILL=yse",
            "TimeoutStopSec=5\nKillMode=none\nKillMode=Mixed",
            "TimeoutStopSec=5\n[X-Fleet]\nGlobal=true",
        ] {
            assert!(policy_for(bad).is_err(), "{bad:?} was accepted");
        }
        let text = "[Timer]\n[X-Muster]\nOnPartition=stop";
        assert!(parse_policy(&"a.timer".parse().unwrap(), text).is_err());
        assert!(parse_policy(&"a.service".parse().unwrap(), "[X-Muster]\nOnPartition=maybe").is_err());
    }

    #[test]
    fn policy_defaults_to_keep() {
        for text in ["[Service]", "[X-Muster]\nOnPartition=keep"] {
            assert_eq!(
                parse_policy(&"a.service".parse().unwrap(), text).unwrap(),
                (PartitionPolicy::Keep, None)
            );
        }
    }

    #[test]
    fn scheduled_job_defaults_to_stop() {
        let policy = |more: &str| {
            let text = format!("[X-Muster]\nSchedule=daily\n{more}\n[Service]\nType=oneshot");
            parse_policy(&"a.service".parse().unwrap(), &text).unwrap()
        };
        assert_eq!(policy(""), (PartitionPolicy::Stop, Some(DEFAULT_JOB_STOP_SECONDS)));
        assert_eq!(policy("[Service]\nTimeoutStopSec=2"), (PartitionPolicy::Stop, Some(8)));
        assert_eq!(policy("OnPartition=keep"), (PartitionPolicy::Keep, None));
    }

    #[test]
    fn lease_ttl_exceeds_the_watchdog_timeout() {
        assert!(LEASE_TTL >= 2 * WATCHDOG_TIMEOUT && WATCHDOG_TIMEOUT > 2 * LEASE_REFRESH_INTERVAL);
    }
}
