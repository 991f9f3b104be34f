//! Simulated machines: real agents and reboot coordinators on a fake systemd, many in one process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use jiff::Timestamp;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;
use tokio_util::sync::CancellationToken;

use muster_agent as agent;
use muster_base::ids::MachineId;
use muster_client::{Client, DeleteOptions};
use muster_config::{AgentFragment, AgentSettings, ClientSettings, RebootdFragment};
use muster_model as model;
use muster_model::records::reboot::RebootMethod;
use muster_reboot::host::RebootHost;
use muster_reboot::policy::method::RebootCapabilities;
use muster_reboot::{RebootCoordinator, RebootError};
use muster_systemd::Systemd;
use muster_systemd::fake::FakeSystemd;
use muster_systemd::transient::TransientUnitOutcome;

const MAX_BLOCKING_THREADS: usize = 2;
/// Usual stack size of a main thread, on which a real agent runs.
const MAIN_STACK_BYTES: usize = 8 << 20;

/// Number of the only machine that runs the scheduler.
pub const SCHEDULER: usize = 0;

pub fn runtime() -> Runtime {
    Builder::new_current_thread()
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .enable_all()
        .build()
        .expect("build a runtime")
}

/// Returns an id of realistic length, because ids are a large part of the traffic.
pub fn machine_id(number: usize) -> MachineId {
    format!("{number:08x}").repeat(4).parse().expect("valid machine id")
}

pub fn hostname(number: usize) -> String {
    format!("m{number}")
}

#[derive(Clone, Copy)]
pub enum Services {
    Agent,
    AgentAndRebootd,
}

/// A group of running machines. Dropping it stops them.
pub struct Machines {
    machines: Vec<Arc<Machine>>,
    threads: Vec<JoinHandle<()>>,
    directory: TempDir,
}

impl Machines {
    pub fn new() -> Self {
        // Keep the machines' files off the store's disk.
        let memory = Path::new("/dev/shm");
        let directory = if memory.is_dir() { TempDir::new_in(memory) } else { TempDir::new() };
        Self { machines: Vec::new(), threads: Vec::new(), directory: directory.expect("create a directory") }
    }

    /// Starts more machines on a new thread.
    pub fn start(&mut self, client: &ClientSettings, numbers: Range<usize>, services: Services) {
        let machines: Vec<_> =
            numbers.map(|number| Arc::new(Machine::new(number, client, self.directory.path()))).collect();
        self.machines.extend(machines.clone());
        let thread = std::thread::Builder::new().stack_size(MAIN_STACK_BYTES).spawn(move || {
            let tasks = LocalSet::new();
            for machine in machines {
                tasks.spawn_local(async move {
                    machine.power_off.run_until_cancelled(machine.run(services)).await
                });
            }
            runtime().block_on(tasks);
        });
        self.threads.push(thread.expect("start a thread"));
    }

    /// Stops the last `count` machines abruptly, as a power failure does.
    pub fn power_off(&self, count: usize) {
        self.machines.iter().rev().take(count).for_each(|machine| machine.power_off.cancel());
    }

    /// Creates every machine's `/run/reboot-required`.
    pub fn require_reboots(&self) {
        for machine in &self.machines {
            std::fs::write(machine.sentinel(), "").expect("create the sentinel file");
        }
    }

    pub fn reboot_count(&self) -> usize {
        self.machines.iter().map(|machine| machine.reboots.load(Ordering::Relaxed)).sum()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.power_off(self.machines.len());
        for thread in self.threads.drain(..) {
            // A second panic would hide the first.
            let _ = thread.join();
        }
    }
}

pub struct Machine {
    number: usize,
    client: ClientSettings,
    root: PathBuf,
    reboots: AtomicUsize,
    power_off: CancellationToken,
}

impl Machine {
    pub fn new(number: usize, client: &ClientSettings, parent: &Path) -> Self {
        let root = parent.join(hostname(number));
        Self { number, client: client.clone(), root, reboots: 0.into(), power_off: CancellationToken::new() }
    }

