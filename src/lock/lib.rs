//! Locks and leader election for applications, built on a queue of expiring keys.
//!
//! Each contender creates a ticket: an in-order key (`POST`) whose TTL it keeps refreshing. The first tickets in the
//! queue hold the lock. A holder that cannot refresh its ticket stops working before the key expires, and only then does
//! the next ticket move up.
//!
//! [`LockedCommand`] runs a program only while the lock is held, and [`transient_unit`] has systemd enforce that. Both
//! also serve the locks of the v3 API, through [`HeldLock`].

mod command;
mod foreground;
mod held;
mod invocation;
pub mod queue;
mod surroundings;
pub mod transient_unit;
mod unit_processes;

pub use command::{LockedCommand, RunError};
pub use held::{HeldLock, LockLossReason, LockMissingError, keep_alive};
pub use invocation::continue_invocation;
pub use surroundings::same_surroundings;

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};

use muster_base::util::backoff::Backoff;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions};
use muster_model::{self as model, LOCKS_DIR};

use queue::{LockQueueEntry, LockQueuePosition, LockTicket, queue_position};

/// Event actions that remove a key.
const KEY_REMOVAL_ACTIONS: [&str; 3] = ["delete", "compareAndDelete", "expire"];

#[derive(Debug, thiserror::Error)]
pub enum LockSessionError {
    #[error("cannot take the lock: {0}")]
    Store(#[from] ClientError),
    /// A process earlier in the lock's queue has specified a different maximum number of holders (slots).
    #[error("{hostname} (pid {pid}) holds or waits for this lock with {theirs} slots, not {ours}")]
    SlotMismatch { hostname: String, pid: u32, theirs: u32, ours: u32 },
    #[error("timed out waiting for the lock")]
    Timeout,
}

/// This process's participation in a distributed lock. It owns a *ticket*: a key with a TTL in the lock's queue.
pub struct LockSession {
    client: Client,
    dir: String,
    key: String,
    ttl: u64,
    ticket: LockTicket,
    /// Time at which the last successful TTL refresh of this session's key was sent.
    refreshed_at: Instant,
}

impl LockSession {
    /// Joins the queue of the lock `name` by creating a key with a TTL of `ttl` seconds. Retries while the store is
    /// unavailable.
    ///
    /// Do not cancel this future, because that may leave the key in the queue. To give up, await the result and call
    /// `release`.
    pub async fn enqueue(
        client: Client,
        name: &str,
        ticket: LockTicket,
        ttl: u64,
    ) -> Result<Self, LockSessionError> {
        let mut session = Self {
            client,
            dir: model::lock_dir(name),
            key: String::new(),
            ttl,
            ticket,
            refreshed_at: Instant::now(),
        };
        session.create_ticket().await?;
        Ok(session)
    }

    async fn create_ticket(&mut self) -> Result<(), LockSessionError> {
        let text = serde_json::to_string(&self.ticket).unwrap_or_default();
        let mut backoff = self.retry_backoff();
        let outage_log = LogThrottle::log_once_until_reset();
        loop {
            let sent_at = Instant::now();
            let key = match self.client.post(&self.dir, &text, Some(self.ttl)).await {
                Ok(response) => response.node.key,
                // The request may have created the ticket even though no response arrived.
                Err(ClientError::UnknownOutcome { .. }) => {
                    match self
                        .retry_backoff()
                        .retry(async || self.find_ticket_key().await, ignore_unavailable_error)
                        .await?
                    {
                        Some(key) => key,
                        None => continue,
                    }
                }
                Err(error) if error.is_unavailable() => {
                    if outage_log.should_log_now() {
                        tracing::warn!(%error, "cannot join the lock's wait queue: store unreachable; retrying");
                    }
                    backoff.wait().await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            (self.key, self.refreshed_at) = (key, sent_at);
            return Ok(());
        }
    }

    /// Searches the lock's queue for the entry with this session's nonce, and returns its key.
    async fn find_ticket_key(&self) -> Result<Option<String>, ClientError> {
        let (queue, _) = read_queue(&self.client, &self.dir).await?;
        Ok(queue.into_iter().find(|entry| entry.ticket.nonce == self.ticket.nonce).map(|entry| entry.key))
    }

    /// Waits for the lock and returns the fencing token. Calls `on_wait` with the current holders whenever the queue
    /// changes.
    ///
    /// Times out if the store shows after `deadline` that other processes still hold the lock. While the store is
    /// unavailable, the wait continues even past `deadline`.
    pub async fn acquire(
        &mut self,
        deadline: Option<Instant>,
        mut on_wait: impl FnMut(&[LockQueueEntry]),
    ) -> Result<u64, LockSessionError> {
        let mut backoff = self.retry_backoff();
        loop {
            let (queue, index) = self
                .retry_backoff()
                .retry(async || read_queue(&self.client, &self.dir).await, ignore_unavailable_error)
                .await?;
            match queue_position(&queue, &self.key) {
                LockQueuePosition::Holding(token) => {
                    // Refresh first, because a store outage may have outlasted the ticket's TTL.
                    let requested_at = Instant::now();
                    match self.refresh().await {
                        Ok(()) if self.refreshed_at >= requested_at => return Ok(token),
                        Ok(()) => backoff.wait().await,
                        Err(_) => self.create_ticket().await?,
                    }
                    continue;
                }
                LockQueuePosition::Waiting(_)
                    if deadline.is_some_and(|deadline| deadline <= Instant::now()) =>
                {
                    return Err(LockSessionError::Timeout);
                }
                LockQueuePosition::Waiting(holders) => on_wait(holders),
                // The ticket expired during an outage or was deleted.
                LockQueuePosition::Missing => {
                    self.create_ticket().await?;
                    continue;
                }
                LockQueuePosition::SlotMismatch(other) => {
                    let (hostname, pid) = (other.ticket.hostname.clone(), other.ticket.pid);
                    let (theirs, ours) = (other.ticket.slots, self.ticket.slots);
                    return Err(LockSessionError::SlotMismatch { hostname, pid, theirs, ours });
                }
            }
            let mut changes = self.client.watch(&self.dir, true, Some(index));
            loop {
                let max_wait = deadline.map_or(self.refresh_interval(), |deadline| {
                    self.refresh_interval().min(deadline.saturating_duration_since(Instant::now()))
                });
                let has_changed = timeout(max_wait, changes.next()).await.is_ok();
                // The outer loop recreates a missing ticket.
                if self.refresh().await.is_err()
                    || has_changed
                    || deadline.is_some_and(|deadline| deadline <= Instant::now())
                {
                    break;
                }
            }
        }
    }

    /// Releases the lock, or stops waiting for it, by deleting this session's key. If the deletion fails, the key
    /// expires after its TTL.
    pub async fn release(self) -> Result<(), ClientError> {
        let mut key = Some(self.key.clone());
        while let Some(ticket_key) = key.take() {
            match self.client.delete(&ticket_key, &DeleteOptions::default()).await {
                // The ticket may have been recreated under an unknown key by a request whose response was lost.
                Err(error) if error.is_not_found() => key = self.find_ticket_key().await?,
                outcome => drop(outcome?),
            }
        }
        // Remove the lock's directory; this succeeds only if it is empty.
        let options = DeleteOptions { dir: true, ..DeleteOptions::default() };
        let _ = self.client.delete(&self.dir, &options).await;
        Ok(())
    }

    fn retry_backoff(&self) -> Backoff {
        Backoff::for_ttl_refresh(Duration::from_secs(self.ttl))
    }

    fn refresh_interval(&self) -> Duration {
        Duration::from_secs(self.ttl) / 10
    }
}

impl HeldLock for LockSession {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl)
    }

