//! Random runs. Each seed uses only a few kinds of units, operations and faults, so that these meet often.

use std::time::Duration;

use tokio::time::sleep;

use muster_ops::patch::PatchChange;

use crate::faults::{CallFault, Fault, Trigger};
use crate::groups::other_name;
use crate::leftovers::remove_everything;
use crate::liveness::settle;
use crate::operations::Operation;
use crate::process::Role;
use crate::script::{boot, inject, run, submit, submit_on};
use crate::seeded_rng::SeededRng;
use crate::store::MemberState;
use crate::systemd::{LOCAL_UNIT, name};
use crate::workloads::{
    CONDITION_GROUPS, CONFIG, DATA_GROUPS, GROUPS, ON, PLAIN, QUICK, READY, SERVICE_GROUPS, Workload,
    is_sticky,
};
use crate::world::{Outcome, Setup, millis, now, seconds, simulate, with};

const ACTIVE_TIME: Duration = seconds(180);

/// Calls at which a trigger can strike.
const CALLS: &[&str] = &[
    "write /muster/schedule",
    "write /muster/assignments",
    "write /muster/machines",
    "write /muster/budgets",
    "write /muster/units",
    "write /muster/reboot",
    "/muster/patch",
    "write /muster/guards",
    "write /muster/runs",
    "write /coreos.com",
    "read /muster/assignments",
    "read /muster/machines",
    "/units/",
    "beats/",
    "Operator ",
    "refresh /",
    "StartCheck ",
    "Rebootd ",
    "Agent ",
    "systemd ",
    "systemd Start",
    "systemd RestartUnit",
    "systemd StopUnit",
    "systemd Reload",
];

/// Events on a machine that a fault can follow.
const MACHINE_EVENTS: &[&str] = &[
    " is Stopping",
    " is Start",
    " is Condition",
    " is AutoRestart",
    " is Failed",
    " is Dead",
    " boots",
    " runs its hook",
    " runs its driver",
    " shuts down",
];

const WATCHED_PREFIXES: &[&str] = &[
    "/",
    "/muster/assignments",
    "/muster/machines",
    "/muster/guards",
    "/muster/schedule",
    "/muster/units",
    "/muster/reboot",
    "/muster/budgets",
    "/coreos.com",
];

type Draw<T> = fn(&mut Generator) -> T;

const FAULTS: &[Draw<Fault>] = &[
    |it| Fault::Kill(Role::Agent, it.duration()),
    |_| Fault::Kill(Role::Agent, seconds(1)),
    |it| Fault::Kill(it.role(), it.duration()),
    |it| Fault::Restart(it.role()),
    // `WatchdogSec=` ends a longer freeze.
    |it| Fault::Freeze(it.role(), it.duration().min(seconds(30))),
    |it| Fault::PowerCut(it.duration()),
    |it| Fault::Partition(it.duration()),
    |it| {
        Fault::Member(
            *it.rng.pick(&[MemberState::Down, MemberState::Hung, MemberState::CutOff]),
            it.duration(),
        )
    },
    |it| Fault::Outage(it.duration()),
    |it| Fault::Outage(it.rng.between(seconds(5), seconds(15))),
    |it| Fault::LagWatches(it.rng.pick::<&str>(WATCHED_PREFIXES), it.duration()),
    |_| Fault::ClearHistory,
    |it| Fault::SetClockError(it.rng.below(121) as i64 - 60),
    |_| Fault::LoseBus,
    |it| Fault::DelaySignals(it.duration() / 4),
    |it| Fault::DelayNextShutdown(*it.rng.pick(&[seconds(5), seconds(30), seconds(620)])),
    |it| Fault::Crash(it.running_unit()),
    |it| Fault::Crash(it.running_unit()),
    |it| Fault::FailHealthCheck(it.running_unit(), it.duration()),
    |it| Fault::StopByHand(name(it.rng.pick(&[PLAIN, QUICK]).unit)),
];

