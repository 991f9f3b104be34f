//! Sweeps: a short script is run once for each call of its fault-free trace and each way in which that call can fail.

use std::collections::BTreeMap;

use crate::faults::{CallFault, Fault, Trigger};
use crate::liveness::settle;
use crate::operations::Operation::{self, Drain, Reboot, RunCommand, SetBudget, Unit};
use crate::operations::UnitOperation::*;
use crate::script::{boot, run, submit_on, wait};
use crate::systemd::name;
use crate::workloads::*;
use crate::world::{EventKind, Outcome, Setup, record, seconds, simulate, with};

const MARK: &str = "the sweep's calls lie between these lines";
/// Number of times that a repeated call, such as a poll, gets a fault.
const MAX_REPEATS: usize = 4;
const SWEPT_CALLS: [&str; 4] = [" write /", " read /muster/assignments", "Unit ", " systemd Reload"];
const CALL_FAULTS: [CallFault; 5] = [
    CallFault::KillCaller(seconds(4)),
    CallFault::LoseRequest,
    CallFault::LoseReply,
    CallFault::DelayRequest(seconds(6)),
    CallFault::Then(Fault::Partition(seconds(13))),
];

/// Units that start on m1, and the operations that follow, each with the seconds until the next.
#[derive(Clone)]
pub struct Case {
    workloads: &'static [Workload],
    steps: Vec<(Operation, u64)>,
    trigger: Option<Trigger>,
}

fn scripts() -> Vec<Case> {
    let case = |workloads, steps: &[_]| Case { workloads, steps: steps.to_vec(), trigger: None };
    let on = |workload: Workload, operation| Unit(name(workload.unit), operation);
    vec![
        case(&[QUICK], &[(on(QUICK, Stop), 1), (on(QUICK, Start), 1), (on(QUICK, Stop), 5)]),
        case(&[PLAIN], &[(on(PLAIN, Stop), 1), (on(PLAIN, Start), 20)]),
        case(&[ONCE], &[(on(ONCE, Start), 5)]),
        case(&[GUARDED, SLOW_GUARDED], &[(on(GUARDED, Restart), 5)]),
        case(&[GUARDED], &[(Drain(1, true), 0), (Drain(0, true), 5)]),
        case(&[JOB], &[(on(JOB, Stop), 1), (on(JOB, RunNow), 30)]),
        case(&[BASE, DEPENDENT], &[(on(BASE, Update), 10)]),
        case(&[DATABASE], &[(SetBudget(name(DATABASE.unit), 1), 0), (Drain(1, true), 8)]),
        case(&[WEB], &[(on(WEB, Update), 15)]),
        case(&[GLOBAL], &[(Reboot(1), 50)]),
        case(&[], &[(RunCommand(false), 8)]),
        case(&[], &[(Operation::SetRebootSlots(3), 0), (Reboot(1), 0), (Reboot(2), 15)]),
        case(&[FLAGGED, FLAGGED_ONCE], &[(Operation::SetFlag(ON, 0, Some(5)), 8)]),
        case(&[TUNED], &[(Operation::SetFlag(CONFIG, 0, None), 12)]),
        case(&[VAULT], &[(on(VAULT, MoveWithData(2)), 15)]),
    ]
}

pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for script in scripts() {
        let outcome = script.run();
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let events = outcome.events.split(|event| event.text == MARK).nth(1).unwrap_or_default();
        for event in events
            .iter()
            .filter(|it| it.kind == EventKind::Call && SWEPT_CALLS.iter().any(|call| it.text.contains(call)))
        {
            let skip = *counts.entry(&event.text).and_modify(|count| *count += 1).or_default();
            let triggers =
                CALL_FAULTS.map(|fault| Some(Trigger { pattern: event.text.clone(), skip, fault }));
            cases.extend(
                triggers
                    .into_iter()
                    .filter(|_| skip < MAX_REPEATS)
                    .map(|trigger| Case { trigger, ..script.clone() }),
            );
        }
        cases.push(script);
    }
    cases
}

impl Case {
    pub fn run(&self) -> Outcome {
        let Self { workloads, steps, trigger } = self.clone();
        simulate(1, Setup::default(), async move || {
            boot().await;
            submit_on(1, workloads).await;
            wait(10).await;
            record(EventKind::Change, MARK.into());
            with(|world| world.faults.triggers.extend(trigger));
            for (operation, pause) in steps {
                run(operation).await;
                wait(pause).await;
            }
            record(EventKind::Change, MARK.into());
            settle().await;
        })
    }
}
