//! Delivers the results of systemd jobs to the tasks that wait for them.
//!
//! A job can end before the reply with its path is read, so recent results are kept.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::oneshot;

use crate::JobResult;

/// Number of recent systemd job results to keep. They are kept because a job can finish before its caller starts waiting
/// for it. The limit is far above the number of jobs that can finish in that gap.
const MAX_RECENT_RESULTS: usize = 4096;

/// Shared table of job results and waiters; cheap to clone.
#[derive(Clone, Default)]
pub(super) struct JobTracker(Arc<Mutex<JobTable>>);

#[derive(Default)]
struct JobTable {
    /// Number of times that the D-Bus connection has been lost. If this number changes after a job was requested, the
    /// job's result will never arrive.
    connection_epoch: u64,
    waiting: BTreeMap<String, Vec<oneshot::Sender<JobResult>>>,
    recent: VecDeque<(String, JobResult)>,
}

impl JobTracker {
    fn table(&self) -> MutexGuard<'_, JobTable> {
        self.0.lock().expect("jobs lock poisoned")
    }

    /// Returns how often the connection has been lost. Read it before requesting a job, and pass it to
    /// [`Self::wait_for_result`].
    pub(crate) fn connection_epoch(&self) -> u64 {
        self.table().connection_epoch
    }

    /// Waits for the result of a systemd job. `epoch` is the value that [`Self::connection_epoch`] returned before the
    /// job was requested. Returns `None` if the D-Bus connection has been lost since then.
    pub(crate) async fn wait_for_result(&self, job: &str, epoch: u64) -> Option<JobResult> {
        let end = {
            let mut table = self.table();
            if let Some((_, result)) = table.recent.iter().rev().find(|(ended, _)| ended == job) {
                return Some(result.clone());
            }
            if table.connection_epoch != epoch {
                return None;
            }
            let (sender, receiver) = oneshot::channel();
            table.waiting.entry(job.into()).or_default().push(sender);
            receiver
        };
        end.await.ok()
    }

    /// Stores a job's result and wakes its waiters.
    pub(crate) fn record_result(&self, job: &str, result: JobResult) {
        let waiting = {
            let mut table = self.table();
            if table.recent.len() == MAX_RECENT_RESULTS {
                table.recent.pop_front();
            }
            table.recent.push_back((job.into(), result.clone()));
            table.waiting.remove(job).unwrap_or_default()
        };
        for waiter in waiting {
            // The waiter may have been dropped.
            let _ = waiter.send(result.clone());
        }
    }

    /// Records that the D-Bus connection was lost, and makes all pending waits for job results fail.
    pub(crate) fn handle_connection_loss(&self) {
        let mut table = self.table();
        table.connection_epoch += 1;
        table.waiting.clear();
        table.recent.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn result_is_kept_for_a_late_waiter() {
        let jobs = JobTracker::default();
        let epoch = jobs.connection_epoch();
        jobs.record_result("/job/1", JobResult::Done);
        assert_eq!(jobs.wait_for_result("/job/1", epoch).now_or_never(), Some(Some(JobResult::Done)));
    }

    #[tokio::test]
    async fn all_waiters_get_the_result() {
        let jobs = JobTracker::default();
        let epoch = jobs.connection_epoch();
        let (one, two, ()) = tokio::join!(
            jobs.wait_for_result("/job/7", epoch),
            jobs.wait_for_result("/job/7", epoch),
            async {
                jobs.record_result("/job/7", JobResult::Failed);
            }
        );
        assert_eq!((one, two), (Some(JobResult::Failed), Some(JobResult::Failed)));
    }

    #[tokio::test]
    async fn a_lost_connection_ends_the_waiting() {
        let jobs = JobTracker::default();
        let epoch = jobs.connection_epoch();
        let (result, ()) =
            tokio::join!(jobs.wait_for_result("/job/7", epoch), async { jobs.handle_connection_loss() });
        assert_eq!(result, None);
        assert_eq!(jobs.wait_for_result("/job/8", epoch).now_or_never(), Some(None));
    }
}
