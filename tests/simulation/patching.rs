//! Scripted patch rollouts and reboot policies. m1 is the canary, because it alone runs a unit.

use muster_model::records::patch::{PatchExclusion, RolloutStage, UpdateKind};
use muster_ops::patch::PatchChange;
use muster_reboot::patch::driver::DriverVerb;

use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::machine::id;
use crate::operations::Operation::{self, *};
use crate::packages::Packages;
use crate::process::Role::*;
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::{CHECKED, QUICK};
use crate::world::{Setup, now, seconds, simulate, with};

const CLOSED_WINDOW: &str = "windows = [{ start = '12:00', length = '1h', time_zone = 'UTC' }]";

/// Runs a script on four machines that are offered version 1.
pub fn check(script: impl AsyncFnOnce() + Copy + Send + 'static) {
    for seed in 1..=2 {
        let outcome = simulate(
            seed,
            Setup { machines: 4, soft_reboots: seed == 2, ..Setup::default() },
            async move || {
                boot().await;
                submit_on(1, &[QUICK]).await;
                run(Publish).await;
                script().await;
                require!(with(|world| world.faults.triggers.is_empty()), "a trigger has not fired");
                crate::liveness::settle().await;
            },
        );
        crate::command_line::print_trace(&outcome);
        outcome.assert_no_finding(format!("the scenario with seed {seed}"));
    }
}

pub fn packages<T>(number: usize, access: impl FnOnce(&mut Packages) -> T) -> T {
    with(|world| access(&mut world.machines[number].packages))
}

pub fn versions() -> [u32; 4] {
    std::array::from_fn(|number| packages(number, |it| it.installed))
}

pub fn reboots() -> [u64; 4] {
    std::array::from_fn(|number| with(|world| world.machines[number].boots - 1))
}

pub async fn until_stage(stage: RolloutStage) {
    until(&format!("{stage:?}"), |world| world.rollout().is_some_and(|it| it.stage == stage)).await;
}

async fn until_canary_installs() {
    until("the installation", |world| world.running_verb(1) == Some(DriverVerb::Install)).await;
}

/// Waits for a stop, and checks that it is notified once.
pub async fn until_stopped(reason: &str) {
    until("a stop", |world| world.rollout().is_some_and(|it| it.stop.is_some())).await;
    wait(40).await;
    let sent: Vec<_> =
        (0..4).flat_map(|number| packages(number, |it| std::mem::take(&mut it.notifications))).collect();
    require!(sent.len() == 1 && sent[0].contains(reason), "expected {reason:?}, notified {sent:?}");
}

pub async fn resume(skip: &[usize]) {
    run(Patch(PatchChange::Resume(skip.iter().copied().map(id).collect()))).await;
}

#[test]
fn all_get_the_canarys_version_and_one_reboot_although_their_services_restart() {
    check(async || {
        at_next("m1 runs its driver: install", Then(Restart(Rebootd)));
        at_next("m2 runs its driver: install", Then(Restart(Agent)));
        run(Operation::start_patching(20)).await;
        until_canary_installs().await;
        assert!(with(|world| !world.machines[1].manager.has_processes(&name(QUICK.unit))));
        until_stage(RolloutStage::Soaking).await;
        assert_eq!((versions(), until_state(QUICK.unit, State::Running).await), ([0, 1, 0, 0], 1));
        run(Publish).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!((versions(), reboots()), ([1; 4], [1; 4]));
    });
}

#[test]
fn a_failure_after_ten_minutes_reaches_only_the_canary_and_blocks_the_schedule() {
    check(async || {
        run(SchedulePatching("00:01,14 UTC", 720, UpdateKind::All)).await;
        until_stage(RolloutStage::Soaking).await;
        wait(600).await;
        inject(1, Crash(name(QUICK.unit)));
        until_stopped("m1: quick.service has failed").await;
        wait(200).await;
        run(Patch(PatchChange::Cancel)).await;
        wait(30).await;
        assert_eq!((versions(), with(|world| world.rollout().unwrap().order.number)), ([0, 1, 0, 0], 1));
    });
}

#[test]
fn a_resumed_rollout_brings_the_failed_unit_back_to_the_canary() {
    check(async || {
        run(Operation::start_patching(30)).await;
        until_stage(RolloutStage::Soaking).await;
        inject(1, Crash(name(QUICK.unit)));
        until_stopped("quick.service").await;
        assert_ne!(until_state(QUICK.unit, State::Running).await, 1);
        resume(&[]).await;
        wait(15).await;
        assert_eq!(until_state(QUICK.unit, State::Running).await, 1);
    });
}

