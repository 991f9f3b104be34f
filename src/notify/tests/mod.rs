//! Runs the decisions of a sender in virtual time.

mod cron_jobs;
mod open_incidents;
mod sender_changes;
mod untrusted;

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;

use muster_client::ChannelError;
use muster_model::RecordTime;
use muster_model::records::notify::{Channel, ChannelFormat, DeliveryStatus, Mute, MuteScope};
use muster_status::problems::{Problem, ProblemKind, ProblemSeverity, ProblemSubject};

use super::ledger::{Ledger, Topic};
use super::message::{ChannelRequest, Details, Message};
use super::observation::{Observation, Presence, Sighting};
use super::pacing::{Timing, may_attempt, note_lasting_failure, record_attempt};
use super::tracker::{MAX_INCIDENTS, Tracker};

fn time(second: i64) -> RecordTime {
    RecordTime::new(Timestamp::from_second(second).unwrap())
}

/// A sender with the channel `ops`.
#[derive(Default)]
pub(super) struct VirtualSender {
    second: i64,
    channel: Channel,
    mutes: Vec<Mute>,
    pub ledger: Ledger,
    tracker: Tracker,
    status: DeliveryStatus,
    receiver_error: Option<ChannelError>,
    attempts: Vec<(i64, Message)>,
}

impl VirtualSender {
    /// Returns the messages that arrive while `problems` last for `seconds`, each with its time in `at`.
    fn run(&mut self, seconds: i64, problems: &[Problem]) -> Vec<Value> {
        self.run_with(seconds, &Observation::of_problems(problems.to_vec()))
    }

    /// Like [`Self::run`], with few readings of a long list.
    pub(super) fn run_sparsely(&mut self, seconds: i64, problems: &[Problem]) -> Vec<Value> {
        self.run_in_steps(seconds, 20, Some(&Observation::of_problems(problems.to_vec())))
    }

    fn run_with(&mut self, seconds: i64, observation: &Observation) -> Vec<Value> {
        self.run_in_steps(seconds, 2, Some(observation))
    }

    /// Without an `observation`, the sender is still waiting for its reading of the cluster.
    fn run_in_steps(&mut self, seconds: i64, step: usize, observation: Option<&Observation>) -> Vec<Value> {
        let (timing, name, mut received) = (Timing::default(), "ops".parse().unwrap(), Vec::new());
        let channels = BTreeMap::from([(Clone::clone(&name), self.channel.clone())]);
        for second in (self.second..self.second + seconds).step_by(step) {
            let now = time(second);
            if let Some(observation) = observation {
                self.tracker.observe(&mut self.ledger, observation, now, &timing);
            }
            self.ledger.route(&channels, &self.mutes, now);
            note_lasting_failure(&mut self.status, now, &timing);
            let batch = self.ledger.due_batch(&name, &self.mutes, now, &timing);
            let Some(batch) = batch.filter(|_| may_attempt(&self.status, now)) else { continue };
            let message = Message::compose(
                &batch,
                &Details::default(),
                "prod",
                &Timestamp::from(now).to_zoned_datetime(TimeZone::UTC),
            );
            record_attempt(&mut self.status, &self.receiver_error.clone().map_or(Ok(()), Err), now, &timing);
            if self.receiver_error.is_none() {
                self.ledger.record_delivery(&batch, now);
                let mut json: Value = serde_json::from_str(&message.to_json()).unwrap();
                json["at"] = second.into();
                received.push(json);
            }
            self.attempts.push((second, message));
        }
        self.second += seconds;
        received
    }

    /// Returns the sender that takes over from the stored ledger.
    fn successor(&self) -> Self {
        let ledger = serde_json::from_str(&serde_json::to_string(&self.ledger).unwrap()).unwrap();
        Self { second: self.second, ledger, ..Self::default() }
    }
}

fn summary(messages: &[Value]) -> Vec<String> {
    let line = |it: &Value| {
        format!("{} {} {}", it["at"], it["state"].as_str().unwrap(), it["problems"].as_array().unwrap().len())
    };
    messages.iter().map(line).collect()
}

