//! Permissions of Muster's built-in roles, and what users with limited read access can see.

use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use muster_base::ids::{MachineId, UnitName};
use muster_client::{AuthRole, Client, ClientError, PutOptions, RolePermissions};
use muster_config::{ClientFragment, ClientSettings};
use muster_model::builtin_roles;

use crate::common;
use common::daemon::Daemon;
use common::http::{Connection, RawResponse};
use common::store::{Cluster, Node};

/// ID of the machine whose credentials are tested.
const ID: &str = "8cd4acaff41c4de68c0a81e5d0070daa";
const OTHER: &str = "3356019403e64fdb86a46aae9233140f";

fn id(text: &str) -> MachineId {
    text.parse().expect("a machine-id")
}

/// Returns a client for `user`. Every user's password is `p`.
fn client(node: &Node, user: &str) -> Client {
    client_for(node, user, None)
}

/// Returns a client for `user` that optionally acts on behalf of another user.
fn client_for(node: &Node, user: &str, on_behalf_of: Option<&str>) -> Client {
    let fragment = ClientFragment {
        endpoints: Some(vec![node.url()]),
        username: Some(user.into()),
        password: Some("p".into()),
        ..ClientFragment::default()
    };
    let settings = ClientSettings::try_from(fragment).expect("valid settings");
    let on_behalf_of = on_behalf_of.map(str::to_string);
    Client::new(&ClientSettings { on_behalf_of, ..settings }).expect("a client")
}

/// Starts a node with access control, no guest access and the given users and roles. Returns a root client too.
async fn start_with_auth(users: &[(&str, &[String])]) -> (Cluster, Client) {
    let cluster = Cluster::start(1, &[]);
    let root = client(&cluster.nodes[0], "root");
    root.put_user("root", "p").await.expect("a user");
    root.ensure_role(&builtin_roles::guest_role()).await.expect("a role");
    root.ensure_cluster_wide_roles().await.expect("roles");
    root.ensure_machine_account(&id(ID)).await.expect("a machine");
    for (user, roles) in users {
        root.put_user(user, "p").await.expect("a user");
        root.grant_roles(user, roles).await.expect("roles");
    }
    root.set_auth_enabled(true).await.expect("access control");
    (cluster, root)
}

