//! The built-in roles are sufficient and minimal for the daemons: removing any permission causes a denial, which the log
//! names.

use std::cell::Cell;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio_util::sync::CancellationToken;

use muster_agent::api::AgentApi;
use muster_agent::fencing::lease_guard;
use muster_agent::presence::certificates;
use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, DeleteOptions, GetOptions, Mirror, PermissionKind, PutOptions};
use muster_cluster::id_claim;
use muster_config::{
    AgentFragment, AgentSettings, ClientFragment, ClientSettings, RebootdFragment, RebootdSettings,
};
use muster_daemon::http::HttpServer;
use muster_heartbeat::list::list_heartbeats;
use muster_heartbeat::sender::HeartbeatSender;
use muster_model::builtin_roles::{self, BuiltinRole};
use muster_model::options::UnitOptions;
use muster_model::records::heartbeat::HeartbeatSource;
use muster_model::records::machine::{MachineInfo, RefusedMachineRecord};
use muster_model::records::reboot::{RebootGroup, RebootRequest};
use muster_model::records::run::RunId;
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::{self as model, REBALANCE_REQUEST_KEY, REVOCATIONS_DIR, SCHEDULER_LEASE_KEY, unitfile};
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::records::RebootRecords;
use muster_systemd::Systemd;
use muster_systemd::fake::FakeSystemd;

use crate::common;
use common::TIMEOUT;
use common::reboot::{Machine, run_machine};
use common::store::Cluster;

/// m1 runs the agent and m2 reboots. On one machine, the agent's and the coordinator's boot ids would conflict.
const MACHINES: [&str; 2] = ["m1", "m2"];

/// Ids of two `muster run` commands. A budget blocks the second.
static RUN: LazyLock<RunId> = LazyLock::new(|| RunId::new(1));
static BLOCKED_RUN: LazyLock<RunId> = LazyLock::new(|| RunId::new(2));

fn id(text: &str) -> MachineId {
    text.parse().expect("a machine id")
}

fn client(url: &str, user: &str) -> Client {
    let text = |text: &str| Some(text.to_string());
    let fragment = ClientFragment {
        endpoints: Some(vec![url.into()]),
        username: text(user),
        password: text("secret"),
        ..ClientFragment::default()
    };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

#[derive(Clone, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        Write::write(&mut *self.0.lock().expect("the log"), bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl CapturedLog {
    /// Returns the first log line that reports a denied permission.
    fn first_denial(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.0.lock().expect("the log")).into_owned();
        text.lines().find(|line| line.contains(" may not ")).map(str::to_string)
    }

    fn clear(&self) {
        self.0.lock().expect("the log").clear();
    }
}

/// Runs m2's coordinator in three groups in turn, each time with a pending reboot.
async fn reboot_in_each_group(root: &Client, client: &Client, sentinel: PathBuf) {
    let none_pending = |all: &RebootGroupStatus| all.machines.iter().all(|m| !m.is_pending());
    let waits = |all: &RebootGroupStatus| {
        all.machines.iter().any(|m| m.wait_reason.as_ref().is_some_and(|reason| reason.contains("quorum")))
    };
    // The store's only voter waits for a machine with a lease.
    let lease = model::lease_guard_key(&id("other"));
    let put = muster_client::PutOptions { value: Some("{}".into()), ..Default::default() };
    root.put(&lease, &put).await.expect("a lease");
    for (name, is_over) in [
        ("members", &waits as &dyn Fn(&RebootGroupStatus) -> bool),
        ("db", &none_pending),
        ("default", &none_pending),
    ] {
        let group: RebootGroup = name.parse().expect("a group");
        let records = RebootRecords::new(root.clone(), group.clone());
        let settings = match name {
            "default" => rebootd_settings(name, Some(sentinel.clone()), false),
            _ => {
                let request = RebootRequest { reason: "test".into(), ..RebootRequest::default() };
                records.put_request(&id("m2"), &request).await.expect("a request");
                rebootd_settings(name, None, name == "members")
            }
        };
        let over = async {
            while !RebootGroupStatus::read(root, &group).await.is_ok_and(|all| is_over(&all))
                || name == "default"
                    && !records.handled_triggers(&id("m2")).await.is_ok_and(|last| last.is_some())
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            () = run_machine(Machine::new("m2"), Arc::default(), client.clone(), settings) => {}
            () = over => {}
        }
    }
    root.delete_if_present(&lease, false).await.expect("the lease");
}

