//! Runs the streams of an HTTP/2 connection in the connection's own task.
//!
//! With a task per stream, Tokio runs the connection right after each stream that has output, so every message costs a
//! system call. Here all ready streams run first, and their output shares one write.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::task::coop::unconstrained;

type StreamFuture = BoxFuture<'static, ()>;

/// Collects the streams that hyper has accepted.
#[derive(Clone, Default)]
pub struct StreamExecutor(Arc<Mutex<Vec<StreamFuture>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        self.0.lock().expect("accepted streams lock poisoned").push(Box::pin(stream));
    }
}

#[derive(Default)]
pub struct ConnectionStreams {
    accepted: StreamExecutor,
    running: FuturesUnordered<StreamFuture>,
}

impl ConnectionStreams {
    pub fn executor(&self) -> StreamExecutor {
        self.accepted.clone()
    }

    /// Polls `connection` and its streams. Returns the connection's result.
    pub fn poll<C: Future>(&mut self, connection: Pin<&mut C>, context: &mut Context<'_>) -> Poll<C::Output> {
        self.poll_running(context);
        let ended = connection.poll(context);
        self.running.extend(self.accepted.0.lock().expect("accepted streams lock poisoned").drain(..));
        // A stream with output wakes the connection, and thereby this task.
        self.poll_running(context);
        ended
    }

    fn poll_running(&mut self, context: &mut Context<'_>) {
        // If Tokio's budget for the task ran out, all remaining streams would be polled in vain, again and again.
        let all = unconstrained(async { while self.running.next().await.is_some() {} });
        let _: Poll<()> = pin!(all).poll(context);
    }
}
