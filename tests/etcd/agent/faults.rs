//! Agents and the scheduler under failed reads, panics, concurrent writers and a slow store.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use muster_agent as agent;
use muster_client::{Client, DeleteOptions, GetOptions, PutOptions};
use muster_config::{AgentFragment, AgentSettings};
use muster_model::SCHEDULER_LEASE_KEY;
use muster_model::records::machine::MachineInfo;
use muster_model::records::unit::PlacementRecord;
use muster_systemd::Systemd;

use crate::common::etcd::Etcd;
use crate::common::machines::*;
use crate::common::relay::{Relay, RelayAction};

const HEARTBEAT_UNIT: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Muster]\nHeartbeat=yes\n";
const BEAT_KEY: &str = "/muster/machines/m1/beats/a.service";
const BUDGET_KEY: &str = "/muster/budgets/db";
const BUDGET: &str = r#"{"units":["db@*"],"max_unavailable":1}"#;

async fn set(client: &Client, key: &str, value: &str) {
    client.put(key, &PutOptions { value: Some(value.into()), ..Default::default() }).await.expect("a write");
}

async fn exists(client: &Client, key: &str) -> bool {
    match client.get(key, &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => false,
        response => response.map(|_| true).expect("a read"),
    }
}

async fn is_registered(client: &Client, machine: &str) -> bool {
    let info = read::<MachineInfo>(client, &format!("/muster/machines/{machine}/info")).await;
    info.is_some_and(|info| !info.registering && !info.agent_stopped)
}

async fn wait_for_state(client: &Client, unit: &str, active: &str) {
    let matches =
        async || state(client, "m1", unit).await.is_some_and(|state| state.active.as_str() == active);
    until(&format!("{unit} to be {active}"), matches).await;
}

/// Starts two units on `machine` in sequence, so that the scheduler has acted on all earlier writes.
async fn wait_for_scheduler(client: &Client, machine: &Machine) {
    for unit in ["marker1.service", "marker2.service"] {
        launch(client, unit, &format!("{PLAIN_UNIT}[X-Fleet]\nMachineID={}\n", machine.name)).await;
        until(unit, async || machine.is_active(unit)).await;
    }
}

