//! v3 users, roles and tokens, and how they combine with v2's access control.

use std::time::Duration;

use serde_json::{Value, json};

use muster_base::clock::wall_time;
use muster_client::{Client, PutOptions};
use muster_enrollment::EnrollmentFile;
use muster_model::records::certificate::revocation_key;
use muster_store::v3_methods;
use muster_trust::TlsClient;
use muster_trust::authority::{CERTIFICATE_LIFETIME, CertificateSubject, SigningRequest};

use crate::common::certs::Authority;
use crate::common::enrolled::{EnrolledCluster, admission};
use crate::common::etcd::Etcd;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};
use crate::v3::gateway::{Gateway, base64, compare, end, messages};

const DENIED: &str = "etcdserver: permission denied";
const ANONYMOUS: &str = "etcdserver: user name is empty";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

fn key(name: &str) -> Value {
    json!({"key": base64(name)})
}

fn range(start: &str, end: &str) -> Value {
    json!({"key": base64(start), "range_end": base64(end)})
}

fn grant(role: &str, kind: &str, start: &str, end: &str) -> (&'static str, Value) {
    let permission = json!({"permType": kind, "key": base64(start), "range_end": base64(end)});
    ("auth/role/grant", json!({"name": role, "perm": permission}))
}

fn management_requests() -> Vec<(&'static str, Value)> {
    vec![
        ("auth/authenticate", json!({"name": "root", "password": "r"})),
        ("auth/disable", json!({})),
        ("auth/user/add", json!({"name": "ann", "password": "x"})),
        ("auth/user/add", json!({"name": "", "password": "x"})),
        ("auth/user/add", json!({"name": "cert", "options": {"no_password": true}})),
        ("auth/user/changepw", json!({"name": "nobody", "password": "x"})),
        ("auth/user/grant", json!({"user": "ann", "role": "none"})),
        ("auth/user/revoke", json!({"name": "cert", "role": "app"})),
        ("auth/role/add", json!({"name": "app"})),
        ("auth/role/add", json!({"name": ""})),
        ("auth/role/add", json!({"name": "more"})),
        ("auth/role/add", json!({"name": "temporary"})),
        grant("more", "WRITE", "w", ""),
        grant("more", "WRITE", "b", "c"),
        grant("more", "READ", "b", "c"),
        grant("more", "READ", "x", "\0"),
        grant("none", "READ", "b", "c"),
        ("auth/role/revoke", json!({"role": "more", "key": base64("b")})),
        ("auth/user/grant", json!({"user": "ann", "role": "more"})),
        ("auth/user/grant", json!({"user": "ann", "role": "temporary"})),
        ("auth/role/delete", json!({"role": "temporary"})),
        ("auth/role/get", json!({"role": "more"})),
        ("auth/role/get", json!({"role": "root"})),
        ("auth/user/get", json!({"name": "ann"})),
        ("auth/user/list", json!({})),
        ("auth/role/list", json!({})),
        ("lease/grant", json!({"ID": 7, "TTL": 600})),
        ("kv/put", json!({"key": base64("secret"), "lease": 7})),
        ("auth/enable", json!({})),
        ("auth/authenticate", json!({"name": "ann", "password": "wrong"})),
        ("auth/authenticate", json!({"name": "nobody", "password": "a"})),
        ("auth/authenticate", json!({"name": "cert", "password": ""})),
    ]
}

