//! The rule of availability: whichever links between members break, and whatever the leader is doing, a majority of the
//! members serves within a bounded time, provided that some majority is fully connected.

mod pattern;
mod proxy;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, sleep};
use std::time::{Duration, Instant};

use crate::common::http::{Connection, RawResponse};
use crate::common::seeded_rng::SeededRng;
use crate::common::store::{Cluster, Node};
use crate::common::{TIMEOUT, seed, time_limit, wait_for};
use pattern::LinkFault::{AnswersLost, Refused, Silent};
use pattern::LinkPattern;
use proxy::{LinkFaults, PeerProxies};

const MAX_OUTAGE: Duration = Duration::from_secs(12);

/// Time for which a majority must serve in one term. It is longer than a leader takes to step down, so leaders that keep
/// replacing each other do not pass.
const STABLE_PERIOD: Duration = Duration::from_secs(6);

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const PARALLEL_CLUSTERS: usize = 12;
const PATTERNS_OF_FIVE: usize = 150;

/// What the leader does when the links break.
#[derive(Clone, Copy, Debug)]
enum Activity {
    Idle,
    /// Goes on taking writes, so its log grows beyond the others'.
    Writing,
    /// Goes on taking reads, each of which sends heartbeats.
    Reading,
    HandingOverTo(usize),
    AddingMember,
    SendingSnapshotTo(usize),
}

impl Activity {
    fn random(rng: &mut SeededRng, members: usize) -> Self {
        use Activity::*;
        let follower = 1 + rng.below(members - 1);
        *rng.pick(&[
            Idle,
            Writing,
            Reading,
            HandingOverTo(follower),
            AddingMember,
            SendingSnapshotTo(follower),
        ])
    }
}

/// Returns the response to a request that succeeds in time.
fn try_request(node: &Node, method: &str, target: &str, form: Option<&str>) -> Option<RawResponse> {
    let response =
        Connection::open_with_timeout(&node.url(), REQUEST_TIMEOUT).ok()?.request(method, target, form);
    response.ok().filter(|response| response.status < 300)
}

/// Returns the Raft term, if the node serves a linearizable read and then a write.
fn serving_term(node: &Node) -> Option<String> {
    try_request(node, "GET", "/v2/keys/", None)?;
    Some(try_request(node, "PUT", "/v2/keys/probe", Some("value=1"))?.header("x-raft-term")?.into())
}

struct ProxiedCluster {
    cluster: Cluster,
    proxies: PeerProxies,
    member_ids: Vec<u64>,
}

impl ProxiedCluster {
    fn start(mut cluster: Cluster) -> Self {
        let proxies = PeerProxies::start(&mut cluster);
        cluster.start_all();
        let id = |node: &Node| {
            let statistics = node.request("GET", "/v2/stats/self", None).json();
            u64::from_str_radix(statistics["id"].as_str().expect("an id"), 16).expect("hexadecimal")
        };
        Self { member_ids: cluster.nodes.iter().map(id).collect(), cluster, proxies }
    }

    /// Breaks the links of `pattern`, whose members are counted from the node `leader`.
    fn break_links(&self, pattern: &LinkPattern, leader: usize) {
        let node = |member: usize| (leader + member) % pattern.members;
        let faults = pattern.faults.iter();
        self.proxies.set_faults(LinkFaults::from_iter(
            faults.map(|((from, to), fault)| ((self.member_ids[node(*from)], node(*to)), *fault)),
        ));
    }

    /// Returns how long it takes until a majority serves for good, or `None` if that takes too long.
    fn measure_outage(&self, pattern: &LinkPattern, activity: Activity) -> Option<Duration> {
        let nodes = &self.cluster.nodes;
        wait_for("all members to serve", TIMEOUT, || nodes.iter().all(|node| serving_term(node).is_some()));
        let leader = self.cluster.leader();
        if let Activity::SendingSnapshotTo(follower) = activity {
            let cut_off = |from, to| (from == follower || to == follower).then_some(Refused);
            self.break_links(&LinkPattern::from_fn(pattern.members, cut_off), leader);
            nodes[leader].write_until_log_is_purged();
        }
        self.break_links(pattern, leader);
        let (broken_at, is_over) = (Instant::now(), AtomicBool::new(false));
        let serving_since = Mutex::new(vec![None; nodes.len()]);
        std::thread::scope(|scope| {
            self.keep_leader_busy(scope, leader, activity, &is_over);
            for (index, node) in nodes.iter().enumerate() {
                let (is_over, serving_since) = (&is_over, &serving_since);
                scope.spawn(move || {
                    probe(node, is_over, |since| {
                        serving_since.lock().expect("no thread has panicked")[index] = since
                    })
                });
            }
            let outage = loop {
                sleep(PROBE_INTERVAL);
                let mut starts = Vec::from_iter(
                    serving_since.lock().expect("no thread has panicked").iter().flatten().copied(),
                );
                starts.sort_unstable();
                match starts.get(nodes.len() / 2) {
                    Some(since) if since.elapsed() >= STABLE_PERIOD => break Some(*since - broken_at),
                    _ if broken_at.elapsed() > time_limit(MAX_OUTAGE + STABLE_PERIOD) => break None,
                    _ => {}
                }
            };
            is_over.store(true, Ordering::Relaxed);
            outage
        })
    }

