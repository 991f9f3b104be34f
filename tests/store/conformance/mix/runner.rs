//! Runs steps against both servers and shrinks a failing sequence.

use std::fmt;
use std::time::{Duration, Instant};

use super::Step;
use super::open_watches::{OpenWatch, wait_for_late_events};
use crate::common::http::RawResponse;
use crate::store::conformance::ServerPair;
use crate::store::conformance::known_differences::is_dropped_member_change;
use crate::store::conformance::pair::{Reply, fill, shorten};
use crate::store::conformance::statistics::StoreCounters;

/// Number of open watches above which all of them are compared and closed.
const MAX_OPEN_WATCHES: usize = 25;

/// Number of steps between comparisons of the open watches and the counters.
const CHECK_INTERVAL_STEPS: usize = 10;

/// Number of differences after which the run stops.
const MAX_DIFFERENCES: usize = 10;

const SHRINK_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug)]
pub struct Difference {
    /// Zero-based index of the step.
    pub step: usize,
    description: String,
    reason: String,
    ours: String,
    theirs: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step, description, reason, ours, theirs } = self;
        write!(f, "request {}: {description}\n  {reason}\n  ours   {ours}\n  etcd's {theirs}", step + 1)
    }
}

#[derive(Debug, Default)]
pub struct MixOutcome {
    pub differences: Vec<Difference>,
    /// Number of successful responses from etcd.
    pub succeeded: usize,
    /// Number of watches opened.
    pub watches: usize,
}

/// A function that alters a response.
pub type Mutation<'a> = &'a dyn Fn(&mut RawResponse);

/// The step at which to alter Muster's response, and the alteration.
pub type InjectedMutation<'a> = Option<(usize, Mutation<'a>)>;

pub fn run_steps(pair: &mut ServerPair, steps: &[Step], damage: InjectedMutation) -> MixOutcome {
    let counters = StoreCounters::now(pair);
    let mut runner =
        Runner { pair, counters, watched: false, listeners: Vec::new(), outcome: MixOutcome::default() };
    for (number, step) in steps.iter().enumerate() {
        match step {
            Step::Send(_) => runner.send(number, step, damage),
            Step::Watch(target) => {
                let listener = OpenWatch::open(runner.pair, number, target);
                runner.listeners.push(listener);
                runner.watched = true;
                runner.outcome.watches += 1;
            }
        }
        if number % CHECK_INTERVAL_STEPS == 0 {
            runner.compare_watches();
            runner.compare_counters(number);
        }
        if runner.listeners.len() > MAX_OPEN_WATCHES {
            runner.finish_watches();
        }
        if runner.outcome.differences.len() >= MAX_DIFFERENCES {
            break;
        }
    }
    runner.finish_watches();
    runner.compare_counters(steps.len().saturating_sub(1));
    runner.outcome
}

struct Runner<'a> {
    pair: &'a mut ServerPair,
    counters: StoreCounters,
    /// Whether a watch was opened since the last counter comparison. The servers count watches at different times.
    watched: bool,
    listeners: Vec<OpenWatch>,
    outcome: MixOutcome,
}

