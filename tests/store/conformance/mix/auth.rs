//! Generates auth API requests, and key requests with and without permission.

use super::request::Request;
use super::rng::MixRng;

const USERS: &str = "root u u v v w nobody";
const ROLES: &str = "root guest r r s s none";
const PATTERNS: &str = "/* /x /x/* /x* /y /y/* /x/a / * x";
const KEYS: &str = "/x /x/ /x/a /x/b /y /y/a /z / /xy /_h";

/// `Authorization` values: mostly root, then other users, invalid credentials and none.
const AUTHORIZATIONS: [Option<&str>; 14] = [
    Some("Basic cm9vdDpw"), // root:p
    Some("Basic cm9vdDpw"),
    Some("Basic cm9vdDpw"),
    Some("Basic cm9vdDpw"),
    Some("Basic cm9vdDpw"),
    Some("Basic dTpw"),         // u:p
    Some("Basic dTpx"),         // u:q
    Some("Basic djpw"),         // v:p
    Some("Basic bm9ib2R5OnA="), // nobody:p
    Some("Basic !!!"),
    Some("Bearer x"),
    Some("Basic cm9vdDp3cm9uZw=="), // root:wrong
    None,
    None,
];

/// Generates the next requests. This mix is short because both servers hash passwords slowly.
pub fn generate(rng: &mut MixRng) -> Vec<Request> {
    let root = |request: Request| request.header("Authorization", AUTHORIZATIONS[0].expect("root"));
    match rng.below(40) {
        // Create the users and the role that the other requests need.
        0 | 1 => vec![
            Request::new("PUT", "/v2/auth/users/root").json(r#"{"user":"root","password":"p"}"#),
            Request::new("PUT", "/v2/auth/roles/r")
                .json(r#"{"role":"r","permissions":{"kv":{"read":["/x/*"],"write":["/x/*","/y"]}}}"#),
            Request::new("PUT", "/v2/auth/users/u").json(r#"{"user":"u","password":"p","roles":["r"]}"#),
        ],
        2 | 3 => vec![Request::new("PUT", "/v2/auth/enable")],
        4 => vec![root(Request::new("DELETE", "/v2/auth/enable"))],
        5 => vec![root(Request::new("PUT", "/v2/auth/roles/guest").json(&role_body(rng, "guest")))],
        6..=11 => vec![with_random_credentials(rng, user_request)],
        12..=17 => vec![with_random_credentials(rng, role_request)],
        18..=23 => vec![with_random_credentials(rng, read_request)],
        24 => vec![with_random_credentials(rng, invalid_request)],
        _ => vec![with_random_credentials(rng, key_request)],
    }
}

fn with_random_credentials(rng: &mut MixRng, build: fn(&mut MixRng) -> Request) -> Request {
    let request = build(rng);
    match AUTHORIZATIONS[rng.below(AUTHORIZATIONS.len())] {
        Some(authorization) => request.header("Authorization", authorization),
        None => request,
    }
}

fn user_request(rng: &mut MixRng) -> Request {
    let name = rng.pick_word(USERS);
    let target = format!("/v2/auth/users/{name}");
    if rng.one_in(6) {
        return Request::new("DELETE", &target);
    }
    let inside = if rng.one_in(12) { rng.pick_word(USERS) } else { name };
    let mut fields = vec![format!("\"user\":\"{inside}\"")];
    if name == "root" {
        // Keep root's password, or all later root requests would fail.
        fields.push("\"password\":\"p\"".into());
    } else if rng.one_in(2) {
        fields.push(format!("\"password\":\"{}\"", rng.pick_word("p p p q")));
    }
    for list in ["roles", "grant", "revoke"] {
        if rng.one_in(3) {
            fields.push(format!("\"{list}\":{}", random_json_list(rng, ROLES)));
        }
    }
    Request::new("PUT", &target).json(&format!("{{{}}}", fields.join(",")))
}

fn role_request(rng: &mut MixRng) -> Request {
    let name = rng.pick_word(ROLES);
    let target = format!("/v2/auth/roles/{name}");
    if rng.one_in(6) {
        Request::new("DELETE", &target)
    } else {
        Request::new("PUT", &target).json(&role_body(rng, name))
    }
}

fn role_body(rng: &mut MixRng, name: &str) -> String {
    let inside = if rng.one_in(12) { rng.pick_word(ROLES) } else { name };
    let mut fields = vec![format!("\"role\":\"{inside}\"")];
    for list in ["permissions", "grant", "revoke"] {
        if rng.one_in(2) {
            let (read, write) = (random_json_list(rng, PATTERNS), random_json_list(rng, PATTERNS));
            let kv = match rng.below(4) {
                0 => format!("\"read\":{read}"),
                1 => format!("\"write\":{write}"),
                _ => format!("\"read\":{read},\"write\":{write}"),
            };
            fields.push(format!("\"{list}\":{{\"kv\":{{{kv}}}}}"));
        }
    }
    format!("{{{}}}", fields.join(","))
}

fn random_json_list(rng: &mut MixRng, from: &str) -> String {
    let list: Vec<String> = (0..rng.below(3)).map(|_| format!("\"{}\"", rng.pick_word(from))).collect();
    if rng.one_in(20) { "null".into() } else { format!("[{}]", list.join(",")) }
}

fn read_request(rng: &mut MixRng) -> Request {
    let page = rng.pick_word("users users/ users/{n} users/{n} users/{n}/x roles roles/ roles/{n} roles/{n}/x enable enable enable/ x");
    let name = if page.starts_with("users") { rng.pick_word(USERS) } else { rng.pick_word(ROLES) };
    Request::new("GET", &format!("/v2/auth/{}", page.replace("{n}", name)))
}

/// Generates a request with an unsupported method or an invalid body.
fn invalid_request(rng: &mut MixRng) -> Request {
    let page =
        rng.pick_word("users/u users/ users roles/r roles enable users/u/v roles/r/s users/%20 roles/a%2Fb");
    let method = rng.pick_word("PUT PUT PUT POST HEAD PATCH DELETE OPTIONS");
    let request = Request::new(method, &format!("/v2/auth/{page}"));
    match rng.below(4) {
        0 => request,
        1 => request.form("value=1"),
        _ => request.json(rng.pick(&[
            "",
            "{",
            "x",
            "[]",
            "{}",
            "null",
            "1",
            r#"{"user":1}"#,
            r#"{"user":"u"} x"#,
            r#"{"role":"r"}"#,
        ])),
    }
}

fn key_request(rng: &mut MixRng) -> Request {
    let key = rng.pick_word(KEYS);
    let query = rng.pick(&["", "", "", "?recursive=true", "?sorted=true", "?ttl=x"]);
    match rng.below(6) {
        0 | 1 => Request::new("PUT", &format!("~{key}{query}")).form("value=1"),
        2 => Request::new("DELETE", &format!("~{key}{query}")),
        3 => Request::new("POST", &format!("~{key}{query}")).form("value=1"),
        _ => Request::new("GET", &format!("~{key}{query}")),
    }
}
