//! Who has changed what, while access is controlled. A thread of its own writes it to the log, so that nobody waits for
//! the journal.
//!
//! What people do is never left out: a place for the line is taken before anything is changed, and whoever gets none is
//! refused. Of all others so many lines are written in a second, and of the rest how many there were.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::AuditScope;
use crate::model::rights::{MACHINE, STORE};

/// The target of the lines in the log, by which whoever sets the log up tells them from all others.
pub const AUDIT: &str = "muster::audit";

/// Lines that may wait to be written, of people and of others. Each holds a key of at most 8 KiB.
const WAITING: usize = 1024;

/// How long somebody's change waits for a place.
const PATIENCE: Duration = Duration::from_secs(5);

/// Lines of machines, store nodes and guests that are written in a second.
const OTHERS_PER_SECOND: u64 = 100;

/// How long the end of the node waits for the last lines.
const LAST_LINES: Duration = Duration::from_secs(2);

const SECOND: Duration = Duration::from_secs(1);

/// What has become of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was done.
    Done,
    /// A condition did not hold, or it makes no sense.
    Refused,
    /// Whoever asked may not do that.
    Denied,
    /// It may have been done, or may still be: no answer came in time, or nobody waited for it.
    Unknown,
}

/// A request that was to change something. No value is in it.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The user; `None` for whoever does not say who they are.
    pub user: Option<String>,
    /// Where the request came from.
    pub from: SocketAddr,
    /// Its method.
    pub method: String,
    /// What was to be done, in a word.
    pub action: &'static str,
    /// The key, or the page.
    pub key: String,
    /// On what condition, by the names of its parameters; empty for none.
    pub condition: &'static str,
    /// What has become of it.
    pub outcome: Outcome,
    /// The store's index after it; 0 when it is not known.
    pub index: u64,
}

/// Whether a user is a person, or a program that a person made a user for, rather than one of Muster's own.
pub fn is_person(user: Option<&str>) -> bool {
    user.is_some_and(|name| !name.starts_with(MACHINE) && !name.starts_with(STORE))
}

/// The way to the log.
pub struct Audit {
    scope: AuditScope,
    lines: Sender<(Entry, OwnedSemaphorePermit)>,
    people: Arc<Semaphore>,
    others: Arc<Semaphore>,
    left_out: Arc<AtomicU64>,
    /// How long a person waits for a place.
    patience: Duration,
}

/// No place for a line became free in time: the log takes none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stuck;

impl Audit {
    /// Starts the thread that writes. It ends with the last clone of the store.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn start(scope: AuditScope) -> io::Result<Self> {
        let (lines, waiting) = mpsc::channel();
        let left_out = Arc::new(AtomicU64::new(0));
        let counted = left_out.clone();
        crate::raft::spawn_essential_thread("audit", move || write(&waiting, &counted, tell))?;
        let places = || Arc::new(Semaphore::new(WAITING));
        Ok(Self { scope, lines, people: places(), others: places(), left_out, patience: PATIENCE })
    }

    /// Whether a request is written down that is to change something, or only to keep a key alive.
    pub fn wants(&self, refresh: bool) -> bool {
        match self.scope {
            AuditScope::Off => false,
            AuditScope::Changes => !refresh,
            AuditScope::All => true,
        }
    }

    /// A place for a line. `None`: the line is one of those that are only counted.
    ///
    /// # Errors
    /// `Stuck`, for people only.
    pub async fn place(&self, is_persons: bool) -> Result<Option<OwnedSemaphorePermit>, Stuck> {
        if !is_persons {
            let place = self.others.clone().try_acquire_owned().ok();
            if place.is_none() {
                self.left_out.fetch_add(1, Ordering::Relaxed);
            }
            return Ok(place);
        }
        match tokio::time::timeout(self.patience, self.people.clone().acquire_owned()).await {
            Ok(Ok(place)) => Ok(Some(place)),
            _ => Err(Stuck),
        }
    }

    /// Has a line written.
    pub fn write(&self, entry: Entry, place: OwnedSemaphorePermit) {
        // The thread lasts as long as this.
        let _ = self.lines.send((entry, place));
    }

    /// Waits until all lines are written, for a moment.
    pub async fn finish(&self) {
        let all = u32::try_from(WAITING).unwrap_or(u32::MAX);
        let written =
            async { tokio::join!(self.people.acquire_many(all), self.others.acquire_many(all)).0.is_ok() };
        if tokio::time::timeout(LAST_LINES, written).await.is_err() {
            tracing::warn!("not everything that was to be written down of changes has reached the log");
        }
    }
}

/// What was written of others in the second that began at `since`.
struct Second {
    since: Instant,
    written: u64,
}