    fn refreshed_at(&self) -> Instant {
        self.refreshed_at
    }

    fn refresh(&mut self) -> BoxFuture<'_, Result<(), LockMissingError>> {
        Box::pin(async {
            let options = PutOptions {
                ttl: Some(self.ttl),
                refresh: true,
                prev_exist: Some(true),
                ..PutOptions::default()
            };
            let sent_at = Instant::now();
            match self.client.put(&self.key, &options).await {
                Ok(_) => self.refreshed_at = sent_at,
                Err(error) if error.is_not_found() => return Err(LockMissingError),
                Err(_) => {}
            }
            Ok(())
        })
    }

    fn removal(&self) -> BoxFuture<'static, ()> {
        let (client, key) = (self.client.clone(), self.key.clone());
        Box::pin(async move {
            let mut watch = client.watch(&key, false, None);
            loop {
                match watch.next().await {
                    Ok(event) if KEY_REMOVAL_ACTIONS.contains(&event.action.as_str()) => return,
                    Ok(_) => {}
                    // The store's data may have been replaced.
                    Err(ClientError::HistoryCleared { .. }) => {
                        let ticket = client.get(&key, &GetOptions::linearizable()).await;
                        if ticket.as_ref().is_err_and(ClientError::is_not_found) {
                            return;
                        }
                        watch = client.watch(&key, false, ticket.ok().map(|response| response.index));
                    }
                    // The next refresh notices a removal too.
                    Err(_) => std::future::pending().await,
                }
            }
        })
    }
}

/// Returns a lock's holders and waiters in queue order, and the store index.
pub async fn read_queue(client: &Client, directory: &str) -> Result<(Vec<LockQueueEntry>, u64), ClientError> {
    let options = GetOptions { recursive: true, sorted: true, ..GetOptions::linearizable() };
    let (nodes, index) = match client.get(directory, &options).await {
        Ok(response) => (response.node.nodes, response.index),
        Err(error) if error.is_not_found() => (Vec::new(), error.etcd_error().map_or(0, |api| api.index)),
        Err(error) => return Err(error),
    };
    let entry = |node: muster_client::KeyNode| {
        let ticket = serde_json::from_str(node.value.as_deref()?).ok()?;
        Some(LockQueueEntry { key: node.key, token: node.created_index, ticket })
    };
    let mut queue: Vec<LockQueueEntry> = nodes.into_iter().filter_map(entry).collect();
    queue.sort_by_key(|entry| entry.token);
    Ok((queue, index))
}

/// Returns the names of all locks that have a directory in the store.
pub async fn lock_names(client: &Client) -> Result<Vec<String>, ClientError> {
    match client.get(LOCKS_DIR, &GetOptions::linearizable()).await {
        Ok(response) => {
            let names = response
                .node
                .nodes
                .into_iter()
                .filter_map(|node| Some(node.key.rsplit('/').next()?.to_string()));
            Ok(names.collect())
        }
        Err(error) if error.is_not_found() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn ignore_unavailable_error(error: ClientError) -> Result<(), ClientError> {
    if error.is_unavailable() { Ok(()) } else { Err(error) }
}
