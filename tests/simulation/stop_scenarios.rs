//! Scripted races between a planned stop and a change of the copy that it stops.
//!
//! The scripts observe only heartbeats, processes and placements, so they do not depend on who times a stop.

use std::time::Duration;

use tokio::time::sleep;

use muster_model::records::budget::Budget;
use muster_model::records::heartbeat::parse_heartbeat_key;
use muster_model::records::unit::PlacementRecord;

use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::machine::{id, number_of};
use crate::operations::Operation::*;
use crate::operations::{UnitOperation as Do, budget_key};
use crate::process::Role::Agent;
use crate::scenarios::{check, check_with, launch, usual};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{Setup, World, millis, seconds, with};

/// Serves as soon as it starts, and has the default `UpdateDrain=` of 5 s.
const SITE: Workload = Workload {
    unit: "site.service",
    file: "[Service]; ExecStart=/root/work hold; Restart=always; RestartSec=3; \
           [X-Muster]; Update=rolling; UpdateHealthy=5s; Heartbeat=yes",
    operations: &[Do::Start],
};

fn is_listed(world: &World, number: usize, unit: &str) -> bool {
    let keys = world.store.keys(&muster_model::machine_dir(&id(number)));
    keys.iter().filter_map(|key| parse_heartbeat_key(key)).any(|(listed, _)| listed.as_str() == unit)
}

async fn until_listed(number: usize, unit: &str) {
    until(&format!("a heartbeat of {unit} on m{number}"), |world| is_listed(world, number, unit)).await;
}

async fn until_unlisted(number: usize, unit: &str) {
    until(&format!("{unit} on m{number} to leave discovery"), |world| !is_listed(world, number, unit)).await;
}

async fn until_triggered() {
    until("the trigger", |world| world.faults.triggers.is_empty()).await;
}

/// Returns when the latest process of a copy began, or zero if it has had none.
fn began_at(world: &World, number: usize, unit: &str) -> Duration {
    world.history.copies.get(&(number, name(unit))).map_or(Duration::ZERO, |copy| copy.began_at)
}

/// Lets A1 and A5 judge although a fault has widened a race.
fn forget_faults() {
    with(|world| world.history.services.forget_faults());
}

/// Hides the changes of unit states and heartbeats from the scheduler on m0.
fn delay_reports(time: Duration) {
    inject(0, LagWatches("/muster/machines", time));
    forget_faults();
}

/// Moves [`SITE`] from m1 by way of m2 to m0, until both old copies have left service discovery.
async fn drain_two_old_copies() {
    launch(&[SITE]).await;
    change(SITE, Do::Move(2)).await;
    until_listed(2, SITE.unit).await;
    change(SITE, Do::Move(0)).await;
    run(Cordon(2, true)).await;
    until_unlisted(1, SITE.unit).await;
}

/// Lets `operation` make the move of [`drain_two_old_copies`] fail. The scheduler learns that from m2, and returns the
/// unit to m1 without seeing that the copy there is in service discovery again.
async fn fail_move(operation: impl Future<Output = ()>) {
    for _ in ["the heartbeat", "the unit state"] {
        at_next("write /muster/machines/m1/", DelayRequest(millis(300)));
    }
    operation.await;
    until_triggered().await;
    sleep(millis(150)).await;
    delay_reports(seconds(5));
}

#[test]
fn a_copy_that_has_kept_its_heartbeat_through_a_restart_drains_before_the_next_one() {
    check(async || {
        let unit = TUNED_GLOBAL.unit;
        run(SetEdge(0, false)).await;
        run(SetEdge(2, false)).await;
        submit(TUNED_GLOBAL).await;
        until_state(unit, State::Running).await;
        let first_start = with(|world| began_at(world, 1, unit));
        // The first restart is ordered while no copy serves, and arrives when the copy on m1 does.
        inject(1, LagWatches("/muster/assignments", seconds(8)));
        run(SetFlag(CONFIG, 1, None)).await;
        wait(2).await;
        run(SetEdge(2, true)).await;
        until("the first restart", |world| began_at(world, 1, unit) > first_start).await;
        wait(3).await;
        // The copy passes its check, but the scheduler still sees it warm up.
        at_next(&format!("write /muster/machines/m1/units/{unit}"), DelayRequest(seconds(3)));
        until_triggered().await;
        forget_faults();
        run(SetFlag(CONFIG, 2, None)).await;
    });
}

