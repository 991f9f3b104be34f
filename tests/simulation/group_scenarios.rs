//! Scripted runs with groups and sticky units.

use muster_model as model;
use muster_model::records::unit::PlacementRecord;

use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::machine::id;
use crate::operations::Operation::*;
use crate::operations::UnitOperation;
use crate::process::Role;
use crate::scenarios::{check, launch};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{World, seconds, with};

/// Returns the only machine on which all `units` have processes.
fn only_machine(world: &World, units: &[Workload]) -> Option<usize> {
    let machines = |unit: &Workload| world.machines_with_processes(&name(unit.unit));
    let first = machines(&units[0]);
    (first.len() == 1 && units.iter().all(|unit| machines(unit) == first)).then(|| first[0])
}

async fn until_moved(units: &[Workload]) {
    until("the group to move", |world| only_machine(world, units).is_some_and(|it| it != 1)).await;
}

fn start_count(unit: Workload) -> usize {
    with(|world| world.history.starts[&name(unit.unit)].len())
}

#[test]
fn a_group_is_drained_together_despite_a_lost_placement() {
    check(async || {
        launch(&[BASE, CACHE, FRONT]).await;
        at_next("write /muster/schedule/", LoseRequest);
        run(Drain(1, true)).await;
        until_moved(&[BASE, CACHE, FRONT]).await;
    });
}

#[test]
fn a_dependent_waits_until_its_guarded_requirement_has_stopped_on_the_lost_machine() {
    check(async || {
        let file =
            "[Unit]; Requires=guarded.service; After=guarded.service; [Service]; ExecStart=/root/work hold";
        let front = Workload { file, ..FRONT };
        launch(&[GUARDED, front]).await;
        inject(1, PowerCut(seconds(150)));
        until_moved(&[GUARDED, front]).await;
        let placement =
            with(|world| world.store.read::<PlacementRecord>(&model::placement_key(&name(front.unit))));
        require!(placement.is_some_and(|it| it.failures.is_none()), "a machine has refused the dependent");
    });
}

#[test]
fn a_unit_that_moves_after_a_failure_takes_its_group_along() {
    check(async || {
        let file =
            "[Unit]; Requires=base.service; [Service]; ExecStart=/root/work hold; [X-Muster]; OnFailure=move";
        let front = Workload { file, ..FRONT };
        launch(&[BASE, front]).await;
        inject(1, Crash(name(front.unit)));
        until_moved(&[BASE, front]).await;
    });
}

#[test]
fn a_sticky_group_sits_out_a_drain_a_reboot_and_the_loss_of_its_machine() {
    check(async || {
        launch(&[LEDGER, CLERK]).await;
        run(Drain(1, true)).await;
        wait(20).await;
        require!(start_count(LEDGER) == 1, "the drain has disturbed the unit");
        run(Drain(1, false)).await;
        run(Reboot(1)).await;
        // The default drain timeout is longer.
        wait(90).await;
        require!(start_count(LEDGER) == 2, "the reboot waits for a unit that stays");
        inject(1, PowerCut(seconds(100)));
        wait(60).await;
        let placement =
            with(|world| world.store.read::<PlacementRecord>(&model::placement_key(&name(CLERK.unit))));
        let reason = placement.map(|it| it.reason).unwrap_or_default();
        require!(reason.starts_with("waits for m1, which has its data"), "the reason is {reason}");
    });
}

#[test]
fn a_sticky_group_moves_on_request_while_its_home_is_lost() {
    check(async || {
        launch(&[LEDGER, CLERK]).await;
        inject(1, PowerCut(seconds(100)));
        wait(30).await;
        at_next("write /muster/schedule/homes", LoseRequest);
        change(LEDGER, UnitOperation::Move(2)).await;
        until("the move", |world| only_machine(world, &[LEDGER, CLERK]) == Some(2)).await;
    });
}

#[test]
fn a_sticky_replica_returns_to_its_data_after_scaling() {
    check(async || {
        submit(SHARDS).await;
        change(SHARDS, UnitOperation::Scale(4)).await;
        wait(15).await;
        let fourth = name("shard@4.service");
        let home = with(|world| world.placed_on(&fourth)).expect("a placed replica");
        change(SHARDS, UnitOperation::Scale(3)).await;
        submit_on(home, &[QUICK, PLAIN]).await;
        wait(15).await;
        change(SHARDS, UnitOperation::Scale(4)).await;
        until("the replica to return", |world| world.machines_with_processes(&fourth) == [home]).await;
    });
}

#[test]
fn a_destroyed_sticky_unit_returns_to_its_data() {
    check(async || {
        launch(&[LEDGER]).await;
        change(LEDGER, UnitOperation::Destroy).await;
        submit_on(1, &[QUICK, PLAIN]).await;
        wait(15).await;
        submit(LEDGER).await;
        until("the unit to return", |world| only_machine(world, &[LEDGER]) == Some(1)).await;
    });
}

