//! Scenarios that fail because of a fault in `contrib/doc/development/known-faults.md`.
//!
//! The comment of each begins with that fault's id, and `should_panic` names the finding. Once a fault is mended, its scenario
//! moves to the module of its feature.

use futures_util::future::join;
use jiff::SignedDuration;
use tokio::time::sleep;

use crate::availability_scenarios::reboot_blocker;
use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::operations::Operation::*;
use crate::operations::UnitOperation as Do;
use crate::process::Role::Agent;
use crate::scenarios::{check, check_with, launch, usual};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{Setup, millis, seconds, with};

/// Preempts [`SMALL_PAIR`] as soon as it is submitted.
const STARTED_OVERSIZED: Workload = Workload { operations: &[Do::Start], ..OVERSIZED };

async fn until_triggered() {
    until("the triggers to fire", |world| world.faults.triggers.is_empty()).await;
}

/// UNIT-3: the generation falls.
#[test]
#[should_panic(expected = ": S7: ")]
fn a_late_placement_write_revives_the_placement_of_a_destroyed_unit() {
    check(async || {
        at_next("write /muster/schedule/quick", DelayRequest(seconds(9)));
        submit(QUICK).await;
        // The scheduler's request times out, and its repetition succeeds. The move raises the generation.
        wait(4).await;
        run(Drain(0, true)).await;
        wait(2).await;
        change(QUICK, Do::Destroy).await;
    });
}

/// UNIT-17: one command has become two requests.
#[test]
#[should_panic(expected = ": S2: ")]
fn a_late_write_of_a_command_revives_a_destroyed_unit() {
    check(async || {
        at_next("write /muster/units/quick", DelayRequest(seconds(9)));
        // The command's request times out, and its repetition succeeds.
        submit(QUICK).await;
        change(QUICK, Do::Destroy).await;
    });
}

/// UNIT-18
#[test]
#[should_panic(expected = "m1 has started the unit after its move")]
fn a_returning_machine_starts_and_stops_a_unit_that_waits_elsewhere() {
    const READY: &str = "/muster/flags/ready";
    check(async || {
        submit_on(1, &[PATIENT]).await;
        inject(1, Freeze(Agent, seconds(20)));
        run(SetFlag(READY, 0, None)).await;
        wait(1).await;
        run(Remove(READY)).await;
        wait(30).await;
        let has_started = with(|world| world.history.starts.contains_key(&name(PATIENT.unit)));
        require!(!has_started, "m1 has started the unit after its move");
        run(SetFlag(READY, 0, None)).await;
    });
}

/// STOP-5: the budget still has the slot.
#[test]
#[should_panic(expected = ": L3: ")]
fn a_move_keeps_its_slot_if_the_new_copy_is_stopped_by_hand() {
    check(async || {
        run(SetBudget(name(QUICK.unit), 1)).await;
        launch(&[QUICK]).await;
        run(Cordon(0, true)).await;
        at_next("m1/Agent systemd StopUnit quick", DelayRequest(seconds(1)));
        run(Drain(1, true)).await;
        until_triggered().await;
        inject(2, StopByHand(name(QUICK.unit)));
    });
}

/// STOP-6
#[test]
#[should_panic(expected = "the victim has stopped and started again")]
fn a_victim_stops_although_its_preemption_is_called_off() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; [X-Fleet]; MachineID=m1; \
                    [X-Muster]; Memory=700M; Heartbeat=yes";
        submit(Workload { file, ..VICTIM }).await;
        wait(10).await;
        submit(PREEMPTING).await;
        change(PREEMPTING, Do::Destroy).await;
        wait(20).await;
        let starts = with(|world| world.history.starts[&name(VICTIM.unit)].len());
        require!(starts == 1, "the victim has stopped and started again");
    });
}

/// STOP-7: the last serving copy stops.
#[test]
#[should_panic(expected = ": A5: ")]
fn a_preempted_copy_stops_while_a_sibling_that_has_found_room_warms_up() {
    check(async || {
        launch(&[SMALL_PAIR]).await;
        wait(130).await;
        run(Cordon(0, true)).await;
        run(Cordon(2, true)).await;
        submit(STARTED_OVERSIZED).await;
        wait(2).await;
        run(Cordon(0, false)).await;
    });
}

