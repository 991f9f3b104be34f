//! Tests the FleetLock server against a real etcd.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use muster_client::PutOptions;
use muster_config::RebootdSettings;
use muster_model::RecordTime;
use muster_model::records::reboot::{RebootGroup, RebootPause, RebootPhase, RebootRecord};
use muster_reboot::RebootCoordinator;
use muster_reboot::fleetlock::grants::FleetLockGrants;
use muster_reboot::fleetlock::{FleetLockClient, FleetLockError};

use crate::common;
use common::daemon::Daemon;
use common::ports::free_ports;
use common::reboot::*;
use common::relay::{Relay, RelayAction};

/// Creates the FleetLock handler on the fixture's machine.
fn server(fixture: &RebootFixture, settings: RebootdSettings) -> Arc<FleetLockGrants<Boot>> {
    RebootCoordinator::new(
        fixture.client.clone(),
        Boot(fixture.machine.clone()),
        fixture.machine.id.clone(),
        settings,
    )
    .fleetlock_grants()
}

fn caller(name: &str) -> FleetLockClient {
    FleetLockClient { id: id(name), group: RebootGroup::default() }
}

async fn holds_lock(fixture: &RebootFixture, name: &str) -> bool {
    fixture.lock().read().await.expect("the lock").semaphore.is_held_by(&id(name))
}

/// Asserts a 423 response with the given reason, and that no record or slot is left behind.
async fn assert_refused(fixture: &RebootFixture, outcome: Result<(), FleetLockError>, reason: &str) {
    let refusal = outcome.expect_err("it is refused");
    assert!(refusal.status == 423 && refusal.value.contains(reason), "{refusal:?}");
    fixture
        .until("the idle state", |overview| overview.machines.is_empty() && overview.free_slots == 1)
        .await;
}

fn is_ready(overview: &muster_reboot::overview::RebootGroupStatus) -> bool {
    overview.machines.iter().any(|line| line.phase == "leaving" && line.holds_lock)
}

#[tokio::test]
async fn local_client_reboot_goes_through_all_phases() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.start_rebootd(settings());
    let server = server(&fixture, settings());
    server.grant_reboot(&caller("m1")).await.expect("a free lock");
    assert!(holds_lock(&fixture, "m1").await);
    server.grant_reboot(&caller("m1")).await.expect("the lock is recursive");
    assert_eq!(fixture.machine.boots(), 1);
    let refusal = server.grant_reboot(&caller("m2")).await.expect_err("the slot is taken");
    assert_eq!((refusal.status.as_u16(), refusal.kind), (423, "lock_held"));
    // The client's release after boot must not free a slot that the coordinator still needs.
    fixture.machine.set_system_state("degraded");
    *fixture.machine.state_after_boot.lock().expect("the state") = "degraded";
    fixture.machine.shutdown.notify_one();
    fixture.until("back", |overview| overview.machines.iter().any(|line| line.phase == "checking")).await;
    server.release_client_lock(&caller("m1")).await.expect("a response");
    assert!(holds_lock(&fixture, "m1").await);
    fixture.machine.set_system_state("running");
    fixture.until_done(2).await;
    assert!(!holds_lock(&fixture, "m1").await);
}

#[tokio::test]
async fn release_without_reboot_leaves_no_state() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.start_rebootd(settings());
    let server = server(&fixture, settings());
    for _ in 0..3 {
        server.grant_reboot(&caller("m1")).await.expect("a free lock");
        server.release_client_lock(&caller("m1")).await.expect("a response");
        assert!(!holds_lock(&fixture, "m1").await);
    }
    fixture.until_done(1).await;
}

#[tokio::test]
async fn manual_and_fleetlock_requests_cause_one_reboot() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.start_rebootd(settings());
    server(&fixture, settings()).grant_reboot(&caller("m1")).await.expect("a free lock");
    fixture.request_reboot().await;
    fixture.until_done(2).await;
    assert!(!holds_lock(&fixture, "m1").await);
    // In the reverse order, the existing reboot request takes precedence.
    fixture.machine.set_system_state("starting");
    fixture.request_reboot().await;
    fixture.until("waiting", has_blocked_reboot).await;
    let refusal =
        server(&fixture, settings()).grant_reboot(&caller("m1")).await.expect_err("it reboots by itself");
    assert!(refusal.value.contains("already has a reboot request"), "{refusal:?}");
    fixture.machine.set_system_state("running");
    fixture.until_done(3).await;
}

