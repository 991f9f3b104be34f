//! Scripted runs. Each one keeps a bug from coming back; the properties are its assertions.

use muster_model::records::reboot::{RebootGroup, RebootPhase, RebootRecord};

use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::operations::Operation::*;
use crate::operations::UnitOperation;
use crate::process::Role::*;
use crate::script::*;
use crate::store::MemberState;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{Setup, seconds, simulate, with};

/// Runs a script under `SIMULATE_COUNT` seeds on a booted cluster, and lets the cluster settle.
pub fn check_with(setup: Setup, script: impl AsyncFnOnce() + Copy + Send + 'static) {
    for seed in 1..=crate::command_line::option("COUNT").unwrap_or(2) {
        let outcome = simulate(seed, setup.clone(), async move || {
            boot().await;
            script().await;
            let unused = with(|world| world.faults.triggers.clone());
            require!(unused.is_empty(), "the scenario's triggers {unused:?} have not fired");
            crate::liveness::settle().await;
        });
        crate::command_line::print_trace(&outcome);
        outcome.assert_no_finding(format!("the scenario with seed {seed}"));
    }
}

/// Three machines, of which m0 is the scheduler.
pub fn usual() -> Setup {
    Setup { schedulers: vec![0], ..Setup::default() }
}

pub fn check(script: impl AsyncFnOnce() + Copy + Send + 'static) {
    check_with(usual(), script);
}

/// Starts units on m1, and gives them time to run.
pub async fn launch(workloads: &[Workload]) {
    submit_on(1, workloads).await;
    wait(8).await;
}

/// Starts one replica on each of the first three machines, under a budget of one.
async fn launch_with_budget(template: Workload) {
    run(SetBudget(name(template.unit), 1)).await;
    submit(template).await;
    wait(15).await;
}

fn job(file: &'static str) -> Workload {
    Workload { file, ..JOB }
}

#[test]
fn read_replicas_do_not_count_toward_the_quorum_of_a_reboot() {
    check_with(Setup { machines: 5, read_replicas: 2, ..usual() }, async || {
        inject(2, Member(MemberState::Down, seconds(40)));
        run(Reboot(1)).await;
    });
}

#[test]
fn a_voter_whose_shutdown_is_overdue_stays_ahead_of_the_next_voter() {
    check_with(Setup { hook_time: seconds(10), ..usual() }, async || {
        run(SetRebootSlots(2)).await;
        // m1 asks first but drains second, so neither yields to the other before its last check.
        at_next(
            &format!("m1/Rebootd write {}", RebootGroup::default().semaphore_key()),
            DelayReply(seconds(3)),
        );
        // After ten minutes, m2 notes the delay in its record, which is then newer than that of m1.
        inject(2, DelayNextShutdown(seconds(620)));
        run(Reboot(1)).await;
        wait(1).await;
        run(Reboot(2)).await;
        until("both voters to be leaving", |world| {
            [1, 2].into_iter().all(|number| {
                let key = RebootGroup::default().record_key(&crate::machine::id(number));
                world
                    .store
                    .read::<RebootRecord>(&key)
                    .is_some_and(|record| record.phase == RebootPhase::Leaving)
            })
        })
        .await;
    });
}

#[test]
fn an_offline_start_leaves_running_units_alone() {
    check(async || {
        launch(&[QUICK, PLAIN]).await;
        inject(1, Outage(seconds(100)));
        inject(1, PowerCut(seconds(1)));
        wait(5).await;
        // A local unit has taken the name, so that every agent finds one saved unit missing.
        with(|world| world.machines[1].manager.other_files.insert(name(PLAIN.unit), "[Service]\n".into()));
        until_state(QUICK.unit, State::Running).await;
        inject(1, Kill(Agent, seconds(1)));
    });
}

#[test]
fn a_global_unit_starts_again_if_its_removal_is_undone_during_the_stop() {
    check(async || {
        submit(GLOBAL).await;
        wait(5).await;
        run(SetEdge(1, false)).await;
        until_state(GLOBAL.unit, State::Stopping).await;
        run(SetEdge(1, true)).await;
    });
}