/// UPDATE-1
#[test]
#[should_panic(expected = "the first copy keeps the broken file")]
fn a_broken_update_of_a_global_unit_without_machines_is_never_reverted() {
    check(async || {
        for number in 0..3 {
            run(SetEdge(number, false)).await;
        }
        submit(CHECKED_GLOBAL).await;
        wait(5).await;
        change(CHECKED_GLOBAL, Do::BrokenUpdate).await;
        wait(60).await;
        run(SetEdge(1, true)).await;
        wait(120).await;
        let serving = with(|world| world.serving_copies(&name(CHECKED_GLOBAL.unit)));
        require!(!serving.is_empty(), "the first copy keeps the broken file");
    });
}

/// UPDATE-4
#[test]
#[should_panic(expected = "restart together")]
fn sticky_replicas_restart_together_when_their_home_returns_after_an_update() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold 2; \
                    [X-Muster]; Replicas=3; Sticky=yes; Update=rolling; UpdateHealthy=5s";
        launch(&[Workload { file, ..SHARDS }]).await;
        inject(1, Partition(seconds(100)));
        wait(30).await;
        change(SHARDS, Do::Update).await;
        for _ in 0..300 {
            let stopping =
                with(|world| world.machines[1].manager.names(|_, unit| unit.state == State::Stopping));
            require!(stopping.len() <= 1, "{stopping:?} restart together");
            sleep(millis(500)).await;
        }
    });
}

/// UPDATE-5: the restart does not end.
#[test]
#[should_panic(expected = ": L3: ")]
fn a_restart_in_steps_waits_for_a_replica_whose_drained_home_was_absent() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; \
                    [X-Muster]; Replicas=2; Sticky=yes; Update=rolling; UpdateHealthy=5s";
        submit(Workload { file, ..PAIR }).await;
        wait(20).await;
        run(Drain(1, true)).await;
        inject(1, PowerCut(seconds(60)));
        for (delay, operation) in [(20, Do::Stop), (60, Do::Start), (20, Do::RestartInSteps)] {
            wait(delay).await;
            change(PAIR, operation).await;
        }
    });
}

/// DATA-2: the machine has a unit without an assignment.
#[test]
#[should_panic(expected = ": L2: ")]
fn a_drained_home_that_is_removed_and_joins_again_keeps_an_unassigned_unit() {
    check(async || {
        launch(&[SHARDS]).await;
        run(Drain(1, true)).await;
        wait(5).await;
        run(RemoveMachine(1)).await;
    });
}

/// DATA-5: the dependent does not run.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_dependent_stays_down_after_vanished_data_is_back() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold 1; StateDirectory=vault; [X-Muster]; Sticky=yes";
        let dependent =
            "[Unit]; Requires=vault.service; After=vault.service; [Service]; ExecStart=/root/work hold";
        launch(&[Workload { file, ..VAULT }, Workload { file: dependent, ..TELLER }]).await;
        change(TELLER, Do::Stop).await;
        wait(5).await;
        change(VAULT, Do::Update).await;
        until_state(VAULT.unit, State::Stopping).await;
        run(DeleteData(1, seconds(30))).await;
        change(TELLER, Do::Start).await;
    });
}

/// DATA-6: the machine has a unit without an assignment.
#[test]
#[should_panic(expected = ": L2: ")]
fn a_home_that_is_drained_while_it_is_removed_keeps_an_unassigned_unit() {
    check(async || {
        launch(&[SHARDS]).await;
        run(RemoveMachine(1)).await;
        wait(5).await;
        run(Drain(1, true)).await;
    });
}

