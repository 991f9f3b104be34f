//! This machine's values for systemd's specifiers.

use std::fs::read_to_string;

use muster_model::unitfile::specifiers::HostSpecifiers;

use crate::presence::facts;

/// Reads this machine's values for systemd's `%` specifiers, if the unit file `text` may use them. Omits values that
/// cannot be read.
pub(crate) fn read_host_specifiers(text: &str) -> HostSpecifiers {
    let mut values = HostSpecifiers::new();
    if !text.contains('%') {
        return values;
    }
    values.extend(facts::machine_id().ok().map(|id| ('m', id.to_string())));
    let boot_id = read_to_string(muster_systemd::BOOT_ID_PATH).ok();
    values.extend(boot_id.map(|id| ('b', id.trim().replace('-', ""))));
    if let Ok(uname) = nix::sys::utsname::uname() {
        let hostname = uname.nodename().to_string_lossy();
        let short = hostname.split('.').next().unwrap_or_default();
        let pretty = read_to_string("/etc/machine-info")
            .ok()
            .and_then(|text| os_release_value(&text, "PRETTY_HOSTNAME"));
        values.insert('H', hostname.to_string());
        values.insert('l', short.into());
        values.insert('q', pretty.unwrap_or_else(|| short.into()));
        values.insert('v', uname.release().to_string_lossy().into());
        values.insert('a', systemd_architecture(&uname.machine().to_string_lossy()).into());
    }
    if let Ok(release) = read_to_string("/etc/os-release").or_else(|_| read_to_string("/usr/lib/os-release"))
    {
        let keys = ["ID", "VERSION_ID", "VARIANT_ID", "BUILD_ID", "IMAGE_ID", "IMAGE_VERSION"];
        values.extend(
            "owWBMA".chars().zip(keys.map(|key| os_release_value(&release, key).unwrap_or_default())),
        );
    }
    values
}

/// Returns a value from a file in the format of os-release(5).
fn os_release_value(text: &str, key: &str) -> Option<String> {
    let value = text.lines().rev().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?;
    Some(value.trim().trim_matches(['"', '\'']).into())
}

/// Translates `uname -m` to systemd's name of the architecture.
fn systemd_architecture(machine: &str) -> &str {
    match machine {
        "x86_64" => "x86-64",
        "i386" | "i486" | "i586" | "i686" => "x86",
        "aarch64" => "arm64",
        "ppc64le" => "ppc64-le",
        arm if arm.starts_with("armv") => "arm",
        same => same,
    }
}
