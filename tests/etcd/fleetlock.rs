//! Who asks for reboots through FleetLock, against a real etcd.

use crate::common;

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use common::daemon::Daemon;
use common::ports::free_ports;
use common::reboot::*;
use common::relay::{Act, Relay};
use muster::client::PutOptions;
use muster::config::RebootdSettings;
use muster::model::RecordTime;
use muster::model::reboot::{RebootGroup, RebootPause, RebootPhase, RebootRecord};
use muster::reboot::RebootCoordinator;
use muster::reboot::fleetlock::{FleetLockClient, FleetLockError};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The server on the story's machine.
fn server(story: &Story, settings: RebootdSettings) -> RebootCoordinator<Boot> {
    RebootCoordinator::new(
        story.client.clone(),
        Boot(story.machine.clone()),
        story.machine.id.clone(),
        settings,
    )
}

fn caller(name: &str) -> FleetLockClient {
    FleetLockClient { id: id(name), group: RebootGroup::default() }
}

async fn holds(story: &Story, name: &str) -> bool {
    story.lock().read().await.expect("the lock").semaphore.is_held_by(&id(name))
}

/// What was refused has left nothing behind.
async fn assert_refused(story: &Story, outcome: Result<(), FleetLockError>, why: &str) {
    let refusal = outcome.expect_err("it is refused");
    assert!(refusal.status == 423 && refusal.value.contains(why), "{refusal:?}");
    story.until("as before", |overview| overview.machines.is_empty() && overview.available == 1).await;
}

fn is_ready(overview: &muster::reboot::overview::RebootGroupStatus) -> bool {
    overview.machines.iter().any(|line| line.phase == "leaving" && line.holds)
}

#[tokio::test]
async fn the_machine_itself_goes_the_whole_way_and_the_program_that_asked_reboots_it() {
    let Some(mut story) = Story::begin() else { return };
    story.live(settings());
    let server = server(&story, settings());
    server.grant_reboot(&caller("m1")).await.expect("a free lock");
    assert!(holds(&story, "m1").await);
    server.grant_reboot(&caller("m1")).await.expect("it has it");
    assert_eq!(story.machine.boots(), 1);
    let refusal = server.grant_reboot(&caller("m2")).await.expect_err("the slot is taken");
    assert_eq!((refusal.status.as_u16(), refusal.kind), (423, "lock_held"));
    // What a program says at its start frees nothing that the coordinator still needs.
    story.machine.says("degraded");
    *story.machine.comes_up.lock().expect("the state") = "degraded";
    story.machine.down.notify_one();
    story.until("back", |overview| overview.machines.iter().any(|line| line.phase == "checking")).await;
    server.release_grant(&caller("m1")).await.expect("an answer");
    assert!(holds(&story, "m1").await);
    story.machine.says("running");
    story.until_done(2).await;
    assert!(!holds(&story, "m1").await);
}

#[tokio::test]
async fn who_asked_and_has_thought_better_of_it_leaves_nothing() {
    let Some(mut story) = Story::begin() else { return };
    story.live(settings());
    let server = server(&story, settings());
    for _ in 0..3 {
        server.grant_reboot(&caller("m1")).await.expect("a free lock");
        server.release_grant(&caller("m1")).await.expect("an answer");
        assert!(!holds(&story, "m1").await);
    }
    story.until_done(1).await;
}

#[tokio::test]
async fn a_person_who_asks_as_well_gets_one_reboot_and_the_lock_is_free_afterwards() {
    let Some(mut story) = Story::begin() else { return };
    story.live(settings());
    server(&story, settings()).grant_reboot(&caller("m1")).await.expect("a free lock");
    story.ask().await;
    story.until_done(2).await;
    assert!(!holds(&story, "m1").await);
    // The other way round the machine's own reboot comes first.
    story.machine.says("starting");
    story.ask().await;
    story.until("waiting", does_not_get_on).await;
    let refusal =
        server(&story, settings()).grant_reboot(&caller("m1")).await.expect_err("it reboots by itself");
    assert!(refusal.value.contains("already has a reboot request"), "{refusal:?}");
    story.machine.says("running");
    story.until_done(3).await;
}

