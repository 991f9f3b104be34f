//! The agent's file about the commands under `muster heartbeat`: those that run, and the results that the store does not have
//! yet. rebootd reads the file too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::RecordTime;
use crate::records::expectation::{Expectation, Interruption, Receipt};
use crate::records::heartbeat::HeartbeatName;

/// Name of the file in the agent's state directory.
pub const WATCHED_JOBS_FILE: &str = "watched-jobs.json";

/// Limit on the waiting results of one user, and of all users besides root.
const MAX_RESULTS_PER_USER: usize = 200;
const MAX_RESULTS: usize = 2000;
/// Exit status that a shell reports after SIGKILL.
const KILLED_STATUS: u8 = 137;

/// The local user who runs a job, as the kernel has told the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobUser {
    pub id: u32,
    /// The id again, if the user has no name.
    pub name: String,
}

impl JobUser {
    pub fn is_root(&self) -> bool {
        self.id == 0
    }

    pub fn may_report(&self, expectation: &Expectation) -> bool {
        self.is_root()
            || [&self.name, &self.id.to_string()].iter().any(|user| expectation.users.contains(*user))
    }
}

/// A single beat, or the end of a wrapped command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobResult {
    pub receipt: Receipt,
    /// The command was told to stop. That fails a job, but is no result of a service.
    pub was_stopped: bool,
    /// The wrapper has not told the agent of the end, so the receipt has the time of the start. Any later receipt of the
    /// machine takes its place, because the wrapper may have reached the store itself.
    #[serde(default)]
    pub is_inferred: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningJob {
    pub name: HeartbeatName,
    pub user: JobUser,
    pub since: RecordTime,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingResult {
    pub name: HeartbeatName,
    pub user: JobUser,
    pub result: JobResult,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedJobs {
    /// By the process id of the wrapper.
    pub running: BTreeMap<i32, RunningJob>,
    /// In the order of their arrival.
    pub results: Vec<PendingResult>,
}

impl WatchedJobs {
    /// Adds a result, unless its user has too many. A job keeps only its last success and its last failure, so that a long
    /// store outage costs no more than a short one.
    pub fn add_result(&mut self, new: PendingResult) -> bool {
        let kind =
            |JobResult { receipt, was_stopped, is_inferred }| (receipt.status == 0, was_stopped, is_inferred);
        self.results.retain(|old| {
            (&old.name, &old.user, kind(old.result)) != (&new.name, &new.user, kind(new.result))
        });
        let of_user = self.results.iter().filter(|old| old.user == new.user).count();
        let has_room =
            new.user.is_root() || of_user < MAX_RESULTS_PER_USER && self.results.len() < MAX_RESULTS;
        self.results.extend(has_room.then_some(new));
        has_room
    }

    /// Turns a running job into a failure, because its wrapper is gone.
    pub fn interrupt(&mut self, wrapper: i32, cause: Interruption, now: RecordTime) {
        let Some(RunningJob { name, user, since }) = self.running.remove(&wrapper) else { return };
        let is_inferred = cause != Interruption::WrapperKilled;
        let end = if is_inferred { since } else { now };
        let receipt = Receipt {
            is_retried: true,
            duration_seconds: since.age_seconds(end.into()).try_into().ok(),
            interruption: Some(cause),
            ..Receipt::new(end.into(), KILLED_STATUS)
        };
        self.add_result(PendingResult {
            name,
            user,
            result: JobResult { receipt, was_stopped: true, is_inferred },
        });
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn result(name: &str, user: u32, second: i64, status: u8) -> PendingResult {
        let receipt = Receipt::new(Timestamp::from_second(second).unwrap(), status);
        let result = JobResult { receipt, was_stopped: false, is_inferred: false };
        PendingResult {
            name: name.parse().unwrap(),
            user: JobUser { id: user, name: user.to_string() },
            result,
        }
    }

    #[test]
    fn a_job_keeps_its_last_success_and_its_last_failure_and_no_user_replaces_those_of_another() {
        let mut jobs = WatchedJobs::default();
        for (second, status) in (0..).zip([0, 3, 7, 0, 0]) {
            assert!(jobs.add_result(result("dump", 0, second, status)));
        }
        jobs.add_result(result("dump", 1000, 5, 1));
        assert_eq!(
            jobs.results,
            [result("dump", 0, 2, 7), result("dump", 0, 4, 0), result("dump", 1000, 5, 1)]
        );
    }

    #[test]
    fn a_user_with_too_many_results_takes_no_room_from_others() {
        let mut jobs = WatchedJobs::default();
        let mut accepted = |user| {
            (0..=MAX_RESULTS_PER_USER)
                .filter(|job| jobs.add_result(result(&job.to_string(), user, 0, 0)))
                .count()
        };
        let counts = Vec::from_iter((1..=11).chain([0]).map(&mut accepted));
        assert_eq!(counts, [[MAX_RESULTS_PER_USER; 10].as_slice(), &[0, MAX_RESULTS_PER_USER + 1]].concat());
    }
}
