//! Derives the cluster's health, its problems and the exit status from a report.

use jiff::Timestamp;
use serde::Serialize;

use super::{ReportPart, StatusReport};
use crate::client::StoreFault;
use crate::enrollment::certificates::MACHINE_REMOVED_MESSAGE;
use crate::status::invalid_records::invalid_record_problems;
use crate::status::members::{member_name, unhealthy_members_problem};
use crate::status::problems::{
    stopped_patch_problem, stuck_reboot_problems, unavailable_machines_problem, units_not_running_problem,
    unknown_units_problem,
};

const NO_QUORUM_MESSAGE: &str = "the store responds but cannot serve reads: too few members are running or can reach each other; run `muster member \
 ls` for details";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum OverallHealth {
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
pub fn assess_health(report: &StatusReport, now: Timestamp) -> (OverallHealth, Vec<String>) {
    if report.key_read_error().is_some() {
        return match report.is_access_denied {
            _ if report.removed => (OverallHealth::Refused, vec![MACHINE_REMOVED_MESSAGE.into()]),
            _ if report.fault == Some(StoreFault::NoV2Api) => {
                let reason = "the store serves no v2 API; set `api = 3` in [client], or MUSTER_CLIENT_API=3";
                (OverallHealth::Refused, vec![reason.into()])
            }
            true => {
                let reason = "cannot read keys from the store: wrong user or password, or no permission for /muster (root has a \
                 certificate with this permission only on store members)";
                (OverallHealth::Refused, vec![reason.into()])
            }
            false => (
                OverallHealth::NoQuorum,
                [NO_QUORUM_MESSAGE.into()].into_iter().chain(report.store_warnings.iter().cloned()).collect(),
            ),
        };
    }
    let mut problems = member_problems(report, now);
    problems.extend(report.store_warnings.iter().cloned());
    if let ReportPart::Read(cluster) = &report.cluster {
        problems.extend(invalid_record_problems(&cluster.view.snapshot).into_iter().map(|(_, text)| text));
        problems.extend(unavailable_machines_problem(&cluster.view));
        problems.extend(units_not_running_problem(&cluster.view, &cluster.units));
        problems.extend(unknown_units_problem(&cluster.view));
    }
    if let ReportPart::Read(reboot) = &report.reboot {
        problems.extend(stuck_reboot_problems(reboot).chain(stopped_patch_problem(reboot)));
    }
    let missing =
        [report.cluster.error(), report.reboot.error(), report.heartbeats.error(), report.members.error()];
    problems.extend(missing.into_iter().flatten().map(Into::into));
    (if problems.is_empty() { OverallHealth::Well } else { OverallHealth::Degraded }, problems)
}

fn member_problems(report: &StatusReport, now: Timestamp) -> Vec<String> {
    let ReportPart::Read(members) = &report.members else { return Vec::new() };
    let health = members.iter().map(|member| (member_name(&member.name, &member.peer_urls), member.healthy));
    let mut problems = Vec::from_iter(unhealthy_members_problem(health));
    let is_expired = |expiry: i64| expiry <= now.as_second();
    let expired = members.iter().filter(|member| member.certificate_expires_at.is_some_and(is_expired));
    problems.extend(expired.map(|member| format!("the certificate of {} has expired", member.name)));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing<T>() -> ReportPart<T> {
        ReportPart::Missing { error: "no".into() }
    }

    fn report(denied: bool) -> StatusReport {
        StatusReport {
            ca_warnings: vec![],
            store_warnings: vec![],
            members: ReportPart::Read(vec![]),
            cluster: missing(),
            reboot: missing(),
            heartbeats: missing(),
            is_access_denied: denied,
            fault: None,
            removed: false,
        }
    }

    #[test]
    fn denied_access_is_not_reported_as_lost_quorum() {
        let (health, reason) = assess_health(&report(true), Timestamp::UNIX_EPOCH);
        assert_eq!(health.exit_status(), 3);
        assert!(reason[0].contains("wrong user or password"), "{reason:?}");
        let (health, reason) = assess_health(&report(false), Timestamp::UNIX_EPOCH);
        assert_eq!(health.exit_status(), 2);
        assert!(reason[0].contains("too few"), "{reason:?}");
        let partly = StatusReport { heartbeats: ReportPart::Read(vec![]), ..report(true) };
        assert_eq!(assess_health(&partly, Timestamp::UNIX_EPOCH).0, OverallHealth::Degraded);
    }
}
