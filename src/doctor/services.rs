//! Checks systemd and Muster's services on this machine.

use std::collections::BTreeMap;
use std::path::Path;

use muster_model::ActiveState;
use muster_setup::services::{NOTIFY_UNIT, STORE_UNIT, last_error_line};
use muster_store::StoreNodePhase;
use muster_systemd::systemctl::active_state;
use muster_systemd::systemctl::{read_properties, version};

use super::Finding;

const MIN_SYSTEMD_VERSION: u32 = 252;

/// Services to check. Each entry holds the name shown in the report, the unit name and the expected text of the unit
/// file.
const CHECKED_SERVICES: [(&str, &str, &str); 4] = [
    ("muster-store", "muster-store.service", include_str!("../../units/muster-store.service")),
    ("muster-agent", "muster-agent.service", include_str!("../../units/muster-agent.service")),
    ("muster-rebootd", "muster-rebootd.service", include_str!("../../units/muster-rebootd.service")),
    ("muster-notify", NOTIFY_UNIT, include_str!("../../units/muster-notify.service")),
];

/// Key under which `muster doctor` adds a service's last logged error to the map of that service's systemd properties.
/// systemd itself has no such property.
const LAST_LOGGED_ERROR_KEY: &str = "reason";

const QUERIED_PROPERTIES: [&str; 10] = [
    "LoadState",
    "ActiveState",
    "Result",
    "UnitFileState",
    "NeedDaemonReload",
    "FragmentPath",
    "DropInPaths",
    "MainPID",
    "NRestarts",
    "StatusText",
];

pub(super) async fn check_services() -> Vec<Finding> {
    let mut findings = Vec::new();
    match version().await {
        // The directory exists if systemd booted the machine (sd_booted(3)).
        None if Path::new("/run/systemd/system").exists() => {
            return vec![Finding::failed(
                "systemd",
                "does not respond; the machine may be overloaded",
                "wait until systemctl status responds, then repeat the command that failed",
            )];
        }
        None => {
            return vec![Finding::failed(
                "systemd",
                "is not running, so units cannot start on this machine",
                "boot the machine with systemd",
            )];
        }
        Some(number) if number < MIN_SYSTEMD_VERSION => findings.push(Finding::failed(
            "systemd",
            format!("version {number} is too old; Muster needs {MIN_SYSTEMD_VERSION} or later"),
            "upgrade the distribution",
        )),
        Some(number) => findings.push(Finding::ok("systemd", format!("version {number}"))),
    }
    let mut has_store = false;
    for (check, unit, text) in CHECKED_SERVICES {
        findings.extend(match read_properties(unit, &QUERIED_PROPERTIES).await {
            Some(mut unit_properties) => {
                has_store |= unit == STORE_UNIT && active_state(&unit_properties).is_running();
                // The store starts the sender, which therefore need not be enabled.
                if unit == NOTIFY_UNIT && (has_store || active_state(&unit_properties).is_running()) {
                    unit_properties.insert("UnitFileState".into(), "enabled".into());
                }
                if (is_starting(&unit_properties) || active_state(&unit_properties).is_failed())
                    && let Some(reason) = last_error_line(unit).await
                {
                    unit_properties.insert(LAST_LOGGED_ERROR_KEY.into(), reason);
                }
                check_unit(check, &unit_properties, text)
            }
            None => vec![Finding::unknown(check, "systemd does not respond")],
        });
    }
    findings
}

/// Whether a unit is activating, or is a store node that has not joined its cluster yet.
fn is_starting(properties: &BTreeMap<String, String>) -> bool {
    let has_property = |name: &str, value: &str| properties.get(name).is_some_and(|actual| actual == value);
    active_state(properties).is_starting()
        || active_state(properties).is_running()
            && has_property("StatusText", StoreNodePhase::Joining.systemd_status_line())
}

fn check_load_state(service: &'static str, load_state: &str) -> Option<Finding> {
    let (fault, fix) = match load_state {
        "not-found" => ("is not installed", "muster install".into()),
        "masked" => ("is masked, so nothing can start it", format!("systemctl unmask {service}")),
        "bad-setting" | "error" => (
            "cannot be loaded",
            format!(
                "correct the unit or its drop-ins (systemd-analyze verify {service}.service), then systemctl daemon-reload"
            ),
        ),
        _ => return None,
    };
    Some(Finding::failed(service, fault, fix))
}

