//! Detects name conflicts between cluster units and host units. The cluster unit is refused, so that no host unit is
//! shadowed, changed or stopped.

use muster_base::ids::UnitName;
use muster_model::unitfile::reserved_units::reserved_name_reason;
use muster_systemd::UnitLookupResult;

/// Returns an error message if a local, non-cluster unit already has the name `unit`.
///
/// `files` lists the local unit files that have this name or its template's name. `agent_paths` lists the paths at which
/// the agent itself installs the unit; these do not count as a conflict.
///
/// The message suggests a daemon-reload, because the agent repeats this check after each reload.
pub(crate) fn describe_name_conflict(
    unit: &UnitName,
    origin: &UnitLookupResult,
    files: &[String],
    agent_paths: &[String],
) -> Option<String> {
    if let Some(reason) = reserved_name_reason(unit) {
        return Some(format!("{unit} is refused: {reason}"));
    }
    let reason = if let Some(file) = files.first() {
        format!("it conflicts with the local file {file}")
    } else if origin.id != unit.as_str() {
        format!("the name is an alias of {} on this machine", origin.id)
    } else if agent_paths.contains(&origin.fragment_path) {
        return None;
    } else if unit.suffix() == "slice" && origin.fragment_path.is_empty() && origin.active.is_inactive() {
        // systemd creates any slice on demand.
        return None;
    } else if origin.load == "loaded" {
        let from = if origin.fragment_path.is_empty() { "no unit file" } else { &origin.fragment_path };
        format!("a local unit with the same name is loaded ({from})")
    } else if origin.load == "masked" {
        "that name is masked on this machine".into()
    } else if !origin.active.is_stopped() {
        format!("a local unit with the same name is {}", origin.active)
    } else {
        return None;
    };
    Some(format!(
        "{unit} is refused: {reason}; destroy the cluster unit, or free the name and run `systemctl daemon-reload` on \
         the machine"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(id: &str, load: &str, fragment: &str, active: &str) -> UnitLookupResult {
        UnitLookupResult {
            id: id.into(),
            load: load.into(),
            fragment_path: fragment.into(),
            active: active.into(),
        }
    }

    fn conflict_for(name: &str, origin: &UnitLookupResult, files: &[&str]) -> Option<String> {
        let files: Vec<String> = files.iter().map(ToString::to_string).collect();
        describe_name_conflict(
            &name.parse().unwrap(),
            origin,
            &files,
            &["/run/systemd/system/a.service".into()],
        )
    }

    #[test]
    fn unused_name_has_no_conflict() {
        assert_eq!(conflict_for("a.service", &origin("a.service", "not-found", "", "inactive"), &[]), None);
        // State left by a removed unit.
        assert_eq!(conflict_for("a.service", &origin("a.service", "not-found", "", "failed"), &[]), None);
    }

    #[test]
    fn conflict_names_the_origin_of_the_host_unit() {
        let unknown = origin("a.service", "not-found", "", "inactive");
        for (origin, files, reason) in [
            (&unknown, &["/usr/lib/systemd/system/a.service"][..], "/usr/lib/systemd/system/a.service"),
            (&origin("b.service", "loaded", "/x/b.service", "active"), &[], "an alias of b.service"),
            (&origin("a.service", "loaded", "", "active"), &[], "no unit file"),
            (&origin("a.service", "loaded", "/run/systemd/transient/a.service", "active"), &[], "transient"),
            (&origin("a.service", "masked", "", "inactive"), &[], "masked"),
            (&origin("a.service", "not-found", "", "active"), &[], "the same name is active"),
        ] {
            let message = conflict_for("a.service", origin, files).unwrap();
            assert!(message.starts_with("a.service is refused: ") && message.contains(reason), "{message}");
            assert!(
                message.ends_with("; destroy the cluster unit, or free the name and run `systemctl daemon-reload` on the machine"),
                "{message}"
            );
        }
    }

    #[test]
    fn managed_unit_conflicts_only_if_a_host_file_exists() {
        let agent_paths = origin("a.service", "loaded", "/run/systemd/system/a.service", "active");
        assert_eq!(conflict_for("a.service", &agent_paths, &[]), None);
        assert!(conflict_for("a.service", &agent_paths, &["/etc/systemd/system/a.service"]).is_some());
    }

    #[test]
    fn reserved_name_always_conflicts() {
        let origin = origin("dbus.service", "not-found", "", "inactive");
        assert!(conflict_for("dbus.service", &origin, &[]).unwrap().contains("an essential system unit"));
    }
}
