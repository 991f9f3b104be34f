//! Scripted restarts in steps, updates of single and global units, and rollbacks.

use std::cell::Cell;

use muster_model::records::unit::{PlacementRecord, UnitRecord};
use muster_model::records::update::{UpdatePhase, UpdateProgress, progress_key};
use muster_model::{placement_key, unit_record_key};

use crate::availability_scenarios::reboot_blocker;
use crate::faults::CallFault::{DelayRequest, LoseReply};
use crate::faults::Fault::*;
use crate::machine::number_of;
use crate::operations::Operation::*;
use crate::operations::UnitOperation::{self, BrokenUpdate, RestartInSteps, Resume, Rollback, Update};
use crate::process::Role::Agent;
use crate::scenarios::{check, check_with, usual};
use crate::script::*;
use crate::systemd::name;
use crate::workloads::*;
use crate::world::{Setup, World, millis, seconds, with};

fn is_copy(workload: Workload, unit: &muster_base::ids::UnitName) -> bool {
    unit.template().as_ref().unwrap_or(unit).as_str() == workload.unit
}

/// Returns the file hash of each healthy copy.
pub fn healthy_copies(world: &World, workload: Workload) -> Vec<String> {
    let units = world.machines.iter().flat_map(|it| &it.manager.units);
    let healthy = units.filter(|(unit, it)| is_copy(workload, unit) && it.is_healthy);
    healthy.map(|(_, it)| it.started_with.hash.clone()).collect()
}

pub fn start_count(workload: Workload) -> usize {
    with(|world| world.history.starts.iter().filter(|it| is_copy(workload, it.0)).map(|it| it.1.len()).sum())
}

pub fn stored(world: &World, workload: Workload) -> UnitRecord {
    world.store.read(&unit_record_key(&name(workload.unit))).expect("a unit record")
}

pub fn rewrite(workload: Workload, old: &str, new: &str) {
    let text = workload.file.replace(old, new).replace("; ", "\n") + "\n";
    with(|world| world.operator.files.insert(name(workload.unit), text));
}

/// Starts a unit, and returns the hash of its file.
pub async fn start(workload: Workload) -> String {
    submit(workload).await;
    wait(15).await;
    with(|world| stored(world, workload).hash)
}

/// Waits until the unit's update and restart rest in `phase`. Returns the lowest number of healthy copies meanwhile.
pub async fn until_phase(workload: Workload, phase: UpdatePhase) -> usize {
    let fewest = Cell::new(usize::MAX);
    until(&format!("the phase {phase:?}"), |world| {
        fewest.set(fewest.get().min(healthy_copies(world, workload).len()));
        let request = stored(world, workload).update.expect("a request");
        world.store.read::<UpdateProgress>(&progress_key(&name(workload.unit))).is_some_and(|it| {
            (it.target, it.phase) == (request.id, phase)
                && (it.waiting_for.is_empty() || phase == UpdatePhase::Canary)
                && !it.has_pending_restart(&request)
        })
    })
    .await;
    fewest.get()
}

pub async fn change_until(workload: Workload, operation: UnitOperation, phase: UpdatePhase) -> usize {
    change(workload, operation).await;
    until_phase(workload, phase).await
}

pub fn require_copies(workload: Workload, hash: &str, count: usize) {
    let copies = with(|world| healthy_copies(world, workload));
    require!(
        copies == vec![hash; count],
        "{} has the healthy copies {copies:?}, not {count} of {hash}",
        workload.unit
    );
}

#[test]
fn each_copy_restarts_once_and_in_its_turn() {
    const BUDGETED: Workload = Workload {
        file: "[Service]; ExecStartPre=/root/work 1-4; ExecStart=/root/work hold 0-2; [X-Muster]; Replicas=3",
        ..DATABASE
    };
    for workload in [WEB, DATABASE, BUDGETED, CHECKED_GLOBAL] {
        check(async move || {
            if workload.file == BUDGETED.file {
                run(SetBudget(name(workload.unit), 1)).await;
            }
            let hash = start(workload).await;
            change(workload, RestartInSteps).await;
            wait(5).await;
            inject(0, Kill(Agent, seconds(1)));
            let fewest = until_phase(workload, UpdatePhase::Done).await;
            require!(
                (fewest, start_count(workload)) == (2, 6),
                "{fewest} healthy, {} starts",
                start_count(workload)
            );
            require_copies(workload, &hash, 3);
        });
    }
}

