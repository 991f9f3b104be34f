//! `muster machine remove`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::agent::presence::facts;
use crate::cli::Failure;
use crate::cli::terminal::tree::read_tree;
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, MemberInfo};
use crate::cluster::{EnrolledMachines, MachineLookup};
use crate::enrollment::certificates::revoke_machine;
use crate::ids::{MachineId, UnitName};
use crate::model::options::partition;
use crate::model::records::store_nodes::{STORE_NODES_KEY, StoreNodeEntry, StoreNodes};
use crate::model::records::unit::{AssignmentRecord, DesiredUnitState};
use crate::model::{
    self, ASSIGNMENTS_DIR, HEARTBEATS_DIR, MACHINES_DIR, REBOOT_DIR, REFUSED_MACHINES_DIR, builtin_roles,
};
use crate::ops;
use crate::reboot::cleanup;
use crate::schedule::budget;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Removes a machine from the cluster, whether it is online or not. `text` is its host name or ID.
///
/// If the machine's store member cannot be removed, nothing is changed. With `force`, the machine's certificates are
/// revoked anyway.
pub(super) async fn remove_machine(client: &Client, text: &str, force: bool) -> Result<(), Failure> {
    let machines = MachineLookup::load(client, revoked_machines(client).await?).await?;
    let id = machines.find(text)?;
    let name = machines.display_name(&id);
    if facts::machine_id().is_ok_and(|own| own == id) {
        return Err(Failure::new(format!("{name} is this machine; run `muster leave` instead")));
    }
    // Remove the store member before revoking its certificates. The removal may need that member's vote for a quorum,
    // and a revoked member cannot vote.
    let node_entry = store_member_record(client, &id).await?;
    let members = if node_entry.is_some() { client.members().await? } else { Vec::new() };
    let is_its_member = |member: &MemberInfo| {
        node_entry.as_ref().is_some_and(|node_entry| member.peer_urls.contains(&node_entry.peer_url))
    };
    let member = members.into_iter().find(is_its_member);
    let mut removal_error = None;
    if let Some(member) = &member {
        match client.remove_member(&member.id, Some(false)).await {
            Ok(()) => outln!("{name}: store member removed"),
            Err(error) if force => removal_error = Some(error),
            Err(error) => {
                return Err(Failure::new(format!(
                    "nothing was changed: cannot remove the machine's store member: {error}; use --force to revoke \
                     its certificates anyway"
                )));
            }
        }
    }
    if revoke_machine(client, &id).await? {
        outln!("{name}: certificates revoked");
    }
    if node_entry.is_some() {
        outln!(
            "{name}: this former store member has a copy of the CA key; run `muster cert rotate-ca` on a store member \
             now to replace the key"
        );
    }
    for user in [builtin_roles::machine_user_name(&id), builtin_roles::store_user_name(&id)] {
        ignore_not_found(client.remove_user(&user).await)?;
    }
    ignore_not_found(client.remove_role(&builtin_roles::machine_user_name(&id)).await)?;
    delete_recursive(client, &model::machine_dir(&id)).await?;
    cleanup::remove_machine(client, &id).await?;
    budget::remove_machine(client, &id).await?;
    ops::release_adopted_units(client, &id).await?;
    wait_for_guarded_units_to_stop(client, &id, &name).await?;
    delete_recursive(client, &model::assignments_dir(&id)).await?;
    delete_machine_keys(client, &id).await?;
    if let (Some(error), Some(member)) = (removal_error, member) {
        return Err(Failure::new(format!(
            "{name} is locked out but is still a store member ({error}); run `muster member remove {}` once enough \
             members are running",
            member.id
        )));
    }
    outln!("{name}: removed");
    Ok(())
}

