//! The cluster's health and its problems, from the same list that `muster status` shows.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;

use muster_cluster::ClusterView;
use muster_reboot::overview::RebootGroupStatus;
use muster_status::problems::{
    Problem, ProblemKind, ProblemSources, ProblemSubject, StoreHealth, cluster_problems, sort_problems,
};

/// Each change of the summary sends all its problems to every page, so their number is limited.
const MAX_PROBLEMS_PER_KIND: usize = 50;

/// Latest results of the tasks that poll the store. An `Option` is `None` until its task has first reported.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PolledState {
    pub quorum: Option<Result<(), String>>,
    pub members: Option<Result<StoreHealth, String>>,
    pub reboots: Option<Result<Vec<RebootGroupStatus>, String>>,
    /// Validity of the certificate that each member presents, by member id.
    pub certificates: BTreeMap<String, (i64, i64)>,
    pub events_error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct HealthSummary {
    health: &'static str,
    /// Whether the tables of machines and units have been read, possibly without a quorum.
    is_loaded: bool,
    problems: Vec<Problem>,
    omitted_problems: usize,
    events_error: Option<String>,
    /// All sources have reported, or a problem explains what is missing.
    #[serde(skip)]
    pub is_complete: bool,
}

impl PolledState {
    pub(crate) fn quorum_error(&self) -> Option<&String> {
        self.quorum.as_ref()?.as_ref().err()
    }

    fn store_health(&self) -> StoreHealth {
        let mut store = self.members.clone().and_then(Result::ok).unwrap_or_default();
        store.quorum_error = self.quorum_error().cloned();
        for member in &mut store.members {
            member.certificate_validity = self.certificates.get(&member.id).copied();
        }
        store
    }

    /// `view` is `None` until the store has been read with a quorum.
    pub(crate) fn summarize(
        &self,
        view: Option<&ClusterView>,
        unit_problems: Vec<Problem>,
        is_loaded: bool,
        now: Timestamp,
    ) -> HealthSummary {
        let (store, has_quorum) = (self.store_health(), self.quorum_error().is_none());
        // Without a quorum, only the problems of the store are known.
        let view = view.filter(|_| has_quorum);
        let reboots = view.and(self.reboots.as_ref()).and_then(|it| it.as_deref().ok()).unwrap_or_default();
        let mut all = cluster_problems(&ProblemSources { view, store: &store, reboots }, now);
        all.extend(unit_problems.into_iter().filter(|_| view.is_some()));
        let read_errors = [
            ("units", view.is_none().then_some("machines and units have not been read yet")),
            ("members", self.members.as_ref().and_then(|it| it.as_ref().err()).map(String::as_str)),
            ("reboots", self.reboots.as_ref().and_then(|it| it.as_ref().err()).map(String::as_str)),
        ];
        all.extend(read_errors.into_iter().filter(|_| has_quorum).filter_map(|(part, text)| {
            Some(Problem::new(
                format!("read/{part}"),
                ProblemKind::ReadFailed,
                ProblemSubject::Store,
                text?,
                "muster doctor",
            ))
        }));
        sort_problems(&mut all);
        let kinds = all.chunk_by(|a, b| a.kind == b.kind);
        let problems: Vec<_> =
            kinds.flat_map(|alike| alike.iter().take(MAX_PROBLEMS_PER_KIND)).cloned().collect();
        HealthSummary {
            health: match (has_quorum, all.is_empty()) {
                (false, _) => "no_quorum",
                (true, false) => "degraded",
                (true, true) => "healthy",
            },
            is_loaded,
            omitted_problems: all.len() - problems.len(),
            problems,
            events_error: self.events_error.clone(),
            is_complete: !has_quorum || view.is_some() && self.members.is_some() && self.reboots.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(quorum: Result<(), String>, failed_units: usize) -> HealthSummary {
        let problem = |number: usize| {
            Problem::new(number.to_string(), ProblemKind::UnitFailed, ProblemSubject::Cluster, "", "")
        };
        let polled = PolledState { quorum: Some(quorum), ..PolledState::default() };
        polled.summarize(
            Some(&ClusterView::default()),
            (0..failed_units).map(problem).collect(),
            true,
            Timestamp::UNIX_EPOCH,
        )
    }

    #[test]
    fn an_unread_cluster_is_not_healthy() {
        let unread = PolledState::default().summarize(None, Vec::new(), false, Timestamp::UNIX_EPOCH);
        assert_eq!((unread.health, unread.is_complete), ("degraded", false));
        assert_eq!(summarize(Ok(()), 0).health, "healthy");
    }

    #[test]
    fn a_lost_quorum_replaces_the_problems_of_units() {
        let summary = summarize(Err("no leader".into()), 3);
        assert_eq!((summary.health, summary.is_complete, summary.problems.len()), ("no_quorum", true, 1));
    }

    #[test]
    fn problems_beyond_the_limit_are_counted() {
        let summary = summarize(Ok(()), MAX_PROBLEMS_PER_KIND + 1);
        assert_eq!((summary.problems.len(), summary.omitted_problems), (MAX_PROBLEMS_PER_KIND, 1));
    }
}
