//! Sends heartbeats for managed units with `Heartbeat=`, adopted units, and host units listed in the agent's settings.

mod adopted;
mod health_history;
mod key_sync;
mod loading;
mod serving;
mod stop_requests;
mod stored_keys;
mod stored_options;
mod unit_heartbeat;
mod withdrawn;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::backoff::Backoff;
use muster_base::util::collect::CollectMap;
use muster_base::util::error_chain::format_error_chain;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, Mirror};
use muster_cluster::id_claim::MachineIdClaim;
use muster_config::AgentSettings;
use muster_heartbeat::probe::HealthMonitor;
use muster_heartbeat::rounds::{HeartbeatLoop, run_heartbeat_loop, wait_for_any_health_change};
use muster_heartbeat::supervise::{self, FINAL_HEARTBEAT_TIMEOUT, UnitHealth, unit_health};
use muster_model::ActiveState;
use muster_model::RecordTime;
use muster_model::records::heartbeat::{
    HeartbeatName, HeartbeatRecord, HeartbeatSource, ServiceInfo, heartbeat_key, machine_heartbeat_key,
};
use muster_model::records::unit::UnitState;
use muster_schedule::first_seen::FirstSeenTracker;
use muster_systemd::Systemd;

use super::driver::{DriverContext, HealthReports, LostHeartbeat};
use super::presence::UnitStates;
use super::report;
use super::stops::{SharedStops, StopProtocol};
use super::units::files::AgentFiles;
use health_history::InvocationKey;
use key_sync::{DesiredHeartbeat, HeartbeatKeyCache};
use unit_heartbeat::{UnitHeartbeat, current_invocation};

pub(super) use adopted::{AdoptedUnitObserver, records_by_unit as adoption_records};

/// Maximum time between two updates of the unit heartbeats. This limits the delay if a change notification is missed.
const MAX_UPDATE_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct UnitHeartbeatSender {
    client: Client,
    systemd: Systemd,
    me: MachineId,
    boot_id: String,
    presence_ttl: Duration,
    /// Tells whether this machine still owns its machine id in the store. Heartbeats are written only while it does.
    id_claim: MachineIdClaim,
    /// The states of the units that the agent runs.
    states: watch::Receiver<UnitStates>,
    /// Local copy of this machine's assignment records, read to find the units that must leave service discovery.
    assignments: Mirror,
    /// Local copy of this machine's directory, which reveals writes that took effect late.
    directory: Mirror,
    stops: SharedStops,
    /// Time at which to read the scheduler lease, while a stop waits for its permit.
    lease_poll_at: Option<Instant>,
    files: AgentFiles,
    /// Local, non-cluster units for which the agent also sends heartbeats.
    host_units: Vec<UnitName>,
    query_log_throttle: LogThrottle,
    health_reports: watch::Sender<HealthReports>,
    /// Tracks how long each unit has been unhealthy. The time resets when the unit restarts.
    unhealthy: FirstSeenTracker<(UnitName, InvocationKey)>,
    epoch: Instant,
}

/// Heartbeat state of each unit, paired with the hash of the unit file from which the heartbeat options were read. The
/// state is `None` if the unit has no heartbeat.
type UnitHeartbeats = BTreeMap<UnitName, (String, Option<UnitHeartbeat>)>;

impl UnitHeartbeatSender {
    /// Creates the sender. It reads unit states from `published` and reports lost heartbeats on `health_reports`.
    pub(crate) fn new(
        context: &DriverContext,
        settings: &AgentSettings,
        directory: Mirror,
        published: watch::Receiver<UnitStates>,
        health_reports: watch::Sender<HealthReports>,
    ) -> Self {
        Self {
            client: context.client.clone(),
            systemd: context.systemd.clone(),
            me: context.machine_id.clone(),
            boot_id: context.boot_id.clone(),
            presence_ttl: settings.presence_ttl,
            id_claim: context.id_claim.clone(),
            states: published,
            assignments: context.assignments.clone(),
            directory,
            stops: context.stops.clone(),
            lease_poll_at: None,
            files: context.files.clone(),
            host_units: settings.heartbeat_units.clone(),
            query_log_throttle: LogThrottle::log_once_until_reset(),
            health_reports,
            unhealthy: FirstSeenTracker::default(),
            epoch: Instant::now(),
        }
    }

