//! Builds unit statuses from `ListUnitsByNames` and per-unit properties.

use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::text::to_hex;
use muster_model::records::unit_event::describe_exit;

use super::{DbusServiceManager, unit_names};
use crate::Bus;
use crate::bus::{BusObject, SYSTEMD_BUS_NAME, SystemdUnitRow, UNIT_INTERFACE};
use crate::{BusError, Invocation, TimerRepetition, UnitStatus};

/// The `ExecMainCode` of a process that a signal has ended; see waitid(2).
const CLD_KILLED: i32 = 2;
/// Time that a run may take if `OnUnitInactiveSec=` counts from its end, so that it delays no other run.
const MAX_UNTIMED_RUN: Duration = Duration::from_secs(24 * 60 * 60);

impl DbusServiceManager {
    /// Queries systemd for `units`. Returns placeholder statuses for templates, which have no state in systemd, and
    /// `ListUnitsByNames` rows for all other units.
    pub(super) async fn list_units(
        &self,
        units: &[UnitName],
    ) -> Result<(Vec<UnitStatus>, Vec<SystemdUnitRow>), BusError> {
        let (templates, units): (Vec<UnitName>, Vec<UnitName>) =
            units.iter().cloned().partition(UnitName::is_template);
        let template = |unit| UnitStatus { load: "loaded".into(), ..UnitStatus::not_found(unit) };
        let templates = templates.into_iter().map(template).collect();
        if units.is_empty() {
            return Ok((templates, Vec::new()));
        }
        if let Some(rows) = self.list_units_by_names(&units).await? {
            return Ok((templates, rows));
        }
        let mut rows = Vec::new();
        for unit in units.chunks(1) {
            rows.extend(self.list_units_by_names(unit).await?.unwrap_or_default());
        }
        Ok((templates, rows))
    }

    /// Calls `ListUnitsByNames` and returns one row per unit. Each row carries the requested name, even if that name is
    /// an alias. Returns `None` if systemd omitted a row, as it does for an invalid name.
    async fn list_units_by_names(&self, units: &[UnitName]) -> Result<Option<Vec<SystemdUnitRow>>, BusError> {
        let mut rows: Vec<SystemdUnitRow> =
            self.call_manager("ListUnitsByNames", "", &unit_names(units)).await?;
        if rows.len() != units.len() {
            return Ok(None);
        }
        for (unit, (name, ..)) in units.iter().zip(&mut rows) {
            self.aliases.record(unit, std::mem::replace(name, unit.to_string()));
        }
        Ok(Some(rows))
    }

    /// Builds a full unit status from one row of `ListUnitsByNames`, by reading the remaining properties from systemd.
    pub(super) async fn full_status(&self, row: SystemdUnitRow) -> Result<Option<UnitStatus>, BusError> {
        let path = row.6.clone();
        let Some(status) = self.read_state(row).await? else { return Ok(None) };
        let unit = BusObject { service: SYSTEMD_BUS_NAME, path: path.as_str(), interface: UNIT_INTERFACE };
        Ok(Some(UnitStatus { invocation: self.read_invocation(unit, &status).await?, ..status }))
    }

    /// Returns `None` if the unit has changed since `status` began to be read, so that its fields may mix two runs.
    async fn read_invocation(
        &self,
        unit: BusObject<'_>,
        status: &UnitStatus,
    ) -> Result<Option<Invocation>, BusError> {
        if status.since_us == 0 {
            return Ok((status.sub == "dead").then(Invocation::default));
        }
        let (id, activated_us, sub, since_us): (Vec<u8>, u64, String, u64) = tokio::try_join!(
            biased;
            self.bus.property(unit, "InvocationID"),
            self.bus.property(unit, "ActiveEnterTimestamp"),
            self.bus.property(unit, "SubState"),
            self.bus.property(unit, "StateChangeTimestamp"),
        )?;
        // A unit that systemd has unloaded meanwhile has no timestamp, and no signal would prompt another read.
        let is_unchanged = sub == status.sub && [0, status.since_us].contains(&since_us);
        Ok(is_unchanged.then(|| Invocation { id: to_hex(&id), activated_us }))
    }

    fn is_referenced(&self, unit: &UnitName) -> bool {
        self.referenced_units.lock().expect("unit references lock poisoned").contains(unit)
    }

    async fn read_state(&self, row: SystemdUnitRow) -> Result<Option<UnitStatus>, BusError> {
        let (name, _, load, active, sub, _, path, job, job_type, _) = row;
        let Ok(name) = name.parse::<UnitName>() else { return Ok(None) };
        let object = |interface| BusObject { service: SYSTEMD_BUS_NAME, path: path.as_str(), interface };
        let unit = object(UNIT_INTERFACE);
        let (since_us, fragment, drop_ins) = match (load.as_str(), active.as_str()) {
            // Such a unit has no files, and systemd would search for them again at each query.
            ("not-found", "inactive") if !self.is_referenced(&name) => Default::default(),
            _ => tokio::try_join!(
                self.bus.property(unit, "StateChangeTimestamp"),
                self.bus.property(unit, "FragmentPath"),
                self.bus.property(unit, "DropInPaths"),
            )?,
        };
        let defaults = UnitStatus::not_found(name);
        let mut status = UnitStatus {
            load,
            active: active.into(),
            sub,
            since_us,
            fragment_path: fragment,
            drop_ins,
            ..defaults
        }
        .with_queued_job(&job_type);
        if status.load != "loaded" {
            self.last_exits.forget(&status.name);
            return Ok(Some(status));
        }
        if status.name.suffix() == "service" {
            if job_type == "start" {
                self.last_exits.record_start_job(&status.name, job);
            }
            self.read_service(object("org.freedesktop.systemd1.Service"), &mut status).await?;
        }
        if status.name.suffix() == "timer" {
            let timer = object("org.freedesktop.systemd1.Timer");
            let (target, elapsed_us, since_boot_us): (String, u64, u64) = tokio::try_join!(
                self.bus.property(timer, "Unit"),
                self.bus.property(timer, "LastTriggerUSec"),
                self.bus.property(timer, "LastTriggerUSecMonotonic"),
            )?;
            // A time that `Persistent=` has read from disk has no monotonic counterpart.
            status.elapsed_us = if since_boot_us > 0 { elapsed_us } else { 0 };
            status.triggered_unit = target.parse().ok();
            if status.sub == "running" {
                status.repetitions = read_repetitions(&self.bus, timer).await?;
            }
        }
        if status.active.is_inactive() {
            status.failed_condition = self.failed_condition(unit, &status.result).await?;
        }
        Ok(Some(status))
    }