#[tokio::test]
async fn grant_survives_coordinator_restart() {
    let Some(fixture) = RebootFixture::start() else { return };
    let machine = fixture.machine.clone();
    let live = || {
        let (machine, client) = (machine.clone(), fixture.client.clone());
        tokio::spawn(run_machine(machine, Arc::default(), client, settings()))
    };
    let first = live();
    server(&fixture, settings()).grant_reboot(&caller("m1")).await.expect("a free lock");
    first.abort();
    let _ = first.await;
    // A pause does not withdraw a reboot that was already granted.
    let pause = RebootPause {
        since: RecordTime::new(jiff::Timestamp::now()),
        reason: "holidays".into(),
        until: None,
    };
    fixture.records().put_pause(None, &pause).await.expect("a pause");
    let second = live();
    let seen = machine.state_queries.load(Ordering::SeqCst);
    let looks = async {
        while machine.state_queries.load(Ordering::SeqCst) < seen + 3 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, looks).await.expect("the coordinator keeps polling");
    assert!(is_ready(&fixture.until("the reboot to start", |overview| !overview.machines.is_empty()).await));
    fixture.machine.shutdown.notify_one();
    fixture.until_done(2).await;
    second.abort();
}

#[tokio::test]
async fn reboot_blockers_apply_to_fleetlock_clients() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let blocking = RebootdSettings { block_command: Some(vec!["/bin/look".into()]), ..settings() };
    fixture.start_rebootd(blocking.clone());
    let server = server(&fixture, blocking);
    let machine = fixture.machine.clone();
    machine.statuses.lock().expect("the statuses").insert("block", 3);
    for name in ["m1", "m2"] {
        assert_refused(&fixture, server.grant_reboot(&caller(name)).await, "/bin/look exited with status 3")
            .await;
    }
    machine.statuses.lock().expect("the statuses").clear();
    *machine.inhibitors.lock().expect("the inhibitors") = vec!["apt is at work".into()];
    assert_refused(&fixture, server.grant_reboot(&caller("m1")).await, "apt is at work").await;
    machine.inhibitors.lock().expect("the inhibitors").clear();
    let pause = RebootPause {
        since: RecordTime::new(jiff::Timestamp::now()),
        reason: "holidays".into(),
        until: None,
    };
    fixture.records().put_pause(None, &pause).await.expect("a pause");
    for name in ["m1", "m2"] {
        assert_refused(&fixture, server.grant_reboot(&caller(name)).await, "holidays").await;
    }
    fixture.records().remove_pause(None).await.expect("no pause");
    // A repeated request is refused if reboots were paused after the first grant.
    server.grant_reboot(&caller("m1")).await.expect("a free lock");
    fixture.records().put_pause(None, &pause).await.expect("a pause");
    assert_refused(&fixture, server.grant_reboot(&caller("m1")).await, "holidays").await;
    fixture.records().remove_pause(None).await.expect("no pause");
    for name in ["m1", "m2"] {
        server.grant_reboot(&caller(name)).await.expect("a free lock");
        server.release_client_lock(&caller(name)).await.expect("a response");
    }
}