fn rebootd_settings(group: &str, sentinel: Option<PathBuf>, keep_quorum: bool) -> RebootdSettings {
    let fragment = RebootdFragment {
        group: Some(group.into()),
        strategy: sentinel.is_some().then(|| "lock".into()),
        sentinels: sentinel.map(|path| vec![path.display().to_string()]),
        keep_quorum: Some(keep_quorum),
        ..RebootdFragment::default()
    };
    let settings = RebootdSettings::try_from(fragment).expect("valid settings");
    RebootdSettings { check_interval: Duration::from_millis(50), ..settings }
}

/// One pass through all store operations of the daemons.
struct Round {
    unit: UnitName,
    systemd: FakeSystemd,
    tasks: Vec<JoinHandle<()>>,
    /// Whether all reboot scenarios have finished.
    rebooted: Rc<Cell<bool>>,
    disk: tempfile::TempDir,
}

impl Round {
    /// Creates work as root and starts the daemons as the restricted user.
    async fn begin(url: &str, root: &Client, number: usize) -> Self {
        let unit: UnitName = format!("u{number}.service").parse().expect("a name");
        let round = Self {
            unit,
            systemd: FakeSystemd::default(),
            tasks: Vec::new(),
            rebooted: Rc::default(),
            disk: tempfile::tempdir().expect("create a directory"),
        };
        round.create_work(root).await;
        let client = client(url, "helpers");
        let sentinel = round.disk.path().join("reboot-required");
        std::fs::write(&sentinel, "").expect("a file");
        let mut tasks = vec![spawn_local(agent(client.clone(), round.systemd.clone(), round.disk.path()))];
        let (rebooted, root, rebooting) = (round.rebooted.clone(), root.clone(), client.clone());
        tasks.push(spawn_local(async move {
            reboot_in_each_group(&root, &rebooting, sentinel).await;
            rebooted.set(true);
        }));
        let guarding = client.clone();
        tasks.push(spawn_local(async move {
            let ended = lease_guard::run(&guarding, &id("m1"), "boot", CancellationToken::new()).await;
            panic!("the guard has ended: {ended:?}");
        }));
        tasks.push(spawn_local(async move {
            let beat = HeartbeatSender::new(
                client.clone(),
                &"web".parse().expect("a name"),
                &id("m1"),
                60,
                HeartbeatSource::Beat,
            );
            // The test reads failures from the log.
            let _ = beat.beat().await;
            let receipt = muster_model::records::expectation::Receipt::new(jiff::Timestamp::now(), 0);
            let _ = beat
                .report_result(muster_model::watched_jobs::JobResult {
                    receipt,
                    was_stopped: false,
                    is_inferred: false,
                })
                .await;
            // Report on a move with data, as an agent does.
            let report = PutOptions {
                value: Some(r#"{"id":1,"stage":{"failed":"test"}}"#.into()),
                ..Default::default()
            };
            let _ = client
                .put(&format!("{}/m1/db.service", model::homes::transfer::REPORTS_DIR), &report)
                .await
                .inspect_err(|error| tracing::warn!(%error));
            // Read the mutes, as `muster notify watch` does.
            let _ = client.read_tree("/muster/notify").await;
            let since = serde_json::from_str("\"2026-01-31T12:00:00Z\"").expect("a time");
            let note = RefusedMachineRecord {
                hostname: "m3".into(),
                addresses: vec![],
                boot_id: "other".into(),
                since,
            };
            id_claim::record_duplicate_id(&client, &id("m1"), &note).await;
            // List heartbeats, as `muster dns` does.
            let _ = list_heartbeats(&client, None).await;
            // Read the revocations to verify a client certificate, and the flags for a condition, as an agent does.
            for directory in [REVOCATIONS_DIR, model::FLAGS_DIR] {
                let mut mirror = Mirror::open(&client, directory);
                while mirror.read(|_| ()).is_none() {
                    mirror.changed().await;
                }
            }
            // Open the CA watch. The CA does not change in this test.
            drop(certificates::watch_ca_record(&client).await);
        }));
        Self { tasks, ..round }
    }

    /// Writes a unit, a leftover scheduler lease for m1, requests to rebalance and to move, budgets and runs.
    async fn create_work(&self, root: &Client) {
        let put = |value: String| PutOptions { value: Some(value), ..Default::default() };
        let text = format!("[Service]\nExecStart=/bin/sleep {}\n", self.unit);
        let hash = unitfile::hash(&text);
        let options = UnitOptions::parse(&self.unit, &text).expect("options");
        let desired = DesiredUnitState::Launched;
        let record = UnitRecord {
            hash: hash.clone(),
            options,
            desired,
            generation: 1,
            on_partition: Default::default(),
            stop_seconds: None,
            job_type: Default::default(),
            service_template: None,
            replicas_override: None,
            update: None,
            history: Vec::new(),
            run_now: None,
            folder: None,
        };
        let record = serde_json::to_string(&record).expect("a record");
        root.put(&model::unit_file_key(&hash), &put(text)).await.expect("a text");
        root.put(&model::unit_record_key(&self.unit), &put(record)).await.expect("a record");
        let lease = r#"{"holder":"m1","since":"2026-01-31T12:00:00Z"}"#;
        root.put(SCHEDULER_LEASE_KEY, &PutOptions { ttl: Some(600), ..put(lease.into()) })
            .await
            .expect("a lease");
        root.put(REBALANCE_REQUEST_KEY, &put("{}".into())).await.expect("a request");
        let request = put(r#"{"machine":"m9"}"#.into());
        root.put(&model::homes::move_key(&self.unit), &request).await.expect("a move");
        let expected = r#"{"every_seconds":600,"grace_seconds":0,"min":1,"since":"2026-01-31T12:00:00Z"}"#;
        root.put("/muster/expected/web", &put(expected.into())).await.expect("an expectation");
        // A stale reboot slot, which the scheduler releases.
        let slot = r#"{"what":"x.service","by":"reboot","machine":"m9","since":"2026-01-31T12:00:00Z","reason":"test"}"#;
        let budget = format!(r#"{{"units":["x"],"max_unavailable":1,"holders":[{slot}]}}"#);
        root.put("/muster/budgets/x", &put(budget)).await.expect("a budget");
        let full = r#"{"only":["m1"],"max_unavailable":0}"#;
        root.put("/muster/budgets/full", &put(full.into())).await.expect("a budget");
        // One run of a missing program on a present and an absent machine, and one run that a budget blocks.
        let command = |machines: &str, careful: bool| {
            format!(
                r#"{{"command":["nonesuch"],"machines":[{machines}],"since":"2026-01-31T12:00:00Z","careful":{careful}}}"#
            )
        };
        root.put(&RUN.key(), &put(command(r#""m1","m9""#, false))).await.expect("a run");
        root.put(&BLOCKED_RUN.key(), &put(command(r#""m1""#, true))).await.expect("a run");
    }

    /// Whether the daemons have completed all work of this round.
    async fn is_done(&self, root: &Client) -> bool {
        let exists =
            async |key: String| root.get(&key, &GetOptions::linearizable()).await.is_ok_and(|a| !a.node.dir);
        self.rebooted.get()
            && self.systemd.get(&self.unit).is_some_and(|status| status.active.is_running())
            && exists(model::unit_state_key(&id("m1"), &self.unit)).await
            && exists("/muster/heartbeats/web/m1".into()).await
            && exists(model::lease_guard_key(&id("m1"))).await
            && exists(model::refused_machine_key(&id("m1"), "other")).await
            && exists(RUN.execution_key(&id("m1"))).await
            && exists(RUN.abandoned_execution_key(&id("m9"))).await
            && exists(BLOCKED_RUN.blocked_reason_key()).await
            && !exists(REBALANCE_REQUEST_KEY.into()).await
            && !exists(model::homes::move_key(&self.unit)).await
    }

    /// Aborts the daemons and deletes the round's records.
    async fn end(mut self, root: &Client) {
        for task in std::mem::take(&mut self.tasks) {
            task.abort();
            // The task was cancelled or had already finished.
            let _ = task.await;
        }
        for key in [
            "/muster/reboot",
            "/coreos.com",
            "/muster/refused",
            "/muster/heartbeats",
            "/muster/machines",
            "/muster/guards",
            "/muster/balance",
            "/muster/budgets",
            "/muster/runs",
        ] {
            let all = DeleteOptions { recursive: true, ..DeleteOptions::default() };
            match root.delete(key, &all).await {
                Err(error) if !error.is_not_found() => panic!("{key}: {error}"),
                _ => {}
            }
        }
    }
}

fn agent(client: Client, systemd: FakeSystemd, disk: &Path) -> impl Future<Output = ()> + 'static {
    let fragment: AgentFragment = toml::from_str("presence_ttl = '3s'\nlease_ttl = '2s'").expect("settings");
    let mut settings: AgentSettings = fragment.try_into().expect("settings");
    settings.run_directory = disk.join("run");
    settings.systemd_directory = disk.join("systemd");
    settings.state_directory = disk.join("state");
    let info = serde_json::json!({"id": "m1", "hostname": "m1", "boot_id": "boot"});
    let info: MachineInfo = serde_json::from_value(info).expect("a machine");
    let metrics = muster_agent::AgentMetrics::new().expect("metrics");
    async move {
        let ended = muster_agent::run(
            &settings,
            client,
            Systemd::new(systemd),
            info,
            metrics,
            None,
            CancellationToken::new(),
        )
        .await;
        panic!("the agent has ended: {ended:?}");
    }
}

/// Returns the role, key pattern and kind of each permission that the two machines use.
fn used_permissions() -> Vec<(String, String, PermissionKind)> {
    let shared =
        builtin_roles::cluster_wide_roles().into_iter().find(|role| role.name == "machine").expect("a role");
    let own = MACHINES.map(|machine| builtin_roles::machine_role(&id(machine)));
    let rights = |role: &BuiltinRole| {
        let name = role.name.clone();
        let read =
            role.permissions.read.iter().map(|pattern| (name.clone(), pattern.clone(), PermissionKind::Read));
        let write = role
            .permissions
            .write
            .iter()
            .map(|pattern| (name.clone(), pattern.clone(), PermissionKind::Write));
        read.chain(write).collect::<Vec<_>>()
    };
    // m1 uses no reboot permissions, and m2 uses only those.
    let is_used = |(role, pattern, _): &(String, String, PermissionKind)| match role.as_str() {
        // Rollouts need real machines; `tests/lab/patching.rs` runs them under these roles.
        _ if pattern.starts_with(model::records::patch::PATCH_DIR) => false,
        "machine:m1" => !pattern.starts_with(model::REBOOT_DIR),
        "machine:m2" => pattern.starts_with(model::REBOOT_DIR),
        _ => true,
    };
    [shared].iter().chain(&own).flat_map(rights).filter(is_used).collect()
}

#[test]
fn builtin_roles_are_sufficient_and_minimal() {
    let log = CapturedLog::default();
    let writer = log.clone();
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .init();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    LocalSet::new().block_on(&runtime, async {
        let cluster = Cluster::start(1, &[]);
        let url = cluster.nodes[0].url();
        let root = client(&url, "root");
        root.put_user("root", "secret").await.expect("a user");
        root.ensure_role(&builtin_roles::guest_role()).await.expect("a role");
        root.ensure_cluster_wide_roles().await.expect("roles");
        let mut roles = vec!["machine".to_string()];
        for machine in MACHINES {
            let role = builtin_roles::machine_role(&id(machine));
            root.ensure_role(&role).await.expect("a role");
            roles.push(role.name);
        }
        root.put_user("helpers", "secret").await.expect("a user");
        root.grant_roles("helpers", &roles).await.expect("roles");
        root.set_auth_enabled(true).await.expect("access control");

        let round = Round::begin(&url, &root, 0).await;
        let started = Instant::now();
        while !round.is_done(&root).await {
            assert_eq!(log.first_denial(), None);
            assert!(
                started.elapsed() < TIMEOUT,
                "not everything was done: {}",
                String::from_utf8_lossy(&log.0.lock().expect("the log"))
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(log.first_denial(), None, "no request may be denied");
        round.end(&root).await;

        for (number, (role, pattern, permission)) in used_permissions().into_iter().enumerate() {
            let changed = root.revoke_permission(&role, &pattern, permission).await;
            changed.unwrap_or_else(|error| panic!("{role} {pattern}: {error}"));
            log.clear();
            let round = Round::begin(&url, &root, number + 1).await;
            let started = Instant::now();
            let denial = loop {
                if let Some(denial) = log.first_denial() {
                    break denial;
                }
                assert!(started.elapsed() < TIMEOUT, "{role} does not need to {permission:?} {pattern}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            };
            let verb = if permission == PermissionKind::Read { "read" } else { "write" };
            let key = pattern.split('*').next().expect("a beginning");
            let expected = format!("user helpers may not {verb} {key}");
            assert!(denial.contains(&expected), "without {permission:?} {pattern} for {role}: {denial}");
            round.end(&root).await;
            root.grant_permission(&role, &pattern, permission).await.expect("the right again");
        }
    });
}

/// Runs the test `name` in a child process whose `journalctl` prints lines for ever. Returns false in that child.
fn rerun_with_fake_journalctl(name: &str) -> bool {
    const IS_CHILD: &str = "TEST_HAS_FAKE_JOURNALCTL";
    if std::env::var_os(IS_CHILD).is_some() {
        return false;
    }
    let directory = tempfile::tempdir().expect("create a directory");
    let program = directory.path().join("journalctl");
    std::fs::write(&program, "#!/bin/sh\nwhile echo entry; do /bin/sleep 0.1; done\n").expect("a script");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("a mode");
    let mut child = std::process::Command::new(std::env::current_exe().expect("the test binary"));
    let output = child.args(["--exact", name]).env(IS_CHILD, "1").env("PATH", directory.path()).output();
    let report = String::from_utf8(output.expect("the test starts").stdout).expect("UTF-8");
    assert!(report.contains("ok. 1 passed"), "{report}");
    true
}

#[tokio::test]
async fn a_log_stream_ends_when_its_reader_loses_the_right() {
    if rerun_with_fake_journalctl("etcd::permissions::a_log_stream_ends_when_its_reader_loses_the_right") {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let (root, roles) = (client(&url, "root"), [builtin_roles::OPERATOR.to_string()]);
    for user in ["root", "ann"] {
        root.put_user(user, "secret").await.expect("a user");
    }
    root.ensure_role(&builtin_roles::guest_role()).await.expect("a role");
    root.ensure_cluster_wide_roles().await.expect("roles");
    root.grant_roles("ann", &roles).await.expect("a role");
    root.set_auth_enabled(true).await.expect("access control");
    let fragment = ClientFragment { endpoints: Some(vec![url]), ..ClientFragment::default() };
    let api = AgentApi::new(root.clone(), fragment.try_into().expect("settings"), None).expect("an API");
    let listener =
        HttpServer::bind_plaintext("127.0.0.1:0".parse().expect("an address")).await.expect("a listener");
    let mut stream =
        TcpStream::connect(listener.local_addr().expect("the local address")).await.expect("a connection");
    tokio::spawn(Arc::new(api).serve(listener));

    // The credentials are ann:secret.
    let request = "GET /muster/v1/journal?unit=a.service&output=short HTTP/1.0\r\nAuthorization: Basic YW5uOnNlY3JldA==\r\n\r\n";
    stream.write_all(request.as_bytes()).await.expect("a request");
    let mut lines = BufReader::new(stream).lines();
    while lines.next_line().await.expect("a line").expect("an entry") != "entry" {}
    root.revoke_roles("ann", &roles).await.expect("the role");
    let (revoked, mut last) = (Instant::now(), String::new());
    while let Some(line) = lines.next_line().await.expect("a line") {
        assert!(
            revoked.elapsed() < crate::common::time_limit(Duration::from_secs(20)),
            "entries still arrive after the role was revoked"
        );
        last = line;
    }
    assert!(last.starts_with(r#"{"error":"#) && last.contains("ann may not"), "{last}");
}