fn key_requests() -> Vec<(&'static str, Value)> {
    vec![
        ("kv/put", key("a1")),
        ("kv/put", key("b")),
        ("kv/put", key("w")),
        ("kv/put", json!({"key": base64("w"), "prev_kv": true})),
        ("kv/put", json!({"key": base64("a2"), "lease": 7})),
        ("kv/range", range("a", "c")),
        ("kv/range", range("a", "c0")),
        ("kv/range", range("y", "\0")),
        ("kv/range", range("a", "\0")),
        ("kv/range", key("w")),
        ("kv/deleterange", range("a", "c")),
        ("kv/deleterange", range("a", "b")),
        ("kv/txn", json!({"compare": [key("secret")]})),
        ("kv/txn", json!({"failure": [{"request_range": key("secret")}]})),
        ("kv/txn", json!({"success": [{"request_put": key("a")}], "failure": [{"request_put": key("b")}]})),
        ("kv/txn", json!({"compare": [key("b")], "success": [{"request_put": key("a")}]})),
        ("watch", json!({"create_request": key("secret")})),
        ("watch", json!({"create_request": key("a")})),
        ("lease/revoke", json!({"ID": 7})),
        ("auth/user/get", json!({"name": "ann"})),
        ("auth/user/get", json!({"name": "root"})),
        ("auth/role/get", json!({"role": "app"})),
        ("auth/role/get", json!({"role": "root"})),
        ("auth/user/list", json!({})),
        ("auth/user/delete", json!({"name": "root"})),
        ("auth/user/revoke", json!({"name": "root", "role": "root"})),
    ]
}

#[test]
fn users_roles_and_permissions_behave_as_in_etcd() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let servers = [etcd.url(), cluster.nodes[0].url()].map(Gateway::new);
    compare(&servers, [("auth/enable", json!({}))]);
    servers.iter().for_each(Gateway::add_users);
    compare(&servers, management_requests());
    compare(&servers, key_requests());
    compare(&servers.each_ref().map(|server| server.with_token("wrong.1")), key_requests());
    for (name, password) in [("ann", "a"), ("root", "r")] {
        compare(&servers.each_ref().map(|server| server.login(name, password)), key_requests());
    }
    let roots = servers.each_ref().map(|server| server.login("root", "r"));
    compare(&roots, [("auth/disable", json!({}))]);
    compare(&servers, [("kv/put", key("open"))]);
}

#[test]
fn tokens_work_on_every_member_until_the_password_changes() {
    let directory = tempfile::tempdir().expect("a directory");
    let pair = Authority::new(directory.path(), "ca").issue("tokens", &[]);
    let jwt =
        format!("jwt,sign-method=ES256,priv-key={},pub-key={}", pair.key.display(), pair.cert.display());
    for (kind, is_jwt) in [("simple", false), (jwt.as_str(), true)] {
        let cluster = Cluster::start(2, &["--auth-token", kind]);
        let [first, second] = [0, 1].map(|index| Gateway::new(cluster.nodes[index].url()));
        first.add_users();
        first.ok("auth/enable", json!({}));
        let (root, token) = (first.login("root", "r"), first.token("ann", "a"));
        assert_eq!(token.starts_with("eyJ"), is_jwt);
        let ann = second.with_token(&token);
        ann.ok("kv/put", key("a"));

        let mut watch = ann.start("watch", json!({"create_request": key("a")}));
        let mut responses = messages(&mut watch).map(|message| message["result"].clone());
        assert_eq!(responses.next().expect("a response")["canceled"], Value::Null);
        root.ok("auth/user/changepw", json!({"name": "ann", "password": "b"}));
        root.ok("kv/put", key("a"));
        let last = responses.next().expect("a response");
        assert!(last["cancel_reason"].as_str().is_some_and(|text| text.ends_with(INVALID_TOKEN)), "{last}");
        end(watch);
        assert_eq!(ann.error("kv/range", key("a")), INVALID_TOKEN);

        let ann = second.login("ann", "b");
        root.ok("auth/user/delete", json!({"name": "ann"}));
        assert_eq!(ann.error("kv/range", key("a")), INVALID_TOKEN);
    }
}

#[test]
fn an_unused_token_expires() {
    let cluster = Cluster::start(1, &["--auth-token-ttl", "1"]);
    let server = Gateway::new(cluster.nodes[0].url());
    server.add_users();
    server.ok("auth/enable", json!({}));
    let ann = server.login("ann", "a");
    wait_for("the token to expire", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(1200));
        ann.error("kv/range", key("a")) == INVALID_TOKEN
    });
}