#[test]
fn the_first_failed_return_stops_the_rollout() {
    check(async || {
        submit_on(1, &[CHECKED]).await;
        wait(10).await;
        run(Operation::start_patching(30)).await;
        until_stage(RolloutStage::Returning).await;
        let unit = name(CHECKED.unit);
        until("the return", |world| world.serving_copies(&unit).iter().any(|(number, _)| *number == 1)).await;
        inject(1, FailHealthCheck(unit.clone(), seconds(50)));
        until_stopped("m1: checked.service has failed on its return").await;
        // The unit has started at first, for the drain and for the return.
        assert_eq!(with(|world| world.history.starts[&unit].len()), 3);
        resume(&[]).await;
        until_stage(RolloutStage::Done).await;
    });
}

#[test]
fn a_host_service_that_no_longer_runs_stops_the_rollout_at_the_canary() {
    check(async || {
        packages(1, |packages| packages.stops_service = true);
        run(Operation::start_patching(5)).await;
        until_stopped("m1: host.service ran before the installation").await;
        assert_eq!(versions(), [0, 1, 0, 0]);
        // The next version must bring it back.
        for operation in [Patch(PatchChange::Cancel), Publish, Operation::start_patching(5)] {
            run(operation).await;
        }
        until_stage(RolloutStage::Installing).await;
        until_stopped("m1: host.service ran before the installation").await;
    });
}

#[test]
fn only_a_new_failure_of_a_local_unit_stops_the_rollout() {
    check(async || {
        for number in 0..4 {
            packages(number, |it| it.failed_units.insert("before.service".into()));
        }
        run(Operation::start_patching(30)).await;
        until_stage(RolloutStage::Soaking).await;
        packages(1, |it| it.failed_units.insert("new.service".into()));
        until_stopped("new.service").await;
        // The next version must repair what this one has broken.
        for operation in [Patch(PatchChange::Cancel), Publish, Operation::start_patching(30)] {
            run(operation).await;
        }
        until_canary_installs().await;
        until_stopped("m1: new.service").await;
        packages(1, |it| it.failed_units.remove("new.service"));
        resume(&[]).await;
        wait(29).await;
        assert_eq!(versions(), [0, 2, 0, 0]);
        until_stage(RolloutStage::Done).await;
    });
}

#[test]
fn a_failed_freeze_or_installation_stops_before_the_next_machine() {
    check(async || {
        packages(0, |it| it.failing_verb = Some(DriverVerb::Freeze));
        run(Operation::start_patching(5)).await;
        until_stopped("m0: the freeze failed").await;
        [0, 2, 3]
            .into_iter()
            .for_each(|number| packages(number, |it| it.failing_verb = Some(DriverVerb::Install)));
        resume(&[]).await;
        until_stage(RolloutStage::Soaking).await;
        // No scheduler stops the rollout between the first failure and the next machine's turn.
        until("a second installation", |world| [0, 2, 3].iter().any(|it| world.running_verb(*it).is_some()))
            .await;
        with(|world| world.setup.schedulers = vec![usize::MAX]);
        (0..4).for_each(|number| inject(number, Restart(Agent)));
        wait(40).await;
        with(|world| world.setup.schedulers.clear());
        inject(1, Restart(Agent));
        until_stopped("the installation failed").await;
        assert_eq!((0..4).map(|number| packages(number, |it| it.installations)).sum::<u32>(), 2);
    });
}

#[test]
fn cancelling_lets_the_installation_finish_and_the_next_rollout_reboots() {
    check(async || {
        run(Operation::start_patching(5)).await;
        until_canary_installs().await;
        run(Patch(PatchChange::Cancel)).await;
        wait(60).await;
        assert_eq!((versions(), reboots()), ([0, 1, 0, 0], [0; 4]));
        assert!(with(|world| world.lock_holders().is_empty()));
        run(Operation::start_patching(5)).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!(reboots(), [1; 4]);
    });
}

#[test]
fn a_closed_window_or_a_pause_postpones_only_the_reboot() {
    for is_pause in [false, true] {
        check(async move || {
            run(Operation::start_patching(5)).await;
            until_canary_installs().await;
            run(if is_pause { Patch(PatchChange::Pause) } else { SetPolicy(CLOSED_WINDOW) }).await;
            wait(120).await;
            assert_eq!(
                (versions(), reboots(), with(|world| world.lock_holders().len())),
                ([0, 1, 0, 0], [0; 4], 0)
            );
            run(if is_pause { Patch(PatchChange::Resume([].into())) } else { SetPolicy("") }).await;
            until_stage(RolloutStage::Done).await;
            assert_eq!((reboots(), packages(1, |it| it.installations)), ([1; 4], 1));
        });
    }
}

#[test]
fn a_power_cut_during_the_installation_names_the_repair() {
    for downtime in [5, 60] {
        check(async move || {
            at_next("m1 runs its driver: install", Then(PowerCut(seconds(downtime))));
            run(Operation::start_patching(5)).await;
            until_stopped("run `repair-it` there").await;
            assert_eq!(versions(), [0; 4]);
            resume(&[]).await;
            until_stage(RolloutStage::Done).await;
            assert_eq!(versions(), [1; 4]);
        });
    }
}

