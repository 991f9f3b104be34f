//! The facts of a machine, parsed from the output of `probe.sh`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use muster_trust::fingerprint::Fingerprint;

pub(super) const PROBE_SCRIPT: &str = include_str!("probe.sh");

/// Major and minor version of the GNU C library.
pub(super) type GlibcVersion = (u32, u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PackageFormat {
    Deb,
    Rpm,
}

/// The state of a machine before anything is changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MachineFacts {
    pub hostname: String,
    pub machine_id: String,
    pub architecture: String,
    pub glibc: Option<GlibcVersion>,
    /// `None` if the machine was not booted with systemd.
    pub systemd_version: Option<u32>,
    pub has_dbus: bool,
    pub is_usr_writable: bool,
    /// Seconds by which the machine's clock is ahead of this computer's.
    pub clock_offset_seconds: i64,
    /// Empty if the machine lacks ip(8).
    pub addresses: Vec<IpAddr>,
    pub listening_ports: BTreeSet<u16>,
    /// `None` unless Muster is installed completely.
    pub muster_version: Option<String>,
    pub are_daemons_running: bool,
    /// Format of the package that owns `/usr/bin/muster`.
    pub package_format: Option<PackageFormat>,
    /// Muster's services that have yet to restart after an upgrade.
    pub outdated_services: BTreeSet<String>,
    /// Muster's services that have failed or are restarting.
    pub down_services: BTreeSet<String>,
    /// First line of `/etc/muster/muster.toml`.
    pub config_header: Option<String>,
    /// Host in the client URL of the machine's store node.
    pub advertised_host: Option<String>,
    pub is_store_member: bool,
    /// CAs of the machine's cluster; empty if it has none.
    pub authorities: Vec<Fingerprint>,
}

/// Returns the values of the lines `muster.KEY=VALUE`. A login shell may print other lines.
pub(super) fn values<'a>(output: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    output.lines().filter_map(move |line| line.strip_prefix("muster.")?.strip_prefix(key)?.strip_prefix('='))
}

impl MachineFacts {
    /// Parses the script's output. `started_at` is the Unix time at which this computer has started the script. Returns
    /// `None` if the output is incomplete.
    pub(super) fn parse(output: &str, started_at: i64) -> Option<Self> {
        let value = |key| values(output, key).next();
        let ports = values(output, "port").filter_map(|digits| u16::from_str_radix(digits, 16).ok());
        value("end")?;
        Some(Self {
            hostname: value("hostname")?.into(),
            machine_id: value("machine_id")?.into(),
            architecture: value("architecture")?.into(),
            glibc: value("glibc").and_then(parse_glibc_version),
            systemd_version: value("systemd").and_then(|digits| digits.parse().ok()),
            has_dbus: value("dbus").is_some(),
            is_usr_writable: value("writable_usr").is_some(),
            clock_offset_seconds: i64::from(value("time")?.parse::<u32>().ok()?) - started_at,
            addresses: values(output, "address").filter_map(|text| text.parse().ok()).collect(),
            listening_ports: ports.collect(),
            muster_version: value("version").map(Into::into),
            are_daemons_running: value("running").is_some(),
            package_format: value("deb")
                .and(Some(PackageFormat::Deb))
                .or(value("rpm").and(Some(PackageFormat::Rpm))),
            outdated_services: values(output, "outdated").map(Into::into).collect(),
            down_services: values(output, "down").map(Into::into).collect(),
            config_header: value("config").map(Into::into),
            advertised_host: value("advertised_host").map(Into::into),
            is_store_member: value("member").is_some(),
            authorities: Fingerprint::all_in_pem(&Vec::from_iter(values(output, "ca")).join("\n")),
        })
    }

    pub(super) fn is_enrolled(&self) -> bool {
        !self.authorities.is_empty()
    }

    /// Returns whether the machine trusts one of `authorities`. During a rotation, a cluster has two.
    pub(super) fn trusts_any(&self, authorities: &[Fingerprint]) -> bool {
        self.authorities.iter().any(|authority| authorities.contains(authority))
    }
}

fn parse_glibc_version(text: &str) -> Option<GlibcVersion> {
    let mut numbers = text.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Returns the newest version of the GNU C library that an ELF file names, or `None` for a static binary. `head` is the
/// start of the file, which holds the string table of the dynamic linker.
pub(super) fn required_glibc(head: &[u8]) -> Option<GlibcVersion> {
    let names = head.split(|byte| *byte == 0).filter_map(|name| name.strip_prefix(b"GLIBC_"));
    names.filter_map(|version| parse_glibc_version(str::from_utf8(version).ok()?)).max()
}

/// Fuzzes the parsing of what a machine answers; see `tests/fuzz`.
#[cfg(any(test, feature = "test-hooks"))]
pub fn fuzz_probe_output(input: &[u8]) {
    let output = String::from_utf8_lossy(input);
    let facts = MachineFacts::parse(&output, 0);
    assert_eq!(facts, MachineFacts::parse(&format!("Welcome!\n{output}"), 0));
    assert!(facts.is_none() || output.contains("muster.end="));
    required_glibc(input);
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_script_describes_this_computer_despite_a_talkative_login_shell() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let output = Command::new("sh").args(["-c", PROBE_SCRIPT]).output().unwrap();
        let output = format!("Welcome!\ntime=1\n{}", String::from_utf8(output.stdout).unwrap());
        let facts = MachineFacts::parse(&output, 0).unwrap();
        assert_eq!(facts.architecture, std::env::consts::ARCH);
        assert!(facts.listening_ports.contains(&listener.local_addr().unwrap().port()), "{facts:?}");
        assert!(facts.clock_offset_seconds > 1_000_000_000, "{facts:?}");
        assert_eq!(MachineFacts::parse(output.strip_suffix("muster.end=yes\n").unwrap(), 0), None);
    }

    #[test]
    fn the_newest_named_library_version_is_required() {
        let table = b"\0libc.so.6\0GLIBC_2.2.5\0GLIBC_2.34\0GLIBC_2.9\0GLIBC_PRIVATE\0needs GLIBC_2.99\0";
        assert_eq!(required_glibc(table), Some((2, 34)));
        assert_eq!(required_glibc(b"\x7fELF\0"), None);
    }
}