#[test]
fn a_second_restart_counts_a_turn_whose_reply_was_lost() {
    check(async || {
        start(DATABASE).await;
        change(DATABASE, RestartInSteps).await;
        for healthy in [2, 3] {
            until("the first turn", |world| healthy_copies(world, DATABASE).len() == healthy).await;
        }
        // The second turn is given after five seconds. The scheduler sees the second restart before that turn.
        at_next("write /muster/schedule/db@2.service", LoseReply);
        inject(0, LagWatches("/muster/units", seconds(7)));
        inject(0, LagWatches("/muster/schedule", millis(7500)));
        change(DATABASE, RestartInSteps).await;
        let fewest = until_phase(DATABASE, UpdatePhase::Done).await;
        require!(fewest == 2, "only {fewest} replicas are healthy");
    });
}

#[test]
fn a_second_restart_counts_a_turn_that_arrives_after_its_timeout() {
    for delay in [3, 4, 6, 7] {
        check(async move || {
            start(DATABASE).await;
            change(DATABASE, RestartInSteps).await;
            for healthy in [2, 3] {
                until("the first turn", |world| healthy_copies(world, DATABASE).len() == healthy).await;
            }
            at_next("write /muster/schedule/db@2.service", DelayRequest(seconds(delay)));
            until("the second turn", |world| world.faults.triggers.is_empty()).await;
            change(DATABASE, RestartInSteps).await;
            let fewest = until_phase(DATABASE, UpdatePhase::Done).await;
            require!(fewest == 2, "only {fewest} replicas are healthy");
        });
    }
}

#[test]
fn a_restart_ends_at_the_first_copy_that_does_not_recover() {
    check(async || {
        start(WEB).await;
        change(WEB, RestartInSteps).await;
        until("the first restart", |world| world.history.starts[&name("web@1.service")].len() == 2).await;
        wait(2).await;
        (0..3).for_each(|number| inject(number, Crash(name("web@1.service"))));
        until_phase(WEB, UpdatePhase::Done).await;
        wait(60).await;
        // systemd has started the crashed copy once more.
        require!(start_count(WEB) == 5, "{} starts", start_count(WEB));
    });
}

#[test]
fn a_restart_after_a_revert_keeps_the_healthy_file() {
    check(async || {
        let hash = start(WEB).await;
        change(WEB, BrokenUpdate).await;
        let fewest = change_until(WEB, RestartInSteps, UpdatePhase::Reverted).await;
        require!((fewest, start_count(WEB)) == (2, 8), "{fewest} healthy, {} starts", start_count(WEB));
        require_copies(WEB, &hash, 3);
    });
}

#[test]
fn a_broken_file_reaches_one_copy_of_a_single_or_global_unit_and_is_reverted() {
    for (workload, count) in [(CHECKED, 1), (CHECKED_GLOBAL, 3)] {
        check(async move || {
            let hash = start(workload).await;
            change_until(workload, BrokenUpdate, UpdatePhase::Reverted).await;
            require!(start_count(workload) == count + 2, "{} starts", start_count(workload));
            require_copies(workload, &hash, count);
            let fewest = change_until(workload, Update, UpdatePhase::Done).await;
            require!(fewest == count - 1, "{fewest} healthy");
            require_copies(workload, &with(|world| stored(world, workload).hash), count);
            change_until(workload, Rollback, UpdatePhase::Done).await;
            require_copies(workload, &hash, count);
        });
    }
}

#[test]
fn a_global_unit_is_updated_without_an_absent_machine_which_catches_up() {
    check(async || {
        start(CHECKED_GLOBAL).await;
        inject(2, Partition(seconds(120)));
        change_until(CHECKED_GLOBAL, Update, UpdatePhase::Done).await;
    });
}

#[test]
fn a_global_unit_stays_if_its_new_file_matches_no_machine() {
    check(async || {
        let hash = start(CHECKED_GLOBAL).await;
        rewrite(CHECKED_GLOBAL, "role=edge", "role=egde");
        let fewest = change_until(CHECKED_GLOBAL, Update, UpdatePhase::Reverted).await;
        require!(fewest == 3, "{fewest} healthy");
        require_copies(CHECKED_GLOBAL, &hash, 3);
        rewrite(CHECKED_GLOBAL, "", "");
        change(CHECKED_GLOBAL, Rollback).await;
    });
}