fn unit(name: &str, kind: ProblemKind) -> Problem {
    let subject = ProblemSubject::Unit(format!("{name}.service").parse().unwrap());
    Problem::new(format!("unit/{name}"), kind, subject, format!("{name}.service is down"), "")
}

fn lost_machine(units: usize) -> Vec<Problem> {
    let subject = ProblemSubject::Machine("m2".parse().unwrap());
    let machine = Problem::new(
        "machine/m2",
        ProblemKind::MachineUnreachable,
        subject.clone(),
        "m2 is unreachable",
        "muster why m2",
    );
    let pending = (0..units).map(|n| Problem {
        cause: Some(subject.clone()),
        ..unit(&format!("db@{n}"), ProblemKind::UnitPending)
    });
    [machine].into_iter().chain(pending).collect()
}

#[test]
fn a_lost_machine_gives_one_message_and_its_return_one_more() {
    let (mut sender, problems) = (VirtualSender::default(), lost_machine(50));
    let messages = [
        sender.run(80, &problems[..1]),
        sender.run(920, &problems),
        sender.run(50, &problems[1..]),
        sender.run(2000, &[]),
    ]
    .concat();
    assert_eq!(summary(&messages), ["90 open 51", "1140 resolved 51"]);
    let text = messages[0]["text"].as_str().unwrap();
    assert!(text.starts_with("m2 has been unreachable since 00:00 UTC.\ndb@0.service is down.\n"), "{text}");
    assert!(text.ends_with("… and 43 more with this cause.\nNext: muster why m2"), "{text}");
    assert!(sender.ledger.incidents.is_empty());
}

#[test]
fn planned_work_and_short_problems_give_no_message() {
    let (mut sender, failed) = (VirtualSender::default(), [unit("web", ProblemKind::UnitFailed)]);
    let planned = [Problem { severity: ProblemSeverity::Planned, ..failed[0].clone() }];
    assert!(
        [
            sender.run(600, &planned),
            sender.run(50, &failed),
            sender.run(70, &[]),
            sender.run(50, &failed),
            sender.run(600, &[])
        ]
        .concat()
        .is_empty()
    );
    let kinds =
        Vec::from_iter(sender.run(600, &failed).iter().map(|message| message["problems"][0]["kind"].clone()));
    assert_eq!(kinds, ["flapping", "unit_failed"]);
    assert!(sender.run(600, &planned).is_empty(), "planned work resolves nothing");
}

#[test]
fn a_successor_repeats_only_an_unrecorded_message_and_keeps_its_id() {
    let (mut sender, problems) = (VirtualSender::default(), lost_machine(2));
    sender.run(80, &problems);
    let mut after_crash = VirtualSender { second: 110, ..sender.successor() };
    assert_eq!(sender.run(20, &problems)[0]["id"], after_crash.run(2, &problems)[0]["id"]);
    assert!(sender.successor().run(3600, &problems).is_empty());
    assert_eq!(summary(&sender.successor().run(3600, &[])), ["390 resolved 3"]);
}

#[test]
fn a_new_channel_hears_nothing_of_problems_that_ended_while_no_sender_ran() {
    let mut sender = VirtualSender::default();
    sender.run(600, &lost_machine(2));
    let mut later = sender.successor();
    later.channel.revision += 1;
    assert!([later.run_with(4, &Observation::default()), later.run(600, &[])].concat().is_empty());
}

