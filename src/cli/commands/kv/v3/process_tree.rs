//! Terminates the command of `lock` with its descendants.
//!
//! As with etcdctl, the command stays in the caller's process group, so that it can use the terminal and gets the
//! signals for that group. Its processes are therefore found through `/proc`.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
use nix::unistd::Pid;
use rustix::process::{getpid, set_child_subreaper};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct ProcessTree {
    /// Children that this process had before the command, such as a `tee` of the shell that executed it.
    unrelated: Vec<Pid>,
    signal: Signal,
    signalled: BTreeSet<Pid>,
}

impl ProcessTree {
    /// Must be called before the command starts.
    pub(super) fn new() -> Self {
        // Adopt the processes that detach. If this fails, only those that still have their parent are found.
        let _ = set_child_subreaper(Some(getpid()));
        Self {
            unrelated: children(&live_processes(), Pid::this()).collect(),
            signal: Signal::SIGTERM,
            signalled: BTreeSet::new(),
        }
    }

    /// Sends `signal` to all processes of the command. `child` gets it even if `/proc` is not mounted.
    pub(super) fn terminate(&mut self, child: Option<Pid>, signal: Signal) {
        let processes = live_processes();
        let mut roots = self.roots(&processes);
        roots.extend(child);
        self.signal = signal;
        self.signalled.clear();
        self.signal_once(roots, &processes);
    }

    /// Waits until no process of the command is left, if it was terminated. Cancel safe.
    pub(super) async fn wait_if_terminated(&mut self) {
        while !self.signalled.is_empty() {
            let processes = live_processes();
            let roots = self.roots(&processes);
            if roots.is_empty() {
                return;
            }
            // A process may have started just before its parent got the signal.
            self.signal_once(roots, &processes);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn roots(&self, processes: &[(Pid, Pid)]) -> Vec<Pid> {
        children(processes, Pid::this()).filter(|pid| !self.unrelated.contains(pid)).collect()
    }

    /// Signals parents before their children, so that a shell does not go on to its next command.
    fn signal_once(&mut self, mut pending: Vec<Pid>, processes: &[(Pid, Pid)]) {
        while let Some(pid) = pending.pop() {
            if self.signalled.insert(pid) {
                // An error means that the process has just exited or belongs to another user.
                let _ = kill(pid, self.signal);
                pending.extend(children(processes, pid));
            }
        }
    }
}

/// Collects the statuses of the adopted processes that have exited. That of `main` is left to its own waiter.
pub(super) fn reap_orphans(main: Option<Pid>) {
    let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    while let Some(pid) = waitid(Id::All, peek).ok().and_then(|it| it.pid()).filter(|pid| Some(*pid) != main)
    {
        let _ = waitpid(pid, Some(WaitPidFlag::WNOHANG));
    }
}

fn children(processes: &[(Pid, Pid)], of: Pid) -> impl Iterator<Item = Pid> {
    processes.iter().filter(move |(_, parent)| *parent == of).map(|(pid, _)| *pid)
}

/// Returns each process that is not a zombie, with its parent.
fn live_processes() -> Vec<(Pid, Pid)> {
    let read = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The state and the parent follow the command name, which may contain any character (proc(5)).
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let (state, parent) = (fields.next()?, fields.next()?.parse().ok()?);
        (state != "Z").then_some((Pid::from_raw(pid), Pid::from_raw(parent)))
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}
