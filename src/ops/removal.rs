//! Deletes what a removed machine has left in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_cluster::EnrolledMachines;
use muster_model::homes::transfer::REPORTS_DIR;
use muster_model::options::partition;
use muster_model::records::certificate::{AdmissionRecord, admission_record_key};
use muster_model::records::patch::PATCH_DIR;
use muster_model::records::store_nodes::{STORE_NODES_KEY, StoreNodeEntry, StoreNodes};
use muster_model::records::timer_run::parse_timer_run_key;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::{
    self as model, ASSIGNMENTS_DIR, HEARTBEATS_DIR, Key, MACHINES_DIR, REBOOT_DIR, REFUSED_MACHINES_DIR,
    builtin_roles,
};
use muster_reboot::cleanup;
use muster_schedule::disruption;

use super::OpsError;
use super::adoption::release_adopted_units;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the record of the machine's store member, if any.
pub async fn store_member_record(
    client: &Client,
    id: &MachineId,
) -> Result<Option<StoreNodeEntry>, OpsError> {
    let nodes = client.read_record(&Key::<StoreNodes>::new(STORE_NODES_KEY)).await?;
    Ok(nodes.and_then(|mut nodes| nodes.record.0.remove(id)))
}

/// Returns whether a machine that has joined later has the same peer URL, as a reinstalled one with a new id does. The store
/// member at that URL may then be the new machine's.
pub async fn has_successor(client: &Client, node: &StoreNodeEntry) -> Result<bool, OpsError> {
    let admitted_at = async |node: &StoreNodeEntry| {
        let key = Key::<AdmissionRecord>::new(admission_record_key(&node.admission));
        Ok::<_, OpsError>(client.read_record(&key).await?.map(|stored| stored.record.since))
    };
    let nodes = client.read_record(&Key::<StoreNodes>::new(STORE_NODES_KEY)).await?;
    for other in nodes.iter().flat_map(|stored| stored.record.0.values()) {
        if other != node
            && other.peer_url == node.peer_url
            && admitted_at(other).await? > admitted_at(node).await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes the users and records of a machine whose certificates are revoked. `notify` gets lines for the user.
pub async fn delete_machine(
    client: &Client,
    id: &MachineId,
    name: &str,
    notify: fn(&str),
) -> Result<(), OpsError> {
    for user in [builtin_roles::machine_user_name(id), builtin_roles::store_user_name(id)] {
        ignore_not_found(client.remove_user(&user).await)?;
    }
    ignore_not_found(client.remove_role(&builtin_roles::machine_user_name(id)).await)?;
    client.delete_if_present(&model::machine_dir(id), true).await?;
    cleanup::remove_machine(client, id).await.map_err(|error| OpsError::Refused(error.to_string()))?;
    disruption::remove_machine(client, id).await?;
    release_adopted_units(client, id).await?;
    wait_for_guarded_units_to_stop(client, id, name, notify).await?;
    client.delete_if_present(&model::assignments_dir(id), true).await?;
    delete_machine_keys(client, id).await?;
    Ok(())
}

/// Returns the IDs and host names of machines whose certificates are revoked, so that an interrupted
/// `muster machine remove` can be repeated. Omits a machine if its host name now belongs to another machine.
pub async fn revoked_machines(client: &Client) -> Result<BTreeMap<MachineId, Option<String>>, OpsError> {
    let EnrolledMachines { unrevoked: members, revoked } = EnrolledMachines::load(client).await?;
    let is_free = |name: &String| !members.values().any(|other| other == name);
    Ok(revoked.into_iter().filter(|(_, name)| is_free(name)).map(|(id, name)| (id, Some(name))).collect_map())
}

/// Deletes the keys that a removed machine may have left in the store, except its `muster run` results. Without this
/// cleanup, keys that have no TTL would remain forever.
async fn delete_machine_keys(client: &Client, id: &MachineId) -> Result<(), OpsError> {
    client.delete_if_present(&model::lease_guard_key(id), true).await?;
    let write_patterns = builtin_roles::machine_role(id).permissions.write;
    for directory in [MACHINES_DIR, REFUSED_MACHINES_DIR, HEARTBEATS_DIR, REBOOT_DIR, PATCH_DIR, REPORTS_DIR]
    {
        let files = client.read_tree(directory).await?.files;
        // The last run of a timer still counts on the timer's next machine.
        let is_own_run = |key: &String| parse_timer_run_key(key).is_some_and(|(_, machine)| machine == *id);
        let has_runs = files.keys().any(is_own_run);
        let writable_prefix = |key: &String| {
            write_patterns
                .iter()
                .find_map(|pattern| key_prefix_matching_pattern(pattern, key))
                .map(|prefix| if has_runs { key.clone() } else { prefix.into() })
        };
        for key in
            files.keys().filter(|key| !is_own_run(key)).filter_map(writable_prefix).collect::<BTreeSet<_>>()
        {
            client.delete_if_present(&key, true).await?;
        }
    }
    Ok(())
}

/// Returns the prefix of `key` that matches `pattern`, in which `*` matches one component.
fn key_prefix_matching_pattern<'a>(pattern: &str, key: &'a str) -> Option<&'a str> {
    let (mut parts, mut length) = (key.split('/'), 0);
    for expected in pattern.strip_suffix("/*").unwrap_or(pattern).split('/') {
        let part = parts.next().filter(|part| expected == "*" || expected == *part)?;
        length += part.len() + 1;
    }
    key.get(..length - 1)
}