#[test]
fn an_update_drains_a_replica_whose_machine_has_just_returned_to_discovery() {
    check_with(Setup { drains_before_reboot: false, hook_time: seconds(10), ..usual() }, async || {
        let file = format!("{}; Replicas=2", SITE.file).leak();
        let replicas = Workload { unit: "site@.service", file, ..SITE };
        submit_on(1, &[replicas]).await;
        run(Unit(name("site@2.service"), Do::Move(2))).await;
        wait(20).await;
        run(Reboot(1)).await;
        until_unlisted(1, "site@1.service").await;
        wait(6).await;
        // The reboot ends after its hook. The scheduler sees neither that nor the heartbeat.
        inject(0, LagWatches("/muster/reboot", seconds(15)));
        inject(0, LagWatches("/muster/assignments", seconds(15)));
        delay_reports(seconds(15));
        run(CancelReboot(1)).await;
        until_listed(1, "site@1.service").await;
        change(replicas, Do::Update).await;
    });
}

#[test]
fn an_update_drains_the_old_copy_to_which_a_drain_has_just_returned_its_unit() {
    check(async || {
        launch(&[SITE]).await;
        change(SITE, Do::Move(2)).await;
        until_unlisted(1, SITE.unit).await;
        wait(3).await;
        delay_reports(seconds(6));
        run(Drain(2, true)).await;
        until_listed(1, SITE.unit).await;
        wait(2).await;
        change(SITE, Do::Update).await;
    });
}

#[test]
fn an_old_copy_drains_again_if_an_update_makes_its_move_fail() {
    check(async || {
        drain_two_old_copies().await;
        // The old copies have almost drained when the update takes their successor out of service discovery.
        sleep(millis(4300)).await;
        fail_move(change(SITE, Do::Update)).await;
    });
}

#[test]
fn an_update_drains_the_old_copy_to_which_a_failed_move_has_just_returned() {
    check(async || {
        drain_two_old_copies().await;
        wait(3).await;
        fail_move(async { inject(0, Crash(name(SITE.unit))) }).await;
        wait(2).await;
        change(SITE, Do::Update).await;
    });
}

#[test]
fn a_cancelled_drain_does_not_let_an_update_stop_the_last_serving_replica() {
    check(async || {
        launch(&[EXCLUSIVE_PAIR]).await;
        until_listed(1, "duo@2.service").await;
        wait(5).await;
        run(Cordon(0, true)).await;
        run(Cordon(2, true)).await;
        change(EXCLUSIVE_PAIR, Do::Update).await;
        until_unlisted(1, "duo@2.service").await;
        // Both replicas lose their placement during the turn of the second. Before the scheduler's next round, there
        // is room again, so the first replica moves and the second waits for it.
        at_next("write /muster/schedule/duo@", DelayReply(millis(200)));
        run(Drain(1, true)).await;
        until_triggered().await;
        at_next("m0/Agent write", DelayReply(seconds(1)));
        sleep(millis(500)).await;
        run(Cordon(2, false)).await;
        wait(2).await;
        forget_faults();
        run(Drain(1, false)).await;
    });
}

#[test]
fn replicas_that_begin_to_serve_before_a_drain_reaches_them_stop_within_the_budget() {
    check(async || {
        let replicas =
            Workload { file: EXCLUSIVE.file.replace("WARM_UP=30", "WARM_UP=4").leak(), ..EXCLUSIVE };
        run(SetBudget(name(replicas.unit), 1)).await;
        submit_on(1, &[replicas]).await;
        inject(1, LagWatches("/muster/assignments", seconds(10)));
        run(Drain(1, true)).await;
    });
}