    /// Sends unit heartbeats until the future `other` completes. Afterwards, deletes the heartbeat keys if the machine
    /// is shutting down. If only the agent exits, the keys stay in the store for the next agent process.
    pub(crate) async fn run_until<T>(
        self,
        adopted: AdoptedUnitObserver,
        other: impl Future<Output = T>,
    ) -> T {
        let (systemd, host_units) = (self.systemd.clone(), self.host_units.clone());
        let (heartbeats, host_states, keys) = Default::default();
        let backoff = Backoff::for_ttl_refresh(self.presence_ttl);
        let mut rounds = AgentHeartbeatLoop {
            sender: self,
            adopted,
            heartbeats,
            host_states,
            keys,
            keys_loaded: false,
            backoff,
        };
        let ended = tokio::select! {
            ended = other => ended,
            never = run_heartbeat_loop(&mut rounds, &systemd, &host_units) => never,
        };
        let cleanup = async {
            if rounds.sender.id_claim.is_valid() && systemd.is_shutting_down().await {
                rounds.sender.write_keys(&mut rounds.keys, &BTreeMap::new()).await;
            }
        };
        // If the deletion fails, the keys expire.
        let _ = timeout(FINAL_HEARTBEAT_TIMEOUT, cleanup).await;
        ended
    }

    /// Reports the failing checks, and the units that have been unhealthy for so long that their heartbeat counts as
    /// lost. Returns the time until the next check.
    fn report_health(&mut self, states: &UnitStates, heartbeats: &mut UnitHeartbeats) -> Duration {
        let timeout = |(unit, state): (&UnitName, &UnitState)| {
            let heartbeat = heartbeats.get(unit)?.1.as_ref().filter(|one| !one.on_lost.takes_no_action())?;
            let timeout = heartbeat.max_unhealthy_duration(state, self.presence_ttl)?;
            Some(((unit.clone(), current_invocation(state)), timeout))
        };
        let timeout: BTreeMap<(UnitName, InvocationKey), Duration> =
            states.iter().filter_map(timeout).collect_map();
        let unhealthy = self.unhealthy.update(timeout.keys().cloned().collect(), self.epoch.elapsed());
        let (mut losses, mut next) = (BTreeMap::new(), MAX_UPDATE_INTERVAL);
        for (unit_run, time) in unhealthy {
            let left =
                timeout.get(&unit_run).map_or(MAX_UPDATE_INTERVAL, |timeout| timeout.saturating_sub(time));
            let (unit, _) = unit_run;
            let Some((_, Some(heartbeat))) = heartbeats.get_mut(&unit) else { continue };
            if left.is_zero() {
                heartbeat.history.mark_lost();
                let began = RecordTime::new(wall_time().checked_sub(time).unwrap_or_else(|_| wall_time()));
                let since = self.health_reports.borrow().lost.get(&unit).map_or(began, |loss| loss.since);
                losses.insert(unit, LostHeartbeat { on_lost: heartbeat.on_lost.clone(), since });
            } else {
                next = next.min(left);
            }
        }
        let failing = heartbeats.iter().filter_map(|(unit, (_, heartbeat))| {
            Some((unit.clone(), Box::new(heartbeat.as_ref()?.history.failing_check.clone()?)))
        });
        let refusing = heartbeats.iter().filter_map(|(unit, (_, heartbeat))| {
            Some((unit.clone(), heartbeat.as_ref()?.health.as_ref()?.refusing_address()?))
        });
        let (failing_checks, refusing_addresses) = (failing.collect_map(), refusing.collect_map());
        let reports = HealthReports { lost: losses, failing_checks, refusing_addresses };
        self.health_reports.send_if_modified(|known| {
            let differs = *known != reports;
            *known = reports;
            differs
        });
        next
    }

    /// Removes from `wanted` the heartbeats of the units that are about to stop.
    fn remove_withheld(&self, states: &UnitStates, wanted: &mut BTreeMap<String, DesiredHeartbeat>) {
        let withdrawn =
            self.assignments.read(|tree| withdrawn::withdrawn_units(&self.me, &self.boot_id, tree, states));
        let withheld = withdrawn.into_iter().flatten().chain(self.stops.read(StopProtocol::withheld_copies));
        for name in withheld.filter_map(|unit| unit.as_str().parse().ok()) {
            wanted.remove(&heartbeat_key(&name, &self.me));
            wanted.remove(&machine_heartbeat_key(&self.me, &name));
        }
    }