#[test]
fn an_update_waits_for_a_condition_that_only_the_new_file_has() {
    for (workload, count) in [(CHECKED, 1), (CHECKED_GLOBAL, 3)] {
        check(async move || {
            let hash = start(workload).await;
            rewrite(workload, "[X-Muster]", "[X-Muster]; WaitFor=key:/muster/flags/ready");
            change(workload, Update).await;
            wait(60).await;
            require_copies(workload, &hash, count);
            run(SetFlag(READY, 0, None)).await;
            until_phase(workload, UpdatePhase::Done).await;
        });
    }
}

#[test]
fn a_rollback_does_not_stop_at_a_canary() {
    check(async || {
        let canary =
            Workload { file: WEB.file.replace("[X-Muster]", "[X-Muster]; Update=canary").leak(), ..WEB };
        let hash = start(canary).await;
        change_until(canary, Update, UpdatePhase::Canary).await;
        change_until(canary, Resume, UpdatePhase::Done).await;
        change_until(canary, Rollback, UpdatePhase::Done).await;
        require_copies(canary, &hash, 3);
    });
}

#[test]
fn absent_machines_neither_promote_a_canary_nor_add_one() {
    for (workload, old, new) in [
        (WEB, "[X-Muster]", "[X-Muster]; Update=canary; MaxPerMachine=1"),
        (CHECKED_GLOBAL, "[X-Muster]", "[X-Muster]; Update=canary"),
    ] {
        for absent in [&[0][..], &[1, 2]] {
            check_with(Setup { schedulers: vec![0, 1], ..usual() }, async move || {
                let canary = Workload { file: workload.file.replace(old, new).leak(), ..workload };
                let hash = start(canary).await;
                change_until(canary, Update, UpdatePhase::Canary).await;
                absent.iter().for_each(|number| inject(*number, Partition(seconds(90))));
                wait(200).await;
                let copies = with(|world| healthy_copies(world, canary));
                require!(
                    copies.iter().filter(|file| **file == hash).count() == 2,
                    "the copies run {copies:?}"
                );
                change_until(canary, Resume, UpdatePhase::Done).await;
            });
        }
    }
}

/// Returns the number of copies in service discovery.
fn listed_count(world: &World, workload: Workload) -> usize {
    let is_listed = |number, unit: &muster_base::ids::UnitName| {
        let key = format!("{}/beats/{unit}", muster_model::machine_dir(&crate::machine::id(number)));
        is_copy(workload, unit) && world.store.text(&key).is_some()
    };
    let machines = world.machines.iter().enumerate();
    machines
        .map(|(number, machine)| machine.manager.units.keys().filter(|unit| is_listed(number, unit)).count())
        .sum()
}

#[test]
fn a_copy_stays_in_discovery_while_a_condition_blocks_its_restart() {
    for workload in [WEB, CHECKED_GLOBAL] {
        check(async move || {
            let gated =
                Workload { file: format!("{}; WaitFor=key:{READY}", workload.file).leak(), ..workload };
            run(SetFlag(READY, 0, None)).await;
            start(gated).await;
            run(Remove(READY)).await;
            change(gated, RestartInSteps).await;
            wait(60).await;
            let listed = with(|world| listed_count(world, gated));
            require!(listed == 3, "{listed} copies are in service discovery");
            run(SetFlag(READY, 0, None)).await;
            until_phase(gated, UpdatePhase::Done).await;
            require!(start_count(gated) == 6, "{} starts", start_count(gated));
        });
    }
}

