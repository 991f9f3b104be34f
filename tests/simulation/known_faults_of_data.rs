//! Scenarios like those of [`crate::known_faults`], for sticky data and moves with data.

use crate::faults::Fault::*;
use crate::operations::Operation::*;
use crate::operations::UnitOperation as Do;
use crate::scenarios::{check, launch};
use crate::script::*;
use crate::systemd::name;
use crate::workloads::*;
use crate::world::seconds;

/// DATA-15: the dependent does not run.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_dependent_whose_data_has_vanished_stays_down_after_its_dependency_crashes() {
    check(async || {
        // Only the teller has a location that can vanish.
        launch(&[Workload { file: LEDGER.file, ..VAULT }, TELLER]).await;
        run(DeleteData(1, seconds(30))).await;
        inject(1, Crash(name(VAULT.unit)));
    });
}

/// DATA-17: the machine has lost the location.
#[test]
#[should_panic(expected = ": S10: ")]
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

/// REBOOT-12: the reboot releases its slot before the replica runs again.
#[test]
#[should_panic(expected = ": S6: ")]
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
