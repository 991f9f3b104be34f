//! Bootstrap without a static member list: by discovery URL, SRV records or `--join`.

use crate::common;

use std::path::Path;
use std::process::Command;

use common::daemon::Daemon;
use common::dns::NameServer;
use common::etcd::Etcd;
use common::http::{self, RawResponse};
use common::ports::free_ports;
use common::store::Cluster;
use common::{TIMEOUT, wait_for};
use tempfile::TempDir;

/// The name, directory and URLs of a node to start.
struct NodeSetup {
    name: String,
    folder: TempDir,
    client: String,
    peer: String,
}

impl NodeSetup {
    fn new(name: &str) -> Self {
        let ports = free_ports(2);
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let directory = TempDir::new().expect("create a temporary directory");
        Self { name: name.into(), folder: directory, client: url(ports[0]), peer: url(ports[1]) }
    }

    fn several(count: usize) -> Vec<Self> {
        (0..count).map(|number| Self::new(&format!("n{number}"))).collect()
    }

    fn log_path(&self) -> std::path::PathBuf {
        self.folder.path().join("said")
    }

    /// The flags that etcd and Muster have in common.
    fn add_common_flags(&self, command: &mut Command) {
        command
            .current_dir(self.folder.path())
            .args(["--name", &self.name, "--data-dir"])
            .arg(self.folder.path().join("data"))
            .args(["--listen-client-urls", &self.client, "--advertise-client-urls", &self.client])
            .args(["--listen-peer-urls", &self.peer, "--initial-advertise-peer-urls", &self.peer]);
    }

    fn start_muster(&self, extra_args: &[&str]) -> Daemon {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.arg("store");
        self.add_common_flags(&mut command);
        Daemon::start(command.args(extra_args), &self.log_path())
    }

    fn start_etcd(&self, extra_args: &[&str]) -> Daemon {
        let mut command = Command::new("etcd");
        self.add_common_flags(&mut command);
        command.env("ETCD_UNSUPPORTED_ARCH", std::env::consts::ARCH.replace("aarch64", "arm64"));
        Daemon::start(command.arg("--enable-v2").args(extra_args), &self.log_path())
    }

    fn get(&self, target: &str) -> RawResponse {
        http::request(&self.client, "GET", target, None)
            .unwrap_or_else(|e| panic!("{} {target}: {e}", self.name))
    }

    fn put(&self, target: &str, form: &str) -> RawResponse {
        http::request(&self.client, "PUT", target, Some(form)).expect("receive a response")
    }
}

/// Creates a discovery registry for `size` members and returns its URL.
fn new_registry(service: &Cluster, size: &str) -> String {
    let answer = service.nodes[0].request("GET", &format!("/new?size={size}"), None);
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.text()
}

/// Waits until all nodes are healthy and asserts that they form one cluster that accepts writes.
fn assert_one_cluster(setups: &[NodeSetup], daemons: &mut [Daemon]) {
    for (setup, daemon) in setups.iter().zip(daemons.iter_mut()) {
        daemon.wait_for_http_ok(&setup.client, "/health");
    }
    wait_for("all members to be known with their names", TIMEOUT, || {
        let names = member_names(&setups[0]);
        names.len() == setups.len() && names.iter().all(|name| !name.is_empty())
    });
    let put = setups[0].put("/v2/keys/shared", "value=x");
    assert_eq!(put.status, 201, "{}", put.text());
    for setup in setups {
        let got = setup.get("/v2/keys/shared?quorum=true");
        assert_eq!(got.json()["node"]["value"], "x", "{}", setup.name);
        assert_eq!(got.header("x-etcd-cluster-id"), put.header("x-etcd-cluster-id"));
    }
}

fn member_names(setup: &NodeSetup) -> Vec<String> {
    let members = setup.get("/v2/members").json();
    let members = members["members"].as_array().expect("members").clone();
    members.iter().map(|member| member["name"].as_str().unwrap_or_default().to_string()).collect()
}