#[tokio::test]
async fn release_keeps_lock_held_by_user_or_coordinator() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.start_rebootd(settings());
    let server = server(&fixture, settings());
    fixture.lock().acquire(&id("m1")).await.expect("a free lock");
    server.release_client_lock(&caller("m1")).await.expect("a response");
    assert!(holds_lock(&fixture, "m1").await, "a manual lock must be kept");
    fixture.lock().release(&id("m1")).await.expect("a lock");

    fixture.lock().acquire(&id("m2")).await.expect("a free lock");
    let mut holder = RebootRecord::new(RecordTime::new(jiff::Timestamp::now()), "b".into(), "kernel".into());
    (holder.phase, holder.took_lock) = (RebootPhase::Checking, true);
    fixture.records().put_reboot_record(&id("m2"), &holder).await.expect("a record");
    server.release_client_lock(&caller("m2")).await.expect("a response");
    assert!(holds_lock(&fixture, "m2").await);
    // The coordinator releases only a lock that it took itself, so the client must retry.
    holder.took_lock = false;
    fixture.records().put_reboot_record(&id("m2"), &holder).await.expect("a record");
    let refusal = server.release_client_lock(&caller("m2")).await.expect_err("not yet");
    assert!(refusal.status == 423 && refusal.value.contains("kernel"), "{refusal:?}");
    fixture.records().remove_reboot_record(&id("m2")).await.expect("no record");
    server.release_client_lock(&caller("m2")).await.expect("a response");
    assert!(!holds_lock(&fixture, "m2").await);
}

#[tokio::test]
async fn hook_failure_is_reported_to_client() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let hooks = tempfile::tempdir().expect("create a directory");
    let program = hooks.path().join("pre-reboot.d/10-no");
    std::fs::create_dir(hooks.path().join("pre-reboot.d")).expect("create a directory");
    std::fs::write(&program, "").expect("a program");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("a mode");
    fixture.machine.statuses.lock().expect("the statuses").insert("hook", 1);
    let settings = RebootdSettings { hooks_dir: hooks.path().into(), ..settings() };
    fixture.start_rebootd(settings.clone());
    let server = server(&fixture, settings);
    assert_refused(&fixture, server.grant_reboot(&caller("m1")).await, "10-no exited with status 1").await;
}

#[tokio::test]
async fn client_disconnect_leaves_no_state() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let assignment = PutOptions {
        value: Some(r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#.into()),
        ..PutOptions::default()
    };
    fixture.client.put("/muster/assignments/m1/web.service", &assignment).await.expect("a record");
    let placed = r#"{"machine":"m2","generation":8,"reason":"","since":""}"#;
    let placed = PutOptions { value: Some(placed.into()), ..PutOptions::default() };
    fixture.client.put("/muster/schedule/web.service", &placed).await.expect("a record");
    fixture.start_rebootd(settings());
    let (server, caller) = (server(&fixture, settings()), caller("m1"));
    let is_draining = |overview: &muster_reboot::overview::RebootGroupStatus| {
        overview.machines.iter().any(|line| line.phase == "draining")
    };
    tokio::select! {
        result = server.grant_reboot(&caller) => panic!("{result:?}"),
        _ = fixture.until("draining", is_draining) => {}
    }
    fixture
        .until("the idle state", |overview| overview.machines.is_empty() && overview.free_slots == 1)
        .await;
    assert_eq!(fixture.machine.boots(), 1);
}

/// Zincati's derived id must match a lock holder even if that machine is not registered.
#[tokio::test]
async fn zincati_id_matches_machine_without_agent() {
    let Some(fixture) = RebootFixture::start() else { return };
    let server = server(&fixture, settings());
    let machine = id("3d1219c7c4c5404aaa1f6d2a48adfda4");
    fixture.lock().acquire(&machine).await.expect("a free lock");
    let zincati = caller("975228d46dc94622b9bbe16671e2b58d");
    server.grant_reboot(&zincati).await.expect("it has the slot");
    server.release_client_lock(&zincati).await.expect("a response");
    assert_eq!(fixture.lock().read().await.expect("the lock").semaphore.free_slots(), 1);
}

#[tokio::test]
async fn slot_of_lost_machine_goes_to_fleetlock_client() {
    let Some(fixture) = RebootFixture::start() else { return };
    fixture.lock().acquire(&id("gone")).await.expect("a slot");
    let settings = RebootdSettings { lost_after: Some(Duration::from_millis(300)), ..settings() };
    let server = server(&fixture, settings);
    let ask = async || while server.grant_reboot(&caller("m2")).await.is_err() {};
    tokio::time::timeout(WAIT_TIMEOUT, ask()).await.expect("a slot in time");
}