/// Sends a request as a user.
fn send(node: &Node, user: &str, method: &str, target: &str, body: &str) -> Connection {
    let mut connection = Connection::open(&node.url()).expect("set up the connection");
    let basic = STANDARD.encode(format!("{user}:p"));
    let (host, length) = (connection.host().to_string(), body.len());
    let head = format!(
        "{method} {target} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Basic {basic}\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    connection.send_raw(head.as_bytes()).expect("a request");
    connection
}

fn request_as(node: &Node, user: &str, method: &str, target: &str, body: &str) -> RawResponse {
    let mut connection = send(node, user, method, target, body);
    let head = connection.read_head().expect("receive a response");
    connection.read_body(method, head).expect("a whole answer")
}

fn role(name: &str, read: &[&str]) -> builtin_roles::BuiltinRole {
    let read = read.iter().map(|text| text.to_string()).collect();
    builtin_roles::BuiltinRole { name: name.into(), permissions: RolePermissions { read, write: Vec::new() } }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_never_reveal_unreadable_keys() {
    let (cluster, root) = start_with_auth(&[]).await;
    let node = &cluster.nodes[0];
    for (user, pattern) in [("one", "/app/key"), ("all", "/app/dir/*")] {
        root.ensure_role(&role(user, &[pattern])).await.expect("a role");
        root.put_user(user, "p").await.expect("a user");
        root.grant_roles(user, &[user.into()]).await.expect("a role");
    }
    let write = |key: &str| {
        let answer = request_as(node, "root", "PUT", &format!("/v2/keys{key}"), "value=secret");
        assert_eq!(answer.status / 100, 2, "{key}: {}", answer.text());
        answer.index()
    };
    let since = write("/app/before");
    let neighbours =
        ["/app/kex", "/app/kez", "/app/key2", "/app/keyz/below", "/app/l", "/b", "/app/dir2/x", "/app/dis"];

    // Live watches, both long-polling and streaming.
    let polls = [
        ("one", "/app/key", "wait=true"),
        ("one", "/app/key", "wait=true&stream=true"),
        ("all", "/app/dir/", "wait=true&recursive=true"),
        ("all", "/app/dir/in", "wait=true&recursive=true&stream=true"),
    ];
    let mut watches: Vec<_> = polls
        .iter()
        .map(|(user, key, query)| {
            let mut watch = send(node, user, "GET", &format!("/v2/keys{key}?{query}"), "");
            assert_eq!(watch.read_head().expect("a head").status, 200, "{user} {key}");
            watch
        })
        .collect();
    for key in neighbours {
        write(key);
    }
    write("/app/key");
    write("/app/dir/in/deep");
    for (watch, (user, key, query)) in watches.iter_mut().zip(&polls) {
        let chunk = watch.chunk().expect("an event").expect("more than the end");
        let event: serde_json::Value = serde_json::from_slice(&chunk).expect("JSON");
        let event_key = event["node"]["key"].as_str().expect("a key");
        let expected = if *user == "one" { "/app/key" } else { "/app/dir/in/deep" };
        assert_eq!(event_key, expected, "{user} {key}?{query}");
    }

    // Watches that are served from the history.
    for (user, key, expected) in
        [("one", "/app/key", "/app/key"), ("all", "/app/dir/?recursive=true", "/app/dir/in/deep")]
    {
        for index in [since, since + 1] {
            let and = if key.contains('?') { '&' } else { '?' };
            let target = format!("/v2/keys{key}{and}wait=true&waitIndex={index}");
            let event = request_as(node, user, "GET", &target, "").json();
            assert_eq!(event["node"]["key"], expected, "{target}");
        }
    }

    // Broader requests must not expose sibling or parent keys.
    for (user, target) in [
        ("one", "/app/key?wait=true&recursive=true"),
        ("one", "/app/key/?wait=true"),
        ("one", "/app?wait=true"),
        ("one", "/app/key2?wait=true&waitIndex=1"),
        ("one", "/?recursive=true"),
        ("all", "/app/dir?wait=true&recursive=true"),
        ("all", "/app/?wait=true&recursive=true&waitIndex=1"),
        ("all", "/app/dir/../key?wait=true&waitIndex=1"),
    ] {
        let answer = request_as(node, user, "GET", &format!("/v2/keys{target}"), "");
        let is_redirect = matches!(answer.status, 301 | 307) && answer.body.len() < 200;
        assert!(answer.status == 401 || is_redirect, "{user} {target}: {} {}", answer.status, answer.text());
        assert!(!answer.text().contains("secret"), "{user} {target}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn builtin_role_reconciliation_is_idempotent() {
    let (cluster, root) = start_with_auth(&[]).await;
    let machine = builtin_roles::machine_user_name(&id(ID));
    assert_eq!(root.user(&machine).await.expect("a user").roles, ["machine".into(), machine.clone()]);
    assert_eq!(root.ensure_cluster_wide_roles().await.expect("roles"), Vec::<String>::new());
    assert!(!root.ensure_machine_account(&id(ID)).await.expect("a machine"), "there is nothing left to do");

    // Simulate manual edits: change a built-in role and revoke it from a machine.
    root.grant_permission("machine", "/muster/units/*", muster_client::PermissionKind::Write)
        .await
        .expect("a right");
    root.revoke_permission("machine", "/muster/schedule/*", muster_client::PermissionKind::Write)
        .await
        .expect("a right");
    root.revoke_roles(&machine, &["machine".into()]).await.expect("a role");
    assert_eq!(root.ensure_cluster_wide_roles().await.expect("roles"), ["machine"]);
    assert!(root.ensure_machine_account(&id(ID)).await.expect("a machine"));
    let expected =
        builtin_roles::cluster_wide_roles().into_iter().find(|role| role.name == "machine").expect("a role");
    let AuthRole { permissions: rights, .. } = root.role("machine").await.expect("a role");
    assert!(
        rights.without(&expected.permissions).is_empty() && expected.permissions.without(&rights).is_empty()
    );

    // Concurrent calls converge on the same result.
    let (other, second) = (id(OTHER), client(&cluster.nodes[0], "root"));
    let (one, two) = tokio::join!(root.ensure_machine_account(&other), second.ensure_machine_account(&other));
    assert!(one.expect("a machine") | two.expect("a machine"));
    assert_eq!(
        root.user(&builtin_roles::machine_user_name(&id(OTHER))).await.expect("a user").roles.len(),
        2
    );
    // Only root may reconcile roles.
    let nobody = client(&cluster.nodes[0], "nobody").ensure_cluster_wide_roles().await;
    std::assert_matches!(nobody, Err(ClientError::AccessDenied { .. }));
}

/// A row of the table in `contrib/doc/details/stolen-machines.md`.
struct PermissionRow<'a> {
    /// A key or an API path.
    path: String,
    reads: &'a str,
    writes: &'a str,
}

/// Parses the table of what a stolen machine key can access.
fn parse_permission_table(page: &str) -> Vec<PermissionRow<'_>> {
    let table = page.split("| key or page |").nth(1).expect("the table");
    let lines = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    lines
        .map(|line| {
            let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
            let [path, reads, writes, ..] = cells[..] else { panic!("{line}") };
            let path = path.split('`').nth(1).unwrap_or_else(|| panic!("{line}"));
            let named =
                [("OTHER", OTHER), ("ID", ID), ("UNIT", "web.service"), ("NAME", "web"), ("GROUP", "db")];
            let path = named.iter().fold(path.to_string(), |path, (word, name)| path.replace(word, name));
            PermissionRow { path, reads, writes }
        })
        .collect()
}

/// Every kind of write that the API has: method, query and body.
const WRITES: [(&str, &str, &str); 12] = [
    ("PUT", "", "value=x"),
    ("PUT", "", "value=x&ttl=1"),
    ("PUT", "", "dir=true"),
    ("PUT", "prevExist=false", "value=x"),
    ("PUT", "prevExist=true", "value=x"),
    ("PUT", "prevExist=true", "refresh=true&ttl=600"),
    ("PUT", "prevValue=x", "value=y"),
    ("PUT", "prevIndex=1", "value=y"),
    ("POST", "", "value=x"),
    ("DELETE", "prevIndex=1", ""),
    ("DELETE", "dir=true", ""),
    ("DELETE", "", ""),
];

#[tokio::test(flavor = "multi_thread")]
async fn machine_permissions_match_the_documented_table() {
    let roles = builtin_roles::machine_role_names(&id(ID));
    let (cluster, _root) = start_with_auth(&[("stolen", &roles)]).await;
    let node = &cluster.nodes[0];
    let page = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/contrib/doc/details/stolen-machines.md"
    ));
    let page = page.expect("the page about stolen machines");
    let rows = parse_permission_table(&page);
    assert!(rows.len() > 25, "{} rows", rows.len());
    for PermissionRow { path, reads, writes } in &rows {
        let is_key = !path.starts_with("/v2") && !path.starts_with("/muster/v1");
        let target = if is_key { format!("/v2/keys{path}") } else { path.clone() };
        let check = |expected: &str, method: &str, query: &str, body: &str| {
            let answer = request_as(node, "stolen", method, &format!("{target}?{query}"), body);
            let allowed = if matches!(answer.status, 401 | 405) { "no" } else { "yes" };
            let response_text = answer.text();
            assert_eq!(
                allowed, expected,
                "{method} {target}?{query} {body}: {} {response_text}",
                answer.status
            );
        };
        check(reads, "GET", "", "");
        if !is_key {
            ["PUT", "POST", "DELETE"].iter().for_each(|method| check(writes, method, "", ""));
            continue;
        }
        WRITES.iter().for_each(|(method, query, body)| check(writes, method, query, body));
    }
    // The table must cover every key prefix in keys.md.
    let keys = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/doc/details/keys.md"));
    let keys = keys.expect("the page about keys");
    for family in keys.lines().filter_map(|line| line.strip_prefix("| `/muster/")) {
        let name = family.split(['/', '`']).next().expect("a name");
        let begin = format!("/muster/{name}/");
        assert!(rows.iter().any(|row| row.path.starts_with(&begin)), "{begin} is not in the table");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_behalf_of_requires_root_and_uses_target_permissions() {
    let roles = [["operator".to_string()], ["viewer".to_string()]];
    let (cluster, root) = start_with_auth(&[("op", &roles[0]), ("eye", &roles[1])]).await;
    let node = &cluster.nodes[0];
    let unit: UnitName = "web.service".parse().expect("a name");
    let key = muster_model::unit_record_key(&unit);
    let put = async |caller: &str, on_behalf_of: &str, key: &str| {
        let options = PutOptions { value: Some("x".into()), ..PutOptions::default() };
        client_for(node, caller, Some(on_behalf_of)).put(key, &options).await
    };
    put("root", "op", &key).await.expect("an operator may");
    for (caller, on_behalf_of, key) in [
        ("root", "eye", key.as_str()),
        ("root", "op", "/app"),
        ("root", "nobody", &key),
        ("op", "root", "/app"),
        ("eye", "op", &key),
        ("op", "op", &key),
    ] {
        let refused = put(caller, on_behalf_of, key).await.expect_err("it is denied");
        assert!(refused.is_denied(), "{caller} for {on_behalf_of}, {key}: {refused}");
    }
    let users = client_for(node, "root", Some("op")).users().await;
    std::assert_matches!(users, Err(ClientError::AccessDenied { .. }));

    // Agents make this query before they serve a unit's output.
    let machine = client(node, "eye");
    for (user, read, write) in [("op", true, true), ("eye", true, false), ("nobody", false, false)] {
        let rights = machine
            .user_permissions_on_unit(user, &unit)
            .await
            .expect("receive a response")
            .expect("it is no etcd");
        assert_eq!((rights.read, rights.write), (read, write), "{user}");
    }
    root.put_user("stranger", "p").await.expect("a user");
    let refused =
        client(node, "stranger").user_permissions_on_unit("op", &unit).await.expect_err("it is denied");
    assert!(refused.is_denied(), "{refused}");
}

/// Only a failed update stops `render` from feeding the watchdog, which is how its stale file becomes a problem.
#[tokio::test(flavor = "multi_thread")]
async fn render_fails_once_it_may_no_longer_read_the_heartbeats() {
    let roles = ["viewer".to_string()];
    let (cluster, root) = start_with_auth(&[("proxy", &roles)]).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = |name| directory.path().join(name);
    std::fs::write(file("servers.j2"), "{{ instances | length }}").expect("a template");
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &cluster.nodes[0].url(), "-u", "proxy:p", "heartbeat", "render"]);
    let mut render = Daemon::start(command.arg(file("servers.j2")), &file("log"));
    render.wait_until("the first output", || file("servers").exists());

    root.revoke_roles("proxy", &roles).await.expect("a revocation");
    render.wait_for_log("the store denies reading the heartbeats");
    assert_eq!(std::fs::read_to_string(file("servers")).expect("the last output"), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn why_refuses_a_user_who_may_not_read_the_machines() {
    let (cluster, _) = start_with_auth(&[("nobody", &[])]).await;
    let output = cluster.nodes[0].muster(&["-u", "nobody:p", "why", "web"]);
    assert!(output.contains("may not read /muster/machine"), "{output}");
}
