//! Differential tests: a mix is a long random request sequence that is sent to both Muster and etcd, comparing the
//! complete responses.
//!
//! `MUSTER_TEST_SEED` reproduces a mix, `MUSTER_TEST_TIMES` multiplies its length and `MUSTER_TEST_REQUESTS` sets the
//! exact length. On a difference, the test prints both responses and the shortest reproducing sequence that it finds.

mod auth;
mod broken;
mod expiry;
mod forms;
mod keys;
mod members;
mod open_watches;
mod pages;
mod paths;
mod request;
mod rng;
mod runner;
mod watches;

use super::ServerPair;
use crate::common::seed;
use request::Request;
use rng::MixRng;
use runner::{Mutation, describe, run_steps, shrink};

/// An action that is performed on both servers.
#[derive(Clone, Debug)]
enum Step {
    Send(Request),
    /// Opens a watch on this key and query. It stays open until it ends or too many watches are open.
    Watch(String),
}

/// A random request sequence: its test name, default length and generator. The minimum success rate ensures that it does
/// not test only rejections.
struct Mix {
    name: &'static str,
    steps: usize,
    min_success_percent: usize,
    generate: fn(&mut MixRng) -> Vec<Step>,
}

impl Mix {
    fn plan(&self, seed: u64, count: usize) -> Vec<Step> {
        let mut rng = MixRng::new(seed);
        let mut steps = Vec::new();
        while steps.len() < count {
            steps.extend((self.generate)(&mut rng));
        }
        steps.truncate(count);
        steps
    }

    /// Runs the mix with the seed and length from the environment.
    fn run(&self) {
        let seed = seed();
        let count = request_count(self.steps);
        println!("MUSTER_TEST_SEED={seed} MUSTER_TEST_REQUESTS={count}");
        let steps = self.plan(seed, count);
        let Some(mut pair) = ServerPair::start() else { return };
        let began = std::time::Instant::now();
        let outcome = run_steps(&mut pair, &steps, None);
        println!(
            "{} of {count} succeeded, {} watches, {:?}",
            outcome.succeeded,
            outcome.watches,
            began.elapsed()
        );
        if let Some(first) = outcome.differences.first() {
            let all: Vec<String> = outcome.differences.iter().map(ToString::to_string).collect();
            let last = outcome.differences.iter().map(|d| d.step).min().unwrap_or(first.step) + 1;
            let short = shrink(&steps[..(last + if outcome.watches > 0 { 100 } else { 0 }).min(steps.len())]);
            let short: Vec<String> = short.iter().map(|step| describe(step, 0)).collect();
            panic!(
                "{} differences:\n{}\n\nthe shortest reproduction found, with indexes counted from 0:\n  {}\n\nto repeat it:\n  \
                 MUSTER_TEST_SEED={seed} MUSTER_TEST_REQUESTS={last} cargo nextest run --test integration {}\n",
                all.len(),
                all.join("\n"),
                short.join("\n  "),
                self.name,
            );
        }
        if count >= self.steps {
            assert!(
                outcome.succeeded * 100 >= count * self.min_success_percent,
                "only {} of {count} succeeded",
                outcome.succeeded
            );
        }
    }
}

/// Returns the number of requests after applying the environment's overrides to the default.
fn request_count(default_count: usize) -> usize {
    let times = env_number("MUSTER_TEST_TIMES").unwrap_or(1) as usize;
    env_number("MUSTER_TEST_REQUESTS").map_or(default_count * times, |count| count as usize)
}

fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text}: a number was expected")))
}

fn into_steps(requests: Vec<Request>) -> Vec<Step> {
    requests.into_iter().map(Step::Send).collect()
}

#[test]
fn mix_of_reads_and_writes() {
    let generate = |rng: &mut MixRng| into_steps(keys::generate(rng));
    Mix { name: "mix_of_reads_and_writes", steps: 3000, min_success_percent: 40, generate }.run();
}

#[test]
fn mix_of_odd_forms() {
    let generate = |rng: &mut MixRng| into_steps(forms::generate(rng));
    Mix { name: "mix_of_odd_forms", steps: 1500, min_success_percent: 10, generate }.run();
}

#[test]
fn mix_of_odd_paths() {
    let generate = |rng: &mut MixRng| into_steps(paths::generate(rng));
    Mix { name: "mix_of_odd_paths", steps: 1000, min_success_percent: 20, generate }.run();
}

#[test]
fn mix_of_watches() {
    Mix { name: "mix_of_watches", steps: 1500, min_success_percent: 30, generate: watches::generate }.run();
}

#[test]
fn mix_of_pages() {
    let generate = |rng: &mut MixRng| into_steps(pages::generate(rng));
    Mix { name: "mix_of_pages", steps: 500, min_success_percent: 5, generate }.run();
}

#[test]
fn mix_of_users_and_roles() {
    let generate = |rng: &mut MixRng| into_steps(auth::generate(rng));
    Mix { name: "mix_of_users_and_roles", steps: 400, min_success_percent: 8, generate }.run();
}

#[test]
fn mix_of_members_requests() {
    let generate = |rng: &mut MixRng| into_steps(members::generate(rng));
    Mix { name: "mix_of_members_requests", steps: 500, min_success_percent: 3, generate }.run();
}

#[test]
fn altered_response_is_reported_at_its_step() {
    let Some(mut pair) = ServerPair::start() else { return };
    let mut rng = MixRng::new(1);
    let write = Step::Send(Request::new("PUT", "~/damaged?ttl=1000").form("value=1"));
    let damages: [(&str, Mutation); 9] = [
        ("another status", &|answer| answer.status += 1),
        ("a header that is gone", &|answer| drop(answer.headers.remove(0))),
        ("a header in other letters", &|answer| answer.headers[0].0.make_ascii_lowercase()),
        ("a header too many", &|answer| answer.headers.push(("X-Other".into(), "1".into()))),
        ("an index that is a step ahead", &|answer| {
            let index = answer.index() + 1;
            let header = answer.headers.iter_mut().find(|(name, _)| name == "X-Etcd-Index");
            header.expect("an index").1 = index.to_string();
        }),
        ("a byte", &|answer| answer.body[3] ^= 1),
        ("a byte that is gone", &|answer| answer.body.truncate(answer.body.len() - 1)),
        ("another lifetime", &|answer| {
            let text = answer.text().replace("\"ttl\":1000", "\"ttl\":1100");
            answer.body = text.into_bytes();
        }),
        ("no body", &|answer| answer.body.clear()),
    ];
    for (description, damage) in damages {
        let mut steps: Vec<Step> = into_steps((0..5).flat_map(|_| keys::generate(&mut rng)).collect());
        steps.push(Step::Send(Request::new("DELETE", "~/damaged?recursive=true")));
        let at = steps.len();
        steps.push(write.clone());
        steps.extend(into_steps(keys::generate(&mut rng)));
        assert!(run_steps(&mut pair, &steps, None).differences.is_empty());
        let found = run_steps(&mut pair, &steps, Some((at, damage))).differences;
        assert_eq!(
            found.iter().map(|difference| difference.step).collect::<Vec<_>>(),
            [at],
            "{description}: {found:?}"
        );
    }
}
