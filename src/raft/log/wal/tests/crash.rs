//! Crash tests for the write-ahead log. After each disk operation of a traced run, the test simulates a process kill
//! (the page cache survives) and power losses (any subset of unflushed directory changes and sectors survives). It then
//! reopens the log, which may crash again.
//!
//! The log must always open, with everything that was acknowledged and nothing that was never written.
//! `MUSTER_TORTURE_STATES` sets the approximate number of crashes and `MUSTER_TORTURE_SEED` the seed.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::AtomicUsize;

use super::super::*;
use super::simulated::{DiskImage, SimulatedDisk, UnflushedChange};

/// Segment size in bytes, small enough that the tests span several segments.
const TEST_SEGMENT_BYTES: u64 = 4096;

/// Small segments with preallocation enabled.
const SMALL_SEGMENTS: SegmentSizes =
    SegmentSizes { segment: TEST_SEGMENT_BYTES, min_preallocated: TEST_SEGMENT_BYTES };

/// Expected contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    first: u64,
    entries: VecDeque<Vec<u8>>,
    purged: Option<Vec<u8>>,
    vote: Option<Vec<u8>>,
}

impl Model {
    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }
}

/// An atomic log operation.
#[derive(Clone, Debug)]
enum Step {
    Append(Vec<u8>),
    Truncate(u64),
    Purge(u64),
    Vote(Vec<u8>),
}

impl Step {
    fn apply(&self, model: &mut Model) {
        match self {
            Self::Append(bytes) => model.entries.push_back(bytes.clone()),
            Self::Truncate(from) => {
                model.entries.truncate(usize::try_from(from.saturating_sub(model.first)).unwrap());
            }
            Self::Purge(upto) => {
                while model.first <= *upto && model.entries.pop_front().is_some() {
                    model.first += 1;
                }
                model.first = model.first.max(if model.entries.is_empty() { upto + 1 } else { 0 });
                model.purged = Some(upto.to_le_bytes().to_vec());
            }
            Self::Vote(vote) => model.vote = Some(vote.clone()),
        }
    }
}

/// Seeded pseudo-random generator.
#[derive(Clone)]
struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, limit: u64) -> u64 {
        // xorshift64
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit.max(1)
    }

    fn bytes(&mut self, max_bytes: u64) -> Vec<u8> {
        let fill = if self.below(4) == 0 { 0 } else { u8::try_from(1 + self.below(250)).unwrap() };
        vec![fill; usize::try_from(self.below(max_bytes)).unwrap()]
    }
}

/// A log under test, with its expected contents after each step.
struct TracedLog {
    disk: SimulatedDisk,
    wal: Wal,
    models: Vec<Model>,
    completion: Arc<AtomicUsize>,
    submitted: usize,
    rng: Xorshift,
}

impl TracedLog {
    fn new(seed: u64) -> Self {
        let disk = SimulatedDisk::default();
        disk.trace();
        let (wal, _) = open(&disk, false).unwrap();
        // A real node writes its identity at this point; from now on the log must exist.
        disk.acknowledge(1);
        let models = vec![Model::default(), Model::default()];
        Self {
            disk,
            wal,
            models,
            completion: Arc::default(),
            submitted: 0,
            rng: Xorshift(seed ^ 0x9E37_79B9_7F4A_7C15),
        }
    }

    fn apply_to_model(&mut self, step: &Step) {
        let mut model = self.models.last().unwrap().clone();
        step.apply(&mut model);
        self.models.push(model);
    }

    /// Returns a callback that marks all steps so far as acknowledged.
    fn completion(&mut self) -> DurableCallback {
        self.submitted += 1;
        let (disk, completion, upto) = (self.disk.clone(), self.completion.clone(), self.models.len() - 1);
        Box::new(move |result| {
            if result.is_ok() {
                disk.acknowledge(upto);
            }
            completion.fetch_add(1, Ordering::AcqRel);
        })
    }

    fn wait(&self) {
        while self.completion.load(Ordering::Acquire) < self.submitted {
            std::thread::yield_now();
        }
    }

    fn append(&mut self, count: u64, max_bytes: u64) {
        let first = self.models.last().unwrap().next();
        let entries: Vec<_> =
            (first..first + count).map(|index| (index, self.rng.bytes(max_bytes))).collect();
        entries.iter().for_each(|(_, bytes)| self.apply_to_model(&Step::Append(bytes.clone())));
        let completion = self.completion();
        self.wal.append(entries, completion).unwrap();
    }