#[test]
fn a_queued_run_is_not_taken_for_a_success() {
    check(async || {
        let first =
            Workload { file: "[Service]; ExecStartPre=/root/work 40; ExecStart=/root/work hold", ..PLAIN };
        let job = job(
            "[Unit]; After=plain.service; [Service]; Type=oneshot; ExecStart=/root/work 1; [X-Muster]; Schedule=yearly",
        );
        launch(&[first, job]).await;
        change(job, UnitOperation::RunNow).await;
        wait(2).await;
        inject(1, Kill(Agent, seconds(1)));
    });
}

#[test]
fn a_lease_loss_is_noticed_although_a_timer_has_restarted_the_guard() {
    check_with(Setup { machines: 1, voters: 1, ..usual() }, async || {
        submit_on(0, &[GUARDED, TIMED, TIMER]).await;
        wait(3).await;
        inject(0, Kill(Agent, seconds(20)));
        inject(0, Outage(seconds(25)));
    });
}

#[test]
fn a_job_that_succeeds_during_an_outage_does_not_run_again() {
    check(async || {
        let job = job("[Service]; Type=oneshot; ExecStart=/root/work 3; [X-Muster]; Schedule=yearly");
        launch(&[GUARDED, job]).await;
        change(job, UnitOperation::RunNow).await;
        until_state(job.unit, State::Start).await;
        inject(1, Outage(seconds(20)));
        inject(1, Kill(Agent, seconds(1)));
    });
}

#[test]
fn an_error_before_the_start_of_a_long_job_does_not_fail_its_run() {
    check(async || {
        let job = job("[Service]; Type=oneshot; ExecStart=/root/work 25; [X-Muster]; Schedule=yearly");
        launch(&[job]).await;
        at_next("m1/Agent systemd Reload", LoseReply);
        change(job, UnitOperation::RunNow).await;
        until_state(job.unit, State::Start).await;
    });
}

#[test]
fn an_old_error_does_not_refuse_a_job_whose_start_is_under_way() {
    check(async || {
        let job = job("[Service]; Type=oneshot; ExecStart=/root/work 3; [X-Muster]; Schedule=yearly");
        launch(&[job]).await;
        at_next("m1/Agent systemd Reload", LoseRequest);
        change(job, UnitOperation::RunNow).await;
        until("the error", |world| world.faults.triggers.is_empty()).await;
        at_next("m1/Agent systemd StartUnit job.service", DelayRequest(seconds(22)));
        until_state(job.unit, State::Start).await;
    });
}

#[test]
fn a_late_unit_state_does_not_replace_a_newer_one() {
    check(async || {
        launch(&[QUICK]).await;
        at_next("write /muster/machines/m1/units/", DelayRequest(seconds(7)));
        change(QUICK, UnitOperation::Stop).await;
        wait(1).await;
        change(QUICK, UnitOperation::Start).await;
    });
}

#[test]
fn a_drain_continues_after_a_failed_placement_write() {
    check(async || {
        launch_with_budget(DATABASE).await;
        at_next("write /muster/schedule/", LoseRequest);
        run(Drain(1, true)).await;
        wait(1).await;
    });
}

#[test]
fn a_stale_mirror_of_the_leases_does_not_shorten_the_wait_for_a_stop() {
    check(async || {
        let job = job("[Service]; Type=oneshot; ExecStart=/root/work 100 hold; [X-Muster]; Schedule=yearly");
        launch(&[job]).await;
        wait(32).await;
        inject(0, LagWatches("/muster/guards", seconds(45)));
        change(job, UnitOperation::RunNow).await;
        until_state(job.unit, State::Start).await;
        inject(1, Partition(seconds(60)));
    });
}

#[test]
fn stale_mirrors_do_not_release_the_budget_slots_of_a_reboot() {
    let setup =
        Setup { machines: 5, voters: 5, drains_before_reboot: false, hook_time: seconds(5), ..usual() };
    check_with(setup, async || {
        launch_with_budget(DATABASE).await;
        run(SetRebootSlots(2)).await;
        inject(0, LagWatches("/muster/reboot", seconds(20)));
        inject(0, LagWatches("/coreos.com", seconds(20)));
        run(Reboot(1)).await;
        wait(1).await;
        run(Reboot(2)).await;
        wait(30).await;
        run(SetBudget(name(DATABASE.unit), 3)).await;
    });
}

