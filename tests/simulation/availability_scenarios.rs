//! Scripted planned steps of services that start slowly and have clients. The properties A1 to A4 and S5 judge them.

use muster_model::records::reboot::{RebootGroup, RebootRecord};

use crate::faults::Fault::*;
use crate::machine::id;
use crate::operations::Operation::{self, *};
use crate::operations::UnitOperation as Do;
use crate::scenarios::{check, check_with, launch, usual};
use crate::script::*;
use crate::systemd::name;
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

fn reboot_blocker(world: &World, number: usize) -> String {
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
