//! Scripted runs that could separate a sticky unit from its data. S10 checks each start.

use crate::faults::Fault::{Freeze, Kill, Restart};
use crate::faults::{CallFault, Fault};
use crate::operations::Operation::{Backup, Cordon, DeleteData, Drain, Reboot, Restore, Unit};
use crate::operations::UnitOperation::{self as Do, Move, MoveWithData, Relocate, Rename};
use crate::process::Role::Agent;
use crate::scenarios::{check, launch};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{seconds, with};

fn machines(unit: &str) -> Vec<usize> {
    with(|world| world.machines_with_processes(&name(unit)))
}

/// Changes a workload, and gives the change time to take effect.
async fn complete(workload: Workload, operation: Do) {
    change(workload, operation).await;
    wait(20).await;
}

#[test]
fn a_start_that_its_agent_never_reported_gives_a_unit_its_home() {
    let replicas = Workload {
        file: "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=1; Sticky=yes",
        ..SHARDS
    };
    let runs = [
        (replicas, "shard@2.service", Do::Scale(2), &[Do::Scale(1)][..]),
        (ARCHIVE, ARCHIVE.unit, Do::Start, &[Do::Destroy]),
        (ARCHIVE, ARCHIVE.unit, Do::Start, &[Do::Stop, Do::Unload]),
    ];
    for (workload, unit, start, removals) in runs {
        check(async move || {
            launch(&[Workload {
                operations: if unit == ARCHIVE.unit { &[Do::Stop] } else { &[Do::Start] },
                ..workload
            }])
            .await;
            run(Cordon(0, true)).await;
            run(Cordon(2, true)).await;
            at_next(&format!("systemd StartUnit {unit}"), CallFault::KillCaller(seconds(4)));
            change(workload, start).await;
            until_state(unit, State::Running).await;
            at_next("write /muster/schedule/homes", CallFault::LoseRequest);
            for removal in removals {
                change(workload, *removal).await;
                wait(1).await;
            }
            submit(QUICK).await;
            wait(15).await;
            run(Cordon(2, false)).await;
            complete(workload, start).await;
            require!(machines(unit) == [1], "{unit} has not returned");
        });
    }
}

#[test]
fn a_unit_that_returns_to_a_deleted_copy_waits_for_it() {
    check(async || {
        launch(&[ARCHIVE]).await;
        complete(ARCHIVE, MoveWithData(2)).await;
        complete(ARCHIVE, Do::Forget).await;
        with(|world| world.delete_data(1, seconds(40)));
        complete(ARCHIVE, Move(1)).await;
        require!(machines(ARCHIVE.unit).is_empty(), "the unit runs");
    });
}

#[test]
fn an_automatic_restart_does_not_replace_vanished_data() {
    check(async || {
        launch(&[ARCHIVE]).await;
        with(|world| world.delete_data(1, seconds(30)));
        inject(1, Kill(Agent, seconds(8)));
        inject(1, crate::faults::Fault::Crash(name(ARCHIVE.unit)));
    });
}

#[test]
fn a_file_that_names_the_location_of_an_earlier_stay_needs_consent() {
    check(async || {
        launch(&[ARCHIVE]).await;
        for operation in [MoveWithData(2), Relocate, Move(0), Move(1), Do::Update] {
            complete(ARCHIVE, operation).await;
        }
    });
}

#[test]
fn a_rename_needs_consent_unless_the_new_file_names_the_home() {
    check(async || {
        launch(&[ARCHIVE]).await;
        submit_on(1, &[QUICK, PLAIN]).await;
        complete(ARCHIVE, Rename { keeps_machine: true }).await;
        require!(machines("new-archive.service") == [1], "the renamed unit is elsewhere");
        // The first name has a home, and the second one moves on.
        let renamed = |operation| run(Unit(name("new-archive.service"), operation));
        for operation in [Do::Update, Move(2), Rename { keeps_machine: false }] {
            renamed(operation).await;
            wait(20).await;
        }
    });
}

#[test]
fn a_former_name_needs_consent_to_return_to_data_that_has_moved_on() {
    check(async || {
        launch(&[ARCHIVE]).await;
        complete(ARCHIVE, Rename { keeps_machine: true }).await;
        for operation in [MoveWithData(2), Do::Destroy] {
            run(Unit(name("new-archive.service"), operation)).await;
            wait(30).await;
        }
        complete(ARCHIVE, Do::Start).await;
    });
}

#[test]
fn a_renamed_member_waits_for_its_vanished_data() {
    check(async || {
        launch(&[Workload { file: LEDGER.file, ..VAULT }, TELLER]).await;
        with(|world| world.delete_data(1, seconds(30)));
        change(TELLER, Rename { keeps_machine: false }).await;
    });
}

#[test]
fn an_unreadable_state_file_keeps_sticky_units_as_they_are_until_it_is_deleted() {
    for file in ["known-data.json", "old-data.json"] {
        check(async move || {
            launch(&[ARCHIVE, VAULT, TELLER]).await;
            change(ARCHIVE, Do::Stop).await;
            let path = with(|world| world.machines[1].root.join("state").join(file));
            std::fs::write(&path, "{").expect("damage a file");
            inject(1, Restart(Agent));
            wait(10).await;
            submit_on(1, &[QUICK]).await;
            change(VAULT, Do::Update).await;
            complete(ARCHIVE, Do::Start).await;
            let running = [ARCHIVE, VAULT, QUICK].map(|workload| machines(workload.unit).len());
            require!(running == [0, 1, 1], "the units have {running:?} copies");
            require!(std::fs::read(&path).is_ok_and(|bytes| bytes == b"{"), "{file} has changed");
            std::fs::remove_file(path).expect("delete a file");
        });
    }
}

