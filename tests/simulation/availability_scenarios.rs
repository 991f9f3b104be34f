//! Scripted planned steps of services that start slowly and have clients. The properties A1 to A5 and S5 judge them.

use muster_model::records::reboot::{RebootGroup, RebootRecord};

use muster_reboot::patch::driver::DriverVerb;

use crate::faults::CallFault::{DelayRequest, Then};
use crate::faults::Fault::*;
use crate::machine::{Power, id};
use crate::operations::Operation::{self, *};
use crate::operations::UnitOperation as Do;
use crate::process::Role;
use crate::scenarios::{check, check_with, launch, usual};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{Setup, World, seconds, with};

fn serving_count(world: &World, workload: Workload) -> usize {
    world.serving_copies(&name(workload.unit)).len()
}

async fn until_serving(workload: Workload, count: usize) {
    until(&format!("{count} serving copies"), |world| serving_count(world, workload) == count).await;
}

/// Starts three copies, and waits until clients know them.
async fn start(workload: Workload) {
    submit(workload).await;
    until_serving(workload, 3).await;
    wait(70).await;
}

async fn reboot_all() {
    for number in 0..3 {
        run(Reboot(number)).await;
    }
}

pub fn reboot_blocker(world: &World, number: usize) -> String {
    let record = world.store.read::<RebootRecord>(&RebootGroup::default().record_key(&id(number)));
    record.and_then(|it| it.blocked_by).unwrap_or_default()
}

fn machine_of(unit: &str) -> usize {
    with(|world| world.placed_on(&name(unit))).expect("a placed unit")
}

#[test]
fn a_rolling_reboot_waits_until_each_copy_serves_again() {
    for (workload, has_budget) in [(WARMING_SHARDS, false), (WARMING_SHARDS, true), (EXCLUSIVE, false)] {
        check(async move || {
            if has_budget {
                run(SetBudget(name(workload.unit), 1)).await;
            }
            start(workload).await;
            reboot_all().await;
            if workload.unit == WARMING_SHARDS.unit {
                let names_copy =
                    |world: &World, number| reboot_blocker(world, number).contains("serve again");
                until("the wait for a copy", |world| (0..3).any(|number| names_copy(world, number))).await;
            }
        });
    }
}

#[test]
fn a_reboot_in_place_takes_the_copies_out_of_discovery_first() {
    for workload in [WEB, CHECKED_GLOBAL] {
        check_with(Setup { drains_before_reboot: false, ..usual() }, async move || {
            start(workload).await;
            reboot_all().await;
        });
    }
}

#[test]
fn a_cancelled_reboot_returns_the_copies_to_discovery() {
    check_with(Setup { drains_before_reboot: false, hook_time: seconds(20), ..usual() }, async || {
        start(WEB).await;
        run(Reboot(1)).await;
        wait(10).await;
        run(CancelReboot(1)).await;
    });
}

#[test]
fn a_copy_that_is_still_starting_stays_out_of_discovery_during_a_reboot() {
    check_with(Setup { drains_before_reboot: false, hook_time: seconds(10), ..usual() }, async || {
        start(WEB).await;
        let number = machine_of("web@2.service");
        inject(number, FailHealthCheck(name("web@2.service"), seconds(25)));
        wait(20).await;
        // The check passes again during the hook. The failure must not excuse what follows.
        with(|world| world.history.services.forget_faults());
        run(Reboot(number)).await;
    });
}

#[test]
fn an_unlock_ends_the_wait_for_a_copy_that_does_not_return() {
    check(async || {
        start(WARMING_SHARDS).await;
        run(Reboot(1)).await;
        until("the wait for a copy", |world| reboot_blocker(world, 1).contains("serve again")).await;
        run(Unlock(1)).await;
        wait(5).await;
        let record = with(|world| world.store.text(&RebootGroup::default().record_key(&id(1))).is_some());
        require!(
            !record && with(|world| serving_count(world, WARMING_SHARDS)) == 2,
            "the reboot still waits"
        );
    });
}

#[test]
fn every_planned_stop_leaves_discovery_first() {
    let steps: [(Workload, fn() -> Operation); 7] = [
        (WEB, || Drain(1, true)),
        (WEB, || Unit(name(WEB.unit), Do::Scale(2))),
        (WEB, || Unit(name("web@1.service"), Do::Move((machine_of("web@1.service") + 1) % 3))),
        (EXCLUSIVE, || Drain(1, true)),
        (TUNED, || SetFlag(CONFIG, 1, None)),
        (TUNED_GLOBAL, || SetFlag(CONFIG, 1, None)),
        (CHECKED_GLOBAL, || SetEdge(1, false)),
    ];
    for (workload, step) in steps {
        check(async move || {
            start(workload).await;
            let stops = |world: &World| world.history.planned_stops;
            run(step()).await;
            until("a stop", |world| stops(world) > 0).await;
        });
    }
}