#[test]
fn discovery_forms_cluster_and_surplus_node_becomes_replica() {
    let service = Cluster::start(1, &[]);
    let url = new_registry(&service, "3");
    let setups = NodeSetup::several(3);
    let mut nodes: Vec<Daemon> =
        setups.iter().map(|setup| setup.start_muster(&["--discovery", &url])).collect();
    assert_one_cluster(&setups, &mut nodes);
    let registered = http::request(&service.nodes[0].url(), "GET", &url[url.find("/v2").unwrap()..], None);
    let registered = registered.expect("receive a response").json();
    assert_eq!(registered["node"]["nodes"].as_array().map(Vec::len), Some(3), "{registered}");

    let surplus = NodeSetup::new("n3");
    let mut fourth = surplus.start_muster(&["--discovery", &url]);
    fourth.wait_for_http_ok(&surplus.client, "/v2/keys/shared");
    assert_eq!(surplus.get("/v2/keys/shared").json()["node"]["value"], "x");
    wait_for("the replica to be a member", TIMEOUT, || member_names(&setups[0]).contains(&"n3".to_string()));
    let members = setups[0].get("/v2/members").json();
    let learners: Vec<_> =
        members["members"].as_array().unwrap().iter().filter(|m| m["isLearner"] == true).collect();
    assert_eq!(learners.len(), 1, "{members}");
    assert_eq!(learners[0]["name"], "n3");

    // A node that has data no longer needs the discovery service.
    drop(service);
    assert!(nodes[1].terminate().success());
    assert!(fourth.terminate().success());
    nodes[1] = setups[1].start_muster(&["--discovery", &url]);
    nodes[1].wait_for_http_ok(&setups[1].client, "/health");
    nodes[1].wait_for_log("skipping discovery");
    let mut fourth = surplus.start_muster(&["--discovery", &url]);
    fourth.wait_for_http_ok(&surplus.client, "/v2/keys/shared");
}

#[test]
fn muster_nodes_can_use_etcd_as_discovery_service() {
    let Some(service) = Etcd::start() else { return };
    let registry = "/v2/keys/any/where/token";
    http::request(&service.url(), "PUT", &format!("{registry}/_config/size"), Some("value=3"))
        .expect("receive a response");
    let url = format!("{}{registry}", service.url());
    let setups = NodeSetup::several(3);
    let mut nodes: Vec<Daemon> =
        setups.iter().map(|setup| setup.start_muster(&["--discovery", &url])).collect();
    assert_one_cluster(&setups, &mut nodes);
}

#[test]
fn etcd_nodes_can_use_muster_as_discovery_service() {
    if !Etcd::is_installed() {
        return;
    }
    let service = Cluster::start(1, &[]);
    let url = new_registry(&service, "3");
    let setups = NodeSetup::several(3);
    let mut nodes: Vec<Daemon> =
        setups.iter().map(|setup| setup.start_etcd(&["--discovery", &url])).collect();
    assert_one_cluster(&setups, &mut nodes);

    // A surplus etcd falls back to proxy mode, which also reads the registry.
    let surplus = NodeSetup::new("n3");
    let mut fourth = surplus.start_etcd(&["--discovery", &url]);
    fourth.wait_for_http_ok(&surplus.client, "/v2/keys/shared");
}

#[test]
fn discovery_resumes_after_restart() {
    let service = Cluster::start(1, &[]);
    let url = new_registry(&service, "2");
    let setups = NodeSetup::several(2);
    let mut first = setups[0].start_muster(&["--discovery", &url]);
    first.wait_for_log("waiting for other members");
    assert!(first.terminate().success());
    let first = setups[0].start_muster(&["--discovery", &url]);
    let mut nodes = [first, setups[1].start_muster(&["--discovery", &url])];
    assert_one_cluster(&setups, &mut nodes);
}

#[test]
fn unreachable_registry_is_retried() {
    let [client, peer] = free_ports(2)[..] else { unreachable!() };
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let setup = NodeSetup::new("n0");
    let registry = format!("{}/v2/keys/t", url(client));
    let mut service = NodeSetup::new("service");
    (service.client, service.peer) = (url(client), url(peer));
    let mut served = service.start_muster(&[]);
    served.wait_for_http_ok(&service.client, "/health");
    assert_eq!(service.put("/v2/keys/t/_config/size", "value=1").status, 201);
    assert!(served.terminate().success());
    let mut node = setup.start_muster(&["--discovery", &registry]);
    node.wait_for_log("delay_secs=2");
    let _served = service.start_muster(&[]);
    node.wait_for_http_ok(&setup.client, "/health");
}

/// Starts a node that must exit with `code` and returns its log.
fn start_failing(setup: &NodeSetup, extra_args: &[&str], code: i32) -> String {
    let mut node = setup.start_muster(extra_args);
    let status = node.wait_for_exit();
    assert_eq!(status.code(), Some(code), "{}", node.log());
    node.log()
}

