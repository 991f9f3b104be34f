//! Units that start another unit: timers, path units, sockets and automounts.

use muster_base::ids::UnitName;

use super::UnitFileEntry;
use super::specifiers;
use crate::unitfile;

const MISSING_TARGET_ERROR_TEXT: &str = ", which it triggers, is not on the same machine";

/// Returns whether units of this type start another unit.
pub fn is_trigger_unit(unit: &UnitName) -> bool {
    matches!(unit.suffix(), "timer" | "path" | "socket" | "automount")
}

/// Returns the unit that the timer, path, socket or automount `unit` activates. Returns `None` for other unit types, or
/// if the unit file `text` names an invalid unit.
pub fn triggered_unit(unit: &UnitName, text: &str, host: &specifiers::HostSpecifiers) -> Option<UnitName> {
    let entries = unitfile::parse(text).ok()?;
    let values = |section: &'static str, key: &'static str| {
        entries.iter().filter(move |it| &*it.section == section && it.key == key && !it.value.is_empty())
    };
    // systemd uses the first Unit=, but the last Service=.
    let named = match unit.suffix() {
        "timer" => values("Timer", "Unit").next(),
        "path" => values("Path", "Unit").next(),
        "socket" => match super::socket::per_connection_template(unit, text).ok()? {
            Some(template) => return Some(template),
            None => values("Socket", "Service").next_back(),
        },
        "automount" => return format!("{}.mount", unit.stem()).parse().ok(),
        _ => return None,
    };
    match named {
        Some(entry) => specifiers::expand(&entry.value, unit, host).ok()?.parse().ok(),
        None => format!("{}.service", unit.stem()).parse().ok(),
    }
}

/// Returns the service that the timer `unit` starts. Returns `None` if `unit` is not a timer, if either unit is a
/// template, or if the service's name has a machine-specific `%` specifier.
pub fn timer_service(unit: &UnitName, entries: &[UnitFileEntry]) -> Option<UnitName> {
    if unit.suffix() != "timer" || unit.is_template() {
        return None;
    }
    let named = entries.iter().find(|it| &*it.section == "Timer" && it.key == "Unit" && !it.value.is_empty());
    let name =
        specifiers::expand(named.map_or("%N.service", |it| &it.value), unit, &Default::default()).ok()?;
    name.parse().ok().filter(|name: &UnitName| name.suffix() == "service" && !name.is_template())
}

/// Returns the file that systemd creates at the first start of a timer with `Persistent=true`.
pub fn timer_stamp_path(timer: &UnitName) -> String {
    format!("/var/lib/systemd/timers/stamp-{timer}")
}

/// Returns the time spans of a timer that has only `OnUnitActiveSec=` or `OnUnitInactiveSec=`. Those
/// count from a previous run of the service, so such a timer would never elapse by itself.
pub fn timer_intervals(text: &str) -> Vec<String> {
    const UNIT_RELATIVE_TIMER_KEYS: [&str; 2] = ["OnUnitActiveSec", "OnUnitInactiveSec"];
    const UNIT_INDEPENDENT_TIMER_KEYS: [&str; 4] = ["OnActiveSec", "OnBootSec", "OnStartupSec", "OnCalendar"];
    let entries = unitfile::parse(text).unwrap_or_default();
    let is_tick =
        |key: &str| UNIT_RELATIVE_TIMER_KEYS.contains(&key) || UNIT_INDEPENDENT_TIMER_KEYS.contains(&key);
    let ticks = entries.iter().rev().filter(|it| &*it.section == "Timer" && is_tick(&it.key));
    // An empty assignment to any of these settings resets them all.
    let ticks = Vec::from_iter(ticks.take_while(|tick| !tick.value.is_empty()));
    let has_only_intervals = ticks.iter().all(|tick| UNIT_RELATIVE_TIMER_KEYS.contains(&tick.key.as_str()));
    ticks.iter().filter(|_| has_only_intervals).map(|tick| tick.value.clone()).collect()
}

/// Returns the error message that an agent reports if `unit`, such as a timer, triggers a unit that is not on the same
/// machine.
pub fn missing_target_message(unit: &UnitName, target: &UnitName) -> String {
    if unit.suffix() == "timer" && target.suffix() == "service" {
        return format!(
            "{target}{MISSING_TARGET_ERROR_TEXT}; submit it, and if needed give it MachineOf={unit} in [X-Fleet]"
        );
    }
    format!(
        "{target}{MISSING_TARGET_ERROR_TEXT}; give it MachineOf={unit} in [X-Fleet] and run muster unit load {target}"
    )
}

/// Extracts the missing unit's name from an error message that [`missing_target_message`] built. Returns `None` for any
/// other message.
pub fn parse_missing_target(problem: &str) -> Option<UnitName> {
    problem.split_once(MISSING_TARGET_ERROR_TEXT)?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timer_without_a_first_tick_gets_one() {
        for (lines, expected) in [
            ("OnUnitActiveSec=1h 5min", Some("1h 5min")),
            ("OnBootSec=1\nOnCalendar=\nOnUnitInactiveSec=2", Some("2")),
            ("OnBootSec=1\nOnUnitActiveSec=2", None),
        ] {
            assert_eq!(timer_intervals(&format!("[Timer]\n{lines}")), expected.as_slice());
        }
    }

    #[test]
    fn the_target_follows_systemds_defaults_and_settings() {
        for (unit, text, expected) in [
            ("a.timer", "[Timer]\nOnActiveSec=1", Some("a.service")),
            ("a@1.timer", "[Timer]\nUnit=job@%i.service\nUnit=b.service", Some("job@1.service")),
            ("a.path", "[Path]\nUnit=b.target", Some("b.target")),
            ("a.socket", "[Socket]\nService=b.service\nService=c.service", Some("c.service")),
            ("a.socket", "[Socket]\nAccept=yes", Some("a@.service")),
            ("srv.automount", "[Automount]\nWhere=/srv", Some("srv.mount")),
            ("a.service", "[Timer]\nUnit=b.service", None),
        ] {
            let unit = unit.parse().unwrap();
            let found = triggered_unit(&unit, text, &Default::default());
            assert_eq!(found.as_ref().map(UnitName::as_str), expected, "{text}");
            let problem = found.as_ref().map(|target| missing_target_message(&unit, target));
            assert_eq!(parse_missing_target(&problem.unwrap_or_default()), found);
        }
    }
}
