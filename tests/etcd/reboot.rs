//! Tests the reboot lock and coordinators against a real etcd, with simulated reboots.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use tokio::task::JoinSet;

use muster_client::{Client, DeleteOptions, GetOptions, PutOptions};
use muster_config::{RebootStrategy, RebootdSettings};
use muster_model::RecordTime;
use muster_model::records::machine::RefusedMachineRecord;
use muster_model::records::reboot::{
    RebootGroup, RebootMethod, RebootPause, RebootPhase, RebootRecord, RebootRequest, TriggerFingerprint,
};
use muster_model::time::window::TimeWindow;
use muster_reboot::lock::RebootLock;
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::policy::semaphore::SemaphoreChange;
use muster_reboot::records::RebootRecords;
use muster_reboot::{RebootCoordinator, RebootError};

use crate::common;
use common::etcd::Etcd;
use common::reboot::*;
use common::relay::{Relay, RelayAction};
use common::store::{Cluster, Node};

#[tokio::test]
async fn concurrent_acquires_never_exceed_max() {
    let Some(etcd) = Etcd::start() else { return };
    let lock = RebootLock::new(client(&etcd), &RebootGroup::default());
    lock.set_max(2).await.expect("a maximum of two");
    let (holders, max_holders) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = JoinSet::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        let (lock, holders, max_holders) = (lock.clone(), holders.clone(), max_holders.clone());
        tasks.spawn(async move {
            for _ in 0..5 {
                while lock.acquire(&id(name)).await.is_err() {
                    tokio::task::yield_now().await;
                }
                max_holders.fetch_max(holders.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                lock.read().await.expect("the lock");
                holders.fetch_sub(1, Ordering::SeqCst);
                while lock.release(&id(name)).await.is_err() {}
            }
        });
    }
    tokio::time::timeout(WAIT_TIMEOUT, tasks.join_all()).await.expect("all got their turns");
    assert!((1..=2).contains(&max_holders.load(Ordering::SeqCst)));
    assert_eq!(lock.read().await.expect("the lock").semaphore.free_slots(), 2);
}

#[tokio::test]
async fn an_acquire_that_arrives_after_the_release_takes_no_slot() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let lock = RebootLock::new(client.clone(), &RebootGroup::default());
    lock.create().await.expect("the lock");
    let read = client.get(lock.key(), &GetOptions::linearizable()).await.expect("the document");
    let late = PutOptions {
        value: Some(r#"{"semaphore":0,"max":1,"holders":["a"]}"#.into()),
        prev_index: Some(read.node.modified_index),
        ..PutOptions::default()
    };
    lock.release_and_fence(&id("a")).await.expect("a release");
    assert!(client.put(lock.key(), &late).await.expect_err("too late").is_conflict());
    assert_eq!(lock.read().await.expect("the lock").semaphore.free_slots(), 1);
}

#[tokio::test]
async fn semaphore_format_matches_locksmith() {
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
async fn concurrent_requests_reboot_sequentially() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let counter = Arc::new(DownCounter::default());
    let machines = ["m1", "m2", "m3"].map(Machine::new);
    for machine in &machines {
        request_reboot(&client, &machine.id).await;
    }
    let mut tasks = JoinSet::new();
    for machine in &machines {
        tasks.spawn(run_machine(machine.clone(), counter.clone(), client.clone(), settings()));
    }
    let all = until(&client, "all back", |overview| {
        overview.machines.is_empty() && machines.iter().all(|machine| machine.boots() == 2)
    });
    tokio::select! {
        overview = all => assert_eq!((overview.free_slots, overview.max), (1, 1)),
        ended = tasks.join_next() => panic!("a coordinator ended: {ended:?}"),
    }
    assert_eq!(counter.max_down.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn unhealthy_machine_keeps_lock_and_reports_reason() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.start_rebootd(settings());
    *fixture.machine.state_after_boot.lock().expect("the state") = "degraded";
    fixture.request_reboot().await;
    let stuck = fixture.until("stuck", has_blocked_reboot).await;
    assert_eq!(stuck.free_slots, 0);
    assert_eq!(stuck.machines[0].phase, "checking");
    assert_eq!(
        stuck.machines[0].wait_reason.as_deref(),
        Some("the system state is degraded, but was running before the reboot")
    );
    fixture.machine.set_system_state("running");
    let free = fixture.until("free", |overview| overview.machines.is_empty()).await;
    assert_eq!(free.free_slots, 1);
    assert_eq!(fixture.machine.boots(), 2);
}

/// Returns the record of a reboot that reached `phase` during the machine's first boot.
fn reboot_in_phase(phase: RebootPhase) -> RebootRecord {
    RebootRecord {
        phase,
        took_lock: true,
        system_state_before: Some("running".into()),
        ..RebootRecord::new(
            serde_json::from_str("\"2026-01-31T12:00:00Z\"").expect("a time"),
            "boot-1".into(),
            "test".into(),
        )
    }
}

#[tokio::test]
async fn restarted_coordinator_resumes_any_phase() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let (lock, records) = (fixture.lock(), fixture.records());
    for phase in [
        RebootPhase::WaitingForWindow,
        RebootPhase::WaitingForLock,
        RebootPhase::Draining,
        RebootPhase::Leaving,
        RebootPhase::Back,
        RebootPhase::Checking,
        RebootPhase::Releasing,
    ] {
        fixture.machine = Machine::new("m1");
        let id = fixture.machine.id.clone();
        fixture.request_reboot().await;
        let request_index = records.read_request(&id).await.expect("the request").0.map(|(_, index)| index);
        if phase >= RebootPhase::Draining {
            lock.acquire(&id).await.expect("a free lock");
        }
        let holder = RebootRecord { request_index, ..reboot_in_phase(phase) };
        records.put_reboot_record(&id, &holder).await.expect("a record");
        fixture.start_rebootd(settings());
        let free = fixture.until("free", |overview| overview.machines.is_empty()).await;
        assert_eq!(free.free_slots, 1, "{phase}");
        let reboots = usize::from(phase <= RebootPhase::Leaving);
        assert_eq!(fixture.machine.boots() - 1, reboots, "reboots after a start in {phase}");
        fixture.tasks.shutdown().await;
    }
}

#[tokio::test]
async fn reboot_can_be_cancelled_during_final_quorum_check() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let (id, records) = (fixture.machine.id.clone(), fixture.records());
    fixture.lock().acquire(&id).await.expect("a free lock");
    fixture.request_reboot().await;
    let holder =
        RebootRecord { triggers: vec![trigger_fingerprint()], ..reboot_in_phase(RebootPhase::Leaving) };
    records.put_reboot_record(&id, &holder).await.expect("a record");
    lease_another_machine(&fixture).await;
    fixture.start_rebootd(RebootdSettings { keep_quorum: true, ..settings() });
    let seen = fixture.until("waiting", has_blocked_reboot).await;
    assert_eq!((seen.machines[0].phase.as_str(), seen.free_slots), ("leaving", 0));
    records.remove_request(&id, None).await.expect("the request");
    fixture.until_done(1).await;
    assert_eq!(
        records.handled_triggers(&id).await.expect("read the handled triggers"),
        None,
        "the trigger must not be marked as handled"
    );
}

#[tokio::test]
async fn lock_lost_before_shutdown_is_awaited_again() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let id = fixture.machine.id.clone();
    fixture.lock().acquire(&id).await.expect("a free lock");
    fixture.request_reboot().await;
    fixture.records().put_reboot_record(&id, &reboot_in_phase(RebootPhase::Leaving)).await.expect("a record");
    *fixture.machine.lock_to_lose.lock().expect("the lock") = Some(fixture.lock());
    fixture.start_rebootd(settings());
    let waits = |overview: &RebootGroupStatus| {
        overview.machines.iter().any(|line| line.phase == "waiting-for-lock" && line.wait_reason.is_some())
    };
    fixture.until("waiting", waits).await;
    assert_eq!(fixture.machine.boots(), 1);
}

