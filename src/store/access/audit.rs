//! Audit log of changes made while auth is enabled. A dedicated thread writes it, so requests do not wait for the
//! journal.
//!
//! Changes by human users are never dropped: a request reserves queue space first and is rejected if there is none.
//! Other entries are rate-limited, and the dropped ones are counted.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use muster_config::AuditScope;
use muster_daemon::logging::AUDIT_LOG_TARGET;
use muster_model::builtin_roles::{MACHINE_USER_PREFIX, STORE_USER_PREFIX};

/// Error message for a write that is rejected because the audit log queue is full.
pub(crate) const QUEUE_FULL_MESSAGE: &str = "the audit log queue is full; nothing was changed";

/// Maximum number of queued audit lines, counted separately for human users and for all other clients. Each line holds
/// a key of at most 8 KiB.
const MAX_QUEUED_LINES: usize = 1024;

/// Maximum time that a human user's request waits for space in the audit log queue.
const QUEUE_SPACE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of audit lines per second for denied requests and for requests from machines, store nodes and
/// anonymous clients.
const THROTTLE_LINES_PER_SECOND: u64 = 100;

/// Maximum time to wait at shutdown for the queued audit lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditOutcome {
    Done,
    /// A precondition failed, or the request was invalid.
    Refused,
    /// The client lacks permission.
    Denied,
    /// The request timed out or the client disconnected; the change may still take effect.
    Unknown,
}

/// An audited request. Never contains a key's value.
#[derive(Clone, Debug)]
pub struct AuditEntry {
    /// Name of the requesting user; `None` for an anonymous client.
    pub user: Option<String>,
    pub client_address: SocketAddr,
    pub method: String,
    /// Short name of the operation, such as `set`.
    pub action: &'static str,
    /// Key that the request writes. For a request outside `/v2/keys`, this is the URL path.
    pub key: String,
    /// Preconditions of the write, such as `prevValue,prevIndex`. Empty for an unconditional write.
    pub condition: &'static str,
    pub outcome: AuditOutcome,
    /// Store index after the request; 0 if unknown.
    pub index: u64,
}

/// Whether `user` is an account created by an operator, as opposed to a guest, a machine or a store node.
pub(crate) fn is_human_user(user: Option<&str>) -> bool {
    user.is_some_and(|name| !name.starts_with(MACHINE_USER_PREFIX) && !name.starts_with(STORE_USER_PREFIX))
}

pub struct AuditLog {
    scope: AuditScope,
    lines: Sender<(AuditEntry, OwnedSemaphorePermit)>,
    human_user_queue_permits: Arc<Semaphore>,
    throttled_queue_permits: Arc<Semaphore>,
    dropped_lines: Arc<AtomicU64>,
    queue_timeout: Duration,
}

/// Error returned if the audit log queue stays full until the timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditQueueFull;

impl AuditLog {
    /// Starts the writer thread, which exits when this value is dropped.
    pub fn start(scope: AuditScope) -> io::Result<Self> {
        let (lines, receiver) = mpsc::channel();
        let dropped = Arc::new(AtomicU64::new(0));
        let drop_counter = dropped.clone();
        muster_raft::spawn_essential_thread("audit", move || {
            run_writer(&receiver, &drop_counter, log_entry)
        })?;
        let new_permits = || Arc::new(Semaphore::new(MAX_QUEUED_LINES));
        Ok(Self {
            scope,
            lines,
            human_user_queue_permits: new_permits(),
            throttled_queue_permits: new_permits(),
            dropped_lines: dropped,
            queue_timeout: QUEUE_SPACE_TIMEOUT,
        })
    }

    /// Returns whether the `store.audit` setting requires a write to be logged. `refresh` says whether the write is only
    /// a TTL refresh.
    pub fn should_log(&self, refresh: bool) -> bool {
        match self.scope {
            AuditScope::Off => false,
            AuditScope::Changes => !refresh,
            AuditScope::All => true,
        }
    }