#[test]
fn a_receiver_that_was_down_gets_one_summary() {
    let mut sender =
        VirtualSender { receiver_error: Some(ChannelError::temporary("503".into())), ..Default::default() };
    let problems = [unit("web", ProblemKind::UnitFailed), unit("dump", ProblemKind::JobFailed)];
    sender.run(200, &problems[..1]);
    assert!(!sender.status.retry.unwrap().is_problem);
    sender.run(10, &problems);
    sender.run(390, &problems[..1]);
    assert!(sender.status.retry.unwrap().is_problem);
    assert_eq!(
        Vec::from_iter(sender.attempts.iter().map(|(at, _)| *at).take(7)),
        [90, 94, 102, 118, 150, 210, 270]
    );
    let messages = sender.successor().run(3600, &problems[..1]);
    assert_eq!(summary(&messages), ["600 open 2"]);
    assert_eq!(
        messages[0]["text"],
        "web.service is down (since 00:00 UTC).\n\nResolved at 00:03 UTC, after 10s: dump.service is down."
    );
}

#[test]
fn retry_after_and_rejections_slow_the_attempts() {
    let throttled = ChannelError { retry_after_seconds: Some(200), ..ChannelError::temporary("429".into()) };
    for (error, times) in [(throttled, [30, 232]), (ChannelError::permanent("404".into()), [30, 330])] {
        let mut sender = VirtualSender { receiver_error: Some(error), ..Default::default() };
        sender.run(400, &[unit("dump", ProblemKind::JobFailed)]);
        assert_eq!(Vec::from_iter(sender.attempts.iter().map(|(at, _)| *at)), times);
    }
}

#[test]
fn the_end_names_the_reported_problem_and_its_whole_duration() {
    let (mut sender, pending) = (VirtualSender::default(), [unit("db", ProblemKind::UnitPending)]);
    for (seconds, problems) in [(100, &pending[..]), (70, &[]), (100, &pending)] {
        sender.run(seconds, problems);
    }
    sender.run(4, &[unit("db", ProblemKind::UnitFailed)]);
    let end = sender.run(600, &[]).remove(0);
    assert_eq!(end["problems"][0]["kind"], "unit_pending");
    assert!(end["text"].as_str().unwrap().contains("after 4m34s"), "{end}");
}

#[test]
fn a_delivery_that_is_recorded_after_an_outage_is_not_repeated() {
    let (mut sender, problems) = (VirtualSender::default(), lost_machine(2));
    sender.run(80, &problems);
    let batch = sender.ledger.due_batch(&"ops".parse().unwrap(), &[], time(90), &Timing::default()).unwrap();
    let mut later = VirtualSender { second: 200, ..sender.successor() };
    later.ledger.record_late_delivery(&batch, time(90));
    assert!(later.run(600, &problems).is_empty());
}

#[test]
fn a_flapping_unit_is_one_open_problem() {
    let (mut sender, failed) = (VirtualSender::default(), [unit("web", ProblemKind::UnitFailed)]);
    let messages: Vec<_> =
        (0..90).flat_map(|_| [sender.run(20, &failed), sender.run(20, &[])].concat()).collect();
    assert_eq!(summary(&messages), ["110 open 1"]);
}

#[test]
fn a_problem_that_keeps_coming_back_is_reported_once_and_ends_after_a_long_pause() {
    let (mut sender, unhealthy) = (VirtualSender::default(), [unit("web", ProblemKind::UnitUnhealthy)]);
    let mut messages: Vec<_> =
        (0..30).flat_map(|_| [sender.run(40, &unhealthy), sender.run(70, &[])].concat()).collect();
    messages.extend(sender.run(3600, &[]));
    assert_eq!(summary(&messages), ["250 open 1", "3460 resolved 1"]);
    assert_eq!(messages[0]["text"], "this keeps coming back: web.service is down (since 00:00 UTC).");
    assert_eq!(messages[0]["problems"][0]["kind"], "flapping");
}

#[test]
fn a_flapping_problem_that_stays_is_news() {
    let (mut sender, failed) = (VirtualSender::default(), [unit("web", ProblemKind::UnitFailed)]);
    for _ in 0..10 {
        sender.run(20, &failed);
        sender.run(20, &[]);
    }
    let messages = sender.run(420, &failed);
    assert_eq!(messages.len(), 1);
    assert_eq!(messages[0]["problems"][0]["kind"], "unit_failed");
}