#[tokio::test]
async fn shutdown_in_progress_continues_without_request() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let id = fixture.machine.id.clone();
    fixture.lock().acquire(&id).await.expect("a free lock");
    fixture.records().put_reboot_record(&id, &reboot_in_phase(RebootPhase::Leaving)).await.expect("a record");
    // Simulate a previous coordinator that already requested the shutdown.
    fixture.machine.set_system_state("stopping");
    fixture.start_rebootd(settings());
    fixture.until_done(2).await;
}

#[tokio::test]
async fn semaphore_creation_is_retried() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let failures = Arc::new(AtomicUsize::new(0));
    let relay = Relay::start(&fixture.etcd.url(), {
        let failures = failures.clone();
        move |line| {
            let creates = line.starts_with("PUT") && line.contains("/rebootlock/semaphore");
            if creates && failures.fetch_add(1, Ordering::SeqCst) < 2 {
                RelayAction::Disconnect
            } else {
                RelayAction::Forward
            }
        }
    });
    let direct = std::mem::replace(&mut fixture.client, client_for_url(&relay.url));
    fixture.start_rebootd(settings());
    fixture.client = direct;
    let document = async {
        loop {
            let found = fixture
                .client
                .get(&RebootGroup::default().semaphore_key(), &GetOptions::linearizable())
                .await;
            match found {
                Ok(response) => return response.node.value,
                Err(error) => assert!(error.is_not_found(), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        found = tokio::time::timeout(WAIT_TIMEOUT, document) => {
            assert_eq!(found.expect("the document").as_deref(), Some(r#"{"semaphore":1,"max":1,"holders":[]}"#));
        }
        ended = fixture.tasks.join_next() => panic!("the coordinator ended: {ended:?}"),
    }
    assert!(failures.load(Ordering::SeqCst) > 2);
}

#[tokio::test]
async fn manual_lock_survives_reboot() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.lock().acquire(&fixture.machine.id).await.expect("a free lock");
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    let after = fixture.until("back", |overview| {
        fixture.machine.boots() == 2 && overview.machines.iter().all(|line| line.phase == "locked")
    });
    assert!(after.await.machines[0].holds_lock);
}

#[tokio::test]
async fn cancel_while_waiting_for_lock_leaves_no_state() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.lock().acquire(&id("other")).await.expect("a free lock");
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    let waiting = fixture.until("waiting", has_blocked_reboot).await;
    assert_eq!(
        waiting.machines[1].wait_reason.as_deref(),
        Some("the lock is taken: 1 of 1 slots held by other")
    );
    let request = RebootGroup::default().request_key(&fixture.machine.id);
    fixture.client.delete(&request, &DeleteOptions::default()).await.expect("the request");
    let left = fixture.until("withdrawn", |overview| overview.machines.len() == 1).await;
    assert_eq!(left.machines[0].machine, id("other"));
    assert_eq!(fixture.machine.boots(), 1);
}

#[tokio::test]
async fn sentinel_file_triggers_reboot() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let run = tempfile::tempdir().expect("create a directory");
    let sentinel = run.path().join("reboot-required");
    fixture.start_rebootd(sentinel_settings(&sentinel));
    fixture.until("idle", |overview| overview.machines.is_empty()).await;
    std::fs::write(&sentinel, "").expect("the file");
    *fixture.machine.run_file.lock().expect("the file") = Some(sentinel);
    let seen = fixture.until("the reboot to start", |overview| !overview.machines.is_empty()).await;
    assert!(seen.machines[0].reason.as_deref().is_some_and(|reason| reason.contains("reboot-required")));
    fixture.until_done(2).await;
}

/// Makes another machine depend on the fixture's store, which has a single voter.
async fn lease_another_machine(fixture: &RebootFixture) {
    let put = PutOptions { value: Some("{}".into()), ..PutOptions::default() };
    fixture.records().client().put("/muster/guards/other", &put).await.expect("a lease");
}

#[tokio::test]
async fn the_only_voter_reboots_unless_another_machine_would_stop_units() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    lease_another_machine(&fixture).await;
    fixture.start_rebootd(RebootdSettings { keep_quorum: true, ..settings() });
    fixture.request_reboot().await;
    let stays = fixture.until("stays", has_blocked_reboot).await;
    let reason = stays.machines[0].wait_reason.as_deref().expect("a reason");
    assert!(reason.contains("other would stop its OnPartition=stop units"), "{reason}");
    assert_eq!((stays.free_slots, fixture.machine.boots()), (1, 1));
    fixture.records().client().delete_if_present("/muster/guards/other", false).await.expect("the lease");
    fixture.until_done(2).await;
}

/// Waits until the reboot is blocked for the reason `wanted`, and asserts that the lock is free.
async fn wait_until_blocked_without_lock(fixture: &RebootFixture, wanted: &str) {
    let seen = fixture.until(wanted, |overview| {
        overview.machines.iter().any(|line| line.wait_reason.as_deref() == Some(wanted))
    });
    let seen = seen.await;
    assert_eq!((seen.machines[0].phase.as_str(), seen.free_slots), ("waiting-for-lock", 1), "{seen:?}");
}

#[tokio::test]
async fn inhibitor_blocks_reboot_without_holding_lock() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.machine.inhibitors.lock().expect("the inhibitors").push("apt is at work".into());
    *fixture.machine.late_inhibitor.lock().expect("the late inhibitor") = Some("backup is at work".into());
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    wait_until_blocked_without_lock(&fixture, "apt is at work").await;
    // The second inhibitor appears only when the shutdown is requested.
    fixture.machine.inhibitors.lock().expect("the inhibitors").clear();
    wait_until_blocked_without_lock(&fixture, "backup is at work").await;
    assert_eq!(fixture.machine.boots(), 1);
    fixture.machine.inhibitors.lock().expect("the inhibitors").clear();
    fixture.until_done(2).await;
}

#[tokio::test]
async fn only_the_permitted_job_of_an_expectation_blocks_a_reboot_and_only_up_to_the_limit() {
    const SINCE: &str = "2026-01-31T12:00:00Z";
    let job = |name: &str, user: &str| {
        let job = serde_json::json!({"name": name, "user": {"id": 7, "name": user}, "since": SINCE});
        serde_json::from_value(job).expect("a job")
    };
    for jobs_wait in [Duration::from_secs(3600), Duration::from_secs(1)] {
        let Some(mut fixture) = RebootFixture::start() else { return };
        for (name, is_service) in [("dump", false), ("server", true)] {
            let value = serde_json::json!({
                "every_seconds": 60, "grace_seconds": 1, "min": 1, "since": SINCE, "users": ["postgres"], "running": is_service,
            });
            let options = PutOptions { value: Some(value.to_string()), ..PutOptions::default() };
            fixture.client.put(&format!("/muster/expected/{name}"), &options).await.expect("an expectation");
        }
        *fixture.machine.watched_jobs.lock().expect("the jobs") = vec![
            job("other", "postgres"),
            job("server", "postgres"),
            job("dump", "ann"),
            job("dump@1", "postgres"),
        ];
        fixture.start_rebootd(RebootdSettings { jobs_wait, ..settings() });
        fixture.request_reboot().await;
        if jobs_wait.as_secs() > 1 {
            let reason = format!(
                "the job dump@1 of user postgres is running since {SINCE}; waiting up to 1h (jobs_wait)"
            );
            wait_until_blocked_without_lock(&fixture, &reason).await;
            fixture.machine.watched_jobs.lock().expect("the jobs").pop();
        }
        fixture.until_done(2).await;
    }
}

#[tokio::test]
async fn unsupported_method_blocks_reboot_without_holding_lock() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.start_rebootd(RebootdSettings { method: Some(RebootMethod::SoftReboot), ..settings() });
    fixture.request_reboot().await;
    wait_until_blocked_without_lock(&fixture, "this machine's systemd does not support soft-reboot").await;
    assert_eq!(fixture.machine.boots(), 1);
}

