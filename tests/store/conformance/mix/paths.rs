//! Generates unusual paths: escapes, doubled and missing slashes, dots and invalid UTF-8.

use super::request::Request;
use super::rng::MixRng;

const PREFIXES: &str = "/v2/keys /v2/keys /v2/keys /v2/keys /v2/keys /v2/keys /v2/keys /v2/keys //v2/keys /v2//keys /v2/keys/ \
                        /v2%2Fkeys /v2/%6Beys /v2/./keys /v2/x/../keys /V2/keys /v2/Keys /v2/keys. /v2/key /v2 /v1/keys /v2/keysX";

const PARTS: &str = "\
    k k k k a a b x _h _ __ %5Fh a%20b a+b %00 %0A %0D%0A %7F %FF%FE %FE%FF %C3%A4 ä \u{1f600} %ED%A0%80 %E2%80%A8 \
    %EF%BF%BD %25 %2525 %3F %23 %26 %3C%3E %22 %5C a;b a=b&c a:b@c ' !*() ~ | ^ [x] {x} %5B%5D ... .a a. %2E%2E%2E . \
    .. %2e %2E%2e a%2Fb %2F %2F%2F a%2F..%2Fb %41 %61%62 %c3%a4 a,b $ 0 %zz %2 % * <a> a\"b ` # a#b < %3C<";

pub fn generate(rng: &mut MixRng) -> Vec<Request> {
    if rng.one_in(40) {
        return vec![
            Request::new("DELETE", "~/k?recursive=true"),
            Request::new("DELETE", "~/a?recursive=true"),
        ];
    }
    let mut path = if rng.one_in(5) { rng.pick_word(PREFIXES) } else { "/v2/keys" }.to_string();
    let depth = if rng.one_in(50) { 100 } else { 1 + rng.below(4) };
    for _ in 0..depth {
        path += if rng.one_in(12) { rng.pick_word("// %2F /./") } else { "/" };
        path += if depth > 4 { "k" } else { rng.pick_word(PARTS) };
    }
    if rng.one_in(60) {
        path += &"l".repeat(200 + rng.below(2500));
    }
    path += if rng.one_in(6) { rng.pick_word("/ // /. %2F") } else { "" };
    let query = rng.pick(&[
        "",
        "",
        "",
        "?",
        "?value=1",
        "?recursive=true",
        "?recursive=true&x=%C3%A4'[b]",
        "?x=/../y",
        "#a?value=1",
        "?a?b",
    ]);
    let method = rng.pick_word(
        "PUT PUT PUT PUT PUT PUT PUT PUT POST GET GET GET HEAD DELETE POST PATCH OPTIONS TRACE FOO put",
    );
    let request = Request::new(method, &format!("{path}{query}"));
    vec![if matches!(method, "PUT" | "POST") && rng.one_in(2) { request.form("value=2") } else { request }]
}
