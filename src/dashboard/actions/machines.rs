//! Actions on machines and reboots.

use muster_base::ids::MachineId;
use muster_cluster::{ClusterView, MachineLookup, Scope};
use muster_model::machine_settings_key;
use muster_model::records::reboot::RebootGroup;
use muster_ops::MachineChange;
use muster_ops::placement::drain_warnings;
use muster_ops::preview::{PlanPreview, actions_caused_by_change};
use muster_ops::reboot::{self, RebootCancellation};
use muster_reboot::lock::RebootLock;
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::records::RebootRecords;
use muster_reboot::unlock;

use super::{ActionContext, PreparedChange};
use crate::error::ApiError;

const MAX_REASON_BYTES: usize = 1024;

pub(crate) async fn prepare_settings_change(
    context: ActionContext<'_>,
    id: MachineId,
    change: MachineChange,
) -> Result<PreparedChange<'_>, ApiError> {
    context.account.require_write_access(&machine_settings_key(&id)).await?;
    let view = ClusterView::load_all(context.client).await?;
    if !view.machines.contains_key(&id)
        && !view.absent_machines.contains_key(&id)
        && !view.settings.contains_key(&id)
    {
        return Err(ApiError::not_found(format!("machine {} not found", id.short())));
    }
    if change.next_settings(&view.settings.get(&id).cloned().unwrap_or_default()).is_none() {
        return Ok(PreparedChange::default());
    }
    let name = view.machine_name(&id);
    let line = match change {
        MachineChange::Cordon(true) => {
            format!("cordon {name}: it gets no new units, and existing units stay")
        }
        MachineChange::Cordon(false) => format!("uncordon {name}"),
        MachineChange::Drain(true) => format!("drain {name}: its units move away, and it gets no new ones"),
        MachineChange::Drain(false) => format!("undrain {name}"),
        MachineChange::Metadata(_) => format!("change the metadata of {name}"),
    };
    let warnings = match change {
        MachineChange::Drain(true) => drain_warnings(&view, &id, false),
        _ => Vec::new(),
    };
    let simulate = move || {
        let actions = actions_caused_by_change(&view, |cluster| change.simulate(cluster, &id));
        (PlanPreview::new(&view, &actions), change, id)
    };
    let (preview, change, id) = context.dashboard.run_blocking(simulate).await?;
    let apply = async move { Ok(change.apply(context.client, &id).await.map(|_| Vec::new())?) };
    let prepared = PreparedChange::new(line, apply).with_preview(preview);
    Ok(warnings.iter().fold(prepared, |prepared, warning| prepared.with_warning(true, warning)))
}

/// Parses the name of a reboot group, whose `key` the user must be able to write. An empty name is the default group.
async fn writable_group(
    context: ActionContext<'_>,
    name: &str,
    key: impl FnOnce(&RebootGroup) -> String,
) -> Result<RebootGroup, ApiError> {
    let group =
        if name.is_empty() { RebootGroup::default() } else { name.parse().map_err(ApiError::bad_request)? };
    context.account.require_write_access(&key(&group)).await?;
    Ok(group)
}

fn require_reason(subject: &str, reason: &str) -> Result<(), ApiError> {
    match reason.trim().is_empty() || reason.len() > MAX_REASON_BYTES {
        true => Err(ApiError::bad_request(format!(
            "{subject} needs a reason of at most {MAX_REASON_BYTES} bytes"
        ))),
        false => Ok(()),
    }
}

pub(crate) async fn prepare_reboot(
    context: ActionContext<'_>,
    id: MachineId,
    reason: String,
    ignore_windows: bool,
) -> Result<PreparedChange<'_>, ApiError> {
    require_reason("a reboot", &reason)?;
    let client = context.client;
    let group = reboot::group_of_machine(client, &id).await?;
    context.account.require_write_access(&group.request_key(&id)).await?;
    let lookup = MachineLookup::load(client, Vec::new()).await?;
    if !lookup.contains(&id) {
        return Err(ApiError::not_found(format!("machine {} not found", id.short())));
    }
    let status = RebootGroupStatus::read(client, &group).await?;
    let is_paused = status.pause_reason.is_some() || status.machine_pause_reasons.contains_key(&id);
    let is_pending = status.machines.iter().any(|it| it.machine == id && it.is_pending());
    let is_present = lookup.present_machine_ids().any(|present| *present == id);
    let losses = reboot::RebootLosses::read(client, &group, |machine| *machine == id).await?;
    let questions = losses.questions().collect();
    let line = format!("request a reboot of {} in group {group}: {reason}", lookup.display_name(&id));
    let mut change = PreparedChange::new(line, async move {
        let request = reboot::manual_request(reason, ignore_windows, losses.of_machine(&id));
        RebootRecords::new(client.clone(), group).put_request(&id, &request).await?;
        Ok(Vec::new())
    });
    change.questions = questions;
    let windows = if ignore_windows { "regardless of" } else { "subject to" };
    change.lines.push(format!("it reboots once it holds the lock, {windows} its windows and blackout dates"));
    Ok(change
        .with_warning(is_paused, "Reboots are paused. The request waits until they are resumed.")
        .with_warning(is_pending, "A reboot of this machine is already pending.")
        .with_warning(!is_present, "The machine is unreachable. The request waits for its rebootd."))
}

