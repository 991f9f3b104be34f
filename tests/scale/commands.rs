//! Measures every reading command and dashboard route.
//!
//! They run against a copy of the cluster's records in a store without machines, so that no other traffic is counted.
//! The records are those of a few running machines, multiplied.

use std::process::{Command, Stdio};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

use muster_client::{Client, PutOptions, WriteOp};
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_model::{MACHINES_DIR, PLACEMENTS_DIR, UNITS_DIR, unit_state_key};

use crate::counters::{cpu_seconds, network_bytes};
use crate::machines::{hostname, machine_id};
use crate::progress::{begin_step, report};
use crate::store::{Store, client_command, dashboard_command, run_client, select_binary};
use crate::workload::{put_value, write_in_batches};

/// `MACHINE` stands for the id of one.
const COMMANDS: [&str; 45] = [
    "status",
    "doctor",
    "timeline",
    "timeline --unit db",
    "timeline --machine MACHINE",
    "timeline --severity warning",
    "why db",
    "why MACHINE",
    "why nightly",
    "config show --machine MACHINE",
    "cert ls",
    "token ls",
    "notify ls",
    "unit ls",
    "unit ls db",
    "unit status db",
    "unit status app@",
    "unit history db",
    "unit runs report",
    "unit cat db",
    "unit diff folder/db.service",
    "unit logs db",
    "unit drift",
    "unit data",
    "unit start folder/new.service --dry-run",
    "unit rebalance --dry-run",
    "apply folder --dry-run",
    "secret ls",
    "machine ls",
    "machine status MACHINE",
    "machine drain MACHINE --dry-run",
    "heartbeat ls",
    "heartbeat expect nightly --every 1day --grace 1h",
    "run ls",
    "reboot status",
    "reboot plan",
    "reboot plan --all",
    "reboot outdated",
    "patch status",
    "patch history",
    "budget ls",
    "kv get /muster/units/db.service",
    "kv history /muster/units/db.service",
    "lock ls",
    "member ls",
];

/// The scenario `viewers` measures the stream. The routes for logs and usage ask one agent, and the simulated ones have no API.
const ROUTES: [&str; 17] = [
    "session",
    "cluster",
    "unit?name=db.service",
    "unit-text?name=db.service&revision=1",
    "machine?id=MACHINE",
    "patch",
    "reboot-plan",
    "secrets",
    "heartbeats",
    "store",
    "keys?key=/muster",
    "key-search?q=db",
    "key-history?key=/muster/units/db.service",
    "timeline",
    "timeline?severity=warning",
    "why?unit=db.service",
    "why?machine=MACHINE",
];

pub const RUNNING_MACHINES: usize = 10;
/// The best of these runs counts. One that takes a second is not repeated.
const RUNS: usize = 3;
/// Number of harmless changes of each unit that follow one failure in the journal.
const CHANGES_PER_UNIT: usize = 11;
const DAY_SECONDS: u64 = 86_400;

/// Adds what the commands ask about to a running cluster.
pub fn add_subjects() {
    begin_step("start the units that the commands ask about");
    std::fs::create_dir("folder").expect("create a directory");
    let write = |name: &str, options: &str| {
        let text = format!(
            "[Unit]\nWants=network-online.target\n[Service]\nExecStart=/bin/sleep infinity\n{options}\n"
        );
        std::fs::write(format!("folder/{name}"), text).expect("write a unit file");
    };
    write("db.service", "");
    write("app@.service", "[X-Muster]\nReplicas=3");
    write("report.service", "Type=oneshot\n[X-Muster]\nSchedule=yearly");
    run_client(&["apply", "folder", "--yes"]);
    run_client(&["budget", "set", "app", "--units", "app@*", "--max-unavailable", "1"]);
    run_client(&["heartbeat", "expect", "nightly", "--every", "1day", "--grace", "1h"]);
    write("db.service", "Nice=1");
    write("new.service", "");
}

/// Adds machines up to `size`, each with the records and units of one of the [`RUNNING_MACHINES`].
pub fn multiply(records: &mut DirectoryTree, size: usize) {
    let originals = std::mem::take(&mut records.files);
    for number in RUNNING_MACHINES..size {
        let (original, round) = (number % RUNNING_MACHINES, number / RUNNING_MACHINES);
        let [old, new] = [original, number].map(|number| machine_id(number).to_string());
        let [old_name, new_name] = [original, number].map(|number| format!("{:?}", hostname(number)));
        let rename = |text: &str| {
            text.replace(&old, &new).replace(&old_name, &new_name).replace("web@", &format!("web@{round}-"))
        };
        let is_of_workload = |key: &str| key.contains("/web@") || !key.ends_with(".service");
        let own = originals.iter().filter(|(key, file)| {
            key.contains(&old) && is_of_workload(key)
                || key.contains("/web@") && key.starts_with(PLACEMENTS_DIR) && file.value.contains(&old)
        });
        for (key, _) in own {
            let unit = key.strip_prefix(PLACEMENTS_DIR).map(|name| format!("{UNITS_DIR}{name}"));
            for key in unit.iter().chain([key]) {
                let file = VersionedValue { value: rename(&originals[key].value), modified_index: 0 };
                records.files.insert(rename(key), file);
            }
        }
    }
    records.files.extend(originals);
}

