//! Coordinators of reboots beside a real etcd, on machines that reboot in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::Timestamp;
use muster::client::{Client, GetOptions};
use muster::config::{ClientFragment, ClientSettings, RebootdFragment, RebootdSettings};
use muster::ids::MachineId;
use muster::model::REBOOT;
use muster::model::reboot::{RebootGroup, RebootMethod, RebootRequest};
use muster::reboot::host::RebootHost;
use muster::reboot::lock::RebootLock;
use muster::reboot::method::RebootCapabilities;
use muster::reboot::overview::RebootGroupStatus;
use muster::reboot::records::RebootRecords;
use muster::reboot::{RebootCoordinator, RebootError};
use muster::systemd::BusError;
use muster::systemd::transient::TransientOutcome as Ended;
use tokio::task::JoinSet;

use super::etcd::Etcd;

/// How long anything may take that is waited for.
pub const LIMIT: Duration = Duration::from_secs(60);

pub fn id(text: &str) -> MachineId {
    text.parse().expect("a machine id")
}

pub fn client(etcd: &Etcd) -> Client {
    client_of(&etcd.url())
}

pub fn client_of(url: &str) -> Client {
    let fragment = ClientFragment { endpoints: Some(vec![url.into()]), ..ClientFragment::default() };
    Client::new(&ClientSettings::try_from(fragment).expect("good settings")).expect("a client")
}

pub fn settings() -> RebootdSettings {
    // The only member runs on this very machine: it can never be spared.
    let fragment = RebootdFragment { keep_quorum: Some(false), ..RebootdFragment::default() };
    let settings = RebootdSettings::try_from(fragment).expect("good settings");
    RebootdSettings { check_interval: Duration::from_millis(50), ..settings }
}

/// What all machines of a test share: how many are away.
#[derive(Default)]
pub struct Site {
    pub away: AtomicUsize,
    pub most_away: AtomicUsize,
}

/// A machine whose reboot is the end of one boot of it.
pub struct Machine {
    pub id: MachineId,
    pub boots: AtomicUsize,
    /// How often its coordinators have looked how its system is.
    pub looks: AtomicUsize,
    pub system: Mutex<&'static str>,
    /// What systemd says after a reboot.
    pub comes_up: Mutex<&'static str>,
    /// Who keeps it from going down.
    pub inhibitors: Mutex<Vec<String>>,
    /// Who does so only when it is about to.
    pub comes_late: Mutex<Option<String>>,
    /// A lock that goes to another machine as soon as this one looks how its system is.
    pub loses: Mutex<Option<RebootLock>>,
    /// A file that does not outlive a reboot.
    pub run_file: Mutex<Option<PathBuf>>,
    /// A file that the next hook in `post-reboot.d` removes.
    pub removed_by_post_hook: Mutex<Option<PathBuf>>,
    /// What somebody's commands end with, by what they are for.
    pub statuses: Mutex<BTreeMap<&'static str, i32>>,
    /// Which were run.
    pub ran: Mutex<Vec<String>>,
    /// What else reboots it.
    pub rivals: Mutex<Vec<String>>,
    pub up_since: Mutex<Timestamp>,
    pub down: tokio::sync::Notify,
}

impl Machine {
    pub fn new(name: &str) -> Arc<Self> {
        Arc::new(Self {
            id: id(name),
            boots: AtomicUsize::new(1),
            looks: AtomicUsize::default(),
            system: Mutex::new("running"),
            comes_up: Mutex::new("running"),
            inhibitors: Mutex::default(),
            comes_late: Mutex::default(),
            loses: Mutex::default(),
            run_file: Mutex::default(),
            removed_by_post_hook: Mutex::default(),
            statuses: Mutex::default(),
            ran: Mutex::default(),
            rivals: Mutex::default(),
            up_since: Mutex::new(Timestamp::now()),
            down: tokio::sync::Notify::new(),
        })
    }

    pub fn says(&self, state: &'static str) {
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
        self.0.looks.fetch_add(1, Ordering::SeqCst);
        let loses = self.0.loses.lock().expect("the lock").take();
        if let Some(lock) = loses {
            lock.release(&self.0.id).await?;
            lock.acquire(&id("another")).await?;
        }
        Ok(self.0.system.lock().expect("the state").to_string())
    }

    fn hostname(&self) -> String {
        format!("host-{}", self.0.id)
    }

    async fn inhibitors(&self) -> Result<Vec<String>, RebootError> {
        Ok(self.0.inhibitors.lock().expect("the inhibitors").clone())
    }

    async fn userspace_start_us(&self) -> Result<u64, RebootError> {
        Ok(self.0.boots() as u64)
    }

    async fn up_since(&self) -> Result<Timestamp, RebootError> {
        Ok(*self.0.up_since.lock().expect("the time"))
    }

    async fn other_reboot_managers(&self) -> Vec<String> {
        self.0.rivals.lock().expect("the others").clone()
    }

    async fn capabilities(&self) -> RebootCapabilities {
        RebootCapabilities::default()
    }

    async fn users(&self) -> Result<BTreeSet<String>, RebootError> {
        Ok(BTreeSet::new())
    }

