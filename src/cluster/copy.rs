//! The one definition of a healthy copy. A *copy* is a unit on one machine.
//!
//! [`CopyStatus`] states facts. Budgets, updates, conditions, moves, reboots, problems and views each match on it, with
//! their own policy and timers.

use muster_base::ids::{MachineId, UnitName};
use muster_model::ActiveState;
use muster_model::records::heartbeat::HeartbeatRecord;
use muster_model::records::machine::MachineInfo;
use muster_model::records::unit::{AssignmentRecord, UnitRecord, UnitState};
use muster_model::records::update::GlobalCopy;

use super::snapshot::Snapshot;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyStatus {
    pub health: Health,
    pub lag: Lag,
    /// The store has a heartbeat of the present process. It outlasts a failed check by up to its TTL.
    pub has_heartbeat: bool,
    /// The copy has been told to leave service discovery, because it is about to stop.
    pub is_withdrawn: bool,
    /// The machine reports why it cannot bring the copy to its desired state.
    pub has_error: bool,
    /// One of systemd's `Condition…=` settings has kept the copy from starting.
    pub is_skipped: bool,
    pub port: PortState,
}

/// The state of the address and port that a copy announces to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    /// The port has not refused the latest probe, or is not probed.
    Open,
    /// The port has refused the latest probe. A service may open it after that of its check.
    Closed,
    /// The port keeps refusing, which is the problem `address_refused`.
    Refusing,
}

impl PortState {
    pub fn new(state: &UnitState, has_refused_latest_probe: bool) -> Self {
        match state.refusing_address {
            Some(_) => Self::Refusing,
            None if has_refused_latest_probe => Self::Closed,
            None => Self::Open,
        }
    }

    /// Returns whether a copy with this port may take over from one with the port `old`. If both refuse, clients lose nothing.
    pub fn can_replace(self, old: Self) -> bool {
        self == Self::Open || old != Self::Open
    }

    /// Returns the words that follow the copy's name in a message.
    pub fn description(self) -> &'static str {
        match self {
            Self::Open => "accepts clients",
            Self::Closed => "has not opened its port",
            Self::Refusing => "refuses clients",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// Active. With `Heartbeat=`, the present process sends one and passes its checks.
    Serving {
        pid: Option<u32>,
    },
    /// A oneshot service that has succeeded.
    Finished,
    Starting(StartStage),
    /// Active, but failing its check after its start period.
    Unhealthy,
    Down(DownCause),
    /// There is no report that can be trusted. The copy may be serving.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartStage {
    /// Activating, or not reported yet by a working agent.
    Activating,
    /// Active with neither a heartbeat nor a failed check. The copy may be serving, as a withdrawn one is.
    Unchecked,
    /// Active, and failing its check within its start period.
    WarmingUp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownCause {
    Refused,
    Failed,
    /// systemd's `Restart=` is about to start the copy again.
    Restarting,
    Stopping,
    Inactive,
}

/// The changes of a copy that its machine has not applied yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    pub file: bool,
    pub placement: bool,
    pub request: bool,
}

/// The unit file and the generations that a copy should run. A generation of 0 is met by every report.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyGoal<'a> {
    /// `None` accepts any file.
    pub hash: Option<&'a str>,
    pub generation: u64,
    pub unit_generation: u64,
    pub needs_heartbeat: bool,
}

impl<'a> CopyGoal<'a> {
    pub fn of_assignment(assignment: &'a AssignmentRecord, needs_heartbeat: bool) -> Self {
        let AssignmentRecord { hash, generation, unit_generation, .. } = assignment;
        Self { hash: Some(hash), generation: *generation, unit_generation: *unit_generation, needs_heartbeat }
    }
}

impl Lag {
    pub fn any(self) -> bool {
        self != Self::default()
    }
}

impl Health {
    pub fn is_serving(self) -> bool {
        matches!(self, Self::Serving { .. })
    }

    /// Returns whether systemd reports the copy as active, whatever its checks say.
    pub fn is_active(self) -> bool {
        match self {
            Self::Serving { .. } | Self::Unhealthy => true,
            Self::Starting(stage) => stage != StartStage::Activating,
            Self::Finished | Self::Down(_) | Self::Unknown => false,
        }
    }

    pub fn has_failed(self) -> bool {
        matches!(self, Self::Down(DownCause::Refused | DownCause::Failed | DownCause::Restarting))
    }

    /// Returns the health that a report shows by itself, whatever has become of its agent and its heartbeat.
    pub fn of_report(state: &UnitState) -> Self {
        Self::of_state(state, state.failing_check.is_some())
    }

