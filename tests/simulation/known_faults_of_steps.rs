//! Scenarios like those of [`crate::known_faults`], for starts, restarts, updates and moves without data.

use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::operations::Operation::{self, *};
use crate::operations::UnitOperation as Do;
use crate::process::Role::Agent;
use crate::scenarios::{check, check_with, launch, usual};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{Setup, millis, seconds};

/// UNIT-15: the unit runs an outdated file.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_unit_that_its_dependent_starts_after_a_failed_reload_keeps_its_old_file() {
    check(async || {
        // This unit refers to the base, so systemd keeps the old file loaded while the base is stopped.
        let file = "[Unit]; After=base.service; [Service]; ExecStart=/root/work hold";
        launch(&[BASE, DEPENDENT, Workload { file, ..QUICK }]).await;
        change(DEPENDENT, Do::Stop).await;
        wait(5).await;
        at_next("m1/Agent systemd Reload", LoseRequest);
        change(BASE, Do::Update).await;
        until("the reload to fail", |world| world.faults.triggers.is_empty()).await;
        change(DEPENDENT, Do::Start).await;
    });
}

/// UNIT-16: the unit is not restarted.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_restart_is_skipped_if_the_unit_returns_to_a_copy_whose_stop_has_failed() {
    check(async || {
        launch(&[QUICK]).await;
        run(Cordon(0, true)).await;
        run(Drain(1, true)).await;
        wait(1).await;
        inject(2, Kill(Agent, seconds(20)));
        change(QUICK, Do::Restart).await;
        run(Drain(1, false)).await;
        // The unit returns to m1 before the agent repeats the stop.
        at_next("m1/Agent systemd StopUnit quick", LoseRequest);
        until("the stop to fail", |world| world.faults.triggers.is_empty()).await;
    });
}

fn with_spare_machine() -> Setup {
    Setup { machines: 4, ..usual() }
}

/// Moves a replica from m1 to m0 and back to its old copy, which must restart for a changed key. Before that restart,
/// `evacuation` makes another replica wait for the budget, and the key changes again.
async fn change_key_twice_during_a_move_back(evacuation: Operation) {
    run(SetBudget(name(TUNED.unit), 1)).await;
    run(SetFlag(CONFIG, 1, None)).await;
    run(Cordon(0, true)).await;
    submit(TUNED).await;
    wait(30).await;
    run(Cordon(0, false)).await;
    run(Drain(1, true)).await;
    until("the old copy to leave service discovery", |world| {
        world.store.text("/muster/machines/m1/beats/tuned@1.service").is_none()
    })
    .await;
    run(SetFlag(CONFIG, 2, None)).await;
    run(Drain(1, false)).await;
    run(Drain(0, true)).await;
    wait(2).await;
    run(evacuation).await;
    wait(1).await;
    run(SetFlag(CONFIG, 3, None)).await;
    run(Drain(0, false)).await;
}

/// STOP-9: the replica runs with outdated keys.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_moving_replica_never_restarts_for_a_second_key_change_while_a_reboot_waits() {
    check_with(with_spare_machine(), async || change_key_twice_during_a_move_back(Reboot(2)).await);
}

/// UPDATE-16: a copy runs on a machine that it should have left.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_moving_replica_keeps_both_copies_after_a_second_key_change_while_a_drain_waits() {
    check_with(with_spare_machine(), async || {
        change_key_twice_during_a_move_back(Drain(2, true)).await;
        // The move turns back every 30 s, and its direction at the end of the run decides the finding.
        wait(30).await;
    });
}

/// UPDATE-17: the update does not end.
#[test]
#[should_panic(expected = ": L3: ")]
fn a_second_broken_update_never_fails_while_a_replica_waits_for_its_permit() {
    check(async || {
        run(SetBudget(name(WEB.unit), 1)).await;
        submit(WEB).await;
        wait(30).await;
        inject(1, Crash(name("web@2.service")));
        wait(4).await;
        inject(2, Crash(name("web@3.service")));
        wait(1).await;
        // web@2 gets its step during its warm-up, but serves when the assignment arrives. web@3 then gets the broken file.
        inject(1, LagWatches("/muster/assignments", seconds(4)));
        change(WEB, Do::BrokenUpdate).await;
        wait(12).await;
        change(WEB, Do::BrokenUpdate).await;
    });
}

/// JOB-12: the service is recorded as finished.
#[test]
#[should_panic(expected = ": S3: ")]
fn a_timed_service_that_a_move_has_stopped_counts_as_finished_when_it_returns() {
    check(async || {
        let file = "[Service]; Type=oneshot; ExecStart=/root/work 30; TimeoutStopSec=2; [X-Muster]; OnPartition=stop";
        launch(&[Workload { file, ..TIMED }, TIMER]).await;
        run(Cordon(0, true)).await;
        until_state(TIMED.unit, State::Start).await;
        inject(1, Freeze(Agent, millis(11500)));
        wait(5).await;
        // The timer never starts on m2, so it stays on m1 and keeps the stopped service loaded.
        inject(2, Kill(Agent, seconds(20)));
    });
}

/// JOB-13: the reboot releases its slot before the timer runs again.
#[test]
#[should_panic(expected = ": S6: ")]
fn a_timer_fails_on_its_new_machine_until_the_old_one_has_stopped_its_service() {
    check_with(Setup { drains_before_reboot: false, ..usual() }, async || {
        let file = "[Service]; Type=oneshot; ExecStart=/root/work 1; TimeoutStopSec=60; [X-Muster]; OnPartition=stop";
        launch(&[Workload { file, ..TIMED }, TIMER]).await;
        run(Cordon(0, true)).await;
        inject(1, Freeze(Agent, seconds(90)));
        wait(15).await;
        run(Reboot(2)).await;
    });
}

/// UNIT-19: one command has become two requests.
#[test]
#[should_panic(expected = ": S2: ")]
fn a_submission_whose_reply_is_late_is_repeated_after_another_start() {
    check(async || {
        launch(&[ARCHIVE]).await;
        at_next("write /muster/units/new-archive", DelayReply(seconds(9)));
        let start_meanwhile = async {
            wait(2).await;
            run(Unit(name("new-archive.service"), Do::Start)).await;
        };
        // The simulation overlaps two commands for one unit only if one of them renames it.
        tokio::join!(change(ARCHIVE, Do::Rename { keeps_machine: false }), start_meanwhile);
    });
}
