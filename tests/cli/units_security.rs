//! Checks the sandboxing of the packaged units against fixed exposure limits.

use crate::common;

use std::path::Path;
use std::process::Command;

/// Maximum score of each unit from `systemd-analyze security` (systemd 252), in tenths: 0 is safe, 100 is unsafe.
const MAX_EXPOSURE: [(&str, u32); 11] = [
    ("muster-backup.service", 17),
    ("muster-guard-end.service", 12),
    ("muster-guard.service", 16),
    ("muster-store.service", 14),
    ("muster-store-restart.service", 17),
    ("muster-agent.service", 17),
    ("muster-rebootd.service", 17),
    ("muster-heartbeat@.service", 13),
    ("muster-dns.service", 15),
    ("muster-notify.service", 13),
    ("muster-watchdog.service", 20),
];

/// Parses the overall exposure level, in tenths.
fn parse_exposure(report: &str) -> Option<u32> {
    let line = report.lines().rfind(|line| line.contains("exposure level"))?;
    let number = line.split_whitespace().find(|word| word.contains('.') && word.parse::<f32>().is_ok())?;
    number.replace('.', "").parse().ok()
}

#[test]
fn service_exposure_stays_within_limits() {
    if !Command::new("systemd-analyze").arg("--version").output().is_ok_and(|report| report.status.success())
    {
        return common::skip("there is no systemd-analyze");
    }
    for (unit, max_score) in MAX_EXPOSURE {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("units").join(unit);
        let mut analyze = Command::new("systemd-analyze");
        analyze.args(["security", "--offline=true", "--no-pager"]).arg(file);
        let output = analyze.output().expect("systemd-analyze can be run");
        let report = String::from_utf8_lossy(&output.stdout);
        let score = parse_exposure(&report).unwrap_or_else(|| panic!("{unit}: {output:?}"));
        assert!(score <= max_score, "{unit}: {score} tenths, and {max_score} are promised:\n{report}");
    }
}
