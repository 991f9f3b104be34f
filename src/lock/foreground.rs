//! Controls the terminal's foreground process group, which may read its input (termios(3), tcsetpgrp(3)).

use std::io::{IsTerminal, stdin};
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};

/// Interval between checks of whether the foreground process group has been suspended, for example by Ctrl-Z.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A child process group that is in the terminal's foreground. On drop, `muster` takes the foreground back.
pub(crate) struct ForegroundGroup(Pid);

impl ForegroundGroup {
    /// Moves `group` to the foreground. Returns `None` unless standard input is a terminal that this process owns.
    pub(crate) fn give_terminal_to_group(group: Pid) -> Option<Self> {
        let owns_terminal = stdin().is_terminal() && tcgetpgrp(stdin()) == Ok(getpgrp());
        if !owns_terminal || tcsetpgrp(stdin(), group).is_err() {
            return None;
        }
        // Resume the group, in case it read from the terminal while still in the background and got SIGTTIN.
        let _ = killpg(group, Signal::SIGCONT);
        Some(Self(group))
    }
}

impl ForegroundGroup {
    /// Resumes the child's process group with SIGCONT whenever Ctrl-Z suspends it. Ctrl-Z does not reach `muster`, so
    /// the shell would keep waiting and the terminal would hang.
    pub(crate) async fn resume_whenever_suspended(&self) -> ! {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0)).unwrap_or_default();
            // The state field follows the command name, which may contain any character (proc(5)).
            if stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T')) {
                let _ = killpg(self.0, Signal::SIGCONT);
            }
        }
    }
}

impl Drop for ForegroundGroup {
    fn drop(&mut self) {
        // Block SIGTTOU, which would otherwise stop this process when it calls `tcsetpgrp` from the background.
        let mut signals = SigSet::empty();
        signals.add(Signal::SIGTTOU);
        let _ = signals.thread_block();
        let _ = tcsetpgrp(stdin(), getpgrp());
    }
}
