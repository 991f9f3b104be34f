//! Delivers the results of systemd jobs to the tasks that wait for them.
//!
//! A job can end before the reply with its path is read, so recent results are kept.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::oneshot;

use super::JobResult;

/// Far more than the number of jobs that can end between a reply's arrival and its processing.
const MAX_RECENT_RESULTS: usize = 4096;

/// Shared table of job results and waiters; cheap to clone.
#[derive(Clone, Default)]
pub(super) struct JobTracker(Arc<Mutex<JobTable>>);

#[derive(Default)]
struct JobTable {
    /// Incremented on each lost connection. Results of jobs from an earlier epoch never arrive.
    connection_epoch: u64,
    waiting: BTreeMap<String, Vec<oneshot::Sender<JobResult>>>,
    recent: VecDeque<(String, JobResult)>,
}

impl JobTracker {
    fn table(&self) -> MutexGuard<'_, JobTable> {
        self.0.lock().expect("jobs lock poisoned")
    }

    /// Read this before requesting a job, and pass it to [`Self::result_of`].
    pub fn connection_epoch(&self) -> u64 {
        self.table().connection_epoch
    }

    /// Waits for a job requested in the connection epoch `era`. Returns `None` if the connection has been lost since.
    pub async fn result_of(&self, job: &str, era: u64) -> Option<JobResult> {
        let end = {
            let mut book = self.table();
            if let Some((_, result)) = book.recent.iter().rev().find(|(ended, _)| ended == job) {
                return Some(result.clone());
            }
            if book.connection_epoch != era {
                return None;
            }
            let (sender, receiver) = oneshot::channel();
            book.waiting.entry(job.into()).or_default().push(sender);
            receiver
        };
        end.await.ok()
    }

    /// Stores a job's result and wakes its waiters.
    pub fn ended(&self, job: &str, result: JobResult) {
        let waiting = {
            let mut book = self.table();
            if book.recent.len() == MAX_RECENT_RESULTS {
                book.recent.pop_front();
            }
            book.recent.push_back((job.into(), result.clone()));
            book.waiting.remove(job).unwrap_or_default()
        };
        for waiter in waiting {
            // The waiter may have been dropped.
            let _ = waiter.send(result.clone());
        }
    }

    /// Fails all waiters and starts a new connection epoch.
    pub fn connection_lost(&self) {
        let mut book = self.table();
        book.connection_epoch += 1;
        book.waiting.clear();
        book.recent.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn a_job_that_ended_before_anyone_asked_is_known() {
        let jobs = JobTracker::default();
        let era = jobs.connection_epoch();
        jobs.ended("/job/1", JobResult::Done);
        assert_eq!(jobs.result_of("/job/1", era).now_or_never(), Some(Some(JobResult::Done)));
    }

    #[tokio::test]
    async fn those_who_wait_are_told() {
        let jobs = JobTracker::default();
        let era = jobs.connection_epoch();
        let (one, two, ()) =
            tokio::join!(jobs.result_of("/job/7", era), jobs.result_of("/job/7", era), async {
                jobs.ended("/job/7", JobResult::Failed);
            });
        assert_eq!((one, two), (Some(JobResult::Failed), Some(JobResult::Failed)));
    }

    #[tokio::test]
    async fn a_lost_connection_ends_the_waiting() {
        let jobs = JobTracker::default();
        let era = jobs.connection_epoch();
        let (result, ()) = tokio::join!(jobs.result_of("/job/7", era), async { jobs.connection_lost() });
        assert_eq!(result, None);
        assert_eq!(jobs.result_of("/job/8", era).now_or_never(), Some(None));
    }
}