    /// Reserves space for one line in the audit queue. If the queue is full, a human user's request waits and fails on
    /// timeout. Any other request gets `None` at once, and its line is counted as dropped.
    pub async fn reserve_queue_slot(
        &self,
        is_human: bool,
    ) -> Result<Option<OwnedSemaphorePermit>, AuditQueueFull> {
        if !is_human {
            let permit = self.throttled_queue_permits.clone().try_acquire_owned().ok();
            if permit.is_none() {
                self.dropped_lines.fetch_add(1, Ordering::Relaxed);
            }
            return Ok(permit);
        }
        match tokio::time::timeout(self.queue_timeout, self.human_user_queue_permits.clone().acquire_owned())
            .await
        {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(AuditQueueFull),
        }
    }

    pub fn write(&self, entry: AuditEntry, permit: OwnedSemaphorePermit) {
        // Sending cannot fail, because the writer thread outlives `self`.
        let _ = self.lines.send((entry, permit));
    }

    /// Waits up to [`FLUSH_TIMEOUT`] until all queued lines are written.
    pub async fn flush(&self) {
        let all = u32::try_from(MAX_QUEUED_LINES).unwrap_or(u32::MAX);
        let written = async {
            tokio::join!(
                self.human_user_queue_permits.acquire_many(all),
                self.throttled_queue_permits.acquire_many(all)
            )
            .0
            .is_ok()
        };
        if tokio::time::timeout(FLUSH_TIMEOUT, written).await.is_err() {
            tracing::warn!("audit log not flushed before shutdown; entries may be lost");
        }
    }
}

/// Audit entry of a request in progress. It is logged on drop, so cancelled requests are logged too.
pub(crate) struct PendingAuditEntry<'a> {
    pub audit: &'a AuditLog,
    pub line: Option<Box<(AuditEntry, OwnedSemaphorePermit)>>,
}

impl PendingAuditEntry<'_> {
    pub(crate) fn set_outcome(&mut self, outcome: AuditOutcome, index: u64) {
        if let Some(line) = &mut self.line {
            (line.0.outcome, line.0.index) = (outcome, index);
        }
    }
}

impl Drop for PendingAuditEntry<'_> {
    fn drop(&mut self) {
        if let Some(line) = self.line.take() {
            self.audit.write(line.0, line.1);
        }
    }
}

/// One-second window of the audit log's rate limiter. Counts the lines written in that second.
struct RateLimitWindow {
    started_at: Instant,
    lines_written: u64,
}

