//! Detects other software that reboots this machine. Two independent reboot managers can exceed each other's limits.

use std::collections::BTreeSet;

/// systemd units of other software that can reboot the machine, such as locksmithd and Zincati.
pub(crate) const REBOOT_MANAGER_UNITS: [&str; 8] = [
    BOOTC_UNIT,
    LOCKSMITH_UNIT,
    ZINCATI_UNIT,
    REBOOTMGR_UNIT,
    "apt-daily-upgrade.timer",
    "dnf-automatic.timer",
    "dnf-automatic-install.timer",
    "dnf5-automatic.timer",
];
const BOOTC_UNIT: &str = "bootc-fetch-apply-updates.timer";
const LOCKSMITH_UNIT: &str = "locksmithd.service";
const ZINCATI_UNIT: &str = "zincati.service";
const REBOOTMGR_UNIT: &str = "rebootmgr.service";

/// Configuration files and directories of the other reboot managers.
pub(crate) const REBOOT_MANAGER_CONFIG_PATHS: [&str; 5] = [
    "/etc/zincati/config.d",
    "/etc/rebootmgr.conf",
    "/etc/apt/apt.conf.d",
    "/etc/dnf/automatic.conf",
    "/etc/dnf/dnf5-plugins/automatic.conf",
];

/// Returns the names of other programs that are configured to reboot this machine. `active` lists the units of
/// [`REBOOT_MANAGER_UNITS`] that are active. `read_config` returns the text of a configuration path.
pub(crate) fn find_reboot_managers(
    active: &BTreeSet<String>,
    read_config: impl Fn(&str) -> String,
) -> Vec<String> {
    let is_active = |unit: &str| active.contains(unit);
    let [zincati, rebootmgr, apt, dnf, dnf5] = REBOOT_MANAGER_CONFIG_PATHS.map(read_config);
    // Zincati with FleetLock uses the shared lock, so it does not conflict.
    let uses_fleetlock =
        last_config_value(&zincati, "strategy").is_some_and(|strategy| strategy == "fleet_lock");
    let reboots = |text: &str| last_config_value(text, "reboot").is_some_and(|when| when.starts_with("when"));
    let is_dnf_active = REBOOT_MANAGER_UNITS.iter().any(|unit| unit.starts_with("dnf") && is_active(unit));
    let found = [
        (LOCKSMITH_UNIT, is_active(LOCKSMITH_UNIT)),
        (ZINCATI_UNIT, is_active(ZINCATI_UNIT) && !uses_fleetlock),
        (
            REBOOTMGR_UNIT,
            is_active(REBOOTMGR_UNIT)
                && last_config_value(&rebootmgr, "strategy").is_none_or(|strategy| strategy != "off"),
        ),
        (
            "unattended-upgrades (Automatic-Reboot)",
            is_active("apt-daily-upgrade.timer") && is_apt_reboot_enabled(&apt),
        ),
        ("dnf-automatic (reboot)", is_dnf_active && (reboots(&dnf) || reboots(&dnf5))),
        (BOOTC_UNIT, is_active(BOOTC_UNIT)),
    ];
    found.into_iter().filter(|(_, reboots)| *reboots).map(|(name, _)| name.into()).collect()
}

/// Returns the names of other programs that install updates, with the arguments of [`find_reboot_managers`].
pub(crate) fn find_installers(
    active: &BTreeSet<String>,
    read_config: impl Fn(&str) -> String,
) -> Vec<String> {
    let [_, _, apt, dnf, dnf5] = REBOOT_MANAGER_CONFIG_PATHS.map(read_config);
    let applies = |text: &str| {
        last_config_value(text, "apply_updates")
            .is_some_and(|it| ["yes", "true", "1", "on"].contains(&it.to_lowercase().as_str()))
    };
    let is_dnf_active = active.iter().any(|unit| unit.starts_with("dnf"));
    let is_apt_enabled =
        last_apt_value(&apt, "APT::Periodic::Unattended-Upgrade ").is_some_and(|days| days != "0");
    let found = [
        ("unattended-upgrades", active.contains("apt-daily-upgrade.timer") && is_apt_enabled),
        (
            "dnf-automatic",
            active.contains("dnf-automatic-install.timer")
                || is_dnf_active && (applies(&dnf) || applies(&dnf5)),
        ),
        (BOOTC_UNIT, active.contains(BOOTC_UNIT)),
    ];
    found.into_iter().filter(|(_, installs)| *installs).map(|(name, _)| name.into()).collect()
}

