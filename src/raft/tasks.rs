//! Supervises a node's background tasks: stops them with the node and reports their panics.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::future::BoxFuture;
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
    signal: PanicSignal,
    task_name: &'static str,
}

impl PanicSignal {
    /// Returns a guard that raises this signal if the task `task_name` panics. The task must hold the guard while it
    /// runs.
    pub fn guard(&self, task_name: &'static str) -> PanicGuard {
        PanicGuard { signal: self.clone(), task_name }
    }

    pub fn is_raised(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits for a panic and returns the name of the task.
    pub async fn wait_for_panic(&self) -> &'static str {
        let mut raised = self.0.subscribe();
        // Cannot fail: `self` keeps the sender alive.
        let task_name = raised.wait_for(Option::is_some).await.map(|task_name| *task_name);
        match task_name {
            Ok(Some(task_name)) => task_name,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.signal.0.send_replace(Some(self.task_name));
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct NodeTasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl NodeTasks {
    /// Spawns a task named `task_name`. A panic in it raises `signal`.
    pub(crate) fn spawn(
        &self,
        signal: &PanicSignal,
        task_name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_boxed(signal, task_name, Box::pin(work));
    }

    fn spawn_boxed(&self, signal: &PanicSignal, task_name: &'static str, work: BoxFuture<'static, ()>) {
        let (guard, stop) = (signal.guard(task_name), self.stop.clone());
        self.tracker.spawn(async move {
            let _guard = guard;
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = work => {}
                () = faults::panic_on_test_request(task_name) => {}
            }
        });
    }

    /// Cancels all tasks and waits until they have ended.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// Spawns a thread without which the node cannot serve requests. If the thread panics, the process aborts. A graceful
/// shutdown would hang, waiting for requests that can no longer finish.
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
    async fn only_a_panicking_task_triggers_the_panic_signal() {
        let (tasks, signal) = (NodeTasks::default(), PanicSignal::default());
        tasks.spawn(&signal, "the quiet one", async {});
        tasks.spawn(&signal, "the loud one", async {
            tokio::task::yield_now().await;
            panic!("on purpose");
        });
        assert_eq!(signal.wait_for_panic().await, "the loud one");
    }

    #[tokio::test]
    async fn shutdown_cancels_pending_tasks() {
        let (tasks, signal) = (NodeTasks::default(), PanicSignal::default());
        let (alive, mut gone) = tokio::sync::mpsc::channel::<()>(1);
        tasks.spawn(&signal, "the waiting one", async move {
            std::future::pending::<()>().await;
            drop(alive);
        });
        tasks.shutdown().await;
        assert_eq!(gone.recv().await, None);
    }
}
