//! Scenarios like those of [`crate::known_faults`], for sticky data and moves with data.

use muster_model::homes::transfer::{TransferReport, TransferStage, report_key};

use crate::faults::Fault::*;
use crate::machine::id;
use crate::operations::Operation::*;
use crate::operations::UnitOperation as Do;
use crate::process::Role::Agent;
use crate::scenarios::{check, launch};
use crate::script::*;
use crate::systemd::name;
use crate::workloads::*;
use crate::world::seconds;

/// S10: the former home has newer data.
#[test]
#[ignore = "known fault DATA-14"]
fn a_dependent_that_is_rolled_back_while_a_move_is_pending_starts_without_its_data() {
    check(async || {
        launch(&[VAULT, TELLER]).await;
        change(TELLER, Do::Stop).await;
        change(TELLER, Do::Relocate).await;
        wait(10).await;
        // The rollback is planned before the scheduler has changed the home.
        inject(0, Freeze(Agent, seconds(2)));
        change(VAULT, Do::Move(2)).await;
        change(TELLER, Do::Rollback).await;
        wait(10).await;
        change(TELLER, Do::Start).await;
    });
}

/// L1: the dependent does not run.
#[test]
#[ignore = "known fault DATA-15"]
fn a_dependent_whose_data_has_vanished_stays_down_after_its_dependency_crashes() {
    check(async || {
        // Only the teller has a location that can vanish.
        launch(&[Workload { file: LEDGER.file, ..VAULT }, TELLER]).await;
        run(DeleteData(1, seconds(30))).await;
        inject(1, Crash(name(VAULT.unit)));
    });
}

/// S10: the former home has newer data.
#[test]
#[ignore = "known fault DATA-16"]
fn a_unit_that_gets_an_earlier_location_while_its_move_is_pending_starts_without_that_data() {
    check(async || {
        launch(&[ARCHIVE]).await;
        // The unit writes to its second location and returns to the first one.
        for operation in [Do::Relocate, Do::Update] {
            change(ARCHIVE, operation).await;
            wait(10).await;
        }
        // The new file is planned before the scheduler has changed the home.
        inject(0, Freeze(Agent, seconds(2)));
        change(ARCHIVE, Do::Move(2)).await;
        change(ARCHIVE, Do::Relocate).await;
    });
}

/// S10: the former home has newer data.
#[test]
#[ignore = "known fault DATA-22"]
fn a_restore_while_a_move_is_pending_starts_the_unit_on_an_old_copy() {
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

/// S10: the machine has lost the location.
#[test]
#[ignore = "known fault DATA-17"]
fn a_former_name_that_is_forgotten_starts_on_its_deleted_location() {
    check(async || {
        launch(&[ARCHIVE]).await;
        run(Cordon(1, true)).await;
        change(ARCHIVE, Do::Rename { keeps_machine: false }).await;
        wait(10).await;
        run(DeleteData(1, seconds(60))).await;
        run(Unit(name("new-archive.service"), Do::Destroy)).await;
        change(ARCHIVE, Do::Forget).await;
        run(Cordon(1, false)).await;
        launch(&[ARCHIVE]).await;
    });
}

/// S10: the source has newer data.
#[test]
#[ignore = "known fault MOVE-14"]
fn a_restore_at_the_end_of_a_move_with_data_brings_back_a_location_that_was_not_copied() {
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

/// S6: the reboot releases its slot before the replica runs again.
#[test]
#[ignore = "known fault REBOOT-12"]
fn the_reboot_of_a_home_that_was_removed_and_drained_does_not_wait_for_its_replicas() {
    check(async || {
        launch(&[SHARDS]).await;
        run(RemoveMachine(1)).await;
        wait(5).await;
        run(Drain(1, true)).await;
        wait(80).await;
        run(Reboot(1)).await;
    });
}

/// S6: the reboot waits until it is unlocked, and the dependent does not run.
#[test]
#[ignore = "known fault DATA-21"]
fn a_sticky_unit_that_is_updated_while_its_drained_home_reboots_stays_down() {
    check(async || {
        launch(&[LEDGER, CLERK]).await;
        inject(1, DelayNextShutdown(seconds(40)));
        inject(1, Kill(Agent, seconds(60)));
        wait(3).await;
        run(Reboot(1)).await;
        wait(12).await;
        change(LEDGER, Do::Update).await;
        run(Drain(1, true)).await;
    });
}
