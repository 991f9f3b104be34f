//! A simulated process: tasks that are frozen and killed together.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::{BoxFuture, LocalBoxFuture};
use hyper::Method;
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;
use url::Url;

use muster_base::process::{SimulatedProcess, SimulatedResponse, run_in};

use crate::world::{after, now, true_time, with};
use crate::{machine, network, systemd};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Agent,
    Rebootd,
    Guard,
    StartCheck,
    Operator,
}

#[derive(Clone)]
pub struct Process {
    /// `None` for a command on the operator's own computer.
    pub machine: Option<usize>,
    pub role: Role,
    pub sigterm: CancellationToken,
    state: Arc<Mutex<ProcessState>>,
}

#[derive(Default)]
struct ProcessState {
    is_dead: bool,
    frozen_until: Option<Duration>,
    frozen_tasks: Vec<Waker>,
}

impl Process {
    pub fn new(machine: Option<usize>, role: Role) -> Self {
        Self { machine, role, sigterm: CancellationToken::new(), state: Arc::default() }
    }

    /// Starts the main task. The other tasks end with it.
    pub fn start(&self, main: LocalBoxFuture<'static, ()>) {
        let process = self.clone();
        tokio::task::spawn_local(async move {
            process.enter(main).await;
            process.kill();
        });
    }

    pub fn enter<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        run_in(Arc::new(self.clone()), future)
    }

    fn state(&self) -> MutexGuard<'_, ProcessState> {
        self.state.lock().expect("process lock poisoned")
    }

    /// Stops polling the tasks without dropping them, because SIGKILL runs no destructors.
    pub fn kill(&self) {
        self.state().is_dead = true;
    }

    pub fn is_alive(&self) -> bool {
        !self.state().is_dead
    }

    /// Does nothing if the process is already frozen.
    pub fn freeze(&self, time: Duration) {
        let (process, until) = (self.clone(), *self.state().frozen_until.get_or_insert(now() + time));
        after(until.saturating_sub(now()), move |_| {
            let mut state = process.state();
            state.frozen_until = None;
            state.frozen_tasks.drain(..).for_each(Waker::wake);
        });
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.machine {
            Some(number) => write!(f, "m{number}/{:?}", self.role),
            None => f.write_str("Operator"),
        }
    }
}

impl SimulatedProcess for Process {
    fn poll_runnable(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if state.frozen_until.is_some() {
            state.frozen_tasks.push(context.waker().clone());
        }
        if state.is_dead || state.frozen_until.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn wall_time(&self) -> Timestamp {
        self.machine.map_or_else(true_time, |number| with(|world| world.machines[number].wall_time()))
    }

    fn random_u64(&self) -> u64 {
        with(|world| world.rng.below(usize::MAX) as u64)
    }

    fn address(&self) -> IpAddr {
        self.machine.map_or([198, 51, 100, 1].into(), machine::address)
    }

    fn data_root(&self) -> PathBuf {
        with(|world| world.machines[self.machine.expect("a process of a machine")].data_root())
    }

    fn notify(&self, message: &str) {
        if let (Role::Guard, Some(number)) = (self.role, self.machine) {
            with(|world| world.systemd(number, |manager| manager.notify(&systemd::guard_unit(), message)));
        }
    }

    fn send(
        &self,
        method: Method,
        url: Url,
        body: Vec<u8>,
    ) -> BoxFuture<'static, io::Result<SimulatedResponse>> {
        Box::pin(network::send(self.clone(), method, url, body))
    }
}