#[test]
fn a_restart_after_an_update_keeps_the_old_process_out_of_discovery() {
    check(async || {
        start(TUNED).await;
        change(TUNED, Do::Update).await;
        wait(90).await;
        run(SetFlag(CONFIG, 1, None)).await;
    });
}

#[test]
fn an_update_counts_the_replica_of_a_rebooting_machine_as_unavailable() {
    check(async || {
        start(WARMING_SHARDS).await;
        run(Reboot(1)).await;
        until_serving(WARMING_SHARDS, 2).await;
        inject(1, PowerCut(seconds(40)));
        change(WARMING_SHARDS, Do::Update).await;
        wait(39).await;
        let serving = with(|world| serving_count(world, WARMING_SHARDS));
        require!(serving == 2, "{serving} replicas serve");
    });
}

#[test]
fn replicas_that_stop_before_they_move_take_turns() {
    check(async || {
        launch(&[EXCLUSIVE]).await;
        wait(90).await;
        run(Drain(1, true)).await;
    });
}

#[test]
fn an_unhealthy_replica_counts_against_the_budget() {
    check(async || {
        run(SetBudget(name(WEB.unit), 1)).await;
        start(WEB).await;
        inject(machine_of("web@1.service"), FailHealthCheck(name("web@1.service"), seconds(60)));
        wait(10).await;
        change(WEB, Do::ScaleWithinBudget(2)).await;
        wait(20).await;
        let serving = with(|world| serving_count(world, WEB));
        require!(serving == 2, "{serving} replicas serve");
    });
}

#[test]
fn a_partition_does_not_stop_a_copy_whose_successor_waits_for_a_key() {
    check(async || {
        run(SetFlag(READY, 0, None)).await;
        launch(&[PATIENT]).await;
        run(Remove(READY)).await;
        inject(1, Partition(seconds(30)));
        wait(90).await;
        let serving = with(|world| serving_count(world, PATIENT));
        require!(serving == 1, "{serving} copies serve");
        run(SetFlag(READY, 0, None)).await;
    });
}

#[test]
fn an_outage_of_the_store_moves_nothing() {
    check_with(Setup::default(), async || {
        start(WEB).await;
        inject(0, Outage(seconds(25)));
    });
}

/// Starts two copies on m1 and m2, and waits until clients know them.
async fn start_two(workloads: &[Workload]) {
    run(SetEdge(0, false)).await;
    run(Cordon(0, true)).await;
    for workload in workloads {
        submit(*workload).await;
    }
    wait(2).await;
    run(Cordon(0, false)).await;
    wait(130).await;
}

fn serving_machine(service: &str) -> usize {
    with(|world| {
        let (unit, global_on) = world.serving_members(service).pop_first().expect("a serving copy");
        global_on.or(world.placed_on(&unit)).expect("a placed unit")
    })
}

#[test]
fn a_reboot_waits_for_the_copy_that_an_update_has_restarted() {
    let cases: [(&[Workload], &str); 3] =
        [(&[PAIR], "pair"), (&[WARMING_GLOBAL], "gate"), (&[BLUE, GREEN], "shop")];
    for (workloads, service) in cases {
        check_with(Setup { drains_before_reboot: false, ..usual() }, async move || {
            start_two(workloads).await;
            change(workloads[0], Do::Update).await;
            until("a restart", |world| world.serving_members(service).len() == 1).await;
            let number = serving_machine(service);
            run(Reboot(number)).await;
            until("the wait", |world| reboot_blocker(world, number).contains("is the last serving copy"))
                .await;
        });
    }
}

#[test]
fn the_updates_of_two_units_of_one_service_take_turns() {
    check(async || {
        start_two(&[BLUE, GREEN]).await;
        change(BLUE, Do::Update).await;
        change(GREEN, Do::Update).await;
    });
}

