//! Tracks moved units, which keep running here until they are healthy on their new machine.
//!
//! If a new copy fails, this machine says so in the state of its own copy, and the scheduler tries another machine.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_client::{Client, GetOptions, Mirror};
use muster_cluster::{CopyGoal, CopyStatus, Snapshot};
use muster_model::options::UnitOptions;
use muster_model::records::heartbeat::{heartbeat_key, machine_heartbeat_key};
use muster_model::records::unit::FailedMoves;
use muster_model::{self as model, HEARTBEATS_DIR};

use super::assignments::UnitMove;
use super::move_health::{MoveProgress, MoveVerdict, ObservedCopy};

/// Time between two evaluations of the mirrored states and heartbeats.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct PendingMoves {
    client: Client,
    me: MachineId,
    moves: BTreeMap<UnitName, TrackedMove>,
    /// Mirrors by directory, shared by all moves and closed after the last one.
    mirrors: BTreeMap<String, Mirror>,
}

struct TrackedMove {
    target: UnitMove,
    /// Units that this one needs on its machine.
    machine_of: Vec<UnitName>,
    earlier_failures: FailedMoves,
    verdict: watch::Receiver<Option<MoveVerdict>>,
    _observer: AbortOnDropHandle<()>,
}

impl PendingMoves {
    pub(crate) fn new(client: Client, me: MachineId) -> Self {
        Self { client, me, moves: BTreeMap::new(), mirrors: BTreeMap::new() }
    }

    /// Replaces the set of tracked moves with `wanted`. `machine_of` returns the units that a unit needs beside it.
    pub(crate) fn update(
        &mut self,
        wanted: &BTreeMap<UnitName, UnitMove>,
        machine_of: impl Fn(&UnitName) -> Vec<UnitName>,
    ) {
        self.moves.retain(|unit, _| wanted.contains_key(unit));
        if wanted.is_empty() {
            self.mirrors.clear();
        }
        for (unit, target) in wanted {
            if self.moves.get(unit).is_none_or(|tracked| tracked.target != *target) {
                self.track(unit, target, machine_of(unit));
            }
        }
    }

    fn track(&mut self, unit: &UnitName, target: &UnitMove, machine_of: Vec<UnitName>) {
        tracing::info!(
            %unit, machine = %target.to,
            "unit reassigned to another machine; the local instance stops once the new one is healthy"
        );
        let mut earlier_failures = self.failures(unit);
        earlier_failures.remove(&target.to);
        let mut mirror = |dir: String| {
            self.mirrors.entry(dir).or_insert_with_key(|dir| Mirror::open(&self.client, dir)).clone()
        };
        let [old, new] =
            [(&self.me, 0), (&target.to, target.generation)].map(|(machine, generation)| CopyObserver {
                client: self.client.clone(),
                unit: unit.clone(),
                machine: machine.clone(),
                generation,
                machine_dir: mirror(model::machine_dir(machine)),
                heartbeats: mirror(HEARTBEATS_DIR.into()),
                hash: String::new(),
                options: UnitOptions::default(),
            });
        let ((sender, verdict), failure_count) = (watch::channel(None), earlier_failures.len());
        let observer = process::spawn(async move {
            let observe = || AssertUnwindSafe(observe_move(old.clone(), new.clone(), failure_count, &sender));
            while observe().catch_unwind().await.is_err() {
                tracing::error!(unit = %new.unit, "panic while waiting for a moved unit to start on its new machine; waiting again");
                sleep(RETRY_DELAY).await;
            }
        });
        let _observer = AbortOnDropHandle::new(observer);
        self.moves.insert(
            unit.clone(),
            TrackedMove { target: target.clone(), machine_of, earlier_failures, verdict, _observer },
        );
    }

    /// Returns the moves of `unit` and of the units that follow it through a chain of `MachineOf=`.
    fn group(&self, unit: &UnitName) -> Vec<(&UnitName, &TrackedMove)> {
        let (mut group, mut next) = (Vec::from_iter(self.moves.get_key_value(unit)), 0);
        while let Some((leader, _)) = group.get(next).copied() {
            for (name, tracked) in &self.moves {
                if tracked.machine_of.contains(leader) && group.iter().all(|(known, _)| *known != name) {
                    group.push((name, tracked));
                }
            }
            next += 1;
        }
        group
    }

    pub(crate) fn incomplete(&self) -> impl Iterator<Item = &UnitName> {
        self.moves.keys().filter(|unit| !self.is_complete(unit))
    }

    /// Returns whether `unit` and its followers are healthy on their new machine.
    pub(crate) fn is_complete(&self, unit: &UnitName) -> bool {
        self.moves.contains_key(unit)
            && self.group(unit).iter().all(|(_, it)| *it.verdict.borrow() == Some(MoveVerdict::Complete))
    }

    /// Returns `unit`, if it is moving, and the moving units that may need it until they stop.
    pub(crate) fn with_followers(&self, unit: &UnitName) -> impl Iterator<Item = &UnitName> {
        self.group(unit).into_iter().map(|(name, _)| name)
    }

