//! Derives the cluster's health, its problems and the exit status from a report.

use jiff::Timestamp;
use serde::Serialize;

use super::report::{MemberReport, ReportPart, StatusReport};
use crate::cli::cluster::REMOVED_MESSAGE;
use crate::cli::machine;

/// Names listed in one message; the rest are only counted.
const MAX_LISTED_NAMES: usize = 3;

const NO_QUORUM_MESSAGE: &str = "the store answers, but no key can be read: too few of its members run or reach each other (muster member ls shows which)";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum OverallHealth {
    Well,
    /// The cluster works, but has at least one problem.
    Degraded,
    /// Too few store members respond to accept writes.
    NoQuorum,
    /// The store responds but denies access.
    Refused,
}

impl OverallHealth {
    pub fn exit_status(self) -> u8 {
        match self {
            Self::Well => 0,
            Self::Degraded => 1,
            Self::NoQuorum => 2,
            Self::Refused => 3,
        }
    }
}

/// Returns the overall health and one sentence per problem.
pub(super) fn assess(report: &StatusReport, now: Timestamp) -> (OverallHealth, Vec<String>) {
    if report.key_read_error().is_some() {
        return match report.denied {
            _ if report.removed => (OverallHealth::Refused, vec![REMOVED_MESSAGE.into()]),
            true => {
                let why = "the store answers, but refuses to have its keys read: wrong user or password, or no right to /muster (root has a certificate for it on members of the store alone)";
                (OverallHealth::Refused, vec![why.into()])
            }
            false => (
                OverallHealth::NoQuorum,
                [NO_QUORUM_MESSAGE.into()].into_iter().chain(report.slow_links.iter().cloned()).collect(),
            ),
        };
    }
    let mut problems = member_problems(report, now);
    problems.extend(report.slow_links.iter().cloned());
    if let ReportPart::Read(cluster) = &report.cluster {
        let rows = machine::rows(&cluster.view, false);
        let away = rows
            .iter()
            .filter(|row| machine::needs_attention(row))
            .map(|row| format!("{}/{}", row[1], row[0]));
        problems.extend(count_sentence(
            away.collect(),
            rows.len(),
            "machine",
            "is away or has no agent",
            "are away or have no agent",
        ));
        let amiss = cluster
            .units
            .iter()
            .filter(|row| row.needs_attention(&cluster.view))
            .map(|row| row.unit.to_string());
        problems.extend(count_sentence(
            amiss.collect(),
            cluster.units.len(),
            "unit",
            "does not run",
            "do not run",
        ));
        if cluster.view.units.is_empty() && !cluster.view.states.is_empty() {
            problems.push(format!(
                "machines have {} units of which the cluster has no record, as after the restore of an older backup: they \
                 run on, and stop when the first unit is submitted",
                cluster.view.states.len()
            ));
        }
    }
    if let ReportPart::Read(reboot) = &report.reboot {
        let stuck = reboot.machines.iter().filter(|line| line.stuck);
        let stuck = stuck.map(|line| line.hostname.clone().unwrap_or_else(|| line.machine.short().into()));
        problems
            .extend(stuck.map(|name| format!("{name} is not well after its reboot, so nobody else reboots")));
    }
    let missing =
        [report.cluster.error(), report.reboot.error(), report.heartbeats.error(), report.members.error()];
    problems.extend(missing.into_iter().flatten().map(Into::into));
    (if problems.is_empty() { OverallHealth::Well } else { OverallHealth::Degraded }, problems)
}

fn member_problems(report: &StatusReport, now: Timestamp) -> Vec<String> {
    let ReportPart::Read(lines) = &report.members else { return Vec::new() };
    // A member that has never started has no name.
    let name = |line: &MemberReport| match line.name.as_str() {
        "" => line.peer_urls.join(","),
        name => name.into(),
    };
    let silent = lines.iter().filter(|line| !line.healthy).map(name);
    let mut problems = Vec::from_iter(count_sentence(
        silent.collect(),
        lines.len(),
        "member",
        "does not answer",
        "do not answer",
    ));
    let is_over = |ends: i64| ends <= now.as_second();
    let expired = lines.iter().filter(|line| line.certificate_ends.is_some_and(is_over));
    problems.extend(expired.map(|line| format!("the certificate of {} has expired", line.name)));
    problems
}

/// Formats a sentence such as `2 of 300 machines are away: m7, m9`. Returns `None` if `these` is empty.
fn count_sentence(these: Vec<String>, all: usize, what: &str, one: &str, several: &str) -> Option<String> {
    let (count, plural) = (these.len(), if all == 1 { "" } else { "s" });
    if count == 0 {
        return None;
    }
    let names = match count {
        ..=MAX_LISTED_NAMES => these.join(", "),
        _ => format!("{} and {} more", these[..MAX_LISTED_NAMES].join(", "), count - MAX_LISTED_NAMES),
    };
    Some(format!("{count} of {all} {what}{plural} {}: {names}", if count == 1 { one } else { several }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing<T>() -> ReportPart<T> {
        ReportPart::Missing { error: "no".into() }
    }

    fn report(denied: bool) -> StatusReport {
        StatusReport {
            authority: vec![],
            slow_links: vec![],
            members: ReportPart::Read(vec![]),
            cluster: missing(),
            reboot: missing(),
            heartbeats: missing(),
            denied,
            removed: false,
        }
    }

    #[test]
    fn whoever_is_refused_is_not_told_of_a_quorum() {
        let (health, why) = assess(&report(true), Timestamp::UNIX_EPOCH);
        assert_eq!(health.exit_status(), 3);
        assert!(why[0].contains("wrong user or password"), "{why:?}");
        let (health, why) = assess(&report(false), Timestamp::UNIX_EPOCH);
        assert_eq!(health.exit_status(), 2);
        assert!(why[0].contains("too few"), "{why:?}");
        let partly = StatusReport { heartbeats: ReportPart::Read(vec![]), ..report(true) };
        assert_eq!(assess(&partly, Timestamp::UNIX_EPOCH).0, OverallHealth::Degraded);
    }

    #[test]
    fn few_are_named_and_many_are_counted() {
        let of = |count: usize, all| {
            super::count_sentence(
                (1..=count).map(|number| format!("m{number}")).collect(),
                all,
                "machine",
                "is away",
                "are away",
            )
        };
        assert_eq!(of(0, 3), None);
        assert_eq!(of(1, 1).as_deref(), Some("1 of 1 machine is away: m1"));
        assert_eq!(of(5, 300).as_deref(), Some("5 of 300 machines are away: m1, m2, m3 and 2 more"));
    }
}
