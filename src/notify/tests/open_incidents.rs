//! Tests of incidents that escalate, or whose problem cannot be observed.

use super::*;

fn escalated(kind: ProblemKind, escalation: u64) -> [Problem; 1] {
    [Problem { escalation, ..unit("web", kind) }]
}

#[test]
fn a_problem_that_gets_worse_for_a_minute_is_reported_once_more() {
    let mut sender = VirtualSender::default();
    for (seconds, escalation, count) in
        [(600, 0, 1), (40, 2, 0), (600, 0, 0), (600, 2, 1), (600, 0, 0), (600, 2, 0)]
    {
        assert_eq!(sender.run(seconds, &escalated(ProblemKind::UnitFailed, escalation)).len(), count);
        sender = sender.successor();
    }
}

#[test]
fn a_second_failed_attempt_is_reported_although_the_end_of_the_first_was_not() {
    for pause in [0, 20, 120] {
        let mut sender = VirtualSender::default();
        let [first, second] = [1, 2].map(|attempt| escalated(ProblemKind::PatchStopped, attempt));
        let messages = [sender.run(40, &first), sender.run(pause, &[]), sender.run(900, &second)].concat();
        assert_eq!(summary(&messages), ["30 open 1", "330 open 1"]);
    }
}

#[test]
fn an_escalation_during_a_delivery_remains_news() {
    let mut sender = VirtualSender::default();
    let [first, second] = [1, 2].map(|attempt| escalated(ProblemKind::UpdateFailed, attempt));
    sender.run(28, &first);
    let batch = sender.ledger.due_batch(&"ops".parse().unwrap(), &[], time(30), &Timing::default()).unwrap();
    sender.run(2, &second);
    sender.ledger.record_delivery(&batch, time(30));
    assert_eq!(summary(&sender.run(900, &second)), ["330 open 1"]);
}

#[test]
fn a_problem_that_cannot_be_observed_is_not_resolved() {
    use ProblemKind::*;
    let of_machine = |kind: ProblemKind| {
        Problem::new(kind.name(), kind, ProblemSubject::Machine("m2".parse().unwrap()), "", "")
    };
    let of_group =
        |kind: ProblemKind| Problem::new(kind.name(), kind, ProblemSubject::RebootGroup("db".into()), "", "");
    let copy = Problem { id: "unit/edge/m2".into(), machine: "m2".parse().ok(), ..unit("edge", UnitFailed) };
    let local = vec![copy, of_machine(JobFailed), of_machine(DiskFilling), of_machine(CertificateOverdue)];
    for (open, hiding) in [
        (local.clone(), of_machine(MachineRebooting)),
        (local, of_machine(MachineUnreachable)),
        (vec![of_group(PatchOverdue)], Problem { escalation: 1, ..of_group(PatchStopped) }),
    ] {
        let mut sender = VirtualSender::default();
        sender.run(600, &open);
        sender.run(600, &[hiding]);
        assert!(open.iter().all(|problem| sender.ledger.incidents[&problem.id].ended.is_none()));
        sender.run(600, &[]);
        assert!(sender.ledger.incidents.is_empty());
    }
}