/// Runs db@1 and db@2 on m1, which schedules through `url`; then adds m2 and drains m1.
async fn drain_databases(etcd: &Etcd, url: &str, budget: &str) -> [Machine; 2] {
    let (client, [mut m1, mut m2]) = (client(etcd), ["m1", "m2"].map(Machine::new));
    set(&client, BUDGET_KEY, budget).await;
    start_with_settings(&mut m1, url, "presence_ttl = '5s'");
    for unit in ["db@1.service", "db@2.service"] {
        launch(&client, unit, PLAIN_UNIT).await;
        wait_for_state(&client, unit, "active").await;
    }
    start_with_settings(&mut m2, &etcd.url(), "engine = false");
    until("m2", async || is_registered(&client, "m2").await).await;
    set(&client, "/muster/settings/m1", r#"{"drain":true}"#).await;
    [m1, m2]
}

/// Starts an agent with the default settings, except for those in the TOML text `overrides`.
fn start_with_settings(machine: &mut Machine, url: &str, overrides: &str) {
    let fragment: AgentFragment = toml::from_str(overrides).expect("settings");
    let mut settings: AgentSettings = fragment.try_into().expect("settings");
    settings.run_directory = machine.disk.path().join("run");
    settings.systemd_directory = machine.disk.path().join("systemd");
    settings.state_directory = machine.disk.path().join("state");
    let info =
        serde_json::json!({ "id": machine.name, "hostname": machine.name, "boot_id": machine.boot_id });
    let info = serde_json::from_value(info).expect("a machine");
    let (client, systemd) = (client_with(url, WAIT_TIMEOUT), Systemd::new(machine.systemd.clone()));
    let (metrics, stop) = (agent::AgentMetrics::new().expect("metrics"), CancellationToken::new());
    let token = stop.clone();
    let run = async move { agent::run(&settings, client, systemd, info, metrics, None, token).await };
    machine.agent = Some((stop, tokio::task::spawn_local(run)));
}

/// Returns a relay that fails every read of `dir`, and a flag that ends the failures.
fn failing_reads(etcd: &Etcd, dir: &str) -> (Relay, Arc<AtomicBool>) {
    let is_healed = Arc::new(AtomicBool::new(false));
    let (flag, prefix) = (is_healed.clone(), format!("GET /v2/keys{dir}"));
    let act = move |line: &str| {
        if line.starts_with(&prefix) && !flag.load(SeqCst) {
            RelayAction::Disconnect
        } else {
            RelayAction::Forward
        }
    };
    (Relay::start(&etcd.url(), act), is_healed)
}

#[test]
fn a_drain_waits_until_the_budgets_are_loaded() {
    with_etcd(async |etcd| {
        let (relay, is_healed) = failing_reads(&etcd, "/muster/budgets");
        let [_m1, m2] = drain_databases(&etcd, &relay.url, BUDGET).await;
        wait_for_scheduler(&client(&etcd), &m2).await;
        assert!(!m2.is_active("db@1.service") && !m2.is_active("db@2.service"), "moved without a budget");
        is_healed.store(true, SeqCst);
        until("both moves", async || m2.is_active("db@1.service") && m2.is_active("db@2.service")).await;
    });
}

#[test]
fn a_drain_waits_while_a_budget_is_invalid() {
    with_etcd(async |etcd| {
        let [_m1, m2] = drain_databases(&etcd, &etcd.url(), "{").await;
        wait_for_scheduler(&client(&etcd), &m2).await;
        assert!(!m2.is_active("db@1.service") && !m2.is_active("db@2.service"), "moved without a budget");
        set(&client(&etcd), BUDGET_KEY, BUDGET).await;
        until("both moves", async || m2.is_active("db@1.service") && m2.is_active("db@2.service")).await;
    });
}

#[test]
fn the_slot_of_a_run_is_kept_until_the_runs_are_loaded() {
    with_etcd(async |etcd| {
        let (relay, is_healed) = failing_reads(&etcd, "/muster/runs");
        let (client, mut machine) = (client(&etcd), Machine::new("m1"));
        let slot = r#"{"what":"m1","by":"run","machine":"m1","since":"2026-01-31T12:00:00Z","reason":""}"#;
        set(&client, BUDGET_KEY, &format!(r#"{{"max_unavailable":1,"holders":[{slot}]}}"#)).await;
        machine.start_agent_at(&relay.url);
        wait_for_scheduler(&client, &machine).await;
        let is_held = async || {
            read::<serde_json::Value>(&client, BUDGET_KEY).await.expect("a budget")["holders"].is_array()
        };
        assert!(is_held().await, "the slot was released");
        is_healed.store(true, SeqCst);
        until("the release", async || !is_held().await).await;
    });
}

/// Suspends the scheduler between its plan and its placements by delaying its first budget write.
#[derive(Default)]
struct Suspension {
    has_begun: AtomicBool,
    schedule_listings: AtomicUsize,
}

impl Suspension {
    fn start(etcd: &Etcd) -> (Relay, Arc<Self>) {
        let suspension = Arc::new(Self::default());
        let shared = suspension.clone();
        let relay = Relay::start(&etcd.url(), move |line| {
            if line.starts_with("GET /v2/keys/muster/schedule?") && !line.contains("wait=true") {
                shared.schedule_listings.fetch_add(1, SeqCst);
            }
            if line.starts_with("PUT /v2/keys/muster/budgets") && !shared.has_begun.swap(true, SeqCst) {
                return RelayAction::Delay(Duration::from_secs(3));
            }
            RelayAction::Forward
        });
        (relay, suspension)
    }
}

#[test]
fn a_suspended_scheduler_does_not_overwrite_a_newer_placement() {
    with_etcd(async |etcd| {
        let (client, (relay, suspension)) = (client(&etcd), Suspension::start(&etcd));
        let [_m1, m2] = drain_databases(&etcd, &relay.url, BUDGET).await;
        until("the plan", async || suspension.has_begun.load(SeqCst)).await;
        let old = read_placement(&client, "db@1.service").await.expect("a placement");
        let newer = PlacementRecord { machine: "m2".parse().ok(), generation: 9999, ..old };
        set(&client, "/muster/schedule/db@1.service", &serde_json::to_string(&newer).expect("JSON")).await;
        until("the move", async || m2.is_active("db@1.service")).await;
        assert_eq!(read_placement(&client, "db@1.service").await.expect("a placement").generation, 9999);
    });
}

#[test]
fn scheduler_reloads_after_regaining_lease_mid_round() {
    with_etcd(async |etcd| {
        let (relay, suspension) = Suspension::start(&etcd);
        let [_m1, m2] = drain_databases(&etcd, &relay.url, BUDGET).await;
        until("the plan", async || suspension.has_begun.load(SeqCst)).await;
        let listings = suspension.schedule_listings.load(SeqCst);
        client(&etcd).delete(SCHEDULER_LEASE_KEY, &DeleteOptions::default()).await.expect("a lease");
        until("the move", async || m2.is_active("db@1.service")).await;
        assert!(suspension.schedule_listings.load(SeqCst) > listings, "the old plan was written");
    });
}

#[test]
fn expired_presence_does_not_prove_guarded_unit_stopped() {
    with_etcd(async |etcd| {
        // The scheduler's copy of the machines never changes.
        let relay = Relay::start(&etcd.url(), |line| {
            let is_watch = line.contains("/muster/machines?") && line.contains("wait=true");
            if is_watch { RelayAction::Delay(WAIT_TIMEOUT) } else { RelayAction::Forward }
        });
        let (client, mut machine) = (client(&etcd), Machine::new("m1"));
        let (info_key, info) = ("/muster/machines/m2/info", r#"{"id":"m2","hostname":"m2","boot_id":"b"}"#);
        set(&client, info_key, info).await;
        machine.start_agent_at(&relay.url);
        launch(&client, "first.service", PLAIN_UNIT).await;
        until("the scheduler", async || read_placement(&client, "first.service").await.is_some()).await;
        client.delete(info_key, &DeleteOptions::default()).await.expect("a removal");
        let key = "/muster/assignments/m2/a.service";
        set(&client, key, r#"{"hash":"h","desired":"inactive","generation":1,"request":1,"stop_within":20}"#)
            .await;
        wait_for_scheduler(&client, &machine).await;
        assert!(exists(&client, key).await, "the assignment was deleted without a proof");
        set(&client, info_key, info).await;
        until("the deletion", async || !exists(&client, key).await).await;
    });
}

#[test]
fn failed_first_status_query_keeps_units_and_heartbeats() {
    with_etcd(async |etcd| {
        let (client, mut machine) = (client(&etcd), Machine::new("m1"));
        let (settings, keys) =
            ("beats = ['host.service']", [BEAT_KEY, "/muster/machines/m1/beats/host.service"]);
        machine.systemd.set_active_state(&name("host.service"), "active");
        start_with_settings(&mut machine, &etcd.url(), settings);
        launch(&client, "a.service", HEARTBEAT_UNIT).await;
        for key in keys {
            until(key, async || exists(&client, key).await).await;
        }
        machine.stop_agent().await.expect("a clean stop");
        machine.systemd.set_status_query_error(Some("reexecuting"));
        start_with_settings(&mut machine, &etcd.url(), settings);
        until("the registration", async || is_registered(&client, "m1").await).await;
        let reported = state(&client, "m1", "a.service").await.map(|state| state.active.to_string());
        assert_eq!(reported.as_deref(), Some("unknown"));
        for key in keys {
            let has_ttl =
                async || client.get(key, &GetOptions::linearizable()).await.expect(key).node.ttl.is_some();
            until("a TTL on the heartbeat", has_ttl).await;
        }
        machine.systemd.set_status_query_error(None);
        wait_for_state(&client, "a.service", "active").await;
    });
}

/// Fails systemd's queries until the heartbeat of `host.service` is expiring. No event announces that systemd is back.
async fn assert_heartbeat_recovers_after_failed_query(etcd: &Etcd, settings: &str) {
    let (client, mut machine) = (client(etcd), Machine::new("m1"));
    let key = "/muster/machines/m1/beats/host.service";
    machine.systemd.set_active_state(&name("host.service"), "active");
    start_with_settings(&mut machine, &etcd.url(), settings);
    until("the heartbeat", async || exists(&client, key).await).await;
    machine.stop_agent().await.expect("a clean stop");
    machine.systemd.set_status_query_error(Some("reexecuting"));
    start_with_settings(&mut machine, &etcd.url(), settings);
    let ttl = async || client.get(key, &GetOptions::linearizable()).await.expect("the heartbeat").node.ttl;
    // After two of the ten seconds, the events of the agent's start are over.
    until("the TTL to run down", async || ttl().await.is_some_and(|seconds| seconds <= 8)).await;
    machine.systemd.set_status_query_error(None);
    until("the heartbeat to lose its TTL", async || {
        ttl().await.inspect(|seconds| assert!(*seconds > 1, "the heartbeat is about to expire")).is_none()
    })
    .await;
}

#[test]
fn a_failed_query_for_a_host_unit_is_repeated_before_its_heartbeat_expires() {
    with_etcd(async |etcd| {
        assert_heartbeat_recovers_after_failed_query(&etcd, "beats = ['host.service']").await
    });
}

#[test]
fn a_failed_query_for_an_adopted_unit_is_repeated_before_its_heartbeat_expires() {
    with_etcd(async |etcd| {
        let record = r#"{"since":"2026-01-31T12:00:00Z"}"#;
        set(&client(&etcd), "/muster/settings/adopted/m1/host.service", record).await;
        assert_heartbeat_recovers_after_failed_query(&etcd, "").await;
    });
}

#[test]
fn a_unit_whose_job_panics_is_retried() {
    with_machine(async |_etcd, machine, client| {
        machine.systemd.panic_once("start");
        launch(&client, "a.service", PLAIN_UNIT).await;
        wait_for_state(&client, "a.service", "active").await;
        // The state of a failed unit is published only after the job that reads its journal.
        machine.systemd.panic_once("last_lines");
        machine.systemd.set_active_state(&name("a.service"), "failed");
        wait_for_state(&client, "a.service", "failed").await;
    });
}

#[test]
fn a_unit_change_that_overflows_the_signal_queue_is_noticed() {
    with_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN_UNIT).await;
        wait_for_state(&client, "a.service", "active").await;
        // Steady signals keep the driver in its pause between rounds, where the queue then overflows.
        let other = name("other.service");
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(1)).await;
            machine.systemd.set_active_state(&other, "active");
            tokio::task::yield_now().await;
        }
        machine.systemd.set_active_state(&name("a.service"), "inactive");
        (0..10_000).for_each(|_| machine.systemd.set_active_state(&other, "active"));
        wait_for_state(&client, "a.service", "inactive").await;
    });
}

