//! `muster machine remove`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::agent::facts;
use crate::cli::terminal::machines::{EnrolledMachines, MachineLookup};
use crate::cli::terminal::tree::tree;
use crate::cli::{Failure, cert};
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, MemberInfo};
use crate::ids::{MachineId, UnitName};
use crate::model::store_nodes::{STORE_NODES, StoreNodeEntry, StoreNodes};
use crate::model::unit::{AssignmentRecord, DesiredUnitState};
use crate::model::{
    self, ASSIGNMENTS, HEARTBEATS, MACHINES, REBOOT, REFUSED_MACHINES, builtin_roles, partition,
};
use crate::reboot::cleanup;
use crate::schedule::budget;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Removes the machine named by `text`, present or not. With `force`, revokes its certificates even if its store member
/// cannot be removed.
pub(super) async fn remove(client: &Client, text: &str, force: bool) -> Result<(), Failure> {
    let machines = MachineLookup::load(client, revoked_machines(client).await?).await?;
    let id = machines.find(text)?;
    let name = machines.name(&id);
    if facts::machine_id().is_ok_and(|own| own == id) {
        return Err(Failure::new(format!("{name} is this machine: muster leave takes it out")));
    }
    // Remove the store member first: the store may need it for quorum, and a revoked member cannot vote.
    let seat = store_member_record(client, &id).await?;
    let members = if seat.is_some() { client.members().await.map_err(Failure::new)? } else { Vec::new() };
    let is_its =
        |member: &MemberInfo| seat.as_ref().is_some_and(|seat| member.peer_urls.contains(&seat.peer_url));
    let member = members.into_iter().find(is_its);
    let mut left = None;
    if let Some(member) = &member {
        match client.remove_member(&member.id, Some(false)).await {
            Ok(()) => outln!("{name}: its node has left the store"),
            Err(error) if force => left = Some(error),
            Err(error) => {
                return Err(Failure::new(format!(
                    "nothing was changed: its node cannot leave the store: {error} (--force bars its certificates all the same)"
                )));
            }
        }
    }
    if cert::revoke_machine(client, &id).await? {
        outln!("{name}: its certificates are barred");
    }
    if seat.is_some() {
        outln!(
            "{name}: it was a member of the store, and has a copy of the authority's key. Run muster cert rotate-ca on a member \
             of the store now: that makes it worthless"
        );
    }
    for user in [builtin_roles::machine_user_name(&id), builtin_roles::store_user_name(&id)] {
        ignore_not_found(client.remove_user(&user).await)?;
    }
    ignore_not_found(client.remove_role(&builtin_roles::machine_user_name(&id)).await)?;
    delete_recursive(client, &model::machine_dir(&id)).await?;
    cleanup::remove_machine(client, &id).await.map_err(Failure::new)?;
    budget::remove_machine(client, &id).await.map_err(Failure::new)?;
    wait_for_guarded_units(client, &id, &name).await?;
    delete_recursive(client, &model::assignments_dir(&id)).await?;
    delete_machine_keys(client, &id).await?;
    if let (Some(error), Some(member)) = (left, member) {
        return Err(Failure::new(format!(
            "{name} is locked out, and its node is still a member of the store ({error}): muster member remove {} once others run",
            member.id
        )));
    }
    outln!("{name} is removed");
    Ok(())
}

/// Returns the revoked machines, so that an interrupted removal can be repeated. Skips those whose host name was reused.
async fn revoked_machines(client: &Client) -> Result<BTreeMap<MachineId, Option<String>>, Failure> {
    let EnrolledMachines { admitted: members, revoked: barred } = EnrolledMachines::load(client).await?;
    let is_free = |name: &String| !members.values().any(|other| other == name);
    Ok(barred.into_iter().filter(|(_, name)| is_free(name)).map(|(id, name)| (id, Some(name))).collect())
}

async fn delete_recursive(client: &Client, folder: &str) -> Result<(), Failure> {
    let whole = DeleteOptions { recursive: true, ..DeleteOptions::default() };
    match client.delete(folder, &whole).await {
        Err(error) if !error.is_not_found() => Err(Failure::new(error)),
        _ => Ok(()),
    }
}

