//! Tests `--discovery-srv`. The clients run with a replacement `/etc/resolv.conf` that names a fake DNS server.

use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::matrix::{CommandOutput, Programs, command, normalize, wait_with_input};
use crate::common::dns::NameServer;
use crate::common::etcd::Etcd;
use crate::common::http;
use crate::common::ports::free_ports;
use crate::common::store::Cluster;

/// Script for a private mount namespace: mounts its first argument over `/etc/resolv.conf`, then runs the rest.
const WITH_RESOLV_CONF: &str = "mount --bind \"$1\" /etc/resolv.conf && shift && exec \"$@\"";

/// A fake DNS server with SRV records under `.test`.
struct Domains {
    _names: NameServer,
    directory: TempDir,
    urls: [(&'static str, String); 2],
}

impl Domains {
    /// Serves `etcd.test` and `muster.test`, with one subdomain per scenario, and writes a key to both servers.
    fn start(etcd: &Etcd, ours: &Cluster) -> Self {
        let urls = [("etcd", etcd.url()), ("muster", ours.nodes[0].url())];
        let closed_port = free_ports(1)[0];
        let mut services: Vec<(String, Vec<(&str, u16)>)> = Vec::new();
        for (server, url) in &urls {
            http::request(url, "PUT", "/v2/keys/a", Some("value=x")).expect("written");
            let port = url.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
            let live = ("node.test", port);
            let dead = ("node.test", closed_port);
            let mut announce = |service: &str, below: &str, targets: Vec<(&'static str, u16)>| {
                services.push((format!("_etcd-client{service}._tcp.{below}{server}.test"), targets));
            };
            announce("", "", vec![live]);
            announce("", "half.", vec![dead, live]);
            announce("", "dead.", vec![dead]);
            announce("", "lost.", vec![("nowhere.test", port)]);
            announce("-blue", "named.", vec![live]);
            announce("-ssl", "tls.", vec![live]);
            announce("-ssl", "both.", vec![dead]);
            announce("", "both.", vec![live]);
        }
        let services: Vec<_> = services.iter().map(|(name, targets)| (name.as_str(), &targets[..])).collect();
        let names = NameServer::start_on_port_53(&services, &["node.test"]);
        let address = names.address().trim_end_matches(":53");
        let directory = TempDir::new().expect("create a directory");
        let text = format!("nameserver {address}\nsearch test\n");
        std::fs::write(directory.path().join("resolv.conf"), text).expect("written");
        Self { _names: names, directory, urls }
    }

    /// Runs a client with the fake DNS server and no preset endpoint. `DOMAIN` expands to the domain of `server`.
    fn run(&self, program: &Path, server: usize, variables: &[(&str, &str)], args: &[&str]) -> CommandOutput {
        let (name, url) = &self.urls[server];
        let expand = |text: &str| {
            text.replace("DOMAIN", &format!("{name}.test")).replace("SHORT", name).replace("URL", url)
        };
        let args: Vec<String> = args.iter().map(|word| expand(word)).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let plain = command(program, "", &args);
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-c", WITH_RESOLV_CONF, "sh"])
            .arg(self.directory.path().join("resolv.conf"));
        command.arg(plain.get_program()).args(plain.get_args());
        command.env("ETCDCTL_API", "2").env_remove("ETCDCTL_ENDPOINTS");
        for (variable, value) in variables {
            command.env(variable, expand(value));
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().expect("unshare can be run");
        let result = wait_with_input(child, "");
        CommandOutput { stdout: normalize(url, result.stdout), ..result }
    }
}

const INSECURE: &str = "--insecure-discovery";

mod privileged {
    use super::*;

    #[test]
    fn srv_discovery_matches_etcdctl() {
        let Some(programs) = Programs::find() else { return };
        let Some(etcd) = Etcd::start() else { return };
        let ours = Cluster::start(1, &[]);
        let domains = Domains::start(&etcd, &ours);
        let [(_, theirs), (_, link)] = programs.both();
        type Case<'a> = (&'a [(&'a str, &'a str)], &'a [&'a str], i32);
        let cases: &[Case<'_>] = &[
            (&[], &["-D", "DOMAIN", INSECURE, "get", "/a"], 0),
            (&[], &["--discovery-srv=DOMAIN", INSECURE, "--no-sync", "get", "/a"], 0),
            (&[], &["-D", "DOMAIN.", INSECURE, "-o", "extended", "get", "/none"], 4),
            (&[], &["-D", "SHORT", INSECURE, "get", "/a"], 0),
            (&[], &["-D", "DOMAIN", INSECURE, "set", "/b"], 1),
            (&[], &["-D", "DOMAIN", INSECURE, "ls", "--sort", "/"], 0),
            (&[], &["-D", "DOMAIN", INSECURE, "member", "list"], 0),
            (&[], &["-D", "DOMAIN", INSECURE, "cluster-health"], 0),
            (&[], &["-D", "half.DOMAIN", INSECURE, "get", "/a"], 0),
            (&[], &["-D", "half.DOMAIN", INSECURE, "--no-sync", "get", "/a"], 0),
            (&[], &["-D", "dead.DOMAIN", INSECURE, "get", "/a"], 2),
            (&[], &["-D", "dead.DOMAIN", INSECURE, "--no-sync", "get", "/a"], 4),
            (&[], &["-D", "dead.DOMAIN", INSECURE, "cluster-health"], 4),
            (&[], &["-D", "lost.DOMAIN", INSECURE, "get", "/a"], 2),
            // A domain overrides explicit endpoints, even if it has no records.
            (&[], &["-D", "DOMAIN", INSECURE, "--endpoints", "http://127.0.0.1:1", "get", "/a"], 0),
            (&[], &["-D", "none.DOMAIN", INSECURE, "--endpoints", "URL", "get", "/a"], 1),
            (&[], &["-D", "named.DOMAIN", INSECURE, "--endpoints", "URL", "get", "/a"], 1),
            (&[], &["-D", "", "--endpoints", "URL", "get", "/a"], 0),
            (&[], &["-D", "DOMAIN", INSECURE, "--ca-file", "/no/such/file", "get", "/a"], 1),
            // Discovered plaintext endpoints require insecure discovery.
            (&[], &["-D", "DOMAIN", "--endpoints", "URL", "get", "/a"], 0),
            (&[], &["-D", "DOMAIN", "--endpoints", "http://127.0.0.1:1", "get", "/a"], 2),
            (&[("ETCDCTL_ENDPOINTS", "URL")], &["-D", "DOMAIN", "get", "/a"], 0),
            (&[("ETCDCTL_INSECURE_DISCOVERY", "true")], &["-D", "DOMAIN", "get", "/a"], 0),
            // As in etcdctl, even the value `false` enables insecure discovery.
            (&[("ETCDCTL_INSECURE_DISCOVERY", "false")], &["-D", "DOMAIN", "get", "/a"], 0),
            (&[("ETCDCTL_DISCOVERY_SRV", "DOMAIN")], &[INSECURE, "get", "/a"], 0),
            (&[("ETCDCTL_DISCOVERY_SRV", "none.DOMAIN")], &["-D", "DOMAIN", INSECURE, "get", "/a"], 0),
            (&[("ETCDCTL_DISCOVERY_SRV_NAME", "blue")], &["-D", "named.DOMAIN", INSECURE, "get", "/a"], 0),
            (&[("ETCDCTL_DISCOVERY_SRV_NAME", "blue")], &["-D", "DOMAIN", INSECURE, "get", "/a"], 1),
        ];
        for (variables, args, status) in cases {
            let mut all = Vec::new();
            for server in 0..2 {
                let expected = domains.run(theirs, server, variables, args);
                assert_eq!(expected.status, *status, "etcdctl {variables:?} {args:?}: {expected:?}");
                let actual = domains.run(link, server, variables, args);
                assert_eq!(
                    (actual.status, &actual.stdout),
                    (expected.status, &expected.stdout),
                    "{variables:?} {args:?}: {actual:?}"
                );
                assert_eq!(
                    actual.stderr.is_empty(),
                    expected.stderr.is_empty(),
                    "{args:?}: {actual:?} {expected:?}"
                );
                all.push(expected.stdout);
            }
            assert_eq!(all[0], all[1], "etcd and Muster: {args:?}");
        }
    }

    #[test]
    fn tls_srv_records_use_tls_without_fallback() {
        let Some(programs) = Programs::find() else { return };
        let Some(etcd) = Etcd::start() else { return };
        let ours = Cluster::start(1, &[]);
        let domains = Domains::start(&etcd, &ours);
        let [(_, theirs), (_, link)] = programs.both();
        // The discovered TLS endpoints do not serve TLS.
        for args in [
            &["-D", "tls.DOMAIN", "--endpoints", "URL", "get", "/a"][..],
            &["-D", "tls.DOMAIN", INSECURE, "--endpoints", "URL", "--no-sync", "get", "/a"],
            &["-D", "both.DOMAIN", "--endpoints", "URL", "get", "/a"],
            &["-D", "both.DOMAIN", INSECURE, "get", "/a"],
        ] {
            let (expected, actual) = (domains.run(theirs, 1, &[], args), domains.run(link, 1, &[], args));
            assert_eq!(
                (actual.status, &actual.stdout),
                (expected.status, &expected.stdout),
                "{args:?}: {actual:?}"
            );
        }
    }
}