/// Operations on the cluster, besides those on units.
const OPERATIONS: &[Draw<Vec<Operation>>] = &[
    |it| {
        let next = it.machine();
        let previous = it.drained.replace(next).filter(|previous| *previous != next);
        previous
            .map(|number| Operation::Drain(number, false))
            .into_iter()
            .chain([Operation::Drain(next, it.rng.percent(80))])
            .collect()
    },
    |it| vec![Operation::SetEdge(it.machine(), it.rng.percent(60))],
    |it| vec![Operation::Adopt(it.machine(), it.rng.percent(60))],
    |it| vec![Operation::Reboot(it.machine())],
    |it| vec![it.rng.pick(&[Operation::Reboot, Operation::CancelReboot])(it.machine())],
    |it| {
        // A rollout takes long, so a run has at most one.
        let count =
            if std::mem::replace(&mut it.has_rollout, true) { 0 } else { 2 + it.rng.below(it.machines - 1) };
        (0..count).map(Operation::Reboot).collect()
    },
    |it| match it.rng.below(8) {
        _ if !std::mem::replace(&mut it.has_rollout, true) => {
            [vec![Operation::Publish; 1 + it.rng.below(2)], vec![Operation::start_patching(15)]].concat()
        }
        0 => vec![Operation::Patch(it.rng.pick(&[PatchChange::Pause, PatchChange::Cancel]).clone())],
        1 => vec![Operation::Publish, Operation::start_patching(15)],
        _ => vec![Operation::Patch(PatchChange::Resume([].into()))],
    },
    |_| vec![Operation::Rebalance],
    |it| vec![Operation::RunCommand(it.rng.percent(50))],
];

/// The operations that runs of [`Theme::Data`] add.
const DATA_OPERATIONS: &[Draw<Vec<Operation>>] = &[
    |_| vec![Operation::Backup],
    |it| vec![Operation::DeleteData(it.machine(), it.duration() * 2)],
    |it| vec![Operation::DeleteData(it.rng.below(it.machines), seconds(90))],
    |_| vec![Operation::Restore(false)],
    |_| vec![Operation::Restore(false)],
    |it| Vec::from_iter(it.rng.percent(30).then(|| Operation::RemoveMachine(it.machine()))),
];

/// What a run concentrates on.
#[derive(Clone, Copy, PartialEq)]
enum Theme {
    General,
    /// Units with conditions, and changes of their keys.
    Conditions,
    /// Planned steps that overlap, without a fault or a budget.
    Overlap,
    /// Sticky units, with deleted data, restores and removed machines.
    Data,
}

struct Generator {
    rng: SeededRng,
    machines: usize,
    /// Without faults, the properties allow for less delay.
    has_faults: bool,
    theme: Theme,
    workloads: Vec<Workload>,
    faults: Vec<Draw<Fault>>,
    operations: Vec<Draw<Vec<Operation>>>,
    calls: Vec<&'static str>,
    drained: Option<usize>,
    has_rollout: bool,
}

pub fn run_seed(seed: u64) -> Outcome {
    let mut rng = SeededRng::new(seed, 1);
    let (machines, voters, read_replicas) =
        *rng.pick(&[(3, 3, 0), (3, 3, 0), (3, 3, 0), (4, 3, 0), (5, 3, 2), (5, 5, 0)]);
    let setup = Setup {
        machines,
        voters,
        read_replicas,
        schedulers: Vec::new(),
        drains_before_reboot: rng.percent(70),
        soft_reboots: rng.percent(25),
        hook_time: *rng.pick(&[millis(10), seconds(1), seconds(10)]),
        latency: millis(*rng.pick(&[2, 2, 10, 40])),
    };
    let (theme, groups) = match seed % 8 {
        0 | 4 => (Theme::Conditions, CONDITION_GROUPS),
        1 => (Theme::Overlap, SERVICE_GROUPS),
        3 => (Theme::Data, DATA_GROUPS),
        _ => (Theme::General, GROUPS),
    };
    let workloads = subset(&mut rng, groups, 1, 4).concat();
    let (faults, mut operations, calls) =
        (subset(&mut rng, FAULTS, 1, 5), subset(&mut rng, OPERATIONS, 0, 3), subset(&mut rng, CALLS, 1, 5));
    match theme {
        Theme::Overlap => operations = subset(&mut rng, OPERATIONS, 3, 6),
        Theme::Data => operations.extend(DATA_OPERATIONS),
        Theme::General | Theme::Conditions => {}
    }
    let has_faults = rng.percent(if theme == Theme::Data { 50 } else { 90 }) && theme != Theme::Overlap;
    let generator = Generator {
        rng,
        machines,
        has_faults,
        theme,
        workloads,
        faults,
        operations,
        calls,
        drained: None,
        has_rollout: false,
    };
    simulate(seed, setup, async || generator.run().await)
}

