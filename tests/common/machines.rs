//! Agents with service managers in memory, against a real etcd: several machines in one process.

use std::time::{Duration, Instant};

use super::etcd::Etcd;
use muster::agent::{self, AgentError};
use muster::client::{Client, GetOptions, PutOptions};
use muster::config::{AgentFragment, AgentSettings, ClientSettings};
use muster::ids::UnitName;
use muster::model::machine::MachineInfo;
use muster::model::options::UnitOptions;
use muster::model::unit::{DesiredUnitState, ScheduleRecord, UnitRecord, UnitState};
use muster::model::{self, unitfile};
use muster::systemd::Systemd;
use muster::systemd::fake::FakeSystemd;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio_util::sync::CancellationToken;

pub const TTL: Duration = Duration::from_secs(3);
pub const LIMIT: Duration = Duration::from_secs(30);

/// A machine whose systemd and disk outlive its agent.
pub struct Machine {
    pub name: String,
    pub boot: String,
    pub disk: tempfile::TempDir,
    pub systemd: FakeSystemd,
    pub agent: Option<(CancellationToken, JoinHandle<Result<(), AgentError>>)>,
}

impl Machine {
    pub fn new(name: &str) -> Self {
        let disk = tempfile::tempdir().expect("a folder");
        Self {
            name: name.into(),
            boot: format!("boot-of-{name}"),
            disk,
            systemd: FakeSystemd::default(),
            agent: None,
        }
    }

    pub fn start_agent(&mut self, etcd: &Etcd) {
        self.start_agent_at(&etcd.url());
    }

    pub fn start_agent_at(&mut self, url: &str) {
        let fragment: AgentFragment =
            toml::from_str("presence_ttl = '3s'\nlease_ttl = '2s'").expect("settings");
        let mut settings: AgentSettings = fragment.try_into().expect("settings");
        settings.run_directory = self.disk.path().join("run");
        settings.systemd_directory = self.disk.path().join("systemd");
        settings.state_directory = self.disk.path().join("state");
        let info: MachineInfo = serde_json::from_value(serde_json::json!({
            "id": self.name, "hostname": self.name, "boot_id": self.boot,
        }))
        .expect("a machine");
        let (client, systemd, stop) =
            (client_with(url, LIMIT), Systemd::new(self.systemd.clone()), CancellationToken::new());
        let ending = stop.clone();
        let run = async move {
            agent::run(&settings, client, systemd, info, agent::AgentMetrics::new().expect("figures"), ending)
                .await
        };
        self.agent = Some((stop, spawn_local(run)));
    }

    /// The agent, or the whole machine, is gone without a word.
    pub fn kill_agent(&mut self) {
        if let Some((_, task)) = self.agent.take() {
            task.abort();
        }
    }

    pub async fn stop_agent(&mut self) -> Result<(), AgentError> {
        let (stop, task) = self.agent.take().expect("an agent");
        stop.cancel();
        task.await.expect("no panic")
    }

    pub fn active(&self, unit: &str) -> bool {
        self.systemd.get(&name(unit)).is_some_and(|status| status.active == "active")
    }
}

pub fn name(unit: &str) -> UnitName {
    unit.parse().expect("a unit's name")
}

/// The test's own client, patient with a slow disk.
pub fn client(etcd: &Etcd) -> Client {
    client_with(&etcd.url(), LIMIT)
}

pub fn client_with(url: &str, request_timeout: Duration) -> Client {
    let endpoints = vec![url.parse().expect("a URL")];
    Client::new(&ClientSettings {
        endpoints,
        request_timeout,
        credentials: None,
        on_behalf_of: None,
        tls: muster::config::ClientTls::default(),
    })
    .expect("a client")
}

/// Stores a unit's text and what is wanted of it.
pub async fn want(client: &Client, unit: &str, text: &str, desired: DesiredUnitState, generation: u64) {
    let (unit, hash) = (name(unit), unitfile::hash(text));
    let put = |value: String| PutOptions { value: Some(value), ..Default::default() };
    client.put(&model::unit_file_key(&hash), &put(text.into())).await.expect("a text");
    let options = UnitOptions::parse(&unit, text).expect("options");
    let record = UnitRecord {
        hash,
        options,
        desired,
        generation,
        partition: Default::default(),
        stop_within: None,
        verb: Default::default(),
        template: None,
        scale: None,
    };
    let value = serde_json::to_string(&record).expect("a record");
    client.put(&model::unit_record_key(&unit), &put(value)).await.expect("a record");
}

pub async fn launch(client: &Client, unit: &str, text: &str) {
    want(client, unit, text, DesiredUnitState::Launched, 1).await;
}

pub async fn read<T: serde::de::DeserializeOwned>(client: &Client, key: &str) -> Option<T> {
    let answer = client.get(key, &GetOptions::linearizable()).await.ok()?;
    serde_json::from_str(answer.node.value.as_deref()?).ok()
}

pub async fn schedule(client: &Client, unit: &str) -> Option<ScheduleRecord> {
    read(client, &model::placement_key(&name(unit))).await
}

pub async fn state(client: &Client, machine: &str, unit: &str) -> Option<UnitState> {
    read(client, &model::unit_state_key(&machine.parse().expect("an id"), &name(unit))).await
}

/// Waits until `holds`, and says how long that took.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !holds().await {
        assert!(began.elapsed() < LIMIT, "waited {LIMIT:?} in vain for: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    began.elapsed()
}

pub fn in_a_cluster<F: Future<Output = ()>>(test: impl FnOnce(Etcd) -> F) {
    let Some(etcd) = Etcd::start() else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    LocalSet::new().block_on(&runtime, test(etcd));
}

/// A cluster of one machine whose agent has been started.
pub fn with_a_machine<F: Future<Output = ()>>(test: impl FnOnce(Etcd, Machine, Client) -> F) {
    in_a_cluster(async |etcd| {
        let mut machine = Machine::new("m1");
        machine.start_agent(&etcd);
        let client = client(&etcd);
        test(etcd, machine, client).await;
    });
}

pub const PLAIN: &str = "[Service]\nExecStart=/bin/sleep infinity\n";
pub const SHY: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service\n";

/// A machine's boot id, and the index at which its presence was made.
pub async fn present(client: &Client, machine: &str) -> Option<(String, u64)> {
    let dir = client.get(&format!("/muster/machines/{machine}"), &GetOptions::linearizable()).await.ok()?;
    let info = dir.node.nodes.iter().find(|node| node.key.ends_with("/info"))?;
    let info: MachineInfo = serde_json::from_str(info.value.as_deref()?).ok()?;
    Some((info.boot_id, dir.node.created_index))
}