#[test]
fn a_critical_problem_does_not_wait_behind_another_message() {
    let (mut sender, job) = (VirtualSender::default(), unit("dump", ProblemKind::JobFailed));
    let no_quorum = Problem::new("quorum", ProblemKind::NoQuorum, ProblemSubject::Store, "no quorum", "");
    let messages = [sender.run(40, &[job]), sender.run(600, &[no_quorum])].concat();
    assert_eq!(summary(&messages), ["30 open 1", "100 open 1"]);
}

#[test]
fn a_message_gives_no_advice_for_a_problem_that_is_gone() {
    let update =
        Problem { command: "muster unit rollback web@".into(), ..unit("web", ProblemKind::UpdateFailed) };
    let (mut sender, job) = (VirtualSender::default(), unit("dump", ProblemKind::JobFailed));
    let messages = [sender.run(10, &[update, job.clone()]), sender.run(600, &[job])].concat();
    assert_eq!(summary(&messages), ["30 open 1", "330 resolved 1"]);
    assert!(messages.iter().all(|message| !message["text"].as_str().unwrap().contains("rollback")));
}

#[test]
fn later_problems_are_sent_during_a_mass_failure() {
    let on = |machine: usize, name: String| Problem {
        machine: format!("m{machine}").parse().ok(),
        ..unit(&name, ProblemKind::UnitFailed)
    };
    for machines in [1, 3, 1000] {
        let mut problems: Vec<_> = (0..3000).map(|n| on(n % machines, format!("u{n}"))).collect();
        let mut sender = VirtualSender::default();
        assert_eq!(sender.run_sparsely(600, &problems).len(), 1);
        for later in [on(0, "db".into()), lost_machine(0).remove(0)] {
            problems.push(later);
            let messages = sender.run_sparsely(600, &problems);
            assert_eq!(messages.len(), 1);
            assert!(
                messages[0]["problems"][0]["text"]
                    .as_str()
                    .unwrap()
                    .starts_with(&problems.last().unwrap().text)
            );
        }
        assert_eq!(sender.run_sparsely(600, &[]).len(), 1);
        assert!(sender.ledger.incidents.is_empty());
    }
}

#[test]
fn messages_are_five_minutes_apart_and_open_problems_are_repeated_daily() {
    let (mut sender, jobs) =
        (VirtualSender::default(), ["a", "b"].map(|name| unit(name, ProblemKind::JobFailed)));
    let messages = [sender.run(40, &jobs[..1]), sender.run(90_000, &jobs)].concat();
    assert_eq!(summary(&messages), ["30 open 1", "330 open 1", "86430 open 2"]);
    assert!(messages[2]["text"].as_str().unwrap().starts_with("Still open: a.service"));
}

#[test]
fn only_a_problem_that_outlasts_its_mute_is_reported() {
    let scope = MuteScope { machine: "m2".parse().ok(), ..MuteScope::default() };
    let mutes = vec![Mute {
        scope,
        covers_templates: false,
        until: time(7200),
        reason: String::new(),
        by: String::new(),
    }];
    let mut sender = VirtualSender { mutes, ..Default::default() };
    let problems = [vec![unit("other", ProblemKind::UnitFailed)], lost_machine(3)].concat();
    let messages = [sender.run(1000, &problems), sender.run(9000, &problems[..3])].concat();
    assert_eq!(summary(&messages), ["90 open 1", "7230 open 2"]);
}

#[test]
fn a_problem_that_ends_just_before_its_mute_is_not_reported() {
    let mutes = vec![Mute {
        scope: MuteScope::default(),
        covers_templates: false,
        until: time(600),
        reason: String::new(),
        by: String::new(),
    }];
    let mut sender = VirtualSender { mutes, ..Default::default() };
    assert!([sender.run(590, &lost_machine(1)), sender.run(1000, &[])].concat().is_empty());
}

