//! Order and cost of a long queue for the reboot lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_base::ids::MachineId;
use muster_model::RecordTime;
use muster_model::records::reboot::{RebootPhase, RebootRecord};

use crate::common::reboot::*;
use crate::common::relay::{Relay, RelayAction};

/// Returns a relay to the store, and the number of times that its clients have listed the reboot records.
fn count_listings(story: &RebootFixture) -> (Relay, Arc<AtomicUsize>) {
    let listings = Arc::new(AtomicUsize::new(0));
    let counter = listings.clone();
    let relay = Relay::start(&story.etcd.url(), move |request| {
        let is_listing = request.contains("/holders?") && !request.contains("wait=true")
            || request.contains("/reboot?") && request.contains("recursive=true");
        counter.fetch_add(usize::from(is_listing), Ordering::SeqCst);
        RelayAction::Forward
    });
    (relay, listings)
}

async fn queue_twenty_machines(story: &RebootFixture) -> Vec<MachineId> {
    queue_twenty_machines_since(story, "ahead", jiff::Timestamp::UNIX_EPOCH).await
}

/// Writes the records of machines that run no rebootd.
async fn queue_twenty_machines_since(
    story: &RebootFixture,
    prefix: &str,
    since: jiff::Timestamp,
) -> Vec<MachineId> {
    let records = story.records();
    let machines: Vec<_> = (10..30).map(|number| id(&format!("{prefix}{number}"))).collect();
    let queued = RebootRecord {
        phase: RebootPhase::WaitingForLock,
        checks_passed: true,
        ..RebootRecord::new(RecordTime::new(since), "boot".into(), "test".into())
    };
    for machine in &machines {
        records.put_reboot_record(machine, &queued).await.expect("a record");
    }
    machines
}

async fn join_queue(story: &mut RebootFixture, relay: &Relay, machine: Arc<Machine>) {
    story.tasks.spawn(run_machine(machine.clone(), Arc::default(), client_for_url(&relay.url), settings()));
    request_reboot(&story.client, &machine.id).await;
    story
        .until("queued", |status| {
            status.machines.last().is_some_and(|last| {
                last.machine == machine.id && last.phase == "waiting-for-lock" && last.wait_reason.is_some()
            })
        })
        .await;
}

#[tokio::test]
async fn a_queued_machine_lists_the_records_twice_however_many_reboot_or_cancel_before_it() {
    let Some(mut story) = RebootFixture::start() else { return };
    let (lock, records) = (story.lock(), story.records());
    let (relay, listings) = count_listings(&story);
    let ahead = queue_twenty_machines(&story).await;
    let mut holder = id("operator");
    lock.acquire(&holder).await.expect("the slot");
    let machine = story.machine.clone();
    join_queue(&mut story, &relay, machine).await;
    // The queue must still be long at this machine's turn, because a short one is simply listed again.
    let later = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1);
    queue_twenty_machines_since(&story, "behind", later).await;

    // The first five reboot and the others cancel. With 15 ahead, a free slot is reserved for over 10 s.
    for (position, machine) in ahead.into_iter().enumerate() {
        if position < 5 {
            lock.release(&holder).await.expect("a free slot");
            lock.acquire(&machine).await.expect("the slot is left to the machine ahead");
            holder = machine.clone();
        }
        records.remove_reboot_record(&machine).await.expect("no record");
    }
    assert_eq!((story.machine.boots(), listings.load(Ordering::SeqCst)), (1, 1));
    lock.release(&holder).await.expect("a free slot");
    story.until("the reboot", |_| story.machine.boots() == 2).await;
    // Each of the two searches for a stuck machine lists the queue again if reading its changes takes a second.
    let count = listings.load(Ordering::SeqCst);
    assert!((2..=4).contains(&count), "{count} listings");
    assert_in_time!(count == 2, "{count} listings");
}

#[tokio::test]
async fn only_the_first_machine_to_join_a_long_queue_lists_it_and_all_reboot_although_those_ahead_are_dead() {
    let Some(mut story) = RebootFixture::start() else { return };
    let (relay, listings) = count_listings(&story);
    queue_twenty_machines(&story).await;
    story.lock().acquire(&id("operator")).await.expect("the slot");
    let machines = ["m1", "m2", "m3"].map(Machine::new);
    for machine in &machines {
        join_queue(&mut story, &relay, machine.clone()).await;
    }
    assert_eq!(listings.load(Ordering::SeqCst), 1);

    // The machine that has read the queue leaves it, so the others must notice the dead machines by themselves.
    story.records().remove_request(&machines[0].id, None).await.expect("a cancellation");
    story.lock().release(&id("operator")).await.expect("a free slot");
    story.until("the reboots", |_| machines[1..].iter().all(|machine| machine.boots() == 2)).await;
}

#[tokio::test]
async fn a_machine_in_a_long_queue_notices_one_that_gets_stuck_without_the_lock_after_the_listing() {
    let Some(mut story) = RebootFixture::start() else { return };
    queue_twenty_machines(&story).await;
    let stuck = RebootRecord {
        phase: RebootPhase::Checking,
        health_timed_out: true,
        ..RebootRecord::new(RecordTime::new(jiff::Timestamp::UNIX_EPOCH), "boot".into(), "test".into())
    };
    let (url, form) = (story.etcd.url(), format!("value={}", serde_json::to_string(&stuck).expect("JSON")));
    let path = format!("/v2/keys{}", story.records().group().record_key(&id("ahead29")));
    // The first listing finds the machine's place, and the second confirms its turn. Its next write begins the drain.
    let listings = AtomicUsize::new(0);
    let relay = Relay::start(&story.etcd.url(), move |request| {
        let count = listings.fetch_add(usize::from(request.contains("/holders?")), Ordering::SeqCst);
        if count == 2 && request.starts_with("PUT") {
            crate::common::http::request(&url, "PUT", &path, Some(&form)).expect("a write");
        }
        RelayAction::Forward
    });
    let machine = story.machine.clone();
    story.lock().acquire(&machine.id).await.expect("the slot");
    story.tasks.spawn(run_machine(machine.clone(), Arc::default(), client_for_url(&relay.url), settings()));
    request_reboot(&story.client, &machine.id).await;
    story
        .until("the stop", |status| {
            let mut reasons = status.machines.iter().filter_map(|it| it.wait_reason.as_ref());
            reasons.any(|reason| reason.contains("stopped at ahead29"))
        })
        .await;
    assert_eq!(machine.boots(), 1);
}
