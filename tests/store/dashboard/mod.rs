//! The dashboard's server: sign-in, rights, the event stream and actions. `contrib/ui/tests` drives the page itself.

pub mod browser;
mod invalid_records;
mod services;

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use reqwest::Method;
use serde_json::{Value, json};

use muster_client::{Client, GetOptions, PutOptions};
use muster_config::{ClientFragment, ClientSettings};
use muster_enrollment::EnrollmentFile;
use muster_model::records::certificate::revocation_key;
use muster_model::records::unit::DesiredUnitState;

use crate::common::enrolled::{EnrolledCluster, admission};
use crate::common::machines::{Machine, client_with, put_unit, read, until};
use crate::common::store::{Cluster, Node};
use crate::common::wait_for;
use browser::{Browser, TIMEOUT, status_and_json};

const PASSWORD: &str = "hunter2";
const WEB: &str = "[Service]\nExecStart=/bin/web\n\n[X-Muster]\nReplicas=2\nUpdateHealthy=0\n";
const LOCK_KEY: &str = "/coreos.com/updateengine/rebootlock/semaphore";

/// Enables access control with the users `root`, `ann` (operator), `vic` (viewer) and `nora` (no role).
async fn enable_auth(url: &str) -> Client {
    let (username, password) = (Some("root".into()), Some(PASSWORD.into()));
    let fragment =
        ClientFragment { endpoints: Some(vec![url.into()]), username, password, ..ClientFragment::default() };
    let settings =
        ClientSettings { request_timeout: TIMEOUT, ..ClientSettings::try_from(fragment).expect("settings") };
    let root = Client::new(&settings).expect("a client");
    root.ensure_cluster_wide_roles().await.expect("roles");
    for user in ["root", "ann", "vic", "nora"] {
        root.put_user(user, PASSWORD).await.expect("a user");
    }
    root.grant_roles("ann", &["operator".into()]).await.expect("a role");
    root.grant_roles("vic", &["viewer".into()]).await.expect("a role");
    root.set_auth_enabled(true).await.expect("access control");
    root
}

async fn signed_in(url: &str, user: &str) -> Browser {
    let mut browser = Browser::new(url);
    assert_eq!(browser.sign_in(json!({ "user": user, "password": PASSWORD })).await, 200);
    browser
}

async fn put(client: &Client, key: &str, value: impl ToString) {
    client
        .put(key, &PutOptions { value: Some(value.to_string()), ..PutOptions::default() })
        .await
        .expect("a write");
}

fn has_unit_row(delta: &Value, name: &str, active: &str) -> bool {
    let mut rows = delta["units"].as_object().into_iter().flat_map(|rows| rows.values());
    rows.any(|row| row["name"] == name && row["active"] == active)
}

