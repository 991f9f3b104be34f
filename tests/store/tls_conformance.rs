//! Runs Muster and etcd with the same TLS flags and certificates. Both must accept and reject the same clients, except
//! for the cases in [`STRICTER`].

use crate::common;

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use common::certs::{Authority, CertFiles, CertOverrides};
use common::daemon::Daemon;
use common::etcd::Etcd;
use common::ports::free_ports;

/// Cases that etcd accepts and Muster rejects: flag set, client and reason.
const STRICTER: [(&str, &str, &str); 2] = [
    ("certificate", "a cipher with CBC", "rustls has none: CBC in TLS 1.2 was broken again and again"),
    (
        "revocation list of another authority",
        "good",
        "a list that does not answer for an issuer leaves open whether it revoked",
    ),
];

/// CAs and certificates shared by both servers.
struct TlsFixture {
    folder: tempfile::TempDir,
    ours: Authority,
    server: CertFiles,
    callers: Vec<(&'static str, Vec<String>)>,
    revoked: PathBuf,
    foreign_crl: PathBuf,
}

impl TlsFixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let (ours, theirs) =
            (Authority::new(directory.path(), "ours"), Authority::new(directory.path(), "theirs"));
        let cert_args = |pair: &CertFiles| {
            let path = |path: &Path| path.display().to_string();
            vec!["--cert".into(), path(&pair.cert), "--key".into(), path(&pair.key)]
        };
        let odd = |name: &str, odd: CertOverrides| cert_args(&ours.issue_with(name, &["a.example"], odd));
        let words = |words: &[&str]| words.iter().map(|word| word.to_string()).collect::<Vec<_>>();
        let good = odd("alice", CertOverrides { serial: Some(7), ..CertOverrides::default() });
        let with = |more: &[&str]| [good.clone(), words(more)].concat();
        let server_only = CertOverrides {
            usage: Some(rcgen::ExtendedKeyUsagePurpose::ServerAuth),
            ..CertOverrides::default()
        };
        let callers = vec![
            ("nobody", vec![]),
            ("good", good.clone()),
            ("for another host", cert_args(&ours.issue("bob", &["b.example"]))),
            ("for no host", cert_args(&ours.issue("carol", &[]))),
            ("revoked", odd("mallory", CertOverrides { serial: Some(8), ..CertOverrides::default() })),
            ("expired", odd("old", CertOverrides { not_after: Some(-60), ..CertOverrides::default() })),
            (
                "not yet valid",
                odd("new", CertOverrides { not_before: Some(3600), ..CertOverrides::default() }),
            ),
            ("for servers alone", odd("server", server_only)),
            (
                "two common names",
                odd("bob", CertOverrides { second_name: Some("alice"), ..CertOverrides::default() }),
            ),
            ("of another authority", cert_args(&theirs.issue("eve", &["a.example"]))),
            ("TLS 1.3", with(&["--tlsv1.3"])),
            ("TLS 1.2", with(&["--tls-max", "1.2"])),
            (
                "TLS 1.2 with AES-256",
                with(&["--tls-max", "1.2", "--ciphers", "ECDHE-ECDSA-AES256-GCM-SHA384"]),
            ),
            ("a cipher with CBC", with(&["--tls-max", "1.2", "--ciphers", "ECDHE-ECDSA-AES128-SHA"])),
        ];
        let server = ours.issue("store", &["127.0.0.1", "localhost"]);
        let (revoked, foreign_crl) = (ours.revoke(&[8]), theirs.revoke(&[8]));
        Self { folder: directory, ours, server, callers, revoked, foreign_crl }
    }

    /// Starts `program` with `flags` and returns each client's HTTP status or `refused`.
    fn outcomes(&self, program: &Path, flags: &[String]) -> Vec<(&'static str, String)> {
        let ports = free_ports(2);
        let data = tempfile::tempdir_in(self.folder.path()).expect("access the directory");
        let [client, peer] =
            [format!("https://127.0.0.1:{}", ports[0]), format!("http://127.0.0.1:{}", ports[1])];
        let mut command = Command::new(program);
        command.args(["--name", "a", "--data-dir"]).arg(data.path().join("data"));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("a={peer}"), "--enable-v2"]).args(flags);
        let mut server = Daemon::start(&mut command, &data.path().join("log"));
        server.wait_for_log("ready to serve client requests");
        let probe = |caller: &Vec<String>| {
            let output = Command::new("curl")
                .args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "20"])
                .args(["--retry", "5", "--retry-connrefused", "--retry-delay", "1"])
                .arg("--cacert")
                .arg(&self.ours.file)
                // Skip verification of the self-signed certificate that `--auto-tls` creates.
                .args(flags.iter().any(|flag| flag == "--auto-tls").then_some("--insecure"))
                .args(caller)
                .arg(format!("{client}/version"))
                .output()
                .expect("curl runs");
            if output.status.success() {
                String::from_utf8_lossy(&output.stdout).into()
            } else {
                "refused".into()
            }
        };
        self.callers.iter().map(|(name, caller)| (*name, probe(caller))).collect()
    }
}