#[test]
fn a_restart_that_loses_its_data_halfway_is_repeated_when_that_is_back() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold 3; StateDirectory=archive; [X-Muster]; Sticky=yes";
        launch(&[Workload { file, ..ARCHIVE }]).await;
        change(ARCHIVE, Do::Restart).await;
        until_state(ARCHIVE.unit, State::Stopping).await;
        with(|world| world.delete_data(1, seconds(20)));
    });
}

#[test]
fn a_renamed_unit_waits_for_an_earlier_location_that_has_vanished() {
    check(async || {
        launch(&[Workload { file: LEDGER.file, ..VAULT }, TELLER]).await;
        // The unit writes to its second location and returns to the first one. Both vanish.
        for operation in [Do::Relocate, Do::Update] {
            change(TELLER, operation).await;
            wait(10).await;
            run(DeleteData(1, seconds(60))).await;
        }
        change(TELLER, Do::Rename { keeps_machine: false }).await;
        wait(10).await;
        run(Unit(name("new-teller.service"), Do::Relocate)).await;
    });
}

#[test]
fn a_renamed_unit_starts_only_when_its_former_name_has_stopped() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold 8; StateDirectory=archive; [X-Muster]; Sticky=yes";
        launch(&[Workload { file, ..ARCHIVE }]).await;
        change(ARCHIVE, Rename { keeps_machine: true }).await;
        until_state("new-archive.service", State::Running).await;
        require!(machines(ARCHIVE.unit).is_empty(), "both names use the data at once");
    });
}

#[test]
fn the_rollback_of_a_dependent_during_a_pending_move_asks_about_its_data() {
    check(async || {
        launch(&[VAULT, TELLER]).await;
        change(TELLER, Do::Stop).await;
        change(TELLER, Relocate).await;
        wait(10).await;
        // The rollback is planned before the scheduler has changed the home.
        inject(0, Freeze(Agent, seconds(2)));
        change(VAULT, Move(2)).await;
        change(TELLER, Do::Rollback).await;
        wait(10).await;
        change(TELLER, Do::Start).await;
    });
}

#[test]
fn a_rollback_in_a_group_with_two_homes_asks_about_its_data() {
    check(async || {
        launch(&[VAULT, TELLER]).await;
        complete(TELLER, Do::Destroy).await;
        complete(VAULT, Relocate).await;
        complete(VAULT, Move(2)).await;
        // The teller's home is m1, which also has the vault's first location.
        complete(TELLER, Do::Start).await;
        complete(VAULT, Do::Rollback).await;
        require!(machines(TELLER.unit).is_empty(), "the teller has started without its data");
    });
}

#[test]
fn an_earlier_location_during_a_pending_move_asks_about_its_data() {
    check(async || {
        launch(&[ARCHIVE]).await;
        // The unit writes to its second location and returns to the first one.
        for operation in [Relocate, Do::Update] {
            change(ARCHIVE, operation).await;
            wait(10).await;
        }
        // The new file is planned before the scheduler has changed the home.
        inject(0, Freeze(Agent, seconds(2)));
        change(ARCHIVE, Move(2)).await;
        change(ARCHIVE, Relocate).await;
    });
}

#[test]
fn a_move_without_data_also_holds_for_the_former_name_of_a_member() {
    check(async || {
        // Without this option, each name would have a home of its own.
        let teller =
            Workload { file: format!("{}; [X-Muster]; OnFailure=move", TELLER.file).leak(), ..TELLER };
        launch(&[Workload { file: LEDGER.file, ..VAULT }, teller]).await;
        // The new name never starts on the first home, because its location has vanished.
        run(DeleteData(1, seconds(60))).await;
        complete(TELLER, Rename { keeps_machine: false }).await;
        // After a restore, S10 no longer knows that the new name continues the former one.
        run(Backup).await;
        run(Restore(false)).await;
        complete(VAULT, Move(2)).await;
        require!(machines("new-teller.service") == [2], "the new name does not run on the target");
        run(Unit(name("new-teller.service"), Do::Destroy)).await;
        launch(&[teller]).await;
    });
}

#[test]
fn a_former_name_needs_consent_to_start_without_the_location_of_its_other_name() {
    check(async || {
        launch(&[ARCHIVE]).await;
        run(Cordon(1, true)).await;
        change(ARCHIVE, Do::Rename { keeps_machine: false }).await;
        wait(10).await;
        run(Cordon(1, false)).await;
        for operation in [Do::Relocate, Do::Rename { keeps_machine: true }] {
            run(Unit(name("new-archive.service"), operation)).await;
            wait(10).await;
        }
        change(ARCHIVE, Do::Relocate).await;
    });
}

#[test]
fn a_sticky_unit_that_is_updated_while_its_drained_home_reboots_returns() {
    check(async || {
        launch(&[LEDGER, CLERK]).await;
        inject(1, Fault::DelayNextShutdown(seconds(40)));
        inject(1, Kill(Agent, seconds(60)));
        wait(3).await;
        run(Reboot(1)).await;
        wait(12).await;
        change(LEDGER, Do::Update).await;
        run(Drain(1, true)).await;
    });
}