/// Checks a systemd unit's state. Returns one finding per problem, or a single `ok` finding. `check` is the name shown
/// in the report, and `text` is the expected content of the unit file.
fn check_unit(check: &'static str, unit_properties: &BTreeMap<String, String>, text: &str) -> Vec<Finding> {
    let property = |name: &str| unit_properties.get(name).map_or("", String::as_str);
    let failed = |message: &str, fix: String| Finding::failed(check, message, fix);
    if let Some(fault) = check_load_state(check, property("LoadState")) {
        return vec![fault];
    }
    let mut findings = Vec::new();
    let (is_enabled, active) =
        (property("UnitFileState").starts_with("enabled"), active_state(unit_properties));
    match active {
        // `muster leave` can leave a unit disabled and failed.
        ActiveState::Failed if !is_enabled => return vec![Finding::ok(check, "not enabled on this machine")],
        ActiveState::Failed if !property(LAST_LOGGED_ERROR_KEY).is_empty() => {
            let fix = format!(
                "fix the error, then run `systemctl restart {check}` (details: `journalctl -u {check}`)"
            );
            findings.push(failed(&format!("has failed: {}", property(LAST_LOGGED_ERROR_KEY)), fix));
        }
        ActiveState::Failed => findings.push(failed(
            &format!("has failed ({})", property("Result")),
            format!("run `journalctl -u {check}` for the cause, then `systemctl restart {check}`"),
        )),
        // The service is in a restart loop.
        _ if is_starting(unit_properties)
            && !matches!(property("NRestarts"), "" | "0")
            && !property(LAST_LOGGED_ERROR_KEY).is_empty() =>
        {
            findings.push(failed(
                &format!("fails to start: {}", property(LAST_LOGGED_ERROR_KEY)),
                format!("fix the error (details: `journalctl -u {check}`)"),
            ));
        }
        ActiveState::Inactive if is_enabled => {
            findings.push(failed("is not running", format!("systemctl start {check}")))
        }
        _ if active.is_running() && !is_enabled => {
            findings.push(failed(
                "is running but not enabled, so it will not start at boot",
                format!("systemctl enable {check}"),
            ));
        }
        _ => {}
    }
    if property("NeedDaemonReload") == "yes" {
        findings.push(failed("unit file changed on disk", "systemctl daemon-reload".into()));
    }
    let file = property("FragmentPath");
    if file.starts_with("/etc/") || file.starts_with("/run/") {
        findings.push(failed(&format!("is overridden by {file}"), format!("systemctl revert {check}")));
    } else if std::fs::read_to_string(file).is_ok_and(|installed| installed != text) {
        findings.push(failed(
            &format!("unit file {file} does not match this version of Muster"),
            "reinstall this version's package, or run `muster install`".into(),
        ));
    }
    if runs_replaced_binary(property("MainPID")) {
        findings.push(failed("is still running a binary that was replaced on disk", restart_advice(check)));
    }
    if findings.is_empty() {
        let state = if active.is_inactive() { "not enabled on this machine" } else { active.as_str() };
        let changed = match property("DropInPaths") {
            "" => String::new(),
            files => format!(", with {files}"),
        };
        findings.push(Finding::ok(check, format!("{state}{changed}")));
    }
    findings
}

fn restart_advice(service: &str) -> String {
    match service {
        // Store nodes must restart one at a time.
            "muster-store" => {
                "run `muster member restart`, or wait for muster-store-restart.service, which restarts the members \
             one at a time".into()
            }
            _ => format!("systemctl restart {service}"),
}
}

/// Returns whether the process's executable was deleted or replaced (proc(5)).
fn runs_replaced_binary(pid: &str) -> bool {
    let program = std::fs::read_link(Path::new("/proc").join(pid).join("exe"));
    program.is_ok_and(|program| program.to_string_lossy().ends_with(" (deleted)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings_with(changes: &[(&str, &str)]) -> Vec<String> {
        let usual = [
            ("LoadState", "loaded"),
            ("ActiveState", "active"),
            ("UnitFileState", "enabled"),
            ("NeedDaemonReload", "no"),
        ];
        let unit_properties =
            usual.iter().chain(changes).map(|(name, value)| (name.to_string(), value.to_string())).collect();
        check_unit("muster-agent", &unit_properties, "text")
            .into_iter()
            .map(|finding| finding.message)
            .collect()
    }

    #[test]
    fn each_service_fault_is_reported() {
        assert_eq!(findings_with(&[]), ["active"]);
        assert_eq!(findings_with(&[("LoadState", "bad-setting")]), ["cannot be loaded"]);
        assert_eq!(findings_with(&[("LoadState", "not-found")]), ["is not installed"]);
        assert_eq!(
            findings_with(&[("ActiveState", "failed"), ("Result", "exit-code")]),
            ["has failed (exit-code)"]
        );
        assert_eq!(findings_with(&[("ActiveState", "inactive")]), ["is not running"]);
        assert_eq!(
            findings_with(&[("ActiveState", "inactive"), ("UnitFileState", "disabled")]),
            ["not enabled on this machine"]
        );
        assert_eq!(
            findings_with(&[("UnitFileState", "disabled")]),
            ["is running but not enabled, so it will not start at boot"]
        );
        let joining = [
            ("StatusText", StoreNodePhase::Joining.systemd_status_line()),
            ("NRestarts", "2"),
            (LAST_LOGGED_ERROR_KEY, "unknown member"),
        ];
        assert_eq!(findings_with(&joining), ["fails to start: unknown member"]);
        let both = findings_with(&[
            ("NeedDaemonReload", "yes"),
            ("FragmentPath", "/etc/systemd/system/muster-agent.service"),
        ]);
        assert_eq!(both.len(), 2, "{both:?}");
    }
}