#[test]
fn a_machine_that_reboots_without_a_drain_accepts_no_units() {
    let setup = Setup { machines: 4, drains_before_reboot: false, hook_time: seconds(40), ..usual() };
    check_with(setup, async || {
        launch_with_budget(DATABASE).await;
        for operation in [Reboot(3), Cordon(0, true), Drain(1, true), Drain(2, true)] {
            run(operation).await;
            wait(1).await;
        }
    });
}

#[test]
fn a_late_assignment_from_a_deposed_scheduler_starts_no_second_copy() {
    check_with(Setup { machines: 4, schedulers: vec![0, 3], ..usual() }, async || {
        let first = with(|world| world.scheduler().expect("a scheduler"));
        at_next("write /muster/assignments/m1/", DelayRequest(seconds(25)));
        submit_on(1, &[GUARDED]).await;
        inject(first, Kill(Agent, seconds(40)));
        run(Drain(1, true)).await;
        wait(15).await;
        inject(3 - first, Kill(Agent, seconds(25)));
    });
}

#[test]
fn replicas_that_never_pass_their_check_do_not_block_a_drain() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; Environment=WARM_UP=never; \
                    [X-Muster]; Replicas=4; Heartbeat=yes; HealthCheck=/root/check %n";
        launch_with_budget(Workload { file, ..WEB }).await;
        run(Drain(0, true)).await;
    });
}

#[test]
fn a_preempting_unit_waits_for_a_victim_that_is_not_reported_yet() {
    check(async || {
        at_next("systemd StartUnit low", KillCaller(seconds(4)));
        submit(VICTIM).await;
        wait(1).await;
        submit(PREEMPTING).await;
    });
}

#[test]
fn a_late_write_leaves_no_heartbeat_or_state_behind() {
    for pattern in ["beats/quick", "write /muster/machines/m1/units/quick"] {
        check(async move || {
            at_next(pattern, DelayRequest(seconds(9)));
            submit_on(1, &[QUICK]).await;
            change(QUICK, UnitOperation::Destroy).await;
        });
    }
}

#[test]
fn a_lost_call_to_systemd_neither_repeats_nor_fails_a_run() {
    for fault in [&LoseRequest, &LoseReply] {
        check(async move || {
            at_next("systemd StartUnit once", fault.clone());
            at_next("systemd StartUnit job", fault.clone());
            launch(&[ONCE, JOB]).await;
            wait(30).await;
        });
    }
}

#[test]
fn a_store_outage_does_not_fail_a_run_that_is_about_to_start() {
    check(async || {
        launch(&[job(
            "[Service]; Type=oneshot; ExecStart=/root/work 1; [X-Muster]; Schedule=2030-01-01 00:00:30",
        )])
        .await;
        at_next("read /muster/files", DelayRequest(seconds(1)));
        until("the run to begin", |world| world.faults.triggers.is_empty()).await;
        inject(1, Outage(seconds(70)));
    });
}

#[test]
fn a_unit_that_is_stopped_while_it_moves_frees_its_slot() {
    check(async || {
        run(SetBudget(name(SLOW_GUARDED.unit), 1)).await;
        launch(&[SLOW_GUARDED]).await;
        run(Drain(1, true)).await;
        until_state(SLOW_GUARDED.unit, State::Stopping).await;
        change(SLOW_GUARDED, UnitOperation::Stop).await;
    });
}

#[test]
fn a_soft_reboot_does_not_trust_the_reports_of_a_killed_agent() {
    check_with(Setup { soft_reboots: true, drains_before_reboot: false, ..usual() }, async || {
        launch(&[QUICK]).await;
        at_next("m1 runs its hook", Then(Kill(Agent, seconds(30))));
        run(Reboot(1)).await;
        // The machine returns before its reports expire, and rebootd checks it before an agent has replaced them.
        until("the shutdown", |world| world.machines[1].manager.is_shutting_down).await;
        with(|world| world.power_off(1, seconds(1), true));
        at_next("m1/Agent ", KillCaller(seconds(5)));
        wait(40).await;
    });
}

