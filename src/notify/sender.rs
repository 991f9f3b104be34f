//! The loop of `muster-notify.service`.
//!
//! The holder of the lease stores the ledger before it sends, and again afterwards. Without a quorum, each member reports
//! that from a ledger of its own, which it hands to the holder once the store is back.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::process::random_u64;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, PutOptions};
use muster_cluster::{Directories, Snapshot, SnapshotFeed};
use muster_config::ClientSettings;
use muster_heartbeat::expected::{ExpectationStatus, expectation_statuses};
use muster_model::records::expectation::EXPECTED_DIR;
use muster_model::records::notify::{NOTIFY_DIR, OUTAGES_DIR, SENT_KEY, SenderLease};
use muster_model::records::reboot::RebootGroup;
use muster_model::tree::VersionedValue;
use muster_model::{Key, RecordTime};
use muster_status::problems::{Problem, ProblemKind, ProblemSubject};
use muster_status::report::live::StatusWatcher;
use muster_systemd as systemd;

use super::lease::{self, LeaseState};
use super::ledger::{Batch, Ledger};
use super::observation::Observation;
use super::observe::{mutes_of, read_cluster};
use super::outbox::{Attempt, Outbox};
use super::pacing::Timing;
use super::timers::{OverdueMarker, may_have_lost_beat, needs_renewal, restart_timers, update_selections};
use super::tracker::Tracker;

const DIRECTORIES: Directories<'static> =
    Directories { required: &[NOTIFY_DIR, EXPECTED_DIR], optional: &[] };
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the cluster's name, and records or URLs that could not be read, are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Time for the running requests to end and be recorded.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(40);
/// Time without the store from which a beat may have been lost. Clients outlast a shorter election.
const MIN_OUTAGE: Duration = Duration::from_secs(10);
/// Pings stop if the last complete reading of the cluster is older.
const MAX_OBSERVATION_AGE: Duration = Duration::from_secs(30);

static STORE_ERROR_LOG_THROTTLE: LogThrottle<()> = LogThrottle::new();

fn now() -> RecordTime {
    RecordTime::new(wall_time())
}

/// Sends notifications until `stop`. A cluster without channels and expectations costs two watches and no write.
pub async fn run_sender(
    settings: &ClientSettings,
    hostname: String,
    machine: Option<MachineId>,
    timing: Timing,
    stop: CancellationToken,
) -> Result<(), ClientError> {
    let client = Client::new(settings)?;
    let _endpoint_refresh = client.spawn_endpoint_refresh();
    let mut sender = Sender {
        feed: SnapshotFeed::open(&client, DIRECTORIES),
        records: Snapshot::default(),
        reloaded_at: None,
        outbox: Outbox::new(&client, settings, timing, &hostname),
        identity: SenderLease { hostname, instance: random_u64() as u32 },
        machine,
        candidacy: None,
        term: None,
        unrecorded: Vec::new(),
        outage: None,
        before_outage: None,
        status_line: "",
        client,
        timing,
    };
    let work = async {
        while !stop.is_cancelled() {
            if let Err(error) = sender.step().await
                && STORE_ERROR_LOG_THROTTLE.should_log(&()).is_some()
            {
                tracing::warn!(%error, "cannot use the notification records in the store; retrying");
            }
            stop.run_until_cancelled(sender.wait()).await;
        }
        if !matches!(timeout(SHUTDOWN_TIMEOUT, sender.shut_down()).await, Ok(Ok(()))) {
            tracing::warn!("cannot record the last notifications; the next sender may repeat them");
        }
    };
    LocalSet::new().run_until(work).await;
    Ok(())
}

struct Sender {
    client: Client,
    timing: Timing,
    identity: SenderLease,
    machine: Option<MachineId>,
    feed: SnapshotFeed,
    records: Snapshot,
    reloaded_at: Option<Instant>,
    outbox: Outbox,
    /// The task that competes for the lease, while there are channels or expectations.
    candidacy: Option<(watch::Receiver<LeaseState>, AbortOnDropHandle<()>)>,
    term: Option<Term>,
    /// Messages of this sender's terms that the stored ledger may lack, each with the time of its delivery.
    unrecorded: Vec<(Batch, RecordTime)>,
    outage: Option<Outage>,
    /// The end of the last outage, and the expected heartbeats before it.
    before_outage: Option<(Instant, Vec<ExpectationStatus>)>,
    status_line: &'static str,
}

/// The state of the lease's holder.
struct Term {
    ledger: Ledger,
    stored: Ledger,
    stored_index: Option<u64>,
    tracker: Tracker,
    observations: mpsc::Receiver<Observation>,
    completely_observed_at: Option<Instant>,
    _observer: AbortOnDropHandle<()>,
}

/// The state of a member that reaches no quorum.
struct Outage {
    since: RecordTime,
    ledger: Ledger,
    tracker: Tracker,
    /// The expected heartbeats as they were before.
    expectations: Vec<ExpectationStatus>,
}