/// MOVE-4
#[test]
#[should_panic(expected = "the teller runs on m2 without its data")]
fn a_move_with_data_omits_a_location_that_appears_after_its_plan() {
    // The first sticky unit of the group by name must have a home.
    const TELLER: Workload = Workload { unit: "window.service", ..crate::workloads::TELLER };
    check(async || {
        launch(&[VAULT]).await;
        submit(Workload { operations: &[Do::Stop], ..TELLER }).await;
        wait(5).await;
        // The first start of the teller creates its location.
        at_next("Operator write /muster/balance/orders", DelayRequest(seconds(3)));
        let start_teller = async {
            until_triggered().await;
            change(TELLER, Do::Start).await;
        };
        join(change(VAULT, Do::MoveWithData(2)), start_teller).await;
        // S10 exempts this case.
        let mut is_copied = false;
        for _ in 0..120 {
            is_copied |= with(|world| {
                world.history.data.fetched.values().any(|copies| copies.contains_key("/var/lib/teller"))
            });
            sleep(millis(500)).await;
        }
        let has_moved = with(|world| world.machines_with_processes(&name(TELLER.unit))) == [2];
        require!(is_copied || !has_moved, "the teller runs on m2 without its data");
    });
}

/// REBOOT-1
#[test]
#[should_panic(expected = "the reboot only says")]
fn a_reboot_waits_without_a_reason_for_a_move_whose_new_copy_is_preempted() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; Environment=WARM_UP=15; \
                    [X-Muster]; Memory=300M; Heartbeat=yes; HealthCheck=/root/check %n";
        submit_on(2, &[Workload { unit: "small.service", file, ..SMALL_PAIR }]).await;
        wait(30).await;
        run(Cordon(0, true)).await;
        run(Reboot(2)).await;
        wait(5).await;
        submit(STARTED_OVERSIZED).await;
        wait(180).await;
        let blocker = with(|world| reboot_blocker(world, 2));
        require!(blocker.is_empty() || blocker.contains("preempted"), "the reboot only says \"{blocker}\"");
        run(Cordon(0, false)).await;
    });
}

/// REBOOT-2: the reboot releases its slot before the unit runs again.
#[test]
#[should_panic(expected = ": S6: ")]
fn the_reboot_of_a_home_that_has_just_joined_again_does_not_wait_for_its_unit() {
    check(async || {
        launch(&[ARCHIVE]).await;
        run(RemoveMachine(1)).await;
        run(Reboot(1)).await;
        // The reboot begins before the agent has reported the unit.
        at_next("m1/Agent write /muster/machines/m1/units/archive", DelayRequest(seconds(2)));
        // After the boot, rebootd looks at the assignments before the scheduler has written this one.
        at_next("write /muster/assignments/m1/archive", DelayRequest(seconds(2)));
        until_triggered().await;
    });
}

/// REBOOT-5: the replica is not placed.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_reboot_waits_for_a_preempted_replica_that_has_no_machine() {
    check(async || {
        run(Drain(2, true)).await;
        submit(SMALL_PAIR).await;
        wait(70).await;
        run(Reboot(0)).await;
        wait(10).await;
        submit(STARTED_OVERSIZED).await;
    });
}

/// REBOOT-6: the second machine shuts down before the unit serves again.
#[test]
#[should_panic(expected = ": A2: ")]
fn the_reboot_after_a_cancelled_one_does_not_wait_for_the_moved_unit() {
    check(async || {
        let file = "[Service]; ExecStartPre=/root/work 20; ExecStart=/root/work hold 2; TimeoutStopSec=15; \
                    [X-Muster]; OnPartition=stop";
        launch(&[Workload { file, ..SLOW_GUARDED }]).await;
        wait(90).await;
        run(Cordon(0, true)).await;
        run(Reboot(1)).await;
        until_state(SLOW_GUARDED.unit, State::Stopping).await;
        run(CancelReboot(1)).await;
        run(Reboot(2)).await;
    });
}

