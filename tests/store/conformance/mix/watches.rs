//! Generates writes and watches: live, from the history, at a future index, and streaming.

use super::Step;
use super::keys;
use super::rng::MixRng;

const PATHS: &str = "/a /a /b /d /d /d/a /d/b /d/e /d/e/f /d/_h /d/_h/x /a/x /_r /q / / /none /none/deep /d/none /d/ /q/{o+1} /de";

const WAIT_INDEXES: &str = "0 1 5 {i} {i} {i} {i-1} {i-2} {i-3} {i-5} {i-10} {i-20} {i-50} {i-100} {i-500} {i-998} {i-999} {i-1000} \
                     {i+1} {i+1} {i+2} {i+5} 18446744073709551615 x";

/// Generates the next steps, mostly key requests so that the watches receive events.
pub fn generate(rng: &mut MixRng) -> Vec<Step> {
    if !rng.one_in(4) {
        return keys::generate(rng).into_iter().map(Step::Send).collect();
    }
    let mut query = vec!["wait=true".to_string()];
    if rng.one_in(2) {
        query.push("recursive=true".into());
    }
    if rng.one_in(2) {
        query.push(format!("waitIndex={}", rng.pick_word(WAIT_INDEXES)));
    }
    if rng.one_in(5) {
        query.push(
            rng.pick(&["stream=true", "stream=true", "stream=true", "stream=false", "stream=x"]).to_string(),
        );
    }
    if rng.one_in(10) {
        query.push(
            rng.pick(&["quorum=false", "sorted=true", "ttl=x", "prevValue=1", "dir=true", "prevExist=x"])
                .to_string(),
        );
    }
    vec![Step::Watch(format!("{}?{}", rng.pick_word(PATHS), query.join("&")))]
}