/// Deletes the remaining keys that the machine could write: they may lack a TTL and mislead readers. Keeps its `muster
/// run` results.
async fn delete_machine_keys(client: &Client, id: &MachineId) -> Result<(), Failure> {
    delete_recursive(client, &model::lease_guard_key(id)).await?;
    let own = builtin_roles::machine_role(id).permissions.write;
    for folder in [MACHINES, REFUSED_MACHINES, HEARTBEATS, REBOOT] {
        let files = tree(client, folder).await?.files;
        let its =
            |key: &String| own.iter().find_map(|pattern| matching_prefix(pattern, key)).map(str::to_string);
        for key in files.keys().filter_map(its).collect::<BTreeSet<_>>() {
            delete_recursive(client, &key).await?;
        }
    }
    Ok(())
}

/// Returns the prefix of `key` that matches `pattern`, in which `*` matches one component.
fn matching_prefix<'a>(pattern: &str, key: &'a str) -> Option<&'a str> {
    let (mut parts, mut length) = (key.split('/'), 0);
    for wanted in pattern.strip_suffix("/*").unwrap_or(pattern).split('/') {
        let part = parts.next().filter(|part| wanted == "*" || wanted == *part)?;
        length += part.len() + 1;
    }
    key.get(..length - 1)
}

/// Waits until units that must not run twice have stopped on the revoked machine. Its assignments must remain until
/// then: they keep other machines from starting those units.
async fn wait_for_guarded_units(client: &Client, id: &MachineId, name: &str) -> Result<(), Failure> {
    let mut there = BTreeMap::new();
    let mut elsewhere = BTreeSet::new();
    for (key, file) in tree(client, ASSIGNMENTS).await?.files {
        let (Some((machine, unit)), Ok(told)) =
            (model::parse_assignment_key(&key), serde_json::from_str::<AssignmentRecord>(&file.value))
        else {
            continue;
        };
        if machine == *id && told.stop_within.is_some() {
            there.insert(unit, told.stop_bound_seconds());
        } else if machine != *id && told.desired > DesiredUnitState::Inactive {
            elsewhere.insert(unit);
        }
    }
    there.retain(|unit, _| !elsewhere.contains(unit));
    let unbound: Vec<&str> =
        there.iter().filter(|(_, bound)| bound.is_none()).map(|(unit, _)| unit.as_str()).collect();
    if !unbound.is_empty() {
        errln!(
            "muster: {} may go on there for ever: see to it that the machine is off, or it runs twice",
            unbound.join(", ")
        );
    }
    let Some(bound) = there.values().flatten().max() else { return Ok(()) };
    let rest = Duration::from_secs(*bound) + partition::STOP_GRACE_PERIOD;
    let units: Vec<&str> = there.keys().map(UnitName::as_str).collect();
    let most = (partition::LEASE_TTL + rest).as_secs();
    errln!("{name}: waiting for the certain end of {} there, {most} s at most", units.join(", "));
    // The lease guard's key can no longer be refreshed. Wait one TTL at most, in case it was written without a TTL.
    let expired = Instant::now() + partition::LEASE_TTL;
    while Instant::now() < expired {
        match client.get(&model::lease_guard_key(id), &GetOptions::linearizable()).await {
            Err(error) if error.is_not_found() => break,
            Err(error) => return Err(Failure::new(error)),
            Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    tokio::time::sleep(rest).await;
    Ok(())
}

/// Returns the record of the machine's store member, if any.
async fn store_member_record(client: &Client, id: &MachineId) -> Result<Option<StoreNodeEntry>, Failure> {
    let seats = match client.get(STORE_NODES, &GetOptions::linearizable()).await {
        Ok(answer) => answer.node.value.unwrap_or_default(),
        Err(error) if error.is_not_found() => return Ok(None),
        Err(error) => return Err(Failure::new(error)),
    };
    let mut seats: StoreNodes = serde_json::from_str(&seats)
        .map_err(|error| Failure::new(format!("nothing was changed: cannot parse {STORE_NODES}: {error}")))?;
    Ok(seats.0.remove(id))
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
    fn what_is_a_machines_own_is_found_however_deep_it_lies() {
        let own = builtin_roles::machine_role(&"m4".parse().unwrap()).permissions.write;
        let of = |key| own.iter().find_map(|pattern| matching_prefix(pattern, key));
        assert_eq!(of("/muster/heartbeats/db/m4"), Some("/muster/heartbeats/db/m4"));
        assert_eq!(of("/muster/heartbeats/db/m4/junk"), Some("/muster/heartbeats/db/m4"));
        assert_eq!(of("/muster/reboot/default/requests/m4/a/b"), Some("/muster/reboot/default/requests/m4"));
        assert_eq!(of("/muster/refused/m4/boot"), Some("/muster/refused/m4"));
        for other in ["/muster/heartbeats/db/m5", "/muster/heartbeats/m4", "/muster/guards/m44", "/muster"] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