#[test]
fn tls_clients_are_accepted_and_rejected_as_in_etcd() {
    if !Etcd::is_installed() {
        return;
    }
    let fixture = TlsFixture::new();
    let link = fixture.folder.path().join("etcd");
    symlink(env!("CARGO_BIN_EXE_muster"), &link).expect("a link");
    let file = |path: &Path| path.display().to_string();
    let pair = [
        "--cert-file".to_string(),
        file(&fixture.server.cert),
        "--key-file".into(),
        file(&fixture.server.key),
    ];
    let trusted = ["--trusted-ca-file".to_string(), file(&fixture.ours.file)];
    let with = |more: &[&str]| -> Vec<String> {
        pair.iter().chain(&trusted).cloned().chain(more.iter().map(|word| word.to_string())).collect()
    };
    let (revoked, foreign_crl) = (file(&fixture.revoked), file(&fixture.foreign_crl));
    let suites = ["--cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"];
    let cases: Vec<(&str, Vec<String>)> = vec![
        ("certificate", pair.to_vec()),
        ("authority", with(&[])),
        ("client-cert-auth", with(&["--client-cert-auth"])),
        ("revocation list", with(&["--client-cert-auth", "--client-crl-file", &revoked])),
        (
            "revocation list of another authority",
            with(&["--client-cert-auth", "--client-crl-file", &foreign_crl]),
        ),
        ("allowed hostname", with(&["--client-cert-auth", "--client-cert-allowed-hostname", "a.example"])),
        ("one cipher suite", [pair.to_vec(), suites.map(str::to_string).to_vec()].concat()),
        ("auto-tls", vec!["--auto-tls".into()]),
    ];
    let mut different = Vec::new();
    for (name, flags) in &cases {
        let theirs = fixture.outcomes(Path::new("/usr/bin/etcd"), flags);
        let ours = fixture.outcomes(&link, flags);
        for ((caller, theirs), (_, ours)) in theirs.iter().zip(&ours) {
            let stricter = ours == "refused"
                && (STRICTER.iter().any(|(flags, client, _)| flags == name && client == caller)
                    || *caller == STRICTER[0].1
                    || name == &STRICTER[1].0);
            if theirs != ours && !stricter {
                different.push(format!("{name}, {caller}: etcd {theirs}, Muster {ours}"));
            }
        }
    }
    assert!(different.is_empty(), "{different:#?}");
}

#[test]
fn invalid_tls_flags_fail_startup_as_in_etcd() {
    if !Etcd::is_installed() {
        return;
    }
    let fixture = TlsFixture::new();
    let link = fixture.folder.path().join("etcd");
    symlink(env!("CARGO_BIN_EXE_muster"), &link).expect("a link");
    let (cert, key) = (fixture.server.cert.display().to_string(), fixture.server.key.display().to_string());
    let other = fixture.ours.issue("other", &["127.0.0.1"]).key.display().to_string();
    let ports = free_ports(2);
    let [client, peer] =
        [format!("https://127.0.0.1:{}", ports[0]), format!("http://127.0.0.1:{}", ports[1])];
    for flags in [
        &[][..],
        &["--cert-file", &cert],
        &["--cert-file", &cert, "--key-file", "/nowhere"],
        &["--cert-file", &cert, "--key-file", &other],
        &["--cert-file", &cert, "--key-file", &key, "--trusted-ca-file", "/nowhere"],
        &["--cert-file", &cert, "--key-file", &key, "--cipher-suites", "TLS_NONE"],
    ] {
        for program in [Path::new("/usr/bin/etcd"), &link] {
            let data = tempfile::tempdir_in(fixture.folder.path()).expect("access the directory");
            let mut command = Command::new(program);
            command.args(["--name", "a", "--enable-v2", "--data-dir"]).arg(data.path().join("data"));
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--initial-cluster", &format!("a={peer}")]).args(flags);
            let mut server = Daemon::start(&mut command, &data.path().join("log"));
            let status = server.wait_for_exit();
            assert!(!status.success(), "{} {flags:?}: {status}", program.display());
        }
    }
}