    pub(super) async fn has_monotonic_times(&self, timer: &UnitName) -> Result<bool, BusError> {
        let path = self.load_unit(timer).await?;
        let object = BusObject {
            service: SYSTEMD_BUS_NAME,
            path: path.as_str(),
            interface: "org.freedesktop.systemd1.Timer",
        };
        Ok(!self.bus.property::<Vec<(String, u64, u64)>>(object, "TimersMonotonic").await?.is_empty())
    }

    async fn read_service(&self, service: BusObject<'_>, status: &mut UnitStatus) -> Result<(), BusError> {
        let (result, pid, restarts): (String, u32, u32) = tokio::try_join!(
            self.bus.property(service, "Result"),
            self.bus.property(service, "MainPID"),
            self.bus.property(service, "NRestarts")
        )?;
        status.main_pid = (pid != 0).then_some(pid);
        status.awaits_readiness = status.sub.starts_with("start")
            && self.bus.property::<String>(service, "Type").await? != "oneshot";
        if status.active.is_inactive() && result == "success" {
            let (kind, code): (String, i32) = tokio::try_join!(
                self.bus.property(service, "Type"),
                self.bus.property(service, "ExecMainCode")
            )?;
            status.was_killed = code == CLD_KILLED;
            if kind == "oneshot" {
                let (ended, remains): (u64, bool) = tokio::try_join!(
                    self.bus.property(service, "ExecMainExitTimestampMonotonic"),
                    self.bus.property(service, "RemainAfterExit"),
                )?;
                status.finished = ended != 0;
                status.is_unloaded_oneshot = !remains && status.since_us == 0;
            }
        }
        let is_restarting = status.sub.starts_with("auto-restart");
        if status.active.is_failed() || is_restarting {
            status.exit_status = Some(self.bus.property(service, "ExecMainStatus").await?);
        }
        if is_restarting || restarts > 0 {
            let queried = status.exit_status.and_then(|exit| describe_exit(&result, exit.into()));
            status.last_exit = queried.or(self.last_exits.follow(&status.name));
        } else if status.is_alive() {
            // The first restart can also be faster than a query.
            self.last_exits.follow(&status.name);
            status.previous_run = self.last_exits.previous_run(&status.name);
        } else {
            status.was_stopped = self.last_exits.was_stopped_or_forget(&status.name);
        }
        (status.result, status.restarts) = (result, restarts);
        Ok(())
    }

    /// Returns the condition that prevented the last start, or an empty string.
    async fn failed_condition(&self, unit: BusObject<'_>, result: &str) -> Result<String, BusError> {
        // `ConditionResult` is also false before the first evaluation, which may happen between the two reads.
        let evaluated_us: u64 = self.bus.property(unit, "ConditionTimestampMonotonic").await?;
        if evaluated_us == 0 || self.bus.property(unit, "ConditionResult").await? {
            return Ok(String::new());
        }
        // Fields: type, is triggering, is negated, parameter, state (negative if failed).
        let conditions: Vec<(String, bool, bool, String, i32)> =
            self.bus.property(unit, "Conditions").await?;
        let unmet = conditions.into_iter().find(|(.., state)| *state < 0);
        let other = if result == "exec-condition" {
            "ExecCondition="
        } else {
            "a Condition…= of its [Unit] section"
        };
        Ok(unmet.map_or_else(
            || other.into(),
            |(kind, _, negated, parameter, _)| {
                format!("{kind}={}{parameter}", if negated { "!" } else { "" })
            },
        ))
    }
}

pub(super) async fn read_repetitions(
    bus: &Bus,
    timer: BusObject<'_>,
) -> Result<Vec<TimerRepetition>, BusError> {
    // Fields: the setting, its value, and a next time that is outdated while the timer's unit runs.
    let calendars: Vec<(String, String, u64)> = bus.property(timer, "TimersCalendar").await?;
    let spans: Vec<(String, u64, u64)> = bus.property(timer, "TimersMonotonic").await?;
    let intervals = spans.into_iter().filter(|(setting, ..)| setting.starts_with("OnUnit"));
    let intervals = intervals.map(|(setting, span_us, _)| {
        let run = if setting.starts_with("OnUnitInactive") { MAX_UNTIMED_RUN } else { Duration::ZERO };
        TimerRepetition::Interval(run + Duration::from_micros(span_us))
    });
    Ok(calendars.into_iter().map(|(_, text, _)| TimerRepetition::Calendar(text)).chain(intervals).collect())
}