/// The last value of a key in lines such as `key = "value"`.
fn last_config_value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let pair = |line: &'a str| line.trim().split_once('=').filter(|(name, _)| name.trim() == key);
    text.lines().filter_map(pair).map(|(_, value)| value.trim().trim_matches(['"', '\''])).next_back()
}

/// Whether the apt.conf(5) text enables reboots by unattended-upgrades. The last setting wins.
fn is_apt_reboot_enabled(text: &str) -> bool {
    let last = last_apt_value(text, "Unattended-Upgrade::Automatic-Reboot ");
    last.is_some_and(|word| ["true", "1", "yes", "on", "with", "enable"].contains(&word.as_str()))
}

fn last_apt_value(text: &str, prefix: &str) -> Option<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with("//") && !line.starts_with('#'));
    let mut words = lines.filter_map(|line| line.strip_prefix(prefix));
    words.next_back().map(|word| word.trim().trim_matches([';', '"', ' ']).to_lowercase())
}
#[cfg(test)]
mod tests {
    use super::*;

    fn managers_with(active: &[&str], place: &str, text: &str) -> Vec<String> {
        let active = active.iter().map(ToString::to_string).collect();
        find_reboot_managers(
            &active,
            |requested| if requested == place { text.into() } else { String::new() },
        )
    }

    #[test]
    fn active_reboot_managers_are_reported() {
        assert_eq!(managers_with(&[], "", ""), Vec::<String>::new());
        assert_eq!(
            managers_with(&[LOCKSMITH_UNIT, ZINCATI_UNIT, REBOOTMGR_UNIT], "", ""),
            [LOCKSMITH_UNIT, ZINCATI_UNIT, REBOOTMGR_UNIT]
        );
        let apt = |text| managers_with(&["apt-daily-upgrade.timer"], REBOOT_MANAGER_CONFIG_PATHS[2], text);
        assert_eq!(
            apt("Unattended-Upgrade::Automatic-Reboot \"true\";"),
            ["unattended-upgrades (Automatic-Reboot)"]
        );
        let dnf = managers_with(
            &["dnf-automatic.timer"],
            REBOOT_MANAGER_CONFIG_PATHS[3],
            "[commands]\nreboot = when-needed",
        );
        assert_eq!(dnf, ["dnf-automatic (reboot)"]);
    }

    #[test]
    fn managers_that_do_not_reboot_independently_are_ignored() {
        let none = Vec::<String>::new();
        assert_eq!(
            managers_with(
                &[ZINCATI_UNIT],
                REBOOT_MANAGER_CONFIG_PATHS[0],
                "[updates]\nstrategy = \"fleet_lock\""
            ),
            none
        );
        assert_eq!(
            managers_with(&[REBOOTMGR_UNIT], REBOOT_MANAGER_CONFIG_PATHS[1], "[rebootmgr]\nstrategy=off"),
            none
        );
        assert_eq!(
            managers_with(&["dnf-automatic.timer"], REBOOT_MANAGER_CONFIG_PATHS[3], "reboot = never"),
            none
        );
        for text in [
            "//Unattended-Upgrade::Automatic-Reboot \"true\";",
            "Unattended-Upgrade::Automatic-Reboot \"true\";\nUnattended-Upgrade::Automatic-Reboot \"false\";",
            "Unattended-Upgrade::Automatic-Reboot-Time \"02:00\";",
        ] {
            assert_eq!(
                managers_with(&["apt-daily-upgrade.timer"], REBOOT_MANAGER_CONFIG_PATHS[2], text),
                none,
                "{text}"
            );
        }
    }

    #[test]
    fn installers_count_only_if_they_apply_updates() {
        let installs =
            |unit: &str, text: &str| !find_installers(&[unit.to_string()].into(), |_| text.into()).is_empty();
        assert!(installs("apt-daily-upgrade.timer", "APT::Periodic::Unattended-Upgrade \"1\";"));
        assert!(!installs("apt-daily-upgrade.timer", "APT::Periodic::Unattended-Upgrade \"0\";"));
        assert!(
            installs("dnf-automatic.timer", "apply_updates = yes") && !installs("dnf-automatic.timer", "")
        );
        assert!(installs(BOOTC_UNIT, ""));
        assert_eq!(managers_with(&[BOOTC_UNIT], "", ""), [BOOTC_UNIT]);
    }
}