#[tokio::test]
async fn a_coordinator_that_starts_anew_keeps_what_was_granted() {
    let Some(story) = Story::begin() else { return };
    let machine = story.machine.clone();
    let live = || {
        let (machine, client) = (machine.clone(), story.client.clone());
        tokio::spawn(live(machine, Arc::default(), client, settings()))
    };
    let first = live();
    server(&story, settings()).grant_reboot(&caller("m1")).await.expect("a free lock");
    first.abort();
    let _ = first.await;
    // Its time is over, but it has been told that it may go.
    let pause = RebootPause {
        since: RecordTime::new(jiff::Timestamp::now()),
        reason: "holidays".into(),
        until: None,
    };
    story.records().put_pause(None, &pause).await.expect("a pause");
    let second = live();
    let seen = machine.looks.load(Ordering::SeqCst);
    let looks = async {
        while machine.looks.load(Ordering::SeqCst) < seen + 3 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LIMIT, looks).await.expect("it goes on");
    assert!(is_ready(&story.until("on its way", |overview| !overview.machines.is_empty()).await));
    story.machine.down.notify_one();
    story.until_done(2).await;
    second.abort();
}

#[tokio::test]
async fn what_holds_reboots_back_holds_back_those_of_others_too() {
    let Some(mut story) = Story::begin() else { return };
    let picky = RebootdSettings { block_command: Some(vec!["/bin/look".into()]), ..settings() };
    story.live(picky.clone());
    let server = server(&story, picky);
    let machine = story.machine.clone();
    machine.statuses.lock().expect("the statuses").insert("block", 3);
    for name in ["m1", "m2"] {
        assert_refused(&story, server.grant_reboot(&caller(name)).await, "/bin/look exited with status 3")
            .await;
    }
    machine.statuses.lock().expect("the statuses").clear();
    *machine.inhibitors.lock().expect("the inhibitors") = vec!["apt is at work".into()];
    assert_refused(&story, server.grant_reboot(&caller("m1")).await, "apt is at work").await;
    machine.inhibitors.lock().expect("the inhibitors").clear();
    let pause = RebootPause {
        since: RecordTime::new(jiff::Timestamp::now()),
        reason: "holidays".into(),
        until: None,
    };
    story.records().put_pause(None, &pause).await.expect("a pause");
    for name in ["m1", "m2"] {
        assert_refused(&story, server.grant_reboot(&caller(name)).await, "holidays").await;
    }
    story.records().remove_pause(None).await.expect("no pause");
    // What was granted is not granted again once something is against it.
    server.grant_reboot(&caller("m1")).await.expect("a free lock");
    story.records().put_pause(None, &pause).await.expect("a pause");
    assert_refused(&story, server.grant_reboot(&caller("m1")).await, "holidays").await;
    story.records().remove_pause(None).await.expect("no pause");
    for name in ["m1", "m2"] {
        server.grant_reboot(&caller(name)).await.expect("a free lock");
        server.release_grant(&caller(name)).await.expect("an answer");
    }
}

#[tokio::test]
async fn a_lock_that_a_person_or_the_machines_own_coordinator_holds_stays_where_it_is() {
    let Some(mut story) = Story::begin() else { return };
    story.live(settings());
    let server = server(&story, settings());
    story.lock().acquire(&id("m1")).await.expect("a free lock");
    server.release_grant(&caller("m1")).await.expect("an answer");
    assert!(holds(&story, "m1").await, "a person has taken it");
    story.lock().release(&id("m1")).await.expect("a lock");

    story.lock().acquire(&id("m2")).await.expect("a free lock");
    let mut holder = RebootRecord::new(RecordTime::new(jiff::Timestamp::now()), "b".into(), "kernel".into());
    (holder.phase, holder.took_lock) = (RebootPhase::Checking, true);
    story.records().put_reboot(&id("m2"), &holder).await.expect("a record");
    server.release_grant(&caller("m2")).await.expect("an answer");
    assert!(holds(&story, "m2").await);
    // What it has found taken it does not give back, so the program has to ask again.
    holder.took_lock = false;
    story.records().put_reboot(&id("m2"), &holder).await.expect("a record");
    let refusal = server.release_grant(&caller("m2")).await.expect_err("not yet");
    assert!(refusal.status == 423 && refusal.value.contains("kernel"), "{refusal:?}");
    story.records().remove_reboot(&id("m2")).await.expect("no record");
    server.release_grant(&caller("m2")).await.expect("an answer");
    assert!(!holds(&story, "m2").await);
}

