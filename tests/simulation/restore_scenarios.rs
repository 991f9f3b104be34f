//! Scripted restores of backups.

use muster_model::homes::transfer::{TransferReport, TransferStage, report_key};

use crate::faults::Fault;
use crate::machine::id;
use crate::operations::Operation::{Backup, Restore};
use crate::operations::UnitOperation as Do;
use crate::scenarios::{check, launch};
use crate::script::*;
use crate::systemd::name;
use crate::workloads::{ARCHIVE, ONCE, Workload};
use crate::world::{millis, seconds, with};

#[test]
fn a_restore_does_not_run_a_finished_unit_again() {
    let job = Workload { file: "[Service]; Type=oneshot; ExecStart=/root/work 3", ..ONCE };
    check(async move || {
        submit(job).await;
        wait(10).await;
        run(Backup).await;
        for step in [Do::Destroy; 6].into_iter().chain([Do::Stop, Do::Update]) {
            change(job, step).await;
            wait(10).await;
            run(Restore(false)).await;
            for _ in 0..15 {
                wait(1).await;
                require!(
                    with(|world| world.machines_with_processes(&name(job.unit))).is_empty(),
                    "it runs again after {step:?}"
                );
            }
        }
    });
}

/// Each restore moves the expiration time of the previous boot's presence. S7 fails if the agent or rebootd exits.
#[test]
fn a_machine_that_boots_between_restores_is_not_its_own_duplicate() {
    check(async || {
        run(Backup).await;
        inject(2, Fault::PowerCut(seconds(1)));
        for _ in 0..10 {
            tokio::time::sleep(millis(1700)).await;
            run(Restore(false)).await;
        }
    });
}

/// Each upload adds its time to the TTL of the previous boot's presence.
#[test]
fn a_machine_that_boots_between_slow_restores_is_not_its_own_duplicate() {
    check(async || {
        let file = with(|world| world.back_up());
        inject(2, Fault::PowerCut(seconds(1)));
        for _ in 0..5 {
            tokio::time::sleep(seconds(1)).await;
            let live = with(|world| world.back_up());
            tokio::time::sleep(seconds(3)).await;
            with(|world| world.restore_over(&file, Some(&live)));
        }
    });
}

#[test]
fn a_restore_during_a_pending_move_names_the_data_that_stays_behind() {
    check(async || {
        launch(&[ARCHIVE]).await;
        change(ARCHIVE, Do::MoveWithData(2)).await;
        wait(30).await;
        run(Backup).await;
        change(ARCHIVE, Do::Relocate).await;
        wait(10).await;
        // The restore is planned before the scheduler has changed the home.
        change(ARCHIVE, Do::Move(1)).await;
        run(Restore(false)).await;
    });
}

#[test]
fn a_restore_at_the_end_of_a_move_with_data_names_the_location_that_was_not_copied() {
    check(async || {
        launch(&[ARCHIVE]).await;
        run(Backup).await;
        change(ARCHIVE, Do::Relocate).await;
        wait(10).await;
        change(ARCHIVE, Do::MoveWithData(2)).await;
        let key = report_key(&name(ARCHIVE.unit), &id(2));
        until("the target to have the data", |world| {
            let report = world.store.read::<TransferReport>(key.path());
            report.is_some_and(|report| report.stage == TransferStage::Received)
        })
        .await;
        run(Restore(false)).await;
    });
}