/// Waits until the `OnPartition=stop` units of a machine that is being removed are certain to have stopped.
///
/// Call this before deleting the machine's unit assignments. Deleting the assignments allows other machines to start the
/// units.
async fn wait_for_guarded_units_to_stop(
    client: &Client,
    id: &MachineId,
    name: &str,
    notify: fn(&str),
) -> Result<(), OpsError> {
    let mut guarded = BTreeMap::new();
    let mut elsewhere = BTreeSet::new();
    for (key, file) in client.read_tree(ASSIGNMENTS_DIR).await?.files {
        let (Some((machine, unit)), Ok(assignment)) =
            (model::parse_assignment_key(&key), serde_json::from_str::<AssignmentRecord>(&file.value))
        else {
            continue;
        };
        if machine == *id && assignment.stop_seconds.is_some() {
            guarded.insert(unit, assignment.max_stop_seconds());
        } else if machine != *id && assignment.desired > DesiredUnitState::Inactive {
            elsewhere.insert(unit);
        }
    }
    guarded.retain(|unit, _| !elsewhere.contains(unit));
    let unbounded: Vec<&str> =
        guarded.iter().filter(|(_, bound)| bound.is_none()).map(|(unit, _)| unit.as_str()).collect();
    if !unbounded.is_empty() {
        notify(&format!(
            "muster: {} may keep running on the removed machine indefinitely; make sure that it is powered off, or \
             two copies may run",
            unbounded.join(", ")
        ));
    }
    let Some(bound) = guarded.values().flatten().max() else { return Ok(()) };
    let stop_time = Duration::from_secs(*bound) + partition::STOP_GRACE_PERIOD;
    let units: Vec<&str> = guarded.keys().map(UnitName::as_str).collect();
    let max_seconds = (partition::LEASE_TTL + stop_time).as_secs();
    notify(&format!(
        "{name}: waiting for the stop deadline of {} (at most {max_seconds}s)",
        units.join(", ")
    ));
    // Wait for the machine's lease key to expire; the revoked machine cannot refresh it. Wait at most one lease TTL, in
    // case the key was written without a TTL.
    let deadline = Instant::now() + partition::LEASE_TTL;
    while Instant::now() < deadline && client.read_value(&model::lease_guard_key(id)).await?.is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tokio::time::sleep(stop_time).await;
    Ok(())
}

fn ignore_not_found(outcome: Result<(), ClientError>) -> Result<(), OpsError> {
    match outcome {
        Ok(()) | Err(ClientError::Http { status: 404, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_owned_keys_match_at_any_depth() {
        let own = builtin_roles::machine_role(&"m4".parse().unwrap()).permissions.write;
        let of = |key| own.iter().find_map(|pattern| key_prefix_matching_pattern(pattern, key));
        assert_eq!(of("/muster/heartbeats/db/m4"), Some("/muster/heartbeats/db/m4"));
        assert_eq!(of("/muster/heartbeats/db/m4/junk"), Some("/muster/heartbeats/db/m4"));
        assert_eq!(of("/muster/reboot/default/requests/m4/a/b"), Some("/muster/reboot/default/requests/m4"));
        assert_eq!(of("/muster/refused/m4/boot"), Some("/muster/refused/m4"));
        for other in ["/muster/heartbeats/db/m5", "/muster/heartbeats/m4", "/muster/guards/m44", "/muster"] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