    /// Performs a random log operation.
    fn random_operation(&mut self) {
        let (first, next) = (self.models.last().unwrap().first, self.models.last().unwrap().next());
        match self.rng.below(20) {
            0..10 => {
                let count = 1 + self.rng.below(4);
                self.append(count, 900);
            }
            // Several segments in one flush.
            10..13 => {
                let count = 8 + self.rng.below(14);
                self.append(count, 1400);
            }
            // Larger than a segment.
            13 => self.append(1, 9000),
            14..16 => {
                let vote = self.rng.bytes(60);
                self.apply_to_model(&Step::Vote([b"v".to_vec(), vote.clone()].concat()));
                let completion = self.completion();
                self.wal.write_vote([b"v".to_vec(), vote].concat(), completion).unwrap();
            }
            16 if next > first => {
                let from = next - self.rng.below((next - first).min(12) + 1);
                self.apply_to_model(&Step::Truncate(from));
                let completion = self.completion();
                self.wal.truncate(from, completion).unwrap();
            }
            _ => {
                let upto = first + self.rng.below(next - first + 1).saturating_sub(3);
                let failing = usize::try_from(self.rng.below(6).saturating_sub(3)).unwrap();
                self.disk.fail_removals(failing);
                self.apply_to_model(&Step::Purge(upto));
                let completion = self.completion();
                self.wal.purge(upto, upto.to_le_bytes().to_vec(), completion).unwrap();
            }
        }
    }

    /// Performs `operations` random operations, sometimes stalling the disk so that they share a flush.
    fn run_operations(&mut self, operations: usize) {
        let mut left = operations;
        while left > 0 {
            let together = usize::try_from(1 + self.rng.below(6).saturating_sub(2)).unwrap();
            self.disk.hold();
            (0..together).for_each(|_| self.random_operation());
            self.disk.release();
            self.wait();
            left = left.saturating_sub(together);
        }
    }
}

fn open(disk: &SimulatedDisk, known: bool) -> io::Result<(Wal, RecoveredRaftState)> {
    Wal::open(
        Arc::new(disk.clone()),
        SMALL_SEGMENTS,
        known,
        RaftLayerMetrics::new().map_err(io::Error::other)?,
    )
}

/// Returns the contents of a recovered log.
fn recovered_model(start: &OpenedLog) -> Model {
    let log = &start.log;
    let read = |place: &EntryLocation| {
        let mut bytes = vec![0; place.length as usize];
        let file = segment::get_file(&start.files, place.segment).unwrap();
        file.read_exact_at(&mut bytes, place.offset + record::HEADER_BYTES as u64).unwrap();
        bytes
    };
    let purged = log.last_purged_id.clone();
    // The same check as in `LogStore::open`.
    let start = purged.as_deref().map_or(0, |id| u64::from_le_bytes(id.try_into().unwrap()) + 1);
    assert!(start >= log.first_index, "entries {start} to {} are missing", log.first_index);
    Model {
        first: log.first_index,
        entries: log.entries.iter().map(read).collect(),
        purged,
        vote: log.vote.clone(),
    }
}

/// Simulates the crashes of one run.
struct CrashSimulator<'a> {
    models: &'a [Model],
    rng: Xorshift,
    /// If the disk has at most this many unflushed changes, a power loss is simulated for every subset of them.
    exhaustive_limit: u32,
    /// Number of random subsets to try if there are more than `exhaustive_limit` changes.
    samples: usize,
    tried: Cell<usize>,
    seed: u64,
}