#[tokio::test]
async fn drain_waits_until_old_assignment_is_removed() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let put = async |key: &str, value: &str| {
        let put = PutOptions { value: Some(value.into()), ..PutOptions::default() };
        fixture.client.put(key, &put).await.expect("a record");
    };
    let assignment_key = "/muster/assignments/m1/web.service";
    put(assignment_key, r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#).await;
    put("/muster/schedule/web.service", r#"{"machine":"m2","generation":8,"reason":"","since":""}"#).await;
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    let waits = |overview: &RebootGroupStatus| {
        let line = overview.machines.first();
        line.and_then(|line| line.wait_reason.as_deref()) == Some("waiting for units to move: web.service")
    };
    fixture.until("waiting for its unit", waits).await;
    // A request during the drain does not cause a second reboot.
    fixture.request_reboot().await;
    fixture.client.delete(assignment_key, &DeleteOptions::default()).await.expect("the record");
    fixture.until_done(2).await;
}

#[tokio::test]
async fn group_change_cleans_up_old_group() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let old: RebootGroup = "web servers/a".parse().expect("a group");
    let (lock, records) = (
        RebootLock::new(fixture.client.clone(), &old),
        RebootRecords::new(fixture.client.clone(), old.clone()),
    );
    fixture.machine.set_system_state("starting");
    fixture.start_rebootd(RebootdSettings { group: old, ..settings() });
    let look = async || while records.list_rebootd_infos().await.expect("the members").is_empty() {};
    tokio::time::timeout(WAIT_TIMEOUT, look()).await.expect("rebootd registers");
    fixture.tasks.shutdown().await;
    lock.acquire(&fixture.machine.id).await.expect("a free lock");
    records
        .put_reboot_record(&fixture.machine.id, &reboot_in_phase(RebootPhase::Draining))
        .await
        .expect("a record");
    let request = RebootRequest { reason: "kernel".into(), ..RebootRequest::default() };
    records.put_request(&fixture.machine.id, &request).await.expect("a request");
    fixture.start_rebootd(settings());
    let comes_along = |overview: &RebootGroupStatus| {
        overview.machines.iter().any(|line| line.reason.as_deref() == Some("kernel"))
    };
    fixture.until("the request in the new group", comes_along).await;
    fixture.machine.set_system_state("running");
    fixture.until_done(2).await;
    assert_eq!(lock.read().await.expect("the lock").semaphore.free_slots(), 1);
    assert!(records.list_rebootd_infos().await.expect("the members").is_empty());
    assert!(records.list_reboot_records().await.expect("the records").is_empty());
}

#[tokio::test]
async fn reboot_finishes_in_its_original_group() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let old: RebootGroup = "blue".parse().expect("a group");
    let (lock, records) = (
        RebootLock::new(fixture.client.clone(), &old),
        RebootRecords::new(fixture.client.clone(), old.clone()),
    );
    lock.acquire(&fixture.machine.id).await.expect("a free lock");
    records
        .put_reboot_record(&fixture.machine.id, &reboot_in_phase(RebootPhase::Checking))
        .await
        .expect("a record");
    let coordinator = |settings| {
        RebootCoordinator::new(
            fixture.client.clone(),
            Boot(fixture.machine.clone()),
            fixture.machine.id.clone(),
            settings,
        )
    };
    let output = coordinator(settings()).run().await.map(drop).expect_err("a reboot is unfinished");
    assert!(matches!(output, RebootError::Unfinished(ref group) if *group == old), "{output}");
    let in_old = coordinator(RebootdSettings { group: old, ..settings() });
    tokio::time::timeout(WAIT_TIMEOUT, in_old.finish())
        .await
        .expect("completion")
        .expect("the reboot finishes");
    assert_eq!(lock.read().await.expect("the lock").semaphore.free_slots(), 1);
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    fixture.until_done(2).await;
}

#[tokio::test]
async fn manual_lock_taken_while_waiting_is_kept() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let pause =
        RebootPause { since: RecordTime::new(Timestamp::now()), reason: "holidays".into(), until: None };
    fixture.records().put_pause(None, &pause).await.expect("a pause");
    fixture.start_rebootd(settings());
    for boots in [1, 2] {
        fixture.request_reboot().await;
        fixture.until("waiting", has_blocked_reboot).await;
        fixture.lock().acquire(&fixture.machine.id).await.expect("a free lock");
        if boots == 1 {
            fixture.records().remove_request(&fixture.machine.id, None).await.expect("no request");
        } else {
            fixture.records().remove_pause(None).await.expect("no pause");
        }
        let is_over =
            |overview: &RebootGroupStatus| overview.machines.iter().all(|line| line.phase == "locked");
        fixture.until("over", |overview| is_over(overview) && fixture.machine.boots() == boots).await;
        assert!(fixture.lock().read().await.expect("the lock").semaphore.is_held_by(&fixture.machine.id));
        fixture.lock().release(&fixture.machine.id).await.expect("a lock");
    }
}

#[tokio::test]
async fn degraded_machine_may_stay_degraded_after_external_reboot() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    for position_of in [&fixture.machine.system, &fixture.machine.state_after_boot] {
        *position_of.lock().expect("the state") = "degraded";
    }
    let pause =
        RebootPause { since: RecordTime::new(Timestamp::now()), reason: "holidays".into(), until: None };
    fixture.records().put_pause(None, &pause).await.expect("a pause");
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    fixture.until("waiting", has_blocked_reboot).await;
    // Reboot the machine without the coordinator.
    fixture.machine.shutdown.notify_one();
    fixture.until_done(2).await;
}

#[tokio::test]
async fn inhibited_reboot_can_be_cancelled() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    *fixture.machine.late_inhibitor.lock().expect("the late inhibitor") = Some("backup is at work".into());
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    wait_until_blocked_without_lock(&fixture, "backup is at work").await;
    fixture.records().remove_request(&fixture.machine.id, None).await.expect("the request");
    fixture.until_done(1).await;
}

/// Whether the only machine ignores its trigger for the given reason.
fn is_trigger_ignored(overview: &RebootGroupStatus, reason: &str) -> bool {
    let line = overview.machines.first().filter(|line| line.phase == "answered");
    line.and_then(|line| line.wait_reason.as_deref()).is_some_and(|reported| reported.contains(reason))
}

const NOT_CLEARED_REASON: &str =
    "req exists (please); ignored because the last reboot did not clear this trigger";
const TOO_SOON_REASON: &str = "less than an hour ago";

fn trigger_fingerprint() -> TriggerFingerprint {
    TriggerFingerprint { content_hash: "x".into(), mtime_nanos: 1 }
}

/// Returns settings that trigger a reboot when `sentinel` exists.
fn sentinel_settings(sentinel: &std::path::Path) -> RebootdSettings {
    RebootdSettings { strategy: RebootStrategy::Lock, sentinel_files: vec![sentinel.into()], ..settings() }
}

#[tokio::test]
async fn persistent_sentinel_triggers_once_but_requests_still_work() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let disk = tempfile::tempdir().expect("create a directory");
    let sentinel = disk.path().join("req");
    std::fs::write(&sentinel, "please").expect("the file");
    fixture.start_rebootd(sentinel_settings(&sentinel));
    let seen = fixture.until("answered", |overview| is_trigger_ignored(overview, NOT_CLEARED_REASON)).await;
    assert_eq!((fixture.machine.boots(), seen.free_slots), (2, 1));

    fixture.request_reboot().await;
    fixture
        .until("rebooted by hand", |overview| {
            fixture.machine.boots() == 3 && is_trigger_ignored(overview, NOT_CLEARED_REASON)
        })
        .await;
    // A changed file is a new trigger, but comes too soon after the last reboot.
    std::fs::write(&sentinel, "please, once more").expect("the file");
    fixture.until("early", |overview| is_trigger_ignored(overview, TOO_SOON_REASON)).await;
    std::fs::remove_file(&sentinel).expect("the file");
    fixture.until("silent", |overview| overview.machines.is_empty()).await;
    assert_eq!(fixture.machine.boots(), 3);
}