    /// Includes the failures of followers, because they can try another machine only if `unit` does.
    pub(crate) fn failures(&self, unit: &UnitName) -> FailedMoves {
        let mut failures = self.moves.get(unit).map(|it| it.earlier_failures.clone()).unwrap_or_default();
        for (name, tracked) in self.group(unit) {
            if let Some(MoveVerdict::Failed(reason)) = &*tracked.verdict.borrow() {
                let reason = if name == unit { reason.clone() } else { format!("{name} {reason}") };
                failures.entry(tracked.target.to.clone()).or_insert(reason);
            }
        }
        failures
    }

    /// Waits until the verdict on a move changes. Waits forever if no unit is moving. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        let mut changes: Vec<_> = self.moves.values_mut().map(|it| Box::pin(it.verdict.changed())).collect();
        while !changes.is_empty() {
            match select_all(changes).await {
                (Ok(()), ..) => return,
                // That move has completed earlier.
                (Err(_), _, others) => changes = others,
            }
        }
        std::future::pending().await
    }
}

/// Sends the verdicts on a move until the old copy stops. That may wait for other units, and returns to service discovery
/// if its successor fails meanwhile. The first failure stands while the move is not complete.
async fn observe_move(
    mut old: CopyObserver,
    mut new: CopyObserver,
    earlier_failures: usize,
    sender: &watch::Sender<Option<MoveVerdict>>,
) {
    let (began, mut progress) = (Instant::now(), MoveProgress::new(earlier_failures));
    let (unknown, mut failure) = (ObservedCopy { status: CopyStatus::UNKNOWN, main_pid: None }, None);
    loop {
        let old_copy = old.observe().await.unwrap_or(unknown);
        if *sender.borrow() == Some(MoveVerdict::Complete) && !old_copy.status.health.is_active() {
            return;
        }
        let new_copy = new.observe().await.unwrap_or(unknown);
        let policy = new.options.update.as_deref().cloned().unwrap_or_default();
        let policy = policy.with_start_period(new.options.start_period_seconds);
        let verdict = match progress.observe(old_copy.status, new_copy, &policy, began.elapsed()) {
            Some(MoveVerdict::Failed(reason)) if failure.is_none() => {
                tracing::warn!(unit = %new.unit, machine = %new.machine, %reason, "the new copy of a moved unit has failed; the local one keeps running");
                failure = Some(MoveVerdict::Failed(reason));
                failure.clone()
            }
            verdict @ Some(MoveVerdict::Complete) => verdict,
            Some(MoveVerdict::Failed(_)) | None => failure.clone(),
        };
        sender.send_if_modified(|sent| std::mem::replace(sent, verdict) != *sent);
        sleep(POLL_INTERVAL).await;
    }
}

/// Reads the health of a unit on one machine.
#[derive(Clone)]
struct CopyObserver {
    client: Client,
    unit: UnitName,
    machine: MachineId,
    /// Generation of the placement that the machine must have applied.
    generation: u64,
    machine_dir: Mirror,
    heartbeats: Mirror,
    /// Hash of the unit file from which `options` were read. The two copies may run different files.
    hash: String,
    options: UnitOptions,
}

impl CopyObserver {
    /// Returns `None` if the machine reports no state, or if the store has not answered.
    async fn observe(&mut self) -> Option<ObservedCopy> {
        let (snapshot, copy) = (self.snapshot()?, (self.unit.clone(), self.machine.clone()));
        let state = snapshot.states.valid(&copy).filter(|state| !state.hash.is_empty())?;
        if state.hash != self.hash {
            match self.client.get(&model::unit_file_key(&state.hash), &GetOptions::linearizable()).await {
                // The options were validated when the unit was submitted.
                Ok(file) => {
                    self.options = UnitOptions::parse(&self.unit, &file.node.value?).unwrap_or_default()
                }
                // A newer file has replaced it, so only systemd's state is left to judge by.
                Err(error) if error.is_not_found() => {}
                Err(error) => {
                    tracing::debug!(unit = %self.unit, %error, "cannot read the file of a moved unit; retrying");
                    sleep(RETRY_DELAY).await;
                    return None;
                }
            }
            self.hash.clone_from(&state.hash);
        }
        let needs_heartbeat = self.options.has_heartbeat;
        let goal = CopyGoal { generation: self.generation, needs_heartbeat, ..CopyGoal::default() };
        Some(ObservedCopy { status: snapshot.copy_status_for(&copy, goal), main_pid: state.main_pid })
    }

    /// Parses the records of this copy. Returns `None` until the mirrors have loaded.
    fn snapshot(&self) -> Option<Snapshot> {
        let (unit, id) = (&self.unit, &self.machine);
        let name = unit.as_str().parse().ok();
        let beats = name.iter().flat_map(|name| [machine_heartbeat_key(id, name), heartbeat_key(name, id)]);
        let keys = [model::machine_info_key(id), model::unit_state_key(id, unit)].into_iter().chain(beats);
        let (machine_dir, heartbeats) = (self.machine_dir.lock(), self.heartbeats.lock());
        let (own, shared) = (&machine_dir.tree()?.files, &heartbeats.tree()?.files);
        Some(Snapshot::from_files(
            keys.filter_map(|key| own.get_key_value(&key).or(shared.get_key_value(&key))),
        ))
    }
}