#[tokio::test]
async fn who_asks_hears_what_fails_while_the_machine_is_drained() {
    let Some(mut story) = Story::begin() else { return };
    let hooks = tempfile::tempdir().expect("a folder");
    let program = hooks.path().join("pre-reboot.d/10-no");
    std::fs::create_dir(hooks.path().join("pre-reboot.d")).expect("a folder");
    std::fs::write(&program, "").expect("a program");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("a mode");
    story.machine.statuses.lock().expect("the statuses").insert("hook", 1);
    let settings = RebootdSettings { hooks: hooks.path().into(), ..settings() };
    story.live(settings.clone());
    let server = server(&story, settings);
    assert_refused(&story, server.grant_reboot(&caller("m1")).await, "10-no exited with status 1").await;
}

#[tokio::test]
async fn a_client_that_goes_away_leaves_nothing() {
    let Some(mut story) = Story::begin() else { return };
    let told = PutOptions {
        value: Some(r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#.into()),
        ..PutOptions::default()
    };
    story.client.put("/muster/assignments/m1/web.service", &told).await.expect("a record");
    let placed = r#"{"machine":"m2","generation":8,"reason":"","since":""}"#;
    let placed = PutOptions { value: Some(placed.into()), ..PutOptions::default() };
    story.client.put("/muster/schedule/web.service", &placed).await.expect("a record");
    story.live(settings());
    let (server, caller) = (server(&story, settings()), caller("m1"));
    let is_draining = |overview: &muster::reboot::overview::RebootGroupStatus| {
        overview.machines.iter().any(|line| line.phase == "draining")
    };
    tokio::select! {
        said = server.grant_reboot(&caller) => panic!("{said:?}"),
        _ = story.until("draining", is_draining) => {}
    }
    story.until("as before", |overview| overview.machines.is_empty() && overview.available == 1).await;
    assert_eq!(story.machine.boots(), 1);
}

/// As Zincati calls it, whether or not anybody else has heard of the machine.
#[tokio::test]
async fn a_machine_without_an_agent_is_known_by_the_name_that_zincati_gives_it() {
    let Some(story) = Story::begin() else { return };
    let server = server(&story, settings());
    let machine = id("3d1219c7c4c5404aaa1f6d2a48adfda4");
    story.lock().acquire(&machine).await.expect("a free lock");
    let zincati = caller("975228d46dc94622b9bbe16671e2b58d");
    server.grant_reboot(&zincati).await.expect("it has the slot");
    server.release_grant(&zincati).await.expect("an answer");
    assert_eq!(story.lock().read().await.expect("the lock").semaphore.free_slots(), 1);
}

#[tokio::test]
async fn the_slot_of_a_machine_that_is_lost_goes_to_those_who_ask_too() {
    let Some(story) = Story::begin() else { return };
    story.lock().acquire(&id("gone")).await.expect("a slot");
    let settings = RebootdSettings { lost_after: Some(Duration::from_millis(300)), ..settings() };
    let server = server(&story, settings);
    let ask = async || while server.grant_reboot(&caller("m2")).await.is_err() {};
    tokio::time::timeout(LIMIT, ask()).await.expect("a slot in time");
}

/// What one of many is answered.
async fn ask(port: u16, client: usize, verb: &str) -> std::io::Result<(usize, String)> {
    let params = json!({ "client_params": { "id": format!("{client:032x}"), "group": "default" } });
    let body = params.to_string();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let request = format!(
        "POST /v1/{verb} HTTP/1.1\r\nHost: x\r\nfleet-lock-protocol: true\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok((client, answer))
}

/// As they come after an update that all have seen at once.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_that_ask_at_once_for_one_slot_are_all_answered() {
    const CLIENTS: usize = 2000;
    let Some(story) = Story::begin() else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let port = free_ports(1)[0];
    let config = folder.path().join("muster.toml");
    let text = format!("[rebootd]\nlisten = 'http://127.0.0.1:{port}'\nkeep_quorum = false\n");
    std::fs::write(&config, text).expect("a file");
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &story.etcd.url(), "rebootd", "--machine", "m1"]);
    let mut daemon = Daemon::start(command.env("MUSTER_CONFIG", &config), &folder.path().join("said"));
    daemon
        .wait_until("the FleetLock listener", || common::daemon::is_listening(&format!("127.0.0.1:{port}")));

    for _ in 0..2 {
        let all = tokio::time::timeout(LIMIT, async {
            let asking: JoinSet<_> = (0..CLIENTS).map(|client| ask(port, client, "pre-reboot")).collect();
            asking.join_all().await
        });
        let answers = all.await.expect("all are answered in time").into_iter();
        let answers: Vec<(usize, String)> = answers.map(|answer| answer.expect("an answer")).collect();
        let is = |status: &str| answers.iter().filter(|(_, answer)| answer.contains(status)).count();
        assert_eq!((is("HTTP/1.1 200 "), is("HTTP/1.1 423 ")), (1, CLIENTS - 1));
        let (winner, _) = answers.iter().find(|(_, answer)| answer.contains(" 200 ")).expect("one");
        ask(port, *winner, "steady-state").await.expect("an answer");
        assert_eq!(story.lock().read().await.expect("the lock").semaphore.free_slots(), 1);
    }
}

