//! Observes this machine's adopted units: checks their health, reports their state and derives their heartbeats. It only
//! reads from systemd.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, DeleteOptions, Mirror, PutOptions, WriteOp};
use muster_cluster::id_claim::MachineIdClaim;
use muster_heartbeat::probe::{HealthChecker, HealthMonitor, HealthThresholds};
use muster_heartbeat::rounds::wait_for_any_health_change;
use muster_heartbeat::statistics::HeartbeatStatistics;
use muster_heartbeat::supervise::{UnitHealth, unit_health};
use muster_model::RecordTime;
use muster_model::records::adoption::{
    self, AdoptedUnitReport, AdoptionRecord, MAX_ADOPTED_UNITS_PER_MACHINE,
};
use muster_model::records::heartbeat::{
    HeartbeatRecord, HeartbeatSource, ServiceInfo, machine_heartbeat_key,
};
use muster_model::records::unit::UnitState;
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_systemd::{BusError, Systemd, UnitChange, UnitStatus};

use super::key_sync::DesiredHeartbeat;
use super::unit_heartbeat::announced_address;
use crate::driver::DriverContext;
use crate::report;
use crate::units::crash_loop::CrashLoopDetector;

pub(crate) struct AdoptedUnitObserver {
    client: Client,
    systemd: Systemd,
    me: MachineId,
    /// The `since` timestamp in this agent's machine info. It identifies the agent process that wrote a report.
    agent_since: String,
    presence_ttl: Duration,
    id_claim: MachineIdClaim,
    records: Mirror,
    changes: broadcast::Receiver<UnitChange>,
    units: BTreeMap<UnitName, ObservedAdoptedUnit>,
    /// State reports of the adopted units from the latest systemd query, as serialized values by store key.
    reports: BTreeMap<String, String>,
    /// Reports known to be in the store, by key; `None` if they must be read again.
    stored_reports: Option<BTreeMap<String, String>>,
    /// Limits the warning about failed systemd queries to one until a query succeeds.
    query_log_throttle: LogThrottle,
    /// Whether systemd did not answer the latest query.
    pub(super) has_query_failed: bool,
}

#[derive(Default)]
struct ObservedAdoptedUnit {
    /// Store index of the record that registers this local unit as adopted by the cluster.
    record_index: u64,
    /// Why the adoption record is invalid, if it is.
    record_error: Option<String>,
    service_info: ServiceInfo,
    health: Option<HealthMonitor>,
    statistics: HeartbeatStatistics,
    restarts: CrashLoopDetector,
    is_disabled: bool,
    /// The service is inactive, and is meant to be started by its socket, which listens.
    awaits_connection: bool,
}

impl ObservedAdoptedUnit {
    fn health(&self, state: &UnitState) -> UnitHealth {
        let passes_checks = self.health.as_ref().is_none_or(HealthMonitor::is_healthy);
        let health = if self.awaits_connection { UnitHealth::Healthy } else { unit_health(&state.active) };
        health.with_check_result(passes_checks && self.record_error.is_none())
    }

    fn build_heartbeat(&mut self, state: &UnitState, ttl: Duration, now: Duration) -> DesiredHeartbeat {
        let health = self.health(state);
        self.statistics.observe(health == UnitHealth::Healthy, state.main_pid, ttl, now);
        let record = HeartbeatRecord {
            since: RecordTime::new(state.since.parse().unwrap_or_else(|_| wall_time())),
            ttl: ttl.as_secs(),
            source: HeartbeatSource::Agent,
            pid: state.main_pid,
            service_info: self.service_info.clone(),
            counters: self.statistics.values_to_publish(None, now).0,
            port_closed: self.health.as_ref().is_some_and(HealthMonitor::is_port_closed),
        };
        let failing = self.health.as_ref().filter(|monitor| !monitor.is_healthy());
        DesiredHeartbeat {
            unhealthy_seconds: failing.map_or(0, |monitor| monitor.unhealthy_for().as_secs()),
            health,
            value: serde_json::to_string(&record).unwrap_or_default(),
            ttl: ttl.as_secs(),
            has_own_ttl: false,
        }
    }
}

fn socket_of(service: &UnitName) -> Option<UnitName> {
    format!("{}.socket", service.as_str().strip_suffix(".service")?).parse().ok()
}

impl AdoptedUnitObserver {
    pub(crate) fn new(context: &DriverContext, agent_since: String, presence_ttl: Duration) -> Self {
        Self {
            client: context.client.clone(),
            systemd: context.systemd.clone(),
            me: context.machine_id.clone(),
            agent_since,
            presence_ttl,
            id_claim: context.id_claim.clone(),
            records: Mirror::open(&context.client, &adoption::records_dir(&context.machine_id)),
            changes: context.systemd.subscribe_to_changes(),
            units: BTreeMap::new(),
            reports: BTreeMap::new(),
            stored_reports: None,
            query_log_throttle: LogThrottle::log_once_until_reset(),
            has_query_failed: false,
        }
    }

