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
    let away = |kind: ProblemKind| {
        Problem::new("machine/m2", kind, ProblemSubject::Machine("m2".parse().unwrap()), "", "")
    };
    let on_m2 = |(id, kind, subject): (&str, ProblemKind, &ProblemSubject)| Problem {
        machine: "m2".parse().ok(),
        ..Problem::new(id, kind, subject.clone(), "", "")
    };
    let (machine, edge) = (away(AgentStopped).subject, unit("edge", UnitFailed).subject);
    let (group, member) = (ProblemSubject::RebootGroup("db".into()), ProblemSubject::Member("m2".into()));
    let local = [
        ("unit/edge.service/m2", UnitFailed, &edge),
        ("backup/m2", JobFailed, &machine),
        ("disk/m2/space/", DiskFilling, &machine),
        ("certificate/m2", CertificateOverdue, &machine),
        ("duplicate/m2", DuplicateMachineId, &machine),
        ("reboot/db/m2", StepBlocked, &group),
        ("record/muster/machines/m2/units/a", InvalidRecord, &ProblemSubject::Key("k".into())),
    ]
    .map(on_m2);
    let of_member =
        [("link/2", SlowLink, &member), ("member-certificate/2", CertificateOverdue, &member)].map(on_m2);
    for (open, hiding) in [
        (local.to_vec(), away(MachineRebooting)),
        (local.to_vec(), away(MachineUnreachable)),
        (of_member.to_vec(), on_m2(("member/2", MemberUnreachable, &member))),
    ] {
        let mut sender = VirtualSender::default();
        sender.run(600, &open);
        sender.run(600, &[hiding]);
        assert!(open.iter().all(|problem| sender.ledger.incidents[&problem.id].ended.is_none()));
        sender.run(600, &[]);
        assert!(sender.ledger.incidents.is_empty());
    }
}

#[test]
fn missing_updates_are_not_resolved_before_the_rollout_has_reached_their_machine() {
    let overdue = Problem::new(
        "patch/db/m2",
        ProblemKind::PatchOverdue,
        ProblemSubject::RebootGroup("db".into()),
        "",
        "",
    );
    let mut sender = VirtualSender::default();
    sender.run(600, std::slice::from_ref(&overdue));
    let advancing =
        Observation { undecided: vec![overdue.id.clone()], ..Observation::of_problems(Vec::new()) };
    assert_eq!(sender.run_with(600, &advancing), [Value::Null; 0]);
    assert_eq!(sender.run(600, &[]).len(), 1);
}

#[test]
fn fifty_machines_with_the_same_failed_host_unit_are_one_paragraph() {
    let info = |number: usize| {
        let faults = serde_json::json!({"dump.service": {"detail": "exit status 3", "since": time(0)}});
        let info = serde_json::json!({"id": format!("m{number}"), "hostname": format!("web{number}"), "boot_id": "b",
            "host_units": {"settings_index": 1, "faults": faults}});
        (format!("/muster/machines/m{number}/info"), info.to_string())
    };
    let settings = (muster_model::records::host::HOST_MONITOR_KEY.into(), r#"{"enabled":true}"#.into());
    let view = muster_cluster::ClusterView::new(muster_cluster::Snapshot::from_values(
        (0..50).map(info).chain([settings]),
    ));
    let messages = VirtualSender::default().run(600, &muster_status::problems::host_unit_problems(&view));
    let [message] = &messages[..] else { panic!("{} messages", messages.len()) };
    let text = message["text"].as_str().unwrap();
    assert!(!text.contains("\n\n") && text.contains("and 42 more with this cause"), "{text}");
}
