//! Each problem that lasts is reported while it lasts, whenever the sender changes.

use std::ops::Range;

use proptest::prelude::*;

use super::*;

const STEP_SECONDS: i64 = 2;
/// Limit on the time from the last reading of one sender to the first complete one of the next.
const MAX_HANDOVER_SECONDS: i64 = 40;
const HORIZON_SECONDS: i64 = 2400;

/// The phases of one sender, in steps.
#[derive(Clone, Debug)]
struct Term {
    /// The lease of the last sender has not expired.
    vacant: i64,
    /// The sender holds the lease, and its first reading waits for a dead member.
    unobserved: i64,
    /// The readings are incomplete.
    partial: i64,
    complete: i64,
}

fn some_term() -> impl Strategy<Value = Term> {
    (0..8_i64, 0..8_i64, 0..4_i64, prop_oneof![1..25_i64, 25..200_i64])
        .prop_map(|(vacant, unobserved, partial, complete)| Term { vacant, unobserved, partial, complete })
}

/// Returns the messages of `terms`, which repeat until the horizon. The problem `unit/uN` exists during `lives[N]`.
fn messages_of(terms: &[Term], lives: &[Range<i64>]) -> Vec<Value> {
    let (mut sender, mut messages) = (VirtualSender::default(), Vec::new());
    let mut terms = terms.iter().cycle();
    while let Some(term) = terms.next().filter(|_| sender.second < HORIZON_SECONDS) {
        sender = VirtualSender { second: sender.second + term.vacant * STEP_SECONDS, ..sender.successor() };
        messages.extend(sender.run_in_steps(term.unobserved * STEP_SECONDS, STEP_SECONDS as usize, None));
        messages.extend(sender.run_with(term.partial * STEP_SECONDS, &Observation::default()));
        for _ in 0..term.complete {
            let present = lives.iter().enumerate().filter(|(_, life)| life.contains(&sender.second));
            let problems = present.map(|(number, _)| unit(&format!("u{number}"), ProblemKind::UnitFailed));
            let problems = Vec::from_iter(problems);
            messages.extend(sender.run(STEP_SECONDS, &problems));
        }
    }
    messages
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_lasting_problem_is_reported_once_while_it_lasts(
        terms in prop::collection::vec(some_term(), 1..8),
        lives in prop::collection::vec((0..1200_i64, 1..900_i64).prop_map(|(at, length)| at..at + length), 1..8),
    ) {
        let (timing, messages) = (Timing::default(), messages_of(&terms, &lives));
        let time_of = |message: &Value| message["at"].as_i64().unwrap();
        for (number, life) in lives.iter().enumerate() {
            let is_open = |problem: &Value| problem["id"] == format!("unit/u{number}") && problem["state"] == "open";
            let reports = messages.iter().filter(|it| it["problems"].as_array().unwrap().iter().any(is_open));
            let reports = Vec::from_iter(reports.map(time_of));
            prop_assert!(reports.len() <= 1, "u{number} is repeated: {:?}", summary(&messages));
            // A handover may put off the first sighting, the end of the delay and the message.
            let due = life.start + timing.delay as i64 + 2 * MAX_HANDOVER_SECONDS;
            let latest = due + timing.interval as i64 + MAX_HANDOVER_SECONDS;
            let deadline = messages.iter().map(time_of).find(|at| *at >= due).unwrap_or(latest).min(latest);
            prop_assert!(
                !life.contains(&deadline) || reports.first().is_some_and(|at| *at <= deadline),
                "u{number} is not reported by {deadline}: {:?}", summary(&messages)
            );
        }
    }
}

#[test]
fn the_first_message_of_a_new_sender_has_the_open_problems_too() {
    let problems = ["a", "b", "c", "d"].map(|name| unit(name, ProblemKind::UnitFailed));
    let mut sender = VirtualSender::default();
    assert_eq!(
        summary(&[sender.run(100, &problems[..1]), sender.run(280, &problems[1..])].concat()),
        ["90 open 1"]
    );
    let mut next = VirtualSender { second: 400, ..sender.successor() };
    assert_eq!(
        summary(&[next.run_in_steps(6, 2, None), next.run(100, &problems[1..])].concat()),
        ["406 open 4"]
    );
}

#[test]
fn a_new_sender_continues_the_delay_of_a_problem_that_it_sees_too() {
    let (mut sender, failed) = (VirtualSender::default(), [unit("web", ProblemKind::UnitFailed)]);
    sender.run(2, &failed);
    let stored = sender.ledger.clone();
    sender.run(48, &failed);
    assert!(!sender.ledger.differs_from(&stored));
    assert_eq!(summary(&sender.successor().run(100, &failed)), ["90 open 1"]);
    let mut next = sender.successor();
    assert!([next.run(20, &[]), next.run(50, &failed), next.run(600, &[])].concat().is_empty());
}
