//! Runs slow work on background threads, optionally at low priority.

use std::any::Any;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};

use rustix::process::setpriority_process;
use rustix::thread::gettid;
use tokio::sync::oneshot;

/// The lowest priority in setpriority(2).
const LOWEST_PRIORITY_NICE_VALUE: i32 = 19;

/// Runs `work` on a new thread and returns its result. A panic becomes an error.
pub(crate) async fn run_on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    let thread = move || {
        // The caller may have been cancelled.
        let _ = sender.send(work());
    };
    std::thread::Builder::new().name(name.into()).spawn(thread)?;
    receiver.await.map_err(|_| io::Error::other(format!("thread {name} panicked")))?
}

/// Sets the calling thread's nice value, from 0 to 19.
pub fn lower_thread_priority(nice: i32) {
    // On Linux, setpriority(2) accepts a thread id and affects only that thread.
    if let Err(error) = setpriority_process(Some(gettid()), nice) {
        tracing::info!(%error, "cannot lower the thread priority; background work may slow down requests");
    }
}

/// Runs `work` on tokio's blocking pool without waiting, or inline if there is no runtime.
pub(crate) fn run_detached(work: impl FnOnce() + Send + 'static) {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) => drop(runtime.spawn_blocking(work)),
        Err(_) => work(),
    }
}

/// Drops `value` on a dedicated thread. Use it for large structures whose deallocation would stall Raft or a request.
pub fn drop_in_background(value: impl Send + 'static) {
    static QUEUE: OnceLock<Option<Sender<Box<dyn Any + Send>>>> = OnceLock::new();
    let start = || {
        let (queue, discarded) = channel::<Box<dyn Any + Send>>();
        let thread = std::thread::Builder::new().name("discard".into());
        let started = thread.spawn(move || discarded.into_iter().for_each(drop));
        if let Err(error) = &started {
            tracing::warn!(%error, "cannot start the thread that frees large values; requests may be delayed");
        }
        started.is_ok().then_some(queue)
    };
    if let Some(queue) = QUEUE.get_or_init(start) {
        // If sending fails, the value is dropped here.
        let _ = queue.send(Box::new(value));
    }
}

/// Calls `step` repeatedly until it returns `false` or fails. The calls run on a separate thread with the lowest
/// priority. Once `is_urgent` is set, the remaining calls run on the calling thread at its normal priority.
pub(crate) fn run_at_low_priority(
    is_urgent: &AtomicBool,
    step: &mut (dyn FnMut() -> io::Result<bool> + Send),
) -> io::Result<()> {
    let low_priority_work = || {
        // This thread cannot raise its priority again without privileges, so it exits if the work becomes urgent.
        lower_thread_priority(LOWEST_PRIORITY_NICE_VALUE);
        while !is_urgent.load(Ordering::Acquire) {
            if !step()? {
                return Ok(false);
            }
        }
        Ok(true)
    };
    let result = std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().name("gently".into()).spawn_scoped(scope, low_priority_work)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the low-priority worker thread panicked")))
    });
    let mut has_more = result?;
    while has_more {
        has_more = step()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread::{ThreadId, current};

    use super::*;

    fn priority() -> i32 {
        rustix::process::getpriority_process(Some(gettid())).unwrap()
    }

    #[test]
    fn work_runs_at_low_priority_until_urgent() {
        let before = priority();
        let is_urgent = AtomicBool::new(false);
        let mut seen = Vec::new();
        let mut step = || {
            seen.push(priority());
            is_urgent.store(seen.len() >= 2, Ordering::Release);
            Ok(seen.len() < 4)
        };
        run_at_low_priority(&is_urgent, &mut step).unwrap();
        assert_eq!(seen, [LOWEST_PRIORITY_NICE_VALUE, LOWEST_PRIORITY_NICE_VALUE, before, before]);
        assert_eq!(priority(), before);
        let mut failing = || Err(io::Error::other("on purpose"));
        assert_eq!(run_at_low_priority(&is_urgent, &mut failing).unwrap_err().to_string(), "on purpose");
    }

    #[test]
    fn value_is_dropped_on_another_thread() {
        struct DropReporter(mpsc::Sender<ThreadId>);
        impl Drop for DropReporter {
            fn drop(&mut self) {
                self.0.send(current().id()).unwrap();
            }
        }
        let (tell, told) = mpsc::channel();
        drop_in_background(DropReporter(tell));
        assert_ne!(told.recv().unwrap(), current().id());
    }
}