    fn keep_leader_busy<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        leader: usize,
        activity: Activity,
        is_over: &'scope AtomicBool,
    ) {
        let nodes = &self.cluster.nodes;
        let repeat = move |method, form| {
            while !is_over.load(Ordering::Relaxed) {
                // Each request has a thread, because the leader may answer none of them.
                scope.spawn(move || try_request(&nodes[leader], method, "/v2/keys/probe", form));
                sleep(Duration::from_millis(100));
            }
        };
        // Each of these requests may fail.
        scope.spawn(move || match activity {
            Activity::Idle | Activity::SendingSnapshotTo(_) => {}
            Activity::Writing => repeat("PUT", Some("value=1")),
            Activity::Reading => repeat("GET", None),
            Activity::HandingOverTo(follower) => {
                let target =
                    format!("/muster/v1/leader?to={:x}", self.member_ids[(leader + follower) % nodes.len()]);
                try_request(&nodes[leader], "POST", &target, None);
            }
            Activity::AddingMember => {
                let url = format!("http://127.0.0.1:{}", crate::common::ports::free_ports(1)[0]);
                nodes[leader].muster(&[
                    "--timeout",
                    "2s",
                    "member",
                    "add",
                    "--read-replica",
                    "replica",
                    &url,
                ]);
            }
        });
    }
}

/// Probes `node` until `is_over`. Reports since when it has served in one term without a failure.
fn probe(node: &Node, is_over: &AtomicBool, report: impl Fn(Option<Instant>)) {
    let mut last_term = None;
    while !is_over.load(Ordering::Relaxed) {
        let term = serving_term(node);
        if term != last_term {
            report(term.is_some().then(Instant::now));
        }
        last_term = term;
        sleep(PROBE_INTERVAL);
    }
}

/// Tries each case on a new cluster, and prints its outage.
fn assert_a_majority_serves(cases: Vec<(LinkPattern, Activity)>) {
    let (count, cases, failures) = (cases.len(), Mutex::new(cases.into_iter()), Mutex::new(Vec::new()));
    let next_case = || cases.lock().expect("no thread has panicked").next();
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_CLUSTERS {
            scope.spawn(|| {
                while let Some((pattern, activity)) = next_case() {
                    let cluster = ProxiedCluster::start(Cluster::prepare(
                        pattern.members,
                        &["--snapshot-count", "100"],
                    ));
                    let outage = cluster.measure_outage(&pattern, activity);
                    println!("outage {outage:.1?}: {pattern}; {activity:?}");
                    if outage.is_none() {
                        failures
                            .lock()
                            .expect("no thread has panicked")
                            .push(format!("{pattern}; {activity:?}"));
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().expect("no thread has panicked");
    assert!(failures.is_empty(), "no majority served in {} of {count} cases: {failures:#?}", failures.len());
}

fn assert_a_majority_serves_during_random_activities(patterns: Vec<LinkPattern>) {
    let mut rng = SeededRng::new(seed(), 1);
    let with_activity = |pattern: LinkPattern| {
        let activity = Activity::random(&mut rng, pattern.members);
        (pattern, activity)
    };
    assert_a_majority_serves(patterns.into_iter().map(with_activity).collect());
}

#[test]
fn a_majority_serves_although_it_hears_a_leader_that_cannot_serve_it() {
    // Member 4 is down, and of the others only member 1 hears the leader.
    let heard_by_one = LinkPattern::from_fn(5, |from, to| match (from.min(to), from.max(to)) {
        (_, 4) => Some(Refused),
        (0, 2 | 3) => Some(Silent),
        _ => None,
    });
    assert_a_majority_serves(vec![
        (heard_by_one, Activity::Reading),
        (LinkPattern::from_fn(3, |from, _| (from == 0).then_some(AnswersLost)), Activity::AddingMember),
        (LinkPattern::from_fn(3, |_, to| (to == 0).then_some(AnswersLost)), Activity::Writing),
    ]);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_majority_serves_with_every_pattern_of_three_members() {
    assert_a_majority_serves_during_random_activities(LinkPattern::all_of_three());
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_majority_serves_with_random_patterns_of_five_members() {
    let mut rng = SeededRng::new(seed(), 0);
    let patterns = (0..PATTERNS_OF_FIVE).map(|_| LinkPattern::random_of_five(&mut rng));
    assert_a_majority_serves_during_random_activities(patterns.collect());
}
