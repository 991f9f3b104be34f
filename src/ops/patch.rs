//! Plans, starts, schedules, pauses, resumes and cancels patch rollouts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::Swap;
use muster_cluster::ClusterView;
use muster_cluster::patch::{PatchMember, PatchRecordError, PatchRecords, ROLE_ADVICE};
use muster_model::records::budget::MaxUnavailable;
use muster_model::records::patch::{
    DesiredRolloutState, PATCH_DIR, PatchSchedule, PatchSchedules, RolloutOptions, RolloutOrder,
    RolloutProgress, RolloutRecords, RolloutStage, UpdateKind,
};
use muster_model::records::reboot::{RebootGroup, RebootSchedule};
use muster_model::time::calendar::CalendarSpec;
use muster_model::tree::VersionedValue;
use muster_model::{Key, RecordTime};
use muster_reboot::RebootError;
use muster_reboot::lock::RebootLock;
use muster_reboot::records::RebootRecords;

use crate::OpsError;
use crate::run::select_machines;

/// Options as an operator gives them. Missing ones are the defaults, or those of the plan that is started.
#[derive(Clone, Debug, Default)]
pub struct RolloutOverrides {
    pub updates: UpdateKind,
    pub waves: Option<Vec<MaxUnavailable>>,
    pub soak: Option<Duration>,
    pub canary: BTreeMap<String, String>,
    pub remove_old_kernels: bool,
    pub allows_removals: bool,
    pub ignores_outdated: bool,
    /// `None` selects the whole group.
    pub machines: Option<BTreeSet<MachineId>>,
    pub accepted_losses: BTreeSet<UnitName>,
}

impl RolloutOverrides {
    fn apply(&self, base: RolloutOptions) -> Result<RolloutOptions, PatchError> {
        let waves = self.waves.clone().unwrap_or(base.waves);
        let (mut count, mut percent) = (0, 0);
        let grows = |size: &MaxUnavailable| match *size {
            MaxUnavailable::Count(size) => percent < 100 && std::mem::replace(&mut count, size) < size,
            MaxUnavailable::Percent(size) => std::mem::replace(&mut percent, size) < size,
        };
        if !waves.iter().all(grows) {
            return Err(PatchError::InvalidWaves);
        }
        Ok(RolloutOptions {
            updates: if self.updates.is_all() { base.updates } else { self.updates },
            waves,
            soak_seconds: self.soak.map_or(base.soak_seconds, |soak| soak.as_secs()),
            canary: if self.canary.is_empty() { base.canary } else { self.canary.clone() },
            remove_old_kernels: self.remove_old_kernels || base.remove_old_kernels,
            allow_removals: self.allows_removals || base.allow_removals,
            adds_waves: base.adds_waves && self.waves.is_none(),
            reboots_outdated: base.reboots_outdated && !self.ignores_outdated,
        })
    }
}

#[derive(Clone, Debug)]
pub enum PatchChange {
    Plan(RolloutOverrides),
    /// Starts a rollout, which installs what the plan with the given number has frozen, or else freezes anew.
    Start(RolloutOverrides, Option<u64>),
    Pause,
    /// Retries or continues, without the given machines.
    Resume(BTreeSet<MachineId>),
    Cancel,
}

