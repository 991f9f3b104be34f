//! Scripted runs with unit files that have no option for their safety.

use std::cell::Cell;

use serde_json::{Value, json};

use muster_cluster::ClusterView;
use muster_model::homes::{Home, home_key};
use muster_model::records::unit::PlacementRecord;
use muster_model::records::update::UpdatePhase;
use muster_model::{placement_key, unit_record_key};

use crate::availability_scenarios::reboot_blocker;
use crate::faults::Fault::*;
use crate::operations::Operation::*;
use crate::operations::UnitOperation::{self, BrokenUpdate, Destroy, Move, RestartInSteps, Rollback, Update};
use crate::process::Process;
use crate::process::Role::{Agent, Operator};
use crate::scenarios::{check, check_with, launch, usual};
use crate::script::*;
use crate::systemd::{State, name};
use crate::update_scenarios::{
    change_until, healthy_copies, require_copies, rewrite, start, start_count, stored,
};
use crate::workloads::*;
use crate::world::{Setup, World, now, seconds, with};

fn machines(world: &World, workload: Workload) -> Vec<usize> {
    world.machines_with_processes(&name(workload.unit))
}

/// Waits for `condition`, and fails if the worker has two copies meanwhile.
async fn until_with_one_worker(what: &str, condition: impl Fn(&World) -> bool) {
    let most = Cell::new(0);
    until(what, |world| {
        most.set(most.get().max(machines(world, WORKER).len()));
        condition(world)
    })
    .await;
    require!(most.get() <= 1, "the worker has run twice");
}

fn is_on_trial(world: &World) -> bool {
    let placement = world.store.read::<PlacementRecord>(&placement_key(&name(WORKER.unit)));
    placement.is_some_and(|placement| placement.trial.is_some())
}

/// Lets each of `count` new copies of the worker crash right after its start.
async fn crash_new_workers(count: usize) {
    let mut crashed = vec![1];
    for _ in 0..count {
        let new = |world: &World| {
            let is_up =
                |number: &usize| world.machines[*number].manager.state(&name(WORKER.unit)).is_active();
            (0..world.machines.len()).filter(|number| !crashed.contains(number)).find(is_up)
        };
        until_with_one_worker("a new copy", |world| new(world).is_some()).await;
        let number = with(|world| new(world)).expect("the copy just found");
        inject(number, Crash(name(WORKER.unit)));
        crashed.push(number);
    }
}

#[test]
fn a_unit_with_data_stays_through_a_drain_a_reboot_and_silence() {
    check(async || {
        launch(&[VAULT]).await;
        for operation in [Drain(1, true), Drain(1, false), Reboot(1)] {
            run(operation).await;
            wait(40).await;
        }
        inject(1, Kill(Agent, seconds(60)));
        wait(50).await;
        require!(with(|world| machines(world, VAULT)) == [1], "the unit has left its data");
        require!(start_count(VAULT) == 2, "the unit has not only restarted for the reboot");
    });
}

#[test]
fn an_old_record_is_migrated_before_a_drain_can_move_its_unit() {
    // The agent of m0 migrates records too. With it down, the scheduler on m2 must.
    for scheduler in [0, 2] {
        check_with(Setup { schedulers: vec![scheduler], ..usual() }, async move || {
            launch(&[VAULT]).await;
            run(Drain(1, true)).await;
            if scheduler == 2 {
                inject(0, Kill(Agent, seconds(8)));
            }
            let (key, before) = (unit_record_key(&name(VAULT.unit)), with(|world| stored(world, VAULT)));
            let mut old: Value = serde_json::to_value(&before).expect("a record");
            old["options"] = json!({});
            run(Write(key.leak(), old.to_string())).await;
            wait(5).await;
            require!(with(|world| stored(world, VAULT)) == before, "the record is not migrated");
            require!(start_count(VAULT) == 1, "the unit has moved or restarted");
        });
    }
}

#[test]
fn a_unit_that_becomes_sticky_while_it_is_stopped_gets_its_machine_as_its_home() {
    check(async || {
        launch(&[Workload { file: WORKER.file, ..VAULT }]).await;
        change(VAULT, UnitOperation::Stop).await;
        wait(10).await;
        rewrite(VAULT, "", "");
        change(VAULT, Update).await;
        wait(5).await;
        let home = with(|world| world.store.read::<Home>(&home_key(&name(VAULT.unit))));
        require!(home.is_some_and(|home| home.machine.as_str() == "m1"), "the unit has no home on m1");
    });
}

#[test]
fn the_data_of_a_destroyed_unit_stays_listed_when_a_unit_without_data_takes_its_name() {
    check(async || {
        launch(&[VAULT]).await;
        change(VAULT, Destroy).await;
        wait(10).await;
        submit_on(2, &[Workload { file: WORKER.file, ..VAULT }]).await;
        wait(10).await;
        require!(with(|world| machines(world, VAULT)) == [2], "the old data has bound the new unit");
        let read = async { ClusterView::load_for_planning(&crate::services::client(None)).await };
        let cluster = Process::new(None, Operator).enter(read).await.expect("a store");
        let left = muster_ops::left_behind::list(&cluster);
        require!(left.iter().any(|left| left.data.contains("/var/lib/vault")), "the list is {left:?}");
    });
}