#[test]
fn a_destroyed_unit_waits_for_its_unreachable_home() {
    check(async || {
        launch(&[LEDGER]).await;
        inject(1, PowerCut(seconds(200)));
        wait(30).await;
        change(LEDGER, UnitOperation::Destroy).await;
        submit(LEDGER).await;
        wait(30).await;
        require!(
            with(|world| only_machine(world, &[LEDGER])).is_none_or(|it| it == 1),
            "the unit has started empty"
        );
    });
}

#[test]
fn a_dependent_whose_start_is_on_its_way_resumes_after_an_update_of_its_requirement() {
    check(async || {
        launch(&[BASE]).await;
        // systemd has not loaded the dependent when the agent asks what the stop will take down.
        at_next("systemd StartUnit app.service", DelayRequest(seconds(3)));
        at_next("systemd StopUnit base.service", DelayRequest(seconds(4)));
        submit(DEPENDENT).await;
        wait(1).await;
        change(BASE, UnitOperation::Update).await;
        wait(10).await;
    });
}

#[test]
fn a_dependent_does_not_start_the_old_file_of_a_requirement_that_is_down() {
    check(async || {
        launch(&[VAULT, TELLER]).await;
        inject(1, Kill(Role::Agent, seconds(4)));
        inject(1, Crash(name(TELLER.unit)));
        inject(1, StopByHand(name(VAULT.unit)));
        change(VAULT, UnitOperation::Update).await;
        change(TELLER, UnitOperation::Restart).await;
    });
}

#[test]
fn a_replica_that_starts_while_it_is_scaled_away_gets_its_home() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=1; Sticky=yes";
        let shards = Workload { file, ..SHARDS };
        launch(&[shards]).await;
        // The scheduler learns of the start and of the removal at once.
        at_next("write /muster/assignments/", DelayReply(seconds(2)));
        change(shards, UnitOperation::Scale(2)).await;
        until_state("shard@2.service", State::Running).await;
        change(shards, UnitOperation::Scale(1)).await;
        until("the home", |world| {
            world.store.text(&model::homes::home_key(&name("shard@2.service"))).is_some()
        })
        .await;
    });
}

#[test]
fn a_unit_that_waits_for_its_drained_home_gets_its_new_file_there() {
    check(async || {
        launch(&[LEDGER]).await;
        inject(1, PowerCut(seconds(40)));
        wait(20).await;
        run(Drain(1, true)).await;
        change(LEDGER, UnitOperation::Update).await;
        wait(40).await;
        let hash = with(|world| crate::update_scenarios::stored(world, LEDGER)).hash;
        let state = with(|world| {
            world.store.text(&model::unit_state_key(&id(1), &name(LEDGER.unit))).map(String::from)
        });
        require!(state.is_some_and(|state| state.contains(&hash)), "m1 does not have the new file");
    });
}

#[test]
fn a_dependent_returns_if_an_update_interrupts_the_automatic_restart_of_its_dependency() {
    check(async || {
        let file =
            "[Unit]; Requires=base.service; After=base.service; [Service]; ExecStart=/root/work hold 5";
        launch(&[BASE, Workload { file, ..DEPENDENT }]).await;
        inject(1, Crash(name(BASE.unit)));
        until_state(DEPENDENT.unit, State::Stopping).await;
        change(BASE, UnitOperation::Update).await;
    });
}

#[test]
fn a_service_stays_with_its_timer_while_a_budget_blocks_the_move() {
    const LASTING: Workload = Workload { file: "[Service]; ExecStart=/root/work hold 0-2", ..TIMED };
    let placements = |world: &World| {
        [TIMED, TIMER].map(|workload| {
            world.store.read::<PlacementRecord>(&model::placement_key(&name(workload.unit)))?.machine
        })
    };
    for service in [TIMED, LASTING] {
        check(async move || {
            launch(&[service, TIMER]).await;
            run(SetBudget(name(TIMED.unit), 0)).await;
            run(Drain(1, true)).await;
            wait(20).await;
            // The timer has no placement while a run holds its service on the machine.
            let machines = with(|world| placements(world));
            require!(machines.iter().flatten().all(|machine| *machine == id(1)), "placed on {machines:?}");
            run(SetBudget(name(TIMED.unit), 1)).await;
            let has_moved = |machine: &Option<_>| machine.is_some() && *machine != Some(id(1));
            until("both to move", |world| placements(world).iter().all(has_moved)).await;
            change(service, UnitOperation::Stop).await;
            change(TIMER, UnitOperation::Stop).await;
        });
    }
}