#[test]
fn a_blocked_read_of_a_heartbeat_file_does_not_block_the_agent() {
    with_machine(async |_etcd, machine, client| {
        until("the registration", async || is_registered(&client, "m1").await).await;
        let fifo = machine.disk.path().join("run/beats/a.service");
        assert!(std::process::Command::new("mkfifo").arg(&fifo).status().expect("mkfifo").success());
        let (release, released) = mpsc::channel();
        let writer = std::thread::spawn(move || {
            let _open = std::fs::File::create(fifo).expect("the FIFO");
            released.recv_timeout(WAIT_TIMEOUT / 2)
        });
        launch(&client, "a.service", HEARTBEAT_UNIT).await;
        wait_for_scheduler(&client, &machine).await;
        assert!(release.send(()).is_ok(), "the agent stood still until the read returned");
        until("the heartbeat", async || exists(&client, BEAT_KEY).await).await;
        writer.join().expect("no panic").expect("the release");
    });
}

#[test]
fn default_settings_tolerate_high_store_latency() {
    with_etcd(async |etcd| {
        let (creations, lease_writes) = (Arc::new(AtomicUsize::new(0)), AtomicUsize::new(0));
        let counter = creations.clone();
        let relay = Relay::start(&etcd.url(), move |line| {
            let is_lease = line.starts_with("PUT /v2/keys/muster/lease");
            if (is_lease || line.contains("/machines/m1?")) && line.contains("prevExist=false") {
                counter.fetch_add(1, SeqCst);
            }
            // One renewal is slower still, as after a lost packet.
            let is_slower = is_lease && lease_writes.fetch_add(1, SeqCst) == 2;
            match line.ends_with("HTTP/1.1") && !line.contains("wait=true") {
                true => RelayAction::Delay(Duration::from_millis(if is_slower { 2000 } else { 1500 })),
                false => RelayAction::Forward,
            }
        });
        let (client, mut machine) = (client(&etcd), Machine::new("m1"));
        launch(&client, "a.service", HEARTBEAT_UNIT).await;
        start_with_settings(&mut machine, &relay.url, "");
        until("the heartbeat", async || exists(&client, BEAT_KEY).await).await;
        wait_for_state(&client, "a.service", "active").await;
        assert!(creations.load(SeqCst) >= 2, "the presence and the lease have not passed the slow relay");
        machine.stop_agent().await.expect("a clean stop");
        assert_in_time!(!is_registered(&client, "m1").await, "the agent has not reported its stop");
        // The latency leaves so little of the TTLs that a stall can expire them.
        assert_in_time!(creations.load(SeqCst) == 2, "the presence or the lease was created again");
        assert_in_time!(!exists(&client, SCHEDULER_LEASE_KEY).await, "the lease is still held");
    });
}
