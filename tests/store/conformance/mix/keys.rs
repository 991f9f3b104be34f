//! Generates reads and writes on a few keys, so that they interact. About half of them succeed.

use super::request::Request;
use super::rng::MixRng;

const KEYS: &str = "/a /a /a/ /b /b /d /d /d/a /d/a /d/b /d/b /d/e /d/e/f /d/e/f/g /d/_h /d/_h/x /a/x /_r /q /q /q/{o} \
                    /q/{o-1} /q/{o-2} /.a /a%20b / /d%2Fa";

const VALUES: &str = "1 1 1 2 2 3 %3C%FF a+b %E2%80%A8";

pub fn generate(rng: &mut MixRng) -> Vec<Request> {
    let key = rng.pick_word(KEYS);
    match rng.below(24) {
        0..=5 => vec![write(rng, key, &[])],
        6 => vec![write(rng, key, &["ttl=1000"])],
        7 => vec![write(rng, key, &["prevExist=false"])],
        8 => vec![write(rng, key, &["prevExist=true"])],
        9 => directory(rng, key),
        10 | 11 => swap(rng, key),
        12 => refresh(rng, key),
        13 => vec![build_request(rng, "POST", key, &["value=1"])],
        14 => vec![build_request(rng, "POST", "/q", &["value=2", "ttl=2000"])],
        15 | 16 => vec![delete(rng, key)],
        17 => vec![Request::new("DELETE", &format!("~{}?recursive=true", rng.pick_word("/a /d /q /b /d/e")))],
        18 | 19 => vec![read(rng, key)],
        _ => vec![arbitrary_request(rng, key)],
    }
}

/// Builds a request, placing each parameter randomly in the query or the form.
fn build_request(rng: &mut MixRng, method: &str, key: &str, parameters: &[&str]) -> Request {
    let (mut query, mut form) = (Vec::new(), Vec::new());
    for parameter in parameters {
        if !matches!(method, "PUT" | "POST") || rng.one_in(2) { &mut query } else { &mut form }
            .push(*parameter);
    }
    let mark = if query.is_empty() { "" } else { "?" };
    let request = Request::new(method, &format!("~{key}{mark}{}", query.join("&")));
    if form.is_empty() { request } else { request.form(&form.join("&")) }
}

fn write(rng: &mut MixRng, key: &str, more: &[&str]) -> Request {
    let value = format!("value={}", rng.pick_word(VALUES));
    let mut parameters = vec![value.as_str()];
    parameters.extend(more);
    if rng.one_in(8) {
        parameters.push("noValueOnSuccess=true");
    }
    build_request(rng, "PUT", key, &parameters)
}

fn directory(rng: &mut MixRng, key: &str) -> Vec<Request> {
    let more = rng.pick(&["prevExist=false", "ttl=3000", "prevExist=true", "x=y"]);
    vec![build_request(rng, "PUT", key, &["dir=true", more])]
}

/// Generates a write, then a compare-and-swap or compare-and-delete whose condition usually matches it.
fn swap(rng: &mut MixRng, key: &str) -> Vec<Request> {
    let value = rng.pick_word(VALUES);
    let first = build_request(rng, "PUT", key, &[&format!("value={value}")]);
    let by_value = format!("prevValue={}", if rng.one_in(4) { "other" } else { value });
    let by_index = format!("prevIndex={}", rng.pick_word("{i} {i} {i} {i} {i-1} {i+1} 1"));
    let method = rng.pick(&["PUT", "PUT", "DELETE"]);
    let new = format!("value={}", rng.pick_word(VALUES));
    let mut parameters = if method == "PUT" { vec![new.as_str()] } else { Vec::new() };
    match rng.below(3) {
        0 => parameters.push(&by_value),
        1 => parameters.push(&by_index),
        _ => parameters.extend([by_value.as_str(), by_index.as_str()]),
    }
    match rng.below(6) {
        0 => parameters.push("prevExist=true"),
        1 => parameters.push("ttl=1000"),
        2 => parameters.push("noValueOnSuccess=true"),
        _ => {}
    }
    vec![first, build_request(rng, method, key, &parameters)]
}

fn refresh(rng: &mut MixRng, key: &str) -> Vec<Request> {
    let first = write(rng, key, &["ttl=1000"]);
    let condition =
        rng.pick(&["x=y", "prevExist=true", "prevExist=false", "prevIndex={i}", "prevValue=1", "dir=true"]);
    let second = build_request(rng, "PUT", key, &["refresh=true", "ttl=2000", condition]);
    vec![first, second, Request::new("GET", &format!("~{key}"))]
}

fn delete(rng: &mut MixRng, key: &str) -> Request {
    let query = rng.pick(&["", "?dir=true", "?recursive=true", "?prevValue=1", "?prevIndex={i}"]);
    Request::new("DELETE", &format!("~{key}{query}"))
}

fn read(rng: &mut MixRng, key: &str) -> Request {
    let method = rng.pick_word("GET GET GET HEAD");
    let query = rng.pick_word(
        "? ?sorted=true ?recursive=true ?recursive=true&sorted=true ?quorum=true ?quorum=false ?stream=true",
    );
    Request::new(method, &format!("~{key}{query}"))
}

/// Generates a random method with a random combination of mostly valid parameters.
fn arbitrary_request(rng: &mut MixRng, key: &str) -> Request {
    let method = rng.pick_word("PUT PUT PUT PUT POST DELETE DELETE GET GET HEAD");
    let mut parameters = Vec::new();
    for _ in 0..rng.below(5) {
        parameters.push(match rng.below(12) {
            0 => format!("dir={}", rng.pick_word("true true false")),
            1 => format!("recursive={}", rng.pick_word("true true false")),
            2 => format!("ttl={}", rng.pick(&["1000", "2000", "", "x"])),
            3 | 4 => format!("prevExist={}", rng.pick_word("true false")),
            5 => format!("prevValue={}", rng.pick(&["1", "2", "3", ""])),
            6 => format!("prevIndex={}", rng.pick_word("{i} {i} {i-1} {i-2} 0 1")),
            7 => "refresh=true&ttl=1000".into(),
            8 => "noValueOnSuccess=true".into(),
            9 => "quorum=true".into(),
            10 => format!("waitIndex={}", rng.pick_word("0 1 {i} {i+1}")),
            _ => format!("value={}", rng.pick_word(VALUES)),
        });
    }
    let parameters: Vec<&str> = parameters.iter().map(String::as_str).collect();
    build_request(rng, method, key, &parameters)
}
