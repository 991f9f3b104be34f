//! Supervises a node's background tasks: stops them with the node and reports their panics.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::log::faults;

/// Raised when an essential task panics. Clones share the signal.
#[derive(Clone, Debug, Default)]
pub struct PanicSignal(watch::Sender<Option<&'static str>>);

/// Raises a [`PanicSignal`] if dropped during a panic.
#[derive(Debug)]
pub struct PanicGuard {
    alarm: PanicSignal,
    task_name: &'static str,
}

impl PanicSignal {
    /// Returns a guard to hold while the task named `what` runs.
    pub fn guard(&self, what: &'static str) -> PanicGuard {
        PanicGuard { alarm: self.clone(), task_name: what }
    }

    /// Whether a supervised task has panicked.
    pub fn is_raised(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits for a panic and returns the name of the task.
    pub async fn raised(&self) -> &'static str {
        let mut raised = self.0.subscribe();
        // Cannot fail: `self` keeps the sender alive.
        let what = raised.wait_for(Option::is_some).await.map(|what| *what);
        match what {
            Ok(Some(what)) => what,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.alarm.0.send_replace(Some(self.task_name));
        }
    }
}

#[derive(Debug, Default)]
pub struct NodeTasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl NodeTasks {
    /// Spawns a task named `what`. A panic in it raises `alarm`.
    pub fn spawn(
        &self,
        alarm: &PanicSignal,
        what: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let (guard, stop) = (alarm.guard(what), self.stop.clone());
        self.tracker.spawn(async move {
            let _guard = guard;
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = work => {}
                () = faults::panic_on_request(what) => {}
            }
        });
    }

    /// Cancels all tasks and waits until they have ended.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// Spawns a thread that requests depend on. A panic in it aborts the process, because a graceful shutdown would wait for
/// it forever.
pub fn spawn_essential_thread(name: &'static str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let supervised = move || {
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            tracing::error!(thread = name, "essential thread panicked; aborting the node");
            std::process::abort();
        }
    };
    std::thread::Builder::new().name(name.into()).spawn(supervised).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_panics_raises_the_alarm_and_one_that_ends_does_not() {
        let (tasks, alarm) = (NodeTasks::default(), PanicSignal::default());
        tasks.spawn(&alarm, "the quiet one", async {});
        tasks.spawn(&alarm, "the loud one", async {
            tokio::task::yield_now().await;
            panic!("on purpose");
        });
        assert_eq!(alarm.raised().await, "the loud one");
    }

    #[tokio::test]
    async fn tasks_that_would_wait_for_ever_end() {
        let (tasks, alarm) = (NodeTasks::default(), PanicSignal::default());
        let (alive, mut gone) = tokio::sync::mpsc::channel::<()>(1);
        tasks.spawn(&alarm, "the waiting one", async move {
            std::future::pending::<()>().await;
            drop(alive);
        });
        tasks.shutdown().await;
        assert_eq!(gone.recv().await, None);
    }
}