impl Sender {
    async fn wait(&mut self) {
        let is_unused = self.candidacy.is_none();
        tokio::select! {
            () = sleep(if is_unused { RELOAD_INTERVAL } else { STEP_INTERVAL }) => {}
            () = self.feed.mirrors.changed(), if is_unused => {}
            Some(attempt) = self.outbox.next_attempt() => self.finish(attempt),
        }
    }

    fn finish(&mut self, attempt: Attempt) {
        let Some(batch) = self.outbox.finish(attempt, now()) else { return };
        let ledgers = self
            .term
            .iter_mut()
            .map(|it| &mut it.ledger)
            .chain(self.outage.iter_mut().map(|it| &mut it.ledger));
        ledgers.for_each(|ledger| ledger.record_delivery(&batch, now()));
        if self.outage.is_none() {
            self.unrecorded.push((batch, now()));
        }
    }

    fn set_status(&mut self, line: &'static str) {
        if std::mem::replace(&mut self.status_line, line) != line {
            tracing::info!(state = line, "the notification sender has changed its state");
            systemd::notify::status(line);
        }
    }

    fn lease_value(&self) -> String {
        serde_json::json!(self.identity).to_string()
    }

    async fn step(&mut self) -> Result<(), ClientError> {
        self.refresh_records().await;
        if self.records.channels.is_empty() && self.records.expectations.is_empty() {
            (self.candidacy, self.term, self.outage) = (None, None, None);
            self.set_status(if self.records.has_loaded(NOTIFY_DIR) {
                "idle: no channels"
            } else {
                "waiting for access to the store"
            });
            return Ok(());
        }
        let value = self.lease_value();
        let (lease, _) = self.candidacy.get_or_insert_with(|| {
            let (state, lease) = watch::channel(LeaseState::default());
            (lease, AbortOnDropHandle::new(spawn_local(lease::maintain(self.client.clone(), value, state))))
        });
        let lease = *lease.borrow();
        if let Some(since) = lease.unavailable_since {
            if since.elapsed() >= MIN_OUTAGE && !lease.is_held() {
                self.report_outage(since);
            }
            return Ok(());
        }
        if !self.end_outage().await? {
            return Ok(());
        }
        if !lease.is_held() {
            self.term = None;
            self.set_status("standing by");
            return Ok(());
        }
        self.set_status("sending");
        self.lead().await
    }

    async fn refresh_records(&mut self) {
        let is_reload_due = self.reloaded_at.is_none_or(|at| at.elapsed() >= RELOAD_INTERVAL);
        self.reloaded_at = if is_reload_due { Some(Instant::now()) } else { self.reloaded_at };
        // The watches need a quorum to start, but a member that starts without one must report that too.
        if self.feed.update(&mut self.records).is_none()
            && is_reload_due
            && let Ok(records) = Snapshot::load(&self.client.with_stale_reads(), DIRECTORIES.required).await
        {
            self.records = records;
        }
        let channels = self.records.channels.to_map();
        if self.outbox.set_channels(&channels) || is_reload_due && !channels.is_empty() {
            self.outbox.prefetch().await;
        }
    }

    fn report_outage(&mut self, since: Instant) {
        self.set_status("no quorum");
        let held = self.term.take().map(|term| term.ledger);
        let outage = self.outage.get_or_insert_with(|| {
            let mirrored =
                || self.feed.mirrors.get(NOTIFY_DIR).read(|tree| parse_ledger(tree.files.get(SENT_KEY)));
            Outage {
                since: RecordTime::new(wall_time() - since.elapsed()),
                ledger: held.or_else(mirrored).unwrap_or_default().without_incidents(),
                tracker: Tracker::default(),
                expectations: expectation_statuses(&self.records),
            }
        });
        let text = format!(
            "{} finds no quorum of the store: too few members are running, or it is cut off from them",
            self.identity.hostname
        );
        let problem =
            Problem::new("quorum", ProblemKind::NoQuorum, ProblemSubject::Store, text, "muster member ls");
        let observation = Observation::of_problems(vec![Problem {
            since: Some(outage.since),
            machine: self.machine.clone(),
            ..problem
        }]);
        let timing = Timing { delay: self.timing.delay.saturating_sub(MIN_OUTAGE.as_secs()), ..self.timing };
        let mutes = mutes_of(&self.records);
        outage.tracker.observe(&mut outage.ledger, &observation, now(), &timing);
        outage.ledger.route(&self.records.channels.to_map(), &mutes, now());
        self.outbox.send_messages(&outage.ledger, &mutes, now());
    }

    /// Hands an outage's ledger to the holder of the lease. Returns false while a request of the outage is running.
    async fn end_outage(&mut self) -> Result<bool, ClientError> {
        let Some(outage) = &self.outage else { return Ok(true) };
        self.before_outage = Some((Instant::now(), outage.expectations.clone()));
        if !self.outbox.is_idle() {
            return Ok(false);
        }
        if !outage.ledger.incidents.is_empty() {
            let key = Key::new(format!("{OUTAGES_DIR}/{}", self.identity.instance));
            self.client.put_record(&key, &outage.ledger, None).await?;
        }
        self.outage = None;
        Ok(true)
    }

