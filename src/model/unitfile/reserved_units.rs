//! Unit names that cluster units must not use, because they belong to the operating system on every machine. Conflicts
//! with other local units are detected by each machine's agent.

use muster_base::ids::UnitName;

/// Unit types that systemd creates itself, never from a file.
const SYSTEMD_CREATED_TYPES: [&str; 2] = ["scope", "device"];

/// Name prefixes of units for systemd, D-Bus, logins, boot and shutdown.
const RESERVED_PREFIXES: [&str; 17] = [
    "systemd-",
    "dbus-org.",
    "dbus-broker.",
    "dbus.",
    "polkit.",
    "initrd-",
    "user@",
    "user-runtime-dir@",
    "getty@",
    "serial-getty@",
    "container-getty@",
    "console-getty.",
    "autovt@",
    "modprobe@",
    "emergency.",
    "rescue.",
    "debug-shell.",
];

/// Names of the SSH and networking services and sockets, without their suffix. Cluster units must not use these names.
const REMOTE_ACCESS_UNITS: [&str; 7] =
    ["ssh", "sshd", "networking", "NetworkManager", "NetworkManager-dispatcher", "wpa_supplicant", "wickedd"];
const REMOTE_ACCESS_PREFIXES: [&str; 2] = ["ssh@", "sshd@"];

/// systemd's top-level slices (systemd.special(7)). Cluster units must not use these names.
const RESERVED_SLICES: [&str; 4] = ["-.slice", "system.slice", "user.slice", "machine.slice"];
const RESERVED_SLICE_PREFIXES: [&str; 2] = ["system-", "user-"];

/// Names of the essential mount units (file-hierarchy(7)), without the `.mount` suffix. Cluster units must not use
/// these names.
const RESERVED_MOUNTS: [&str; 17] = [
    "-", "bin", "boot", "boot-efi", "efi", "etc", "home", "lib", "lib64", "root", "sbin", "sysroot", "tmp",
    "usr", "var", "var-lib", "var-tmp",
];
const RESERVED_MOUNT_TREES: [&str; 4] = ["dev", "proc", "run", "sys"];

/// systemd's standard targets (systemd.special(7)), without their suffix.
const RESERVED_TARGETS: [&str; 80] = [
    "basic",
    "bluetooth",
    "boot-complete",
    "cryptsetup",
    "cryptsetup-pre",
    "ctrl-alt-del",
    "default",
    "emergency",
    "exit",
    "factory-reset",
    "final",
    "first-boot-complete",
    "getty",
    "getty-pre",
    "graphical",
    "halt",
    "hibernate",
    "hybrid-sleep",
    "initrd",
    "initrd-fs",
    "initrd-root-device",
    "initrd-root-fs",
    "initrd-switch-root",
    "initrd-usr-fs",
    "integritysetup",
    "integritysetup-pre",
    "kbrequest",
    "kexec",
    "local-fs",
    "local-fs-pre",
    "machines",
    "multi-user",
    "network",
    "network-online",
    "network-pre",
    "nss-lookup",
    "nss-user-lookup",
    "paths",
    "poweroff",
    "printer",
    "reboot",
    "remote-cryptsetup",
    "remote-fs",
    "remote-fs-pre",
    "remote-veritysetup",
    "rescue",
    "rpcbind",
    "runlevel0",
    "runlevel1",
    "runlevel2",
    "runlevel3",
    "runlevel4",
    "runlevel5",
    "runlevel6",
    "shutdown",
    "sigpwr",
    "sleep",
    "slices",
    "smartcard",
    "sockets",
    "soft-reboot",
    "sound",
    "ssh-access",
    "storage-target-mode",
    "suspend",
    "suspend-then-hibernate",
    "swap",
    "sysinit",
    "system-update",
    "system-update-pre",
    "time-set",
    "time-sync",
    "timers",
    "tpm2",
    "umount",
    "usb-gadget",
    "veritysetup",
    "veritysetup-pre",
    "virtual-console",
    "hibernate-resume",
];

/// Returns why a unit name is reserved, or `None` if it is not.
pub fn reserved_name_reason(unit: &UnitName) -> Option<String> {
    let (name, stem, kind) = (unit.as_str(), unit.stem(), unit.suffix());
    let has_prefix = |prefixes: &[&str], text: &str| prefixes.iter().any(|prefix| text.starts_with(prefix));
    if SYSTEMD_CREATED_TYPES.contains(&kind) {
        return Some(format!("only systemd creates .{kind} units"));
    }
    if name.starts_with("muster-") {
        return Some("the muster- prefix is reserved".into());
    }
    let is_essential = match kind {
        "target" => RESERVED_TARGETS.contains(&stem),
        "slice" => RESERVED_SLICES.contains(&name) || has_prefix(&RESERVED_SLICE_PREFIXES, name),
        "mount" | "automount" => {
            let tree = stem.split('-').next().unwrap_or(stem);
            RESERVED_MOUNTS.contains(&stem) || RESERVED_MOUNT_TREES.contains(&tree)
        }
        "service" | "socket" => {
            REMOTE_ACCESS_UNITS.contains(&stem) || has_prefix(&REMOTE_ACCESS_PREFIXES, name)
        }
        _ => false,
    };
    (is_essential || has_prefix(&RESERVED_PREFIXES, name))
        .then(|| "it belongs to an essential system unit".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_reserved(name: &str) -> bool {
        reserved_name_reason(&name.parse().unwrap()).is_some()
    }

    #[test]
    fn system_unit_names_are_reserved() {
        for name in [
            "dbus.service",
            "dbus.socket",
            "dbus-org.freedesktop.login1.service",
            "systemd-logind.service",
            "muster-agent.service",
            "muster-heartbeat@a.service",
            "multi-user.target",
            "network-online.target",
            "-.slice",
            "system.slice",
            "user-1000.slice",
            "init.scope",
            "session-1.scope",
            "dev-sda.device",
            "-.mount",
            "dev-hugepages.mount",
            "proc-sys-fs-binfmt_misc.automount",
            "getty@tty1.service",
            "user@1000.service",
            "ssh.service",
            "sshd.socket",
            "ssh@1-10.0.0.1:22-10.0.0.2:40000.service",
            "sshd@.service",
            "proc.mount",
            "sys.mount",
            "sys-kernel-debug.mount",
            "dev.mount",
            "dev-shm.mount",
            "run.mount",
            "run-lock.mount",
            "run-user-1000.mount",
            "tmp.mount",
            "tmp.automount",
            "usr.mount",
            "user-runtime-dir@1000.service",
            "serial-getty@ttyS0.service",
        ] {
            assert!(is_reserved(name), "{name} is not reserved");
        }
    }

    #[test]
    fn ordinary_unit_names_are_not_reserved() {
        for name in [
            "web.service",
            "web@1.service",
            "muster.service",
            "dbusy.service",
            "app.target",
            "app.slice",
            "srv-data.mount",
            "devices.mount",
            "runs-1.mount",
            "var-lib-app.mount",
            "mnt-proc.mount",
            "sshx.service",
            "ssh.timer",
            "backup.timer",
            "user.service",
            "network.service",
        ] {
            assert!(!is_reserved(name), "{name} was refused");
        }
    }
}
