//! The state of a group's latest patch rollout, per machine and per package.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use serde::Serialize;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::patch::{PatchMember, PatchRecordError, PatchRecords};
use muster_model::RecordTime;
use muster_model::records::host_containers::host_unit_label;
use muster_model::records::patch::{
    MachinePatchState, PatchReport, PatchSchedule, RolloutProgress, RolloutStage,
};
use muster_model::records::reboot::RebootPhase;

#[derive(Clone, Debug, Default, Serialize)]
pub struct PatchStatus {
    pub group: String,
    pub rollout: Option<RolloutProgress>,
    /// Whether the scheduler has yet to see the rollout.
    pub awaits_scheduler: bool,
    /// Whether a present machine is installing, which it may still do after a cancellation.
    pub is_installing: bool,
    pub schedule: Option<PatchSchedule>,
    /// `None` also while a rollout blocks the schedule.
    pub next_scheduled: Option<RecordTime>,
    pub security_schedule: Option<PatchSchedule>,
    pub next_security_scheduled: Option<RecordTime>,
    /// The machines in the order of their waves.
    pub machines: Vec<PatchMachineRow>,
    pub packages: Vec<PackageRow>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PatchMachineRow {
    pub machine: MachineId,
    pub hostname: String,
    /// Number of the machine's wave, from 1.
    pub wave: Option<usize>,
    /// Whether the machine tries updates that no earlier wave has.
    pub is_canary: bool,
    pub state: String,
    pub note: String,
    /// Last lines of a failed driver.
    pub output: Vec<String>,
    pub other_installers: Vec<String>,
    /// Findings of the freeze, such as packages that are kept back.
    pub remarks: Vec<String>,
    /// Set once the machine has frozen its updates.
    pub platform: Option<String>,
    /// Packages whose update cannot be installed.
    pub kept_back: BTreeSet<String>,
    /// Packages that an operator holds, although they have a security fix.
    pub held_fixes: BTreeSet<String>,
    /// Why updates that were installed before the freeze are not in effect, until the machine is patched.
    pub reboot_reason: Option<String>,
    /// Services that run, and would not come back after a reboot.
    pub unenabled_services: BTreeSet<UnitName>,
    /// The package sources that cannot be read, each with the reason.
    pub failed_sources: BTreeMap<String, String>,
    /// Number of frozen updates, and how many of them are security updates. Both are set with the packages.
    pub updates: usize,
    pub security_updates: usize,
    #[serde(skip)]
    security_packages: BTreeSet<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct PackageRow {
    pub name: String,
    pub version: String,
    pub platform: String,
    pub machines: Vec<MachineId>,
    /// Whether a canary installs this version.
    pub has_canary: bool,
    pub is_security: bool,
}

impl PatchStatus {
    /// Reads everything but the packages.
    pub fn read(records: &PatchRecords) -> BoxFuture<'_, Result<Self, PatchRecordError>> {
        Box::pin(async move {
            let stored = records.read_rollout().await?;
            let next_time = |schedule: &Option<PatchSchedule>| {
                stored.next_scheduled_time(schedule.as_ref()?).map(RecordTime::new)
            };
            let mut status = Self {
                group: records.group.to_string(),
                rollout: stored.current(),
                next_scheduled: next_time(&stored.schedules.all),
                next_security_scheduled: next_time(&stored.schedules.security),
                schedule: stored.schedules.all,
                security_schedule: stored.schedules.security,
                ..Self::default()
            };
            if let Some(rollout) = &status.rollout {
                status.awaits_scheduler = !rollout.has_ended()
                    && stored.progress.is_none_or(|it| it.order.number != rollout.order.number);
                let mut members = records.members(&rollout.order).await?;
                let ignored = muster_cluster::read_ignored_units(&records.client).await?;
                members.values_mut().for_each(|member| member.info.host.leave_out(&ignored));
                status.is_installing = members.values().any(PatchMember::is_installing);
                status.machines =
                    members.into_iter().map(|(id, member)| machine_row(rollout, id, member)).collect();
                status
                    .machines
                    .sort_by_cached_key(|row| (row.wave.is_none(), row.wave, row.hostname.clone()));
            }
            Ok(status)
        })
    }

    /// Adds the packages of the machines that are in a wave.
    pub async fn with_packages(mut self, records: &PatchRecords) -> Result<Self, PatchRecordError> {
        let (frozen, mut rows) = (records.packages().await?, BTreeMap::new());
        for machine in &mut self.machines {
            let Some(platform) = machine.wave.and(machine.platform.as_ref()) else { continue };
            for (name, version) in frozen.get(&machine.machine).into_iter().flatten() {
                let row = rows.entry((name, version, platform)).or_insert_with(|| PackageRow {
                    name: name.clone(),
                    version: version.clone(),
                    platform: platform.clone(),
                    machines: Vec::new(),
                    has_canary: false,
                    is_security: false,
                });
                let is_security = machine.security_packages.contains(name);
                machine.updates += 1;
                machine.security_updates += usize::from(is_security);
                row.is_security |= is_security;
                row.machines.push(machine.machine.clone());
                row.has_canary |= machine.is_canary;
            }
        }
        self.packages = rows.into_values().collect();
        Ok(self)
    }
}

fn machine_row(rollout: &RolloutProgress, id: MachineId, member: PatchMember) -> PatchMachineRow {
    let wave = rollout.waves.iter().position(|wave| wave.contains(&id));
    let failure = member.report.as_ref().and_then(|report| report.failure_in(&rollout.order));
    let is_culprit = rollout.stop.as_ref().is_some_and(|stop| stop.machine.as_ref() == Some(&id));
    let (state, note) = match (rollout.excluded.get(&id), failure) {
        (Some(cause), _) => (cause.state().into(), member.describe_exclusion(cause, &rollout.order)),
        (None, Some(failure)) => ("failed".into(), failure.reason.clone()),
        (None, None) if is_culprit => ("failed".into(), String::new()),
        (None, None) => describe_step(rollout, &member, wave),
    };
    let host = member.info.host;
    let unpatched = member.report.as_ref().filter(|report| report.state < MachinePatchState::Patched);
    let mut remarks = member.report.as_ref().map(freeze_remarks).unwrap_or_default();
    remarks.extend(host.describe_unenabled_services());
    remarks
        .extend(host.failed_sources.iter().map(|(source, reason)| format!("cannot read {source}: {reason}")));
    PatchMachineRow {
        is_canary: rollout.is_canary(&id),
        machine: id,
        remarks,
        reboot_reason: unpatched.and_then(|report| report.reboot_reason.clone()),
        unenabled_services: host.unenabled_services,
        failed_sources: host.failed_sources,
        wave: wave.map(|index| index + 1),
        state,
        note,
        output: failure.map(|failure| failure.output.clone()).unwrap_or_default(),
        kept_back: member.report.as_ref().map(|report| report.kept_back.clone()).unwrap_or_default(),
        held_fixes: member.report.as_ref().map(|report| report.held_fixes.clone()).unwrap_or_default(),
        updates: 0,
        security_updates: 0,
        security_packages: member
            .report
            .as_ref()
            .map(|report| report.security_packages.clone())
            .unwrap_or_default(),
        platform: member.report.filter(|it| it.state >= MachinePatchState::Frozen).map(|it| it.platform),
        hostname: member.info.hostname,
        other_installers: member.info.other_installers,
    }
}

fn describe_step(rollout: &RolloutProgress, member: &PatchMember, wave: Option<usize>) -> (String, String) {
    let Some(report) = &member.report else {
        let (state, note) = if rollout.stage == RolloutStage::Freezing {
            ("pending", "")
        } else {
            ("skipped", "took no part in the freeze")
        };
        return (state.into(), note.into());
    };
    let is_due = !rollout.has_ended() && !rollout.is_plan() && wave.is_some_and(|wave| wave <= rollout.wave);
    if let Some(reboot) = member
        .reboot
        .as_ref()
        .filter(|it| report.state < MachinePatchState::Patched && (is_due || it.patch.is_some()))
        // Every reboot passes through this phase, also without a window.
        .filter(|it| it.phase != RebootPhase::WaitingForWindow || it.blocked_by.is_some())
    {
        return (reboot.phase_name(), reboot.blocked_by.clone().unwrap_or_default());
    }
    let is_soaking = rollout.stage == RolloutStage::Soaking
        && rollout.stop.is_none()
        && report.soaked != Some(rollout.soak_id());
    let (state, note) = match report.state {
        MachinePatchState::Freezing => ("freezing", ""),
        MachinePatchState::Frozen if wave.is_some() => {
            (if rollout.has_ended() { "not patched" } else { "pending" }, "")
        }
        MachinePatchState::Frozen
            if matches!(rollout.stage, RolloutStage::Freezing | RolloutStage::Cancelled) =>
        {
            ("frozen", "")
        }
        MachinePatchState::Frozen if report.describe_kept_back().is_some() || report.owes_reboot() => {
            ("not up to date", "")
        }
        MachinePatchState::Frozen
            if report.updates.is_all() && !member.info.host.failed_sources.is_empty() =>
        {
            ("unknown", "a source cannot be read; the others have no updates")
        }
        MachinePatchState::Frozen => ("up to date", ""),
        MachinePatchState::Installing => ("installing", ""),
        MachinePatchState::Installed => {
            ("installed", if report.needs_reboot { "needs a reboot" } else { "" })
        }
        MachinePatchState::Patched if is_soaking => {
            ("soaking", report.waits_for.as_deref().unwrap_or_default())
        }
        MachinePatchState::Patched => ("patched", if report.needs_reboot { "rebooted" } else { "" }),
    };
    let notes = [Some(note.to_string()).filter(|note| !note.is_empty()), report.describe_kept_back()];
    (state.into(), Vec::from_iter(notes.into_iter().flatten()).join("; "))
}

fn freeze_remarks(report: &PatchReport) -> Vec<String> {
    let broken = report
        .broken_units
        .iter()
        .map(|unit| format!("{} was already broken, so the soak cannot judge it", host_unit_label(unit)));
    let suspect = report.suspect_units.iter().map(|unit| {
        format!("{} broke in an earlier rollout, and must recover with this one", host_unit_label(unit))
    });
    let owed = report.reboot_owed_in.as_ref().map(|_| "an earlier rollout ended before its reboot".into());
    let pending = report.reboot_reason.as_ref().map(|reason| format!("needs a reboot: {reason}"));
    let reboot = owed.or(pending).filter(|_| report.state < MachinePatchState::Patched);
    report.notes.iter().cloned().chain(broken).chain(suspect).chain(reboot).collect()
}
