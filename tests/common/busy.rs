//! Processes that keep the processors busy.

use std::process::{Child, Command};

/// A process that spins until it is dropped or this one ends.
pub struct BusyProcess(Child);

impl BusyProcess {
    pub fn start() -> Self {
        let spin = ["--pdeathsig", "KILL", "sh", "-c", "while :; do :; done"];
        Self(Command::new("setpriv").args(spin).spawn().expect("setpriv (util-linux)"))
    }
}

impl Drop for BusyProcess {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("a busy process can be killed");
    }
}
