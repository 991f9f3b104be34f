//! The state of one run, its virtual time and its trace.

use std::cell::RefCell;
use std::fmt::{self, Display};
use std::sync::Once;
use std::time::Duration;

use jiff::Timestamp;
use tokio::runtime::{Builder, LocalOptions, RngSeed};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::faults::FaultState;
use crate::machine::Machine;
use crate::operations::Operator;
use crate::safety::History;
use crate::seeded_rng::SeededRng;
use crate::store::Store;

/// Wall time at which every run starts: 2030-01-01 00:00 UTC.
const START_TIME: Timestamp = Timestamp::constant(1_893_456_000, 0);
const EVENTS_IN_REPORT: usize = 60;
/// The services' futures are large in a debug build.
const STACK_BYTES: usize = 32 << 20;

pub const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The shape and settings of a cluster. Machine `n` is named `mn`; the first ones run the store's members.
#[derive(Clone, Debug)]
pub struct Setup {
    pub machines: usize,
    pub voters: usize,
    pub read_replicas: usize,
    /// The machines that may hold the scheduler lease; empty for all.
    pub schedulers: Vec<usize>,
    pub drains_before_reboot: bool,
    pub soft_reboots: bool,
    /// Duration of the pre-reboot hook.
    pub hook_time: Duration,
    /// Longest delay of a message without a fault.
    pub latency: Duration,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            machines: 3,
            voters: 3,
            read_replicas: 0,
            schedulers: Vec::new(),
            drains_before_reboot: true,
            soft_reboots: false,
            hook_time: seconds(1),
            latency: millis(2),
        }
    }
}

pub struct World {
    pub setup: Setup,
    pub rng: SeededRng,
    pub store: Store,
    pub machines: Vec<Machine>,
    pub faults: FaultState,
    pub operator: Operator,
    pub history: History,
}

impl World {
    pub fn duration_up_to(&mut self, limit: Duration) -> Duration {
        self.rng.between(millis(1), limit.max(millis(1)))
    }

    pub fn latency(&mut self) -> Duration {
        self.duration_up_to(self.setup.latency)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Change,
    /// A request to the store or to systemd. Reports leave it out.
    Call,
    /// A log line of the services. Their throttles are shared by all runs of a process, so comparisons leave it out.
    Log,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    time: Duration,
    pub kind: EventKind,
    pub text: String,
}

impl Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8.3} {}", self.time.as_secs_f64(), self.text)
    }
}

#[derive(Default)]
pub struct Outcome {
    pub events: Vec<Event>,
    /// The first violation, beginning with the name of its property.
    pub finding: Option<String>,
    pub duration: Duration,
}

impl Outcome {
    /// Returns the last events and the finding, if there is one. `run` says how to repeat the run.
    pub fn report(&self, run: impl Display) -> Option<String> {
        let finding = self.finding.as_ref()?;
        let events: Vec<_> = self.events.iter().filter(|it| it.kind != EventKind::Call).collect();
        let last: Vec<_> =
            events[events.len().saturating_sub(EVENTS_IN_REPORT)..].iter().map(|it| it.to_string()).collect();
        Some(format!("{}\nFAILED {run}: {finding}", last.join("\n")))
    }

    #[track_caller]
    pub fn assert_no_finding(&self, run: impl Display) {
        if let Some(report) = self.report(run) {
            panic!("\n{report}");
        }
    }
}

/// Kept apart from the [`World`], because events are recorded while that is borrowed.
struct Recorder {
    began: Instant,
    directory: String,
    outcome: Outcome,
    failed: CancellationToken,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

pub fn with<T>(access: impl FnOnce(&mut World) -> T) -> T {
    WORLD.with_borrow_mut(|world| access(world.as_mut().expect("a run is in progress")))
}

/// Changes the world after `delay`.
pub fn after(delay: Duration, change: impl FnOnce(&mut World) + 'static) {
    fn schedule(delay: Duration, change: Box<dyn FnOnce(&mut World)>) {
        let due = sleep(delay);
        tokio::task::spawn_local(async {
            due.await;
            with(change);
        });
    }
    schedule(delay, Box::new(change));
}

/// Returns the virtual time since the start of the run.
pub fn now() -> Duration {
    RECORDER.with_borrow(|recorder| recorder.as_ref().expect("a run is in progress").began.elapsed())
}

/// Returns what a correct wall clock shows.
pub fn true_time() -> Timestamp {
    START_TIME + now()
}

pub fn record(kind: EventKind, mut text: String) {
    RECORDER.with_borrow_mut(|recorder| {
        let Some(recorder) = recorder.as_mut().filter(|it| it.outcome.finding.is_none()) else { return };
        if kind != EventKind::Call && text.contains(&recorder.directory) {
            text = text.replace(&recorder.directory, "");
        }
        recorder.outcome.events.push(Event { time: recorder.began.elapsed(), kind, text });
    });
}

/// Ends the run with a finding.
pub fn fail(finding: String) {
    RECORDER.with_borrow_mut(|recorder| {
        let recorder = recorder.as_mut().expect("a run is in progress");
        recorder.outcome.finding.get_or_insert(finding);
        recorder.failed.cancel();
    });
}

/// Runs `script` in a new world whose machines are still off, until it ends or a property is violated.
pub fn simulate(seed: u64, setup: Setup, script: impl AsyncFnOnce() + Send + 'static) -> Outcome {
    simulate_boxed(seed, setup, Box::new(|| Box::pin(script())))
}

type Script = Box<dyn FnOnce() -> futures_util::future::LocalBoxFuture<'static, ()> + Send>;

fn simulate_boxed(seed: u64, setup: Setup, script: Script) -> Outcome {
    capture_logs_and_panics();
    let run = move || {
        let directory =
            tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("create a directory");
        let mut builder = Builder::new_current_thread();
        builder.enable_time().start_paused(true).rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()));
        builder.build_local(LocalOptions::default()).expect("build a runtime").block_on(async {
            let (failed, path) = (CancellationToken::new(), directory.path());
            RECORDER.set(Some(Recorder {
                began: Instant::now(),
                directory: path.display().to_string(),
                outcome: Outcome::default(),
                failed: failed.clone(),
            }));
            record(EventKind::Change, format!("{setup:?}"));
            let machines = (0..setup.machines).map(|number| Machine::new(number, path)).collect();
            let (faults, operator, history) = Default::default();
            let (rng, store) = (SeededRng::new(seed, 0), Store::new(&setup));
            WORLD.set(Some(World { setup, rng, store, machines, faults, operator, history }));
            failed.run_until_cancelled(tokio::task::spawn_local(script())).await;
            let duration = now();
            WORLD.take();
            Outcome { duration, ..RECORDER.take().expect("the run's recorder").outcome }
        })
    };
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(run);
    thread.expect("start a thread").join().expect("the run ends in order")
}

/// Sends log lines to the trace, and makes every panic a finding, even one that the services catch.
fn capture_logs_and_panics() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        tracing_subscriber::fmt()
            .without_time()
            .with_target(false)
            .with_ansi(false)
            .with_writer(|| LogWriter)
            .init();
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| match RECORDER.with_borrow(Option::is_some) {
            true => fail(format!("S7: {panic}").replace('\n', " ")),
            false => default_hook(panic),
        }));
    });
}

struct LogWriter;

impl std::io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let source = muster_base::process::simulated()
            .and_then(|process| crate::machine::number_at(process.address()));
        let source = source.map_or("operator".into(), |number| format!("m{number}"));
        record(EventKind::Log, format!("{source} {}", String::from_utf8_lossy(line).trim()));
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