#[test]
fn a_lost_canary_stops_the_rollout_and_another_replaces_it_if_skipped() {
    for (downtime, reason) in [(3, "rebooted unexpectedly"), (60, "m1: unreachable")] {
        check(async move || {
            run(Operation::start_patching(20)).await;
            until_stage(RolloutStage::Soaking).await;
            inject(1, PowerCut(seconds(downtime)));
            until_stopped(reason).await;
            resume(&[1]).await;
            until_stage(RolloutStage::Installing).await;
            until_stage(RolloutStage::Soaking).await;
            assert_eq!(versions().iter().sum::<u32>(), 2);
        });
    }
}

#[test]
fn an_update_that_breaks_the_agent_stops_the_rollout() {
    check(async || {
        run(Operation::start_patching(20)).await;
        until_stage(RolloutStage::Soaking).await;
        inject(1, Kill(Agent, seconds(90)));
        // The new rebootd publishes that its machine runs no agent.
        inject(1, Kill(Rebootd, seconds(15)));
        until_stopped("m1: unreachable").await;
    });
}

#[test]
fn no_new_scheduler_outage_or_clock_shortens_the_soak() {
    check(async || {
        run(Operation::start_patching(90)).await;
        until_stage(RolloutStage::Soaking).await;
        let began = now();
        inject(with(|world| world.scheduler().unwrap()), Kill(Agent, seconds(7)));
        (0..4).for_each(|number| inject(number, SetClockError(7200)));
        wait(20).await;
        inject(0, Outage(seconds(60)));
        until_stage(RolloutStage::Installing).await;
        assert!(now() - began >= seconds(140), "{:?}", now() - began);
    });
}

#[test]
fn a_plan_installs_nothing_and_leaves_out_absent_and_differing_machines() {
    check(async || {
        run(Publish).await;
        packages(2, |it| it.offered = 4);
        inject(3, PowerCut(seconds(40)));
        run(Patch(PatchChange::Plan(Operation::soak(5)))).await;
        until_stage(RolloutStage::Planned).await;
        run(Publish).await;
        run(Patch(PatchChange::Start(Default::default(), Some(7)))).await;
        wait(60).await;
        assert_eq!(versions(), [0; 4]);
        run(Patch(PatchChange::Start(Default::default(), Some(1)))).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!((versions(), reboots()), ([2, 2, 0, 0], [0, 0, 0, 1]));
        let excluded: Vec<_> = with(|world| world.rollout().unwrap().excluded.into_values().collect());
        assert!(
            matches!(excluded[..], [PatchExclusion::Held { .. }, PatchExclusion::Absent]),
            "{excluded:?}"
        );
    });
}

#[test]
fn progress_and_requests_without_an_order_install_nothing() {
    check(async || {
        run(Patch(PatchChange::Plan(Operation::soak(5)))).await;
        until_stage(RolloutStage::Planned).await;
        let key = "/muster/patch/default/progress";
        let plan = with(|world| world.store.text(key).unwrap().to_string());
        let running = plan
            .replacen("\"desired\":\"planned", "\"desired\":\"running", 1)
            .replace("planned", "installing");
        for progress in [running.clone(), running.replace("\"number\":1", "\"number\":2")] {
            run(Write(key, progress)).await;
            run(Write("/muster/reboot/default/requests/m1", r#"{"reason":"by hand","patch":true}"#.into()))
                .await;
            wait(30).await;
        }
        assert_eq!((versions(), reboots()), ([0; 4], [0; 4]));
    });
}

#[test]
fn a_policy_applies_without_a_restart_and_an_invalid_one_blocks_reboots() {
    check(async || {
        run(Write("/muster/reboot/default/policy", r#"{"block_command":"/bin/true"}"#.into())).await;
        run(Reboot(3)).await;
        wait(30).await;
        assert_eq!(reboots(), [0; 4]);
        run(SetPolicy("schedule = '00:03 UTC'")).await;
        wait(400).await;
        assert_eq!(reboots(), [1, 1, 1, 2]);
    });
}

#[test]
fn only_a_new_crash_loop_of_a_host_service_stops_the_rollout() {
    for earlier_restarts in [0, 50] {
        check(async move || {
            packages(1, |host| host.restarts = earlier_restarts);
            run(Operation::start_patching(30)).await;
            until_stage(RolloutStage::Soaking).await;
            wait(10).await;
            packages(1, |host| host.restarts += 3);
            if earlier_restarts == 0 {
                until_stopped("host.service keeps restarting").await;
                resume(&[]).await;
            }
            until("the last installation", |world| {
                world.machines.iter().all(|machine| machine.packages.installations > 0)
            })
            .await;
        });
    }
}
