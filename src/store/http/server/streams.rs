//! Runs the streams of an HTTP/2 connection in the connection's own task.
//!
//! If each stream had its own task, Tokio would poll the connection after every stream's output, at one system call per
//! message. Here all ready streams are polled first, so their output is sent in one write.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::task::coop::unconstrained;

type StreamFuture = BoxFuture<'static, ()>;

/// Executor that queues hyper's new HTTP/2 streams for the connection's task instead of spawning them.
#[derive(Clone, Default)]
pub(crate) struct StreamExecutor(Arc<Mutex<Vec<StreamFuture>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        self.0.lock().expect("accepted streams lock poisoned").push(Box::pin(stream));
    }
}

#[derive(Default)]
pub(crate) struct ConnectionStreams {
    accepted: StreamExecutor,
    running: FuturesUnordered<StreamFuture>,
}

impl ConnectionStreams {
    pub(crate) fn executor(&self) -> StreamExecutor {
        self.accepted.clone()
    }

    /// Polls `connection` and its streams. Returns the connection's result.
    pub(crate) fn poll<C: Future>(
        &mut self,
        connection: Pin<&mut C>,
        context: &mut Context<'_>,
    ) -> Poll<C::Output> {
        self.poll_running(context);
        let ended = connection.poll(context);
        self.running.extend(self.accepted.0.lock().expect("accepted streams lock poisoned").drain(..));
        // Poll the new streams too. Any output wakes this task again, which then polls the connection to send it.
        self.poll_running(context);
        ended
    }

    fn poll_running(&mut self, context: &mut Context<'_>) {
        // Bypass Tokio's cooperative budget. Once it is used up, every remaining stream would be polled repeatedly
        // without making progress.
        let all = unconstrained(async { while self.running.next().await.is_some() {} });
        let _: Poll<()> = pin!(all).poll(context);
    }
}
