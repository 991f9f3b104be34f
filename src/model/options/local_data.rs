//! Finds the settings by which a unit keeps data on its machine.

use std::collections::BTreeMap;

use crate::unitfile::{self, UnitFileEntry};

/// Paths whose content does not outlive a boot, or belongs to the machine rather than to a unit.
const TRANSIENT_PATHS: [&str; 10] =
    ["/dev", "/proc", "/run", "/sys", "/tmp", "/var/run", "/etc/localtime", "/etc/timezone", "%t", "%d"];

/// Returns the first assignment that gives the unit a writable volume or a state directory, such as `StateDirectory=db`.
pub fn local_data_setting(text: &str) -> Option<String> {
    let entries = unitfile::parse(text).ok()?;
    // An empty assignment resets its list.
    let resets: BTreeMap<_, _> =
        entries.iter().filter(|it| it.value.is_empty()).map(|it| (&it.key, it.line)).collect();
    let entry = entries.iter().find(|it| keeps_data(it) && resets.get(&it.key) < Some(&it.line))?;
    Some(format!("{}={}", entry.key, entry.value))
}

fn keeps_data(entry: &UnitFileEntry) -> bool {
    let is_read_only = |option: &str| matches!(option, "ro" | "readonly" | "ro=true" | "readonly=true" | "O");
    let is_persistent = |source: &str| {
        let is_below =
            |path: &&str| source.strip_prefix(path).is_some_and(|it| it.is_empty() || it.starts_with('/'));
        !TRANSIENT_PATHS.iter().any(is_below)
    };
    match (&*entry.section, entry.key.as_str()) {
        ("Service", "StateDirectory") => !entry.value.is_empty(),
        // A volume without a source is removed with its container.
        ("Container" | "Pod", "Volume") => entry
            .value
            .split_once(':')
            .is_some_and(|(source, rest)| is_persistent(source) && !rest.split([':', ',']).any(is_read_only)),
        ("Container", "Mount") => {
            let options = || entry.value.split(',');
            let mut sources =
                options().filter_map(|it| it.strip_prefix("source=").or(it.strip_prefix("src=")));
            options().any(|it| matches!(it, "type=volume" | "type=bind"))
                && sources.any(is_persistent)
                && !options().any(is_read_only)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writable_and_persistent_storage_counts() {
        for line in
            ["Volume=db.volume:/data", "Volume=/running:/data:Z", "Mount=type=volume,src=db,dst=/data"]
        {
            assert_eq!(local_data_setting(&format!("[Container]\n{line}")).as_deref(), Some(line));
        }
        for line in [
            "Volume=/srv/www:/www:ro,Z",
            "Volume=/cache",
            "Volume=/run/podman/podman.sock:/var/run/docker.sock",
            "Volume=db:/data\nVolume=",
            "Mount=type=tmpfs,dst=/tmp",
            "Mount=type=bind,source=/srv,dst=/srv,ro",
        ] {
            assert_eq!(local_data_setting(&format!("[Container]\n{line}")), None, "{line}");
        }
        assert!(local_data_setting("[Service]\nStateDirectory=db").is_some());
    }
}