#[test]
fn discovery_errors_use_etcds_messages() {
    let service = Cluster::start(1, &[]);
    let base = format!("{}/v2/keys", service.nodes[0].url());
    let setup = NodeSetup::new("n0");
    let log = start_failing(&setup, &["--discovery", &format!("{base}/nothing")], 1);
    assert!(log.contains("discovery: ") && log.contains("100: Key not found (/nothing)"), "{log}");
    service.nodes[0].request("PUT", "/v2/keys/bad/_config/size", Some("value=many"));
    let log = start_failing(&setup, &["--discovery", &format!("{base}/bad")], 1);
    assert!(log.contains("discovery: size key is bad"), "{log}");

    let url = new_registry(&service, "1");
    let mut only = setup.start_muster(&["--discovery", &url]);
    only.wait_for_http_ok(&setup.client, "/health");
    let late = NodeSetup::new("late");
    let log = start_failing(&late, &["--discovery", &url, "--discovery-fallback", "exit"], 1);
    assert!(log.contains("discovery: cluster is full"), "{log}");

    // Restart with the same URLs but without the data.
    assert!(only.terminate().success());
    std::fs::remove_dir_all(setup.folder.path().join("data")).expect("the data can be removed");
    let log = start_failing(&setup, &["--discovery", &url], 4);
    assert!(log.contains("discovery: found duplicate id") && log.contains("previously registered"), "{log}");
    assert!(log.contains("muster member remove"), "{log}");

    let url = new_registry(&service, "2");
    let (one, other) = (NodeSetup::new("same"), NodeSetup::new("same"));
    let _waiting = one.start_muster(&["--discovery", &url]);
    let log = start_failing(&other, &["--discovery", &url], 1);
    assert!(log.contains("discovery: found duplicate name"), "{log}");

    let path = url[url.find("/v2").unwrap()..].to_string();
    let url = new_registry(&service, "2");
    let broken = url[url.find("/v2").unwrap()..].to_string();
    assert_ne!(path, broken);
    service.nodes[0].request("PUT", &format!("{broken}/1f"), Some("value=x=ftp://h:1"));
    let log = start_failing(&NodeSetup::new("n1"), &["--discovery", &url], 1);
    assert!(log.contains("discovery: invalid URL"), "{log}");

    let twice = ["--discovery", &url, "--initial-cluster", "n2=http://127.0.0.1:1"];
    let log = start_failing(&NodeSetup::new("n2"), &twice, 64);
    assert!(log.contains("store.discovery") && log.contains("store.initial_cluster"), "{log}");
}

#[test]
fn new_registry_requires_a_valid_size() {
    let service = Cluster::start(1, &[]);
    let node = &service.nodes[0];
    for (target, size) in [("/new", "3"), ("/new?size=5", "5"), ("/new?size=1", "1")] {
        let answer = node.request("GET", target, None);
        assert_eq!((answer.status, answer.header("content-type")), (200, Some("text/plain; charset=utf-8")));
        let url = answer.text();
        let token = url
            .strip_prefix(&format!("{}/v2/keys/_etcd/registry/", node.url()))
            .expect("a URL of this store");
        assert!(token.len() == 32 && token.bytes().all(|b| b.is_ascii_hexdigit()), "{url}");
        let kept = node.request("GET", &format!("/v2/keys/_etcd/registry/{token}/_config/size"), None);
        assert_eq!(kept.json()["node"]["value"], size);
    }
    for bad in ["/new?size=0", "/new?size=x", "/new?size=100000", "/new?size="] {
        let answer = node.request("GET", bad, None);
        assert!(answer.status == 400 && answer.text().contains("size must be"), "{bad}: {}", answer.text());
    }
    assert_eq!(node.request("DELETE", "/new", None).status, 405);
}

#[test]
fn etcd_0_4_machine_list_is_served_read_only() {
    let service = Cluster::start(1, &[]);
    let node = &service.nodes[0];
    // A member has no name until it has published it.
    wait_for("the member's name", TIMEOUT, || {
        node.request("GET", "/v2/keys/_etcd/machines", None).text().contains("/_etcd/machines/n0")
    });
    let listing = node.request("GET", "/v2/keys/_etcd/machines", None);
    assert!(listing.status == 200 && listing.header("x-etcd-index").is_some());
    let machine = listing.json()["node"]["nodes"][0].clone();
    assert_eq!(machine["key"], "/_etcd/machines/n0");
    let value = machine["value"].as_str().expect("a value").to_string();
    let escaped = node.url().replace(':', "%3A").replace('/', "%2F");
    assert!(value.starts_with(&format!("etcd={escaped}&raft=http%3A%2F%2F")), "{value}");
    let one = node.request("GET", "/v2/keys/_etcd/machines/n0/?quorum=true&sorted=true", None);
    assert_eq!(one.json()["node"]["value"], value);
    assert_eq!(node.request("HEAD", "/v2/keys/_etcd/machines?recursive=true", None).status, 200);
    let missing = node.request("GET", "/v2/keys/_etcd/machines/n9", None);
    assert_eq!((missing.status, &missing.json()["errorCode"]), (404, &100.into()));
    for (method, target) in [
        ("PUT", "/v2/keys/_etcd/machines/n0"),
        ("POST", "/v2/keys/_etcd/machines"),
        ("DELETE", "/v2/keys/_etcd/machines?recursive=true"),
    ] {
        let refused = node.request(method, target, Some("value=x"));
        assert_eq!((refused.status, &refused.json()["errorCode"]), (400, &107.into()), "{method} {target}");
    }
    let watch = node.request("GET", "/v2/keys/_etcd/machines?wait=true", None);
    assert_eq!((watch.status, &watch.json()["errorCode"]), (400, &209.into()));
    assert_eq!(node.request("PUT", "/v2/keys/_etcd/other", Some("value=x")).status, 201);
}

