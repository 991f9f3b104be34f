//! Scripted runs in which a sticky group moves with its data from m1 to m2.

use muster_model::homes::transfer::{
    TransferPhase, TransferProgress, TransferReport, TransferStage, progress_key, report_key,
};
use muster_model::homes::{Home, home_key};

use crate::faults::Fault::*;
use crate::liveness::settle;
use crate::machine::id;
use crate::operations::Operation::*;
use crate::operations::UnitOperation::{self, Destroy, Move, MoveWithData, Start, Stop};
use crate::process::Role;
use crate::scenarios::{check, launch, usual};
use crate::script::*;
use crate::systemd::name;
use crate::workloads::*;
use crate::world::{Setup, World, seconds, simulate, with};

fn phase_of(world: &World, unit: &str) -> Option<TransferPhase> {
    world.store.read::<TransferProgress>(progress_key(&name(unit)).path()).map(|it| it.phase)
}

/// A transfer has the name of the first sticky unit of its group.
const OWNERS: [&str; 2] = [TELLER.unit, VAULT.unit];

fn phase(world: &World) -> Option<TransferPhase> {
    OWNERS.into_iter().find_map(|unit| phase_of(world, unit))
}

fn stage(world: &World, number: usize) -> Option<TransferStage> {
    let report = |unit| world.store.read::<TransferReport>(report_key(&name(unit), &id(number)).path());
    OWNERS.into_iter().find_map(report).map(|it| it.stage)
}

fn machines(world: &World) -> Vec<usize> {
    world.machines_with_processes(&name(VAULT.unit))
}

async fn until_ended(expected: TransferPhase, machine: usize) {
    until("the transfer to end", |world| phase(world) == Some(expected) && machines(world) == [machine])
        .await;
    require!(with(|world| world.group_home(&name(VAULT.unit))) == Some(machine), "the home is elsewhere");
}

async fn begin_copy() {
    launch(&[VAULT, TELLER]).await;
    change(VAULT, MoveWithData(2)).await;
    until("the copy", |world| !world.history.data.fetched.is_empty()).await;
}

type Step = (&'static str, fn(&World) -> bool);

const STEPS: [Step; 8] = [
    ("the order", |_| true),
    ("the stop", |world| phase(world) == Some(TransferPhase::Copying)),
    ("the source's offer", |world| stage(world, 1) == Some(TransferStage::Stopped)),
    ("the copy", |world| !world.history.data.fetched.is_empty()),
    ("the installation", |world| world.history.data.has_copy("/var/lib/vault", 2)),
    ("the target's report", |world| stage(world, 2) == Some(TransferStage::Received)),
    ("the start", |world| machines(world) == [2]),
    ("the new home", |world| world.group_home(&name(VAULT.unit)) == Some(2)),
];

/// S10 checks each start. The machine that fails is the scheduler in every second run.
#[test]
fn the_newest_data_is_used_after_a_fault_of_either_machine_at_each_step() {
    let faults =
        [PowerCut(seconds(3)), PowerCut(seconds(60)), Kill(Role::Agent, seconds(2)), Partition(seconds(40))];
    let runs = STEPS.into_iter().flat_map(|step| [1, 2].map(|number| (step, number)));
    for (((step, has_begun), number), index) in runs.zip(0..) {
        for (fault, seed) in faults.clone().into_iter().zip(index..) {
            let schedulers = if seed % 2 == 0 { vec![0] } else { vec![number] };
            let run = format!("{fault:?} of m{number} at {step}, with the schedulers {schedulers:?}");
            let outcome = simulate(seed, Setup { schedulers, ..usual() }, async move || {
                boot().await;
                launch(&[VAULT, TELLER]).await;
                change(VAULT, MoveWithData(2)).await;
                until(step, has_begun).await;
                let has_started = with(|world| machines(world)) == [2];
                inject(number, fault);
                settle().await;
                let home = if with(|world| phase(world)) == Some(TransferPhase::Done) { 2 } else { 1 };
                require!(home == 2 || !has_started, "the move has been undone");
                require!(with(|world| machines(world)) == [home], "the unit is not on m{home}");
                require!(with(|world| world.history.data.fetched.is_empty()), "an incomplete copy is left");
            });
            outcome.assert_no_finding(run);
        }
    }
}

#[test]
fn a_full_disk_leaves_the_group_on_its_source() {
    check(async || {
        begin_copy().await;
        with(|world| world.history.data.full_disks.insert(2));
        until_ended(TransferPhase::Failed, 1).await;
        with(|world| world.history.data.full_disks.clear());
        change(VAULT, MoveWithData(2)).await;
        until_ended(TransferPhase::Done, 2).await;
    });
}

#[test]
fn a_move_to_the_source_or_an_update_calls_the_copy_off() {
    check(async || {
        begin_copy().await;
        change(VAULT, UnitOperation::Move(1)).await;
        until_ended(TransferPhase::Failed, 1).await;
        change(VAULT, MoveWithData(2)).await;
        until("the second copy", |world| phase(world) == Some(TransferPhase::Copying)).await;
        change(VAULT, UnitOperation::Update).await;
        until_ended(TransferPhase::Failed, 1).await;
    });
}

#[test]
fn a_complete_copy_counts_as_left_behind_if_its_move_is_called_off() {
    check(async || {
        begin_copy().await;
        until("the installation", |world| world.history.data.has_copy("/var/lib/vault", 2)).await;
        change(VAULT, Move(1)).await;
        until_ended(TransferPhase::Failed, 1).await;
        until("the record of the copy", |world| {
            let home = world.store.read::<Home>(&home_key(&name(OWNERS[0])));
            home.is_some_and(|home| home.left_behind(true).any(|place| place.machine == id(2)))
        })
        .await;
    });
}

#[test]
fn an_unhealthy_group_stays_on_the_target_before_that_is_its_home() {
    check(async || {
        let file = format!(
            "{}; [X-Muster]; HealthCheck=/root/check %n; [Service]; Environment=WARM_UP=100",
            VAULT.file
        );
        launch(&[Workload { file: file.leak(), ..VAULT }]).await;
        change(VAULT, MoveWithData(2)).await;
        until("the start", |world| machines(world) == [2]).await;
        run(Remove("/muster/balance/orders")).await;
        inject(2, PowerCut(seconds(60)));
        wait(55).await;
        require!(with(|world| machines(world)).is_empty(), "the unit has fallen back");
        require!(with(|world| world.group_home(&name(VAULT.unit))) == Some(1), "the home has changed early");
        until("the new home", |world| world.group_home(&name(VAULT.unit)) == Some(2)).await;
    });
}

#[test]
fn the_groups_of_one_machine_move_in_turn_and_within_their_budget() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; StateDirectory=shard-%i; [X-Muster]; Replicas=2; Sticky=yes";
        let (shards, units) = (Workload { file, ..SHARDS }, ["shard@1.service", "shard@2.service"]);
        launch(&[shards]).await;
        run(SetBudget(name(shards.unit), 0)).await;
        for unit in units {
            run(Unit(name(unit), MoveWithData(2))).await;
        }
        wait(30).await;
        let count = |world: &World, is_counted: fn(TransferPhase) -> bool| {
            units.iter().filter(|unit| phase_of(world, unit).is_some_and(is_counted)).count()
        };
        require!(with(|world| count(world, |it| it == TransferPhase::Waiting)) == 2, "the budget is ignored");
        run(SetBudget(name(shards.unit), 2)).await;
        until("both moves", |world| {
            require!(count(world, TransferPhase::is_active) < 2, "two groups move at once");
            count(world, |it| it == TransferPhase::Done) == 2
        })
        .await;
    });
}

