//! The flags for TLS beside a real etcd: the same certificates on both, and what is let in and refused must be the same, but
//! for what stands in [`STRICTER`].

use crate::common;

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use common::certs::{Authority, Odd, Pair};
use common::daemon::Daemon;
use common::etcd::Etcd;
use common::ports::free_ports;

/// What etcd lets in and Muster does not: flags, caller, and why.
const STRICTER: [(&str, &str, &str); 2] = [
    ("certificate", "a cipher with CBC", "rustls has none: CBC in TLS 1.2 was broken again and again"),
    (
        "revocation list of another authority",
        "good",
        "a list that does not answer for an issuer leaves open whether it revoked",
    ),
];

/// Authorities and certificates that both servers get.
struct Scene {
    folder: tempfile::TempDir,
    ours: Authority,
    server: Pair,
    callers: Vec<(&'static str, Vec<String>)>,
    revoked: PathBuf,
    strange_list: PathBuf,
}

impl Scene {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (ours, theirs) = (Authority::new(folder.path(), "ours"), Authority::new(folder.path(), "theirs"));
        let shows = |pair: &Pair| {
            let path = |path: &Path| path.display().to_string();
            vec!["--cert".into(), path(&pair.cert), "--key".into(), path(&pair.key)]
        };
        let odd = |name: &str, odd: Odd| shows(&ours.issue_odd(name, &["a.example"], odd));
        let words = |words: &[&str]| words.iter().map(|word| word.to_string()).collect::<Vec<_>>();
        let good = odd("alice", Odd { serial: Some(7), ..Odd::default() });
        let with = |more: &[&str]| [good.clone(), words(more)].concat();
        let server_only = Odd { usage: Some(rcgen::ExtendedKeyUsagePurpose::ServerAuth), ..Odd::default() };
        let callers = vec![
            ("nobody", vec![]),
            ("good", good.clone()),
            ("for another host", shows(&ours.issue("bob", &["b.example"]))),
            ("for no host", shows(&ours.issue("carol", &[]))),
            ("revoked", odd("mallory", Odd { serial: Some(8), ..Odd::default() })),
            ("expired", odd("old", Odd { ends: Some(-60), ..Odd::default() })),
            ("not yet valid", odd("new", Odd { begins: Some(3600), ..Odd::default() })),
            ("for servers alone", odd("server", server_only)),
            ("two common names", odd("bob", Odd { second_name: Some("alice"), ..Odd::default() })),
            ("of another authority", shows(&theirs.issue("eve", &["a.example"]))),
            ("TLS 1.3", with(&["--tlsv1.3"])),
            ("TLS 1.2", with(&["--tls-max", "1.2"])),
            (
                "TLS 1.2 with AES-256",
                with(&["--tls-max", "1.2", "--ciphers", "ECDHE-ECDSA-AES256-GCM-SHA384"]),
            ),
            ("a cipher with CBC", with(&["--tls-max", "1.2", "--ciphers", "ECDHE-ECDSA-AES128-SHA"])),
        ];
        let server = ours.issue("store", &["127.0.0.1", "localhost"]);
        let (revoked, strange_list) = (ours.revoke(&[8]), theirs.revoke(&[8]));
        Self { folder, ours, server, callers, revoked, strange_list }
    }

    /// Starts `program` with these flags and gives what becomes of each caller.
    fn outcomes(&self, program: &Path, flags: &[String]) -> Vec<(&'static str, String)> {
        let ports = free_ports(2);
        let data = tempfile::tempdir_in(self.folder.path()).expect("a folder");
        let [client, peer] =
            [format!("https://127.0.0.1:{}", ports[0]), format!("http://127.0.0.1:{}", ports[1])];
        let mut command = Command::new(program);
        command.args(["--name", "a", "--data-dir"]).arg(data.path().join("data"));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("a={peer}"), "--enable-v2"]).args(flags);
        let mut server = Daemon::start(&mut command, &data.path().join("log"));
        server.wait_until_said("ready to serve client requests");
        let ask = |caller: &Vec<String>| {
            let output = Command::new("curl")
                .args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "20"])
                .args(["--retry", "5", "--retry-connrefused", "--retry-delay", "1"])
                .arg("--cacert")
                .arg(&self.ours.file)
                // A certificate of the server's own making is believed here, to see the rest.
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
        self.callers.iter().map(|(name, caller)| (*name, ask(caller))).collect()
    }
}

#[test]
fn what_etcd_refuses_is_refused_and_the_rest_is_let_in() {
    if !Etcd::is_installed() {
        return;
    }
    let scene = Scene::new();
    let link = scene.folder.path().join("etcd");
    symlink(env!("CARGO_BIN_EXE_muster"), &link).expect("a link");
    let file = |path: &Path| path.display().to_string();
    let pair =
        ["--cert-file".to_string(), file(&scene.server.cert), "--key-file".into(), file(&scene.server.key)];
    let trusted = ["--trusted-ca-file".to_string(), file(&scene.ours.file)];
    let with = |more: &[&str]| -> Vec<String> {
        pair.iter().chain(&trusted).cloned().chain(more.iter().map(|word| word.to_string())).collect()
    };
    let (revoked, strange) = (file(&scene.revoked), file(&scene.strange_list));
    let suites = ["--cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"];
    let cases: Vec<(&str, Vec<String>)> = vec![
        ("certificate", pair.to_vec()),
        ("authority", with(&[])),
        ("client-cert-auth", with(&["--client-cert-auth"])),
        ("revocation list", with(&["--client-cert-auth", "--client-crl-file", &revoked])),
        (
            "revocation list of another authority",
            with(&["--client-cert-auth", "--client-crl-file", &strange]),
        ),
        ("allowed hostname", with(&["--client-cert-auth", "--client-cert-allowed-hostname", "a.example"])),
        ("one cipher suite", [pair.to_vec(), suites.map(str::to_string).to_vec()].concat()),
        ("auto-tls", vec!["--auto-tls".into()]),
    ];
    let mut different = Vec::new();
    for (name, flags) in &cases {
        let theirs = scene.outcomes(Path::new("/usr/bin/etcd"), flags);
        let ours = scene.outcomes(&link, flags);
        for ((caller, theirs), (_, ours)) in theirs.iter().zip(&ours) {
            let stricter = ours == "refused"
                && (STRICTER.iter().any(|(flags, who, _)| flags == name && who == caller)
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
fn what_etcd_does_not_start_with_is_refused() {
    if !Etcd::is_installed() {
        return;
    }
    let scene = Scene::new();
    let link = scene.folder.path().join("etcd");
    symlink(env!("CARGO_BIN_EXE_muster"), &link).expect("a link");
    let (cert, key) = (scene.server.cert.display().to_string(), scene.server.key.display().to_string());
    let other = scene.ours.issue("other", &["127.0.0.1"]).key.display().to_string();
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
            let data = tempfile::tempdir_in(scene.folder.path()).expect("a folder");
            let mut command = Command::new(program);
            command.args(["--name", "a", "--enable-v2", "--data-dir"]).arg(data.path().join("data"));
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--initial-cluster", &format!("a={peer}")]).args(flags);
            let mut server = Daemon::start(&mut command, &data.path().join("log"));
            let status = server.wait_for_end();
            assert!(!status.success(), "{} {flags:?}: {status}", program.display());
        }
    }
}