    /// Returns the words that follow the copy's name in a message.
    pub fn description(self) -> &'static str {
        match self {
            Self::Serving { .. } => "is healthy",
            Self::Finished => "has finished",
            Self::Starting(StartStage::Activating) => "is starting",
            Self::Starting(StartStage::Unchecked | StartStage::WarmingUp) => {
                "has not passed its health check"
            }
            Self::Unhealthy => "fails its health check",
            Self::Down(DownCause::Refused) => "was refused by its machine",
            Self::Down(DownCause::Failed) => "has failed",
            Self::Down(DownCause::Restarting) => "exited and is being restarted by systemd",
            Self::Down(DownCause::Stopping) => "is stopping",
            Self::Down(DownCause::Inactive) => "is not running",
            Self::Unknown => "has not been reported by its machine",
        }
    }

    fn new(info: Option<&MachineInfo>, state: Option<&UnitState>, lacks_heartbeat: bool) -> Self {
        if info.is_none_or(|info| info.agent_stopped || info.registering) {
            return Self::Unknown;
        }
        state.map_or(Self::Starting(StartStage::Activating), |state| Self::of_state(state, lacks_heartbeat))
    }

    fn of_state(state: &UnitState, lacks_heartbeat: bool) -> Self {
        match state.active {
            _ if state.active.is_running() => match &state.failing_check {
                _ if state.unhealthy_check().is_some() || state.heartbeat_lost_at.is_some() => {
                    Self::Unhealthy
                }
                _ if !lacks_heartbeat => Self::Serving { pid: state.main_pid },
                Some(_) => Self::Starting(StartStage::WarmingUp),
                None => Self::Starting(StartStage::Unchecked),
            },
            _ if state.refused => Self::Down(DownCause::Refused),
            _ if state.sub.starts_with("auto-restart") => Self::Down(DownCause::Restarting),
            ActiveState::Activating => Self::Starting(StartStage::Activating),
            ActiveState::Deactivating => Self::Down(DownCause::Stopping),
            ActiveState::Failed => Self::Down(DownCause::Failed),
            ActiveState::Inactive if state.finished => Self::Finished,
            ActiveState::Inactive => Self::Down(DownCause::Inactive),
            _ => Self::Unknown,
        }
    }
}

impl CopyStatus {
    /// The status of a copy on a machine that is not registered.
    pub const UNKNOWN: Self = Self {
        health: Health::Unknown,
        lag: Lag { file: false, placement: false, request: false },
        has_heartbeat: false,
        is_withdrawn: false,
        has_error: false,
        is_skipped: false,
        port: PortState::Open,
    };

    /// Returns whether the copy serves, and has not been told to leave service discovery.
    pub fn is_in_service(&self) -> bool {
        self.health.is_serving() && !self.is_withdrawn
    }

    pub fn accepts_clients(&self) -> bool {
        self.health.is_serving() && self.port == PortState::Open
    }

    /// Returns whether the copy counts in a figure such as "2 of 3 healthy".
    pub fn is_healthy(&self) -> bool {
        self.is_in_service() || self.health == Health::Finished
    }
}

impl Snapshot {
    /// Returns the status of a copy. `record` is the unit's expanded record, or `None` if the unit has been removed.
    pub fn copy_status(&self, unit: &UnitName, id: &MachineId, record: Option<&UnitRecord>) -> CopyStatus {
        let copy = (unit.clone(), id.clone());
        let Some(record) = record else { return self.copy_status_for(&copy, CopyGoal::default()) };
        let placement = self.placements.valid(unit).filter(|_| !record.options.global);
        let (record, generation, unit_generation) = match placement.map(|it| (it, it.machine.as_ref())) {
            _ if record.options.global => {
                let global = GlobalCopy::new(record, self.assignments.valid(&copy));
                (global.record, global.generation, record.generation)
            }
            Some((placement, Some(placed))) if placed == id => {
                (record, placement.generation, record.generation)
            }
            // A unit that waits for a machine keeps running as it is; new requests and steps do not reach it.
            Some((_, None)) => (record, 0, 0),
            // The old copy of a move follows no version.
            _ => (record, 0, record.generation),
        };
        let needs_heartbeat = record.options.has_heartbeat;
        let goal = CopyGoal { hash: Some(&record.hash), generation, unit_generation, needs_heartbeat };
        self.copy_status_for(&copy, goal)
    }

    /// Like [`Self::copy_status`], for a reader that has only the records of the copy's machine.
    pub fn copy_status_for(&self, copy: &(UnitName, MachineId), goal: CopyGoal<'_>) -> CopyStatus {
        let (unit, id) = copy;
        let (info, state) = (self.machines.valid(id), self.states.valid(copy));
        let Some(state) = state else {
            return CopyStatus { health: Health::new(info, None, true), ..CopyStatus::UNKNOWN };
        };
        let heartbeat = self.heartbeat_of(unit, id).filter(|beat| beat.pid == state.main_pid);
        let has_heartbeat = heartbeat.is_some();
        // A reader that has only the records of one machine may not know whether the unit has a heartbeat.
        let needs_heartbeat = goal.needs_heartbeat || state.failing_check.is_some();
        CopyStatus {
            health: Health::new(info, Some(state), needs_heartbeat && !has_heartbeat),
            lag: Lag {
                file: goal.hash.is_some_and(|hash| hash != state.hash),
                placement: state.generation < goal.generation,
                request: state.unit_generation < goal.unit_generation,
            },
            has_heartbeat,
            is_withdrawn: state.withdrawn
                || self
                    .withdrawals
                    .valid(id)
                    .zip(info)
                    .is_some_and(|(it, info)| it.withholds(unit, &info.boot_id)),
            has_error: !state.error.is_empty(),
            is_skipped: state.is_skipped_by_systemd(),
            port: PortState::new(state, heartbeat.is_some_and(|beat| beat.port_closed)),
        }
    }

