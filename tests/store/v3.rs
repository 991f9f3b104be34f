//! Clients of etcd's v3 API learn that it is not served.

use std::process::Command;
use std::time::Duration;

use crate::common::certs::Authority;
use crate::common::ports::free_ports;
use crate::common::store::Cluster;
use crate::common::{skip, wait_for};

#[test]
fn v3_clients_get_an_explanation_and_are_logged() {
    let mut cluster = Cluster::prepare(1, &[]);
    let authority = Authority::new(cluster.directory(), "ca");
    let pair = authority.issue("store", &["127.0.0.1"]);
    let [cert, key, ca] = [pair.cert, pair.key, authority.file].map(|path| path.display().to_string());
    let node = &mut cluster.nodes[0];
    let (plain, secure) = (node.url(), format!("https://127.0.0.1:{}", free_ports(1)[0]));
    node.remove_arguments(&["--listen-client-urls", "--advertise-client-urls", &plain]);
    node.add_arguments(&["--advertise-client-urls", &plain]);
    node.add_arguments(&[
        "--listen-client-urls",
        &format!("{plain},{secure}"),
        "--cert-file",
        &cert,
        "--key-file",
        &key,
    ]);
    node.start();
    let wait_for_log = |protocol: &str| {
        let matches = |line: &str| line.contains("v3 API is not served") && line.contains(protocol);
        wait_for(protocol, Duration::from_secs(60), || node.log().lines().any(matches));
    };

    for path in ["/v3/kv/range", "/v3beta/watch", "/v3alpha/lease/grant"] {
        let reply = node.request("POST", path, Some("{}"));
        assert_eq!(reply.status, 404);
        assert!(
            reply.text().starts_with("404 page not found\nMuster does not serve the etcd v3 API"),
            "{path}"
        );
    }
    assert_eq!(node.request("GET", "/v3x", None).text(), "404 page not found\n");
    wait_for_log("JSON gateway");

    for flags in [&["--endpoints", &plain][..], &["--endpoints", &secure, "--cacert", &ca]] {
        let mut etcdctl = Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args(flags).args([
            "--dial-timeout=60s",
            "--command-timeout=60s",
            "get",
            "a",
        ]);
        let Ok(output) = etcdctl.output() else { return skip("etcdctl is not installed") };
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            error.contains("Unimplemented desc = Muster does not serve the etcd v3 API"),
            "{flags:?}: {error}"
        );
    }
    wait_for_log("gRPC");
}