pub(crate) async fn prepare_reboot_cancellation(
    context: ActionContext<'_>,
    group: String,
    id: MachineId,
) -> Result<PreparedChange<'_>, ApiError> {
    let group = writable_group(context, &group, |group| group.request_key(&id)).await?;
    let name = MachineLookup::load(context.client, Vec::new()).await?.display_name(&id);
    let records = RebootRecords::new(context.client.clone(), group);
    match reboot::plan_cancellation(&records, &id).await? {
        RebootCancellation::Allowed => {}
        RebootCancellation::OwnedByPatchRollout => return Err(reboot::patch_rollout_refusal(&name).into()),
        RebootCancellation::NotRequested => {
            return Err(ApiError::conflict(format!(
                "no reboot request found for {name}; to hold back an automatic reboot, pause the reboots"
            )));
        }
    }
    Ok(PreparedChange::new(format!("cancel the reboot request for {name}"), async move {
        let warning = reboot::cancel_request(&records, &id).await?;
        Ok(Vec::from_iter((!warning.is_empty()).then(|| format!("The request is cancelled{warning}."))))
    }))
}

pub(crate) async fn pause_reboots(
    context: ActionContext<'_>,
    group: String,
    reason: String,
) -> Result<PreparedChange<'_>, ApiError> {
    require_reason("a pause", &reason)?;
    let group = writable_group(context, &group, RebootGroup::pause_key).await?;
    let status = RebootGroupStatus::read(context.client, &group).await?;
    let change = PreparedChange::new(format!("pause the reboots of group {group}: {reason}"), async move {
        reboot::pause(context.client, &group, None, reason, None).await?;
        Ok(Vec::new())
    });
    let is_rebooting = status.machines.iter().any(|it| it.holds_lock && it.is_pending());
    Ok(change
        .with_warning(status.pause_reason.is_some(), "This replaces the group's current pause.")
        .with_warning(is_rebooting, "A machine that is already shutting down completes its reboot."))
}

pub(crate) async fn resume_reboots(
    context: ActionContext<'_>,
    group: String,
    machine: Option<MachineId>,
) -> Result<PreparedChange<'_>, ApiError> {
    let key =
        |group: &RebootGroup| machine.as_ref().map_or(group.pause_key(), |id| group.machine_pause_key(id));
    let group = writable_group(context, &group, key).await?;
    let status = RebootGroupStatus::read(context.client, &group).await?;
    let (subject, reason) = match &machine {
        None => (format!("group {group}"), status.pause_reason.as_ref()),
        Some(id) => {
            let name = MachineLookup::load(context.client, Vec::new()).await?.display_name(id);
            (name, status.machine_pause_reasons.get(id))
        }
    };
    let Some(reason) = reason else { return Ok(PreparedChange::default()) };
    let is_waiting = status
        .machines
        .iter()
        .any(|it| it.is_pending() && machine.as_ref().is_none_or(|id| *id == it.machine));
    let change =
        PreparedChange::new(format!("resume the reboots of {subject}, paused for: {reason}"), async move {
            reboot::resume(context.client, &group, machine.as_ref()).await?;
            Ok(Vec::new())
        });
    Ok(change.with_warning(is_waiting, "Waiting machines may reboot at once."))
}

pub(crate) async fn prepare_lock_release(
    context: ActionContext<'_>,
    group: String,
    id: MachineId,
) -> Result<PreparedChange<'_>, ApiError> {
    let (client, group) =
        (context.client, writable_group(context, &group, RebootGroup::semaphore_key).await?);
    let status = RebootGroupStatus::read(client, &group).await?;
    let holder = status.machines.into_iter().find(|it| it.machine == id && it.holds_lock);
    let holder =
        holder.ok_or_else(|| ApiError::conflict(format!("machine {} does not hold the lock", id.short())))?;
    let name = ClusterView::load_scope(client, Scope::MACHINES).await?.machine_name(&id);
    let is_absent = !holder.present;
    let change = PreparedChange::new(
        format!("free the slot of {name} in the reboot lock of group {group}"),
        async move {
            let (lock, records) =
                (RebootLock::new(client.clone(), &group), RebootRecords::new(client.clone(), group));
            let released = unlock::release_slot(&lock, &records, (&id, &name), is_absent).await?;
            Ok(released.map(|released| released.warnings).unwrap_or_default())
        },
    );
    Ok(change.with_warning(
        holder.is_pending(),
        "Its reboot has not finished. The next machine may reboot while it is down.",
    ))
}
