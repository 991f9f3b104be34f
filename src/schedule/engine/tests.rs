//! Counts the engine's plans and requests against a mock store.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Barrier, oneshot};
use tokio::time::{sleep, timeout};

use muster_client::KeyResponse;
use muster_config::ClientSettings;

use super::*;
use crate::assignments::AssignmentChange;
use crate::assignments::StopEvidence;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A store without keys or events. It closes the connection on a write.
struct EmptyStore {
    /// Requests other than watches.
    requests: AtomicUsize,
    /// Reads are answered only when this many are pending.
    batch: Barrier,
}

impl EmptyStore {
    async fn start(batch: usize) -> (Arc<Self>, Client) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let settings = ClientSettings {
            endpoints: vec![format!("http://{}", listener.local_addr().unwrap()).parse().unwrap()],
            request_timeout: TIMEOUT,
            credentials: None,
            on_behalf_of: None,
            proxy: None,
            api: Default::default(),
            tls: Default::default(),
        };
        let store = Arc::new(Self { requests: AtomicUsize::new(0), batch: Barrier::new(batch) });
        let server = store.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.clone().serve(stream));
            }
        });
        (store, Client::new(&settings).unwrap())
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) -> Option<()> {
        let mut lines = BufReader::new(stream).lines();
        loop {
            let request = lines.next_line().await.ok()??;
            while !lines.next_line().await.ok()??.is_empty() {}
            if request.contains("wait=true") {
                continue;
            }
            self.requests.fetch_add(1, Ordering::Relaxed);
            request.strip_prefix("GET")?;
            self.batch.wait().await;
            let body = r#"{"errorCode":100,"message":"Key not found","cause":"/","index":1}"#;
            let reply = format!("HTTP/1.1 404 Not Found\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            lines.get_mut().write_all(reply.as_bytes()).await.ok()?;
        }
    }
}

async fn test_scheduler(registry: &prometheus::Registry) -> Scheduler {
    Scheduler {
        client: EmptyStore::start(1).await.1,
        machine_id: "m1".parse().unwrap(),
        lease_ttl: TIMEOUT,
        // Automatic rebalancing rules out incremental rounds.
        rebalance_interval: Some(TIMEOUT),
        reachability: Arc::new(Mutex::new(StoreReachability::new(Duration::ZERO, Duration::ZERO))),
        epoch: Instant::now(),
        id_claim: MachineIdClaim::new(watch::channel(None).1),
        metrics: SchedulerMetrics::new(registry).unwrap(),
    }
}

/// Makes `scheduler` active and runs its first round.
async fn activate(scheduler: &Scheduler) -> ActiveScheduler<'_> {
    let lease = HeldLease { expires_at: Instant::now(), index: 1, term: 1, permit_term: 1 };
    let mut active = ActiveScheduler::new(scheduler, watch::channel(None).1, lease);
    timeout(TIMEOUT, active.cache.mirrors().clone().wait_until_loaded()).await.unwrap();
    active.schedule_once().await;
    active
}

fn plan_count(registry: &prometheus::Registry) -> u64 {
    let family = registry.gather().into_iter().find(|family| family.name() == "muster_engine_plan_seconds");
    family.unwrap().get_metric()[0].get_histogram().get_sample_count()
}

/// Sets `/muster/KEY` in the scheduler's mirrors. A null value deletes the key.
fn change_key(active: &ActiveScheduler<'_>, key: &str, value: &serde_json::Value, index: u64) {
    let node = json!({"key": format!("/muster/{key}"), "value": value.to_string(), "modifiedIndex": index, "createdIndex": index});
    let response = KeyResponse {
        action: if value.is_null() { "delete" } else { "set" }.into(),
        node: serde_json::from_value(node).unwrap(),
        prev_node: None,
        index,
        raft_index: 0,
        raft_term: 0,
    };
    active.cache.mirrors().apply_response(&response);
}

#[tokio::test]
async fn timers_adoptions_and_machines_cause_a_plan_but_no_rebuild() {
    let registry = prometheus::Registry::new();
    let scheduler = test_scheduler(&registry).await;
    let mut active = activate(&scheduler).await;
    // Only a rebuild removes this entry, which the store lacks.
    active.cache.cluster.unreadable_units.insert("marker.service".parse().unwrap());
    let before = plan_count(&registry);

    active.next_full_plan_at = Some(Instant::now());
    active.schedule_once().await;
    assert_eq!(plan_count(&registry) - before, 1);

    let key = model::records::adoption::record_key(&"m1".parse().unwrap(), &"db.service".parse().unwrap());
    change_key(&active, key.strip_prefix("/muster/").unwrap(), &json!({}), 2);
    active.schedule_once().await;
    assert_eq!((plan_count(&registry) - before, active.cache.cluster.adopted.len()), (2, 1));

    change_key(&active, "machines/m1/info", &json!({"id": "m1", "hostname": "m1", "boot_id": "a"}), 3);
    active.schedule_once().await;
    assert_eq!((plan_count(&registry) - before, active.cache.cluster.machines.len()), (3, 1));
    assert_eq!(active.cache.cluster.unreadable_units.len(), 1);

    (active.next_full_plan_at, active.next_rebuild_at) = (Some(Instant::now()), Instant::now());
    active.schedule_once().await;
    assert!(active.cache.cluster.unreadable_units.is_empty());
}

