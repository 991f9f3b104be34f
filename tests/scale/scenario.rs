//! A site from its first machine to the loss of a tenth of them, and what that costs.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use muster::client::{Client, Mirror, PutOptions, WriteOp};
use muster::ids::UnitName;
use muster::model::options::UnitOptions;
use muster::model::tree::DirectoryTree;
use muster::model::unit::{DesiredUnitState, UnitRecord, UnitState};
use muster::model::{self, MACHINES, MachineKey, unitfile};

use super::site::{Site, client};

/// What every unit is.
const TEXT: &str = "[Service]\nExecStart=/bin/sleep infinity\n";

/// How long any step may take.
const LIMIT: Duration = Duration::from_secs(600);

/// Writes in one request.
const BATCH: usize = 500;

/// How large it is.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub machines: usize,
    pub units: usize,
    /// So many machines are lost at once.
    pub lost: usize,
    /// For how long nothing happens.
    pub idle: Duration,
}

/// What the store has done, and what the engine has taken, up to now.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub writes: f64,
    pub log_bytes: f64,
    /// Processor time of the engine.
    pub processor: Duration,
    /// Bytes of its memory.
    pub memory: u64,
}

/// What was measured.
#[derive(Clone, Copy, Debug)]
#[allow(dead_code)] // a test prints it as a whole
pub struct Figures {
    pub registered: Duration,
    pub placed: Duration,
    pub idle: Rate,
    /// From the moment at which the last of the lost machines could count as gone until all units ran again.
    pub replaced: Duration,
    pub storm: Rate,
}

/// Usage over a time.
#[derive(Clone, Copy, Debug)]
#[allow(dead_code)] // as above
pub struct Rate {
    pub writes_per_second: f64,
    pub log_bytes_per_second: f64,
    /// Part of one processor.
    pub processor: f64,
    pub memory: u64,
}

impl Usage {
    fn until(&self, later: Self, time: Duration) -> Rate {
        let seconds = time.as_secs_f64();
        Rate {
            writes_per_second: (later.writes - self.writes) / seconds,
            log_bytes_per_second: (later.log_bytes - self.log_bytes) / seconds,
            processor: (later.processor.saturating_sub(self.processor)).as_secs_f64() / seconds,
            memory: later.memory,
        }
    }
}

pub fn unit(number: usize) -> UnitName {
    format!("u{number}.service").parse().expect("a unit's name")
}

/// Goes through all of it with machines that are started by `start`; machine 0 is to be the one that decides.
pub async fn play(
    urls: &[String],
    size: Size,
    start: impl Fn(Range<usize>) -> Site,
    usage: impl Fn() -> Usage,
) -> Figures {
    let client = client(urls, 0);
    let mut machines = Mirror::open(&client, MACHINES);
    let began = Instant::now();
    let site = start(1..size.machines);
    until("all machines", &mut machines, |tree| {
        count(tree, |key| matches!(key, MachineKey::Info)) == size.machines
    })
    .await;
    let registered = began.elapsed();

    let began = Instant::now();
    submit(&client, size.units).await;
    until("all units to run", &mut machines, |tree| running(tree).len() == size.units).await;
    let placed = began.elapsed();

    // What the last starts have set in motion.
    tokio::time::sleep(Duration::from_secs(5).min(size.idle)).await;
    let (before, began) = (usage(), Instant::now());
    tokio::time::sleep(size.idle).await;
    let idle = before.until(usage(), began.elapsed());

    let (before, began) = (usage(), Instant::now());
    site.lose(size.machines - size.lost..size.machines);
    let rest = size.machines - size.lost;
    until("the lost machines to be gone", &mut machines, |tree| {
        count(tree, |key| matches!(key, MachineKey::Info)) == rest
    })
    .await;
    let gone = Instant::now();
    until("all units to run again", &mut machines, |tree| running(tree).len() == size.units).await;
    let storm = before.until(usage(), began.elapsed());
    Figures { registered, placed, idle, replaced: gone.elapsed(), storm }
}

async fn until(what: &str, copy: &mut Mirror, holds: impl Fn(&DirectoryTree) -> bool) {
    let wait = async {
        while !copy.read(&holds).unwrap_or_default() {
            copy.changed().await;
            // Changes come by the thousand.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let in_time = tokio::time::timeout(LIMIT, wait).await;
    assert!(in_time.is_ok(), "waited {LIMIT:?} in vain for {what}");
}

fn count(tree: &DirectoryTree, such: impl Fn(&MachineKey) -> bool) -> usize {
    tree.files.keys().filter_map(|key| model::parse_machine_key(key)).filter(|(_, key)| such(key)).count()
}

/// The units that run.
fn running(tree: &DirectoryTree) -> BTreeSet<UnitName> {
    let runs =
        |(key, file): (&String, &muster::model::tree::VersionedValue)| match model::parse_machine_key(key)? {
            (_, MachineKey::Unit(unit)) => {
                let state: UnitState = serde_json::from_str(&file.value).ok()?;
                (state.active == "active").then_some(unit)
            }
            (_, MachineKey::Info) => None,
        };
    tree.files.iter().filter_map(runs).collect()
}

async fn submit(client: &Client, units: usize) {
    let hash = unitfile::hash(TEXT);
    let put = |value: String| PutOptions { value: Some(value), ..PutOptions::default() };
    client.put(&model::unit_file_key(&hash), &put(TEXT.into())).await.expect("a text");
    let write = |number: usize| {
        let record = record(&unit(number), &hash);
        WriteOp::Put(
            model::unit_record_key(&unit(number)),
            put(serde_json::to_string(&record).expect("a record")),
        )
    };
    let writes: Vec<WriteOp> = (0..units).map(write).collect();
    for batch in writes.chunks(BATCH) {
        for outcome in client.write_all(batch).await {
            outcome.expect("a unit");
        }
    }
}

pub fn record(unit: &UnitName, hash: &str) -> UnitRecord {
    UnitRecord {
        hash: hash.into(),
        options: UnitOptions::parse(unit, TEXT).expect("options"),
        desired: DesiredUnitState::Launched,
        generation: 1,
        partition: Default::default(),
        stop_within: None,
        verb: Default::default(),
        template: None,
        scale: None,
    }
}