#[test]
fn a_channel_gets_only_its_units_and_not_its_own_failure() {
    let failing = |name: &str| {
        Problem::new(name, ProblemKind::ChannelFailing, ProblemSubject::Channel(name.into()), name, "")
    };
    assert_eq!(
        summary(&VirtualSender::default().run(600, &[failing("ops"), failing("other")])),
        ["30 open 1"]
    );
    for (pattern, expected) in [
        ("db@[01].service", "90 open 2"),
        ("db@.service", "90 open 3"),
        ("db.service", "90 open 3"),
        ("db@1.timer", "90 open 1"),
    ] {
        let mut sender = VirtualSender::default();
        sender.channel.content.units = vec![pattern.into()];
        assert_eq!(summary(&sender.run(600, &lost_machine(3))), [expected]);
    }
}

#[test]
fn a_channel_for_some_units_hears_when_their_problems_are_unknown() {
    for kind in [ProblemKind::NoQuorum, ProblemKind::ReadFailed] {
        let mut sender = VirtualSender::default();
        sender.channel.content.units = vec!["*.timer".into()];
        assert!(sender.run(600, &[unit("db", ProblemKind::UnitFailed)]).is_empty());
        assert_eq!(
            sender.run(600, &[Problem::new("store", kind, ProblemSubject::Cluster, "down", "")]).len(),
            1
        );
    }
}

#[test]
fn the_loss_of_its_machine_resolves_only_a_unit_that_can_move() {
    for (id, expected) in [("unit/edge", 1), ("unit/edge/m2", 0)] {
        let mut sender = VirtualSender::default();
        sender.channel.content.units = vec!["edge.service".into()];
        let failed =
            Problem { id: id.into(), machine: "m2".parse().ok(), ..unit("edge", ProblemKind::UnitFailed) };
        assert_eq!(sender.run(600, &[failed]).len(), 1);
        assert_eq!(sender.run(600, &lost_machine(0)).len(), expected, "{id}");
        assert_eq!(sender.run(600, &[]).len(), 1 - expected, "{id}");
    }
}

#[test]
fn rollouts_go_only_to_channels_that_ask_for_them() {
    for (reboots, expected) in [(false, &[][..]), (true, &["Start (00:10 UTC).", "End (00:30 UTC)."])] {
        let mut sender = VirtualSender::default();
        sender.channel.content.reboots = reboots;
        let messages =
            [Presence::Suspended, Presence::Present, Presence::Suspended, Presence::Gone].map(|presence| {
                let topic = Topic::Rollout { start: "Start".into(), end: "End".into() };
                sender.run_with(
                    600,
                    &Observation {
                        failed_runs: BTreeMap::new(),
                        undecided: Vec::new(),
                        sightings: vec![Sighting { id: "r".into(), topic, presence }],
                        is_complete: true,
                    },
                )
            });
        assert_eq!(
            Vec::from_iter(messages.iter().flatten().map(|it| it["text"].as_str().unwrap())),
            expected
        );
    }
}

#[test]
fn an_outage_resolves_nothing_and_its_end_is_reported_once() {
    let (mut sender, failed) = (VirtualSender::default(), [unit("web", ProblemKind::UnitFailed)]);
    let no_quorum = [Problem::new("quorum", ProblemKind::NoQuorum, ProblemSubject::Store, "no quorum", "")];
    sender.run(600, &failed);
    assert_eq!(summary(&sender.successor().run(600, &no_quorum)), ["660 open 1"]);
    let ledger = sender.ledger.without_incidents();
    for _ in 0..2 {
        let mut member = VirtualSender { ledger: ledger.clone(), ..sender.successor() };
        assert_eq!(summary(&member.run(600, &no_quorum)), ["660 open 1"]);
        sender.ledger.merge(&member.ledger);
    }
    sender.second = 1200;
    assert_eq!(summary(&sender.run(900, &failed)), ["1290 resolved 1"]);
}

#[test]
fn a_clock_that_is_set_back_silences_nothing() {
    let mut sender = VirtualSender { second: 1_000_000, ..Default::default() };
    let jobs = ["a", "b"].map(|name| unit(name, ProblemKind::JobFailed));
    sender.run(40, &jobs[..1]);
    sender.second = 0;
    assert_eq!(sender.run(600, &jobs).len(), 1);
}