#[tokio::test]
async fn sentinel_created_after_boot_is_new_trigger() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let run = tempfile::tempdir().expect("create a directory");
    let sentinel = run.path().join("req");
    std::fs::write(&sentinel, "please").expect("the file");
    *fixture.machine.run_file.lock().expect("the file") = Some(sentinel.clone());
    *fixture.machine.state_after_boot.lock().expect("the state") = "degraded";
    fixture.start_rebootd(sentinel_settings(&sentinel));
    fixture
        .until("checking", |o| o.machines.iter().any(|l| l.phase == "checking" && l.wait_reason.is_some()))
        .await;
    assert!(!sentinel.exists(), "the reboot must remove the first sentinel");
    std::fs::write(&sentinel, "please").expect("the file");
    fixture.machine.set_system_state("running");
    fixture.until("early", |overview| is_trigger_ignored(overview, TOO_SOON_REASON)).await;
}

#[tokio::test]
async fn schedule_triggers_once_and_ignores_past_occurrences() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    // rebootd ignores an occurrence that passes before it has started, which can take seconds on a busy machine.
    let soon = Timestamp::now() + Duration::from_secs(8);
    let text = soon.strftime("%Y-%m-%d %H:%M:%S UTC").to_string();
    let scheduled = |text: &str| RebootdSettings {
        strategy: RebootStrategy::Lock,
        schedule: Some(text.parse().expect("an expression")),
        ..settings()
    };
    fixture.start_rebootd(scheduled(&text));
    fixture.until("rebooted", |overview| overview.machines.is_empty() && fixture.machine.boots() == 2).await;
    let members = fixture.records().list_rebootd_infos().await.expect("the members");
    assert!(members[&fixture.machine.id].0.schedule.is_some());

    // A new daily schedule does not trigger for past occurrences, even after a long uptime.
    fixture.tasks.abort_all();
    *fixture.machine.userspace_start_time.lock().expect("the time") = Timestamp::UNIX_EPOCH;
    let (an_hour_ago, day) = (Timestamp::now() - Duration::from_secs(3600), Duration::from_secs(86_400));
    fixture.start_rebootd(scheduled(&an_hour_ago.strftime("*-*-* %H:%M:%S UTC").to_string()));
    let assignment_key = async || {
        let members = fixture.records().list_rebootd_infos().await.expect("the members");
        members[&fixture.machine.id]
            .0
            .schedule
            .as_ref()
            .and_then(|schedule| schedule.next(Timestamp::UNIX_EPOCH))
    };
    while !assignment_key().await.is_some_and(|next| next > Timestamp::now() && next < Timestamp::now() + day)
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    fixture.request_reboot().await;
    fixture.until_done(3).await;
}

#[tokio::test]
async fn auto_method_skips_reboot_without_outdated_processes() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let run = tempfile::tempdir().expect("create a directory");
    let sentinel = run.path().join("req");
    std::fs::write(&sentinel, "").expect("the file");
    std::fs::write(run.path().join("req.pkgs"), "libc6").expect("the file");
    let auto = RebootdSettings { method: None, ..sentinel_settings(&sentinel) };
    fixture
        .machine
        .other_reboot_managers
        .lock()
        .expect("the other reboot managers")
        .push("locksmithd.service".into());
    fixture.start_rebootd(auto.clone());
    fixture
        .until("the other reboot manager to be reported", |overview| {
            !overview.other_reboot_managers.is_empty()
        })
        .await;
    let has_checked = || {
        fixture
            .machine
            .commands_run
            .lock()
            .expect("the command log")
            .iter()
            .any(|one| one.starts_with("outdated"))
    };
    while !has_checked() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    fixture.request_reboot().await;
    fixture.until_done(2).await;
    // Simulate a process that still uses the replaced libraries.
    fixture.tasks.abort_all();
    fixture.machine.statuses.lock().expect("the statuses").insert("outdated", 1);
    fixture.start_rebootd(auto);
    fixture.until("rebooted", |_| fixture.machine.boots() == 3).await;
}

/// Waits until the fixture's machine is blocked in `phase` for the given reason. Returns the group status.
async fn wait_until_blocked(fixture: &RebootFixture, phase: &str, reason: &str) -> RebootGroupStatus {
    let reported = |overview: &RebootGroupStatus| {
        let line = overview.machines.iter().find(|line| line.machine == fixture.machine.id);
        line.is_some_and(|line| {
            line.phase == phase
                && line.wait_reason.as_deref().is_some_and(|reported| reported.contains(reason))
        })
    };
    fixture.until(reason, reported).await
}

#[tokio::test]
async fn strategy_off_reboots_only_on_request() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let run = tempfile::tempdir().expect("create a directory");
    let sentinel = run.path().join("reboot-required");
    std::fs::write(&sentinel, "").expect("the file");
    fixture.start_rebootd(RebootdSettings { strategy: RebootStrategy::Off, ..sentinel_settings(&sentinel) });
    // A manual request is still carried out.
    fixture.request_reboot().await;
    fixture.until_done(2).await;
    assert_eq!(fixture.machine.boots(), 2);
}

#[tokio::test]
async fn reboot_waits_for_window_unless_requested_now() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let start = "2199-12-31".parse().expect("a calendar expression");
    let windows = vec![TimeWindow { start, length: Duration::from_secs(60) }];
    fixture.start_rebootd(RebootdSettings { windows, ..settings() });
    fixture.request_reboot().await;
    let seen = wait_until_blocked(&fixture, "waiting-for-window", "opens at 2199-12-31T00:00:00Z").await;
    assert_eq!((seen.free_slots, fixture.machine.boots()), (1, 1));
    let request =
        RebootRequest { reason: "at once".into(), ignore_windows: true, ..RebootRequest::default() };
    fixture.records().put_request(&fixture.machine.id, &request).await.expect("a request");
    fixture.until_done(2).await;
}

#[tokio::test]
async fn pause_blocks_reboot_without_holding_lock() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.start_rebootd(settings());
    fixture.until("idle", |overview| overview.machines.is_empty()).await;
    let (code, output) = run_reboot_cli(&fixture, &["pause", "--reason", "holidays"]);
    assert_eq!(code, Some(0), "{output}");
    fixture.request_reboot().await;
    let seen = wait_until_blocked(&fixture, "waiting-for-window", "paused: holidays").await;
    assert_eq!((seen.free_slots, seen.pause_reason.as_deref()), (1, Some("holidays")));
    let (code, output) = run_reboot_cli(&fixture, &["resume"]);
    assert_eq!(code, Some(0), "{output}");
    fixture.until_done(2).await;
    let (code, output) = run_reboot_cli(&fixture, &["resume"]);
    assert!(code == Some(1) && output.contains("not paused"), "{output}");
}

#[tokio::test]
async fn hooks_and_commands_run_in_order_and_gate_release() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let hooks = tempfile::tempdir().expect("create a directory");
    for directory in ["pre-reboot.d", "post-reboot.d"] {
        let program = hooks.path().join(directory).join("10-say");
        std::fs::create_dir(hooks.path().join(directory)).expect("create a directory");
        std::fs::write(&program, "").expect("a program");
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("a mode");
    }
    fixture.machine.statuses.lock().expect("the statuses").insert("health", 3);
    let args = |text: &str| Some(vec![text.to_string()]);
    fixture.start_rebootd(RebootdSettings {
        hooks_dir: hooks.path().into(),
        block_command: args("/bin/may-go"),
        health_command: args("/bin/is-well"),
        notify_command: args("/bin/tell"),
        health_timeout: Duration::ZERO,
        ..settings()
    });
    fixture.request_reboot().await;
    let seen = wait_until_blocked(&fixture, "checking", "/bin/is-well exited with status 3").await;
    assert_eq!((seen.free_slots, fixture.machine.boots()), (0, 2));
    fixture.until("stuck", |overview| overview.machines[0].stuck).await;
    fixture.machine.statuses.lock().expect("the statuses").clear();
    fixture.until_done(2).await;
    let ran = fixture.machine.commands_run.lock().expect("the command log").clone();
    let position_of =
        |what: &str| ran.iter().position(|line| line.contains(what)).unwrap_or_else(|| panic!("{ran:?}"));
    assert!(position_of("may-go") < position_of("pre-reboot.d/10-say"), "{ran:?}");
    assert!(position_of("pre-reboot.d/10-say") < position_of("post-reboot.d/10-say"), "{ran:?}");
    assert!(position_of("post-reboot.d/10-say") < position_of("is-well"), "{ran:?}");
    assert_eq!(ran.iter().filter(|line| line.contains("/bin/tell")).count(), 1, "{ran:?}");
}

