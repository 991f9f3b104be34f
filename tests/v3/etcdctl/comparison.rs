//! Runs `script.sh` with Debian's etcdctl against etcd, and compares it with both clients against Muster.

use std::process::Command;

use crate::common::etcd::Etcd;
use crate::common::store::Cluster;

/// Steps whose transcript differs because of the client. The manual gives the reasons.
const CLIENT_DIFFERENCES: &[&str] = &[
    // etcdctl repeats the error.
    "xyzzy",
    // etcdctl panics.
    r#"txn <<< lease("a")"#,
    // The link follows etcdctl 3.5 here; `current.rs` tests these steps.
    "-w json txn",
    "-w simple endpoint health",
    "endpoint health --user",
    // etcdctl prints `RaftTerm` twice.
    "-w fields endpoint status",
];

/// Steps whose transcript differs because of the server. The manual gives the reasons.
const SERVER_DIFFERENCES: &[&str] = &[
    // etcd omits the header, and etcdctl panics without one.
    "-w json alarm list",
    "-w fields alarm list",
    "-w json move-leader",
    // etcd's response shows the learner as a voter.
    "member update ID --peer-urls http://127.0.0.1:2 -w json",
];

/// JSON fields that the link prints and etcd 3.4 lacks.
const NEWER_FIELDS: [&str; 2] =
    [r#","storageVersion":"3.5.0","dbSizeQuota":N,"downgradeInfo":{}"#, r#","hash_revision":"#];

/// Removes [`NEWER_FIELDS`], and the number that follows one.
fn without_newer_fields(step: &str) -> String {
    NEWER_FIELDS.iter().fold(step.into(), |step: String, field| match step.split_once(field) {
        Some((before, after)) => format!("{before}{}", after.trim_start_matches(char::is_numeric)),
        None => step,
    })
}

/// Returns the steps of the transcript. Each starts with its command line.
fn run_script(url: &str, uses_link: bool) -> Vec<String> {
    let directory = tempfile::tempdir().expect("a directory");
    if uses_link {
        let link = directory.path().join("etcdctl");
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_muster"), link).expect("a link");
    }
    let output = Command::new("bash")
        .args(["-c", include_str!("script.sh")])
        .current_dir(&directory)
        .env("PATH", format!("{}:{}", directory.path().display(), std::env::var("PATH").expect("PATH")))
        .env("ETCDCTL_ENDPOINTS", url.trim_start_matches("http://"))
        .output()
        .expect("bash runs");
    format!("\n{}", String::from_utf8_lossy(&output.stdout))
        .split("\n$ ")
        .skip(1)
        .map(without_newer_fields)
        .collect()
}

fn compare(label: &str, expected: &[String], found: &[String], known: &[&str]) -> String {
    let mut report = String::new();
    for (expected, found) in expected.iter().zip(found) {
        if expected != found && !known.iter().any(|start| expected.starts_with(start)) {
            report += &format!("--- etcdctl against etcd: {expected}\n--- {label}: {found}\n\n");
        }
    }
    if expected.len() != found.len() {
        report += &format!("{label} ran {} steps of {}\n", found.len(), expected.len());
    }
    report
}

#[test]
fn every_command_prints_what_etcdctl_prints_against_etcd() {
    let Some(etcd) = Etcd::start() else { return };
    let clusters = [Cluster::start(1, &[]), Cluster::start(1, &[])];
    let runs = [(etcd.url(), false), (clusters[0].nodes[0].url(), false), (clusters[1].nodes[0].url(), true)];
    let [expected, with_etcdctl, with_link] = runs
        .map(|(url, uses_link)| std::thread::spawn(move || run_script(&url, uses_link)))
        .map(|run| run.join().expect("the script ends"));
    assert!(
        expected.len() > 300 && !expected.concat().contains("timed out waiting"),
        "{}",
        expected.join("\n")
    );
    let report = compare("etcdctl against Muster", &expected, &with_etcdctl, SERVER_DIFFERENCES)
        + &compare(
            "the link against Muster",
            &expected,
            &with_link,
            &[CLIENT_DIFFERENCES, SERVER_DIFFERENCES].concat(),
        );
    assert!(report.is_empty(), "{report}");
}