#[test]
fn replicas_that_begin_to_serve_before_a_changed_key_reaches_them_restart_within_the_budget() {
    check(async || {
        run(SetBudget(name(TUNED.unit), 1)).await;
        submit_on(1, &[TUNED]).await;
        inject(1, LagWatches("/muster/assignments", seconds(10)));
        run(SetFlag(CONFIG, 1, None)).await;
    });
}

#[test]
fn a_reboot_waits_for_a_preempted_replica_whose_next_machine_is_rebooting() {
    check_with(Setup { machines: 4, drains_before_reboot: false, ..usual() }, async || {
        run(SetRebootSlots(2)).await;
        run(Cordon(0, true)).await;
        run(Cordon(3, true)).await;
        submit(SMALL_PAIR).await;
        wait(25).await;
        run(Cordon(3, false)).await;
        let replicas = ["small@1.service", "small@2.service"];
        let victim = replicas.into_iter().find(|unit| with(|world| is_listed(world, 1, unit)));
        inject(3, DelayNextShutdown(seconds(20)));
        forget_faults();
        run(Reboot(3)).await;
        until("the reboot of m3", |world| world.lock_holders() == [3]).await;
        wait(3).await;
        // The cordon keeps the victim off m2 until that machine is about to reboot.
        run(Cordon(2, true)).await;
        submit(Workload { operations: &[Do::Start], ..OVERSIZED }).await;
        until_unlisted(1, victim.expect("a replica on m1")).await;
        run(Reboot(2)).await;
        until("the reboot of m2", |world| world.lock_holders().contains(&2)).await;
        run(Cordon(2, false)).await;
    });
}

/// Starts [`PATIENT`] on m1, and kills the agent there for long enough that the unit moves to m2.
async fn fail_over() {
    run(SetFlag(READY, 0, None)).await;
    launch(&[PATIENT]).await;
    run(Cordon(0, true)).await;
    inject(1, Kill(Agent, seconds(30)));
}

/// Requires that [`PATIENT`] still runs on m1 after its agent has returned, and then ends the successor's wait.
async fn require_old_copy() {
    wait(45).await;
    let machines = with(|world| world.machines_with_processes(&name(PATIENT.unit)));
    require!(machines == [1], "{} runs on the machines {machines:?}", PATIENT.unit);
    run(SetFlag(READY, 0, None)).await;
}

#[test]
fn a_returning_agent_keeps_an_old_copy_whose_crashed_successor_waits_for_a_key() {
    check(async || {
        fail_over().await;
        until("the successor", |world| world.machines[2].manager.has_processes(&name(PATIENT.unit))).await;
        run(Remove(READY)).await;
        wait(1).await;
        inject(2, Crash(name(PATIENT.unit)));
        require_old_copy().await;
    });
}

#[test]
fn a_returning_agent_keeps_an_old_copy_whose_successor_has_lost_its_key_before_the_start() {
    check(async || {
        fail_over().await;
        at_next("m2/Agent read /muster/files", KillCaller(seconds(3)));
        until_triggered().await;
        run(Remove(READY)).await;
        require_old_copy().await;
    });
}

#[test]
fn an_old_copy_whose_stop_was_interrupted_restarts_for_a_changed_key_when_its_unit_returns() {
    check(async || {
        let file = TUNED.file.replace("Replicas=3; ", "").leak();
        let single = Workload { unit: "tuned.service", file, ..TUNED };
        launch(&[single]).await;
        at_next("m1/Agent systemd StopUnit tuned.service", LoseRequest);
        change(single, Do::Move(2)).await;
        until_triggered().await;
        inject(1, Kill(Agent, seconds(3)));
        run(SetFlag(CONFIG, 1, None)).await;
        wait(4).await;
        change(single, Do::Move(1)).await;
    });
}