impl CrashSimulator<'_> {
    /// Reopens the log from the disk contents `image`. Returns the index of the expected state that the log matches, and
    /// the disk contents after each step of the recovery.
    fn restart(&self, image: &DiskImage, describe: &dyn Fn() -> String) -> (usize, Vec<DiskImage>) {
        self.tried.set(self.tried.get() + 1);
        let disk = SimulatedDisk::with(image.clone());
        disk.trace();
        let acknowledged = image.acknowledged;
        let start = match OpenedLog::new(&disk, acknowledged > 0) {
            Ok(start) => start,
            Err(error) => panic!("seed {}, {}: refused: {error}", self.seed, describe()),
        };
        let model = recovered_model(&start);
        let model_index = (acknowledged..self.models.len()).find(|place| self.models[*place] == model);
        let model_index = model_index.unwrap_or_else(|| {
            let wanted = &self.models[acknowledged];
            panic!(
                "seed {}, {}: acknowledged {}..{} (purged {:?}), found {}..{} (purged {:?}), or other content",
                self.seed,
                describe(),
                wanted.first,
                wanted.next(),
                wanted.purged,
                model.first,
                model.next(),
                model.purged,
            )
        });
        if acknowledged > 0 && self.tried.get().is_multiple_of(97) {
            self.assert_usable(&disk, &model, describe);
        }
        (model_index, disk.take_trace())
    }

    /// Checks that the recovered log is still usable.
    fn assert_usable(&self, disk: &SimulatedDisk, model: &Model, describe: &dyn Fn() -> String) {
        let disk = SimulatedDisk::with(disk.image());
        let mut model = model.clone();
        for round in 0..2 {
            let (wal, _) =
                open(&disk, true).unwrap_or_else(|error| panic!("{}: refused: {error}", describe()));
            let wanted = (model.first, model.next());
            assert_eq!(wal.index_range(), wanted, "seed {}, {}, going on {round}", self.seed, describe());
            let (sender, completion) = mpsc::channel();
            let entries = (0..6).map(|n| (model.next() + n, vec![7; 900])).collect();
            wal.append(entries, Box::new(move |result| sender.send(result).unwrap())).unwrap();
            completion.recv().unwrap().unwrap();
            model.entries.extend(vec![vec![7; 900]; 6]);
        }
    }

    /// Returns the subsets of unflushed changes that survive each simulated power loss.
    fn surviving_subsets(&mut self, units: &[UnflushedChange]) -> Vec<Vec<UnflushedChange>> {
        let pick = |chosen: &dyn Fn(usize) -> bool| -> Vec<UnflushedChange> {
            units
                .iter()
                .enumerate()
                .filter(|(place, _)| chosen(*place))
                .map(|(_, unit)| unit.clone())
                .collect()
        };
        let count = units.len();
        if count <= self.exhaustive_limit as usize {
            return (0..1_usize << count).map(|set| pick(&|place| set >> place & 1 == 1)).collect();
        }
        let mut sets: BTreeSet<Vec<bool>> = BTreeSet::new();
        sets.extend([vec![false; count], vec![true; count]]);
        for _ in 0..self.samples {
            let one = usize::try_from(self.rng.below(count as u64)).unwrap();
            let set = match self.rng.below(4) {
                0 => (0..count).map(|place| place == one).collect(),
                1 => (0..count).map(|place| place != one).collect(),
                2 => (0..count).map(|place| place < one).collect(),
                _ => (0..count).map(|_| self.rng.below(2) == 0).collect(),
            };
            sets.insert(set);
        }
        sets.into_iter().map(|set| pick(&|place| set[place])).collect()
    }

    /// Simulates a process kill and power losses with the disk contents `image`. Also simulates a second crash while the
    /// log recovers.
    fn crash(&mut self, image: &DiskImage, step: usize, depth: usize) {
        let name = |what: String| move || format!("step {step}, depth {depth}, {what}");
        // Process kill: unflushed data survives, and must be durable once the log has reopened.
        let (model_index, trace) = self.restart(image, &name("killed".into()));
        self.after_restart(model_index, trace, step, depth);
        for surviving in self.surviving_subsets(&image.unflushed()) {
            let left = image.after_power_loss(&surviving);
            let (model_index, trace) = self.restart(&left, &name(format!("spared {surviving:?}")));
            // Sample only, because recoveries are similar.
            if self.rng.below(8) == 0 {
                self.after_restart(model_index, trace, step, depth);
            }
        }
    }

    fn after_restart(&mut self, model_index: usize, mut trace: Vec<DiskImage>, step: usize, depth: usize) {
        if depth == 0 {
            return;
        }
        if let Some(done) = trace.last_mut() {
            done.acknowledged = done.acknowledged.max(model_index);
        }
        for image in &trace {
            for surviving in self.surviving_subsets(&image.unflushed()) {
                let describe = || format!("step {step}, at the start after it, spared {surviving:?}");
                self.restart(&image.after_power_loss(&surviving), &describe);
            }
        }
    }
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|error| panic!("{name}: {error}")))
}