fn subset<T: Clone>(rng: &mut SeededRng, all: &[T], min: usize, max: usize) -> Vec<T> {
    let mut chosen = all.to_vec();
    rng.shuffle(&mut chosen);
    chosen.truncate(min + rng.below(max - min + 1));
    chosen
}

impl Generator {
    async fn run(mut self) {
        boot().await;
        run(Operation::SetRebootSlots(1 + self.rng.below(3) as i64)).await;
        let units = self.workloads.iter().map(|it| name(it.unit)).filter(|_| self.theme != Theme::Overlap);
        let budgeted: Vec<_> =
            units.filter(|it| self.rng.percent(if it.is_template() { 70 } else { 20 })).collect();
        for template in &budgeted {
            run(Operation::SetBudget(template.clone(), 1)).await;
        }
        if self.rng.percent(40) {
            submit_on(1, &self.workloads).await;
        } else {
            for workload in &self.workloads {
                submit(*workload).await;
            }
        }
        match self.theme {
            Theme::Overlap => sleep(seconds(70)).await,
            Theme::Data => {
                sleep(seconds(5)).await;
                run(Operation::Backup).await;
            }
            Theme::General | Theme::Conditions => {}
        }
        // Later operations often repair what a fault has left behind, so many runs end early.
        let end = now()
            + if self.rng.percent(35) { ACTIVE_TIME } else { self.rng.between(seconds(10), ACTIVE_TIME / 2) };
        let (pause, unit_share) = (*self.rng.pick(&[3, 6, 15]), *self.rng.pick(&[0, 15, 40]));
        let unit_share = if matches!(self.theme, Theme::Overlap | Theme::Data) { 40 } else { unit_share };
        while now() < end {
            self.step(unit_share);
            let limit = *self.rng.pick(&[millis(100), seconds(2), seconds(pause), seconds(pause)]);
            sleep(self.rng.between(Duration::ZERO, limit)).await;
        }
        // Overlapping or failed commands can leave several machines drained. A reboot may then rightly wait for ever.
        let drained: Vec<_> =
            (0..self.machines).filter(|it| with(|world| world.settings(*it).drain)).collect();
        for number in drained.into_iter().skip(1) {
            run(Operation::Drain(number, false)).await;
        }
        if !with(|world| world.setup.drains_before_reboot)
            || self.workloads.iter().any(|it| is_sticky(it.file) || it.file.contains("Global="))
        {
            // If they do not move, a machine that has two replicas rightly waits for a higher limit.
            with(|world| world.faults.triggers.clear());
            sleep(with(|world| world.faults.end.saturating_sub(now())) + seconds(30)).await;
            for template in budgeted {
                while with(|world| {
                    world
                        .store
                        .text(&crate::operations::budget_key(&template))
                        .is_none_or(|it| !it.contains("\"max_unavailable\":9"))
                }) {
                    run(Operation::SetBudget(template.clone(), 9)).await;
                }
            }
        }
        if self.theme == Theme::Conditions {
            // A move or update rightly waits for ever while its `WaitFor=` is false.
            with(|world| world.faults.triggers.clear());
            sleep(with(|world| world.faults.end.saturating_sub(now())) + seconds(30)).await;
            while with(|world| world.store.text(READY).is_none()) {
                run(Operation::SetFlag(READY, 0, None)).await;
            }
        }
        settle().await;
        if self.rng.percent(50) {
            remove_everything().await;
        }
    }