#[test]
fn a_command_releases_the_budget_slot_of_a_job_that_is_stopped_meanwhile() {
    check(async || {
        let file = "[Service]; Type=oneshot; ExecStart=/root/work 60; [X-Muster]; Schedule=yearly";
        let job = Workload { file, ..JOB };
        run(SetBudget(name(job.unit), 1)).await;
        launch(&[job]).await;
        change(job, Do::RunNow).await;
        until_state(job.unit, State::Start).await;
        run(RunCommand(true)).await;
        until("the slot", |world| {
            let budget = world.store.read::<Budget>(&budget_key(&name(job.unit)));
            budget.is_some_and(|budget| !budget.reserved_slots.is_empty())
        })
        .await;
        change(job, Do::Stop).await;
    });
}

/// Returns how many replicas of `WEB` are placed on each machine.
fn spread(world: &World) -> Vec<usize> {
    let on = |number| {
        (1..=3)
            .filter(|replica| world.placed_on(&name(&format!("web@{replica}.service"))) == Some(number))
            .count()
    };
    (0..3).map(on).collect()
}

#[test]
fn replicas_spread_again_after_reboots_and_patches() {
    let reboots = || (0..3).map(Reboot).collect();
    let patches = || vec![Publish, crate::operations::Operation::start_patching(5)];
    let orders: [fn() -> Vec<crate::operations::Operation>; 3] = [|| vec![Reboot(1)], reboots, patches];
    for operations in orders {
        check(async move || {
            submit(WEB).await;
            wait(20).await;
            for operation in operations() {
                run(operation).await;
            }
            until("the drain", |world| spread(world) != [1, 1, 1]).await;
            crate::liveness::settle().await;
            require!(
                with(|world| spread(world)) == [1, 1, 1],
                "the replicas are not spread: {:?}",
                with(|world| spread(world))
            );
        });
    }
}

#[test]
fn replicas_without_a_check_stay_where_a_reboot_has_put_them() {
    check(async || {
        submit(Workload {
            file: "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=3; Heartbeat=yes",
            ..WEB
        })
        .await;
        wait(20).await;
        run(Reboot(1)).await;
        crate::liveness::settle().await;
        require!(with(|world| spread(world))[1] == 0, "a replica has returned");
    });
}

#[test]
fn a_sidecar_outlasts_the_drain_of_the_replica_that_is_scaled_away() {
    let file =
        "[Service]; ExecStart=/root/work hold; [X-Fleet]; MachineOf=web@%i.service; [X-Muster]; Replicas=3";
    let sidecar = Workload { unit: "side@.service", file, ..WEB };
    check(async move || {
        submit(WEB).await;
        submit(sidecar).await;
        wait(20).await;
        let runs = |world: &World, unit: &str| !world.machines_with_processes(&name(unit)).is_empty();
        let number = with(|world| world.placed_on(&name("web@3.service"))).expect("a placed unit");
        change(WEB, Do::Scale(2)).await;
        change(sidecar, Do::Scale(2)).await;
        until_unlisted(number, "web@3.service").await;
        wait(1).await;
        require!(with(|world| runs(world, "side@3.service")), "the sidecar has stopped during the drain");
    });
}

#[test]
fn a_replica_that_breaks_before_the_stop_of_its_sibling_is_updated_first() {
    let file = "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=3; Update=rolling; UpdateHealthy=5s; Heartbeat=yes";
    check(async move || {
        submit(Workload { file, ..WEB }).await;
        wait(15).await;
        let placement = |unit: &str| {
            with(|world| world.store.read::<PlacementRecord>(&muster_model::placement_key(&name(unit))))
                .expect("a placement")
        };
        let mut replicas = ["web@1.service", "web@2.service", "web@3.service"];
        at_next("Agent read /muster/files", DelayReply(seconds(2)));
        change(WEB, Do::Update).await;
        until_triggered().await;
        // The replica that has its turn comes first.
        replicas.sort_by_key(|unit| std::cmp::Reverse(placement(unit).generation));
        let [first, second, _] = replicas.map(|unit| number_of(&placement(unit).machine.expect("a machine")));
        inject(second, Crash(name(replicas[1])));
        until_unlisted(first, replicas[0]).await;
        let is_repaired = with(|world| world.machines[second].manager.has_processes(&name(replicas[1])));
        require!(is_repaired, "two replicas are down");
    });
}

