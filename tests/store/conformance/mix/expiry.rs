//! Writes rounds of keys with TTLs, then compares which keys expired, in which order and with which events.

use std::time::{Duration, Instant};

use super::open_watches::OpenWatch;
use super::rng::MixRng;
use super::{request_count, seed};
use crate::common::wait_for;
use crate::common::{TIMEOUT, http};
use crate::store::conformance::ServerPair;

/// Default number of rounds; each takes more than two seconds.
const ROUNDS: usize = 4;

const WRITES_PER_ROUND: usize = 30;

const KEYS: &str = "/a /b /c /d /d/x /d/y /d/e /d/e/z /d/_h /f /f/x /_r";

/// Longest time that a round's writes may take for the expiry order to be deterministic. TTLs differ by whole seconds,
/// so the writes must take less than one.
const MAX_ROUND_DURATION: Duration = Duration::from_millis(700);

fn random_write(rng: &mut MixRng, directory: &str) -> String {
    let key = format!("~{directory}{}", rng.pick_word(KEYS));
    match rng.below(10) {
        0..=4 => format!("PUT {key} value=1&ttl={}", rng.pick_word("1 1 2")),
        5 => format!("PUT {key} dir=true&ttl={}", rng.pick_word("1 2")),
        6 => format!("PUT {key} value=2&prevExist=true&ttl=1"),
        7 => format!("PUT {key} refresh=true&prevExist=true&ttl=2"),
        8 => format!("PUT {key} value=3"),
        _ => format!("DELETE {key}?recursive=true"),
    }
}

#[test]
fn mix_of_expiring_keys() {
    let seed = seed();
    let rounds = request_count(ROUNDS * WRITES_PER_ROUND) / WRITES_PER_ROUND;
    println!("MUSTER_TEST_SEED={seed}, {rounds} rounds");
    let mut rng = MixRng::new(seed);
    let Some(mut pair) = ServerPair::start() else { return };
    for round in 0..rounds {
        let directory = format!("/e{round}");
        let began = Instant::now();
        let differences = pair.differences();
        let first = pair.index + 1;
        for _ in 0..WRITES_PER_ROUND {
            let request = random_write(&mut rng, &directory);
            pair.request(&request);
        }
        let took = began.elapsed();
        wait_until_expired(&pair, &directory);
        if took > MAX_ROUND_DURATION {
            // A key may have expired between two writes on only one of the servers.
            println!("round {round}: the machine is too slow to tell the order ({took:?})");
            pair.truncate_differences(differences);
            continue;
        }
        pair.run(&[
            &format!("GET ~{directory}?recursive=true&sorted=true"),
            &format!("PUT ~{directory}/end value=1"),
        ]);
        for since in first..=pair.index {
            compare_history(&pair, &format!("{directory}?wait=true&recursive=true&waitIndex={since}"), seed);
        }
    }
    pair.finish();
}

/// Compares the events that both servers return from their history.
fn compare_history(pair: &ServerPair, target: &str, seed: u64) {
    if let Err((reason, ours, theirs)) = OpenWatch::open(pair, 0, target).check() {
        panic!("MUSTER_TEST_SEED={seed}: {target}: {reason}\n  ours   {ours}\n  etcd's {theirs}");
    }
}

/// Waits until no key below the given directory has a TTL.
fn wait_until_expired(pair: &ServerPair, directory: &str) {
    for url in pair.urls() {
        wait_for(&format!("keys to expire on {url}"), TIMEOUT, || {
            let page = format!("/v2/keys{directory}?recursive=true");
            let hidden = format!("/v2/keys{directory}/_r");
            let has_no_ttl = |page| {
                http::request(&url, "GET", page, None)
                    .is_ok_and(|answer| !answer.text().contains("\"expiration\""))
            };
            has_no_ttl(&page) && has_no_ttl(&hidden) && has_no_ttl(&format!("/v2/keys{directory}/d/_h"))
        });
    }
}