/// Sends a FleetLock request and returns the client number with the raw response.
async fn post_fleetlock(port: u16, client: usize, verb: &str) -> std::io::Result<(usize, String)> {
    let params = json!({ "client_params": { "id": format!("{client:032x}"), "group": "default" } });
    let body = params.to_string();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let request = format!(
        "POST /v1/{verb} HTTP/1.1\r\nHost: x\r\nfleet-lock-protocol: true\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok((client, response))
}

/// Simulates an update that reaches all clients at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_concurrent_clients_get_one_grant() {
    const CLIENTS: usize = 2000;
    let Some(fixture) = RebootFixture::start() else { return };
    let directory = tempfile::tempdir().expect("create a directory");
    let port = free_ports(1)[0];
    let config = directory.path().join("muster.toml");
    let text = format!("[rebootd]\nlisten = 'http://127.0.0.1:{port}'\nkeep_quorum = false\n");
    std::fs::write(&config, text).expect("a file");
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &fixture.etcd.url(), "rebootd", "--machine", "m1"]);
    let mut daemon = Daemon::start(command.env("MUSTER_CONFIG", &config), &directory.path().join("said"));
    daemon
        .wait_until("the FleetLock listener", || common::daemon::is_listening(&format!("127.0.0.1:{port}")));

    for _ in 0..2 {
        let all = tokio::time::timeout(WAIT_TIMEOUT, async {
            let requests: JoinSet<_> =
                (0..CLIENTS).map(|client| post_fleetlock(port, client, "pre-reboot")).collect();
            requests.join_all().await
        });
        let answers = all.await.expect("all are answered in time").into_iter();
        let answers: Vec<(usize, String)> = answers.map(|response| response.expect("a response")).collect();
        let is = |status: &str| answers.iter().filter(|(_, response)| response.contains(status)).count();
        assert_eq!((is("HTTP/1.1 200 "), is("HTTP/1.1 423 ")), (1, CLIENTS - 1));
        let (winner, _) = answers.iter().find(|(_, response)| response.contains(" 200 ")).expect("one");
        post_fleetlock(port, *winner, "steady-state").await.expect("a response");
        assert_eq!(fixture.lock().read().await.expect("the lock").semaphore.free_slots(), 1);
    }
}

#[tokio::test]
async fn a_store_outage_does_not_count_towards_lost_after() {
    const LOST_AFTER: Duration = Duration::from_millis(300);
    let Some(mut fixture) = RebootFixture::start() else { return };
    let relay = Relay::start(&fixture.etcd.url(), |_| RelayAction::Forward);
    fixture.client = common::machines::client_with(&relay.url, Duration::from_secs(2));
    fixture.lock().acquire(&id("rebooting")).await.expect("a slot");
    let server = server(&fixture, RebootdSettings { lost_after: Some(LOST_AFTER), ..settings() });
    let grant = async || server.grant_reboot(&caller("m2")).await.map_err(|refusal| refusal.kind);
    assert_eq!(grant().await, Err("lock_held"));
    relay.cut();
    assert_eq!(tokio::join!(grant(), tokio::time::sleep(LOST_AFTER)).0, Err("store_error"));
    relay.heal();
    assert_eq!(grant().await, Err("lock_held"), "the holder had no time to register again");
}

#[tokio::test]
async fn a_refused_client_loses_its_slot_unless_its_own_rebootd_holds_it() {
    let Some(fixture) = RebootFixture::start() else { return };
    let server = server(&fixture, settings());
    server.grant_reboot(&caller("m2")).await.expect("a free lock");
    server.grant_reboot(&caller("m2")).await.expect("the lock is recursive");
    let since = RecordTime::new(jiff::Timestamp::now());
    fixture
        .records()
        .put_pause(None, &RebootPause { since, reason: "holidays".into(), until: None })
        .await
        .expect("a pause");
    assert_refused(&fixture, server.grant_reboot(&caller("m2")).await, "holidays").await;

    fixture.lock().acquire(&id("m2")).await.expect("a free lock");
    fixture
        .records()
        .put_reboot_record(&id("m2"), &RebootRecord::new(since, "b".into(), "kernel".into()))
        .await
        .expect("a record");
    server.grant_reboot(&caller("m2")).await.expect_err("its rebootd is rebooting it");
    assert!(holds_lock(&fixture, "m2").await);
}