/// Starts a cluster and waits until each node has published itself, before which its dashboard answers 503.
pub fn start_cluster(count: usize) -> Cluster {
    let cluster = Cluster::start(count, &[]);
    let is_ready = |node: &Node| node.request("GET", "/ui/api/session", None).status == 200;
    wait_for("the dashboards", TIMEOUT, || cluster.nodes.iter().all(is_ready));
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_has_strict_headers_and_can_be_switched_off() {
    let mut cluster = start_cluster(1);
    let node = &mut cluster.nodes[0];
    for path in ["/ui/", "/ui/app.js", "/ui/app.css", "/ui/api/session"] {
        let response = node.request("GET", path, None);
        let policy = response.header("content-security-policy").expect("a policy");
        assert!(response.status == 200 && !response.body.is_empty(), "{path}");
        assert!(policy.contains("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
        assert_eq!(response.header("access-control-allow-origin"), None);
    }
    assert_eq!(node.request("OPTIONS", "/ui/api/action", None).header("access-control-allow-origin"), None);
    assert_eq!(node.request("GET", "/ui", None).header("location"), Some("ui/"));
    let compressed =
        Browser::new(&node.url()).request(Method::GET, "app.js").header("accept-encoding", "gzip, br");
    assert!(
        compressed
            .send()
            .await
            .expect("a response")
            .bytes()
            .await
            .expect("a body")
            .starts_with(&[0x1f, 0x8b])
    );
    let session = node.request("GET", "/ui/api/session", None).json();
    assert_eq!((&session["method"], &session["rights"]["units"]), (&json!("open"), &json!(true)));

    node.terminate();
    node.environment = vec![("MUSTER_STORE_DASHBOARD".into(), "false".into())];
    node.start();
    for path in ["/ui/", "/ui/api/session"] {
        let response = node.request("GET", path, None);
        assert!(response.status == 404 && response.text().contains("store.dashboard"), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_from_other_sites_change_nothing() {
    let cluster = start_cluster(1);
    let (node, browser) = (&cluster.nodes[0], Browser::new(&cluster.nodes[0].url()));
    let mut action = json!({ "action": "set_key", "key": "/a", "value": "1" });
    action["if_plan"] = browser.dry_run(&action).await.1["plan"].clone();
    let post = || browser.request(Method::POST, "api/action").body(action.to_string());
    let marked = || post().header("muster-dashboard", "1");
    for request in [
        post(),
        marked().header("origin", "http://other.example"),
        marked().header("sec-fetch-site", "same-site"),
        marked().header("host", "other.example").header("origin", "http://other.example"),
    ] {
        assert_eq!(status_and_json(request).await.0, 403);
    }
    assert_eq!(node.request("GET", "/v2/keys/a", None).status, 404);
    assert_eq!(status_and_json(marked()).await.0, 200);
    assert_eq!(node.request("GET", "/v2/keys/a", None).json()["node"]["value"], "1");
    assert_eq!(status_and_json(marked()).await.0, 409, "a plan is applied once");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_needs_the_password_and_ends_with_it() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let mut anonymous = Browser::new(&url);
    let (mut open_stream, _) = anonymous.stream().await;
    let root = enable_auth(&url).await;
    open_stream.wait_for("end", |_| true).await;
    for route in ["stream", "keys", "store", "timeline", "unit?name=a.service", "logs?machine=m1"] {
        assert_eq!(anonymous.get(route).await.0, 401, "{route}");
    }

    let ann = signed_in(&url, "ann").await;
    assert!(ann.set_cookie.ends_with("; HttpOnly; Secure; SameSite=Strict"), "{}", ann.set_cookie);
    let (mut stream, _) = ann.stream().await;
    assert_eq!(
        status_and_json(ann.change(Method::DELETE, "api/session", &json!({}))).await.1["signed_in"],
        false
    );
    stream.wait_for("end", |_| true).await;
    assert_eq!(ann.get("store").await.0, 401, "the old cookie is worthless");

    let ann = signed_in(&url, "ann").await;
    let (mut stream, _) = ann.stream().await;
    root.put_user("ann", "another").await.expect("a new password");
    stream.wait_for("end", |_| true).await;
    assert_eq!(ann.get("session").await.1["signed_in"], false);

    assert_eq!(
        anonymous.sign_in(json!({ "user": "unknown", "password": PASSWORD })).await,
        401,
        "root's password"
    );
    assert_eq!(anonymous.sign_in(json!({ "certificate": true })).await, 401);
    let mut statuses = Vec::new();
    while statuses.last() != Some(&429) && statuses.len() < 30 {
        statuses.push(anonymous.sign_in(json!({ "user": "vic", "password": "wrong-guess" })).await);
    }
    assert!(statuses.starts_with(&[401; 9]) && statuses.ends_with(&[429]), "{statuses:?}");
    let log = cluster.nodes[0].log();
    assert!(
        log.contains("dashboard sign-in failed") && !log.contains("wrong-guess") && !log.contains(PASSWORD)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn many_wrong_passwords_from_one_address_do_not_block_its_other_users() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    enable_auth(&url).await;
    let mut browser = Browser::new(&url);
    let mut guess = async |user: &str| browser.sign_in(json!({ "user": user, "password": "wrong" })).await;
    let mut failures = 0;
    while guess(&format!("unknown{failures}")).await == 401 {
        failures += 1;
        assert!(failures < 1000, "the address is never restricted");
    }
    assert!(failures >= 100, "{failures}");
    let known = guess("vic").await;
    // The minute may end between two requests.
    assert!(known == 429 || guess("unknown").await == 401, "the status reveals that a user exists");
    signed_in(&url, "ann").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_have_their_own_rights_and_the_audit_names_them() {
    let cluster = start_cluster(1);
    let (node, url) = (&cluster.nodes[0], cluster.nodes[0].url());
    let root = enable_auth(&url).await;
    put_unit(&root, "web@.service", WEB, DesiredUnitState::Launched, 1).await;
    put(&root, "/secret", "s3").await;
    let stop = json!({ "action": "stop", "unit": "web@.service" });

    let (nora, vic, ann) =
        (signed_in(&url, "nora").await, signed_in(&url, "vic").await, signed_in(&url, "ann").await);
    let (mut stream, snapshot) = vic.stream().await;
    assert_eq!(snapshot["units"]["web@.service/"]["replicas"], 2);
    assert_eq!(nora.get("session").await.1["rights"]["read"], false);
    for route in
        ["stream", "unit?name=web@1.service", "keys?key=/muster/units", "logs?unit=web@1.service&machine=m1"]
    {
        assert_eq!(nora.get(route).await.0, 403, "{route}");
    }
    let rights = json!({ "read": true, "units": false, "machines": false, "reboots": false });
    assert_eq!(vic.get("session").await.1["rights"], rights);
    assert_eq!(vic.get("unit?name=web@1.service").await.1["writable"], false);
    for route in ["keys?key=/secret", "logs?unit=ssh.service&machine=m1", "logs?machine=m1"] {
        assert_eq!(vic.get(route).await.0, 403, "{route}");
    }
    assert_eq!(vic.confirm(&stop, &ann.dry_run(&stop).await.1).await.0, 403);
    assert_eq!(ann.dry_run(&json!({ "action": "delete_key", "key": "/secret" })).await.0, 403);

    ann.act(stop).await;
    stream.wait_for("delta", |delta| delta["units"]["web@.service/"]["desired"] == "loaded").await;
    let is_audited =
        |line: &str| line.contains(r#""MUSTER_AUDIT_USER":"ann""#) && line.contains("/muster/units/web@");
    wait_for("the audit record", TIMEOUT, || node.log().lines().any(is_audited));
    ann.act(json!({ "action": "update", "unit": "web@.service", "text": WEB.replace("/web", "/web2") }))
        .await;
    assert_eq!(ann.get("unit?name=web@1.service").await.1["revisions"][1]["by"], "ann");

    root.revoke_roles("vic", &["viewer".into()]).await.expect("a change of roles");
    let end = stream.wait_for("end", |_| true).await;
    assert!(end["error"].to_string().contains("may not read"), "{end}");
}

#[tokio::test(flavor = "multi_thread")]
async fn actions_on_units_and_machines_show_in_the_stream() {
    // The simulated agents are local tasks.
    tokio::task::LocalSet::new().run_until(Box::pin(act_on_units_and_machines())).await;
}

async fn act_on_units_and_machines() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let (client, browser) = (client_with(&url, TIMEOUT), Browser::new(&url));
    let (mut stream, _) = browser.stream().await;
    let mut machines = [Machine::new("m1"), Machine::new("m2")];
    for machine in &mut machines {
        machine.start_agent_at(&url);
        stream.wait_for("delta", |delta| delta["machines"][&machine.name]["note"] == "").await;
    }
    put_unit(&client, "web@.service", WEB, DesiredUnitState::Inactive, 1).await;
    let on_web = |action: &str| json!({ "action": action, "unit": "web@.service", "replicas": 3 });
    assert!(browser.act(on_web("start")).await.contains("web@2.service: to m"));
    stream.wait_for("delta", |delta| has_unit_row(delta, "web@2.service", "active")).await;
    assert!(browser.act(on_web("scale")).await.contains("web@3.service: to m"));
    stream.wait_for("delta", |delta| has_unit_row(delta, "web@3.service", "active")).await;

    let on_m1 = |action: &str| json!({ "action": action, "machine": "m1" });
    // A drain does not move a unit that is still starting.
    until("a unit that can move", async || {
        browser.dry_run(&on_m1("drain")).await.1.to_string().contains(".service: to m2")
    })
    .await;
    let plan = browser.act(on_m1("drain")).await;
    assert!(plan.contains(".service: to m2"), "{plan}");
    let is_empty = |row: &Value| row["drained"] == true && row["active_units"] == 0;
    stream.wait_for("delta", |delta| is_empty(&delta["machines"]["m1"])).await;
    for (action, state) in [("undrain", "healthy"), ("cordon", "cordoned"), ("uncordon", "healthy")] {
        browser.act(on_m1(action)).await;
        stream.wait_for("delta", |delta| delta["machines"]["m1"]["state"] == state).await;
    }
    assert_eq!(browser.dry_run(&json!({ "action": "drain", "machine": "m9" })).await.0, 404);
    assert_eq!(browser.get("machine?id=m1").await.1["boot_id"], machines[0].boot_id);

    // The drained machine may be empty before the other one has reported the moved units.
    until("web@3.service to run on m2", async || {
        browser
            .dry_run(&on_web("restart"))
            .await
            .1
            .to_string()
            .contains("web@3.service: restarted in its turn on m2")
    })
    .await;
    assert!(browser.act(on_web("restart")).await.contains("web@3.service: restarted in its turn on m"));
    let update = |text: &str| json!({ "action": "update", "unit": "web@.service", "text": text });
    assert_eq!(browser.dry_run(&update("no unit file")).await.0, 400);
    browser.act(update(&WEB.replace("/web", "/web2"))).await;
    assert_eq!(browser.get("unit-text?name=web@.service&revision=1").await.1["text"], WEB);
    browser.act(on_web("rollback")).await;
    assert_eq!(browser.get("unit?name=web@1.service").await.1["text"], WEB);

    let created =
        cluster.nodes[0].muster(&["budget", "set", "web", "--units", "web@*", "--max-unavailable", "1"]);
    // The budget allows the stop as long as the rollback makes all replicas unavailable.
    until(&format!("the budget to refuse the stop: {created}"), async || {
        let (status, refusal) = browser.dry_run(&on_web("stop")).await;
        status == 409 && refusal.to_string().contains("budget web")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn actions_on_reboots_and_keys_apply_only_their_dry_run() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let (client, browser) = (client_with(&url, TIMEOUT), Browser::new(&url));
    put(&client, LOCK_KEY, json!({ "semaphore": 0, "max": 1, "holders": ["m1"] })).await;
    let (mut stream, snapshot) = browser.stream().await;
    assert_eq!(snapshot["reboots"]["default"]["machines"][0]["holds"], true);
    browser.act(json!({ "action": "pause_reboots", "group": "default", "reason": "audit" })).await;
    stream.wait_for("delta", |delta| delta["reboots"]["default"]["paused"] == "audit").await;
    browser.act(json!({ "action": "resume_reboots", "group": "default" })).await;
    browser.act(json!({ "action": "free_lock", "group": "default", "machine": "m1" })).await;
    let is_free = |group: &Value| group["available"] == 1 && group["paused"].is_null();
    stream.wait_for("delta", |delta| is_free(&delta["reboots"]["default"])).await;
    assert_eq!(browser.get("reboot-plan").await.1, json!({ "turns": [] }));

    let set = json!({ "action": "set_key", "key": "/app/a", "value": "1" });
    let (_, plan) = browser.dry_run(&set).await;
    put(&client, "/app/a", 2).await;
    assert_eq!(browser.confirm(&set, &plan).await.0, 409);
    assert_eq!(read::<u32>(&client, "/app/a").await, Some(2));
    browser.act(set).await;
    assert_eq!(browser.get("keys?key=/app").await.1["children"][0]["value"], "1");
    assert_eq!(browser.dry_run(&json!({ "action": "delete_key", "key": "/app" })).await.0, 409);
    assert_eq!(browser.dry_run(&json!({ "action": "delete_key", "key": "/b/../app/a" })).await.0, 400);
    browser.act(json!({ "action": "delete_key", "key": "/app/a" })).await;
    assert!(client.get("/app/a", &GetOptions::linearizable()).await.is_err_and(|error| error.is_not_found()));
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_share_their_watches_and_the_last_one_ends_them() {
    let cluster = start_cluster(1);
    let (node, browser) = (&cluster.nodes[0], Browser::new(&cluster.nodes[0].url()));
    let watchers =
        || node.request("GET", "/v2/stats/store", None).json()["watchers"].as_u64().expect("a count");
    let mut pages = Vec::new();
    for _ in 0..30 {
        pages.push(browser.stream().await);
    }
    wait_for("the watches", TIMEOUT, || watchers() > 0);
    assert!(watchers() < 30);
    drop(pages);
    wait_for("the watches to end", TIMEOUT, || watchers() == 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stream_reports_a_dead_leader_and_a_lost_quorum() {
    let mut cluster = start_cluster(3);
    let leader = cluster.leader();
    let (serving, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let url = cluster.nodes[serving].url();
    let (mut stream, _) = Browser::new(&url).stream().await;
    cluster.nodes[leader].kill();
    let problem = format!("store member {} is unreachable", cluster.nodes[leader].name());
    let delta = stream.wait_for("delta", |delta| delta["summary"]["problems"][0]["text"] == problem).await;
    let fields = ["kind", "command"].map(|name| &delta["summary"]["problems"][0][name]);
    assert_eq!(fields, ["member_unreachable", "muster member ls"]);
    cluster.nodes[other].kill();
    stream.wait_for("delta", |delta| delta["summary"]["health"] == "no_quorum").await;
    assert_eq!(Browser::new(&url).stream().await.1["summary"]["health"], "no_quorum");
    cluster.nodes[other].start();
    stream.wait_for("delta", |delta| delta["summary"]["health"] == "degraded").await;
    put_unit(&client_with(&url, TIMEOUT), "web@.service", WEB, DesiredUnitState::Inactive, 1).await;
    stream.wait_for("delta", |delta| has_unit_row(delta, "web@.service", "")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_signs_in_until_it_is_revoked() {
    let cluster = EnrolledCluster::start(2, 0).await;
    let url = cluster.machines[0].url.as_str();
    let tls = |file| cluster.machines[1].directory.client_settings(cluster.urls(), file).tls;
    let mut plain = Browser::with_tls(url, &tls(None));
    assert_eq!(
        status_and_json(plain.request(Method::GET, "")).await.0,
        200,
        "the sign-in needs no certificate"
    );
    assert_eq!(plain.get("session").await.1["signed_in"], false);
    assert_eq!(plain.sign_in(json!({ "certificate": true })).await, 401);

    let mut holder = Browser::with_tls(url, &tls(Some(EnrollmentFile::Root)));
    assert_eq!(holder.get("session").await.1["certificate_user"], "root");
    assert_eq!(holder.sign_in(json!({ "certificate": true })).await, 200);
    let machine = cluster.machines[1].id.as_str();
    assert_eq!(holder.get(&format!("machine?id={machine}")).await.1["certificate"]["names"][2], "root");

    // The store closes the connections of a revoked certificate anyway, so use the cookie on another one.
    plain.set_cookie = holder.set_cookie;
    let (mut stream, _) = plain.stream().await;
    let revocation = PutOptions { value: Some("{}".into()), ..PutOptions::default() };
    // The revoked member leaves the quorum, so the response may be lost.
    let _ = cluster.client(0).put(&revocation_key(&admission(1)), &revocation).await;
    stream.wait_for("end", |_| true).await;
    assert_eq!(plain.get("keys").await.0, 401);
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_of_muster_ui_signs_in_once_with_the_commands_user() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    enable_auth(&url).await;
    let command = |user: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.env("MUSTER_CLIENT_USERNAME", user).env("MUSTER_CLIENT_PASSWORD", PASSWORD);
        command
            .args(["--endpoints", &url, "ui"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        KillOnDrop(command.spawn().expect("muster runs"))
    };
    let mut refused = command("nora");
    wait_for("a user without rights to be refused", TIMEOUT, || {
        refused.0.try_wait().expect("a status").is_some_and(|status| status.code() == Some(1))
    });

    let mut ui = command("vic");
    let mut lines = BufReader::new(ui.0.stdout.take().expect("a pipe")).lines();
    let mut next_link = || {
        let link = lines.next().expect("a link").expect("UTF-8");
        let (origin, token) = link.split_once("/ui/#link=").expect("a link");
        (Browser::new(origin), json!({ "link": token }))
    };
    let (mut first, link) = next_link();
    let mut second = first.clone();
    assert_eq!(first.get("keys?key=/muster/units").await.0, 401);
    assert_eq!(first.sign_in(json!({ "user": "vic", "password": PASSWORD })).await, 401);
    assert_eq!((first.sign_in(link.clone()).await, second.sign_in(link).await), (200, 401));
    let session = first.get("session").await.1;
    assert_eq!((&session["user"], &session["rights"]["units"]), (&json!("vic"), &json!(false)));
    assert_eq!(first.stream().await.1["members"].as_object().map(serde_json::Map::len), Some(1));
    assert_eq!(
        status_and_json(first.request(Method::GET, "api/store").header("host", "other.example")).await.0,
        403
    );

    ui.0.stdin.as_mut().expect("a pipe").write_all(b"\n").expect("a write");
    assert_eq!(second.sign_in(next_link().1).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_reach_the_stream_the_timeline_and_why() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let root = enable_auth(&url).await;
    let (mut stream, _) = signed_in(&url, "vic").await.stream().await;
    put_unit(&root, "web@.service", WEB, DesiredUnitState::Inactive, 1).await;
    let ann = signed_in(&url, "ann").await;
    ann.act(json!({ "action": "start", "unit": "web@.service" })).await;
    let has_start = |list: &Value| {
        let mut events = list["events"].as_array().into_iter().flatten();
        events.any(|event| event["kind"] == "start_requested" && event["user"] == "ann")
    };
    stream.wait_for("delta", has_start).await;
    assert!(has_start(&ann.get("timeline?unit=web@.service").await.1));
    let (status, why) = ann.get("why?unit=web@.service").await;
    assert!(status == 200 && why["lines"][0].to_string().contains("web@.service"), "{why}");
    assert_eq!(ann.get("timeline?since=yesterday").await.0, 400);
}