#[tokio::test]
async fn stuck_machine_stops_rollout() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.lock().set_max(5).await.expect("raise the maximum");
    fixture.lock().acquire(&id("sick")).await.expect("a slot");
    let sick = RebootRecord {
        health_timed_out: true,
        blocked_by: Some("it is sick".into()),
        ..reboot_in_phase(RebootPhase::Checking)
    };
    fixture.records().put_reboot_record(&id("sick"), &sick).await.expect("a record");
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    wait_until_blocked(&fixture, "waiting-for-lock", "the rollout has stopped at sick: it is sick").await;
    assert_eq!(fixture.machine.boots(), 1);
    // If the machine never returns, `unlock` also removes its pending reboot.
    let (code, output) = run_reboot_cli(&fixture, &["unlock", "sick"]);
    assert!(code == Some(0) && output.contains("is unreachable; removed its pending reboot"), "{output}");
    fixture.until_done(2).await;
}

#[tokio::test]
async fn lost_after_frees_slot_of_lost_machine() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.lock().acquire(&id("gone")).await.expect("a slot");
    fixture.start_rebootd(RebootdSettings { lost_after: Some(Duration::from_millis(300)), ..settings() });
    fixture.request_reboot().await;
    fixture.until("done", |overview| fixture.machine.boots() == 2 && overview.free_slots == 1).await;
}

/// Registers a presence for `machine` with a different boot id.
async fn register_other_boot(client: &Client, machine: &str, ttl: u64) {
    let dir = format!("/muster/machines/{machine}");
    let make = PutOptions { dir: true, ttl: Some(ttl), ..PutOptions::default() };
    client.put(&dir, &make).await.expect("a directory");
    let info = format!(r#"{{"id":"{machine}","hostname":"first","boot_id":"another"}}"#);
    let put = PutOptions { value: Some(info), ..PutOptions::default() };
    client.put(&format!("{dir}/info"), &put).await.expect("a description");
}

#[tokio::test]
async fn duplicate_coordinator_leaves_state_and_lock_untouched() {
    let Some(fixture) = RebootFixture::start() else { return };
    register_other_boot(&fixture.client, "m1", 2).await;
    let alive = tokio::spawn({
        let client = fixture.client.clone();
        async move {
            let refresh = PutOptions {
                dir: true,
                refresh: true,
                ttl: Some(2),
                prev_exist: Some(true),
                ..PutOptions::default()
            };
            loop {
                client.put("/muster/machines/m1", &refresh).await.expect("the key exists");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    });
    // The original machine is in its post-reboot checks.
    let (lock, records, machine) = (fixture.lock(), fixture.records(), fixture.machine.clone());
    lock.acquire(&machine.id).await.expect("a free lock");
    let holder: RebootRecord = serde_json::from_str(
        r#"{"since":"2026-01-31T12:00:00Z","boot_id":"another","reason":"kernel","phase":"checking"}"#,
    )
    .expect("a record");
    let written = records.put_reboot_record(&machine.id, &holder).await.expect("the record");
    fixture.request_reboot().await;

    let second =
        RebootCoordinator::new(fixture.client.clone(), Boot(machine.clone()), machine.id.clone(), settings());
    let ended = tokio::time::timeout(WAIT_TIMEOUT, second.run()).await.expect("completion");
    std::assert_matches!(ended, Err(RebootError::Duplicate(_)));
    assert_eq!(records.read_reboot_record(&machine.id).await.expect("the record"), Some((holder, written)));
    assert!(lock.read().await.expect("the lock").semaphore.is_held_by(&machine.id));
    assert!(records.read_request(&machine.id).await.expect("the request").0.is_some());
    let note =
        fixture.client.get("/muster/refused/m1/boot-1", &GetOptions::linearizable()).await.expect("a note");
    let note: RefusedMachineRecord =
        serde_json::from_str(&note.node.value.unwrap_or_default()).expect("a refusal");
    assert_eq!(note.hostname, "host-m1");
    alive.abort();
}

#[tokio::test]
async fn reboot_within_presence_ttl_is_not_a_duplicate() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    register_other_boot(&fixture.client, "m1", 2).await;
    fixture.request_reboot().await;
    fixture.start_rebootd(settings());
    fixture.until_done(2).await;
}

/// Runs `muster reboot` and returns its exit status and combined output.
fn run_reboot_cli(fixture: &RebootFixture, args: &[&str]) -> (Option<i32>, String) {
    run(command(fixture, args))
}

fn command(fixture: &RebootFixture, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &fixture.etcd.url(), "reboot"]).args(args).env("MUSTER_CONFIG", "/dev/null");
    command
}

fn run(mut command: Command) -> (Option<i32>, String) {
    let output = command.output().expect("the program can be run");
    let combined = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&combined).into_owned())
}

/// A budget name must not be able to address keys outside the budget directory.
#[tokio::test]
async fn invalid_budget_name_or_pattern_is_rejected() {
    let Some(fixture) = RebootFixture::start() else { return };
    let precious = PutOptions { value: Some("v".into()), ..PutOptions::default() };
    fixture.client.put("/precious", &precious).await.expect("a key");
    let budget = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command
            .args(["--endpoints", &fixture.etcd.url(), "budget"])
            .args(args)
            .env("MUSTER_CONFIG", "/dev/null");
        run(command)
    };
    for name in ["../../precious", "../../../precious", "", ".", "a/b"] {
        let (code, output) = budget(&["rm", name]);
        assert!(code == Some(1) && output.contains(&format!("budget \"{name}\" not found")), "{output}");
        let (code, output) = budget(&["set", name, "--units", "db@*", "--max-unavailable", "1"]);
        assert!(code == Some(64) && output.contains("invalid budget name"), "{output}");
    }
    for units in ["", "a/b", "db@["] {
        let (code, output) = budget(&["set", "db", "--units", units, "--max-unavailable", "1"]);
        assert!(code == Some(64) && output.contains("invalid unit pattern"), "{output}");
    }
    fixture.client.get("/precious", &GetOptions::linearizable()).await.expect("the key exists");
    // Updating a budget keeps its absent machines.
    let known = r#"{"machines":{"role":"db"},"max_unavailable":1,"known":["m1","m9"]}"#;
    let known = PutOptions { value: Some(known.into()), ..PutOptions::default() };
    fixture.client.put("/muster/budgets/machines", &known).await.expect("a budget");
    for args in [&["--machines", "role=db"][..], &[]] {
        let (code, output) = budget(&[&["set", "machines", "--max-unavailable", "1"], args].concat());
        assert_eq!((code, output.as_str()), (Some(0), "machines: at most 1 of 2 may be unavailable\n"));
    }
    let (code, output) = budget(&["set", "db", "--units", "db@{1..2}", "--max-unavailable", "1"]);
    assert_eq!(code, Some(0), "{output}");
    let (_, listed) = budget(&["ls"]);
    assert!(listed.contains("db@1.service,db@2.service"), "{listed}");
}