    /// Returns the mirror of this machine's adoption records.
    pub(crate) fn records(&self) -> Mirror {
        self.records.clone()
    }

    /// Reads the state of the adopted units and adds their heartbeats to `wanted`. Returns false until the adoption
    /// records have loaded. Until then the caller must not write heartbeats, because it would delete the existing
    /// heartbeat keys of the adopted units.
    pub(super) async fn observe(
        &mut self,
        wanted: &mut BTreeMap<String, DesiredHeartbeat>,
        machine_dir: &Mirror,
        now: Duration,
    ) -> bool {
        let Some(records) = self.records.read(records_by_unit) else { return false };
        self.units
            .retain(|unit, it| records.get(unit).is_some_and(|file| file.modified_index == it.record_index));
        for (unit, file) in &records {
            if !self.units.contains_key(unit) {
                let is_disabled = matches!(self.systemd.starts_at_boot(unit).await, Ok(false));
                self.units.insert(
                    unit.clone(),
                    ObservedAdoptedUnit { is_disabled, ..self.start_observing(unit, file, machine_dir) },
                );
            }
        }
        self.reports.clear();
        self.has_query_failed = false;
        if records.is_empty() {
            return true;
        }
        let names: Vec<UnitName> = records.into_keys().collect();
        let reading = self.read_units(&names).await;
        match &reading {
            Ok(_) => drop(self.query_log_throttle.reset()),
            Err(error) if self.query_log_throttle.should_log_now() => {
                tracing::warn!(%error, "cannot read the state of adopted units; they count as unhealthy");
            }
            Err(_) => {}
        }
        self.has_query_failed = reading.is_err();
        let (statuses, awaiting_connection) = reading.unwrap_or_default();
        for (unit, observed) in &mut self.units {
            let mut state = match statuses.iter().find(|status| status.name == *unit) {
                Some(status) => {
                    // The next round of heartbeats observes again, and so ends a crash loop.
                    observed.restarts.observe(status, Instant::now(), wall_time());
                    let state = report::unit_state(status, None, None, describe_load_error(&status.load));
                    UnitState { crash_loop: observed.restarts.crash_loop(), ..state }
                }
                None => report::unknown_state(""),
            };
            observed.awaits_connection = awaiting_connection.contains(unit);
            state.unit_generation = observed.record_index;
            state.error = observed.record_error.clone().unwrap_or(state.error);
            if let Ok(name) = unit.as_str().parse() {
                let heartbeat = observed.build_heartbeat(&state, self.presence_ttl, now);
                wanted.insert(machine_heartbeat_key(&self.me, &name), heartbeat);
            }
            let failure = observed.health.as_ref().and_then(HealthMonitor::failure);
            state.failing_check = failure.filter(|_| state.active.is_running()).map(Box::new);
            state.refusing_address = observed.health.as_ref().and_then(HealthMonitor::refusing_address);
            let healthy = observed.health(&state) == UnitHealth::Healthy;
            let report = AdoptedUnitReport {
                state,
                healthy,
                disabled: observed.is_disabled,
                port_closed: observed.health.as_ref().is_some_and(HealthMonitor::is_port_closed),
                agent_since: self.agent_since.clone(),
            };
            let value = serde_json::to_string(&report).unwrap_or_default();
            self.reports.insert(adoption::report_key(&self.me, unit), value);
        }
        true
    }

    /// Reads the units `names`, and which of them only await a connection to their socket. An enabled service does not: it
    /// is meant to run, and the containers of a stopped docker are down although `docker.socket` listens.
    async fn read_units(
        &self,
        names: &[UnitName],
    ) -> Result<(Vec<UnitStatus>, BTreeSet<UnitName>), BusError> {
        let statuses = self.systemd.status(names).await?;
        let mut awaiting_connection = BTreeSet::new();
        for idle in statuses.iter().filter(|status| status.active.is_inactive() && status.load == "loaded") {
            let Some(socket) = socket_of(&idle.name) else { continue };
            let is_listening =
                self.systemd.status(&[socket]).await?.iter().any(|socket| socket.active.is_running());
            if is_listening && !self.systemd.is_enabled(&idle.name).await? {
                awaiting_connection.insert(idle.name.clone());
            }
        }
        Ok((statuses, awaiting_connection))
    }