/// Runs one random sequence of log operations and simulates crashes after each disk operation. Returns the number of
/// simulated crashes.
fn simulate_crashes(
    seed: u64,
    operations: usize,
    flushes: Option<usize>,
    exhaustive_limit: u32,
    samples: usize,
) -> usize {
    let mut run = TracedLog::new(seed);
    if let Some(flushes) = flushes {
        run.disk.fail_flushes_after(flushes);
    }
    run.run_operations(operations);
    let TracedLog { disk, models, .. } = run;
    let mut trial = CrashSimulator {
        models: &models,
        rng: Xorshift(seed | 1),
        exhaustive_limit,
        samples,
        tried: Cell::new(0),
        seed,
    };
    for (step, image) in disk.take_trace().iter().enumerate() {
        trial.crash(image, step, 1);
    }
    trial.tried.get()
}

#[test]
fn acknowledged_writes_survive_any_crash() {
    let seed = env_number("MUSTER_TORTURE_SEED").unwrap_or(1);
    let wanted = env_number("MUSTER_TORTURE_STATES");
    let (operations, exhaustive_limit, samples) = if wanted.is_some() { (30, 6, 20) } else { (8, 2, 4) };
    let wanted = usize::try_from(wanted.unwrap_or(6_000)).unwrap();
    let (mut tried, mut runs) = (0, 0);
    while tried < wanted {
        // Every third run ends with flushes that fail.
        let flushes = (runs % 3 == 2).then(|| usize::try_from(20 + 7 * runs).unwrap());
        tried += simulate_crashes(seed + runs, operations, flushes, exhaustive_limit, samples);
        runs += 1;
    }
    println!("{tried} crashes of {runs} runs, from seed {seed} on");
}

#[test]
fn failed_segment_removal_is_retried() {
    let segments = |disk: &SimulatedDisk| recover::list_segments(disk).unwrap().segments;
    for again in [false, true] {
        let mut run = TracedLog::new(1);
        run.append(40, 900);
        run.wait();
        let all = segments(&run.disk);
        assert!(all.len() > 5, "{all:?}");
        // Deleting the first segment fails.
        run.disk.fail_removals(1);
        let purge = |run: &mut TracedLog, upto: u64| {
            run.apply_to_model(&Step::Purge(upto));
            let completion = run.completion();
            run.wal.purge(upto, upto.to_le_bytes().to_vec(), completion).unwrap();
            run.wait();
        };
        purge(&mut run, 30);
        assert_eq!(segments(&run.disk)[0], all[0]);
        if again {
            purge(&mut run, 31);
            assert!(segments(&run.disk)[0] > all[2]);
            continue;
        }
        // Simulate that a later segment was deleted anyway.
        run.disk.remove(&segment::file_name(all[1])).unwrap();
        let disk = SimulatedDisk::with(run.disk.image());
        let (wal, _) = open(&disk, true).unwrap();
        assert_eq!(wal.index_range(), (31, 40));
        let (sender, completion) = mpsc::channel();
        wal.write_vote(b"v".to_vec(), Box::new(move |result| sender.send(result).unwrap())).unwrap();
        completion.recv().unwrap().unwrap();
        assert!(segments(&disk)[0] > all[2]);
    }
}

#[test]
fn missing_unpurged_segment_is_detected() {
    let mut run = TracedLog::new(1);
    run.append(40, 900);
    run.wait();
    run.append(1, 10);
    run.wait();
    for number in recover::list_segments(&run.disk).unwrap().segments {
        let disk = SimulatedDisk::with(run.disk.image());
        disk.remove(&segment::file_name(number)).unwrap();
        match OpenedLog::new(&disk, true) {
            Err(error) => assert!(error.to_string().contains("missing"), "{error}"),
            // The caller detects the missing first segment from the purge point.
            Ok(start) => assert!(start.log.first_index > 0, "{number}"),
        }
    }
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    let mut run = TracedLog::new(1);
    // Append one entry at a time, so that later records prove that earlier ones were durable.
    for _ in 0..30 {
        run.append(1, 400);
        run.wait();
    }
    let intact = recovered_model(&OpenedLog::new(&SimulatedDisk::with(run.disk.image()), true).unwrap());
    for number in recover::list_segments(&run.disk).unwrap().segments {
        for at in (0..TEST_SEGMENT_BYTES).step_by(7) {
            let disk = SimulatedDisk::with(run.disk.image());
            let file = disk.open(&segment::file_name(number)).unwrap();
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 1 << (at % 8)], at).unwrap();
            match OpenedLog::new(&disk, true) {
                Err(error) => assert!(error.to_string().contains(".log: "), "{error}"),
                Ok(start) => assert!(recovered_model(&start) == intact, "segment {number}, byte {at}"),
            }
        }
    }
}