#[test]
fn preempted_replicas_leave_in_turn() {
    const EXCLUSIVE_VICTIMS: Workload = Workload {
        file: "[Service]; ExecStart=/root/work hold 0-2; TimeoutStopSec=3; Environment=WARM_UP=15; [X-Muster]; \
               Replicas=2; Memory=300M; Heartbeat=yes; HealthCheck=/root/check %n; OnPartition=stop",
        ..SMALL_PAIR
    };
    for victims in [SMALL_PAIR, EXCLUSIVE_VICTIMS] {
        check(async move || {
            launch(&[victims]).await;
            wait(130).await;
            submit(Workload { operations: &[Do::Start], ..OVERSIZED }).await;
            until_state(OVERSIZED.unit, State::Running).await;
        });
    }
}

#[test]
fn a_reboot_waits_without_its_slot_until_a_broken_copy_is_repaired() {
    check(async || {
        start_two(&[PAIR]).await;
        let (broken, number) = (machine_of("pair@1.service"), machine_of("pair@2.service"));
        inject(broken, FailHealthCheck(name("pair@1.service"), seconds(200)));
        wait(20).await;
        with(|world| world.history.services.forget_faults());
        run(Reboot(number)).await;
        until("the advice", |world| reboot_blocker(world, number).contains("--max-unavailable 100%")).await;
        wait(100).await;
        require!(with(|world| world.lock_holders().is_empty()), "the blocked reboot holds a slot");
        until("the reboot", |world| !world.machines[number].is_on()).await;
    });
}

#[test]
fn a_budget_covers_the_copies_of_a_global_unit() {
    check(async || {
        run(SetRebootSlots(3)).await;
        run(SetBudget(name(WARMING_GLOBAL.unit), 1)).await;
        start(WARMING_GLOBAL).await;
        change(WARMING_GLOBAL, Do::Update).await;
        reboot_all().await;
        for _ in 0..400 {
            let serving = with(|world| serving_count(world, WARMING_GLOBAL));
            require!(serving >= 2, "S5: only {serving} copies serve");
            wait(1).await;
        }
    });
}

#[test]
fn an_update_a_drain_and_a_reboot_rollout_overlap() {
    check(async || {
        run(SetRebootSlots(2)).await;
        let workloads = [PAIR, EXCLUSIVE_PAIR, WARMING_GLOBAL, BLUE, GREEN];
        start_two(&workloads).await;
        for workload in workloads {
            change(workload, Do::Update).await;
        }
        run(Drain(1, true)).await;
        reboot_all().await;
        wait(200).await;
        run(Drain(1, false)).await;
    });
}

#[test]
fn a_reboot_waits_for_a_copy_that_began_to_serve_during_the_shutdown() {
    check(async || {
        submit(WARMING_SHARDS).await;
        wait(30).await;
        let number = machine_of("cold@1.service");
        inject(number, DelayNextShutdown(seconds(45)));
        run(Reboot(number)).await;
        with(|world| world.history.services.forget_faults());
        wait(5).await;
        run(Reboot((number + 1) % 3)).await;
    });
}

#[test]
fn replicas_that_a_key_restarts_during_their_warm_up_do_not_serve_first() {
    check(async || {
        run(SetBudget(name(TUNED.unit), 1)).await;
        // The other two replicas start when their machines are uncordoned.
        let cordon_others = async |is_on| {
            run(Cordon(0, is_on)).await;
            run(Cordon(2, is_on)).await;
        };
        cordon_others(true).await;
        submit(Workload { file: format!("{}; MaxPerMachine=1", TUNED.file).leak(), ..TUNED }).await;
        wait(70).await;
        cordon_others(false).await;
        wait(1).await;
        run(SetFlag(CONFIG, 1, None)).await;
    });
}

#[test]
fn a_reboot_drains_a_copy_whose_successor_appears_during_the_hook() {
    check_with(Setup { drains_before_reboot: false, hook_time: seconds(10), ..usual() }, async || {
        launch(&[WEB]).await;
        wait(130).await;
        run(Reboot(1)).await;
        // The successors pass their checks less than a second before the hook ends.
        wait(6).await;
        run(Drain(1, true)).await;
        wait(60).await;
        run(Drain(1, false)).await;
    });
}

#[test]
fn replicas_that_all_refuse_an_outdated_restart_take_the_next_one() {
    check(async || {
        submit(TUNED).await;
        wait(3).await;
        // All three are warming up, so one write restarts them. It takes effect when they serve, after another change.
        at_next("write /muster/assignments/m0/tuned@1.service, write", DelayRequest(seconds(2)));
        run(SetFlag(CONFIG, 1, None)).await;
        wait(1).await;
        run(SetFlag(CONFIG, 2, None)).await;
    });
}

