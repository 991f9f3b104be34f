//! Many machines in one process: real agents, each with a service manager in memory and a folder for its disk.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use muster::agent;
use muster::client::Client;
use muster::config::{AgentFragment, AgentSettings, ClientSettings, ClientTls};
use muster::model::machine::MachineInfo;
use muster::systemd::Systemd;
use muster::systemd::fake::FakeSystemd;
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{AbortHandle, LocalSet, spawn_local};
use tokio_util::sync::CancellationToken;

/// Agents of one thread.
const AGENTS: usize = 250;

/// How long a request may take: as the program has it, a quarter of the presence TTL.
const PATIENCE: Duration = Duration::from_millis(2500);

/// The machines; they end when dropped.
pub struct Site {
    threads: Vec<Thread>,
    _folder: TempDir,
}

struct Thread {
    numbers: Range<usize>,
    orders: Option<UnboundedSender<usize>>,
    handle: Option<JoinHandle<()>>,
}

/// A client of nodes, the first of which depends on `number`.
pub fn client(urls: &[String], number: usize) -> Client {
    let mut endpoints: Vec<_> = urls.iter().map(|url| url.parse().expect("a URL")).collect();
    let count = endpoints.len();
    endpoints.rotate_left(number % count);
    let settings = ClientSettings {
        endpoints,
        request_timeout: PATIENCE,
        credentials: None,
        on_behalf_of: None,
        tls: ClientTls::default(),
    };
    Client::new(&settings).expect("a client")
}

/// Machine `number`: its id, which is its name as well.
pub fn name(number: usize) -> String {
    format!("m{number}")
}

impl Site {
    /// Starts the agents of machines with these numbers; `decides`: any of them may be the one that decides where units run.
    pub fn start(urls: &[String], numbers: Range<usize>, decides: bool) -> Self {
        // Not on a disk that the store needs.
        let memory = Path::new("/dev/shm");
        let folder =
            if memory.is_dir() { TempDir::new_in(memory) } else { TempDir::new() }.expect("a folder");
        let threads = numbers.clone().step_by(AGENTS).map(|from| {
            let some = from..numbers.end.min(from + AGENTS);
            let (orders, taken) = unbounded_channel();
            let (ready, is_ready) = mpsc::channel();
            let (urls, disks, own) = (urls.to_vec(), folder.path().to_path_buf(), some.clone());
            let work = move || run(&urls, own, decides, &disks, taken, &ready);
            let handle =
                std::thread::Builder::new().name(format!("agents {from}")).spawn(work).expect("a thread");
            is_ready.recv().expect("the thread works");
            Thread { numbers: some, orders: Some(orders), handle: Some(handle) }
        });
        Self { threads: threads.collect(), _folder: folder }
    }

    /// Ends machines without a word, as a power failure does.
    pub fn lose(&self, numbers: Range<usize>) {
        for number in numbers {
            let thread =
                self.threads.iter().find(|thread| thread.numbers.contains(&number)).expect("such a machine");
            let orders = thread.orders.as_ref().expect("it runs");
            orders.send(number).expect("the thread works");
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for thread in &mut self.threads {
            drop(thread.orders.take());
            // A second panic would hide the first.
            let _ = thread.handle.take().map(JoinHandle::join);
        }
    }
}

fn run(
    urls: &[String],
    numbers: Range<usize>,
    decides: bool,
    disks: &Path,
    mut orders: UnboundedReceiver<usize>,
    ready: &mpsc::Sender<()>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    LocalSet::new().block_on(&runtime, async {
        let first = numbers.start;
        let agents: Vec<AbortHandle> = numbers
            .map(|number| begin(client(urls, number), number, decides, disks.join(name(number))))
            .collect();
        ready.send(()).expect("somebody waits");
        while let Some(number) = orders.recv().await {
            agents[number - first].abort();
        }
    });
}

fn begin(client: Client, number: usize, decides: bool, disk: PathBuf) -> AbortHandle {
    let fragment = AgentFragment { engine: Some(decides), ..AgentFragment::default() };
    let mut settings: AgentSettings = fragment.try_into().expect("settings");
    settings.run_directory = disk.join("run");
    settings.systemd_directory = disk.join("systemd");
    settings.state_directory = disk.join("state");
    let info = serde_json::json!({
        "id": name(number), "hostname": name(number), "boot_id": format!("boot-{number}"),
        "addresses": [format!("10.1.{}.{}", number / 250, number % 250)], "metadata": {"rack": format!("r{}", number % 40)},
    });
    let info: MachineInfo = serde_json::from_value(info).expect("a machine");
    let metrics = agent::AgentMetrics::new().expect("figures");
    let task = spawn_local(async move {
        let systemd = Systemd::new(FakeSystemd::default());
        let ended = agent::run(&settings, client, systemd, info, metrics, CancellationToken::new()).await;
        panic!("{} has ended: {ended:?}", name(number));
    });
    task.abort_handle()
}