#[test]
fn v2_routes_are_no_way_around_v3_auth() {
    let cluster = Cluster::start(1, &[]);
    let server = Gateway::new(cluster.nodes[0].url());
    server.add_users();
    server.ok("auth/enable", json!({}));
    for (method, path) in [
        ("GET", "/muster/v1/backup"),
        ("POST", "/muster/v1/restore/1"),
        ("POST", "/v2/members"),
        ("PUT", "/v2/auth/users/root"),
        ("PUT", "/v2/auth/enable"),
        ("PUT", "/v2/keys/muster/units/a.service"),
        ("GET", "/v2/keys/"),
    ] {
        for client in [server.clone(), server.with(&["-u", "ann:a"]), server.with(&["-u", "root:wrong"])] {
            assert_eq!(client.status(method, path), "401", "{path}");
        }
        assert_ne!(server.with(&["-u", "root:r"]).status(method, path), "401", "{path}");
    }

    let ann = server.login("ann", "a");
    for route in ["maintenance/snapshot", "cluster/member/add", "maintenance/transfer-leadership"] {
        assert_eq!(ann.error(route, json!({})), DENIED, "{route}");
    }
    assert_eq!(ann.error("maintenance/alarm", json!({"action": "ACTIVATE", "alarm": "NOSPACE"})), DENIED);
    assert_eq!(ann.error("lock/lock", json!({"name": base64("other")})), DENIED);
    server.login("root", "r").ok("lease/grant", json!({"ID": 7, "TTL": 600}));
    server.login("root", "r").ok("kv/put", json!({"key": base64("secret"), "lease": 7}));
    assert_eq!(ann.error("lease/timetolive", json!({"ID": 7, "keys": true})), DENIED);
}

/// Returns a client of the cluster's first node that presents the certificate in `file`, if one is given.
fn enrolled_client(cluster: &EnrolledCluster, file: Option<EnrollmentFile>) -> Gateway {
    let machine = &cluster.machines[0];
    let path = |file| machine.directory.path(file).display().to_string();
    let anonymous = Gateway::new(&machine.url).with(&["--cacert", &path(EnrollmentFile::Authority)]);
    file.map_or(anonymous.clone(), |file| {
        anonymous.with(&["--cert", &path(file), "--key", &path(file.key_file())])
    })
}

/// Returns an HTTP/2 client of the cluster that presents the certificate in `file`, if one is given.
fn http2_client(cluster: &EnrolledCluster, file: Option<EnrollmentFile>) -> reqwest::Client {
    let settings = cluster.machines[0].directory.client_settings(cluster.urls(), file);
    let mut tls = TlsClient::new(&settings.tls).expect("the certificates load").config();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let builder =
        reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls).http2_prior_knowledge();
    builder.timeout(TIMEOUT).build().expect("a client")
}