    async fn lead(&mut self) -> Result<(), ClientError> {
        let Some(term) = &mut self.term else { return self.begin_term().await };
        if let Ok(observation) = term.observations.try_recv() {
            term.tracker.observe(&mut term.ledger, &observation, now(), &self.timing);
            term.completely_observed_at = observation.is_complete.then(Instant::now);
        }
        let mut handed_over = Vec::new();
        if self.records.keys_below(OUTAGES_DIR).next().is_some() {
            for (key, file) in self.client.read_tree(OUTAGES_DIR).await?.files {
                term.ledger.merge(&parse_ledger(Some(&file)));
                handed_over.push(key);
            }
        }
        let mutes = mutes_of(&self.records);
        term.ledger.route(&self.records.channels.to_map(), &mutes, now());
        self.save().await?;
        for key in handed_over {
            self.client.delete_if_present(&key, false).await?;
        }
        let Some(term) = self.term.as_ref().filter(|_| self.holds_lease()) else { return Ok(()) };
        self.outbox.send_tests(now());
        self.outbox.send_messages(&term.ledger, &mutes, now());
        if term.completely_observed_at.is_some_and(|at| at.elapsed() < MAX_OBSERVATION_AGE) {
            self.outbox.send_pings(now());
        }
        Ok(())
    }

    fn holds_lease(&self) -> bool {
        self.candidacy.as_ref().is_some_and(|(lease, _)| lease.borrow().is_held())
    }

    async fn begin_term(&mut self) -> Result<(), ClientError> {
        let files = self.client.read_tree(NOTIFY_DIR).await?.files;
        // A member that was merely cut off finds the lease taken, and so restarts no timer.
        if let Some((_, before)) =
            self.before_outage.take().filter(|(ended, _)| ended.elapsed() < 2 * lease::LEASE_TTL)
        {
            let unchanged =
                before.iter().filter(|it| self.records.expectations.valid(&it.name) == Some(&it.expectation));
            restart_timers(&self.client, unchanged.filter(|status| may_have_lost_beat(status, now()))).await;
        }
        self.outbox.load_statuses(&Snapshot::from_files(&files));
        let (mut ledger, (observed, observations)) = (parse_ledger(files.get(SENT_KEY)), mpsc::channel(1));
        let stored = ledger.clone();
        self.unrecorded.iter().for_each(|(batch, at)| ledger.record_late_delivery(batch, *at));
        self.term = Some(Term {
            stored,
            stored_index: files.get(SENT_KEY).map(|file| file.modified_index),
            ledger,
            tracker: Tracker::default(),
            observations,
            completely_observed_at: None,
            _observer: AbortOnDropHandle::new(spawn_local(observe(
                self.client.clone(),
                self.timing,
                observed,
            ))),
        });
        Ok(())
    }

    /// Stores what has changed. Ends the term if the stored ledger is not the one that this sender knows.
    async fn save(&mut self) -> Result<(), ClientError> {
        let Some(term) = &mut self.term else { return Ok(()) };
        if term.ledger.differs_from(&term.stored) {
            let (value, prev_index) = (serde_json::to_string(&term.ledger).ok(), term.stored_index);
            let options = PutOptions {
                value,
                prev_index,
                prev_exist: prev_index.is_none().then_some(false),
                ..PutOptions::default()
            };
            match self.client.put(SENT_KEY, &options).await {
                Err(error) if error.is_conflict() => self.term = None,
                written => {
                    (term.stored_index, term.stored) =
                        (Some(written?.node.modified_index), term.ledger.clone())
                }
            }
        }
        if self.term.is_some() {
            self.unrecorded.clear();
        }
        self.outbox.save_statuses().await
    }

    async fn shut_down(&mut self) -> Result<(), ClientError> {
        while let Some(attempt) = self.outbox.next_attempt().await {
            self.finish(attempt);
            self.save().await?;
        }
        if self.holds_lease() {
            self.save().await?;
            self.candidacy = None;
            lease::release(&self.client, self.lease_value()).await;
        }
        Ok(())
    }
}

/// A damaged ledger counts as empty: a repeated message is better than none.
fn parse_ledger(file: Option<&VersionedValue>) -> Ledger {
    let Some(file) = file else { return Ledger::default() };
    serde_json::from_str(&file.value).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot parse the record of sent notifications; reporting open problems again");
        Ledger::default()
    })
}

/// Reads the cluster apart from the sender's loop, because probing a dead member takes seconds.
async fn observe(client: Client, timing: Timing, observed: mpsc::Sender<Observation>) {
    let group = RebootGroup::default();
    let (mut watcher, mut marker) =
        (StatusWatcher::open(&client, &group, false).await, OverdueMarker::default());
    loop {
        let reading = read_cluster(&client, &mut watcher, false).await;
        restart_timers(&client, reading.expectations.iter().flatten().filter(|it| needs_renewal(it, now())))
            .await;
        if observed.send(reading.observation).await.is_err() {
            return;
        }
        if let Some(statuses) = &reading.expectations {
            marker.update(&client, statuses, now()).await;
        }
        update_selections(&client, &reading.selection_changes).await;
        sleep(timing.poll_interval()).await;
    }
}
