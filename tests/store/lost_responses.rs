//! A command whose write was applied, but whose response was lost, succeeds or says that the outcome is unknown. It never
//! fails because of the effect of its own first attempt.

use std::fs;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::lab::binary;
use crate::common::relay::{Relay, RelayAction};
use crate::common::store::Cluster;

/// Commands that write, each with those that prepare the store for it. `PEER` stands for the member's peer URL.
const COMMANDS: [(&[&str], &str); 17] = [
    (&["secret rm a"], "secret set --yes a"),
    (&["secret set --yes a"], "secret rm a"),
    (&["notify rm n"], "notify add n"),
    (&["notify add n"], "notify rm n"),
    (&["unit destroy u"], "unit submit u.service"),
    (&["unit submit u.service"], "unit start --no-block u"),
    (&["unit start --no-block u.service"], "unit stop --no-block u"),
    (&["unit submit u.service"], "unit destroy u"),
    (&["budget rm b"], "budget set b --max-unavailable 1 --units u.service"),
    (&["budget set b --max-unavailable 1 --units u.service"], "budget rm b"),
    (
        &[r#"kv set /coreos.com/updateengine/rebootlock/semaphore {"semaphore":0,"max":1,"holders":["m"]}"#],
        "reboot unlock m",
    ),
    (&["role remove r"], "role add r"),
    (&["role add r"], "role remove r"),
    (&["kv rm /k"], "kv mk /k v"),
    (&["kv set /k v"], "kv rm /k"),
    (&[], "member update n0 PEER"),
    (&["backup --force backup"], "restore backup --yes"),
];

fn run(cluster: &Cluster, endpoints: &str, line: &str) -> Output {
    let (directory, line) = (cluster.directory(), line.replace("PEER", &cluster.nodes[0].peer_url()));
    let mut command = Command::new(binary());
    command.current_dir(directory).args(["--endpoints", endpoints, "--timeout", "60s"]).args(line.split(' '));
    let input = Stdio::from(fs::File::open(directory.join("value")).expect("the input"));
    command.stdin(input).output().expect("muster runs")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_command_is_misled_by_its_own_first_attempt() {
    let mut cluster = Cluster::prepare(1, &[]);
    let unit = "[Service]\nExecStart=/bin/true\n";
    for (name, text) in [("key", &*"a".repeat(32)), ("value", "http://127.0.0.1:1/"), ("u.service", unit)] {
        fs::write(cluster.directory().join(name), text).expect("a file");
    }
    let key = cluster.directory().join("key");
    cluster.nodes[0].add_arguments(&["--secret-key-file", &key.to_string_lossy()]);
    cluster.start_all();
    let url = cluster.nodes[0].url();
    for (preparation, line) in COMMANDS {
        for lost_write in 0.. {
            // A preparation fails if it has nothing to undo.
            preparation.iter().for_each(|line| drop(run(&cluster, &url, line)));
            let writes = Arc::new(AtomicUsize::new(0));
            let counter = writes.clone();
            let relay = Relay::start(&url, move |request| {
                let is_write = ["PUT /", "POST /", "DELETE /"].iter().any(|start| request.starts_with(start));
                let is_lost = is_write && counter.fetch_add(1, Ordering::SeqCst) == lost_write;
                if is_lost { RelayAction::DropResponse } else { RelayAction::Forward }
            });
            let output = run(&cluster, &format!("{},{url}", relay.url), line);
            let is_lost = writes.load(Ordering::SeqCst) > lost_write;
            let is_unknown = is_lost && String::from_utf8_lossy(&output.stderr).contains("may or may not");
            assert!(output.status.success() || is_unknown, "{line}, write {lost_write}: {output:?}");
            if !is_lost {
                assert!(lost_write > 0, "{line} wrote nothing");
                break;
            }
        }
    }
}