#[test]
fn a_thousand_problems_fit_each_format() {
    let problem = |n| Problem {
        text: format!("<!channel> @everyone [a](b) & {}", "ü<".repeat(n % 300)),
        ..unit(&format!("j{n}"), ProblemKind::JobFailed)
    };
    let problems: Vec<_> = (0..MAX_INCIDENTS + 1).map(problem).collect();
    let mut sender = VirtualSender::default();
    assert_eq!(summary(&sender.run(32, &problems[..1000])), ["30 open 1000"]);
    let body = |format| match sender.attempts[0].1.to_request(format) {
        ChannelRequest::Webhook(request) => request.body,
        ChannelRequest::Mail(mail) => mail.subject,
    };
    assert!(body(ChannelFormat::Mail).starts_with("[prod] (1 of 1000) <!channel>"));
    let [slack, discord] = [ChannelFormat::Slack, ChannelFormat::Discord]
        .map(|it| serde_json::from_str::<Value>(&body(it)).unwrap());
    assert_eq!(discord["allowed_mentions"]["parse"], serde_json::json!([]));
    let (slack, discord) = (slack["text"].as_str().unwrap(), discord["content"].as_str().unwrap());
    assert!(!slack.contains(['<', '>']) && slack.contains("&amp;") && discord.contains("\\[a]"));
    for (text, limit) in [(slack, 4000), (discord, 2000), (&body(ChannelFormat::Ntfy), 4095)] {
        let omitted = 1000 - text.matches("@everyone").count();
        assert!(
            text.len() <= limit && omitted < 1000 && text.contains(&format!("… and {omitted} more;")),
            "{text}"
        );
    }
    let request = sender.attempts[0].1.to_request(ChannelFormat::Discord);
    assert!(matches!(request, ChannelRequest::Webhook(it) if it.parameter == Some(("wait", "true"))));
    sender.run(2, &problems);
    assert_eq!(sender.ledger.incidents.len(), 1001);
}

#[test]
fn a_failure_between_two_readings_is_reported_once_also_across_senders() {
    let subject = ProblemSubject::Heartbeat("dump".into());
    let failure =
        Problem::new("heartbeat/dump", ProblemKind::HeartbeatFailed, subject, "heartbeat dump failed", "");
    let reading = |run: &str, problems: &[Problem]| Observation {
        failed_runs: [(run.into(), failure.clone())].into(),
        ..Observation::of_problems(problems.to_vec())
    };
    let mut sender = VirtualSender::default();
    assert_eq!(summary(&sender.run_with(600, &reading("first", &[]))), ["62 resolved 1"]);
    let mut sender = sender.successor();
    assert!(sender.run_with(600, &reading("first", &[])).is_empty());
    // A failure that was seen as a problem gets no second incident.
    assert_eq!(
        summary(&sender.run_with(600, &reading("second", std::slice::from_ref(&failure)))),
        ["1230 open 1"]
    );
    assert_eq!(summary(&sender.run_with(900, &reading("second", &[]))), ["1890 resolved 1"]);
}

#[test]
fn a_slow_or_throttling_receiver_gets_few_requests_and_becomes_a_problem() {
    let error = ChannelError::temporary(String::new());
    let slow = ChannelError { may_have_arrived: true, ..error.clone() };
    for (error, attempts) in [(slow, 2), (ChannelError { retry_after_seconds: Some(3600), ..error }, 1)] {
        let mut sender = VirtualSender { receiver_error: Some(error), ..VirtualSender::default() };
        let problems = [unit("dump", ProblemKind::JobFailed)];
        let [early, late] = [300, 240].map(|seconds| {
            sender.run(seconds, &problems);
            sender.status.retry.is_some_and(|retry| retry.is_problem)
        });
        assert_eq!((sender.attempts.len(), early, late), (attempts, false, true));
    }
}
