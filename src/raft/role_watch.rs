//! Wakes the tasks that wait for a change of this node's vote, role, leader or membership.
//!
//! openraft's own watch of these also has the time of the leader's last message, so on a follower it fires for every
//! AppendEntries. Here one task looks at each such change, and passes on the others.

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

use muster_base::process;

use crate::state::machine::Raft;

/// Signals only that something has changed. Read the new state from Raft.
#[derive(Clone)]
pub(crate) struct RoleWatch(watch::Receiver<()>);

/// Raft has stopped.
pub(crate) struct RaftStopped;

impl RoleWatch {
    /// Spawns the task, which ends with Raft.
    pub(crate) fn start(raft: &Raft) -> Self {
        let (mut metrics, (sender, receiver)) = (raft.server_metrics(), watch::channel(()));
        let mut known = metrics.borrow_watched().clone();
        process::spawn(async move {
            while metrics.changed().await.is_ok() {
                let current = metrics.borrow_watched();
                known.last_leader_contact = current.last_leader_contact;
                if known != *current {
                    known = current.clone();
                    sender.send_replace(());
                }
            }
        });
        Self(receiver)
    }

    /// Returns a watch for the changes from now on.
    pub(crate) fn subscribe(&self) -> Self {
        let mut receiver = self.0.clone();
        receiver.mark_unchanged();
        Self(receiver)
    }

    pub(crate) async fn wait_until_stopped(mut self) {
        while self.changed().await.is_ok() {}
    }

    pub(crate) async fn changed(&mut self) -> Result<(), RaftStopped> {
        self.0.changed().await.map_err(|_| RaftStopped)
    }
}