#[test]
fn a_move_back_in_an_update_waits_before_it_restarts_the_copy_that_has_stayed() {
    check(async || {
        start_two(&[BLUE, GREEN]).await;
        let (home, other) = (machine_of(GREEN.unit), machine_of(BLUE.unit));
        // The successor warms up and takes the new version, while the old copy serves with the old one.
        change(GREEN, Do::Move(3 - home - other)).await;
        wait(2).await;
        change(GREEN, Do::BrokenUpdate).await;
        wait(10).await;
        inject(other, FailHealthCheck(name(BLUE.unit), seconds(40)));
        wait(15).await;
        with(|world| world.history.services.forget_faults());
        run(Cordon(other, true)).await;
        run(Drain(3 - home - other, true)).await;
        for _ in 0..20 {
            require!(with(|world| !world.serving_members("shop").is_empty()), "A5: no copy serves");
            wait(1).await;
        }
    });
}

#[test]
fn a_global_service_leaves_its_old_machines_when_a_new_one_serves() {
    check(async || {
        start_two(&[WARMING_GLOBAL]).await;
        for (number, is_edge) in [(0, true), (1, false), (2, false)] {
            run(SetEdge(number, is_edge)).await;
        }
        for _ in 0..60 {
            require!(with(|world| serving_count(world, WARMING_GLOBAL)) > 0, "A5: no copy serves");
            wait(1).await;
        }
        until_serving(WARMING_GLOBAL, 1).await;
    });
}

#[test]
fn a_unit_that_is_stopped_and_started_still_waits_for_its_victims() {
    check(async || {
        launch(&[SMALL_PAIR]).await;
        wait(130).await;
        submit(Workload { operations: &[Do::Start], ..OVERSIZED }).await;
        for operation in [Do::Stop, Do::Start] {
            wait(2).await;
            change(OVERSIZED, operation).await;
        }
    });
}

#[test]
fn a_drain_ends_although_the_successor_has_nowhere_to_move_on() {
    check(async || {
        launch(&[WEB]).await;
        run(Cordon(0, true)).await;
        run(Reboot(1)).await;
        wait(2).await;
        run(Drain(2, true)).await;
        until("the reboot", |world| !world.machines[1].is_on()).await;
        run(Cordon(0, false)).await;
    });
}

#[test]
fn an_old_copy_stays_out_of_discovery_if_its_unit_returns_during_its_stop() {
    check(async || {
        start(WEB).await;
        let (unit, home) = (name("web@1.service"), machine_of("web@1.service"));
        at_next("systemd StopUnit web@1.service", DelayRequest(seconds(1)));
        run(Unit(unit.clone(), Do::Move((home + 1) % 3))).await;
        until("the stop", |world| world.faults.triggers.is_empty()).await;
        with(|world| world.history.services.forget_faults());
        run(Unit(unit, Do::Move(home))).await;
    });
}

#[test]
fn a_reboot_drains_a_copy_whose_successor_appears_during_the_installation() {
    check_with(Setup { drains_before_reboot: false, ..usual() }, async || {
        launch(&[WEB]).await;
        wait(130).await;
        run(Publish).await;
        run(Operation::start_patching(5)).await;
        until("the installation", |world| world.running_verb(1) == Some(DriverVerb::Install)).await;
        // The successors pass their checks less than a second before the driver ends.
        wait(5).await;
        run(Drain(1, true)).await;
        wait(60).await;
        run(Drain(1, false)).await;
    });
}

#[test]
fn a_reboot_withdraws_the_copies_of_an_agent_that_returns_during_a_slow_shutdown() {
    check(async || {
        start(CHECKED_GLOBAL).await;
        inject(1, DelayNextShutdown(seconds(200)));
        inject(1, Kill(Role::Agent, seconds(40)));
        wait(15).await;
        run(Reboot(1)).await;
        until("the shutdown", |world| world.machines[1].power == Power::ShuttingDown).await;
        wait(60).await;
        assert!(with(|world| world.machines[1].daemons.contains_key(&Role::Agent)));
        with(|world| world.history.services.forget_faults());
    });
}

