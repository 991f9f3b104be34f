//! The units' sandboxes: no looser than they are promised to be.

use crate::common;

use std::path::Path;
use std::process::Command;

/// What `systemd-analyze security` of systemd 252 may say at most, in tenths: 0 is safe, 100 is unsafe.
const MOST: [(&str, u32); 9] = [
    ("muster-guard-end.service", 12),
    ("muster-guard.service", 16),
    ("muster-store.service", 14),
    ("muster-store-restart.service", 17),
    ("muster-agent.service", 16),
    ("muster-rebootd.service", 17),
    ("muster-heartbeat@.service", 13),
    ("muster-dns.service", 13),
    ("muster-watchdog.service", 20),
];

/// The last line's number, in tenths.
fn score(said: &str) -> Option<u32> {
    let line = said.lines().rfind(|line| line.contains("exposure level"))?;
    let number = line.split_whitespace().find(|word| word.contains('.') && word.parse::<f32>().is_ok())?;
    number.replace('.', "").parse().ok()
}

#[test]
fn no_service_is_less_locked_up_than_before() {
    if !Command::new("systemd-analyze").arg("--version").output().is_ok_and(|said| said.status.success()) {
        return common::skip("there is no systemd-analyze");
    }
    for (unit, most) in MOST {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("units").join(unit);
        let mut analyze = Command::new("systemd-analyze");
        analyze.args(["security", "--offline=true", "--no-pager"]).arg(file);
        let output = analyze.output().expect("systemd-analyze can be run");
        let said = String::from_utf8_lossy(&output.stdout);
        let score = score(&said).unwrap_or_else(|| panic!("{unit}: {output:?}"));
        assert!(score <= most, "{unit}: {score} tenths, and {most} are promised:\n{said}");
    }
}