    async fn run(
        &self,
        purpose: &'static str,
        words: &[String],
        _: BTreeMap<String, String>,
    ) -> Result<Ended, RebootError> {
        self.0.ran.lock().expect("what was run").push(format!("{purpose} {}", words.join(" ")));
        if words.iter().any(|word| word.contains("post-reboot.d"))
            && let Some(file) = self.0.removed_by_post_hook.lock().expect("the file").take()
        {
            std::fs::remove_file(file).expect("the file exists");
        }
        let status = self.0.statuses.lock().expect("the statuses").get(purpose).copied();
        Ok(Ended::Exited(status.unwrap_or_default()))
    }

    async fn shut_down(&self, _: RebootMethod) -> Result<(), RebootError> {
        let mut inhibitors = self.0.inhibitors.lock().expect("the inhibitors");
        inhibitors.extend(self.0.comes_late.lock().expect("the late one").take());
        if !inhibitors.is_empty() {
            return Err(RebootError::Bus(BusError::Refused {
                what: "RebootWithFlags".into(),
                name: "org.freedesktop.DBus.Error.AccessDenied".into(),
                message: "Access denied to root due to active block inhibitor".into(),
            }));
        }
        self.0.down.notify_one();
        Ok(())
    }
}

/// Boot after boot of one machine.
pub async fn live(machine: Arc<Machine>, site: Arc<Site>, client: Client, settings: RebootdSettings) {
    loop {
        let driver = RebootCoordinator::new(
            client.clone(),
            Boot(machine.clone()),
            machine.id.clone(),
            settings.clone(),
        );
        tokio::select! {
            ended = driver.run() => panic!("{}: {ended:?}", machine.id),
            () = machine.down.notified() => {}
        }
        drop(driver);
        let away = site.away.fetch_add(1, Ordering::SeqCst) + 1;
        site.most_away.fetch_max(away, Ordering::SeqCst);
        // As long as this machine takes to boot.
        tokio::time::sleep(Duration::from_millis(300)).await;
        if let Some(file) = machine.run_file.lock().expect("the file").take() {
            std::fs::remove_file(file).expect("the file is there");
        }
        machine.says(*machine.comes_up.lock().expect("the state"));
        *machine.up_since.lock().expect("the time") = Timestamp::now();
        machine.boots.fetch_add(1, Ordering::SeqCst);
        site.away.fetch_sub(1, Ordering::SeqCst);
    }
}

pub async fn ask(client: &Client, machine: &MachineId) {
    let records = RebootRecords::new(client.clone(), RebootGroup::default());
    let request = RebootRequest { reason: "test".into(), ..RebootRequest::default() };
    records.put_request(machine, &request).await.expect("a request");
}

/// One machine beside a store of its own.
pub struct Story {
    pub client: Client,
    pub machine: Arc<Machine>,
    pub tasks: JoinSet<()>,
    pub etcd: Etcd,
}

impl Story {
    /// `None` where there is no etcd.
    pub fn begin() -> Option<Self> {
        let etcd = Etcd::start()?;
        Some(Self { client: client(&etcd), machine: Machine::new("m1"), tasks: JoinSet::new(), etcd })
    }

    pub fn lock(&self) -> RebootLock {
        RebootLock::new(self.client.clone(), &RebootGroup::default())
    }

    pub fn records(&self) -> RebootRecords {
        RebootRecords::new(self.client.clone(), RebootGroup::default())
    }

    /// The machine's coordinator runs from now on, boot after boot.
    pub fn live(&mut self, settings: RebootdSettings) {
        let (machine, client) = (self.machine.clone(), self.client.clone());
        self.tasks.spawn(live(machine, Arc::default(), client, settings));
    }

    /// Asks the machine to reboot.
    pub async fn ask(&self) {
        ask(&self.client, &self.machine.id).await;
    }

    pub async fn until(&self, what: &str, wanted: impl Fn(&RebootGroupStatus) -> bool) -> RebootGroupStatus {
        until(&self.client, what, wanted).await
    }

    /// Waits until nothing is left of a reboot, after which the machine is in its boot of this number.
    pub async fn until_done(&self, boots: usize) {
        self.until("done", |overview| overview.machines.is_empty() && self.machine.boots() == boots).await;
    }
}

/// Waits until what `wanted` says of the overview holds.
pub async fn until(
    client: &Client,
    what: &str,
    wanted: impl Fn(&RebootGroupStatus) -> bool,
) -> RebootGroupStatus {
    let mut last = None;
    let look = async {
        loop {
            let index = match client.get(REBOOT, &GetOptions::linearizable()).await {
                Ok(answer) => answer.index,
                Err(error) => error.etcd_error().expect("the store answers").index,
            };
            let overview =
                RebootGroupStatus::read(client, &RebootGroup::default()).await.expect("an overview");
            if wanted(&overview) {
                return overview;
            }
            last = Some(overview);
            let mut watch = client.watch("/", true, Some(index));
            let _ = tokio::time::timeout(Duration::from_secs(1), watch.next()).await;
        }
    };
    let seen = tokio::time::timeout(LIMIT, look).await;
    seen.unwrap_or_else(|_| panic!("not {what}: {last:?}"))
}

/// Whether a machine on its way says what it waits for.
pub fn does_not_get_on(overview: &RebootGroupStatus) -> bool {
    overview.machines.iter().any(|line| line.phase != "requested" && line.waits_for.is_some())
}