#[test]
fn a_restore_starts_no_unit_on_its_old_copy() {
    for (is_store_lost, has_home) in [(false, true), (true, true), (true, false)] {
        check(async move || {
            if !has_home {
                submit(Workload { operations: &[Stop], ..VAULT }).await;
                run(Backup).await;
                run(Unit(name(VAULT.unit), Destroy)).await;
                wait(5).await;
            }
            launch(&[VAULT, TELLER]).await;
            if has_home {
                run(Backup).await;
            }
            change(VAULT, MoveWithData(2)).await;
            until_ended(TransferPhase::Done, 2).await;
            wait(5).await;
            run(Restore(is_store_lost)).await;
            wait(30).await;
            change(VAULT, Start).await;
            wait(30).await;
            require!(with(|world| machines(world)) == [2], "the unit is not with its newest data");
            // Only an operator's move leads back.
            change(VAULT, Move(1)).await;
            until("the start on the old copy", |world| machines(world) == [1]).await;
        });
    }
}

#[test]
fn a_reboot_of_either_machine_waits_for_the_copy() {
    for number in [1, 2] {
        check(async move || {
            begin_copy().await;
            run(Reboot(number)).await;
            until("the end", |world| phase(world).is_some_and(TransferPhase::has_ended)).await;
            require!(with(|world| phase(world)) == Some(TransferPhase::Done), "the move has failed");
        });
    }
}

#[test]
fn a_target_cleans_up_after_an_order_that_was_replaced_while_it_was_down() {
    check(async || {
        begin_copy().await;
        inject(2, PowerCut(seconds(90)));
        until_ended(TransferPhase::Failed, 1).await;
        change(VAULT, MoveWithData(0)).await;
        until_ended(TransferPhase::Done, 0).await;
        wait(120).await;
        require!(with(|world| world.history.data.fetched.is_empty()), "an incomplete copy is left");
    });
}

#[test]
fn a_move_after_the_loss_of_the_store_outranks_all_earlier_ones() {
    check(async || {
        launch(&[VAULT]).await;
        let back_up = || with(World::back_up);
        let (first, mut last) = (back_up(), Vec::new());
        for target in [2, 0, 1] {
            last = back_up();
            change(VAULT, MoveWithData(target)).await;
            until_ended(TransferPhase::Done, target).await;
            wait(5).await;
        }
        with(|world| world.restore(&first, true));
        wait(30).await;
        change(VAULT, MoveWithData(2)).await;
        until_ended(TransferPhase::Done, 2).await;
        wait(5).await;
        with(|world| world.restore(&last, true));
        wait(30).await;
        require!(with(|world| machines(world)) == [2], "the unit is not with its newest data");
    });
}

#[test]
fn a_notice_of_old_data_that_arrives_after_its_repetition_is_deleted() {
    check(async || {
        begin_copy().await;
        at_next("write /muster/assignments/m1/old-data", crate::faults::CallFault::DelayRequest(seconds(6)));
        until_ended(TransferPhase::Done, 2).await;
        wait(10).await;
    });
}