/// Main loop of the writer thread: applies the rate limit and passes entries and drop counts to `emit`.
fn run_writer(
    lines: &Receiver<(AuditEntry, OwnedSemaphorePermit)>,
    dropped: &AtomicU64,
    emit: impl Fn(Result<&AuditEntry, u64>),
) {
    let mut window = RateLimitWindow { started_at: Instant::now(), lines_written: 0 };
    loop {
        // Wake up on a timer only if there is a drop count to report.
        let next = match dropped.load(Ordering::Relaxed) {
            0 => lines.recv().map_err(|_| RecvTimeoutError::Disconnected),
            _ => lines.recv_timeout(RATE_LIMIT_WINDOW),
        };
        if window.started_at.elapsed() >= RATE_LIMIT_WINDOW
            || matches!(next, Err(RecvTimeoutError::Disconnected))
        {
            let count = dropped.swap(0, Ordering::Relaxed);
            if count > 0 {
                emit(Err(count));
            }
            window = RateLimitWindow { started_at: Instant::now(), lines_written: 0 };
        }
        match next {
            Ok((entry, _permit))
                if is_human_user(entry.user.as_deref()) && entry.outcome != AuditOutcome::Denied =>
            {
                emit(Ok(&entry));
            }
            Ok((entry, _permit)) if window.lines_written < THROTTLE_LINES_PER_SECOND => {
                window.lines_written += 1;
                emit(Ok(&entry));
            }
            Ok(_) => {
                dropped.fetch_add(1, Ordering::Relaxed);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Writes one audit line. `Ok` holds an entry to log, and `Err` holds a count of dropped entries to report.
fn log_entry(line: Result<&AuditEntry, u64>) {
    let entry = match line {
        Ok(entry) => entry,
        Err(count) => {
            tracing::warn!(
                target: AUDIT_LOG_TARGET,
                MUSTER_AUDIT = 1,
                MUSTER_AUDIT_LEFT_OUT = count,
                "audit rate limit exceeded; dropped {count} entries for machines, guests or denied requests"
            );
            return;
        }
    };
    let AuditEntry { user, client_address: from, method, action, key, condition, outcome, index } = entry;
    let outcome = match outcome {
        AuditOutcome::Done => "done",
        AuditOutcome::Refused => "refused",
        AuditOutcome::Denied => "denied",
        AuditOutcome::Unknown => "unknown",
    };
    // Escape client input, so that it cannot forge log lines.
    let user_name = user.as_deref().unwrap_or("guest").escape_debug();
    tracing::info!(
        target: AUDIT_LOG_TARGET,
        MUSTER_AUDIT = 1,
        MUSTER_AUDIT_USER = user.as_deref(),
        MUSTER_AUDIT_FROM = %from.ip(),
        MUSTER_AUDIT_METHOD = method.as_str(),
        MUSTER_AUDIT_ACTION = *action,
        MUSTER_AUDIT_KEY = key.as_str(),
        MUSTER_AUDIT_CONDITION = Some(*condition).filter(|condition| !condition.is_empty()),
        MUSTER_AUDIT_OUTCOME = outcome,
        MUSTER_AUDIT_INDEX = Some(*index).filter(|index| *index > 0),
        "{user_name}: {action} {}: {outcome}",
        key.escape_debug()
    );
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn entry(user: Option<&str>, key: u64) -> AuditEntry {
        AuditEntry {
            user: user.map(Into::into),
            client_address: ([127, 0, 0, 1], 1).into(),
            method: "PUT".into(),
            action: "set",
            key: key.to_string(),
            condition: "",
            outcome: AuditOutcome::Done,
            index: key,
        }
    }

    #[test]
    fn machines_store_nodes_and_guests_are_not_human_users() {
        assert!(
            is_human_user(Some("ann")) && is_human_user(Some("root")) && is_human_user(Some("machinery"))
        );
        assert!(
            !is_human_user(None)
                && !is_human_user(Some("machine:8cd4"))
                && !is_human_user(Some("store:8cd4"))
        );
    }

    #[test]
    fn rate_limit_exempts_human_users() {
        let (sender, lines) = mpsc::channel();
        let new_permits = Arc::new(Semaphore::new(3000));
        for number in 0..1000 {
            for user in [Some("ann"), Some("machine:1"), None] {
                let permit = new_permits.clone().try_acquire_owned().unwrap();
                sender.send((entry(user, number), permit)).unwrap();
            }
        }
        drop(sender);
        let (logged, drop_counter) = (Mutex::new(Vec::new()), Mutex::new(0));
        run_writer(&lines, &AtomicU64::new(7), |line| match line {
            Ok(entry) => logged.lock().unwrap().push(entry.user.clone()),
            Err(count) => *drop_counter.lock().unwrap() += count,
        });
        let logged = logged.into_inner().unwrap();
        let anns = logged.iter().filter(|user| user.as_deref() == Some("ann")).count();
        assert_eq!(anns, 1000);
        let others = (logged.len() - anns) as u64;
        assert!((THROTTLE_LINES_PER_SECOND..1000).contains(&others), "{others}");
        assert_eq!(others + drop_counter.into_inner().unwrap(), 2007, "none is forgotten");
        assert_eq!(new_permits.available_permits(), 3000);
    }

    #[tokio::test]
    async fn full_queue_rejects_human_requests_and_drops_other_lines() {
        let (lines, _kept) = mpsc::channel();
        let new_permits = || Arc::new(Semaphore::new(1));
        let audit = AuditLog {
            scope: AuditScope::Changes,
            lines,
            human_user_queue_permits: new_permits(),
            throttled_queue_permits: new_permits(),
            dropped_lines: Arc::default(),
            queue_timeout: Duration::from_millis(10),
        };
        let permit = audit.reserve_queue_slot(true).await.unwrap().expect("a permit");
        assert_eq!(audit.reserve_queue_slot(true).await.unwrap_err(), AuditQueueFull);
        drop(permit);
        assert!(audit.reserve_queue_slot(true).await.is_ok());
        let _taken =
            audit.reserve_queue_slot(false).await.unwrap().expect("non-human users have separate permits");
        assert!(audit.reserve_queue_slot(false).await.unwrap().is_none());
        assert_eq!(audit.dropped_lines.load(Ordering::Relaxed), 1);
        assert!(audit.should_log(false) && !audit.should_log(true));
    }
}