/// Hands lines to `tell` as they come.
fn write(
    lines: &Receiver<(Entry, OwnedSemaphorePermit)>,
    left_out: &AtomicU64,
    tell: impl Fn(Result<&Entry, u64>),
) {
    let mut second = Second { since: Instant::now(), written: 0 };
    loop {
        // Nothing wakes it while there is nothing to say.
        let next = match left_out.load(Ordering::Relaxed) {
            0 => lines.recv().map_err(|_| RecvTimeoutError::Disconnected),
            _ => lines.recv_timeout(SECOND),
        };
        if second.since.elapsed() >= SECOND || matches!(next, Err(RecvTimeoutError::Disconnected)) {
            let count = left_out.swap(0, Ordering::Relaxed);
            if count > 0 {
                tell(Err(count));
            }
            second = Second { since: Instant::now(), written: 0 };
        }
        match next {
            Ok((entry, _place)) if is_person(entry.user.as_deref()) && entry.outcome != Outcome::Denied => {
                tell(Ok(&entry));
            }
            Ok((entry, _place)) if second.written < OTHERS_PER_SECOND => {
                second.written += 1;
                tell(Ok(&entry));
            }
            Ok(_) => {
                left_out.fetch_add(1, Ordering::Relaxed);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Writes a line to the log, or how many were left out.
fn tell(line: Result<&Entry, u64>) {
    let entry = match line {
        Ok(entry) => entry,
        Err(count) => {
            tracing::warn!(
                target: AUDIT,
                MUSTER_AUDIT = 1,
                MUSTER_AUDIT_LEFT_OUT = count,
                "{count} changes by machines and guests, or denied ones, were too many to be written down"
            );
            return;
        }
    };
    let Entry { user, from, method, action, key, condition, outcome, index } = entry;
    let outcome = match outcome {
        Outcome::Done => "done",
        Outcome::Refused => "refused",
        Outcome::Denied => "denied",
        Outcome::Unknown => "unknown",
    };
    // What others choose must not look like lines of the log.
    let who = user.as_deref().unwrap_or("guest").escape_debug();
    tracing::info!(
        target: AUDIT,
        MUSTER_AUDIT = 1,
        MUSTER_AUDIT_USER = user.as_deref(),
        MUSTER_AUDIT_FROM = %from.ip(),
        MUSTER_AUDIT_METHOD = method.as_str(),
        MUSTER_AUDIT_ACTION = *action,
        MUSTER_AUDIT_KEY = key.as_str(),
        MUSTER_AUDIT_CONDITION = Some(*condition).filter(|condition| !condition.is_empty()),
        MUSTER_AUDIT_OUTCOME = outcome,
        MUSTER_AUDIT_INDEX = Some(*index).filter(|index| *index > 0),
        "{who}: {action} {}: {outcome}",
        key.escape_debug()
    );
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn entry(user: Option<&str>, key: u64) -> Entry {
        Entry {
            user: user.map(Into::into),
            from: ([127, 0, 0, 1], 1).into(),
            method: "PUT".into(),
            action: "set",
            key: key.to_string(),
            condition: "",
            outcome: Outcome::Done,
            index: key,
        }
    }

    #[test]
    fn muster_s_own_users_and_guests_are_no_people() {
        assert!(is_person(Some("ann")) && is_person(Some("root")) && is_person(Some("machinery")));
        assert!(!is_person(None) && !is_person(Some("machine:8cd4")) && !is_person(Some("store:8cd4")));
    }

    #[test]
    fn of_machines_so_many_are_written_and_the_rest_counted_but_of_people_all() {
        let (sender, lines) = mpsc::channel();
        let places = Arc::new(Semaphore::new(3000));
        for number in 0..1000 {
            for user in [Some("ann"), Some("machine:1"), None] {
                let place = places.clone().try_acquire_owned().unwrap();
                sender.send((entry(user, number), place)).unwrap();
            }
        }
        drop(sender);
        let (told, counted) = (Mutex::new(Vec::new()), Mutex::new(0));
        write(&lines, &AtomicU64::new(7), |line| match line {
            Ok(entry) => told.lock().unwrap().push(entry.user.clone()),
            Err(count) => *counted.lock().unwrap() += count,
        });
        let told = told.into_inner().unwrap();
        let anns = told.iter().filter(|user| user.as_deref() == Some("ann")).count();
        assert_eq!(anns, 1000);
        let others = (told.len() - anns) as u64;
        assert!((OTHERS_PER_SECOND..1000).contains(&others), "{others}");
        assert_eq!(others + counted.into_inner().unwrap(), 2007, "none is forgotten");
        assert_eq!(places.available_permits(), 3000);
    }

    #[tokio::test]
    async fn a_person_waits_for_a_place_and_is_refused_when_the_log_takes_nothing() {
        let (lines, _kept) = mpsc::channel();
        let places = || Arc::new(Semaphore::new(1));
        let audit = Audit {
            scope: AuditScope::Changes,
            lines,
            people: places(),
            others: places(),
            left_out: Arc::default(),
            patience: Duration::from_millis(10),
        };
        let place = audit.place(true).await.unwrap().expect("a place");
        assert_eq!(audit.place(true).await.unwrap_err(), Stuck);
        drop(place);
        assert!(audit.place(true).await.is_ok());
        let _taken = audit.place(false).await.unwrap().expect("others have places of their own");
        assert!(audit.place(false).await.unwrap().is_none());
        assert_eq!(audit.left_out.load(Ordering::Relaxed), 1);
        assert!(audit.wants(false) && !audit.wants(true));
    }
}