#[test]
fn a_reboot_waits_for_the_drain_of_a_copy_that_has_just_left_service_discovery() {
    check_with(Setup { drains_before_reboot: false, hook_time: millis(10), ..usual() }, async || {
        submit(SMALL_PAIR).await;
        wait(25).await;
        let replicas = ["small@1.service", "small@2.service"];
        let victim = replicas.into_iter().find(|unit| with(|world| is_listed(world, 1, unit)));
        submit(Workload { operations: &[Do::Stop], ..OVERSIZED }).await;
        change(OVERSIZED, Do::Start).await;
        until_unlisted(1, victim.expect("a replica on m1")).await;
        run(Reboot(1)).await;
    });
}

#[test]
fn a_global_copy_drains_while_a_sibling_that_must_leave_still_serves() {
    check(async || {
        run(SetEdge(0, false)).await;
        submit(TUNED_GLOBAL).await;
        wait(20).await;
        at_next("m1/Agent write /muster/machines/m1/stops", DelayRequest(seconds(2)));
        run(SetEdge(1, false)).await;
        until_triggered().await;
        forget_faults();
        run(SetFlag(CONFIG, 1, None)).await;
    });
}

#[test]
fn a_reboot_drains_a_copy_that_reaches_its_machine_during_the_hooks() {
    check_with(Setup { drains_before_reboot: false, hook_time: seconds(10), ..usual() }, async || {
        let file = "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=1; Heartbeat=yes";
        let site = Workload { file, ..WEB };
        submit_on(2, &[site]).await;
        wait(8).await;
        run(Cordon(0, true)).await;
        inject(0, LagWatches("/muster/reboot", seconds(4)));
        run(Reboot(1)).await;
        until("the hook", |world| world.machines[1].hook_ends_at > crate::world::now()).await;
        change(site, Do::Scale(2)).await;
        until_listed(1, "web@2.service").await;
        forget_faults();
    });
}

#[test]
fn a_preempted_copy_that_waits_for_its_permit_keeps_its_process_id() {
    check(async || {
        submit(SMALL_PAIR).await;
        wait(25).await;
        let mut replicas = ["small@1.service", "small@2.service"];
        replicas.sort_by_key(|unit| !with(|world| is_listed(world, 1, unit)));
        let other = with(|world| world.placed_on(&name(replicas[1]))).expect("a placed replica");
        inject(other, Crash(name(replicas[1])));
        wait(1).await;
        submit(Workload { operations: &[Do::Start], ..OVERSIZED }).await;
        wait(2).await;
        // The agent reads all states again.
        inject(1, LoseBus);
        wait(3).await;
        let key = muster_model::unit_state_key(&id(1), &name(replicas[0]));
        let state = with(|world| world.store.read::<muster_model::records::unit::UnitState>(&key));
        require!(state.is_some_and(|state| state.main_pid.is_some()), "the copy has no process id");
    });
}

#[test]
fn a_request_that_is_repeated_after_a_lost_reply_gets_its_permit() {
    for delay in [50, 500] {
        check(async move || {
            submit_on(1, &[SITE]).await;
            wait(15).await;
            at_next("m1/Agent write /muster/machines/m1/stops", LoseReply);
            // The scheduler permits the first request before it sees the second.
            at_next("m1/Agent write /muster/machines/m1/stops", DelayRequest(millis(delay)));
            change(SITE, Do::Destroy).await;
            until_triggered().await;
        });
    }
}
