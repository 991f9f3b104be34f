//! Reboot metrics in the Prometheus text format.

use jiff::Timestamp;
use prometheus::{IntGauge, Opts, Registry, TextEncoder};

use muster_base::ids::MachineId;

use super::overview::RebootGroupStatus;

/// Renders the Prometheus metrics of a reboot group and of the local machine.
pub fn render(
    overview: &RebootGroupStatus,
    local_id: &MachineId,
    is_window_open: bool,
    now: Timestamp,
) -> prometheus::Result<String> {
    let registry = Registry::new();
    let add_gauge = |name: &str, help: &str, value: i64| {
        let options = Opts::new(format!("muster_reboot_{name}"), help);
        let gauge = IntGauge::with_opts(options.const_label("group", overview.group.as_str()))?;
        gauge.set(value);
        registry.register(Box::new(gauge))
    };
    let local_status = overview.machines.iter().find(|status| status.machine == *local_id);
    let pending = local_status.filter(|status| status.is_pending());
    let required = overview.required_reboots.get(local_id);
    let first_seen = pending.and_then(|status| status.since).or(required.map(|required| required.since));
    let since = first_seen.map_or(0, |since| Timestamp::from(since).as_second());
    let waited_seconds = first_seen.map_or(0, |since| since.age_seconds(now));
    let count = |predicate: fn(&super::overview::MachineRebootStatus) -> bool| {
        i64::try_from(overview.machines.iter().filter(|status| predicate(status)).count()).unwrap_or(i64::MAX)
    };
    add_gauge(
        "lock_slots",
        "Maximum number of machines in the group that may reboot at once.",
        overview.max,
    )?;
    add_gauge(
        "lock_holders",
        "Number of machines that hold the reboot lock.",
        count(|status| status.holds_lock),
    )?;
    add_gauge(
        "lock_waiting",
        "Number of machines with a pending reboot that do not hold the lock.",
        count(|status| !status.holds_lock && status.is_pending()),
    )?;
    add_gauge(
        "stopped",
        "Number of unhealthy machines that block the rollout.",
        count(|status| status.stuck),
    )?;
    add_gauge(
        "paused",
        "Whether the group's reboots are paused.",
        i64::from(overview.pause_reason.is_some()),
    )?;
    add_gauge(
        "required",
        "Whether this machine needs a reboot.",
        i64::from(pending.is_some() || required.is_some()),
    )?;
    add_gauge(
        "required_since_seconds",
        "Unix time since which this machine has needed a reboot; 0 if it needs none.",
        since,
    )?;
    add_gauge(
        "required_for_seconds",
        "Seconds for which this machine has needed a reboot; 0 if it needs none.",
        i64::try_from(waited_seconds).unwrap_or(i64::MAX),
    )?;
    add_gauge("window_open", "Whether this machine's reboot window is open.", i64::from(is_window_open))?;
    TextEncoder::new().encode_to_string(&registry.gather())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_machine_is_exported_with_its_group() {
        let local_id: MachineId = "m1".parse().unwrap();
        let status = serde_json::json!({
            "machine": "m1", "present": true, "holds": false, "phase": "waiting-for-lock", "since": "2026-01-31T12:00:00Z",
            "reason": "r", "waits_for": null, "stuck": false,
        });
        let overview = RebootGroupStatus {
            group: "a\"b".into(),
            free_slots: 1,
            max: 2,
            machines: vec![serde_json::from_value(status).unwrap()],
            ..RebootGroupStatus::default()
        };
        let text = render(&overview, &local_id, true, "2026-01-31T12:01:00Z".parse().unwrap()).unwrap();
        muster_base::manual::assert_metrics_table("Reboots", &text);
        for status in [
            "lock_slots{group=\"a\\\"b\"} 2",
            "lock_waiting{group=\"a\\\"b\"} 1",
            "required_for_seconds{group=\"a\\\"b\"} 60",
        ] {
            assert!(text.contains(&format!("\nmuster_reboot_{status}\n")), "{text}");
        }
    }
}