    /// Runs file I/O on tokio's blocking pool. The calling task must not block, because it also renews the scheduler's
    /// lease.
    async fn run_blocking_file_io<T: Send + 'static>(
        &self,
        unit: &UnitName,
        access: impl FnOnce(&AgentFiles, &UnitName) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (files, unit) = (self.files.clone(), unit.clone());
        muster_base::process::run_blocking(move || access(&files, &unit)).await
    }

    /// Updates the states of the local, non-cluster units that have heartbeats. If systemd does not answer, marks each
    /// unit's active state as unknown and returns false.
    async fn update_host_unit_states(&self, states: &mut UnitStates) -> bool {
        if self.host_units.is_empty() {
            return true;
        }
        match self.systemd.status(&self.host_units).await {
            Ok(statuses) => {
                let state = |status: muster_systemd::UnitStatus| {
                    (status.name.clone(), report::unit_state(&status, None, None, ""))
                };
                *states = statuses.into_iter().map(state).collect_map();
                self.query_log_throttle.reset();
                true
            }
            Err(error) => {
                if self.query_log_throttle.should_log_now() {
                    tracing::warn!(%error, "cannot read the state of local units; their heartbeats may expire");
                }
                // With an unknown active state, a heartbeat key is left to expire and is not deleted at once.
                let unknown = |(unit, state)| (unit, UnitState { active: ActiveState::unknown(), ..state });
                let all = self.host_units.iter().map(|unit| (unit.clone(), report::unknown_state("")));
                *states = all.chain(std::mem::take(states).into_iter().map(unknown)).collect_map();
                false
            }
        }
    }

    /// Returns the key and desired value of a unit's heartbeat, or `None` if the unit name is not a valid heartbeat
    /// name.
    async fn desired_heartbeat(
        &self,
        unit: &UnitName,
        state: &UnitState,
        heartbeat: &mut UnitHeartbeat,
        now: Duration,
    ) -> Option<(String, DesiredHeartbeat)> {
        let name: HeartbeatName = unit.as_str().parse().ok()?;
        let presence_ttl = self.presence_ttl.as_secs();
        let ttl = heartbeat.options.ttl.unwrap_or(presence_ttl);
        let is_healthy = heartbeat.is_healthy();
        let systemd_health = unit_health(&state.active);
        let verdict = systemd_health.with_check_result(is_healthy);
        heartbeat.statistics.observe(
            verdict == UnitHealth::Healthy,
            state.main_pid,
            Duration::from_secs(ttl),
            now,
        );
        let (counts, status) = heartbeat.statistics.values_to_publish(heartbeat.status_text.clone(), now);
        let beat = HeartbeatRecord {
            since: state.since.parse().map_or_else(|_| RecordTime::new(wall_time()), RecordTime::new),
            ttl,
            source: HeartbeatSource::Agent,
            pid: state.main_pid,
            service_info: ServiceInfo { status, ..heartbeat.options.service_info.clone() },
            counters: counts,
            port_closed: heartbeat.health.as_ref().is_some_and(HealthMonitor::is_port_closed),
        };
        // Keys in the machine's directory expire with that directory, so store a heartbeat with a longer TTL outside it.
        let key = if ttl > presence_ttl {
            heartbeat_key(&name, &self.me)
        } else {
            machine_heartbeat_key(&self.me, &name)
        };
        let unhealthy_seconds = match &heartbeat.health {
            // If a health check fails, count from the last successful check, because the failure may be older than its
            // detection. If the unit has exited, count from now, because systemd reports exits at once.
            Some(health) if !is_healthy && systemd_health == UnitHealth::Healthy => {
                health.unhealthy_for().as_secs()
            }
            _ => 0,
        };
        let entry = DesiredHeartbeat {
            unhealthy_seconds,
            health: verdict,
            value: serde_json::to_string(&beat).ok()?,
            ttl,
            has_own_ttl: ttl != presence_ttl,
        };
        Some((key, entry))
    }

    /// Records the results of the units' checks. Returns the time until the next start period ends.
    async fn record_check_results(&self, states: &UnitStates, heartbeats: &mut UnitHeartbeats) -> Duration {
        let mut next = MAX_UPDATE_INTERVAL;
        for (unit, state) in states {
            let Some((_, Some(heartbeat))) = heartbeats.get_mut(unit) else { continue };
            let (has_changed, start_period_left) = heartbeat.record_checks(state, self.epoch.elapsed());
            next = next.min(start_period_left.unwrap_or(next));
            if has_changed {
                self.save_history(unit, heartbeat).await;
            }
        }
        next
    }

    /// Saves a unit's health history to disk, so that it survives an agent restart.
    async fn save_history(&self, unit: &UnitName, heartbeat: &UnitHeartbeat) {
        let serialized = serde_json::to_string(&heartbeat.history).unwrap_or_default();
        let write = self.run_blocking_file_io(unit, move |files, unit| {
            files.write_health_history(unit, &serialized).map_err(io::Error::other)
        });
        if let Err(error) = write.await {
            tracing::warn!(
                error = %format_error_chain(&error), %unit,
                "cannot save the heartbeat history; a restarted agent may overlook a lost heartbeat"
            );
        }
    }
}

