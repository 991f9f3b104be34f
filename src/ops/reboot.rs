//! Requests, cancels and pauses reboots. Each machine's rebootd carries out the requests in its own group.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_cluster::read_ignored_units;
use muster_model::records::reboot::{
    RebootGroup, RebootPause, RebootPhase, RebootRequest, parse_group_from_key, parse_rebootd_info_key,
};
use muster_model::{REBOOT_DIR, RecordTime};
use muster_reboot::RebootError;
use muster_reboot::lock::RebootLock;
use muster_reboot::records::RebootRecords;

use super::OpsError;

/// Returns the machines outside `group`, each with its own reboot group. A machine is inside `group` if it is
/// registered there or holds that group's reboot lock.
pub async fn machines_in_other_groups(
    client: &Client,
    group: &RebootGroup,
) -> Result<BTreeMap<MachineId, RebootGroup>, RebootError> {
    let all = client.read_tree(REBOOT_DIR).await.map_err(RebootError::store("read the reboot groups"))?;
    let parse_key = |key: &String| Some((parse_rebootd_info_key(key)?, parse_group_from_key(key)?));
    let (in_group, elsewhere): (Vec<_>, Vec<_>) =
        all.files.keys().filter_map(parse_key).partition(|(_, machine_group)| machine_group == group);
    let mut elsewhere: BTreeMap<MachineId, RebootGroup> = elsewhere.into_iter().collect_map();
    in_group.iter().for_each(|(id, _)| drop(elsewhere.remove(id)));
    let semaphore = RebootLock::new(client.clone(), group).read().await?.semaphore;
    elsewhere.retain(|id, _| !semaphore.is_held_by(id));
    Ok(elsewhere)
}

/// Returns the group in which the machine's rebootd has registered, or else the default group.
pub async fn group_of_machine(client: &Client, id: &MachineId) -> Result<RebootGroup, RebootError> {
    Ok(machines_in_other_groups(client, &RebootGroup::default()).await?.remove(id).unwrap_or_default())
}

/// Builds the request that a user makes, in contrast to FleetLock or a patch rollout.
pub fn manual_request(
    reason: String,
    ignore_windows: bool,
    accepted_losses: BTreeSet<UnitName>,
) -> RebootRequest {
    let since = Some(RecordTime::new(wall_time()));
    RebootRequest { since, reason, ignore_windows, accepted_losses, ..RebootRequest::default() }
}

/// The services and containers that would not come back if some machines rebooted.
pub struct RebootLosses {
    pub by_machine: BTreeMap<MachineId, BTreeSet<UnitName>>,
    /// One for the machines that would lose the same.
    pub descriptions: Vec<String>,
}

impl RebootLosses {
    pub async fn read(
        client: &Client,
        group: &RebootGroup,
        is_selected: impl Fn(&MachineId) -> bool,
    ) -> Result<Self, RebootError> {
        let infos = RebootRecords::new(client.clone(), group.clone()).list_rebootd_infos().await?;
        let ignored = read_ignored_units(client).await;
        let ignored = ignored
            .map_err(|cause| RebootError::Store { doing: "read the ignored units", cause: cause.into() })?;
        let (mut by_machine, mut hostnames) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for (id, (mut info, _)) in infos.into_iter().filter(|(id, _)| is_selected(id)) {
            info.host.leave_out(&ignored);
            if let Some(loss) = info.host.describe_loss() {
                hostnames.entry(loss).or_default().push(info.hostname);
                by_machine.insert(id, info.host.unenabled_services);
            }
        }
        let describe = |(loss, mut names): (String, Vec<String>)| {
            names.sort();
            format!("on {}, {loss}", abridged_list(names.iter().map(String::as_str)))
        };
        Ok(Self { by_machine, descriptions: hostnames.into_iter().map(describe).collect() })
    }

    pub fn questions(&self) -> impl Iterator<Item = String> {
        self.descriptions.iter().map(|description| format!("{description}. Go on, and lose it?"))
    }

    pub fn of_machine(&self, id: &MachineId) -> BTreeSet<UnitName> {
        self.by_machine.get(id).cloned().unwrap_or_default()
    }
}

/// Pauses the reboots of one machine, or of the whole group for `None`. Replaces an earlier pause.
pub async fn pause(
    client: &Client,
    group: &RebootGroup,
    machine: Option<&MachineId>,
    reason: String,
    until: Option<RecordTime>,
) -> Result<(), RebootError> {
    let pause = RebootPause { since: RecordTime::new(wall_time()), reason, until };
    pause_records(client, group, machine).await?.put_pause(machine, &pause).await
}

/// Ends a [`pause`]. Returns whether there was one.
pub async fn resume(
    client: &Client,
    group: &RebootGroup,
    machine: Option<&MachineId>,
) -> Result<bool, RebootError> {
    pause_records(client, group, machine).await?.remove_pause(machine).await
}

/// Refuses an unknown group, because the pause of a mistyped one would hold nothing back.
async fn pause_records(
    client: &Client,
    group: &RebootGroup,
    machine: Option<&MachineId>,
) -> Result<RebootRecords, RebootError> {
    if machine.is_none() {
        RebootLock::new(client.clone(), group).require_group_exists().await?;
    }
    Ok(RebootRecords::new(client.clone(), group.clone()))
}

/// Whether a user may cancel a machine's reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebootCancellation {
    Allowed,
    NotRequested,
    OwnedByPatchRollout,
}

pub async fn plan_cancellation(
    records: &RebootRecords,
    id: &MachineId,
) -> Result<RebootCancellation, RebootError> {
    Ok(match records.read_request(id).await?.0 {
        None => RebootCancellation::NotRequested,
        Some((request, _)) if request.patch => RebootCancellation::OwnedByPatchRollout,
        Some(_) => RebootCancellation::Allowed,
    })
}

pub fn patch_rollout_refusal(machine_names: &str) -> OpsError {
    OpsError::Refused(format!(
        "a patch rollout has made the request for {machine_names}; use `muster patch pause` or `cancel`"
    ))
}

/// Removes a request that [`plan_cancellation`] has allowed to cancel. Returns a clause that begins with ", but" if the
/// cancellation may come too late, and else an empty string.
pub async fn cancel_request(records: &RebootRecords, id: &MachineId) -> Result<&'static str, RebootError> {
    records.remove_request(id, None).await?;
    let record = records.read_reboot_record(id).await?.map(|(record, _)| record);
    let phase =
        record.filter(|it| it.phase != RebootPhase::Releasing || it.has_rebooted()).map(|it| it.phase);
    Ok(late_cancellation_warning(phase))
}

fn late_cancellation_warning(phase: Option<RebootPhase>) -> &'static str {
    match phase {
        Some(RebootPhase::Leaving) => {
            ", but the machine is in the leaving phase and will still reboot if its shutdown has begun"
        }
        Some(RebootPhase::Back | RebootPhase::Checking | RebootPhase::Releasing) => {
            ", but the machine has already rebooted"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_cancellation_gives_a_warning() {
        assert_eq!(late_cancellation_warning(None), "");
        assert_eq!(late_cancellation_warning(Some(RebootPhase::WaitingForLock)), "");
        assert!(late_cancellation_warning(Some(RebootPhase::Leaving)).contains("is in the leaving phase"));
        assert!(late_cancellation_warning(Some(RebootPhase::Checking)).contains("has already rebooted"));
    }
}