#[tokio::test]
async fn request_wait_reports_done_or_cancelled() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.request_reboot().await;
    let request_and_wait = |reason: &'static str| {
        let args = ["request", "--machine", "m1", "--reason", reason, "--wait"];
        let command = command(&fixture, &args);
        tokio::task::spawn_blocking(move || run(command))
    };
    let is_requested = |reason: &'static str| {
        move |overview: &RebootGroupStatus| {
            overview.machines.iter().any(|line| line.reason.as_deref() == Some(reason))
        }
    };
    let waiting = request_and_wait("first");
    let requested = fixture.until("asked", is_requested("first")).await;
    let why = requested.machines[0].wait_reason.as_deref().unwrap_or_default();
    assert!(why.contains("rebootd has not picked up the request"), "{why}");
    fixture.records().remove_request(&fixture.machine.id, None).await.expect("the request");
    let (code, output) = waiting.await.expect("completion");
    assert!(
        code == Some(1) && output.contains("m1 cancelled\n") && output.contains("request was cancelled: m1"),
        "{output}"
    );

    fixture.request_reboot().await;
    let waiting = request_and_wait("second");
    fixture.until("asked", is_requested("second")).await;
    fixture.start_rebootd(settings());
    let (code, output) = waiting.await.expect("completion");
    assert!(code == Some(0) && output.contains("m1 done\n"), "{output}");
    assert_eq!(fixture.machine.boots(), 2);
}

#[tokio::test]
async fn unlock_warns_if_machine_is_already_shutting_down() {
    let Some(fixture) = RebootFixture::start() else { return };
    register_other_boot(&fixture.client, "m1", 60).await;
    for (phase, late) in [(RebootPhase::Leaving, true), (RebootPhase::Draining, false)] {
        fixture.lock().acquire(&fixture.machine.id).await.expect("a free lock");
        fixture
            .records()
            .put_reboot_record(&fixture.machine.id, &reboot_in_phase(phase))
            .await
            .expect("a record");
        let (code, output) = run_reboot_cli(&fixture, &["unlock", "m1"]);
        assert_eq!(
            (code, output.contains("it will reboot without the lock")),
            (Some(0), late),
            "{phase}: {output}"
        );
    }
}

#[tokio::test]
async fn unknown_group_or_machine_fails_without_changes() {
    let Some(fixture) = RebootFixture::start() else { return };
    register_other_boot(&fixture.client, "m1", 60).await;
    let (code, output) = run_reboot_cli(&fixture, &["request", "--all", "--group", "typo"]);
    assert!(code == Some(1) && output.contains("reboot group \"typo\" does not exist"), "{output}");
    let this = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    if this.trim().is_empty() {
        // A container may have no machine ID.
        let (code, output) = run_reboot_cli(&fixture, &["request"]);
        assert!(code == Some(1) && output.contains("cannot determine this machine's ID"), "{output}");
        return;
    }
    let unknown = format!(
        "this machine ({}) is not registered; name another with -m, or check that muster-agent is running",
        this.trim()
    );
    for verb in ["request", "lock", "unlock", "cancel"] {
        let (code, output) = run_reboot_cli(&fixture, &[verb]);
        assert!(code == Some(1) && output.contains(&unknown), "{verb}: {output}");
    }
    fixture.until("untouched", |overview| overview.machines.is_empty() && overview.free_slots == 1).await;

    // On a clone, these commands would affect the original machine.
    register_other_boot(&fixture.client, this.trim(), 60).await;
    for verb in ["request", "lock", "unlock", "cancel"] {
        let (code, output) = run_reboot_cli(&fixture, &[verb]);
        assert!(
            code == Some(1) && output.contains("is in use by first (boot id another)"),
            "{verb}: {output}"
        );
    }
    fixture.until("untouched", |overview| overview.machines.is_empty() && overview.free_slots == 1).await;
    let delete = DeleteOptions { recursive: true, ..DeleteOptions::default() };
    fixture.client.delete(&format!("/muster/machines/{}", this.trim()), &delete).await.expect("a presence");

    // An absent machine can be unlocked if it holds a slot.
    fixture.lock().acquire(&id(this.trim())).await.expect("a free lock");
    let (code, output) = run_reboot_cli(&fixture, &["unlock"]);
    assert!(code == Some(0) && output.contains("no longer holds the lock, 1 of 1 free"), "{output}");
    let (code, output) = run_reboot_cli(&fixture, &["request", "--all", "--reason", "kernel"]);
    assert!(code == Some(0) && output.starts_with("requested a reboot of first/m1: kernel\n"), "{output}");
    let (code, output) = run_reboot_cli(&fixture, &["cancel", "--machine", "first"]);
    assert_eq!((code, output.as_str()), (Some(0), "cancelled the reboot request for first/m1\n"));

    // A machine in another group would never see the request.
    let member = PutOptions { value: Some("{}".into()), ..PutOptions::default() };
    fixture.client.put("/muster/reboot/blue/members/m1", &member).await.expect("a member");
    for args in [&["request", "--machine", "m1"][..], &["pause", "--reason", "x", "--machine", "m1"]] {
        let (code, output) = run_reboot_cli(&fixture, args);
        assert!(code == Some(1) && output.contains("belongs to group blue, not default"), "{output}");
    }
    let (code, output) = run_reboot_cli(&fixture, &["request", "--all"]);
    assert!(code == Some(1) && output.contains("no machine of group default is present"), "{output}");
}

/// Starts three members, of which coordinators treat only the first as local. The others advertise the IPv4-mapped form
/// of 127.0.0.1, which does not count as loopback.
fn cluster_with_one_local_member() -> Cluster {
    let mut cluster = Cluster::prepare(3, &[]);
    for node in &mut cluster.nodes[1..] {
        let url = node.url();
        let mapped = url.replace("127.0.0.1", "[::ffff:127.0.0.1]");
        node.remove_arguments(&["--listen-client-urls", "--advertise-client-urls", &url]);
        node.add_arguments(&["--listen-client-urls", &url, "--advertise-client-urls", &mapped]);
    }
    cluster.nodes.iter_mut().for_each(Node::launch);
    common::wait_for("healthy members", WAIT_TIMEOUT, || cluster.nodes.iter().all(Node::is_healthy));
    cluster
}

#[tokio::test]
async fn record_rewrite_during_slow_shutdown_keeps_priority() {
    let cluster = cluster_with_one_local_member();
    let client = client_for_url(&cluster.nodes[0].url());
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
        request_reboot(&client, &machine.id).await;
        lock.acquire(&machine.id).await.expect("a slot");
        records
            .put_reboot_record(
                &machine.id,
                &RebootRecord { store_member_id: member, ..reboot_in_phase(RebootPhase::Leaving) },
            )
            .await
            .expect("a record");
    }
    let mut tasks = JoinSet::new();
    let keeps_quorum = RebootdSettings { keep_quorum: true, ..settings() };
    tasks.spawn(run_machine(next.clone(), Arc::default(), client.clone(), keeps_quorum));
    until(&client, "blocked by the first machine", |overview| {
        overview
            .machines
            .iter()
            .any(|line| line.wait_reason.as_ref().is_some_and(|reason| reason.contains("(n1 unreachable)")))
    })
    .await;

    // The coordinator rewrites the record and requests the shutdown. Its member keeps answering.
    slow.set_system_state("stopping");
    let coordinator = RebootCoordinator::new(client.clone(), Boot(slow.clone()), slow.id.clone(), settings());
    tokio::select! {
        ended = coordinator.run() => panic!("{ended:?}"),
        requested = tokio::time::timeout(WAIT_TIMEOUT, slow.shutdown.notified()) => requested.expect("a shutdown"),
    }
    let polls = next.state_queries.load(Ordering::SeqCst);
    common::machines::until("more polls", async || {
        next.boots() > 1 || next.state_queries.load(Ordering::SeqCst) > polls + 5
    })
    .await;
    assert_eq!(next.boots(), 1, "two of three members were down");

    records.remove_reboot_record(&slow.id).await.expect("the record");
    lock.release(&slow.id).await.expect("the slot");
    until(&client, "rebooted in its turn", |_| next.boots() == 2).await;
}