#[test]
fn a_timer_that_was_refused_while_the_agent_died_is_started_again() {
    check(async || {
        launch(&[TIMED, TIMER]).await;
        run(Cordon(0, true)).await;
        at_next("read /muster/assignments/m2/tick.timer", Then(DelaySignals(seconds(5))));
        inject(1, Partition(seconds(40)));
        until("the timer to move", |world| world.faults.triggers.is_empty()).await;
        wait(1).await;
        inject(2, Kill(Agent, seconds(2)));
    });
}

#[test]
fn replicas_that_missed_a_request_while_unplaced_move_within_the_budget() {
    check(async || {
        launch_with_budget(DATABASE).await;
        for operation in [Cordon(0, true), Cordon(2, true), Drain(1, true), Drain(2, true)] {
            run(operation).await;
        }
        wait(2).await;
        change(DATABASE, UnitOperation::Update).await;
        wait(5).await;
        run(Cordon(0, false)).await;
    });
}

#[test]
fn replicas_that_have_not_confirmed_a_start_keep_their_budget() {
    check_with(Setup { drains_before_reboot: false, ..usual() }, async || {
        run(SetBudget(name(WEB.unit), 1)).await;
        launch(&[WEB]).await;
        wait(20).await;
        run(Reboot(1)).await;
        inject(1, LagWatches("/muster/assignments", seconds(60)));
        change(WEB, UnitOperation::Start).await;
        wait(70).await;
        run(CancelReboot(1)).await;
    });
}

#[test]
fn a_late_write_leaves_no_record_of_a_cancelled_reboot() {
    check(async || {
        at_next("write /muster/reboot/default/holders", DelayRequest(seconds(7)));
        run(Reboot(1)).await;
        wait(1).await;
        run(CancelReboot(1)).await;
        wait(10).await;
    });
}

#[test]
fn a_restart_follows_a_guarded_start_whose_reply_was_lost() {
    check(async || {
        at_next("m1 muster-guard.service is Start", Then(Kill(Agent, seconds(5))));
        submit_on(1, &[GUARDED]).await;
        until_state(GUARDED.unit, State::Running).await;
        change(GUARDED, UnitOperation::Restart).await;
    });
}

#[test]
fn a_start_from_an_outdated_assignment_is_no_failure_of_the_unit() {
    check(async || {
        launch(&[QUICK]).await;
        at_next(&format!("m1/Agent read /muster/assignments/m1/{}", QUICK.unit), DelayRequest(seconds(1)));
        change(QUICK, UnitOperation::Restart).await;
        until("the agent to confirm its assignment", |world| world.faults.triggers.is_empty()).await;
        inject(1, LagWatches("/muster/assignments", seconds(5)));
        change(QUICK, UnitOperation::Stop).await;
        let key = muster_model::unit_state_key(&crate::machine::id(1), &name(QUICK.unit));
        for _ in 0..8 {
            wait(1).await;
            let state = with(|world| world.store.read::<serde_json::Value>(&key)).expect("a state");
            require!(state["problem"].is_null(), "the unit has an error: {state}");
        }
    });
}

#[test]
fn a_lost_start_is_repeated_although_the_clock_was_set_back() {
    check(async || {
        launch(&[ONCE]).await;
        inject(1, SetClockError(-3600));
        at_next("m1/Agent systemd StartUnit once.service", LoseRequest);
        change(ONCE, UnitOperation::Start).await;
        until("the second run", |world| world.history.starts[&name(ONCE.unit)].len() == 2).await;
    });
}

#[test]
fn a_guarded_unit_waits_for_an_old_copy_that_the_scheduler_has_not_seen_yet() {
    check(async || {
        inject(0, LagWatches("/muster/machines", seconds(20)));
        submit(SLOW_GUARDED).await;
        let first = until_state(SLOW_GUARDED.unit, State::Running).await;
        change(SLOW_GUARDED, UnitOperation::Move((first + 1) % 3)).await;
    });
}