/// State of the loop that periodically writes the heartbeats of this machine's units.
struct AgentHeartbeatLoop {
    sender: UnitHeartbeatSender,
    adopted: AdoptedUnitObserver,
    heartbeats: UnitHeartbeats,
    host_states: UnitStates,
    keys: HeartbeatKeyCache,
    /// Whether this machine's existing heartbeat keys have been read from the store. This must happen before the first
    /// write, so that stale keys from an earlier agent process are found and deleted.
    keys_loaded: bool,
    backoff: Backoff,
}

impl HeartbeatLoop for AgentHeartbeatLoop {
    async fn update_heartbeats(&mut self) -> Instant {
        let Self { sender, adopted, heartbeats, host_states, keys, keys_loaded, backoff } = self;
        let states = sender.states.borrow_and_update().clone();
        let has_options = sender.load_unit_options(&states, heartbeats).await;
        let has_host_states = sender.update_host_unit_states(host_states).await;
        let start_period_left = sender.record_check_results(&states, heartbeats).await;
        let (mut wanted, mut unchecked) = (BTreeMap::new(), BTreeSet::new());
        let mut interval = MAX_UPDATE_INTERVAL;
        for (unit, state) in states.iter().chain(&*host_states) {
            let Some((_, Some(heartbeat))) = heartbeats.get_mut(unit) else { continue };
            let time = sender.epoch.elapsed();
            if heartbeat.statistics.is_publish_due(time) {
                let text = supervise::status_text(&sender.systemd, unit).await;
                heartbeat.status_text = text.filter(|_| !sender.files.has_secrets(unit));
            }
            let Some((key, entry)) = sender.desired_heartbeat(unit, state, heartbeat, time).await else {
                continue;
            };
            if entry.has_own_ttl {
                interval = interval.min(entry.refresh_interval());
            }
            unchecked.extend(heartbeat.is_unchecked(state).then_some(unit));
            wanted.insert(key, entry);
        }
        let has_adoptions_loaded =
            adopted.observe(&mut wanted, &sender.directory, sender.epoch.elapsed()).await;
        sender
            .stops
            .update(|stops, _| stops.observe_copies(stop_requests::observed_copies(&wanted, &unchecked)));
        if !has_options || !has_host_states || adopted.has_query_failed {
            interval = interval.min(sender.presence_ttl / 3);
        }
        let next =
            Instant::now() + interval.min(start_period_left).min(sender.report_health(&states, heartbeats));
        // Contact the store only while this machine owns its machine id. Until then, each retry only checks for that
        // ownership.
        let is_valid = has_adoptions_loaded && sender.id_claim.is_valid();
        if is_valid && !*keys_loaded {
            let loaded = sender.load_keys(keys, &wanted).await;
            *keys_loaded = loaded
                .inspect_err(|error| tracing::debug!(%error, "cannot list existing heartbeat keys; retrying"))
                .is_ok();
        }
        if is_valid && *keys_loaded {
            let has_permits = sender.receive_permits().await;
            // No await may lie between this and `write_keys`, or the driver could stop a copy that is about to be listed.
            sender.remove_withheld(&states, &mut wanted);
            wanted.extend(sender.serving_record(keys, &wanted, &states, &unchecked));
            let is_written = sender.write_keys(keys, &wanted).await & sender.write_requests(keys).await;
            if is_written && has_permits && adopted.publish(&sender.directory).await {
                backoff.reset();
                let refresh_at = keys.next_refresh(&wanted).map(|due| sender.epoch + due);
                return refresh_at.into_iter().chain(sender.lease_poll_at).fold(next, Instant::min);
            }
        }
        // Retry within a third of the shortest refresh interval. The backoff alone could outlast a heartbeat with a
        // short TTL, because the backoff is scaled to the TTL of the machine's registration.
        next.min(Instant::now() + backoff.next_delay().min(interval / 3))
    }

    async fn changed(&mut self) {
        let monitors = self
            .heartbeats
            .values_mut()
            .filter_map(|(_, heartbeat)| heartbeat.as_mut()?.health.as_mut())
            .collect();
        tokio::select! {
            () = wait_for_any_health_change(monitors) => {}
            () = self.adopted.changed() => {}
            () = self.sender.id_claim.changed() => self.keys_loaded = false,
            () = self.sender.assignments.changed() => {}
            () = self.sender.directory.changed() => {}
            () = self.sender.stops.changed() => {}
            // An error means that the agent is shutting down.
            Ok(()) = self.sender.states.changed() => {}
        }
    }
}