#[tokio::test]
async fn an_unreadable_hook_directory_blocks_the_reboot() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let hooks = tempfile::tempdir().expect("create a directory");
    // A symlink loop makes the directory unreadable even for root.
    std::os::unix::fs::symlink("pre-reboot.d", hooks.path().join("pre-reboot.d")).expect("a link");
    fixture.start_rebootd(RebootdSettings { hooks_dir: hooks.path().into(), ..settings() });
    fixture.request_reboot().await;
    fixture.until("decided", |overview| has_blocked_reboot(overview) || fixture.machine.boots() > 1).await;
    assert_eq!(fixture.machine.boots(), 1, "it rebooted without its hooks");
    wait_until_blocked(&fixture, "waiting-for-lock", "pre-reboot.d").await;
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

fn hook_runs(fixture: &RebootFixture, directory: &str) -> usize {
    fixture
        .machine
        .commands_run
        .lock()
        .expect("the commands")
        .iter()
        .filter(|line| line.contains(directory))
        .count()
}

#[tokio::test]
async fn an_aborted_reboot_runs_the_post_hooks_once() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let (hooks, records, m1) = (hook_pair(), fixture.records(), id("m1"));
    let pause = RebootPause { since: RecordTime::new(Timestamp::now()), reason: "test".into(), until: None };
    records.put_pause(None, &pause).await.expect("a pause");
    for (cause, requested, locked) in
        [("cancel", false, true), ("pause", true, true), ("unlock", true, false)]
    {
        fixture.machine = Machine::new("m1");
        if requested {
            fixture.request_reboot().await;
        }
        if locked {
            fixture.lock().acquire(&m1).await.expect("a free lock");
        }
        records
            .put_reboot_record(
                &m1,
                &RebootRecord { pre_hooks_started: true, ..reboot_in_phase(RebootPhase::Leaving) },
            )
            .await
            .expect("a record");
        fixture.start_rebootd(RebootdSettings { hooks_dir: hooks.path().into(), ..settings() });
        fixture
            .until(cause, |seen| {
                seen.free_slots == 1 && (seen.machines.is_empty() || has_blocked_reboot(seen))
            })
            .await;
        assert_eq!((hook_runs(&fixture, "post-reboot.d"), fixture.machine.boots()), (1, 1), "{cause}");
        fixture.tasks.shutdown().await;
    }
}

#[tokio::test]
async fn a_failed_pre_hook_is_undone_and_a_failed_undo_stops_the_rollout() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let hooks = hook_pair();
    fixture.machine.statuses.lock().expect("the statuses").insert("hook", 1);
    fixture.start_rebootd(RebootdSettings { hooks_dir: hooks.path().into(), ..settings() });
    fixture.request_reboot().await;
    wait_until_blocked(&fixture, "waiting-for-lock", "post-reboot.d/hook exited with status 1").await;
    fixture.until("stopped", |seen| seen.machines[0].stuck && seen.free_slots == 0).await;
    fixture.tasks.shutdown().await;
    fixture.machine.statuses.lock().expect("the statuses").clear();
    fixture.machine.commands_run.lock().expect("the commands").clear();
    fixture.start_rebootd(RebootdSettings { hooks_dir: hooks.path().into(), ..settings() });
    fixture.until_done(2).await;
    assert_eq!((hook_runs(&fixture, "pre-reboot.d"), hook_runs(&fixture, "post-reboot.d")), (1, 2));
}

#[tokio::test]
async fn a_second_attempt_to_leave_records_the_userspace_start_again() {
    let Some(fixture) = RebootFixture::start() else { return };
    let (m1, records) = (id("m1"), fixture.records());
    fixture.request_reboot().await;
    records
        .put_reboot_record(
            &m1,
            &RebootRecord {
                method: Some(RebootMethod::Reboot),
                ..reboot_in_phase(RebootPhase::WaitingForLock)
            },
        )
        .await
        .expect("a record");
    let coordinator =
        RebootCoordinator::new(fixture.client.clone(), Boot(fixture.machine.clone()), m1.clone(), settings());
    tokio::select! {
        ended = coordinator.run() => panic!("{ended:?}"),
        requested = tokio::time::timeout(WAIT_TIMEOUT, fixture.machine.shutdown.notified()) => requested.expect("a shutdown"),
    }
    assert_eq!(
        records.read_reboot_record(&m1).await.expect("a read").expect("a record").0.userspace_started_at,
        Some(1)
    );
}

#[tokio::test]
async fn a_required_reboot_is_reported_when_the_strategy_is_off() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let run = tempfile::tempdir().expect("a directory");
    let sentinel = run.path().join("reboot-required");
    std::fs::write(sentinel.with_extension("pkgs"), "libc6\ndbus\nlibc6\n").expect("the list");
    std::fs::write(&sentinel, "").expect("the file");
    fixture.start_rebootd(RebootdSettings { strategy: RebootStrategy::Off, ..sentinel_settings(&sentinel) });
    let seen = fixture.until("required", |seen| !seen.required_reboots.is_empty()).await;
    let metrics = muster_reboot::metrics::render(&seen, &id("m1"), true, Timestamp::now()).expect("metrics");
    assert!(metrics.contains("muster_reboot_required{group=\"default\"} 1"), "{metrics}");
    let (_, status) = run_reboot_cli(&fixture, &["status"]);
    assert!(status.contains("m1 needs a reboot") && status.contains("exists (libc6 dbus)"), "{status}");
    std::fs::remove_file(&sentinel).expect("the file");
    fixture.until("no longer required", |seen| seen.required_reboots.is_empty()).await;
    assert_eq!(fixture.machine.boots(), 1);
}

#[tokio::test]
async fn timed_pause_expires_and_only_now_overrides_blackout() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let (_, error) = run_reboot_cli(&fixture, &["pause", "--reason", "test", "--for", "soon"]);
    assert!(error.contains("invalid end of the pause \"soon\""), "{error}");
    assert_eq!(run_reboot_cli(&fixture, &["pause", "--reason", "test", "--for", "1s"]).0, Some(0));
    fixture.start_rebootd(RebootdSettings {
        blackout_dates: vec!["*-*-*".parse().expect("dates")],
        ..settings()
    });
    fixture.request_reboot().await;
    wait_until_blocked(&fixture, "waiting-for-window", "today is a blackout date").await;
    let (_, plan) = run_reboot_cli(&fixture, &["plan"]);
    assert!(plan.contains("beyond --until"), "{plan}");
    assert_eq!(run_reboot_cli(&fixture, &["request", "--machine", "m1", "--now"]).0, Some(0));
    fixture.until_done(2).await;
}

#[tokio::test]
async fn status_plan_and_watch_name_an_external_lock_holder() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.lock().acquire(&id("zincati")).await.expect("a free lock");
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    fixture.until("waiting", has_blocked_reboot).await;
    let (_, status) = run_reboot_cli(&fixture, &["status"]);
    assert!(status.contains("FleetLock") && !status.contains("unreachable"), "{status}");
    let blocker = "m1 is blocked: the lock is held by zincati (a FleetLock or locksmith client)";
    let (_, plan) = run_reboot_cli(&fixture, &["plan"]);
    assert!(plan.contains(blocker), "{plan}");
    let logs = tempfile::tempdir().expect("a directory");
    let log = logs.path().join("output");
    let _watch = spawn_logged(command(&fixture, &["watch"]), &log);
    common::machines::until(blocker, async || {
        std::fs::read_to_string(&log).expect("the output").contains(blocker)
    })
    .await;
}

