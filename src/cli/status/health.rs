//! How well the cluster is, in one sentence and one exit status.

use jiff::Timestamp;
use serde::Serialize;

use super::report::{MemberLine, Part, Report};
use crate::cli::cluster::REMOVED;
use crate::cli::machine;

/// How many names a sentence lists before it only counts.
const NAMED: usize = 3;

const NO_QUORUM: &str = "the store answers, but no key can be read: too few of its members run or reach each other (muster member ls shows which)";

/// How well the cluster is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Health {
    /// Nobody has to do anything.
    Well,
    /// It works, and something in it does not.
    Degraded,
    /// Nothing can be changed, for too few of the store's members answer.
    NoQuorum,
    /// The store answers and refuses whoever asks.
    Refused,
}

impl Health {
    /// The exit status, for monitoring.
    pub fn status(self) -> u8 {
        match self {
            Self::Well => 0,
            Self::Degraded => 1,
            Self::NoQuorum => 2,
            Self::Refused => 3,
        }
    }
}

/// How well the cluster is, and what is not, a sentence each.
pub(super) fn judge(report: &Report, now: Timestamp) -> (Health, Vec<String>) {
    if report.without_keys().is_some() {
        return match report.denied {
            _ if report.removed => (Health::Refused, vec![REMOVED.into()]),
            true => {
                let why = "the store answers, but refuses to have its keys read: wrong user or password, or no right to /muster (root has a certificate for it on members of the store alone)";
                (Health::Refused, vec![why.into()])
            }
            false => (
                Health::NoQuorum,
                [NO_QUORUM.into()].into_iter().chain(report.slow_links.iter().cloned()).collect(),
            ),
        };
    }
    let mut problems = members(report, now);
    problems.extend(report.slow_links.iter().cloned());
    if let Part::Read(cluster) = &report.cluster {
        let rows = machine::rows(&cluster.view, false);
        let away =
            rows.iter().filter(|row| machine::is_amiss(row)).map(|row| format!("{}/{}", row[1], row[0]));
        problems.extend(count(
            away.collect(),
            rows.len(),
            "machine",
            "is away or has no agent",
            "are away or have no agent",
        ));
        let amiss =
            cluster.units.iter().filter(|row| row.is_amiss(&cluster.view)).map(|row| row.unit.to_string());
        problems.extend(count(amiss.collect(), cluster.units.len(), "unit", "does not run", "do not run"));
        if cluster.view.units.is_empty() && !cluster.view.states.is_empty() {
            problems.push(format!(
                "machines have {} units of which the cluster has no record, as after the restore of an older backup: they \
                 run on, and stop when the first unit is submitted",
                cluster.view.states.len()
            ));
        }
    }
    if let Part::Read(reboot) = &report.reboot {
        let stuck = reboot.machines.iter().filter(|line| line.stuck);
        let stuck = stuck.map(|line| line.hostname.clone().unwrap_or_else(|| line.machine.short().into()));
        problems
            .extend(stuck.map(|name| format!("{name} is not well after its reboot, so nobody else reboots")));
    }
    let missing =
        [report.cluster.error(), report.reboot.error(), report.heartbeats.error(), report.members.error()];
    problems.extend(missing.into_iter().flatten().map(Into::into));
    (if problems.is_empty() { Health::Well } else { Health::Degraded }, problems)
}

/// What is wrong with the store's members.
fn members(report: &Report, now: Timestamp) -> Vec<String> {
    let Part::Read(lines) = &report.members else { return Vec::new() };
    // One that has never started has no name.
    let name = |line: &MemberLine| match line.name.as_str() {
        "" => line.peer_urls.join(","),
        name => name.into(),
    };
    let silent = lines.iter().filter(|line| !line.healthy).map(name);
    let mut problems =
        Vec::from_iter(count(silent.collect(), lines.len(), "member", "does not answer", "do not answer"));
    let is_over = |ends: i64| ends <= now.as_second();
    let expired = lines.iter().filter(|line| line.certificate_ends.is_some_and(is_over));
    problems.extend(expired.map(|line| format!("the certificate of {} has expired", line.name)));
    problems
}

/// How many of all there are of what: `2 of 300 machines are away: m7, m9`.
fn count(these: Vec<String>, all: usize, what: &str, one: &str, several: &str) -> Option<String> {
    let (count, plural) = (these.len(), if all == 1 { "" } else { "s" });
    if count == 0 {
        return None;
    }
    let names = match count {
        ..=NAMED => these.join(", "),
        _ => format!("{} and {} more", these[..NAMED].join(", "), count - NAMED),
    };
    Some(format!("{count} of {all} {what}{plural} {}: {names}", if count == 1 { one } else { several }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing<T>() -> Part<T> {
        Part::Missing { error: "no".into() }
    }

    fn report(denied: bool) -> Report {
        Report {
            authority: vec![],
            slow_links: vec![],
            members: Part::Read(vec![]),
            cluster: missing(),
            reboot: missing(),
            heartbeats: missing(),
            denied,
            removed: false,
        }
    }

    #[test]
    fn whoever_is_refused_is_not_told_of_a_quorum() {
        let (health, why) = judge(&report(true), Timestamp::UNIX_EPOCH);
        assert_eq!(health.status(), 3);
        assert!(why[0].contains("wrong user or password"), "{why:?}");
        let (health, why) = judge(&report(false), Timestamp::UNIX_EPOCH);
        assert_eq!(health.status(), 2);
        assert!(why[0].contains("too few"), "{why:?}");
        let partly = Report { heartbeats: Part::Read(vec![]), ..report(true) };
        assert_eq!(judge(&partly, Timestamp::UNIX_EPOCH).0, Health::Degraded);
    }

    #[test]
    fn few_are_named_and_many_are_counted() {
        let of = |count: usize, all| {
            super::count(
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
