//! The steps from which scenarios, sweeps and random runs are written.

use std::time::Duration;

use tokio::time::sleep;

use muster_model::records::machine::SchedulerLease;

use crate::faults::{CallFault, Fault, Trigger};
use crate::machine::number_of;
use crate::operations::{Operation, UnitOperation};
use crate::systemd::{State, name};
use crate::workloads::Workload;
use crate::world::{World, millis, now, seconds, with};

const POLL_INTERVAL: Duration = millis(10);
const WAIT_TIMEOUT: Duration = seconds(300);

/// Boots all machines, and waits until the scheduler may declare one dead.
pub async fn boot() {
    with(|world| (0..world.machines.len()).for_each(|number| world.boot(number, false)));
    wait(15).await;
}

pub async fn wait(count: u64) {
    sleep(seconds(count)).await;
}

pub async fn until(what: &str, condition: impl Fn(&World) -> bool) {
    let deadline = now() + WAIT_TIMEOUT;
    while !with(|world| condition(world)) {
        require!(now() < deadline, "the script waits in vain for {what}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a unit has `state` on some machine, and returns that machine.
pub async fn until_state(unit: &str, state: State) -> usize {
    let unit = name(unit);
    let find = |world: &World| {
        world.machines.iter().position(|it| it.manager.units.get(&unit).is_some_and(|it| it.state == state))
    };
    until(&format!("{unit} to be {state:?}"), |world| find(world).is_some()).await;
    with(|world| find(world).expect("the machine just found"))
}

/// Runs a command to its end.
pub async fn run(operation: Operation) {
    let process = with(|world| world.begin(operation));
    until("a command to end", |_| !process.is_alive()).await;
}

pub async fn change(workload: Workload, operation: UnitOperation) {
    run(Operation::Unit(name(workload.unit), operation)).await;
}

pub async fn submit(workload: Workload) {
    with(|world| world.operator.files.insert(name(workload.unit), workload.file.replace("; ", "\n") + "\n"));
    change(workload, workload.operations[0]).await;
}

/// Submits units while all other machines are cordoned.
pub async fn submit_on(number: usize, workloads: &[Workload]) {
    let cordon_others = async |is_on| {
        for other in (0..with(|world| world.machines.len())).filter(|it| *it != number) {
            run(Operation::Cordon(other, is_on)).await;
        }
    };
    cordon_others(true).await;
    for workload in workloads {
        submit(*workload).await;
    }
    wait(1).await;
    cordon_others(false).await;
}

pub fn inject(number: usize, fault: Fault) {
    with(|world| world.inject(number, fault));
}

/// Ties a fault to the next event whose line contains `pattern`.
pub fn at_next(pattern: &str, fault: CallFault) {
    with(|world| world.faults.triggers.push(Trigger { pattern: pattern.into(), skip: 0, fault }));
}

impl World {
    pub fn scheduler(&self) -> Option<usize> {
        self.store.read::<SchedulerLease>(muster_model::SCHEDULER_LEASE_KEY).map(|it| number_of(&it.holder))
    }
}