    /// Returns the heartbeat that a machine sends under a unit's name.
    pub fn heartbeat_of(&self, unit: &UnitName, id: &MachineId) -> Option<&HeartbeatRecord> {
        let name = (unit.as_str().parse().ok()?, id.clone());
        self.machine_heartbeats.valid(&name).or_else(|| self.heartbeats.valid(&name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const CHECK: &str = r#"{"error":"refused","since":"2030-01-01T00:00:00Z"}"#;

    fn merged(mut base: Value, changes: Value) -> Value {
        base.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        base
    }

    /// Returns the status of `a.service`, which is active with pid 7 on m1 unless `state` says otherwise.
    fn status(info: Value, state: Value, others: &[(&str, Value)]) -> CopyStatus {
        let machine = json!({"id": "m1", "hostname": "m1", "boot_id": "b"});
        let active = json!({"load": "loaded", "active": "active", "sub": "running", "hash": "h",
            "generation": 5, "request": 2, "main_pid": 7});
        let own = [
            ("machines/m1/info", merged(machine, info)),
            ("machines/m1/units/a.service", merged(active, state)),
            ("schedule/a.service", json!({"machine": "m1", "generation": 5, "reason": "", "since": ""})),
        ];
        let values = own.iter().chain(others).map(|(key, value)| (format!("/muster/{key}"), value));
        let mut record: UnitRecord =
            serde_json::from_str(r#"{"hash":"h","options":{},"desired":"launched","generation":2}"#).unwrap();
        record.options.has_heartbeat = true;
        Snapshot::from_values(values).copy_status(
            &"a.service".parse().unwrap(),
            &"m1".parse().unwrap(),
            Some(&record),
        )
    }

    fn beat(pid: u32) -> Value {
        json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent", "pid": pid})
    }

    #[test]
    fn a_copy_serves_only_with_a_heartbeat_of_its_present_process() {
        let health = |key, pid| status(json!({}), json!({}), &[(key, beat(pid))]).health;
        for key in ["machines/m1/beats/a.service", "heartbeats/a.service/m1"] {
            assert_eq!(health(key, 7), Health::Serving { pid: Some(7) });
            assert_eq!(health(key, 6), Health::Starting(StartStage::Unchecked));
        }
    }

    #[test]
    fn a_failed_check_counts_before_the_heartbeat_expires() {
        let check: Value = serde_json::from_str(CHECK).unwrap();
        let failing =
            status(json!({}), json!({"failing_check": check}), &[("heartbeats/a.service/m1", beat(7))]);
        assert_eq!((failing.health, failing.has_heartbeat), (Health::Unhealthy, true));
        let starting = json!({"failing_check": merged(check, json!({"starting": true}))});
        assert_eq!(status(json!({}), starting, &[]).health, Health::Starting(StartStage::WarmingUp));
    }

    #[test]
    fn the_machine_decides_what_a_missing_heartbeat_means() {
        let health = |info| status(info, json!({}), &[]).health;
        assert_eq!(health(json!({})), Health::Starting(StartStage::Unchecked));
        assert_eq!(health(json!({"agent_stopped": true})), Health::Unknown);
        assert_eq!(health(json!({"registering": true})), Health::Unknown);
    }

    #[test]
    fn lag_names_what_the_machine_has_not_applied() {
        let lag = |state| status(json!({}), state, &[]).lag;
        assert!(!lag(json!({})).any());
        assert_eq!(lag(json!({"hash": "old"})), Lag { file: true, ..Lag::default() });
        assert_eq!(lag(json!({"generation": 4})), Lag { placement: true, ..Lag::default() });
        assert_eq!(lag(json!({"request": 1})), Lag { request: true, ..Lag::default() });
    }

    #[test]
    fn a_planned_stop_and_a_reboot_can_withdraw_a_copy() {
        let is_withdrawn = |state, others: &[_]| status(json!({}), state, others).is_withdrawn;
        assert!(is_withdrawn(json!({"withdrawn": true}), &[]));
        let for_reboot = |boot_id| json!({"boot_id": boot_id, "units": {"a.service": "a"}});
        assert!(is_withdrawn(json!({}), &[("assignments/m1/withdrawn", for_reboot("b"))]));
        assert!(!is_withdrawn(json!({}), &[("assignments/m1/withdrawn", for_reboot("earlier"))]));
    }
}