#[derive(Debug, thiserror::Error)]
pub enum PatchError {
    #[error(
        "invalid waves: each size includes the earlier waves, so the sizes must grow from at least 1, as in 1,10%,100%"
    )]
    InvalidWaves,
    #[error("plan {0} was made without {1}; plan again with it")]
    PlannedWithout(u64, &'static str),
    #[error("the schedule has no future time")]
    NeverDue,
    #[error("{0}; a group has one rollout at a time; see `muster patch status`")]
    Active(String),
    #[error("no patch rollout is in progress")]
    NotActive,
    #[error("{0}; it is neither paused nor stopped")]
    NotResumable(String),
    #[error("plan {0} is not the latest completed plan; run `muster patch plan` again")]
    StalePlan(u64),
    #[error("plan {0} has all updates; run `muster patch plan --security`")]
    OtherUpdates(u64),
    #[error("{0} is still installing; wait until `muster reboot status` no longer shows that")]
    Installing(String),
    #[error(
        "no present machine of group {0} runs a muster-rebootd with a patch driver; see `muster help patching`"
    )]
    NoMachines(RebootGroup),
    #[error("no present machine of the group has the metadata of --canary")]
    NoCanary,
    #[error("machine {0} is not in this reboot group")]
    NotInGroup(MachineId),
    #[error("the machines may not read {PATCH_DIR}{ROLE_ADVICE}")]
    NarrowedRole,
    #[error("another user has just changed the rollout; see `muster patch status`")]
    Conflict,
    #[error(transparent)]
    Records(#[from] PatchRecordError),
    #[error(transparent)]
    Reboot(#[from] RebootError),
}

/// Returns the order that carries out `change`.
fn plan_order(
    stored: &RolloutRecords,
    change: &PatchChange,
    now: Timestamp,
) -> Result<RolloutOrder, PatchError> {
    use DesiredRolloutState as Desired;
    let new = |desired, overrides: &RolloutOverrides| -> Result<RolloutOrder, PatchError> {
        Ok(RolloutOrder::new(stored.next_number(), now, desired, overrides.apply(RolloutOptions::default())?))
    };
    match (change, stored.current().filter(RolloutProgress::is_active)) {
        (PatchChange::Plan(_) | PatchChange::Start(..), Some(active)) => {
            Err(PatchError::Active(active.describe()))
        }
        (PatchChange::Plan(overrides), None) => new(Desired::Planned, overrides),
        (PatchChange::Start(overrides, None), None) => new(Desired::Running, overrides),
        (PatchChange::Start(overrides, Some(number)), None) => {
            let plan =
                stored.current().filter(|it| it.order.number == *number && it.stage == RolloutStage::Planned);
            let order = plan.ok_or(PatchError::StalePlan(*number))?.order;
            if !overrides.updates.includes(order.options.updates) {
                return Err(PatchError::OtherUpdates(*number));
            }
            if overrides.ignores_outdated && order.options.reboots_outdated {
                return Err(PatchError::PlannedWithout(*number, "--ignore-outdated"));
            }
            if overrides.allows_removals && !order.options.allow_removals {
                return Err(PatchError::PlannedWithout(*number, "--allow-removals"));
            }
            Ok(RolloutOrder { desired: Desired::Running, options: overrides.apply(order.options)?, ..order })
        }
        (_, None) => Err(PatchError::NotActive),
        (PatchChange::Pause, Some(active)) => Ok(RolloutOrder { desired: Desired::Paused, ..active.order }),
        (PatchChange::Cancel, Some(active)) => {
            Ok(RolloutOrder { desired: Desired::Cancelled, ..active.order })
        }
        (PatchChange::Resume(skip), Some(active)) => {
            if active.stop.is_none() && active.order.desired == Desired::Running && skip.is_empty() {
                return Err(PatchError::NotResumable(active.describe()));
            }
            let attempt = active.order.attempt.saturating_add(active.stop.is_some().into());
            Ok(RolloutOrder {
                desired: Desired::Running,
                attempt,
                skip: &active.order.skip | skip,
                ..active.order
            })
        }
    }
}

pub async fn change_rollout(
    records: &PatchRecords,
    change: &PatchChange,
) -> Result<RolloutOrder, PatchError> {
    let stored = records.read_rollout().await?;
    let mut order = plan_order(&stored, change, wall_time())?;
    let mut unlocked = Vec::new();
    match change {
        PatchChange::Plan(overrides) | PatchChange::Start(overrides, _) => {
            let mut members = records.members(&order).await?;
            members.values().try_for_each(require_not_installing)?;
            if let Some(selected) = &overrides.machines {
                order.skip = members.keys().filter(|id| !selected.contains(*id)).cloned().collect();
                order.is_partial = !order.skip.is_empty();
                members.retain(|id, _| selected.contains(id));
            }
            order.accepted_losses.clone_from(&overrides.accepted_losses);
            check_group(records, &order.options, &members).await?;
        }
        PatchChange::Resume(skip) => {
            let members = records.members(&order).await?;
            for id in skip {
                let member = members.get(id).ok_or_else(|| PatchError::NotInGroup(id.clone()))?;
                require_not_installing(member)?;
                // A lost or unhealthy machine keeps its slot, for which the others would wait.
                if member
                    .reboot
                    .as_ref()
                    .is_some_and(|it| it.took_lock && (it.health_timed_out || !member.is_present))
                {
                    unlocked.push(id);
                }
            }
        }
        PatchChange::Pause | PatchChange::Cancel => {}
    }
    write_order(records, &stored, &order).await?;
    for id in unlocked {
        RebootLock::new(records.client.clone(), &records.group).release(id).await?;
    }
    Ok(order)
}

/// Returns the machines of the group that `names` and the metadata `on` select, as for `muster run`.
pub async fn select_in_group(
    records: &PatchRecords,
    names: &[String],
    on: &[String],
) -> Result<BTreeSet<MachineId>, OpsError> {
    let view = ClusterView::load_all(&records.client).await?;
    let mut selected = select_machines(&view, names, on)?;
    let members =
        RebootRecords::new(records.client.clone(), records.group.clone()).list_rebootd_infos().await;
    let members = members.map_err(|error| OpsError::Refused(error.to_string()))?;
    let outsider = selected.iter().find(|id| !members.contains_key(*id)).map(|id| view.machine_name(id));
    selected.retain(|id| members.contains_key(id));
    match outsider.filter(|_| !names.is_empty() || selected.is_empty()) {
        Some(name) => Err(OpsError::Refused(format!("{name} is not in the reboot group {}", records.group))),
        None => Ok(selected),
    }
}

pub async fn set_schedule(
    records: &PatchRecords,
    calendar: &CalendarSpec,
    overrides: &RolloutOverrides,
) -> Result<(), PatchError> {
    let (now, options) = (wall_time(), overrides.apply(RolloutOptions::default())?);
    let times = RebootSchedule::new(calendar, RecordTime::new(now));
    let first = times.next(now).ok_or(PatchError::NeverDue)?;
    let members =
        records.members(&RolloutOrder::new(0, first, DesiredRolloutState::Running, options.clone())).await?;
    check_group(records, &options, &members).await?;
    replace_schedule(records, options.updates, Some(PatchSchedule { times, options })).await.map(drop)
}

/// Sets or removes the schedule for `kind`, and returns whether there was one. A rollout in progress continues.
pub async fn replace_schedule(
    records: &PatchRecords,
    kind: UpdateKind,
    schedule: Option<PatchSchedule>,
) -> Result<bool, PatchError> {
    confirm_active_rollout(records).await?;
    let key = Key::<PatchSchedules>::new(records.schedule_key());
    let decide = |file: Option<VersionedValue>| -> Result<(Swap, bool), PatchRecordError> {
        let mut schedules =
            file.map(|file| key.parse(&file)).transpose()?.map(|stored| stored.record).unwrap_or_default();
        let (before, mut schedule) = (schedules.slot(kind).take(), schedule.clone());
        // A configuration tool may repeat the command every day, which must not make Muster forget a missed time.
        if let Some((old, new)) = before.as_ref().zip(schedule.as_mut())
            && (&old.times.calendar, &old.times.time_zone) == (&new.times.calendar, &new.times.time_zone)
        {
            new.times.since = old.times.since;
        }
        schedules.slot(kind).clone_from(&schedule);
        let swap = match schedules.iter().next() {
            _ if before == schedule => Swap::Keep,
            Some(_) => Swap::record(&schedules),
            None => Swap::Delete,
        };
        Ok((swap, before.is_some()))
    };
    Ok(records.client.compare_and_swap(key.path(), |file| std::future::ready(decide(file))).await?)
}

/// Gives a scheduled rollout an order of its own, because machines accept it only while its schedule exists.
async fn confirm_active_rollout(records: &PatchRecords) -> Result<(), PatchError> {
    let stored = records.read_rollout().await?;
    match stored
        .authorized(&Default::default(), wall_time())
        .filter(|it| it.is_active() && stored.order.as_ref() != Some(&it.order))
    {
        Some(active) => write_order(records, &stored, &active.order).await,
        None => Ok(()),
    }
}

async fn write_order(
    records: &PatchRecords,
    stored: &RolloutRecords,
    order: &RolloutOrder,
) -> Result<(), PatchError> {
    records
        .swap(&records.order_key(), stored.order_index, order)
        .await?
        .then_some(())
        .ok_or(PatchError::Conflict)
}

fn require_not_installing(member: &PatchMember) -> Result<(), PatchError> {
    match member.is_installing() {
        true => Err(PatchError::Installing(member.info.hostname.clone())),
        false => Ok(()),
    }
}

/// Refuses a rollout that could not begin.
async fn check_group(
    records: &PatchRecords,
    options: &RolloutOptions,
    members: &BTreeMap<MachineId, PatchMember>,
) -> Result<(), PatchError> {
    let client = &records.client;
    // Only root can read roles. Any other user who lacks the permission has already been denied.
    let covers =
        |pattern: &String| pattern.strip_suffix('*').is_some_and(|prefix| PATCH_DIR.starts_with(prefix));
    if client.role("machine").await.is_ok_and(|role| !role.permissions.read.iter().any(covers)) {
        return Err(PatchError::NarrowedRole);
    }
    let able: Vec<&MachineId> =
        members.iter().filter(|(_, it)| it.is_present && it.info.can_patch).map(|(id, _)| id).collect();
    if able.is_empty() {
        return Err(PatchError::NoMachines(records.group.clone()));
    }
    if !options.canary.is_empty() {
        let machines = ClusterView::load_for_planning(client).await.map_err(PatchRecordError::from)?.machines;
        if !able.into_iter().filter_map(|id| machines.get(id)).any(|it| options.selects_canary(&it.metadata))
        {
            return Err(PatchError::NoCanary);
        }
    }
    Ok(())
}