#[tokio::test]
async fn a_store_outage_does_not_count_towards_lost_after() {
    const LOST_AFTER: Duration = Duration::from_millis(300);
    let Some(mut story) = Story::begin() else { return };
    let relay = Relay::start(&story.etcd.url(), |_| Act::Pass);
    story.client = common::machines::client_with(&relay.url, Duration::from_secs(2));
    story.lock().acquire(&id("rebooting")).await.expect("a slot");
    let server = server(&story, RebootdSettings { lost_after: Some(LOST_AFTER), ..settings() });
    let grant = async || server.grant_reboot(&caller("m2")).await.map_err(|refusal| refusal.kind);
    assert_eq!(grant().await, Err("lock_held"));
    relay.cut();
    assert_eq!(tokio::join!(grant(), tokio::time::sleep(LOST_AFTER)).0, Err("store_error"));
    relay.heal();
    assert_eq!(grant().await, Err("lock_held"), "the holder had no time to register again");
}

#[tokio::test]
async fn a_refused_client_loses_its_slot_unless_its_own_rebootd_holds_it() {
    let Some(story) = Story::begin() else { return };
    let server = server(&story, settings());
    server.grant_reboot(&caller("m2")).await.expect("a free lock");
    server.grant_reboot(&caller("m2")).await.expect("the lock is recursive");
    let since = RecordTime::new(jiff::Timestamp::now());
    story
        .records()
        .put_pause(None, &RebootPause { since, reason: "holidays".into(), until: None })
        .await
        .expect("a pause");
    assert_refused(&story, server.grant_reboot(&caller("m2")).await, "holidays").await;

    story.lock().acquire(&id("m2")).await.expect("a free lock");
    story
        .records()
        .put_reboot(&id("m2"), &RebootRecord::new(since, "b".into(), "kernel".into()))
        .await
        .expect("a record");
    server.grant_reboot(&caller("m2")).await.expect_err("its rebootd is rebooting it");
    assert!(holds(&story, "m2").await);
}
