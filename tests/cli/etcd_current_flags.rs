//! The link named `etcd` starts with the command lines and files of etcd 3.5 and 3.6.

use std::process::Command;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use tempfile::TempDir;

use crate::common::certs::{Authority, CertOverrides};
use crate::common::daemon::Daemon;
use crate::common::http;
use crate::common::lab::binary;
use crate::common::ports::free_ports;

/// Starts Muster as `etcd` in a new directory `name` below `parent`.
fn start(parent: &TempDir, name: &str, flags: &str) -> Daemon {
    let directory = parent.path().join(name);
    std::fs::create_dir(&directory).expect("a directory");
    std::os::unix::fs::symlink(binary(), directory.join("etcd")).expect("a link");
    let mut command = Command::new(directory.join("etcd"));
    Daemon::start(command.current_dir(&directory).args(flags.split_whitespace()), &directory.join("log"))
}

#[test]
fn members_start_with_the_flags_of_a_hardened_kubeadm_pod() {
    let (directory, ports) = (TempDir::new().expect("a directory"), free_ports(6));
    let authority = Authority::new(directory.path(), "ca");
    let [[cert, key], [client_cert, client_key]] =
        [("server", ServerAuth), ("client", ClientAuth)].map(|(name, usage)| {
            let overrides = CertOverrides { usage: Some(usage), ..CertOverrides::default() };
            let files = authority.issue_with(name, &["127.0.0.1"], overrides);
            [files.cert, files.key].map(|path| path.display().to_string())
        });
    let ca = authority.file.display().to_string();
    let url = |index: usize| format!("https://127.0.0.1:{}", ports[index]);
    let mut members = [0, 1].map(|n| {
        let (client, peer, metrics) = (url(n), url(2 + n), url(4 + n).replace("https", "http"));
        let flags = format!(
            "--name=m{n} --initial-cluster=m0={},m1={} --listen-metrics-urls={metrics}
             --listen-client-urls={client} --advertise-client-urls={client}
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}
             --cert-file={cert} --key-file={key} --trusted-ca-file={ca} --client-cert-auth=true
             --peer-cert-file={cert} --peer-key-file={key} --peer-trusted-ca-file={ca}
             --peer-client-cert-file={client_cert} --peer-client-key-file={client_key}
             --peer-client-cert-auth=true --peer-cert-allowed-cn=server,client --tls-max-version=TLS1.2
             --cipher-suites=TLS_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
             --feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s
             --max-request-bytes=33554432 --max-concurrent-streams=100000",
            url(2),
            url(3)
        );
        (start(&directory, &format!("m{n}"), &flags), metrics)
    });
    for (member, metrics) in &mut members {
        member.wait_for_http_ok(metrics, "/readyz");
        for warning in
            ["--feature-gates is ignored", "TLS_RSA_WITH", "max_request_bytes", "max_concurrent_streams"]
        {
            assert_eq!(member.log().matches(warning).count(), 1, "{warning}: {}", member.log());
        }
    }
    let connects = ["--tlsv1.2", "--tlsv1.3"].map(|version| {
        let arguments = [version, "--cacert", &ca, "--cert", &client_cert, "--key", &client_key, &url(0)];
        Command::new("curl").args(arguments).output().expect("curl runs").status.success()
    });
    assert_eq!(connects, [true, false]);
}

#[test]
fn config_file_replaces_the_other_flags() {
    let (directory, ports) = (TempDir::new().expect("a directory"), free_ports(2));
    let [client, peer] = [0, 1].map(|n| format!("http://127.0.0.1:{}", ports[n]));
    let file = format!(
        "name: 'from-file'\ndata-dir:\nlisten-client-urls: {client}\nlisten-peer-urls: {peer}\n\
         initial-advertise-peer-urls: {peer}\nenable-pprof: true\nenable-v2: false\nlog-outputs: [stderr]\n\
         client-transport-security:\n  cert-file:\n  auto-tls: false\n"
    );
    std::fs::write(directory.path().join("etcd.yml"), file).expect("a file");
    let mut member = start(&directory, "m", "--name from-flag --config-file ../etcd.yml");
    member.wait_for_log("published {Name:from-file ");
    member.wait_for_log("--name is ignored: the settings come from ../etcd.yml");
    member.wait_for_log("../etcd.yml:6: enable-pprof is ignored");
    assert_eq!(http::request(&client, "GET", "/v2/keys", None).expect("a response").status, 404);
}