    fn step(&mut self, unit_share: usize) {
        if self.theme == Theme::Conditions && self.rng.percent(35) {
            let (flag, value) = (*self.rng.pick(&[ON, READY]), now().as_millis() as u64);
            let changes = [
                Operation::SetFlag(flag, 0, None),
                Operation::SetFlag(ON, 0, Some(9)),
                Operation::Remove(flag),
                Operation::SetFlag(CONFIG, value, None),
            ];
            with(|world| world.begin(self.rng.pick(&changes).clone()));
        }
        if self.rng.percent(unit_share) {
            let workload = self.rng.pick(&self.workloads);
            with(|world| {
                let renamed =
                    Some(other_name(&name(workload.unit))).filter(|unit| world.unit_record(unit).is_some());
                let unit = renamed.unwrap_or(name(workload.unit));
                world.begin(Operation::Unit(unit, *self.rng.pick(workload.operations)))
            });
            return;
        }
        match self.rng.below(if self.has_faults { 6 } else { 1 }) {
            0 if !self.operations.is_empty() => {
                for operation in self.rng.pick(&self.operations.clone())(self) {
                    with(|world| world.begin(operation));
                }
            }
            1 | 2 => inject(self.machine(), self.fault()),
            3 => {
                let (pattern, fault) = (*self.rng.pick(MACHINE_EVENTS), CallFault::Then(self.fault()));
                self.add_trigger(pattern, fault);
            }
            4 | 5 => {
                let (pattern, fault) = (*self.rng.pick(&self.calls), self.call_fault());
                self.add_trigger(pattern, fault);
            }
            _ => {}
        }
    }

    fn add_trigger(&mut self, pattern: &str, fault: CallFault) {
        let skip = *self.rng.pick(&[0, 0, 1, 2, 3, 7]);
        with(|world| world.faults.triggers.push(Trigger { pattern: pattern.into(), skip, fault }));
    }

    fn fault(&mut self) -> Fault {
        self.rng.pick(&self.faults.clone())(self)
    }

    fn call_fault(&mut self) -> CallFault {
        match self.rng.below(7) {
            0 => CallFault::LoseRequest,
            1 => CallFault::LoseReply,
            2 => CallFault::DelayReply(self.rng.between(millis(100), seconds(8))),
            3 => CallFault::KillCaller(self.duration()),
            4 => CallFault::Then(self.fault()),
            _ => CallFault::DelayRequest(self.rng.between(millis(100), seconds(7))),
        }
    }

    fn duration(&mut self) -> Duration {
        let limit = *self.rng.pick(&[3, 12, 25, 60]);
        self.rng.between(seconds(1), seconds(limit))
    }

    fn role(&mut self) -> Role {
        *self.rng.pick(&[Role::Agent, Role::Agent, Role::Rebootd, Role::Guard])
    }

    /// Prefers the scheduler and the machines with many units.
    fn machine(&mut self) -> usize {
        let candidates: Vec<usize> = with(|world| {
            let weighted =
                (0..self.machines).flat_map(|it| vec![it; 1 + 2 * world.machines[it].manager.links.len()]);
            weighted.chain(world.scheduler()).chain(world.scheduler()).collect()
        });
        *self.rng.pick(&candidates)
    }

    fn running_unit(&mut self) -> muster_base::ids::UnitName {
        let units: Vec<_> = with(|world| {
            world
                .machines
                .iter()
                .flat_map(|it| it.manager.links.keys().cloned())
                .chain([name(LOCAL_UNIT)])
                .collect()
        });
        self.rng.pick(&units).clone()
    }
}