#[tokio::test]
async fn only_changes_that_affect_scheduling_cause_a_plan() {
    let registry = prometheus::Registry::new();
    let scheduler = test_scheduler(&registry).await;
    let mut active = activate(&scheduler).await;
    let info = |boot, leaving| json!({"id": "m1", "hostname": "m1", "boot_id": boot, "leaving": leaving});
    let reboot = |phase, note| json!({"since": "2026-01-31T12:00:00Z", "boot_id": "a", "reason": "", "drains": true, "phase": phase, "waits_for": note});
    let changes = [
        ("machines/m1/info", info("a", false), 1),
        ("machines/m1/beats/web", json!({}), 0),
        ("reboot/default/members/m1", json!({}), 0),
        ("reboot/default/requests/m1", json!({}), 0),
        ("reboot/default/holders/m1", reboot("waiting-for-lock", "m2"), 0),
        ("reboot/default/holders/m1", reboot("waiting-for-lock", "m3"), 0),
        ("reboot/default/holders/m1", reboot("draining", "a.service"), 1),
        ("reboot/default/holders/m1", reboot("draining", "b.service"), 0),
        // Conditions are checked again after a boot.
        ("machines/m1/info", info("b", false), 1),
        ("machines/m1/info", json!({"id": "m1", "hostname": "m1", "boot_id": "b", "version": "9"}), 0),
        ("reboot/default/holders/m1", reboot("back", ""), 1),
        ("reboot/default/holders/m1", json!(null), 1),
        ("reboot/default/holders/m1", json!("invalid"), 1),
        ("machines/m1/info", info("b", true), 1),
        ("settings/m1", json!({"cordon": true}), 1),
        ("guards/m1", json!({}), 1),
        ("machines/m1/info", json!(null), 1),
    ];
    for ((key, value, expected), index) in changes.into_iter().zip(2..) {
        change_key(&active, key, &value, index);
        let before = plan_count(&registry);
        active.schedule_once().await;
        assert_eq!(plan_count(&registry) - before, expected, "{key} = {value}");
    }
}

#[tokio::test]
async fn a_key_rewritten_with_its_value_gets_the_new_index() {
    let scheduler = test_scheduler(&prometheus::Registry::new()).await;
    let mut active = activate(&scheduler).await;
    for index in [2, 3] {
        change_key(&active, "settings/m1", &json!({}), index);
        active.schedule_once().await;
        assert_eq!(active.cache.modified_indexes["/muster/settings/m1"], index);
    }
}

#[tokio::test]
async fn the_timer_and_status_text_of_an_update_cause_no_plan() {
    let registry = prometheus::Registry::new();
    let scheduler = test_scheduler(&registry).await;
    let mut active = activate(&scheduler).await;
    // The scheduler leaves the progress of an invalid template alone, so it has nothing to write.
    change_key(&active, "units/web@.service", &json!("invalid"), 2);
    for (index, phase, text, plans) in [(3, "running", "a", 1), (4, "running", "b", 0), (5, "done", "b", 1)] {
        let progress = json!({"target": 2, "stable": 1, "phase": phase, "waiting_for": text});
        change_key(&active, "schedule/updates/web@.service", &progress, index);
        let before = plan_count(&registry);
        active.next_update_check_at = Some(Instant::now());
        active.schedule_once().await;
        assert_eq!((plan_count(&registry) - before, active.next_update_check_at), (plans, None));
        assert_eq!(active.cache.cluster.updates.values().next().unwrap().waiting_for, text);
    }
}

#[tokio::test]
async fn stop_evidence_is_read_concurrently_and_once_per_machine() {
    let (store, client) = EmptyStore::start(16).await;
    let change = |number| AssignmentChange {
        machine: "new".parse().unwrap(),
        unit: format!("u{number}.service").parse().unwrap(),
        record: None,
        stop_evidence: vec![StopEvidence::NoLeaseGuard(format!("m{}", number % 32).parse().unwrap())],
    };
    let verified = stop_evidence::filter_by_confirmed_stops(&client, (0..320).map(change).collect());
    assert_eq!(timeout(TIMEOUT, verified).await.unwrap().len(), 320);
    assert_eq!(store.requests.load(Ordering::Relaxed), 32);
}

#[tokio::test]
async fn a_blocked_scheduler_thread_does_not_delay_other_requests() {
    let (_, client) = EmptyStore::start(1).await;
    let (blocking, is_blocked) = oneshot::channel();
    let (unblock, unblocked) = std::sync::mpsc::channel();
    let scheduler = run_on_own_thread(&client, async move |client: Client| {
        client.read_tree("/a").await.unwrap();
        // Let the connection return to its pool.
        tokio::task::yield_now().await;
        blocking.send(()).unwrap();
        unblocked.recv_timeout(TIMEOUT).unwrap()
    });
    let (outcome, ()) = tokio::join!(scheduler, async {
        is_blocked.await.unwrap();
        client.read_tree("/b").await.unwrap();
        unblock.send(()).unwrap();
    });
    outcome.unwrap();
}

#[tokio::test]
async fn attempts_to_acquire_the_lease_back_off() {
    let (store, client) = EmptyStore::start(1).await;
    let (started, sender) = (Instant::now(), watch::channel(None).0);
    tokio::spawn(lease::maintain_lease(
        client,
        "m1".parse().unwrap(),
        TIMEOUT,
        sender,
        CancellationToken::new(),
    ));
    while store.requests.load(Ordering::Relaxed) < 6 {
        assert!(started.elapsed() < TIMEOUT, "the attempts have stopped");
        sleep(Duration::from_millis(10)).await;
    }
    // The shortest delays are 50, 100, 200, 400 and 800 ms. A slow computer only lengthens them.
    assert!(started.elapsed() >= Duration::from_millis(1550));
}