/// Prints the costs with each of `binaries`, which also serves as the store.
pub async fn measure(records: &DirectoryTree, binaries: &[String]) {
    let machine = machine_id(1).to_string();
    let mut rows = vec![Vec::new(); COMMANDS.len() + ROUTES.len()];
    for binary in binaries {
        select_binary(binary);
        let store = Store::start_empty().await;
        fill(&store.client, records).await;
        let (commands, routes) = rows.split_at_mut(COMMANDS.len());
        for (line, row) in COMMANDS.into_iter().zip(commands) {
            begin_step(line);
            row.push(best_cost(&store, async || run_command(&line.replace("MACHINE", &machine))).await);
        }
        for (route, row) in ROUTES.into_iter().zip(routes) {
            begin_step(route);
            let request = async || {
                let mut curl = dashboard_command(&route.replace("MACHINE", &machine));
                let status = curl.stdout(Stdio::null()).status().expect("run curl");
                Cost { status: status.code().unwrap_or(-1), ..Cost::default() }
            };
            row.push(best_cost(&store, request).await);
        }
    }
    report(
        "",
        binaries
            .iter()
            .map(|_| "     CPU   memory  store CPU    traffic status")
            .collect::<Vec<_>>()
            .join(" |"),
    );
    for (name, costs) in
        COMMANDS.map(String::from).into_iter().chain(ROUTES.map(|it| format!("GET {it}"))).zip(rows)
    {
        report(&name, costs.iter().map(Cost::to_string).collect::<Vec<_>>().join(" |"));
    }
}

/// Writes the records, and then a long history in which only the first change is a failure.
async fn fill(client: &Client, records: &DirectoryTree) {
    begin_step("copy the records");
    let infos = records.files.keys().filter(|key| key.starts_with(MACHINES_DIR));
    let presence = PutOptions { dir: true, ttl: Some(DAY_SECONDS), ..PutOptions::default() };
    let directories =
        infos.filter_map(|key| Some(WriteOp::Put(key.strip_suffix("/info")?.into(), presence.clone())));
    write_in_batches(client, directories.collect()).await;
    let failed = unit_state_key(&machine_id(1), &"old.service".parse().expect("valid name"));
    let state = r#"{"load":"loaded","active":"failed","sub":"failed","result":"exit-code","generation":1}"#;
    client.put(&failed, &put_value(state)).await.expect("report a failure");
    client.delete_if_present(&failed, false).await.expect("remove the report");
    for round in (0..CHANGES_PER_UNIT).rev() {
        let files = records
            .files
            .iter()
            .filter(|(key, _)| round == 0 || key.starts_with(MACHINES_DIR) && key.contains("/units/"));
        let write = |(key, file): (&String, &VersionedValue)| {
            WriteOp::Put(key.clone(), put_value(file.value.clone() + &" ".repeat(round)))
        };
        write_in_batches(client, files.map(write).collect()).await;
    }
}

#[derive(Clone, Debug, Default)]
struct Cost {
    cpu_seconds: f64,
    memory_bytes: f64,
    store_cpu_seconds: f64,
    network_bytes: f64,
    status: i32,
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [cpu, store] = [self.cpu_seconds, self.store_cpu_seconds].map(|seconds| seconds * 1e3);
        let [memory, traffic] = [self.memory_bytes, self.network_bytes].map(|bytes| bytes / 1e6);
        write!(f, "{cpu:5.0} ms {memory:5.0} MB {store:7.0} ms {traffic:7.2} MB {:6}", self.status)
    }
}

async fn best_cost(store: &Store, run: impl AsyncFn() -> Cost) -> Cost {
    let store_cpu = || store.members.iter().map(|member| cpu_seconds(member.pid())).sum::<f64>();
    let total = |cost: &Cost| cost.cpu_seconds + cost.store_cpu_seconds;
    let mut costs = Vec::new();
    while costs.len() < RUNS && costs.last().is_none_or(|cost| total(cost) < 1.0) {
        let (cpu, bytes) = (store_cpu(), network_bytes());
        let cost = run().await;
        costs.push(Cost {
            store_cpu_seconds: store_cpu() - cpu,
            network_bytes: network_bytes() - bytes,
            ..cost
        });
    }
    costs.into_iter().min_by(|a, b| total(a).total_cmp(&total(b))).expect("a run")
}

/// The kernel tells a process only the largest memory of all its children, so each command gets a parent of its own.
fn run_command(line: &str) -> Cost {
    let binary = client_command(&[]).get_program().to_owned();
    let mut parent = Command::new(std::env::current_exe().expect("find this program"));
    let output =
        parent.arg(format!("--measure={line}")).env("MUSTER_BIN", binary).stderr(Stdio::inherit()).output();
    let (cpu_seconds, memory_bytes, status) =
        serde_json::from_slice(&output.expect("run a command").stdout).expect("parse the command's cost");
    Cost { cpu_seconds, memory_bytes, status, ..Cost::default() }
}

/// Runs one command, and prints its cost for [`run_command`].
pub fn print_cost(line: &str) {
    let status = client_command(&Vec::from_iter(line.split(' '))).status().expect("run muster");
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).expect("read the command's usage");
    let seconds = (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6;
    println!("[{seconds}, {}, {}]", usage.max_rss() * 1024, status.code().unwrap_or(-1));
}
