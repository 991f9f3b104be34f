//! Order and cost of a long queue for the reboot lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_model::RecordTime;
use muster_model::records::reboot::{RebootPhase, RebootRecord};

use crate::common::reboot::*;
use crate::common::relay::{Relay, RelayAction};

#[tokio::test]
async fn a_queued_machine_lists_the_records_four_times_however_many_reboot_or_cancel_before_it() {
    let Some(mut story) = RebootFixture::start() else { return };
    let (lock, records) = (story.lock(), story.records());
    let listings = Arc::new(AtomicUsize::new(0));
    let counter = listings.clone();
    let relay = Relay::start(&story.etcd.url(), move |request| {
        let is_listing = request.contains("/holders?")
            || request.contains("/reboot?") && request.contains("recursive=true");
        counter.fetch_add(usize::from(is_listing), Ordering::SeqCst);
        RelayAction::Forward
    });
    let ahead: Vec<_> = (10..30).map(|number| id(&format!("ahead{number}"))).collect();
    let queued = RebootRecord {
        phase: RebootPhase::WaitingForLock,
        checks_passed: true,
        ..RebootRecord::new(RecordTime::new(jiff::Timestamp::UNIX_EPOCH), "boot".into(), "test".into())
    };
    for machine in &ahead {
        records.put_reboot_record(machine, &queued).await.expect("a record");
    }
    let mut holder = id("operator");
    lock.acquire(&holder).await.expect("the slot");
    story.tasks.spawn(run_machine(
        story.machine.clone(),
        Arc::default(),
        client_for_url(&relay.url),
        settings(),
    ));
    story.request_reboot().await;
    story
        .until("queued", |status| {
            status.machines.last().is_some_and(|last| {
                last.machine == story.machine.id
                    && last.phase == "waiting-for-lock"
                    && last.wait_reason.is_some()
            })
        })
        .await;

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
    story.until_done(2).await;
    assert_eq!(listings.load(Ordering::SeqCst), 4);
}
