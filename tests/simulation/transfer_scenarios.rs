//! Scripted runs in which a sticky group moves with its data from m1 to m2.

use muster_model::homes::transfer::{
    TransferPhase, TransferProgress, TransferReport, TransferStage, progress_key, report_key,
};

use crate::faults::Fault::*;
use crate::liveness::settle;
use crate::machine::id;
use crate::operations::Operation::*;
use crate::operations::UnitOperation::{self, MoveWithData};
use crate::process::Role;
use crate::scenarios::{check, launch, usual};
use crate::script::*;
use crate::systemd::name;
use crate::workloads::*;
use crate::world::{Setup, World, seconds, simulate, with};

fn phase_of(world: &World, unit: &str) -> Option<TransferPhase> {
    world.store.read::<TransferProgress>(progress_key(&name(unit)).path()).map(|it| it.phase)
}

fn phase(world: &World) -> Option<TransferPhase> {
    phase_of(world, VAULT.unit)
}

fn stage(world: &World, number: usize) -> Option<TransferStage> {
    world.store.read::<TransferReport>(report_key(&name(VAULT.unit), &id(number)).path()).map(|it| it.stage)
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
    ("the installation", |world| world.history.data.versions[&name(VAULT.unit)].contains_key(&2)),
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
fn an_unhealthy_group_stays_on_the_target_before_that_is_its_home() {
    check(async || {
        let file = format!(
            "{}; Heartbeat=yes; HealthCheck=/root/check %n; [Service]; Environment=WARM_UP=100",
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
        let file = "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=2; Sticky=yes";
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
