//! The reboot lock and its coordinators against a real etcd, with machines that reboot in memory.

use crate::common;

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common::etcd::Etcd;
use common::reboot::*;
use common::relay::{Act, Relay};
use common::store::{Cluster, Node};
use jiff::Timestamp;
use muster::client::{Client, DeleteOptions, GetOptions, PutOptions};
use muster::config::{RebootStrategy, RebootdSettings};
use muster::model::RecordTime;
use muster::model::machine::RefusedMachineRecord;
use muster::model::reboot::{
    RebootGroup, RebootMethod, RebootPause, RebootPhase, RebootRecord, RebootRequest, TriggerFingerprint,
};
use muster::model::window::TimeWindow;
use muster::reboot::lock::RebootLock;
use muster::reboot::overview::RebootGroupStatus;
use muster::reboot::records::RebootRecords;
use muster::reboot::semaphore::SemaphoreChange;
use muster::reboot::{RebootCoordinator, RebootError};
use tokio::task::JoinSet;

#[tokio::test]
async fn no_slot_is_given_twice_however_many_ask_at_once() {
    let Some(etcd) = Etcd::start() else { return };
    let lock = RebootLock::new(client(&etcd), &RebootGroup::default());
    lock.set_max(2).await.expect("a maximum of two");
    let (inside, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = JoinSet::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        let (lock, inside, most) = (lock.clone(), inside.clone(), most.clone());
        tasks.spawn(async move {
            for _ in 0..5 {
                while lock.acquire(&id(name)).await.is_err() {
                    tokio::task::yield_now().await;
                }
                most.fetch_max(inside.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                lock.read().await.expect("the lock");
                inside.fetch_sub(1, Ordering::SeqCst);
                while lock.release(&id(name)).await.is_err() {}
            }
        });
    }
    tokio::time::timeout(LIMIT, tasks.join_all()).await.expect("all got their turns");
    assert!((1..=2).contains(&most.load(Ordering::SeqCst)));
    assert_eq!(lock.read().await.expect("the lock").semaphore.free_slots(), 2);
}

#[tokio::test]
async fn the_document_is_the_one_that_locksmiths_clients_read_and_write() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let lock = RebootLock::new(client.clone(), &RebootGroup::default());
    let key = "/coreos.com/updateengine/rebootlock/semaphore";
    let null = PutOptions {
        value: Some(r#"{"semaphore":1,"max":1,"holders":null}"#.into()),
        ..PutOptions::default()
    };
    client.put(key, &null).await.expect("as locksmith creates it");
    assert_eq!(lock.acquire(&id("b")).await.expect("free").outcome, SemaphoreChange::Changed);
    assert_eq!(lock.acquire(&id("b")).await.expect("a repeat").outcome, SemaphoreChange::Unchanged);
    let value = client.get(key, &GetOptions::linearizable()).await.expect("the document").node.value;
    assert_eq!(value.as_deref(), Some(r#"{"semaphore":0,"max":1,"holders":["b"]}"#));
    assert!(lock.acquire(&id("a")).await.expect_err("full").to_string().contains("taken"));
    assert!(lock.set_max(0).await.is_err());
}

#[tokio::test]
async fn three_machines_that_ask_at_once_go_one_after_the_other() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let site = Arc::new(Site::default());
    let machines = ["m1", "m2", "m3"].map(Machine::new);
    for machine in &machines {
        ask(&client, &machine.id).await;
    }
    let mut tasks = JoinSet::new();
    for machine in &machines {
        tasks.spawn(live(machine.clone(), site.clone(), client.clone(), settings()));
    }
    let all = until(&client, "all back", |overview| {
        overview.machines.is_empty() && machines.iter().all(|machine| machine.boots() == 2)
    });
    tokio::select! {
        overview = all => assert_eq!((overview.available, overview.max), (1, 1)),
        ended = tasks.join_next() => panic!("a coordinator ended: {ended:?}"),
    }
    assert_eq!(site.most_away.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_machine_that_is_not_well_keeps_the_lock_and_says_why() {
    let Some(mut story) = Story::begin() else { return };
    story.live(settings());
    *story.machine.comes_up.lock().expect("the state") = "degraded";
    story.ask().await;
    let stuck = story.until("stuck", does_not_get_on).await;
    assert_eq!(stuck.available, 0);
    assert_eq!(stuck.machines[0].phase, "checking");
    assert_eq!(
        stuck.machines[0].waits_for.as_deref(),
        Some("the system state is degraded, but was running before the reboot")
    );
    story.machine.says("running");
    let free = story.until("free", |overview| overview.machines.is_empty()).await;
    assert_eq!(free.available, 1);
    assert_eq!(story.machine.boots(), 2);
}

/// A machine on its way that has come to `phase` in its first boot.
fn on_its_way(phase: RebootPhase) -> RebootRecord {
    RebootRecord {
        phase,
        took_lock: true,
        system_before: Some("running".into()),
        ..RebootRecord::new(
            serde_json::from_str("\"2026-01-31T12:00:00Z\"").expect("a time"),
            "boot-1".into(),
            "test".into(),
        )
    }
}

#[tokio::test]
async fn a_coordinator_that_starts_anew_in_any_phase_goes_on_where_it_was() {
    let Some(mut story) = Story::begin() else { return };
    let (lock, records) = (story.lock(), story.records());
    for phase in [
        RebootPhase::WaitingForWindow,
        RebootPhase::WaitingForLock,
        RebootPhase::Draining,
        RebootPhase::Leaving,
        RebootPhase::Back,
        RebootPhase::Checking,
        RebootPhase::Releasing,
    ] {
        story.machine = Machine::new("m1");
        let id = story.machine.id.clone();
        story.ask().await;
        let request_index = records.read_request(&id).await.expect("the request").0.map(|(_, index)| index);
        if phase >= RebootPhase::Draining {
            lock.acquire(&id).await.expect("a free lock");
        }
        let holder = RebootRecord { request_index, ..on_its_way(phase) };
        records.put_reboot(&id, &holder).await.expect("a record");
        story.live(settings());
        let free = story.until("free", |overview| overview.machines.is_empty()).await;
        assert_eq!(free.available, 1, "{phase}");
        let reboots = usize::from(phase <= RebootPhase::Leaving);
        assert_eq!(story.machine.boots() - 1, reboots, "reboots after a start in {phase}");
        story.tasks.shutdown().await;
    }
}

#[tokio::test]
async fn a_reboot_can_be_taken_back_while_the_machine_waits_for_the_quorum_just_before_it_leaves() {
    let Some(mut story) = Story::begin() else { return };
    let (id, records) = (story.machine.id.clone(), story.records());
    story.lock().acquire(&id).await.expect("a free lock");
    story.ask().await;
    let holder = RebootRecord { signs: vec![sign()], ..on_its_way(RebootPhase::Leaving) };
    records.put_reboot(&id, &holder).await.expect("a record");
    story.live(RebootdSettings { keep_quorum: true, ..settings() });
    let seen = story.until("waiting", does_not_get_on).await;
    assert_eq!((seen.machines[0].phase.as_str(), seen.available), ("leaving", 0));
    records.remove_request(&id, None).await.expect("the request");
    story.until_done(1).await;
    assert_eq!(records.handled_triggers(&id).await.expect("a look"), None, "no reboot has answered the file");
}

#[tokio::test]
async fn a_machine_whose_lock_is_taken_away_just_before_it_leaves_waits_for_it_again() {
    let Some(mut story) = Story::begin() else { return };
    let id = story.machine.id.clone();
    story.lock().acquire(&id).await.expect("a free lock");
    story.ask().await;
    story.records().put_reboot(&id, &on_its_way(RebootPhase::Leaving)).await.expect("a record");
    *story.machine.loses.lock().expect("the lock") = Some(story.lock());
    story.live(settings());
    let waits = |overview: &RebootGroupStatus| {
        overview.machines.iter().any(|line| line.phase == "waiting-for-lock" && line.waits_for.is_some())
    };
    story.until("waiting", waits).await;
    assert_eq!(story.machine.boots(), 1);
}

#[tokio::test]
async fn a_machine_that_is_going_down_keeps_the_lock_though_nobody_wants_its_reboot_any_longer() {
    let Some(mut story) = Story::begin() else { return };
    let id = story.machine.id.clone();
    story.lock().acquire(&id).await.expect("a free lock");
    story.records().put_reboot(&id, &on_its_way(RebootPhase::Leaving)).await.expect("a record");
    // The coordinator before this one has asked logind.
    story.machine.says("stopping");
    story.live(settings());
    story.until_done(2).await;
}

#[tokio::test]
async fn a_coordinator_that_cannot_write_the_groups_document_at_its_start_tries_again() {
    let Some(mut story) = Story::begin() else { return };
    let failures = Arc::new(AtomicUsize::new(0));
    let relay = Relay::start(&story.etcd.url(), {
        let failures = failures.clone();
        move |line| {
            let creates = line.starts_with("PUT") && line.contains("/rebootlock/semaphore");
            if creates && failures.fetch_add(1, Ordering::SeqCst) < 2 { Act::HangUp } else { Act::Pass }
        }
    });
    let direct = std::mem::replace(&mut story.client, client_of(&relay.url));
    story.live(settings());
    story.client = direct;
    let document = async {
        loop {
            let found =
                story.client.get(&RebootGroup::default().semaphore_key(), &GetOptions::linearizable()).await;
            match found {
                Ok(answer) => return answer.node.value,
                Err(error) => assert!(error.is_not_found(), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        found = tokio::time::timeout(LIMIT, document) => {
            assert_eq!(found.expect("the document").as_deref(), Some(r#"{"semaphore":1,"max":1,"holders":[]}"#));
        }
        ended = story.tasks.join_next() => panic!("the coordinator ended: {ended:?}"),
    }
    assert!(failures.load(Ordering::SeqCst) > 2);
}

#[tokio::test]
async fn the_lock_that_an_operator_took_outlives_a_reboot() {
    let Some(mut story) = Story::begin() else { return };
    story.lock().acquire(&story.machine.id).await.expect("a free lock");
    story.live(settings());
    story.ask().await;
    let after = story.until("back", |overview| {
        story.machine.boots() == 2 && overview.machines.iter().all(|line| line.phase == "locked")
    });
    assert!(after.await.machines[0].holds);
}

#[tokio::test]
async fn a_request_that_is_taken_back_while_others_hold_the_lock_leaves_nothing() {
    let Some(mut story) = Story::begin() else { return };
    story.lock().acquire(&id("other")).await.expect("a free lock");
    story.live(settings());
    story.ask().await;
    let waiting = story.until("waiting", does_not_get_on).await;
    assert_eq!(
        waiting.machines[1].waits_for.as_deref(),
        Some("the lock is taken: 1 of 1 slots held by other")
    );
    let request = RebootGroup::default().request_key(&story.machine.id);
    story.client.delete(&request, &DeleteOptions::default()).await.expect("the request");
    let left = story.until("withdrawn", |overview| overview.machines.len() == 1).await;
    assert_eq!(left.machines[0].machine, id("other"));
    assert_eq!(story.machine.boots(), 1);
}

#[tokio::test]
async fn a_file_asks_for_a_reboot_too() {
    let Some(mut story) = Story::begin() else { return };
    let run = tempfile::tempdir().expect("a folder");
    let sentinel = run.path().join("reboot-required");
    story.live(with_sign(&sentinel));
    story.until("idle", |overview| overview.machines.is_empty()).await;
    std::fs::write(&sentinel, "").expect("the file");
    *story.machine.run_file.lock().expect("the file") = Some(sentinel);
    let seen = story.until("on its way", |overview| !overview.machines.is_empty()).await;
    assert!(seen.machines[0].reason.as_deref().is_some_and(|reason| reason.contains("reboot-required")));
    story.until_done(2).await;
}

#[tokio::test]
async fn a_machine_whose_store_node_is_needed_stays_and_takes_no_lock() {
    let Some(mut story) = Story::begin() else { return };
    story.live(RebootdSettings { keep_quorum: true, ..settings() });
    story.ask().await;
    let stays = story.until("stays", does_not_get_on).await;
    let why = stays.machines[0].waits_for.as_deref().expect("a reason");
    assert!(why.starts_with("the store would lose its quorum: 0 of 1"), "{why}");
    assert_eq!((stays.available, story.machine.boots()), (1, 1));
}

/// Waits until the only machine on its way waits for what `wanted` names, and holds nothing.
async fn until_it_waits_for(story: &Story, wanted: &str) {
    let seen = story.until(wanted, |overview| {
        overview.machines.iter().any(|line| line.waits_for.as_deref() == Some(wanted))
    });
    let seen = seen.await;
    assert_eq!((seen.machines[0].phase.as_str(), seen.available), ("waiting-for-lock", 1), "{seen:?}");
}

#[tokio::test]
async fn a_machine_that_somebody_keeps_from_going_down_waits_without_the_lock_and_says_who() {
    let Some(mut story) = Story::begin() else { return };
    story.machine.inhibitors.lock().expect("the inhibitors").push("apt is at work".into());
    *story.machine.comes_late.lock().expect("the late one") = Some("backup is at work".into());
    story.live(settings());
    story.ask().await;
    until_it_waits_for(&story, "apt is at work").await;
    // The next one comes when logind has been asked already.
    story.machine.inhibitors.lock().expect("the inhibitors").clear();
    until_it_waits_for(&story, "backup is at work").await;
    assert_eq!(story.machine.boots(), 1);
    story.machine.inhibitors.lock().expect("the inhibitors").clear();
    story.until_done(2).await;
}

#[tokio::test]
async fn a_machine_that_cannot_go_down_as_it_is_set_waits_without_the_lock_and_says_why() {
    let Some(mut story) = Story::begin() else { return };
    story.live(RebootdSettings { method: Some(RebootMethod::SoftReboot), ..settings() });
    story.ask().await;
    until_it_waits_for(&story, "this machine's systemd does not support soft-reboot").await;
    assert_eq!(story.machine.boots(), 1);
}

#[tokio::test]
async fn a_machine_that_has_yet_to_hear_that_its_unit_has_another_place_does_not_leave_before() {
    let Some(mut story) = Story::begin() else { return };
    let put = async |key: &str, value: &str| {
        let put = PutOptions { value: Some(value.into()), ..PutOptions::default() };
        story.client.put(key, &put).await.expect("a record");
    };
    let told = "/muster/assignments/m1/web.service";
    put(told, r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#).await;
    put("/muster/schedule/web.service", r#"{"machine":"m2","generation":8,"reason":"","since":""}"#).await;
    story.live(settings());
    story.ask().await;
    let waits = |overview: &RebootGroupStatus| {
        let line = overview.machines.first();
        line.and_then(|line| line.waits_for.as_deref()) == Some("waiting for units to move: web.service")
    };
    story.until("waiting for its unit", waits).await;
    // Who asks while it is about to go gets no second reboot.
    story.ask().await;
    story.client.delete(told, &DeleteOptions::default()).await.expect("the record");
    story.until_done(2).await;
}

#[tokio::test]
async fn a_machine_that_is_of_another_group_now_leaves_nothing_in_the_one_before() {
    let Some(mut story) = Story::begin() else { return };
    let old: RebootGroup = "web servers/a".parse().expect("a group");
    let (lock, records) =
        (RebootLock::new(story.client.clone(), &old), RebootRecords::new(story.client.clone(), old.clone()));
    story.machine.says("starting");
    story.live(RebootdSettings { group: old, ..settings() });
    let look = async || while records.list_rebootd_infos().await.expect("the members").is_empty() {};
    tokio::time::timeout(LIMIT, look()).await.expect("it introduces itself");
    story.tasks.shutdown().await;
    lock.acquire(&story.machine.id).await.expect("a free lock");
    records.put_reboot(&story.machine.id, &on_its_way(RebootPhase::Draining)).await.expect("a record");
    let request = RebootRequest { reason: "kernel".into(), ..RebootRequest::default() };
    records.put_request(&story.machine.id, &request).await.expect("a request");
    story.live(settings());
    let comes_along = |overview: &RebootGroupStatus| {
        overview.machines.iter().any(|line| line.reason.as_deref() == Some("kernel"))
    };
    story.until("asked in the new one", comes_along).await;
    story.machine.says("running");
    story.until_done(2).await;
    assert_eq!(lock.read().await.expect("the lock").semaphore.free_slots(), 1);
    assert!(records.list_rebootd_infos().await.expect("the members").is_empty());
    assert!(records.list_reboots().await.expect("the records").is_empty());
}

#[tokio::test]
async fn a_reboot_is_finished_in_the_group_in_which_it_began() {
    let Some(mut story) = Story::begin() else { return };
    let old: RebootGroup = "blue".parse().expect("a group");
    let (lock, records) =
        (RebootLock::new(story.client.clone(), &old), RebootRecords::new(story.client.clone(), old.clone()));
    lock.acquire(&story.machine.id).await.expect("a free lock");
    records.put_reboot(&story.machine.id, &on_its_way(RebootPhase::Checking)).await.expect("a record");
    let driver = |settings| {
        RebootCoordinator::new(
            story.client.clone(),
            Boot(story.machine.clone()),
            story.machine.id.clone(),
            settings,
        )
    };
    let said = driver(settings()).run().await.map(drop).expect_err("it is at it");
    assert!(matches!(said, RebootError::Unfinished(ref group) if *group == old), "{said}");
    let in_old = driver(RebootdSettings { group: old, ..settings() });
    tokio::time::timeout(LIMIT, in_old.finish()).await.expect("an end").expect("a good one");
    assert_eq!(lock.read().await.expect("the lock").semaphore.free_slots(), 1);
    story.live(settings());
    story.ask().await;
    story.until_done(2).await;
}

#[tokio::test]
async fn a_lock_that_a_person_takes_while_the_machine_waits_stays_theirs() {
    let Some(mut story) = Story::begin() else { return };
    let pause =
        RebootPause { since: RecordTime::new(Timestamp::now()), reason: "holidays".into(), until: None };
    story.records().put_pause(None, &pause).await.expect("a pause");
    story.live(settings());
    for boots in [1, 2] {
        story.ask().await;
        story.until("waiting", does_not_get_on).await;
        story.lock().acquire(&story.machine.id).await.expect("a free lock");
        if boots == 1 {
            story.records().remove_request(&story.machine.id, None).await.expect("no request");
        } else {
            story.records().remove_pause(None).await.expect("no pause");
        }
        let is_over =
            |overview: &RebootGroupStatus| overview.machines.iter().all(|line| line.phase == "locked");
        story.until("over", |overview| is_over(overview) && story.machine.boots() == boots).await;
        assert!(story.lock().read().await.expect("the lock").semaphore.is_held_by(&story.machine.id));
        story.lock().release(&story.machine.id).await.expect("a lock");
    }
}

#[tokio::test]
async fn a_machine_that_was_not_well_before_need_not_be_after_whoever_reboots_it() {
    let Some(mut story) = Story::begin() else { return };
    for place in [&story.machine.system, &story.machine.comes_up] {
        *place.lock().expect("the state") = "degraded";
    }
    let pause =
        RebootPause { since: RecordTime::new(Timestamp::now()), reason: "holidays".into(), until: None };
    story.records().put_pause(None, &pause).await.expect("a pause");
    story.live(settings());
    story.ask().await;
    story.until("waiting", does_not_get_on).await;
    // Somebody is impatient.
    story.machine.down.notify_one();
    story.until_done(2).await;
}

#[tokio::test]
async fn a_reboot_for_a_machine_that_is_kept_from_going_down_can_be_taken_back() {
    let Some(mut story) = Story::begin() else { return };
    *story.machine.comes_late.lock().expect("the late one") = Some("backup is at work".into());
    story.live(settings());
    story.ask().await;
    until_it_waits_for(&story, "backup is at work").await;
    story.records().remove_request(&story.machine.id, None).await.expect("the request");
    story.until_done(1).await;
}

/// Whether the only machine is one whose file is not obeyed, for a reason that `why` names.
fn is_not_obeyed(overview: &RebootGroupStatus, why: &str) -> bool {
    let line = overview.machines.first().filter(|line| line.phase == "answered");
    line.and_then(|line| line.waits_for.as_deref()).is_some_and(|says| says.contains(why))
}

const STAYS: &str = "req exists (please); ignored because the last reboot did not clear this trigger";
const EARLY: &str = "less than an hour ago";

fn sign() -> TriggerFingerprint {
    TriggerFingerprint { content: "x".into(), modified: 1 }
}

/// Settings of a machine that obeys a file.
fn with_sign(sentinel: &std::path::Path) -> RebootdSettings {
    RebootdSettings { strategy: RebootStrategy::Lock, sentinels: vec![sentinel.into()], ..settings() }
}

#[tokio::test]
async fn a_file_that_outlives_the_reboot_for_it_does_not_reboot_the_machine_again_but_a_request_does() {
    let Some(mut story) = Story::begin() else { return };
    let disk = tempfile::tempdir().expect("a folder");
    let sentinel = disk.path().join("req");
    std::fs::write(&sentinel, "please").expect("the file");
    story.live(with_sign(&sentinel));
    let seen = story.until("answered", |overview| is_not_obeyed(overview, STAYS)).await;
    assert_eq!((story.machine.boots(), seen.available), (2, 1));

    story.ask().await;
    story
        .until("rebooted by hand", |overview| story.machine.boots() == 3 && is_not_obeyed(overview, STAYS))
        .await;
    // Another file of that name is too early, and is told from the one before.
    std::fs::write(&sentinel, "please, once more").expect("the file");
    story.until("early", |overview| is_not_obeyed(overview, EARLY)).await;
    std::fs::remove_file(&sentinel).expect("the file");
    story.until("silent", |overview| overview.machines.is_empty()).await;
    assert_eq!(story.machine.boots(), 3);
}

#[tokio::test]
async fn a_file_that_appears_after_the_boot_is_not_taken_for_what_that_was_for() {
    let Some(mut story) = Story::begin() else { return };
    let run = tempfile::tempdir().expect("a folder");
    let sentinel = run.path().join("req");
    std::fs::write(&sentinel, "please").expect("the file");
    *story.machine.run_file.lock().expect("the file") = Some(sentinel.clone());
    *story.machine.comes_up.lock().expect("the state") = "degraded";
    story.live(with_sign(&sentinel));
    story
        .until("checking", |o| o.machines.iter().any(|l| l.phase == "checking" && l.waits_for.is_some()))
        .await;
    assert!(!sentinel.exists(), "the boot has taken the first one away");
    std::fs::write(&sentinel, "please").expect("the file");
    story.machine.says("running");
    story.until("early", |overview| is_not_obeyed(overview, EARLY)).await;
}

#[tokio::test]
async fn a_machine_reboots_once_when_its_time_has_come_and_not_for_one_before_that_was_set() {
    let Some(mut story) = Story::begin() else { return };
    let soon = Timestamp::now() + Duration::from_secs(3);
    let text = soon.strftime("%Y-%m-%d %H:%M:%S UTC").to_string();
    let scheduled = |text: &str| RebootdSettings {
        strategy: RebootStrategy::Lock,
        schedule: Some(text.parse().expect("an expression")),
        ..settings()
    };
    story.live(scheduled(&text));
    story.until("rebooted", |overview| overview.machines.is_empty() && story.machine.boots() == 2).await;
    let members = story.records().list_rebootd_infos().await.expect("the members");
    assert!(members[&story.machine.id].0.schedule.is_some());

    // Up for months, and told only now to reboot every day: nothing of that is due.
    story.tasks.abort_all();
    *story.machine.up_since.lock().expect("the time") = Timestamp::UNIX_EPOCH;
    let (an_hour_ago, day) = (Timestamp::now() - Duration::from_secs(3600), Duration::from_secs(86_400));
    story.live(scheduled(&an_hour_ago.strftime("*-*-* %H:%M:%S UTC").to_string()));
    let told = async || {
        let members = story.records().list_rebootd_infos().await.expect("the members");
        members[&story.machine.id]
            .0
            .schedule
            .as_ref()
            .and_then(|schedule| schedule.next(Timestamp::UNIX_EPOCH))
    };
    while !told().await.is_some_and(|next| next > Timestamp::now() && next < Timestamp::now() + day) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    story.ask().await;
    story.until_done(3).await;
}

#[tokio::test]
async fn with_auto_a_machine_stays_if_all_that_was_replaced_has_been_started_anew() {
    let Some(mut story) = Story::begin() else { return };
    let run = tempfile::tempdir().expect("a folder");
    let sentinel = run.path().join("req");
    std::fs::write(&sentinel, "").expect("the file");
    std::fs::write(run.path().join("req.pkgs"), "libc6").expect("the file");
    let auto = RebootdSettings { method: None, ..with_sign(&sentinel) };
    story.machine.rivals.lock().expect("the others").push("locksmithd.service".into());
    story.live(auto.clone());
    story.until("told of the other", |overview| !overview.rivals.is_empty()).await;
    let looked =
        || story.machine.ran.lock().expect("what was run").iter().any(|one| one.starts_with("outdated"));
    while !looked() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    story.ask().await;
    story.until_done(2).await;
    // Something still runs with the old ones.
    story.tasks.abort_all();
    story.machine.statuses.lock().expect("the statuses").insert("outdated", 1);
    story.live(auto);
    story.until("rebooted", |_| story.machine.boots() == 3).await;
}

/// The line of the story's machine, once it is in this phase and waits for something that `why` names.
async fn until_it_says(story: &Story, phase: &str, why: &str) -> RebootGroupStatus {
    let says = |overview: &RebootGroupStatus| {
        let line = overview.machines.iter().find(|line| line.machine == story.machine.id);
        line.is_some_and(|line| {
            line.phase == phase && line.waits_for.as_deref().is_some_and(|says| says.contains(why))
        })
    };
    story.until(why, says).await
}

#[tokio::test]
async fn nothing_reboots_by_itself_unless_somebody_has_said_so() {
    let Some(mut story) = Story::begin() else { return };
    let run = tempfile::tempdir().expect("a folder");
    let sentinel = run.path().join("reboot-required");
    std::fs::write(&sentinel, "").expect("the file");
    story.live(RebootdSettings { strategy: RebootStrategy::Off, ..with_sign(&sentinel) });
    // What is asked for by hand comes later, and is done.
    story.ask().await;
    story.until_done(2).await;
    assert_eq!(story.machine.boots(), 2);
}

#[tokio::test]
async fn a_machine_waits_for_its_window_without_the_lock_unless_it_is_to_go_now() {
    let Some(mut story) = Story::begin() else { return };
    let start = "2199-12-31".parse().expect("a calendar expression");
    let windows = vec![TimeWindow { start, length: Duration::from_secs(60) }];
    story.live(RebootdSettings { windows, ..settings() });
    story.ask().await;
    let seen = until_it_says(&story, "waiting-for-window", "opens at 2199-12-31T00:00:00Z").await;
    assert_eq!((seen.available, story.machine.boots()), (1, 1));
    let request = RebootRequest { reason: "at once".into(), now: true, ..RebootRequest::default() };
    story.records().put_request(&story.machine.id, &request).await.expect("a request");
    story.until_done(2).await;
}

#[tokio::test]
async fn a_pause_holds_machines_back_and_the_lock_is_free_meanwhile() {
    let Some(mut story) = Story::begin() else { return };
    story.live(settings());
    story.until("idle", |overview| overview.machines.is_empty()).await;
    let (code, said) = on_the_command_line(&story, &["pause", "--reason", "holidays"]);
    assert_eq!(code, Some(0), "{said}");
    story.ask().await;
    let seen = until_it_says(&story, "waiting-for-window", "paused: holidays").await;
    assert_eq!((seen.available, seen.paused.as_deref()), (1, Some("holidays")));
    let (code, said) = on_the_command_line(&story, &["resume"]);
    assert_eq!(code, Some(0), "{said}");
    story.until_done(2).await;
    let (code, said) = on_the_command_line(&story, &["resume"]);
    assert!(code == Some(1) && said.contains("not paused"), "{said}");
}

#[tokio::test]
async fn peoples_commands_hold_a_machine_back_before_and_after() {
    let Some(mut story) = Story::begin() else { return };
    let hooks = tempfile::tempdir().expect("a folder");
    for folder in ["pre-reboot.d", "post-reboot.d"] {
        let program = hooks.path().join(folder).join("10-say");
        std::fs::create_dir(hooks.path().join(folder)).expect("a folder");
        std::fs::write(&program, "").expect("a program");
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("a mode");
    }
    story.machine.statuses.lock().expect("the statuses").insert("health", 3);
    let words = |text: &str| Some(vec![text.to_string()]);
    story.live(RebootdSettings {
        hooks: hooks.path().into(),
        block_command: words("/bin/may-go"),
        health_command: words("/bin/is-well"),
        notify_command: words("/bin/tell"),
        health_timeout: Duration::ZERO,
        ..settings()
    });
    story.ask().await;
    let seen = until_it_says(&story, "checking", "/bin/is-well exited with status 3").await;
    assert_eq!((seen.available, story.machine.boots()), (0, 2));
    story.until("stuck", |overview| overview.machines[0].stuck).await;
    story.machine.statuses.lock().expect("the statuses").clear();
    story.until_done(2).await;
    let ran = story.machine.ran.lock().expect("what was run").clone();
    let place =
        |what: &str| ran.iter().position(|line| line.contains(what)).unwrap_or_else(|| panic!("{ran:?}"));
    assert!(place("may-go") < place("pre-reboot.d/10-say"), "{ran:?}");
    assert!(place("pre-reboot.d/10-say") < place("post-reboot.d/10-say"), "{ran:?}");
    assert!(place("post-reboot.d/10-say") < place("is-well"), "{ran:?}");
    assert_eq!(ran.iter().filter(|line| line.contains("/bin/tell")).count(), 1, "{ran:?}");
}

#[tokio::test]
async fn nobody_else_goes_while_a_machine_has_not_become_well() {
    let Some(mut story) = Story::begin() else { return };
    story.lock().set_max(5).await.expect("room for all");
    story.lock().acquire(&id("sick")).await.expect("a slot");
    let sick = RebootRecord {
        stuck: true,
        waits_for: Some("it is sick".into()),
        ..on_its_way(RebootPhase::Checking)
    };
    story.records().put_reboot(&id("sick"), &sick).await.expect("a record");
    story.live(settings());
    story.ask().await;
    until_it_says(&story, "waiting-for-lock", "the rollout has stopped at sick: it is sick").await;
    assert_eq!(story.machine.boots(), 1);
    // It never comes back: one command ends all that it had begun.
    let (code, said) = on_the_command_line(&story, &["unlock", "sick"]);
    assert!(code == Some(0) && said.contains("is absent; removed its pending reboot"), "{said}");
    story.until_done(2).await;
}

#[tokio::test]
async fn the_slot_of_a_machine_that_does_not_come_back_goes_to_others_if_that_is_set() {
    let Some(mut story) = Story::begin() else { return };
    story.lock().acquire(&id("gone")).await.expect("a slot");
    story.live(RebootdSettings { lost_after: Some(Duration::from_millis(300)), ..settings() });
    story.ask().await;
    story.until("done", |overview| story.machine.boots() == 2 && overview.available == 1).await;
}

/// The presence of another boot of a machine.
async fn announce(client: &Client, machine: &str, ttl: u64) {
    let dir = format!("/muster/machines/{machine}");
    let make = PutOptions { dir: true, ttl: Some(ttl), ..PutOptions::default() };
    client.put(&dir, &make).await.expect("a directory");
    let info = format!(r#"{{"id":"{machine}","hostname":"first","boot_id":"another"}}"#);
    let put = PutOptions { value: Some(info), ..PutOptions::default() };
    client.put(&format!("{dir}/info"), &put).await.expect("a description");
}

#[tokio::test]
async fn a_coordinator_whose_machine_id_is_anothers_takes_neither_its_record_nor_its_lock() {
    let Some(story) = Story::begin() else { return };
    announce(&story.client, "m1", 2).await;
    let alive = tokio::spawn({
        let client = story.client.clone();
        async move {
            let refresh = PutOptions {
                dir: true,
                refresh: true,
                ttl: Some(2),
                prev_exist: Some(true),
                ..PutOptions::default()
            };
            loop {
                client.put("/muster/machines/m1", &refresh).await.expect("it is there");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    });
    // The first is in the middle of a reboot's checks.
    let (lock, records, machine) = (story.lock(), story.records(), story.machine.clone());
    lock.acquire(&machine.id).await.expect("a free lock");
    let holder: RebootRecord = serde_json::from_str(
        r#"{"since":"2026-01-31T12:00:00Z","boot_id":"another","reason":"kernel","phase":"checking"}"#,
    )
    .expect("a record");
    let written = records.put_reboot(&machine.id, &holder).await.expect("the record");
    story.ask().await;

    let second =
        RebootCoordinator::new(story.client.clone(), Boot(machine.clone()), machine.id.clone(), settings());
    let ended = tokio::time::timeout(LIMIT, second.run()).await.expect("an end");
    assert!(matches!(ended, Err(RebootError::Duplicate(_))), "{ended:?}");
    assert_eq!(records.read_reboot(&machine.id).await.expect("the record"), Some((holder, written)));
    assert!(lock.read().await.expect("the lock").semaphore.is_held_by(&machine.id));
    assert!(records.read_request(&machine.id).await.expect("the request").0.is_some());
    let note =
        story.client.get("/muster/refused/m1/boot-1", &GetOptions::linearizable()).await.expect("a note");
    let note: RefusedMachineRecord =
        serde_json::from_str(&note.node.value.unwrap_or_default()).expect("a refusal");
    assert_eq!(note.hostname, "host-m1");
    alive.abort();
}

#[tokio::test]
async fn a_machine_that_is_back_before_its_last_boots_presence_has_expired_goes_on() {
    let Some(mut story) = Story::begin() else { return };
    announce(&story.client, "m1", 2).await;
    story.ask().await;
    story.live(settings());
    story.until_done(2).await;
}

/// What `muster reboot` with these words ends with, and all that it says.
fn on_the_command_line(story: &Story, words: &[&str]) -> (Option<i32>, String) {
    run(command(story, words))
}

fn command(story: &Story, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &story.etcd.url(), "reboot"]).args(words).env("MUSTER_CONFIG", "/dev/null");
    command
}

fn run(mut command: Command) -> (Option<i32>, String) {
    let output = command.output().expect("the program can be run");
    let said = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&said).into_owned())
}

/// A name that a person types never names anything but what it is for.
#[tokio::test]
async fn what_is_no_budgets_name_or_pattern_is_refused() {
    let Some(story) = Story::begin() else { return };
    let precious = PutOptions { value: Some("v".into()), ..PutOptions::default() };
    story.client.put("/precious", &precious).await.expect("a key");
    let budget = |words: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command
            .args(["--endpoints", &story.etcd.url(), "budget"])
            .args(words)
            .env("MUSTER_CONFIG", "/dev/null");
        run(command)
    };
    for name in ["../../precious", "../../../precious", "", ".", "a/b"] {
        let (code, said) = budget(&["rm", name]);
        assert!(code == Some(1) && said.contains(&format!("budget \"{name}\" not found")), "{said}");
        let (code, said) = budget(&["set", name, "--units", "db@*", "--max-unavailable", "1"]);
        assert!(code == Some(64) && said.contains("invalid budget name"), "{said}");
    }
    for units in ["", "a/b", "db@["] {
        let (code, said) = budget(&["set", "db", "--units", units, "--max-unavailable", "1"]);
        assert!(code == Some(64) && said.contains("invalid unit pattern"), "{said}");
    }
    story.client.get("/precious", &GetOptions::linearizable()).await.expect("it is there");
    // A machine that is away is not forgotten when the budget is set anew.
    let known = r#"{"machines":{"role":"db"},"max_unavailable":1,"known":["m1","m9"]}"#;
    let known = PutOptions { value: Some(known.into()), ..PutOptions::default() };
    story.client.put("/muster/budgets/machines", &known).await.expect("a budget");
    for words in [&["--machines", "role=db"][..], &[]] {
        let (code, said) = budget(&[&["set", "machines", "--max-unavailable", "1"], words].concat());
        assert_eq!((code, said.as_str()), (Some(0), "machines: at most 1 of 2 may be unavailable\n"));
    }
    let (code, said) = budget(&["set", "db", "--units", "db@{1..2}", "--max-unavailable", "1"]);
    assert_eq!(code, Some(0), "{said}");
    let (_, listed) = budget(&["ls"]);
    assert!(listed.contains("db@1.service,db@2.service"), "{listed}");
}

#[tokio::test]
async fn who_waits_for_a_reboot_is_told_whether_there_was_one() {
    let Some(mut story) = Story::begin() else { return };
    story.ask().await;
    let by_hand = |reason: &'static str| {
        let words = ["request", "--machine", "m1", "--reason", reason, "--wait"];
        let command = command(&story, &words);
        tokio::task::spawn_blocking(move || run(command))
    };
    let is_asked = |reason: &'static str| {
        move |overview: &RebootGroupStatus| {
            overview.machines.iter().any(|line| line.reason.as_deref() == Some(reason))
        }
    };
    let waiting = by_hand("first");
    let asked = story.until("asked", is_asked("first")).await;
    let why = asked.machines[0].waits_for.as_deref().unwrap_or_default();
    assert!(why.contains("rebootd has not picked up the request"), "{why}");
    story.records().remove_request(&story.machine.id, None).await.expect("the request");
    let (code, said) = waiting.await.expect("an end");
    assert!(
        code == Some(1) && said.contains("m1 cancelled\n") && said.contains("request was cancelled: m1"),
        "{said}"
    );

    story.ask().await;
    let waiting = by_hand("second");
    story.until("asked", is_asked("second")).await;
    story.live(settings());
    let (code, said) = waiting.await.expect("an end");
    assert!(code == Some(0) && said.ends_with("m1 done\n"), "{said}");
    assert_eq!(story.machine.boots(), 2);
}

#[tokio::test]
async fn a_machine_that_loses_the_lock_too_late_is_told_of() {
    let Some(story) = Story::begin() else { return };
    announce(&story.client, "m1", 60).await;
    for (phase, late) in [(RebootPhase::Leaving, true), (RebootPhase::Draining, false)] {
        story.lock().acquire(&story.machine.id).await.expect("a free lock");
        story.records().put_reboot(&story.machine.id, &on_its_way(phase)).await.expect("a record");
        let (code, said) = on_the_command_line(&story, &["unlock", "m1"]);
        assert_eq!(
            (code, said.contains("it will reboot without the lock")),
            (Some(0), late),
            "{phase}: {said}"
        );
    }
}

#[tokio::test]
async fn a_group_or_a_machine_that_there_is_not_is_an_error_before_anything_is_done() {
    let Some(story) = Story::begin() else { return };
    announce(&story.client, "m1", 60).await;
    let (code, said) = on_the_command_line(&story, &["request", "--all", "--group", "typo"]);
    assert!(code == Some(1) && said.contains("reboot group \"typo\" does not exist"), "{said}");
    let this = std::fs::read_to_string("/etc/machine-id").expect("a machine-id");
    let unknown =
        format!("this machine ({}) is not registered; check that muster-agent is running", this.trim());
    for verb in ["request", "lock", "unlock", "cancel"] {
        let (code, said) = on_the_command_line(&story, &[verb]);
        assert!(code == Some(1) && said.contains(&unknown), "{verb}: {said}");
    }
    story.until("untouched", |overview| overview.machines.is_empty() && overview.available == 1).await;

    // A clone would mean the machine whose id it has.
    announce(&story.client, this.trim(), 60).await;
    for verb in ["request", "lock", "unlock", "cancel"] {
        let (code, said) = on_the_command_line(&story, &[verb]);
        assert!(code == Some(1) && said.contains("is in use by first (boot id another)"), "{verb}: {said}");
    }
    story.until("untouched", |overview| overview.machines.is_empty() && overview.available == 1).await;
    let delete = DeleteOptions { recursive: true, ..DeleteOptions::default() };
    story.client.delete(&format!("/muster/machines/{}", this.trim()), &delete).await.expect("a presence");

    // A holder that has gone is known by its slot.
    story.lock().acquire(&id(this.trim())).await.expect("a free lock");
    let (code, said) = on_the_command_line(&story, &["unlock"]);
    assert!(code == Some(0) && said.contains("no longer holds the lock, 1 of 1 free"), "{said}");
    let (code, said) = on_the_command_line(&story, &["request", "--all", "--reason", "kernel"]);
    assert_eq!((code, said.as_str()), (Some(0), "requested a reboot of first/m1: kernel\n"));
    let (code, said) = on_the_command_line(&story, &["cancel", "--machine", "first"]);
    assert_eq!((code, said.as_str()), (Some(0), "cancelled the reboot request for first/m1\n"));

    // A machine of another group would never hear of it.
    let member = PutOptions { value: Some("{}".into()), ..PutOptions::default() };
    story.client.put("/muster/reboot/blue/members/m1", &member).await.expect("a member");
    for words in [&["request", "--machine", "m1"][..], &["pause", "--reason", "x", "--machine", "m1"]] {
        let (code, said) = on_the_command_line(&story, words);
        assert!(code == Some(1) && said.contains("belongs to group blue, not default"), "{said}");
    }
    let (code, said) = on_the_command_line(&story, &["request", "--all"]);
    assert!(code == Some(1) && said.contains("no machine of group default is present"), "{said}");
}

/// Starts three members, of which coordinators take only the first for local: the others advertise 127.0.0.1 as an IPv4-mapped
/// address, which does not count as a loopback.
fn cluster_with_one_local_member() -> Cluster {
    let mut cluster = Cluster::prepare(3, &[]);
    for node in &mut cluster.nodes[1..] {
        let url = node.url();
        let mapped = url.replace("127.0.0.1", "[::ffff:127.0.0.1]");
        node.take_arguments(&["--listen-client-urls", "--advertise-client-urls", &url]);
        node.add_arguments(&["--listen-client-urls", &url, "--advertise-client-urls", &mapped]);
    }
    cluster.nodes.iter_mut().for_each(Node::launch);
    common::wait_for("healthy members", LIMIT, || cluster.nodes.iter().all(Node::is_healthy));
    cluster
}

#[tokio::test]
async fn a_machine_that_rewrites_its_record_during_a_slow_shutdown_keeps_its_place() {
    let cluster = cluster_with_one_local_member();
    let client = client_of(&cluster.nodes[0].url());
    let members = async || client.members().await.expect("the members");
    common::machines::until("client URLs", async || {
        members().await.iter().all(|m| !m.client_urls.is_empty())
    })
    .await;
    let lock = RebootLock::new(client.clone(), &RebootGroup::default());
    let records = RebootRecords::new(client.clone(), RebootGroup::default());
    lock.set_max(2).await.expect("two slots");
    let (slow, next) = (Machine::new("slow"), Machine::new("next"));
    for (machine, node) in [(&slow, "n1"), (&next, "n0")] {
        let member = members().await.into_iter().find(|member| member.name == node).map(|member| member.id);
        ask(&client, &machine.id).await;
        lock.acquire(&machine.id).await.expect("a slot");
        records
            .put_reboot(&machine.id, &RebootRecord { member, ..on_its_way(RebootPhase::Leaving) })
            .await
            .expect("a record");
    }
    let mut tasks = JoinSet::new();
    let keeps_quorum = RebootdSettings { keep_quorum: true, ..settings() };
    tasks.spawn(live(next.clone(), Arc::default(), client.clone(), keeps_quorum));
    until(&client, "blocked by the first machine", |overview| {
        overview
            .machines
            .iter()
            .any(|line| line.waits_for.as_ref().is_some_and(|why| why.contains("(n1 unavailable)")))
    })
    .await;

    // The coordinator rewrites the record and requests the shutdown. Its member keeps answering.
    slow.says("stopping");
    let driver = RebootCoordinator::new(client.clone(), Boot(slow.clone()), slow.id.clone(), settings());
    tokio::select! {
        ended = driver.run() => panic!("{ended:?}"),
        requested = tokio::time::timeout(LIMIT, slow.down.notified()) => requested.expect("a shutdown"),
    }
    let polls = next.looks.load(Ordering::SeqCst);
    common::machines::until("more polls", async || {
        next.boots() > 1 || next.looks.load(Ordering::SeqCst) > polls + 5
    })
    .await;
    assert_eq!(next.boots(), 1, "two of three members were down");

    records.remove_reboot(&slow.id).await.expect("the record");
    lock.release(&slow.id).await.expect("the slot");
    until(&client, "rebooted in its turn", |_| next.boots() == 2).await;
}

#[tokio::test]
async fn an_unreadable_hook_directory_blocks_the_reboot() {
    let Some(mut story) = Story::begin() else { return };
    let hooks = tempfile::tempdir().expect("a folder");
    // Unlike missing permissions, a link to itself also stops root.
    std::os::unix::fs::symlink("pre-reboot.d", hooks.path().join("pre-reboot.d")).expect("a link");
    story.live(RebootdSettings { hooks: hooks.path().into(), ..settings() });
    story.ask().await;
    story.until("decided", |overview| does_not_get_on(overview) || story.machine.boots() > 1).await;
    assert_eq!(story.machine.boots(), 1, "it rebooted without its hooks");
    until_it_says(&story, "waiting-for-lock", "pre-reboot.d").await;
}

/// Creates one hook in each of the two hook directories.
fn hook_pair() -> tempfile::TempDir {
    let hooks = tempfile::tempdir().expect("a directory");
    for directory in ["pre-reboot.d", "post-reboot.d"].map(|name| hooks.path().join(name)) {
        std::fs::create_dir(&directory).expect("a directory");
        std::fs::write(directory.join("hook"), "").expect("a hook");
        std::fs::set_permissions(directory.join("hook"), PermissionsExt::from_mode(0o755)).expect("a mode");
    }
    hooks
}

fn hook_runs(story: &Story, directory: &str) -> usize {
    story.machine.ran.lock().expect("the commands").iter().filter(|line| line.contains(directory)).count()
}

#[tokio::test]
async fn an_aborted_reboot_runs_the_post_hooks_once() {
    let Some(mut story) = Story::begin() else { return };
    let (hooks, records, m1) = (hook_pair(), story.records(), id("m1"));
    let pause = RebootPause { since: RecordTime::new(Timestamp::now()), reason: "test".into(), until: None };
    records.put_pause(None, &pause).await.expect("a pause");
    for (cause, requested, locked) in
        [("cancel", false, true), ("pause", true, true), ("unlock", true, false)]
    {
        story.machine = Machine::new("m1");
        if requested {
            story.ask().await;
        }
        if locked {
            story.lock().acquire(&m1).await.expect("a free lock");
        }
        records
            .put_reboot(&m1, &RebootRecord { pre_hooks_started: true, ..on_its_way(RebootPhase::Leaving) })
            .await
            .expect("a record");
        story.live(RebootdSettings { hooks: hooks.path().into(), ..settings() });
        story
            .until(cause, |seen| seen.available == 1 && (seen.machines.is_empty() || does_not_get_on(seen)))
            .await;
        assert_eq!((hook_runs(&story, "post-reboot.d"), story.machine.boots()), (1, 1), "{cause}");
        story.tasks.shutdown().await;
    }
}

#[tokio::test]
async fn a_failed_pre_hook_is_undone_and_a_failed_undo_stops_the_rollout() {
    let Some(mut story) = Story::begin() else { return };
    let hooks = hook_pair();
    story.machine.statuses.lock().expect("the statuses").insert("hook", 1);
    story.live(RebootdSettings { hooks: hooks.path().into(), ..settings() });
    story.ask().await;
    until_it_says(&story, "waiting-for-lock", "post-reboot.d/hook exited with status 1").await;
    story.until("stopped", |seen| seen.machines[0].stuck && seen.available == 0).await;
    story.tasks.shutdown().await;
    story.machine.statuses.lock().expect("the statuses").clear();
    story.machine.ran.lock().expect("the commands").clear();
    story.live(RebootdSettings { hooks: hooks.path().into(), ..settings() });
    story.until_done(2).await;
    assert_eq!((hook_runs(&story, "pre-reboot.d"), hook_runs(&story, "post-reboot.d")), (1, 2));
}

#[tokio::test]
async fn a_second_attempt_to_leave_records_the_userspace_start_again() {
    let Some(story) = Story::begin() else { return };
    let (m1, records) = (id("m1"), story.records());
    story.ask().await;
    records
        .put_reboot(
            &m1,
            &RebootRecord { method: Some(RebootMethod::Reboot), ..on_its_way(RebootPhase::WaitingForLock) },
        )
        .await
        .expect("a record");
    let driver =
        RebootCoordinator::new(story.client.clone(), Boot(story.machine.clone()), m1.clone(), settings());
    tokio::select! {
        ended = driver.run() => panic!("{ended:?}"),
        requested = tokio::time::timeout(LIMIT, story.machine.down.notified()) => requested.expect("a shutdown"),
    }
    assert_eq!(records.read_reboot(&m1).await.expect("a read").expect("a record").0.userspace, Some(1));
}

#[tokio::test]
async fn a_required_reboot_is_reported_when_the_strategy_is_off() {
    let Some(mut story) = Story::begin() else { return };
    let run = tempfile::tempdir().expect("a directory");
    let sentinel = run.path().join("reboot-required");
    std::fs::write(sentinel.with_extension("pkgs"), "libc6\ndbus\nlibc6\n").expect("the list");
    std::fs::write(&sentinel, "").expect("the file");
    story.live(RebootdSettings { strategy: RebootStrategy::Off, ..with_sign(&sentinel) });
    let seen = story.until("required", |seen| !seen.required.is_empty()).await;
    let metrics = muster::reboot::metrics::render(&seen, &id("m1"), true, Timestamp::now());
    assert!(metrics.contains("muster_reboot_required{group=\"default\"} 1"), "{metrics}");
    let (_, status) = on_the_command_line(&story, &["status"]);
    assert!(status.contains("m1 needs a reboot") && status.contains("exists (libc6 dbus)"), "{status}");
    std::fs::remove_file(&sentinel).expect("the file");
    story.until("no longer required", |seen| seen.required.is_empty()).await;
    assert_eq!(story.machine.boots(), 1);
}

#[tokio::test]
async fn a_timed_pause_expires_and_a_blackout_date_yields_only_to_now() {
    let Some(mut story) = Story::begin() else { return };
    let (_, error) = on_the_command_line(&story, &["pause", "--reason", "test", "--for", "soon"]);
    assert!(error.contains("invalid end of the pause \"soon\""), "{error}");
    assert_eq!(on_the_command_line(&story, &["pause", "--reason", "test", "--for", "1s"]).0, Some(0));
    story.live(RebootdSettings { blackout_dates: vec!["*-*-*".parse().expect("dates")], ..settings() });
    story.ask().await;
    until_it_says(&story, "waiting-for-window", "today is a blackout date").await;
    let (_, plan) = on_the_command_line(&story, &["plan"]);
    assert!(plan.contains("beyond --until"), "{plan}");
    assert_eq!(on_the_command_line(&story, &["request", "--machine", "m1", "--now"]).0, Some(0));
    story.until_done(2).await;
}

#[tokio::test]
async fn status_plan_and_watch_name_an_external_lock_holder() {
    let Some(mut story) = Story::begin() else { return };
    story.lock().acquire(&id("zincati")).await.expect("a free lock");
    story.live(settings());
    story.ask().await;
    story.until("waiting", does_not_get_on).await;
    let (_, status) = on_the_command_line(&story, &["status"]);
    assert!(status.contains("FleetLock") && !status.contains("absent"), "{status}");
    let blocker = "m1 is blocked: the lock is held by zincati (a FleetLock or locksmith client)";
    let (_, plan) = on_the_command_line(&story, &["plan"]);
    assert!(plan.contains(blocker), "{plan}");
    let logs = tempfile::tempdir().expect("a directory");
    let log = logs.path().join("output");
    let _watch = spawn_logged(command(&story, &["watch"]), &log);
    common::machines::until(blocker, async || {
        std::fs::read_to_string(&log).expect("the output").contains(blocker)
    })
    .await;
}

/// Starts a command with both output streams in `log`; it is killed when dropped.
fn spawn_logged(mut command: Command, log: &std::path::Path) -> tokio::process::Child {
    let file = std::fs::File::create(log).expect("a file");
    command.stdout(file.try_clone().expect("a handle")).stderr(file);
    tokio::process::Command::from(command).kill_on_drop(true).spawn().expect("muster")
}

/// The outage begins at the first request that contains `trigger` and ends when the command has reported it.
async fn wait_through_an_outage(words: &[&str], trigger: &'static str) {
    let Some(mut story) = Story::begin() else { return };
    story.ask().await;
    let logs = tempfile::tempdir().expect("a directory");
    let log = logs.path().join("output");
    let output = {
        let log = log.clone();
        move || std::fs::read_to_string(&log).expect("the output")
    };
    let (has_begun, output_so_far) = (std::sync::atomic::AtomicBool::new(false), output.clone());
    let relay = Relay::start(&story.etcd.url(), move |line| {
        has_begun.fetch_or(line.contains(trigger), Ordering::SeqCst);
        let is_down = has_begun.load(Ordering::SeqCst) && !output_so_far().contains("still waiting");
        if is_down && !line.starts_with("PUT") { Act::HangUp } else { Act::Pass }
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &relay.url, "reboot"]).args(words).env("MUSTER_CONFIG", "/dev/null");
    let mut child = spawn_logged(command, &log);
    common::machines::until("the wait to resume", async || {
        assert_eq!(child.try_wait().expect("a status"), None, "{trigger}: {}", output());
        output().contains("still waiting") && output().contains("m1 requested")
    })
    .await;
    story.live(settings());
    let status = tokio::time::timeout(LIMIT, child.wait()).await.expect("an end").expect("a status");
    assert!(status.success() && output().ends_with("m1 done\n"), "{trigger}: {}", output());
}

#[tokio::test]
async fn watch_fails_if_the_store_is_unreachable_at_its_start() {
    let Some(story) = Story::begin() else { return };
    let relay = Relay::start(&story.etcd.url(), |_| Act::HangUp);
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &relay.url, "reboot", "watch"]).env("MUSTER_CONFIG", "/dev/null");
    let output = tokio::time::timeout(LIMIT, command.kill_on_drop(true).output()).await.expect("an end");
    assert_eq!(output.expect("a status").status.code(), Some(1));
}

#[tokio::test]
async fn waiting_outlasts_a_store_outage_at_any_later_step() {
    tokio::join!(
        wait_through_an_outage(&["watch"], "/muster/settings"),
        wait_through_an_outage(&["watch"], "wait=true"),
        wait_through_an_outage(&["request", "--machine", "m1", "--wait"], "PUT"),
    );
}

#[tokio::test]
async fn an_aborted_reboot_stays_pending_if_a_post_hook_removes_its_sentinel() {
    let Some(mut story) = Story::begin() else { return };
    let hooks = hook_pair();
    let sentinel = hooks.path().join("reboot-required");
    std::fs::write(&sentinel, "").expect("the sentinel");
    *story.machine.removed_by_post_hook.lock().expect("the file") = Some(sentinel.clone());
    let unlocked = RebootRecord { pre_hooks_started: true, ..on_its_way(RebootPhase::Draining) };
    story.records().put_reboot(&id("m1"), &unlocked).await.expect("a record");
    story.live(RebootdSettings { hooks: hooks.path().into(), ..with_sign(&sentinel) });
    story.until_done(2).await;
    assert_eq!(hook_runs(&story, "post-reboot.d"), 2);
}

#[tokio::test]
async fn a_failed_undo_stops_the_rollout_after_an_earlier_unlock() {
    let Some(mut story) = Story::begin() else { return };
    let hooks = hook_pair();
    story.machine.statuses.lock().expect("the statuses").insert("hook", 1);
    let unlocked = RebootRecord { pre_hooks_started: true, ..on_its_way(RebootPhase::Draining) };
    story.records().put_reboot(&id("m1"), &unlocked).await.expect("a record");
    story.live(RebootdSettings { hooks: hooks.path().into(), ..settings() });
    story.until("stopped", |seen| seen.machines.iter().any(|line| line.stuck)).await;
}

async fn put_value(story: &Story, key: &str, value: &str) {
    let options = PutOptions { value: Some(value.into()), ..PutOptions::default() };
    story.client.put(key, &options).await.expect("a write");
}

#[tokio::test]
async fn the_plan_calls_a_draining_machine_absent_only_if_it_had_an_agent() {
    let Some(story) = Story::begin() else { return };
    let m1 = id("m1");
    put_value(&story, &muster::model::machine_info_key(&id("m2")), "{}").await;
    story.lock().acquire(&m1).await.expect("a free lock");
    story.records().put_reboot(&m1, &on_its_way(RebootPhase::Draining)).await.expect("a record");
    for has_agent in [false, true] {
        let info = serde_json::json!({ "hostname": "m1", "strategy": "lock", "has_agent": has_agent });
        put_value(&story, &RebootGroup::default().rebootd_info_key(&m1), &info.to_string()).await;
        let (_, plan) = on_the_command_line(&story, &["plan"]);
        assert_eq!((plan.contains("absent"), plan.contains("no agent")), (has_agent, !has_agent), "{plan}");
    }
}

#[tokio::test]
async fn a_rebooted_machine_does_not_wait_for_a_refused_unit() {
    let Some(mut story) = Story::begin() else { return };
    let assignment = r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#;
    put_value(&story, "/muster/assignments/m1/web.service", assignment).await;
    let key = muster::model::unit_state_key(&id("m1"), &"web.service".parse().expect("a name"));
    let state = r#"{"load":"not-found","active":"inactive","sub":"dead","generation":7,"refused":true}"#;
    put_value(&story, &key, state).await;
    story.live(settings());
    story.ask().await;
    story.until_done(2).await;
}
