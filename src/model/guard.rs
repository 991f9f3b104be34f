//! Units that must never run twice: `[X-Muster] OnPartition=stop`.
//!
//! On the machine of such a unit runs a *guard*, a service that is active only while the store confirms a key of its own. systemd
//! stops the unit when the guard is no longer there, whatever has become of everybody else. How long that takes at most is known, and
//! so long other machines wait.
//!
//! Let `s` be when the last refresh was sent that was confirmed. The guard gives a sign of life at `s` + [`WATCHDOG`] at the latest,
//! systemd ends it [`WATCHDOG`] later, needs [`MARGIN`] at most to notice and to begin, and the unit ends within the time that its file
//! says. The key expires [`TTL`] after `s` at the earliest; from then on the engine waits for the rest.

use std::time::Duration;

use super::options::{self, Options};
use super::unit::Partition;
use super::unitfile::{self, Entry, UnitFileError};
use crate::ids::UnitName;

/// The service that guards.
pub const SERVICE: &str = "muster-guard.service";

/// How often the key is refreshed.
pub const REFRESH: Duration = Duration::from_secs(2);

/// How old the last confirmation may be: an outage of the store that is shorter than this by a refresh stops nothing. It is the
/// `WatchdogSec=` of the service as well.
pub const WATCHDOG: Duration = Duration::from_secs(10);

/// The TTL of the key.
pub const TTL: Duration = Duration::from_secs(20);

/// What systemd may need before it stops a unit whose guard has gone, in a `daemon-reload` for example; and the clocks' own pace.
pub const MARGIN: Duration = Duration::from_secs(5);

/// The time that a unit may take to stop, at most.
const LONGEST_STOP: Duration = Duration::from_secs(3600);

/// What a unit's text asks for on a machine that is cut off: the policy, and how many seconds the unit takes at most to stop, which
/// matters for [`Partition::Stop`] only.
///
/// # Errors
/// The text is no unit file, or asks for something that cannot be kept.
pub fn policy(unit: &UnitName, text: &str) -> Result<(Partition, Option<u64>), UnitFileError> {
    let entries = unitfile::parse(text)?;
    let asked =
        entries.iter().rfind(|entry| &*entry.section == options::MUSTER && entry.key == "OnPartition");
    let Some(asked) = asked else { return Ok((Partition::Keep, None)) };
    let refuse = Entry::error;
    match asked.value.as_str() {
        "keep" => return Ok((Partition::Keep, None)),
        "stop" => {}
        _ => return Err(refuse(asked, "expected keep or stop".into())),
    }
    if unit.suffix() != "service" {
        return Err(refuse(asked, "only services can be stopped for certain".into()));
    }
    if Options::read(unit, text)?.global {
        return Err(refuse(asked, "a unit with Global=true runs on every machine".into()));
    }
    let service = |key: &'static str| {
        entries.iter().filter(move |entry| &*entry.section == "Service" && entry.key == key)
    };
    // systemd ignores an invalid value, so the previous assignment stays in effect.
    let is_valid = |entry: &&Entry| match entry.key.as_str() {
        "KillMode" => ["", "control-group", "mixed", "process", "none"].contains(&entry.value.as_str()),
        "SendSIGKILL" => unitfile::boolean(&entry.value).is_some(),
        _ => !entry.value.is_empty(),
    };
    let is_endless = |entry: &&Entry| match (entry.key.as_str(), entry.value.as_str()) {
        ("KillMode", mode) => matches!(mode, "none" | "process"),
        ("SendSIGKILL", sends) => unitfile::boolean(sends) == Some(false),
        (_, signal) => !matches!(signal, "KILL" | "SIGKILL" | "9"),
    };
    for key in ["KillMode", "SendSIGKILL", "FinalKillSignal"] {
        if let Some(entry) = service(key).rfind(is_valid).filter(is_endless) {
            return Err(refuse(
                entry,
                "with OnPartition=stop, something of the unit could go on for ever".into(),
            ));
        }
    }
    let mut limits = entries.iter().filter(|entry| {
        &*entry.section == "Service" && matches!(entry.key.as_str(), "TimeoutStopSec" | "TimeoutSec")
    });
    let Some(limit) = limits.next_back() else {
        let problem =
            "needs a TimeoutStopSec= in [Service]: other machines wait as long as the unit may take to stop";
        return Err(refuse(asked, problem.into()));
    };
    let span = seconds(&limit.value).filter(|span| !span.is_zero() && *span <= LONGEST_STOP);
    let Some(span) = span else {
        let problem =
            format!("with OnPartition=stop, expected a time of at most {} s", LONGEST_STOP.as_secs());
        return Err(refuse(limit, problem));
    };
    let whole = span.checked_mul(phases(&entries)).unwrap_or(Duration::MAX);
    Ok((Partition::Stop, Some(whole.as_secs() + u64::from(whole.subsec_nanos() > 0))))
}

/// How many times a service may take its whole limit to stop (systemd.service(5)): for every `ExecStop=`, SIGTERM, SIGKILL, every
/// `ExecStopPost=`, and the last two once more for what those have left.
fn phases(entries: &[Entry]) -> u32 {
    let is_command = |entry: &&Entry| {
        &*entry.section == "Service"
            && matches!(entry.key.as_str(), "ExecStop" | "ExecStopPost")
            && !entry.value.is_empty()
    };
    // Several in one line have a semicolon between them, as a word of its own.
    let count = |entry: &Entry| 1 + entry.value.split_whitespace().filter(|word| *word == ";").count();
    let commands: usize = entries.iter().filter(is_command).map(count).sum();
    u32::try_from(commands + 4).unwrap_or(u32::MAX)
}

/// A length of time as in systemd.time(7): a number is seconds.
pub(super) fn seconds(text: &str) -> Option<Duration> {
    match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(service: &str) -> Result<(Partition, Option<u64>), UnitFileError> {
        let text = format!("[Service]\nExecStart=/x\n{service}\n[X-Muster]\nOnPartition=stop");
        policy(&"a.service".parse().unwrap(), &text)
    }

    #[test]
    fn a_unit_stops_within_all_of_its_phases() {
        assert_eq!(of("TimeoutStopSec=5").unwrap(), (Partition::Stop, Some(20)));
        assert_eq!(
            of("ExecStop=/a\nExecStop=/b\nExecStopPost=/c\nTimeoutSec=1min 30s").unwrap().1,
            Some(630)
        );
        assert_eq!(of("TimeoutStopSec=1\nPrivateNetwork=off").unwrap().1, Some(4));
        assert_eq!(of("TimeoutStopSec=0.3").unwrap().1, Some(2));
        assert_eq!(of("TimeoutStopSec=1\nExecStop=/a 1 ; /b 2 ; /c").unwrap().1, Some(7));
    }

    #[test]
    fn what_could_go_on_for_ever_is_refused() {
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
            assert!(of(bad).is_err(), "{bad:?} was taken");
        }
        let text = "[Timer]\n[X-Muster]\nOnPartition=stop";
        assert!(policy(&"a.timer".parse().unwrap(), text).is_err());
        assert!(policy(&"a.service".parse().unwrap(), "[X-Muster]\nOnPartition=maybe").is_err());
    }

    #[test]
    fn without_a_word_a_unit_goes_on() {
        for text in ["[Service]", "[X-Muster]\nOnPartition=keep"] {
            assert_eq!(policy(&"a.service".parse().unwrap(), text).unwrap(), (Partition::Keep, None));
        }
    }

    #[test]
    fn the_key_outlives_the_guard() {
        assert!(TTL >= 2 * WATCHDOG && WATCHDOG > 2 * REFRESH);
    }
}