/// Returns the IDs and host names of machines whose certificates are revoked, so that an interrupted
/// `muster machine remove` can be repeated. Omits a machine if its host name now belongs to another machine.
async fn revoked_machines(client: &Client) -> Result<BTreeMap<MachineId, Option<String>>, Failure> {
    let EnrolledMachines { unrevoked: members, revoked } = EnrolledMachines::load(client).await?;
    let is_free = |name: &String| !members.values().any(|other| other == name);
    Ok(revoked.into_iter().filter(|(_, name)| is_free(name)).map(|(id, name)| (id, Some(name))).collect())
}

async fn delete_recursive(client: &Client, directory: &str) -> Result<(), Failure> {
    let options = DeleteOptions { recursive: true, ..DeleteOptions::default() };
    match client.delete(directory, &options).await {
        Err(error) if !error.is_not_found() => Err(Failure::new(error)),
        _ => Ok(()),
    }
}

/// Deletes the keys that a removed machine may have left in the store, except its `muster run` results. Without this
/// cleanup, keys that have no TTL would remain forever.
async fn delete_machine_keys(client: &Client, id: &MachineId) -> Result<(), Failure> {
    delete_recursive(client, &model::lease_guard_key(id)).await?;
    let write_patterns = builtin_roles::machine_role(id).permissions.write;
    for directory in [MACHINES_DIR, REFUSED_MACHINES_DIR, HEARTBEATS_DIR, REBOOT_DIR] {
        let files = read_tree(client, directory).await?.files;
        let writable_prefix = |key: &String| {
            write_patterns
                .iter()
                .find_map(|pattern| key_prefix_matching_pattern(pattern, key))
                .map(str::to_string)
        };
        for key in files.keys().filter_map(writable_prefix).collect::<BTreeSet<_>>() {
            delete_recursive(client, &key).await?;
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
async fn wait_for_guarded_units_to_stop(client: &Client, id: &MachineId, name: &str) -> Result<(), Failure> {
    let mut guarded = BTreeMap::new();
    let mut elsewhere = BTreeSet::new();
    for (key, file) in read_tree(client, ASSIGNMENTS_DIR).await?.files {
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
        errln!(
            "muster: {} may keep running on the removed machine indefinitely; make sure that it is powered off, or \
             two copies may run",
            unbounded.join(", ")
        );
    }
    let Some(bound) = guarded.values().flatten().max() else { return Ok(()) };
    let stop_time = Duration::from_secs(*bound) + partition::STOP_GRACE_PERIOD;
    let units: Vec<&str> = guarded.keys().map(UnitName::as_str).collect();
    let max_seconds = (partition::LEASE_TTL + stop_time).as_secs();
    errln!("{name}: waiting for the stop deadline of {} (at most {max_seconds}s)", units.join(", "));
    // Wait for the machine's lease key to expire; the revoked machine cannot refresh it. Wait at most one lease TTL, in
    // case the key was written without a TTL.
    let deadline = Instant::now() + partition::LEASE_TTL;
    while Instant::now() < deadline {
        match client.get(&model::lease_guard_key(id), &GetOptions::linearizable()).await {
            Err(error) if error.is_not_found() => break,
            Err(error) => return Err(Failure::new(error)),
            Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    tokio::time::sleep(stop_time).await;
    Ok(())
}

/// Returns the record of the machine's store member, if any.
async fn store_member_record(client: &Client, id: &MachineId) -> Result<Option<StoreNodeEntry>, Failure> {
    let nodes = match client.get(STORE_NODES_KEY, &GetOptions::linearizable()).await {
        Ok(response) => response.node.value.unwrap_or_default(),
        Err(error) if error.is_not_found() => return Ok(None),
        Err(error) => return Err(Failure::new(error)),
    };
    let mut nodes: StoreNodes = serde_json::from_str(&nodes).map_err(|error| {
        Failure::new(format!("nothing was changed: cannot parse {STORE_NODES_KEY}: {error}"))
    })?;
    Ok(nodes.0.remove(id))
}

fn ignore_not_found(outcome: Result<(), ClientError>) -> Result<(), Failure> {
    match outcome {
        Ok(()) | Err(ClientError::Http { status: 404, .. }) => Ok(()),
        Err(error) => Err(Failure::new(error)),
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
