//! Generates unusual, invalid, missing and duplicate parameters and bodies.

use super::request::{Body, Request};
use super::rng::MixRng;

const KEYS: &str = "/a /b /d /d/x /d/_h /q / /none/x";

const BOOLEANS: &[&str] = &[
    "true", "true", "true", "false", "1", "0", "t", "T", "TRUE", "True", "f", "F", "FALSE", "False", "",
    "tRUE", "yes", "2", "+true", "true+", "%74rue", "%00", "on", "-1",
];

const NUMBERS: &[&str] = &[
    "{i}",
    "{i}",
    "{i-1}",
    "1",
    "0",
    "007",
    "",
    "-1",
    "+1",
    "%2B1",
    "1.5",
    "1e3",
    "0x10",
    "1_000",
    "x",
    "%31",
    "+",
    "18446744073709551615",
    "18446744073709551616",
    "99999999999999999999999",
    "\u{661}",
    "1%00",
];

/// TTL values; the valid ones are too long to expire during the test.
const TTLS: &[&str] = &[
    "1000",
    "2000",
    "1000",
    "01000",
    "7000000000",
    "",
    "x",
    "-1",
    "1.5",
    "5s",
    "+1000",
    "1000+",
    "1e3",
    "0x3e8",
    "18446744073709551616",
    "%31000",
];

const VALUES: &[&str] = &[
    "1",
    "2",
    "",
    "a+b",
    "%3C%3E%26",
    "%00",
    "%FF%FE",
    "%C3%A4",
    "ä",
    "a=b",
    "==",
    "%E2%80%A8",
    "%",
    "%2",
    "%zz",
    "%%",
    "a;b",
    "%3B",
    "%0A%0D%09%08",
    "%F0%9F%98%80",
    "%ED%A0%80",
    "\"x\"",
    "\\",
    "/",
    "%2F..%2F",
    "\u{7f}",
];

/// Stray separators and unknown parameter names.
const STRAYS: &[&str] = &[
    "&",
    "=",
    "=x",
    "&&",
    "x",
    "foo=bar",
    "Value=1",
    "VALUE=2",
    "TTL=5",
    "consistent=true",
    "pretty",
    "%zz=1",
    "%=1",
    "v%61lue=e",
    "a;b=1",
    ";",
    "?",
    "#",
    "value[]=1",
    "value%20=1",
    "+value=1",
    "value+=1",
];

const CONTENT_TYPES: &[&str] = &[
    "application/x-www-form-urlencoded; charset=utf-8",
    "Application/X-WWW-Form-Urlencoded",
    "application/x-www-form-urlencoded;",
    "application/x-www-form-urlencoded; charset",
    "application/x-www-form-urlencoded; a=b; a=c",
    "application/x-www-form-urlencoded, text/plain",
    "application/x-www-form-urlencoded; a*=utf-8''x",
    "application/x-www-form-urlencoded; a*0=x; a*1=y",
    "application/json",
    "text/plain",
    "text",
    "multipart/form-data; boundary=x",
    "",
    ";",
    "a b/c",
    "a/",
    "/b",
    "a/b/c",
    "*/*",
];

pub fn generate(rng: &mut MixRng) -> Vec<Request> {
    let method = rng.pick_word("PUT PUT PUT PUT POST POST GET GET DELETE DELETE HEAD PATCH");
    let key = rng.pick_word(KEYS);
    let mut query = parameters(rng, method, 3);
    let form = parameters(rng, method, 4);
    let clean_up = rng.one_in(25);
    if rng.one_in(12) {
        query += rng.pick(STRAYS);
    }
    // Remove characters that are invalid in a request line.
    let query = query.replace(['"', '\u{7f}', '#'], "");
    let mark = if query.is_empty() && !rng.one_in(10) { "" } else { "?" };
    let request = Request::new(method, &format!("~{key}{mark}{query}"));
    let request = if rng.one_in(4) { request } else { with_body(rng, request, form) };
    if clean_up { vec![request, Request::new("DELETE", "~/d?recursive=true")] } else { vec![request] }
}

fn with_body(rng: &mut MixRng, request: Request, mut form: String) -> Request {
    if rng.one_in(40) {
        form = format!("value={}", "x".repeat(1 << (10 + rng.below(9))));
    }
    let body = form.into_bytes();
    let body = match rng.below(8) {
        0 | 1 => Body::Chunked(body, 1 + rng.below(20_000)),
        2 => Body::ExpectContinue(body),
        _ => Body::Sized(body),
    };
    match rng.below(8) {
        0 => {
            let kind = rng.pick(CONTENT_TYPES);
            request.with_body(kind, body)
        }
        1 if rng.one_in(4) => Request { body, ..request },
        _ => request.with_body("application/x-www-form-urlencoded", body),
    }
}

fn parameters(rng: &mut MixRng, method: &str, max_count: usize) -> String {
    let mut all = Vec::new();
    for _ in 0..rng.below(max_count + 1) {
        let name = rng.pick_word(
            "value value value ttl dir prevExist prevValue prevIndex refresh noValueOnSuccess recursive sorted quorum wait \
             waitIndex stream",
        );
        let value = match name {
            "value" | "prevValue" => rng.pick(VALUES),
            "ttl" => rng.pick(TTLS),
            "prevIndex" | "waitIndex" => rng.pick(NUMBERS),
            // A real watch would block. Watches have their own mix.
            "wait" if method == "GET" => rng.pick(&["false", "0", "x", ""]),
            _ => rng.pick(BOOLEANS),
        };
        all.push(match rng.below(30) {
            0 => name.to_string(),
            1 => rng.pick(STRAYS).to_string(),
            _ => format!("{name}={value}"),
        });
    }
    all.join(if rng.one_in(30) { "&&" } else { "&" })
}