/// REBOOT-8
#[test]
#[should_panic(expected = "m1 is up, but m2 says")]
fn a_voter_that_holds_the_reboot_lock_is_called_unreachable() {
    check_with(Setup { hook_time: seconds(40), ..usual() }, async || {
        run(SetRebootSlots(2)).await;
        run(Reboot(1)).await;
        wait(5).await;
        run(Reboot(2)).await;
        until("the wait for the quorum", |world| reboot_blocker(world, 2).contains("quorum")).await;
        let blocker = with(|world| reboot_blocker(world, 2));
        require!(!blocker.contains("unreachable"), "m1 is up, but m2 says \"{blocker}\"");
    });
}

/// JOB-3: the run is recorded as failed.
#[test]
#[should_panic(expected = ": S3: ")]
fn a_good_run_is_recorded_with_the_error_of_its_first_attempt() {
    check(async || {
        let file =
            "[Service]; Type=oneshot; ExecStart=/root/work 1; [X-Muster]; Schedule=yearly; OnPartition=keep";
        launch(&[Workload { file, ..JOB }]).await;
        at_next("m1/Agent systemd StartUnit job", LoseRequest);
        change(JOB, Do::RunNow).await;
        until_triggered().await;
        at_next("m1/Agent systemd StartUnit job", KillCaller(seconds(6)));
        until_triggered().await;
        wait(2).await;
        // The scheduler's clock passes the timeout of the start, and any change makes it plan again.
        inject(0, SetClockError(60));
        run(Cordon(2, true)).await;
    });
}

/// Restarts a unit on m1, and sets the clock back during the stop, so that both starts have the same wall time.
async fn restart_at_the_time_of_the_first_start(earlier_clock_error: Option<i64>) {
    let unit = Workload { file: "[Service]; ExecStart=/root/work hold 3", ..BASE };
    launch(&[unit]).await;
    earlier_clock_error.into_iter().for_each(|error| inject(1, SetClockError(error)));
    change(unit, Do::Restart).await;
    until_state(unit.unit, State::Stopping).await;
    with(|world| {
        let first_start = world.history.copies[&(1, name(unit.unit))].began_at;
        let second_start = world.history.last_progress + seconds(3);
        // The fault has only whole seconds.
        world.inject(1, SetClockError(0));
        world.machines[1].clock_error =
            -SignedDuration::try_from(second_start - first_start).expect("seconds");
    });
    wait(10).await;
}

/// TIMELINE-1: the timeline lacks the second start.
#[test]
#[should_panic(expected = ": T2: ")]
fn the_timeline_lacks_a_restart_during_which_the_clock_jumps_twice() {
    check(async || restart_at_the_time_of_the_first_start(Some(-43)).await);
}

/// TIMELINE-2: the timeline lacks the second start.
#[test]
#[should_panic(expected = ": T2: ")]
fn the_timeline_lacks_a_start_that_has_the_wall_time_of_the_previous_one() {
    check(async || restart_at_the_time_of_the_first_start(None).await);
}

/// RESTORE-6: the unit is not restarted.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_restart_after_a_restore_repeats_a_generation_and_is_skipped() {
    check(async || {
        launch(&[QUICK]).await;
        run(Backup).await;
        change(QUICK, Do::Start).await;
        wait(5).await;
        inject(0, Freeze(Agent, seconds(3)));
        inject(1, Freeze(Agent, seconds(3)));
        change(QUICK, Do::Destroy).await;
        run(Restore(false)).await;
        change(QUICK, Do::Restart).await;
    });
}

/// RESTORE-7: the unit does not run after the second restore.
#[test]
#[should_panic(expected = ": L1: ")]
fn a_backup_just_after_a_restore_has_a_unit_without_its_file() {
    check(async || {
        run(Backup).await;
        at_next("Operator write /muster/units/quick", DelayRequest(seconds(1)));
        let restore_and_back_up = async {
            until_triggered().await;
            run(Restore(false)).await;
            at_next("Operator write /muster/files", DelayRequest(seconds(1)));
            until_triggered().await;
            run(Backup).await;
        };
        join(submit(QUICK), restore_and_back_up).await;
        wait(20).await;
        change(QUICK, Do::Destroy).await;
        wait(20).await;
        run(Restore(false)).await;
    });
}
