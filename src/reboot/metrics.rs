//! Reboot metrics in the Prometheus text format.

use jiff::Timestamp;

use super::overview::RebootGroupStatus;
use crate::ids::MachineId;
use crate::serve::{MetricKind, MetricsText};

/// Renders the metrics of a group and of the machine `me`. `open` is whether its reboot window is open.
pub fn render(overview: &RebootGroupStatus, me: &MachineId, open: bool, now: Timestamp) -> String {
    let mut figures = MetricsText::default();
    let mut say = |name: &str, help: &str, value: i64| {
        let name = format!("muster_reboot_{name}");
        figures.add(MetricKind::Gauge, &name, help, "group", [(overview.group.as_str(), value)]);
    };
    let own = overview.machines.iter().find(|line| line.machine == *me);
    let wanted = own.filter(|line| line.is_pending());
    let required = overview.required.get(me);
    let first_seen = wanted.and_then(|line| line.since).or(required.map(|required| required.since));
    let since = first_seen.map_or(0, |since| Timestamp::from(since).as_second());
    let waits = first_seen.map_or(0, |since| since.seconds_until(now));
    let count = |which: fn(&super::overview::MachineRebootStatus) -> bool| {
        i64::try_from(overview.machines.iter().filter(|line| which(line)).count()).unwrap_or(i64::MAX)
    };
    say("lock_slots", "How many machines of the group may be away.", overview.max);
    say("lock_holders", "How many hold the lock.", count(|line| line.holds));
    say(
        "lock_waiting",
        "How many are on their way without it.",
        count(|line| !line.holds && line.is_pending()),
    );
    say("stopped", "Machines that have not become well, which stop the roll-out.", count(|line| line.stuck));
    say("paused", "Whether the group's reboots are paused.", i64::from(overview.paused.is_some()));
    say(
        "required",
        "Whether this machine needs a reboot.",
        i64::from(wanted.is_some() || required.is_some()),
    );
    say("required_since_seconds", "Since when, in seconds since 1970; 0 if it is not.", since);
    say("required_for_seconds", "For how long that is so.", i64::try_from(waits).unwrap_or(i64::MAX));
    say("window_open", "Whether this machine may reboot at this time.", i64::from(open));
    figures.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_waits_is_told_of_with_its_group() {
        let me: MachineId = "m1".parse().unwrap();
        let line = serde_json::json!({
            "machine": "m1", "present": true, "holds": false, "phase": "waiting-for-lock", "since": "2026-01-31T12:00:00Z",
            "reason": "r", "waits_for": null, "stuck": false,
        });
        let overview = RebootGroupStatus {
            group: "a\"b".into(),
            available: 1,
            max: 2,
            machines: vec![serde_json::from_value(line).unwrap()],
            ..RebootGroupStatus::default()
        };
        let text = render(&overview, &me, true, "2026-01-31T12:01:00Z".parse().unwrap());
        for line in [
            "lock_slots{group=\"a\\\"b\"} 2",
            "lock_waiting{group=\"a\\\"b\"} 1",
            "required_for_seconds{group=\"a\\\"b\"} 60",
        ] {
            assert!(text.contains(&format!("\nmuster_reboot_{line}\n")), "{text}");
        }
    }
}