impl Runner<'_> {
    fn send(&mut self, number: usize, step: &Step, damage: InjectedMutation) {
        let Step::Send(request) = step else { return };
        let index = self.pair.index;
        let wires = self.pair.identities().each_ref().map(|names| request.encode(index, names));
        let mut replies = self.pair.send_encoded(&wires);
        if let [Ok(ours), Ok(theirs)] = &replies
            && is_dropped_member_change(&request.target, ours, theirs)
        {
            // A mix's membership requests change nothing, so repeating one on Muster is safe.
            replies = self.pair.send_encoded(&wires);
            // Muster has counted the reads of the change that etcd dropped.
            self.counters = StoreCounters::now(self.pair);
        }
        if let (Some((at, mutate)), Ok(ours)) = (damage, &mut replies[0])
            && at == number
        {
            mutate(ours);
        }
        if replies[1].as_ref().is_ok_and(|answer| answer.status < 300) {
            self.outcome.succeeded += 1;
        }
        if let Some(reason) = self.pair.compare_replies(&replies, asks_for_order(&request.target)) {
            let [ours, theirs] = replies.map(|reply| format_reply(&reply));
            let description = describe(step, index);
            self.outcome.differences.push(Difference { step: number, description, reason, ours, theirs });
            self.pair.align_indexes();
            self.counters = StoreCounters::now(self.pair);
        }
    }

    /// Compares how the counters of both servers changed since the last call.
    fn compare_counters(&mut self, step: usize) {
        let before = std::mem::replace(&mut self.counters, StoreCounters::now(self.pair));
        let [ours, theirs] = self.counters.since(&before);
        if !std::mem::take(&mut self.watched) && ours != theirs {
            let description =
                format!("what /v2/stats/store has counted in the last {CHECK_INTERVAL_STEPS} requests");
            let [ours, theirs] = [ours, theirs].map(|steps| format!("{steps:?}"));
            let reason = "another count".into();
            self.outcome.differences.push(Difference { step, description, reason, ours, theirs });
        }
    }

    /// Compares the events received so far and drops the watches that ended or differ.
    fn compare_watches(&mut self) {
        for mut listener in std::mem::take(&mut self.listeners) {
            match listener.check() {
                Ok(true) => {}
                Ok(false) => self.listeners.push(listener),
                Err((reason, ours, theirs)) => {
                    let description = format!("GET {}", listener.target);
                    self.outcome.differences.push(Difference {
                        step: listener.step,
                        description,
                        reason,
                        ours,
                        theirs,
                    });
                }
            }
        }
    }

    fn finish_watches(&mut self) {
        if !self.listeners.is_empty() {
            wait_for_late_events();
            self.compare_watches();
            self.listeners.clear();
        }
    }
}

fn format_reply(reply: &Reply) -> String {
    match reply {
        Ok(answer) => format!("{} {:?}\n         {}", answer.status, answer.headers, shorten(&answer.body)),
        Err(error) => format!("({error})"),
    }
}

/// Formats a step as one line.
pub fn describe(step: &Step, index: u64) -> String {
    match step {
        Step::Send(request) => {
            let headers: String =
                request.headers.iter().map(|(name, value)| format!(" [{name}: {value}]")).collect();
            let body = match &request.body {
                super::request::Body::None => String::new(),
                body => shorten(format!(" {body}").as_bytes()),
            };
            format!("{} {}{headers}{body}", request.method, fill(&request.target, index))
        }
        Step::Watch(target) => format!("GET /v2/keys{} (watch)", fill(target, index)),
    }
}

/// Returns whether the request asks for a sorted listing. The first `sorted` parameter wins.
fn asks_for_order(target: &str) -> bool {
    let fields = target.split_once('?').map_or("", |(_, query)| query).split('&');
    let value = fields.filter_map(|field| field.strip_prefix("sorted=")).next();
    value.is_some_and(|value| ["1", "t", "T", "TRUE", "true", "True"].contains(&value))
}

/// Shrinks a failing sequence: finds a short failing suffix, then removes unneeded steps from it. Each attempt runs on
/// fresh servers.
pub fn shrink(steps: &[Step]) -> Vec<Step> {
    let until = Instant::now() + SHRINK_TIMEOUT;
    let differs = |steps: &[Step]| {
        let mut pair = ServerPair::start().expect("etcd was there before");
        !run_steps(&mut pair, steps, None).differences.is_empty()
    };
    let mut shortest = steps.to_vec();
    let mut length = 1;
    while length < steps.len() && Instant::now() < until {
        let end = &steps[steps.len() - length..];
        if differs(end) {
            shortest = end.to_vec();
            break;
        }
        length *= 2;
    }
    let mut part = shortest.len().div_ceil(2);
    while part > 0 && shortest.len() > 1 {
        let mut at = 0;
        while at < shortest.len() {
            if Instant::now() > until {
                return shortest;
            }
            let end = (at + part).min(shortest.len());
            let fewer = [&shortest[..at], &shortest[end..]].concat();
            if differs(&fewer) { shortest = fewer } else { at = end }
        }
        part /= 2;
    }
    shortest
}