#[test]
fn a_unit_that_is_stopped_by_hand_holds_up_a_reboot_only_until_it_is_unlocked() {
    check_with(Setup { drains_before_reboot: false, ..usual() }, async || {
        let slow =
            "[Service]; ExecStartPre=/root/work 20; ExecStart=/root/work hold; [X-Fleet]; MachineID=m1";
        let quick = "[Service]; ExecStart=/root/work hold; [X-Fleet]; MachineID=m1";
        launch(&[Workload { file: slow, ..PLAIN }, Workload { file: quick, ..QUICK }]).await;
        wait(20).await;
        run(Reboot(1)).await;
        until("the health check", |world| reboot_blocker(world, 1).contains("plain.service is still")).await;
        wait(2).await;
        inject(1, StopByHand(name(QUICK.unit)));
        until("the advice", |world| reboot_blocker(world, 1).contains("muster reboot unlock")).await;
        run(Unlock(1)).await;
    });
}

#[test]
fn a_failed_move_does_not_replace_the_last_serving_copy_with_the_file_of_an_update() {
    check(async || {
        launch(&[BLUE, GREEN]).await;
        wait(70).await;
        change(BLUE, Do::Move(2)).await;
        wait(10).await;
        change(BLUE, Do::BrokenUpdate).await;
        wait(3).await;
        inject(1, FailHealthCheck(name(GREEN.unit), seconds(100)));
        with(|world| world.history.services.forget_faults());
        wait(90).await;
        assert_eq!(with(|world| serving_count(world, BLUE)), 1);
    });
}

#[test]
fn replicas_take_turns_and_leave_discovery_when_a_unit_that_they_require_restarts() {
    let proxy = Workload {
        unit: "proxy.service",
        file: "[Service]; ExecStart=/root/work hold; [X-Fleet]; Global=true; \
               [X-Muster]; Update=rolling; UpdateHealthy=1s; RestartOn=key:/muster/flags/config",
        operations: &[Do::Start],
    };
    let app = Workload {
        unit: "app@.service",
        file: "[Unit]; Requires=proxy.service; After=proxy.service; \
               [Service]; ExecStart=/root/work hold; Environment=WARM_UP=12; \
               [X-Muster]; Replicas=3; Heartbeat=yes; HealthCheck=/root/check %n",
        operations: &[Do::Start],
    };
    let waiting = Workload { file: proxy.file.replace("RestartOn=", "WaitFor=").leak(), ..proxy };
    for (proxy, step) in [(waiting, Some(Do::Update)), (proxy, Some(Do::RestartInSteps)), (proxy, None)] {
        check(async move || {
            run(SetFlag(CONFIG, 2, None)).await;
            run(SetBudget(name(app.unit), 1)).await;
            submit(proxy).await;
            wait(5).await;
            start(app).await;
            run(step.map_or(SetFlag(CONFIG, 1, None), |step| Unit(name(proxy.unit), step))).await;
            for count in [2, 3, 2, 3, 2, 3] {
                until("the next turn", |world| {
                    let serving = serving_count(world, app);
                    require!(serving >= 2, "only {serving} replicas serve");
                    serving == count
                })
                .await;
            }
        });
    }
}

#[test]
fn a_drain_and_a_reboot_wait_for_the_run_of_a_timer() {
    let service = Workload { file: "[Service]; Type=oneshot; ExecStart=/root/work 30", ..TIMED };
    let timer = Workload { file: "[Timer]; OnActiveSec=40", ..TIMER };
    for is_reboot in [false, true] {
        check(async move || {
            submit(service).await;
            submit(timer).await;
            let running_on = |world: &World| world.machines_with_processes(&name(service.unit));
            until("a run", |world| !running_on(world).is_empty()).await;
            let number = machine_of(service.unit);
            wait(2).await;
            run(if is_reboot { Reboot(number) } else { Drain(number, true) }).await;
            wait(20).await;

            require!(with(|world| running_on(world).contains(&number)), "the run was cut short");
            wait(100).await;
        });
    }
}

#[test]
fn a_reboot_records_a_copy_that_has_begun_to_serve_during_its_hook() {
    check_with(Setup { hook_time: seconds(50), ..usual() }, async || {
        submit(WARMING_GLOBAL).await;
        wait(5).await;
        at_next("m1 shuts down", Then(PowerCut(seconds(5))));
        run(Reboot(1)).await;
        until("the shutdown", |world| world.faults.triggers.is_empty()).await;
        let record =
            with(|world| world.store.read::<RebootRecord>(&RebootGroup::default().record_key(&id(1))));
        assert_eq!(record.expect("a reboot record").interrupted_units, [name(WARMING_GLOBAL.unit)].into());
    });
}
