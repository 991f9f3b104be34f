//! Real clients, with and without TLS: Debian's etcdctl and the Python libraries `etcd3` and `etcd3gw`.

use std::process::Command;

use super::metric;
use crate::common::certs::Authority;
use crate::common::skip;
use crate::common::store::Cluster;

/// Debian's interpreter, which sees Debian's Python packages.
const PYTHON: &str = "/usr/bin/python3";

/// Starts a node that serves `http` and `https` on one port. Returns the second URL and the file of its CA.
fn start_with_tls() -> (Cluster, String, String) {
    let mut cluster = Cluster::prepare(1, &[]);
    let authority = Authority::new(cluster.directory(), "ca");
    let pair = authority.issue("store", &["127.0.0.1"]);
    let [cert, key, ca] = [pair.cert, pair.key, authority.file].map(|path| path.display().to_string());
    let node = &mut cluster.nodes[0];
    let (plain, secure) = (node.url(), node.url().replace("http", "https"));
    node.remove_arguments(&["--listen-client-urls", "--advertise-client-urls", &plain]);
    node.add_arguments(&[
        "--advertise-client-urls",
        &plain,
        "--listen-client-urls",
        &format!("{plain},{secure}"),
    ]);
    node.add_arguments(&["--cert-file", &cert, "--key-file", &key]);
    node.start();
    (cluster, secure, ca)
}

fn stdout_of(command: &mut Command) -> String {
    let output = command.output().expect("start the client");
    assert!(
        output.status.success(),
        "{:?}: {}",
        command.get_program(),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn etcdctl_reads_and_writes() {
    if Command::new("etcdctl").arg("version").output().is_err() {
        return skip("etcdctl is not installed");
    }
    let (cluster, secure, ca) = start_with_tls();
    for flags in [&["--endpoints", &cluster.nodes[0].url()][..], &["--endpoints", &secure, "--cacert", &ca]] {
        let etcdctl = |arguments: &str| {
            let mut command = Command::new("etcdctl");
            command.env("ETCDCTL_API", "3").args(flags).args(["--dial-timeout=60s", "--command-timeout=60s"]);
            stdout_of(command.args(arguments.split(' ')))
        };
        let lease = etcdctl("lease grant 600").split(' ').nth(1).expect("a lease id").to_string();
        assert_eq!(etcdctl(&format!("put a 1 --lease {lease}")), "OK\n");
        assert_eq!(etcdctl("get a"), "a\n1\n");
        assert!(etcdctl(&format!("lease timetolive --keys {lease}")).ends_with("attached keys([a])\n"));
        assert_eq!(etcdctl(&format!("lease revoke {lease}")), format!("lease {lease} revoked\n"));
        assert_eq!(etcdctl("get a"), "");
    }
    let labels = r#"grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    assert_eq!(metric(&cluster.nodes[0], &format!("grpc_server_handled_total{{{labels}}}")), 2);
    // A client that offers both protocols stays on HTTP/1.1, which the v2 API needs.
    let curl = ["-s", "--http2", "--cacert", &ca, "-o", "/dev/null", "-w", "%{http_version} %{http_code}"];
    assert_eq!(stdout_of(Command::new("curl").args(curl).arg(format!("{secure}/v2/keys"))), "1.1 200");
}

#[test]
fn python_libraries_work() {
    if !Command::new(PYTHON)
        .args(["-c", "import etcd3, etcd3gw"])
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return skip("python3-etcd3 or python3-etcd3gw is not installed");
    }
    let (cluster, secure, ca) = start_with_tls();
    for arguments in [&[cluster.nodes[0].url()][..], &[secure, ca]] {
        assert_eq!(
            stdout_of(Command::new(PYTHON).args(["-c", include_str!("clients.py")]).args(arguments)),
            "ok\n"
        );
    }
}