#[test]
fn replicas_are_updated_restarted_and_reverted_one_at_a_time() {
    check(async || {
        let hash = start(SITE).await;
        require!(
            change_until(SITE, BrokenUpdate, UpdatePhase::Reverted).await == 2,
            "a revert took more down"
        );
        require_copies(SITE, &hash, 3);
        require!(
            change_until(SITE, RestartInSteps, UpdatePhase::Reverted).await == 2,
            "a restart took more down"
        );
        let began = now();
        require!(change_until(SITE, Update, UpdatePhase::Done).await == 2, "an update took more down");
        // Each copy drains for 5 s, stops within 3 s and warms up for 4 s. The first is then watched for 30 s.
        let time = now() - began;
        require!((seconds(63)..seconds(85)).contains(&time), "the update took {time:?}");
    });
}

#[test]
fn a_crash_of_the_first_copy_fails_an_update_that_has_gone_on() {
    check(async || {
        let hash = start(SITE).await;
        change(SITE, Update).await;
        let updated = |world: &World| healthy_copies(world, SITE).iter().filter(|it| **it != hash).count();
        until("two updated copies", |world| updated(world) == 2).await;
        let first = name("site@1.service");
        inject(with(|world| world.machines_with_processes(&first))[0], Crash(first));
        crate::update_scenarios::until_phase(SITE, UpdatePhase::Reverted).await;
        require_copies(SITE, &hash, 3);
    });
}

#[test]
fn sidecars_are_updated_one_at_a_time() {
    const SIDECARS: Workload = Workload {
        unit: "side@.service",
        file: "[Service]; ExecStart=/root/work hold 1-3; [X-Fleet]; MachineOf=pool@%i.service",
        ..WORKERS
    };
    check(async || {
        submit(WORKERS).await;
        start(SIDECARS).await;
        for operation in [Update, RestartInSteps] {
            require!(
                change_until(SIDECARS, operation, UpdatePhase::Done).await == 2,
                "{operation:?} took more down"
            );
        }
        require_copies(SIDECARS, &with(|world| stored(world, SIDECARS).hash), 3);
        require!(start_count(SIDECARS) == 9, "the sidecars have started {} times", start_count(SIDECARS));
        change(SIDECARS, Destroy).await;
    });
}

#[test]
fn a_failed_update_of_a_unit_with_data_waits_for_a_rollback() {
    const BOOKS: Workload = Workload {
        file: "[Service]; ExecStart=/root/work hold; StateDirectory=vault; [X-Muster]; HealthCheck=/root/check %n",
        ..VAULT
    };
    check(async || {
        let hash = start(BOOKS).await;
        change_until(BOOKS, BrokenUpdate, UpdatePhase::Failed).await;
        wait(60).await;
        require!(start_count(BOOKS) == 2, "the old program has started on the new one's data");
        change_until(BOOKS, Rollback, UpdatePhase::Done).await;
        require_copies(BOOKS, &hash, 1);
    });
}

#[test]
fn a_worker_stops_before_it_starts_elsewhere() {
    for operation in [|| Drain(1, true), || Reboot(1), || Unit(name(WORKER.unit), Move(2))] {
        check(async move || {
            launch(&[WORKER]).await;
            with(|world| world.begin(operation()));
            until_with_one_worker("the trial", is_on_trial).await;
            until_with_one_worker("its end", |world| !is_on_trial(world)).await;
            require!(
                matches!(with(|world| machines(world, WORKER))[..], [0 | 2]),
                "the worker has not moved"
            );
        });
    }
}

#[test]
fn a_reboot_says_that_its_worker_has_returned() {
    check(async || {
        launch(&[WORKER]).await;
        run(Reboot(1)).await;
        crash_new_workers(2).await;
        until("the reason", |world| reboot_blocker(world, 1).contains("the return of worker.service ("))
            .await;
        run(CancelReboot(1)).await;
    });
}

#[test]
fn a_reboot_goes_on_when_a_condition_stops_a_worker_on_trial() {
    const IDLER: Workload = Workload {
        file: "[Service]; ExecStart=/root/work hold; [X-Muster]; RunWhile=!key:/muster/flags/on",
        ..WORKER
    };
    check(async || {
        launch(&[IDLER]).await;
        run(Reboot(1)).await;
        until("the trial", is_on_trial).await;
        run(SetFlag(ON, 0, None)).await;
        until("its end", |world| !is_on_trial(world)).await;
    });
}

#[test]
fn a_worker_that_fails_tries_another_machine_and_at_last_returns() {
    for failures in [1, 2] {
        check(async move || {
            launch(&[WORKER]).await;
            run(Drain(1, true)).await;
            crash_new_workers(failures).await;
            let end = now() + seconds(60);
            until_with_one_worker("a minute", |_| now() > end).await;
            let number = until_state(WORKER.unit, State::Running).await;
            require!((number == 1) == (failures == 2), "the worker runs on m{number}");
            require!(start_count(WORKER) == 2 + failures, "it has started {} times", start_count(WORKER));
            run(Drain(1, false)).await;
            until_with_one_worker("the end of the trial", |world| !is_on_trial(world)).await;
        });
    }
}
