//! Derives the cluster's health, its problems and the exit status from a report.

use jiff::Timestamp;
use serde::Serialize;

use muster_client::StoreFault;
use muster_enrollment::certificates::MACHINE_REMOVED_MESSAGE;

use super::{ReportPart, StatusReport};
use crate::problems::{
    Problem, ProblemKind, ProblemSources, ProblemSubject, StoreHealth, list_problems, sort_problems,
};

const NO_QUORUM_MESSAGE: &str =
    "the store has no quorum: too few members are running or can reach each other";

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

pub fn assess_health(report: &StatusReport, now: Timestamp) -> (OverallHealth, Vec<Problem>) {
    let problems = report.problems(now);
    let health = match report.key_read_error() {
        Some(_) if report.refusal().is_some() => OverallHealth::Refused,
        Some(_) => OverallHealth::NoQuorum,
        None if problems.is_empty() => OverallHealth::Well,
        None => OverallHealth::Degraded,
    };
    (health, problems)
}

impl StatusReport {
    /// Returns all problems, the worst first. The list is incomplete if it has a `NoQuorum` or `ReadFailed` problem.
    pub fn problems(&self, now: Timestamp) -> Vec<Problem> {
        let unread = |part: &str, error: &str| {
            Problem::new(format!("read/{part}"), ProblemKind::ReadFailed, ProblemSubject::Store, error, "")
        };
        if let Some(reason) = self.refusal() {
            return vec![unread("keys", reason)];
        }
        if self.key_read_error().is_some() {
            let error = self.store_unreachable_error().unwrap_or(NO_QUORUM_MESSAGE);
            let store = &StoreHealth { quorum_error: Some(error.into()), ..self.store.clone() };
            return list_problems(&ProblemSources { view: None, store, reboots: &[] }, now);
        }
        let view = if let ReportPart::Read(cluster) = &self.cluster { Some(&*cluster.view) } else { None };
        let reboots = Vec::from_iter(self.reboot_groups().cloned());
        let mut problems =
            list_problems(&ProblemSources { view, store: &self.store, reboots: &reboots }, now);
        let parts = [
            ("cluster", self.cluster.error()),
            ("reboot", self.reboot.error()),
            ("heartbeats", self.heartbeats.error()),
            ("members", self.members.error()),
        ];
        problems.extend(parts.into_iter().filter_map(|(part, error)| Some(unread(part, error?))));
        sort_problems(&mut problems);
        problems
    }

    /// Returns the reason if the store works, but lets this client read no key.
    fn refusal(&self) -> Option<&'static str> {
        self.key_read_error()?;
        if self.removed {
            return Some(MACHINE_REMOVED_MESSAGE);
        }
        if self.fault == Some(StoreFault::NoV2Api) {
            return Some("the store serves no v2 API; set `api = 3` in [client], or MUSTER_CLIENT_API=3");
        }
        self.is_access_denied.then_some(
            "cannot read keys from the store: wrong user or password, or no permission for /muster (root has a \
             certificate with this permission only on store members)",
        )
    }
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
            store: StoreHealth::default(),
            other_reboot_groups: vec![],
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
        assert!(reason[0].text.contains("wrong user or password"), "{reason:?}");
        let (health, reason) = assess_health(&report(false), Timestamp::UNIX_EPOCH);
        assert_eq!(health.exit_status(), 2);
        assert!(reason[0].text.contains("too few"), "{reason:?}");
        let partly = StatusReport { heartbeats: ReportPart::Read(vec![]), ..report(true) };
        assert_eq!(assess_health(&partly, Timestamp::UNIX_EPOCH).0, OverallHealth::Degraded);
    }
}