    /// Runs the services until dropped. A reboot restarts them at once.
    pub async fn run(&self, services: Services) {
        loop {
            tokio::select! {
                () = self.run_agent() => {}
                () = self.run_rebootd_until_shutdown(), if matches!(services, Services::AgentAndRebootd) => {}
            }
            // A real agent deletes its presence when systemd shuts down. If this fails, the presence expires.
            let recursive = DeleteOptions { recursive: true, ..DeleteOptions::default() };
            let _ = self
                .new_client(&self.client)
                .delete(&model::machine_dir(&machine_id(self.number)), &recursive)
                .await;
            self.reboots.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the machine's address in the network `NETWORK.1.0.0/16`.
    fn address_in(&self, network: u8) -> IpAddr {
        format!("{network}.1.{}.{}", self.number / 250, self.number % 250 + 1).parse().expect("valid address")
    }

    /// Each machine connects from its own loopback address, because a member limits the concurrent handshakes of each.
    fn new_client(&self, settings: &ClientSettings) -> Client {
        Client::with_source_address(settings, Some(self.address_in(127))).expect("create a client")
    }

    fn boot_id(&self) -> String {
        format!("{:016x}{:016x}", self.number, self.reboots.load(Ordering::Relaxed))
    }

    /// Returns the machine's `/run`, which is new in each boot.
    fn run_directory(&self) -> PathBuf {
        self.root.join(self.boot_id())
    }

    fn sentinel(&self) -> PathBuf {
        self.run_directory().join("reboot-required")
    }

    async fn run_agent(&self) {
        let number = self.number;
        let fragment = AgentFragment { engine: Some(number == SCHEDULER), ..AgentFragment::default() };
        let mut settings: AgentSettings = fragment.try_into().expect("valid agent settings");
        settings.run_directory = self.run_directory().join("muster");
        settings.systemd_directory = self.run_directory().join("systemd");
        settings.state_directory = self.root.join("state");
        let info = serde_json::json!({
            "id": machine_id(number), "hostname": hostname(number), "boot_id": self.boot_id(),
            "addresses": [self.address_in(10)],
            "metadata": {"rack": format!("r{}", number % 40)},
        });
        let info = serde_json::from_value(info).expect("valid machine info");
        // `muster agent` uses the same timeout.
        let client = self.new_client(&ClientSettings {
            request_timeout: settings.presence_ttl / 4,
            ..self.client.clone()
        });
        let _endpoint_refresh = client.spawn_endpoint_refresh();
        let metrics = agent::AgentMetrics::new().expect("register the metrics");
        let systemd = Systemd::new(FakeSystemd::default());
        let result =
            agent::run(&settings, client, systemd, info, metrics, None, CancellationToken::new()).await;
        panic!("the agent of {} exited: {result:?}", hostname(number));
    }

    async fn run_rebootd_until_shutdown(&self) {
        let fragment = RebootdFragment {
            strategy: Some("lock".into()),
            sentinels: Some(vec![self.sentinel().display().to_string()]),
            hooks: Some(self.root.join("hooks")),
            ..RebootdFragment::default()
        };
        let settings = fragment.try_into().expect("valid rebootd settings");
        let shutdown = CancellationToken::new();
        let host = FakeHost {
            number: self.number,
            boot_id: self.boot_id(),
            booted_at: Timestamp::now(),
            shutdown: shutdown.clone(),
        };
        let client = self.new_client(&self.client);
        let _endpoint_refresh = client.spawn_endpoint_refresh();
        let coordinator = RebootCoordinator::new(client, host, machine_id(self.number), settings);
        if let Some(result) = shutdown.run_until_cancelled(coordinator.run()).await {
            panic!("rebootd of {} exited: {result:?}", hostname(self.number));
        }
    }
}

/// One boot of a machine that is always healthy and never blocks a reboot.
struct FakeHost {
    number: usize,
    boot_id: String,
    booted_at: Timestamp,
    shutdown: CancellationToken,
}

impl RebootHost for FakeHost {
    fn boot_id(&self) -> Result<String, RebootError> {
        Ok(self.boot_id.clone())
    }

    fn hostname(&self) -> String {
        hostname(self.number)
    }

    fn addresses(&self) -> Result<BTreeSet<IpAddr>, RebootError> {
        Ok(BTreeSet::new())
    }

    async fn userspace_start_monotonic_us(&self) -> Result<u64, RebootError> {
        Ok(1)
    }

    async fn userspace_start_time(&self) -> Result<Timestamp, RebootError> {
        Ok(self.booted_at)
    }

    async fn other_reboot_managers(&self) -> Vec<String> {
        Vec::new()
    }

    async fn capabilities(&self) -> RebootCapabilities {
        RebootCapabilities::default()
    }

    async fn system_state(&self) -> Result<String, RebootError> {
        Ok("running".into())
    }

    async fn inhibitors(&self) -> Result<Vec<String>, RebootError> {
        Ok(Vec::new())
    }

    async fn logged_in_users(&self) -> Result<BTreeSet<String>, RebootError> {
        Ok(BTreeSet::new())
    }

    async fn run(
        &self,
        _: &'static str,
        _: &[String],
        _: BTreeMap<String, String>,
    ) -> Result<TransientUnitOutcome, RebootError> {
        Ok(TransientUnitOutcome::Exited(0))
    }

    async fn running_commands(&self, _: &[&str]) -> Result<Vec<String>, RebootError> {
        Ok(Vec::new())
    }

    async fn shut_down(&self, _: RebootMethod) -> Result<(), RebootError> {
        self.shutdown.cancel();
        Ok(())
    }
}
