//! Submits units and waits for their effects. The caller limits the time of each wait.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use muster_base::ids::UnitName;
use muster_client::{Client, Mirror, PutOptions, WriteOp};
use muster_model::options::UnitOptions;
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::tree::DirectoryTree;
use muster_model::{self as model, MACHINES_DIR, unitfile};

pub const UNITS_PER_MACHINE: usize = 10;
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WRITES_PER_REQUEST: usize = 500;

/// Unit options that no machine satisfies.
pub const UNPLACEABLE: &str = "[X-Fleet]\nMachineMetadata=rack=none\n";

/// Instances start at 1, so that `%i` is a valid port.
pub fn unit_name(number: usize) -> UnitName {
    format!("web@{}.service", number + 1).parse().expect("valid unit name")
}

fn unit_file(options: &str) -> String {
    format!("[Service]\nExecStart=/bin/sleep infinity\n{options}")
}

/// Returns the record of a launched unit. `options` are additional sections of its file.
pub fn unit_record(number: usize, options: &str) -> UnitRecord {
    let text = unit_file(options);
    UnitRecord {
        hash: unitfile::hash(&text),
        options: UnitOptions::parse(&unit_name(number), &text).expect("valid unit options"),
        desired: DesiredUnitState::Launched,
        generation: 1,
        on_partition: Default::default(),
        stop_seconds: None,
        job_type: Default::default(),
        service_template: None,
        replicas_override: None,
        update: None,
        history: Vec::new(),
        run_now: None,
        folder: None,
    }
}

pub fn put_value(value: impl Into<String>) -> PutOptions {
    PutOptions { value: Some(value.into()), ..PutOptions::default() }
}

pub async fn submit_units(client: &Client, numbers: Range<usize>, options: &str) {
    let text = unit_file(options);
    client
        .put(&model::unit_file_key(&unitfile::hash(&text)), &put_value(text))
        .await
        .expect("write the unit file");
    let write = |number| {
        let record = serde_json::to_string(&unit_record(number, options)).expect("encode the record");
        WriteOp::Put(model::unit_record_key(&unit_name(number)), put_value(record))
    };
    write_in_batches(client, numbers.map(write).collect()).await;
}

pub async fn write_in_batches(client: &Client, writes: Vec<WriteOp>) {
    for batch in writes.chunks(WRITES_PER_REQUEST) {
        for result in client.write_all(batch).await {
            result.expect("write a record");
        }
    }
}

pub async fn wait_for(client: &Client, directory: &str, condition: impl Fn(&DirectoryTree) -> bool) {
    wait_for_mirror(&mut Mirror::open(client, directory), condition).await;
}

pub async fn wait_for_mirror(mirror: &mut Mirror, condition: impl Fn(&DirectoryTree) -> bool) {
    loop {
        let started = Instant::now();
        if mirror.read(&condition) == Some(true) {
            return;
        }
        // Leave most of the processor to the cluster.
        tokio::time::sleep(POLL_INTERVAL.max(started.elapsed() * 4)).await;
        mirror.changed().await;
    }
}

/// Waits until exactly `count` machines are present.
pub async fn wait_for_machines(client: &Client, count: usize) {
    wait_for(client, MACHINES_DIR, |tree| {
        tree.files.keys().filter(|key| key.ends_with("/info")).count() == count
    })
    .await;
}

/// Waits until exactly `count` distinct units are active.
pub async fn wait_for_units(client: &Client, count: usize) {
    wait_for(client, MACHINES_DIR, |tree| active_units(tree) == count).await;
}

pub fn active_units(machines: &DirectoryTree) -> usize {
    let active = machines.files.iter().filter(|(_, file)| file.value.contains(r#""active":"active""#));
    let names: BTreeSet<_> = active.filter_map(|(key, _)| Some(key.split_once("/units/")?.1)).collect();
    names.len()
}