#[tokio::test]
async fn watch_that_starts_in_the_last_phase_reports_a_manual_reboot_as_done() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let logs = tempfile::tempdir().expect("a directory");
    let log = logs.path().join("output");
    let output = {
        let log = log.clone();
        move || std::fs::read_to_string(&log).unwrap_or_default()
    };
    // The coordinator cannot delete its record until the watch has seen it.
    let output_so_far = output.clone();
    let relay = Relay::start(&fixture.etcd.url(), move |line| {
        let deletes_record = line.starts_with("DELETE") && line.contains("/holders/");
        let is_too_early = deletes_record && !output_so_far().contains("m1 releasing");
        if is_too_early { RelayAction::Disconnect } else { RelayAction::Forward }
    });
    fixture.lock().acquire(&id("another")).await.expect("a free lock");
    let client = client_for_url(&relay.url);
    fixture.tasks.spawn(run_machine(fixture.machine.clone(), Arc::default(), client, settings()));
    fixture.request_reboot().await;
    fixture.until("waiting", has_blocked_reboot).await;
    // Reboot the machine without the coordinator.
    fixture.machine.shutdown.notify_one();
    fixture.until("releasing", |status| status.machines.iter().any(|it| it.phase == "releasing")).await;

    let mut watch = spawn_logged(command(&fixture, &["watch"]), &log);
    let ended = tokio::time::timeout(WAIT_TIMEOUT, watch.wait()).await;
    let status = ended.unwrap_or_else(|_| panic!("the watch does not end: {}", output())).expect("a status");
    assert!(status.success() && output().ends_with("m1 done\n"), "{}", output());
}

/// Starts a command with both output streams in `log`; it is killed when dropped.
fn spawn_logged(mut command: Command, log: &std::path::Path) -> tokio::process::Child {
    let file = std::fs::File::create(log).expect("a file");
    command.stdout(file.try_clone().expect("a handle")).stderr(file);
    tokio::process::Command::from(command).kill_on_drop(true).spawn().expect("muster")
}

/// The outage begins at the first request that contains `trigger` and ends when the command has reported it.
async fn wait_through_an_outage(args: &[&str], trigger: &'static str) {
    let Some(mut fixture) = RebootFixture::start() else { return };
    fixture.request_reboot().await;
    let logs = tempfile::tempdir().expect("a directory");
    let log = logs.path().join("output");
    let output = {
        let log = log.clone();
        move || std::fs::read_to_string(&log).expect("the output")
    };
    let (has_begun, output_so_far) = (std::sync::atomic::AtomicBool::new(false), output.clone());
    let relay = Relay::start(&fixture.etcd.url(), move |line| {
        has_begun.fetch_or(line.contains(trigger), Ordering::SeqCst);
        let is_down = has_begun.load(Ordering::SeqCst) && !output_so_far().contains("still waiting");
        if is_down && !line.starts_with("PUT") { RelayAction::Disconnect } else { RelayAction::Forward }
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &relay.url, "reboot"]).args(args).env("MUSTER_CONFIG", "/dev/null");
    let mut child = spawn_logged(command, &log);
    common::machines::until("the wait to resume", async || {
        assert_eq!(child.try_wait().expect("a status"), None, "{trigger}: {}", output());
        output().contains("still waiting") && output().contains("m1 requested")
    })
    .await;
    fixture.start_rebootd(settings());
    let status =
        tokio::time::timeout(WAIT_TIMEOUT, child.wait()).await.expect("completion").expect("a status");
    assert!(status.success() && output().ends_with("m1 done\n"), "{trigger}: {}", output());
}

#[tokio::test]
async fn watch_fails_if_the_store_is_unreachable_at_its_start() {
    let Some(fixture) = RebootFixture::start() else { return };
    let relay = Relay::start(&fixture.etcd.url(), |_| RelayAction::Disconnect);
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &relay.url, "reboot", "watch"]).env("MUSTER_CONFIG", "/dev/null");
    let output =
        tokio::time::timeout(WAIT_TIMEOUT, command.kill_on_drop(true).output()).await.expect("completion");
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
    let Some(mut fixture) = RebootFixture::start() else { return };
    let hooks = hook_pair();
    let sentinel = hooks.path().join("reboot-required");
    std::fs::write(&sentinel, "").expect("the sentinel");
    *fixture.machine.removed_by_post_hook.lock().expect("the file") = Some(sentinel.clone());
    let unlocked = RebootRecord { pre_hooks_started: true, ..reboot_in_phase(RebootPhase::Draining) };
    fixture.records().put_reboot_record(&id("m1"), &unlocked).await.expect("a record");
    fixture.start_rebootd(RebootdSettings { hooks_dir: hooks.path().into(), ..sentinel_settings(&sentinel) });
    fixture.until_done(2).await;
    assert_eq!(hook_runs(&fixture, "post-reboot.d"), 2);
}

#[tokio::test]
async fn a_failed_undo_stops_the_rollout_after_an_earlier_unlock() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let hooks = hook_pair();
    fixture.machine.statuses.lock().expect("the statuses").insert("hook", 1);
    let unlocked = RebootRecord { pre_hooks_started: true, ..reboot_in_phase(RebootPhase::Draining) };
    fixture.records().put_reboot_record(&id("m1"), &unlocked).await.expect("a record");
    fixture.start_rebootd(RebootdSettings { hooks_dir: hooks.path().into(), ..settings() });
    fixture.until("stopped", |seen| seen.machines.iter().any(|line| line.stuck)).await;
}

async fn put_value(fixture: &RebootFixture, key: &str, value: &str) {
    let options = PutOptions { value: Some(value.into()), ..PutOptions::default() };
    fixture.client.put(key, &options).await.expect("a write");
}

#[tokio::test]
async fn the_plan_calls_a_draining_machine_absent_only_if_it_had_an_agent() {
    let Some(fixture) = RebootFixture::start() else { return };
    let m1 = id("m1");
    put_value(&fixture, &muster_model::machine_info_key(&id("m2")), "{}").await;
    fixture.lock().acquire(&m1).await.expect("a free lock");
    fixture
        .records()
        .put_reboot_record(&m1, &reboot_in_phase(RebootPhase::Draining))
        .await
        .expect("a record");
    for has_agent in [false, true] {
        let info = serde_json::json!({ "hostname": "m1", "strategy": "lock", "has_agent": has_agent });
        put_value(&fixture, &RebootGroup::default().rebootd_info_key(&m1), &info.to_string()).await;
        let (_, plan) = run_reboot_cli(&fixture, &["plan"]);
        assert_eq!(
            (plan.contains("unreachable"), plan.contains("no agent")),
            (has_agent, !has_agent),
            "{plan}"
        );
    }
}

#[tokio::test]
async fn a_rebooted_machine_does_not_wait_for_a_refused_unit() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let assignment = r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#;
    put_value(&fixture, "/muster/assignments/m1/web.service", assignment).await;
    let key = muster_model::unit_state_key(&id("m1"), &"web.service".parse().expect("a name"));
    let state = r#"{"load":"not-found","active":"inactive","sub":"dead","generation":7,"refused":true}"#;
    put_value(&fixture, &key, state).await;
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    wait_until_blocked(&fixture, "checking", "web.service has not started yet").await;
    put_value(&fixture, "/muster/machines/m1/info", r#"{"id":"m1","hostname":"host-m1","boot_id":"boot-2"}"#)
        .await;
    fixture.until_done(2).await;
}

#[tokio::test]
async fn unit_states_from_before_the_reboot_do_not_make_the_machine_healthy() {
    let Some(mut fixture) = RebootFixture::start() else { return };
    let assignment = r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#;
    put_value(&fixture, "/muster/assignments/m1/web.service", assignment).await;
    let key = muster_model::unit_state_key(&id("m1"), &"web.service".parse().expect("a name"));
    put_value(&fixture, &key, r#"{"load":"loaded","active":"active","sub":"running","generation":7}"#).await;
    let stopped = r#"{"id":"m1","hostname":"host-m1","boot_id":"boot-1","agent_stopped":true}"#;
    put_value(&fixture, "/muster/machines/m1/info", stopped).await;
    fixture.start_rebootd(settings());
    fixture.request_reboot().await;
    wait_until_blocked(&fixture, "checking", "web.service has not started yet").await;

    let registered = r#"{"id":"m1","hostname":"host-m1","boot_id":"boot-2"}"#;
    put_value(&fixture, "/muster/machines/m1/info", registered).await;
    fixture.until_done(2).await;
}
