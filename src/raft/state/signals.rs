//! Wakes background tasks when applied entries concern them, so that they neither poll nor wake for every write.

use tokio::sync::watch;

use muster_keyspace::{AppliedChange, Command, Key};
use muster_model::erasure::ERASURE_REQUESTS_DIR;
use muster_model::records::certificate::{CA_RECORD_KEY, REVOCATIONS_DIR};

pub struct StateChangeNotifier {
    cluster_changed: watch::Sender<()>,
    next_expiry: watch::Sender<Option<i64>>,
}

impl StateChangeNotifier {
    pub(super) fn new(next_expiry: Option<i64>) -> Self {
        Self { cluster_changed: watch::Sender::new(()), next_expiry: watch::Sender::new(next_expiry) }
    }

    /// Watches for possible changes of the members, the cluster version, the CAs, the revoked certificates and the
    /// erasure requests.
    pub fn watch_cluster_changes(&self) -> watch::Receiver<()> {
        self.cluster_changed.subscribe()
    }

    /// Returns a receiver for the cluster time, in nanoseconds, at which the next key expires. The receiver is woken
    /// when that time moves earlier or the cluster clock jumps. If the time moves later, the value is updated without a
    /// wakeup.
    pub fn watch_next_expiry(&self) -> watch::Receiver<Option<i64>> {
        self.next_expiry.subscribe()
    }

    pub(super) fn set_next_expiry(&self, next: Option<i64>) {
        self.next_expiry.send_if_modified(|current| {
            let previous = std::mem::replace(current, next);
            next.unwrap_or(i64::MAX) < previous.unwrap_or(i64::MAX)
        });
    }

    /// Wakes the key expiry task because the cluster clock has jumped forward, so keys may expire sooner than planned.
    /// This happens, for example, when a restarted leader replays its log.
    pub(super) fn notify_clock_jumped(&self) {
        self.next_expiry.send_modify(|_| ());
    }

    pub(super) fn notify_cluster_changed(&self) {
        self.cluster_changed.send_replace(());
    }

    pub(super) fn notify_applied(&self, commands: &[Command], changes: &[AppliedChange]) {
        if !commands.iter().all(is_key_command)
            || changes.iter().any(|change| concerns_members(change.event.key()))
        {
            self.notify_cluster_changed();
        }
    }
}

/// Returns whether `command` changes only keys, as opposed to other state such as members or users.
fn is_key_command(command: &Command) -> bool {
    matches!(
        command,
        Command::Set { .. }
            | Command::Create { .. }
            | Command::CreateInOrder { .. }
            | Command::Update { .. }
            | Command::CompareAndSwap { .. }
            | Command::Delete { .. }
            | Command::CompareAndDelete { .. }
            | Command::Expire
            | Command::V3(_)
            | Command::Author { .. }
    )
}

/// Returns whether a change to `key` may affect the trusted CAs, the revoked certificates or the erasure requests. This
/// includes changes to their parent directories.
fn concerns_members(key: &Key) -> bool {
    [CA_RECORD_KEY, REVOCATIONS_DIR, ERASURE_REQUESTS_DIR]
        .map(str::as_bytes)
        .iter()
        .any(|path| key.is_below(path) || path.starts_with(key.as_bytes()))
}

#[cfg(test)]
mod tests {
    use muster_base::clock::LogEntryTimestamp;
    use muster_keyspace::{Keyspace, WriteContent};

    use super::*;

    #[test]
    fn only_changes_of_members_or_trust_wake_the_cluster_tasks() {
        let (signals, mut keyspace) = (StateChangeNotifier::new(None), Keyspace::new(10));
        let mut wakes = |command: Command| {
            let (cluster, mut changes) = (signals.watch_cluster_changes(), Vec::new());
            keyspace.apply(&command, LogEntryTimestamp::default(), &mut changes).unwrap();
            signals.notify_applied(&[command], &changes);
            cluster.has_changed().unwrap()
        };
        let key = |path: &str| Key::parse(path.as_bytes()).unwrap();
        let set = |path: &str| Command::Set { key: key(path), dir: false, content: WriteContent::default() };
        assert!(!wakes(set("/muster/machines/a")));
        assert!(!wakes(Command::Expire));
        assert!(wakes(set(CA_RECORD_KEY)));
        assert!(wakes(set(&format!("{REVOCATIONS_DIR}/a"))));
        assert!(wakes(Command::Delete { key: key("/muster"), dir: true, recursive: true }));
        assert!(wakes(Command::AddMember { id: 2, peer_urls: vec!["http://b:2380".into()], replica: false }));
    }

    #[test]
    fn only_an_earlier_expiry_wakes_the_expiry_task() {
        let signals = StateChangeNotifier::new(None);
        for (next, wakes) in [(Some(5), true), (Some(9), false), (Some(7), true), (None, false)] {
            let expiry = signals.watch_next_expiry();
            signals.set_next_expiry(next);
            assert_eq!((*expiry.borrow(), expiry.has_changed().unwrap()), (next, wakes));
        }
    }
}