#[tokio::test(flavor = "multi_thread")]
async fn v2_auth_closes_every_v3_method() {
    let cluster = EnrolledCluster::start(1, 0).await;
    enrolled_client(&cluster, Some(EnrollmentFile::Root)).ok("kv/put", key("a"));
    let url = |path: &str| cluster.machines[0].url.join(path).expect("a URL");
    let is_open = |path: &str| path.starts_with("/grpc.health.") || path.ends_with("/Authenticate");
    let methods: Vec<_> = v3_methods().filter(|(path, _)| !is_open(path)).collect();
    assert!(methods.len() >= 45, "{}", methods.len());
    for (file, code, text) in [(None, "3", ANONYMOUS), (Some(EnrollmentFile::Machine), "7", DENIED)] {
        let client = http2_client(&cluster, file);
        for (path, routes) in &methods {
            let needs_only_a_name =
                ["/MemberList", "/Status", "/Alarm"].iter().any(|name| path.ends_with(name));
            let is_allowed = file.is_some() && needs_only_a_name;
            // An empty message. A call that fails at once has its status in the headers.
            let call = client.post(url(path)).header("content-type", "application/grpc").body(vec![0; 5]);
            let response = call.send().await.expect("a response");
            let status = response.headers().get("grpc-status").and_then(|status| status.to_str().ok());
            assert_eq!(status, (!is_allowed).then_some(code), "{path}");
            for route in *routes {
                let response =
                    client.post(url(&format!("/v3/{route}"))).body("{}").send().await.expect("a response");
                assert_eq!(response.status().is_success(), is_allowed, "{route}");
                assert_eq!(response.text().await.expect("a body").contains(text), !is_allowed, "{route}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn v3_users_get_key_rights_but_no_v2_rights() {
    let cluster = EnrolledCluster::start(1, 0).await;
    let [anonymous, machine, root] = [None, Some(EnrollmentFile::Machine), Some(EnrollmentFile::Root)]
        .map(|file| enrolled_client(&cluster, file));
    root.add_users();
    let name = format!("machine:{}", cluster.machines[0].id);
    root.ok("auth/user/add", json!({"name": name, "options": {"no_password": true}}));
    root.ok("auth/user/grant", json!({"user": name, "role": "app"}));
    let for_ann = root.with(&["-H", "muster-on-behalf-of: ann"]);
    for client in [&machine, &anonymous.login("ann", "a"), &for_ann] {
        client.ok("kv/put", json!({"key": base64("a"), "value": base64("hunter2")}));
        assert_eq!(client.error("kv/put", key("b")), DENIED);
    }
    assert_eq!(machine.with(&["-H", "muster-on-behalf-of: root"]).error("kv/range", key("a")), DENIED);

    let v3_root = anonymous.login("root", "r");
    v3_root.ok("kv/put", key("b"));
    v3_root.ok("auth/disable", json!({}));
    assert_eq!(anonymous.error("kv/range", key("a")), ANONYMOUS);
    for route in ["maintenance/snapshot", "cluster/member/add", "cluster/member/remove"] {
        assert_eq!(v3_root.error(route, json!({})), DENIED, "{route}");
    }
    assert_eq!(anonymous.with(&["-u", "root:r"]).status("GET", "/muster/v1/backup"), "401");

    let v2: Client = cluster.client(0);
    v2.put_user("admin", "hunter2").await.expect("a user");
    assert_eq!(anonymous.login("admin", "hunter2").error("kv/range", key("a")), DENIED);
    v2.grant_roles("admin", &["root".into()]).await.expect("a role");
    anonymous.login("admin", "hunter2").ok("maintenance/snapshot", json!({}));

    let log = || cluster.machines[0].node.as_ref().expect("the node runs").log();
    wait_for("the audit line of the snapshot", TIMEOUT, || log().contains("admin: backup"));
    for line in ["ann: v3 put a: done", "ann: v3 put b: denied", "root: v3 user add ann: done"] {
        assert!(log().contains(line), "{line}");
    }
    assert!(!log().contains("hunter2"));

    let mut watch = machine.start("watch", json!({"create_request": key("a")}));
    let mut responses = messages(&mut watch);
    assert_eq!(responses.next().expect("a response")["result"]["created"], true);
    let revoked = PutOptions { value: Some("{}".into()), ..PutOptions::default() };
    // The revocation also closes this client's connection.
    let _ = v2.put(&revocation_key(&admission(0)), &revoked).await;
    let status = watch.wait().expect("curl ends");
    assert_ne!(status.code(), Some(28), "the watch outlived its certificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_gets_nothing() {
    let cluster = EnrolledCluster::start(1, 400).await;
    let (root, directory) =
        (enrolled_client(&cluster, Some(EnrollmentFile::Root)), &cluster.machines[0].directory);
    root.ok("kv/put", key("a"));
    let request =
        directory.load_or_create_key(EnrollmentFile::Root.key_file()).expect("a key").signing_request(&[]);
    let request = SigningRequest::from_pem(&request.expect("a request")).expect("a request");
    let issued_at = wall_time() - CERTIFICATE_LIFETIME - Duration::from_secs(24 * 3600);
    let expired = cluster.authority.sign(&request, &CertificateSubject::Root, &admission(0), issued_at);
    directory.write(EnrollmentFile::Root, &expired.expect("a certificate")).expect("a file");
    assert_eq!(root.error("kv/range", key("a")), DENIED);
}
