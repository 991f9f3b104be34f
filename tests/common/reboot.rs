//! Runs reboot coordinators against a real etcd, on machines with simulated reboots.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::Timestamp;
use tokio::task::JoinSet;

use muster_base::ids::MachineId;
use muster_client::{Client, GetOptions};
use muster_config::{ClientFragment, ClientSettings, RebootdFragment, RebootdSettings};
use muster_model::REBOOT_DIR;
use muster_model::records::reboot::{RebootGroup, RebootMethod, RebootRequest};
use muster_model::watched_jobs::RunningJob;
use muster_reboot::host::RebootHost;
use muster_reboot::lock::RebootLock;
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::policy::method::RebootCapabilities;
use muster_reboot::records::RebootRecords;
use muster_reboot::{RebootCoordinator, RebootError};
use muster_systemd::BusError;
use muster_systemd::transient::TransientUnitOutcome as Ended;

use super::etcd::Etcd;

pub const WAIT_TIMEOUT: Duration = crate::common::TIMEOUT;

pub fn id(text: &str) -> MachineId {
    text.parse().expect("a machine id")
}

pub fn client(etcd: &Etcd) -> Client {
    client_for_url(&etcd.url())
}

pub fn client_for_url(url: &str) -> Client {
    let fragment = ClientFragment { endpoints: Some(vec![url.into()]), ..ClientFragment::default() };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

pub fn settings() -> RebootdSettings {
    // The only store member runs on this machine, so the quorum check would block every reboot.
    let fragment = RebootdFragment { keep_quorum: Some(false), ..RebootdFragment::default() };
    let settings = RebootdSettings::try_from(fragment).expect("valid settings");
    RebootdSettings { check_interval: Duration::from_millis(50), ..settings }
}

/// Counts how many of a test's machines are down at the same time.
#[derive(Default)]
pub struct DownCounter {
    pub down: AtomicUsize,
    pub max_down: AtomicUsize,
}

/// A simulated machine whose state survives its reboots.
pub struct Machine {
    pub id: MachineId,
    pub boots: AtomicUsize,
    /// Number of times a coordinator has queried the system state.
    pub state_queries: AtomicUsize,
    pub system: Mutex<&'static str>,
    /// System state that systemd reports after a reboot.
    pub state_after_boot: Mutex<&'static str>,
    pub inhibitors: Mutex<Vec<String>>,
    pub watched_jobs: Mutex<Vec<RunningJob>>,
    /// An inhibitor that appears only when the shutdown is requested.
    pub late_inhibitor: Mutex<Option<String>>,
    /// A lock that passes to another machine at the next query of the system state.
    pub lock_to_lose: Mutex<Option<RebootLock>>,
    /// A file that the next reboot deletes.
    pub run_file: Mutex<Option<PathBuf>>,
    /// A file that the next hook in `post-reboot.d` removes.
    pub removed_by_post_hook: Mutex<Option<PathBuf>>,
    /// Exit statuses of user-configured commands, by purpose. The default is 0.
    pub statuses: Mutex<BTreeMap<&'static str, i32>>,
    pub commands_run: Mutex<Vec<String>>,
    pub other_reboot_managers: Mutex<Vec<String>>,
    pub userspace_start_time: Mutex<Timestamp>,
    pub shutdown: tokio::sync::Notify,
}

impl Machine {
    pub fn new(name: &str) -> Arc<Self> {
        Arc::new(Self {
            id: id(name),
            boots: AtomicUsize::new(1),
            state_queries: AtomicUsize::default(),
            system: Mutex::new("running"),
            state_after_boot: Mutex::new("running"),
            inhibitors: Mutex::default(),
            watched_jobs: Mutex::default(),
            late_inhibitor: Mutex::default(),
            lock_to_lose: Mutex::default(),
            run_file: Mutex::default(),
            removed_by_post_hook: Mutex::default(),
            statuses: Mutex::default(),
            commands_run: Mutex::default(),
            other_reboot_managers: Mutex::default(),
            userspace_start_time: Mutex::new(Timestamp::now()),
            shutdown: tokio::sync::Notify::new(),
        })
    }

    pub fn set_system_state(&self, state: &'static str) {
        *self.system.lock().expect("the state") = state;
    }

    pub fn boots(&self) -> usize {
        self.boots.load(Ordering::SeqCst)
    }
}

/// One boot of a machine.
pub struct Boot(pub Arc<Machine>);

impl RebootHost for Boot {
    fn boot_id(&self) -> Result<String, RebootError> {
        Ok(format!("boot-{}", self.0.boots()))
    }

    fn addresses(&self) -> Result<BTreeSet<IpAddr>, RebootError> {
        Ok(BTreeSet::new())
    }

    async fn system_state(&self) -> Result<String, RebootError> {
        self.0.state_queries.fetch_add(1, Ordering::SeqCst);
        let lock_to_lose = self.0.lock_to_lose.lock().expect("the lock").take();
        if let Some(lock) = lock_to_lose {
            lock.release(&self.0.id).await?;
            lock.acquire(&id("another")).await?;
        }
        Ok(self.0.system.lock().expect("the state").to_string())
    }

    fn hostname(&self) -> String {
        format!("host-{}", self.0.id)
    }

    fn watched_jobs(&self) -> Vec<RunningJob> {
        self.0.watched_jobs.lock().expect("the jobs").clone()
    }

    async fn inhibitors(&self) -> Result<Vec<String>, RebootError> {
        Ok(self.0.inhibitors.lock().expect("the inhibitors").clone())
    }

    async fn userspace_start_monotonic_us(&self) -> Result<u64, RebootError> {
        Ok(self.0.boots() as u64)
    }

    async fn userspace_start_time(&self) -> Result<Timestamp, RebootError> {
        Ok(*self.0.userspace_start_time.lock().expect("the time"))
    }

    async fn other_reboot_managers(&self) -> Vec<String> {
        self.0.other_reboot_managers.lock().expect("the other reboot managers").clone()
    }

    async fn capabilities(&self) -> RebootCapabilities {
        RebootCapabilities::default()
    }

    async fn logged_in_users(&self) -> Result<BTreeSet<String>, RebootError> {
        Ok(BTreeSet::new())
    }

    async fn run(
        &self,
        purpose: &'static str,
        args: &[String],
        _: BTreeMap<String, String>,
    ) -> Result<Ended, RebootError> {
        self.0.commands_run.lock().expect("the command log").push(format!("{purpose} {}", args.join(" ")));
        if args.iter().any(|word| word.contains("post-reboot.d"))
            && let Some(file) = self.0.removed_by_post_hook.lock().expect("the file").take()
        {
            std::fs::remove_file(file).expect("the file exists");
        }
        let status = self.0.statuses.lock().expect("the statuses").get(purpose).copied();
        Ok(Ended::Exited(status.unwrap_or_default()))
    }

    async fn running_commands(&self, _: &[&str]) -> Result<Vec<String>, RebootError> {
        Ok(Vec::new())
    }

    async fn shut_down(&self, _: RebootMethod) -> Result<(), RebootError> {
        let mut inhibitors = self.0.inhibitors.lock().expect("the inhibitors");
        inhibitors.extend(self.0.late_inhibitor.lock().expect("the late inhibitor").take());
        if !inhibitors.is_empty() {
            return Err(RebootError::Bus(BusError::Refused {
                what: "RebootWithFlags".into(),
                name: "org.freedesktop.DBus.Error.AccessDenied".into(),
                message: "Access denied to root due to active block inhibitor".into(),
            }));
        }
        self.0.shutdown.notify_one();
        Ok(())
    }
}

/// Runs a machine's coordinator forever, and restarts it after each simulated reboot.
pub async fn run_machine(
    machine: Arc<Machine>,
    counter: Arc<DownCounter>,
    client: Client,
    settings: RebootdSettings,
) {
    loop {
        let coordinator = RebootCoordinator::new(
            client.clone(),
            Boot(machine.clone()),
            machine.id.clone(),
            settings.clone(),
        );
        tokio::select! {
            ended = coordinator.run() => panic!("{}: {ended:?}", machine.id),
            () = machine.shutdown.notified() => {}
        }
        drop(coordinator);
        let down = counter.down.fetch_add(1, Ordering::SeqCst) + 1;
        counter.max_down.fetch_max(down, Ordering::SeqCst);
        // Simulated boot time.
        tokio::time::sleep(Duration::from_millis(300)).await;
        if let Some(file) = machine.run_file.lock().expect("the file").take() {
            std::fs::remove_file(file).expect("the file is there");
        }
        machine.set_system_state(*machine.state_after_boot.lock().expect("the state"));
        *machine.userspace_start_time.lock().expect("the time") = Timestamp::now();
        machine.boots.fetch_add(1, Ordering::SeqCst);
        counter.down.fetch_sub(1, Ordering::SeqCst);
    }
}

pub async fn request_reboot(client: &Client, machine: &MachineId) {
    let records = RebootRecords::new(client.clone(), RebootGroup::default());
    let request = RebootRequest { reason: "test".into(), ..RebootRequest::default() };
    records.put_request(machine, &request).await.expect("a request");
}

/// One simulated machine with its own etcd.
pub struct RebootFixture {
    pub client: Client,
    pub machine: Arc<Machine>,
    pub tasks: JoinSet<()>,
    pub etcd: Etcd,
}

impl RebootFixture {
    /// Returns `None` if etcd is not installed.
    pub fn start() -> Option<Self> {
        let etcd = Etcd::start()?;
        Some(Self { client: client(&etcd), machine: Machine::new("m1"), tasks: JoinSet::new(), etcd })
    }

    pub fn lock(&self) -> RebootLock {
        RebootLock::new(self.client.clone(), &RebootGroup::default())
    }

    pub fn records(&self) -> RebootRecords {
        RebootRecords::new(self.client.clone(), RebootGroup::default())
    }

    /// Starts the machine's coordinator and restarts it after each reboot.
    pub fn start_rebootd(&mut self, settings: RebootdSettings) {
        let (machine, client) = (self.machine.clone(), self.client.clone());
        self.tasks.spawn(run_machine(machine, Arc::default(), client, settings));
    }

    pub async fn request_reboot(&self) {
        request_reboot(&self.client, &self.machine.id).await;
    }

    pub async fn until(
        &self,
        what: &str,
        predicate: impl Fn(&RebootGroupStatus) -> bool,
    ) -> RebootGroupStatus {
        until(&self.client, what, predicate).await
    }

    /// Waits until no reboot is pending and the machine's boot count equals `boots`.
    pub async fn until_done(&self, boots: usize) {
        self.until("done", |overview| overview.machines.is_empty() && self.machine.boots() == boots).await;
    }
}

/// Waits until the default group's status satisfies the predicate, and returns that status.
pub async fn until(
    client: &Client,
    what: &str,
    predicate: impl Fn(&RebootGroupStatus) -> bool,
) -> RebootGroupStatus {
    let mut last = None;
    let poll = async {
        loop {
            let index = match client.get(REBOOT_DIR, &GetOptions::linearizable()).await {
                Ok(response) => response.index,
                Err(error) => error.etcd_error().expect("the store answers").index,
            };
            let overview =
                RebootGroupStatus::read(client, &RebootGroup::default()).await.expect("an overview");
            if predicate(&overview) {
                return overview;
            }
            last = Some(overview);
            let mut watch = client.watch("/", true, Some(index));
            let _ = tokio::time::timeout(Duration::from_secs(1), watch.next()).await;
        }
    };
    let seen = tokio::time::timeout(WAIT_TIMEOUT, poll).await;
    seen.unwrap_or_else(|_| panic!("timed out waiting for {what}: {last:?}"))
}

/// Whether any reboot in progress reports that it is blocked.
pub fn has_blocked_reboot(overview: &RebootGroupStatus) -> bool {
    overview.machines.iter().any(|line| line.phase != "requested" && line.wait_reason.is_some())
}