#[test]
fn a_blocked_restart_waits_for_a_reboot_that_has_begun_meanwhile() {
    check_with(Setup { drains_before_reboot: false, ..usual() }, async || {
        let file = format!("{}; WaitFor=key:{READY}", WEB.file.replace("Replicas=3", "Replicas=2"));
        let gated = Workload { file: file.leak(), ..WEB };
        run(SetFlag(READY, 0, None)).await;
        start(gated).await;
        run(Remove(READY)).await;
        change(gated, RestartInSteps).await;
        wait(60).await;
        let sibling = with(|world| {
            let placement = |unit| world.store.read::<PlacementRecord>(&placement_key(&name(unit)));
            let mut placements = ["web@1.service", "web@2.service"].into_iter().filter_map(placement);
            placements.find(|placement| !placement.is_waiting())?.machine
        });
        run(Reboot(number_of(&sibling.expect("a replica that does not wait")))).await;
        until("the sibling's stop", |world| healthy_copies(world, gated).len() == 1).await;
        run(SetFlag(READY, 0, None)).await;
        require!(until_phase(gated, UpdatePhase::Done).await > 0, "no copy was healthy");
    });
}

#[test]
fn pending_replicas_with_an_old_file_do_not_wait_for_each_other() {
    const PLAIN: Workload = Workload {
        file: "[Service]; ExecStart=/root/work hold 0-3; [X-Fleet]; MachineMetadata=role=edge; \
               [X-Muster]; Replicas=2; Heartbeat=yes",
        ..WEB
    };
    check(async || {
        start(PLAIN).await;
        for role in ["role=egde", "role=edge"] {
            rewrite(PLAIN, "role=edge", role);
            change(PLAIN, Update).await;
            wait(60).await;
        }
        require_copies(PLAIN, &with(|world| stored(world, PLAIN).hash), 2);
    });
}

#[test]
fn a_reboot_that_leaves_a_pending_unit_down_does_not_end() {
    const SINGLE: Workload = Workload {
        file: "[Service]; ExecStart=/root/work hold 0-3; [X-Fleet]; MachineMetadata=role=edge; [X-Muster]; Heartbeat=yes",
        ..QUICK
    };
    check_with(Setup { drains_before_reboot: false, ..usual() }, async || {
        start(SINGLE).await;
        let number = with(|world| world.placed_on(&name(SINGLE.unit))).expect("a placed unit");
        // An update in steps would be reverted. A oneshot service has none.
        let mistake = "role=egde\n[Service]\nType=oneshot";
        rewrite(SINGLE, "role=edge", mistake);
        change(SINGLE, Update).await;
        wait(20).await;
        run(Reboot(number)).await;
        let waits = |world: &World| reboot_blocker(world, number).contains("quick.service to serve again");
        until("the wait for the unit", waits).await;
        wait(60).await;
        require!(with(|world| waits(world)), "the reboot has ended");
        rewrite(SINGLE, mistake, "role=edge");
        change(SINGLE, Update).await;
        until("the end of the reboot", |world| world.lock_holders().is_empty()).await;
    });
}

#[test]
fn a_failed_update_names_the_check_that_has_failed() {
    check(async || {
        start(WEB).await;
        change_until(WEB, BrokenUpdate, UpdatePhase::Reverted).await;
        let progress = with(|world| world.store.read::<UpdateProgress>(&progress_key(&name(WEB.unit))));
        let failure = progress.expect("a progress record").failure;
        require!(failure.contains("/root/check"), "the failure is {failure:?}");
    });
}

/// Starts a global unit on m1 alone, and takes that machine away for a minute. Returns the hash of the file.
async fn start_on_a_vanishing_machine() -> String {
    run(SetEdge(0, false)).await;
    run(SetEdge(2, false)).await;
    let hash = start(CHECKED_GLOBAL).await;
    inject(1, PowerCut(seconds(60)));
    wait(20).await;
    hash
}

#[test]
fn a_global_update_waits_until_a_copy_can_test_it() {
    check(async || {
        let hash = start_on_a_vanishing_machine().await;
        change_until(CHECKED_GLOBAL, BrokenUpdate, UpdatePhase::Reverted).await;
        require_copies(CHECKED_GLOBAL, &hash, 1);
    });
}

#[test]
fn a_global_update_that_selects_other_machines_does_not_wait_for_an_absent_one() {
    check(async || {
        start_on_a_vanishing_machine().await;
        rewrite(CHECKED_GLOBAL, " MachineMetadata=role=edge;", "");
        change(CHECKED_GLOBAL, Update).await;
        wait(20).await;
        require_copies(CHECKED_GLOBAL, &with(|world| stored(world, CHECKED_GLOBAL).hash), 2);
        // L1 expects this workload only on machines with the role.
        run(SetEdge(0, true)).await;
        run(SetEdge(2, true)).await;
    });
}