#[test]
fn three_nodes_find_each_other_by_srv_records() {
    let setups: Vec<NodeSetup> = NodeSetup::several(3);
    let port = |setup: &NodeSetup| {
        setup.peer.rsplit(':').next().and_then(|p| p.parse::<u16>().ok()).expect("a port")
    };
    let targets: Vec<(&str, u16)> = setups.iter().map(|setup| ("localhost", port(setup))).collect();
    let names = NameServer::start("_etcd-server._tcp.example.test", &targets);
    let extra_args = ["--discovery-srv", "example.test", "--discovery-srv-resolver", names.address()];
    let mut nodes: Vec<Daemon> = setups.iter().map(|setup| setup.start_muster(&extra_args)).collect();
    assert_one_cluster(&setups, &mut nodes);
    let members = setups[0].get("/v2/members").text();
    assert_eq!(members.matches("http://localhost:").count(), 3, "{members}");

    let stranger = NodeSetup::new("stranger");
    let log = start_failing(&stranger, &extra_args, 1);
    assert!(log.contains("none of the SRV records of example.test"), "{log}");
    let elsewhere = ["--discovery-srv", "other.test", "--discovery-srv-resolver", names.address()];
    let log = start_failing(&stranger, &elsewhere, 1);
    assert!(log.contains("_etcd-server._tcp.other.test"), "{log}");
    let tls = NameServer::start("_etcd-server-ssl._tcp.example.test", &targets);
    let log = start_failing(
        &stranger,
        &["--discovery-srv", "example.test", "--discovery-srv-resolver", tls.address()],
        1,
    );
    assert!(log.contains("none of the SRV records") && log.contains("https://localhost:"), "{log}");
}

#[test]
fn nodes_form_a_cluster_by_joining_the_first() {
    let setups = NodeSetup::several(3);
    let mut nodes = vec![setups[0].start_muster(&[])];
    nodes.extend(setups[1..].iter().map(|setup| setup.start_muster(&["--join", &setups[0].client])));
    assert_one_cluster(&setups, &mut nodes);
}

#[test]
fn node_starts_from_cloud_init_etcd_variables() {
    let service = Cluster::start(1, &[]);
    let url = new_registry(&service, "1");
    let setup = NodeSetup::new("unused");
    let address = |url: &str| url.trim_start_matches("http://").to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command
        .arg("store")
        .current_dir(setup.folder.path())
        .env("ETCD_ADDR", address(&setup.client))
        .env("ETCD_PEER_ADDR", address(&setup.peer))
        .env("ETCD_DISCOVERY", &url);
    let mut node = Daemon::start(&mut command, &setup.log_path());
    node.wait_for_log("ready to serve client requests");
    let member = setup.get("/v2/members").json()["members"][0].clone();
    assert_ne!(member["name"], "default");
    assert_eq!(
        (&member["clientURLs"][0], &member["peerURLs"][0]),
        (&setup.client.clone().into(), &setup.peer.clone().into())
    );
    let name = member["name"].as_str().expect("a name");
    assert!(setup.folder.path().join(format!("{name}.muster")).is_dir());
}

mod privileged {
    use super::*;

    #[test]
    fn legacy_ports_are_served() {
        // The legacy ports are fixed, so the test runs in its own network namespace.
        let directory = TempDir::new().expect("create a temporary directory");
        let script = r#"
        ip link set lo up
        "$1" store --legacy-ports --data-dir "$2/data" &
        until curl -sf http://127.0.0.1:4001/health && curl -sf http://127.0.0.1:2379/health; do
            kill -0 $! || exit 1
            sleep 0.1
        done
        bash -c 'exec 3<>/dev/tcp/127.0.0.1/7001' && bash -c 'exec 3<>/dev/tcp/127.0.0.1/2380' || exit 2
        kill $! && wait $!
    "#;
        let output = Command::new("unshare")
            .args(["--net", "--pid", "--fork", "--kill-child", "sh", "-c", script, "sh"])
            .args([Path::new(env!("CARGO_BIN_EXE_muster")), directory.path()])
            .output()
            .expect("unshare can be run");
        assert!(output.status.success(), "{:?} {}", output.status, String::from_utf8_lossy(&output.stderr));
    }
}