    fn start_observing(
        &self,
        unit: &UnitName,
        file: &VersionedValue,
        machine_dir: &Mirror,
    ) -> ObservedAdoptedUnit {
        let observed =
            ObservedAdoptedUnit { record_index: file.modified_index, ..ObservedAdoptedUnit::default() };
        let options = serde_json::from_str::<AdoptionRecord>(&file.value)
            .map_err(|error| format!("cannot parse the adoption record: {error}"))
            .and_then(|record| record.heartbeat_options());
        let options = match options {
            Ok(options) => options,
            Err(error) => return ObservedAdoptedUnit { record_error: Some(error), ..observed },
        };
        let announced = announced_address(machine_dir, &self.me, &options);
        let checker = options.is_monitored().then(|| HealthChecker {
            systemd: Some((self.systemd.clone(), unit.clone())),
            uses_transient_units: false,
            checks: options.checks,
            options: options.check_options,
            interval: self.presence_ttl / 3,
            thresholds: HealthThresholds::default(),
            announced,
        });
        ObservedAdoptedUnit {
            service_info: options.service_info,
            health: checker.map(HealthMonitor::spawn),
            ..observed
        }
    }

    /// Writes the reports of the last observation to the store. Returns whether all writes succeeded.
    pub(super) async fn publish(&mut self, machine_dir: &Mirror) -> bool {
        // Read the reports again if the mirror disagrees, because an abandoned write may have taken effect.
        let directory = adoption::reports_dir(&self.me);
        let agrees = |tree: &DirectoryTree, stored: &BTreeMap<String, String>| {
            let reports = tree.files.iter().filter(|(key, _)| key.starts_with(&directory));
            !tree.exists || reports.map(|(key, file)| (key, &file.value)).eq(stored)
        };
        let stored = self
            .stored_reports
            .take()
            .filter(|stored| machine_dir.read(|tree| agrees(tree, stored)) != Some(false));
        match self.write_reports(stored, &self.reports).await {
            Ok(is_written) => self.stored_reports = is_written.then(|| self.reports.clone()),
            Err(error) => tracing::debug!(%error, "cannot report the state of adopted units; retrying"),
        }
        self.stored_reports.is_some()
    }

    /// Updates this machine's reports in the store from `stored` to `wanted`. Returns false, without writing, if this
    /// machine's registration may have expired.
    async fn write_reports(
        &self,
        stored: Option<BTreeMap<String, String>>,
        wanted: &BTreeMap<String, String>,
    ) -> Result<bool, ClientError> {
        let stored = match stored {
            Some(stored) => stored,
            None => {
                let files = self.client.read_tree(&adoption::reports_dir(&self.me)).await?.files;
                files.into_iter().map(|(key, file)| (key, file.value)).collect_map()
            }
        };
        let changed = wanted.iter().filter(|(key, value)| stored.get(*key) != Some(*value));
        let puts = changed.map(|(key, value)| {
            WriteOp::Put(key.clone(), PutOptions { value: Some(value.clone()), ..PutOptions::default() })
        });
        let released = stored.keys().filter(|key| !wanted.contains_key(*key));
        let deletes = released.map(|key| WriteOp::Delete(key.clone(), DeleteOptions::default()));
        let writes: Vec<WriteOp> = puts.chain(deletes).collect();
        if writes.is_empty() {
            return Ok(true);
        }
        if !self.id_claim.is_valid() {
            return Ok(false);
        }
        self.client.write_all(&writes).await.into_iter().try_for_each(|outcome| outcome.map(drop))?;
        Ok(true)
    }

    /// Waits until the adopted units or their states may have changed. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        loop {
            let has_units = !self.units.is_empty();
            let monitors = self.units.values_mut().filter_map(|unit| unit.health.as_mut()).collect();
            tokio::select! {
                () = wait_for_any_health_change(monitors) => return,
                // The store may have been restored from a backup, so read the stored reports again too.
                () = self.records.changed() => break,
                () = self.id_claim.changed() => break,
                change = self.changes.recv(), if has_units => match change {
                    Ok(UnitChange::Unit(unit)) if !self.units.contains_key(&unit) => {}
                    Ok(_) | Err(RecvError::Lagged(_)) => return,
                    Err(RecvError::Closed) => std::future::pending().await,
                },
            }
        }
        self.stored_reports = None;
    }
}

pub(crate) fn records_by_unit(tree: &DirectoryTree) -> BTreeMap<UnitName, VersionedValue> {
    let record =
        |(key, file): (&String, &VersionedValue)| Some((adoption::parse_record_key(key)?.1, file.clone()));
    tree.files.iter().filter_map(record).take(MAX_ADOPTED_UNITS_PER_MACHINE).collect_map()
}

/// Describes a load state in which systemd cannot start the unit. Returns an empty string for other states.
fn describe_load_error(load: &str) -> &'static str {
    match load {
        "not-found" => "the machine has no such unit",
        "masked" => "the unit is masked",
        "bad-setting" | "error" => "systemd cannot load the unit file",
        _ => "",
    }
}
