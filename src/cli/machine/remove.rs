//! `muster machine remove`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::agent::facts;
use crate::cli::terminal::machines::{Enrolled, Machines};
use crate::cli::terminal::tree::tree;
use crate::cli::{Failure, cert};
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, Member};
use crate::ids::{MachineId, UnitName};
use crate::model::seat::{SEATS, Seat, Seats};
use crate::model::unit::{AssignmentRecord, Desired};
use crate::model::{self, ASSIGNMENTS, DUPLICATES, HEARTBEATS, MACHINES, REBOOT, guard, rights};
use crate::reboot::farewell;
use crate::schedule::budget;

/// Between two looks at whether a machine has a guard still.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Takes the machine that `text` names out of the cluster, whether it is there or not. With `force` its certificates are barred
/// even if its node cannot leave the store now.
pub(super) async fn remove(client: &Client, text: &str, force: bool) -> Result<(), Failure> {
    let machines = Machines::load(client, barred(client).await?).await?;
    let id = machines.find(text)?;
    let name = machines.name(&id);
    if facts::machine_id().is_ok_and(|own| own == id) {
        return Err(Failure::new(format!("{name} is this machine: muster leave takes it out")));
    }
    // First, because a store that would lose its quorum keeps it: whoever is barred before cannot help any more.
    let seat = seat(client, &id).await?;
    let members = if seat.is_some() { client.members().await.map_err(Failure::new)? } else { Vec::new() };
    let is_its =
        |member: &Member| seat.as_ref().is_some_and(|seat| member.peer_urls.contains(&seat.peer_url));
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
    if cert::bar(client, &id).await? {
        outln!("{name}: its certificates are barred");
    }
    if seat.is_some() {
        outln!(
            "{name}: it was a member of the store, and has a copy of the authority's key. Run muster cert rotate-ca on a member \
             of the store now: that makes it worthless"
        );
    }
    for user in [rights::machine_name(&id), rights::store_name(&id)] {
        unless_missing(client.remove_user(&user).await)?;
    }
    unless_missing(client.remove_role(&rights::machine_name(&id)).await)?;
    forget(client, &model::machine_dir(&id)).await?;
    farewell::forget(client, &id).await.map_err(Failure::new)?;
    budget::forget(client, &id).await.map_err(Failure::new)?;
    outlast(client, &id, &name).await?;
    forget(client, &model::assignments(&id)).await?;
    clean_up(client, &id).await?;
    if let (Some(error), Some(member)) = (left, member) {
        return Err(Failure::new(format!(
            "{name} is locked out, and its node is still a member of the store ({error}): muster member remove {} once others run",
            member.id
        )));
    }
    outln!("{name} is removed");
    Ok(())
}

/// The machines that are barred, with their host names unless another has them now: a removal may have been broken off.
async fn barred(client: &Client) -> Result<BTreeMap<MachineId, Option<String>>, Failure> {
    let Enrolled { members, barred } = Enrolled::load(client).await?;
    let is_free = |name: &String| !members.values().any(|other| other == name);
    Ok(barred.into_iter().filter(|(_, name)| is_free(name)).map(|(id, name)| (id, Some(name))).collect())
}

async fn forget(client: &Client, folder: &str) -> Result<(), Failure> {
    let whole = DeleteOptions { recursive: true, ..DeleteOptions::default() };
    match client.delete(folder, &whole).await {
        Err(error) if !error.is_not_found() => Err(Failure::new(error)),
        _ => Ok(()),
    }
}

/// Removes whatever else is the machine's own to write: a TTL may not end it, and others would go by it. What it has said of people's commands stays
/// for those.
async fn clean_up(client: &Client, id: &MachineId) -> Result<(), Failure> {
    forget(client, &model::guard(id)).await?;
    let own = rights::machine(id).rights.write;
    for folder in [MACHINES, DUPLICATES, HEARTBEATS, REBOOT] {
        let files = tree(client, folder).await?.files;
        let its = |key: &String| own.iter().find_map(|pattern| covered(pattern, key)).map(str::to_string);
        for key in files.keys().filter_map(its).collect::<BTreeSet<_>>() {
            forget(client, &key).await?;
        }
    }
    Ok(())
}

/// The beginning of `key` that is what `pattern` stands for, in which `*` is any name.
fn covered<'a>(pattern: &str, key: &'a str) -> Option<&'a str> {
    let (mut parts, mut length) = (key.split('/'), 0);
    for wanted in pattern.strip_suffix("/*").unwrap_or(pattern).split('/') {
        let part = parts.next().filter(|part| wanted == "*" || wanted == *part)?;
        length += part.len() + 1;
    }
    key.get(..length - 1)
}

/// Waits until units that must not run twice have ended on a machine that has lost its certificates. What it was told of them is what keeps
/// others from starting them meanwhile.
async fn outlast(client: &Client, id: &MachineId, name: &str) -> Result<(), Failure> {
    let mut there = BTreeMap::new();
    let mut elsewhere = BTreeSet::new();
    for (key, file) in tree(client, ASSIGNMENTS).await?.files {
        let (Some((machine, unit)), Ok(told)) =
            (model::assignment_key(&key), serde_json::from_str::<AssignmentRecord>(&file.value))
        else {
            continue;
        };
        if machine == *id && told.stop_within.is_some() {
            there.insert(unit, told.bound());
        } else if machine != *id && told.desired > Desired::Inactive {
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
    let rest = Duration::from_secs(*bound) + guard::MARGIN;
    let units: Vec<&str> = there.keys().map(UnitName::as_str).collect();
    let most = (guard::TTL + rest).as_secs();
    errln!("{name}: waiting for the certain end of {} there, {most} s at most", units.join(", "));
    // Nobody keeps it alive any more, and one that somebody has written without a TTL is none.
    let expired = Instant::now() + guard::TTL;
    while Instant::now() < expired {
        match client.get(&model::guard(id), &GetOptions::linearizable()).await {
            Err(error) if error.is_not_found() => break,
            Err(error) => return Err(Failure::new(error)),
            Ok(_) => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
    tokio::time::sleep(rest).await;
    Ok(())
}

/// What is known of the machine's node of the store, if it has been given one.
async fn seat(client: &Client, id: &MachineId) -> Result<Option<Seat>, Failure> {
    let seats = match client.get(SEATS, &GetOptions::linearizable()).await {
        Ok(answer) => answer.node.value.unwrap_or_default(),
        Err(error) if error.is_not_found() => return Ok(None),
        Err(error) => return Err(Failure::new(error)),
    };
    let mut seats: Seats = serde_json::from_str(&seats)
        .map_err(|error| Failure::new(format!("nothing was changed: cannot parse {SEATS}: {error}")))?;
    Ok(seats.0.remove(id))
}

fn unless_missing(outcome: Result<(), ClientError>) -> Result<(), Failure> {
    match outcome {
        Ok(()) | Err(ClientError::Declined { status: 404, .. }) => Ok(()),
        Err(error) => Err(Failure::new(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_a_machines_own_is_found_however_deep_it_lies() {
        let own = rights::machine(&"m4".parse().unwrap()).rights.write;
        let of = |key| own.iter().find_map(|pattern| covered(pattern, key));
        assert_eq!(of("/muster/heartbeats/db/m4"), Some("/muster/heartbeats/db/m4"));
        assert_eq!(of("/muster/heartbeats/db/m4/junk"), Some("/muster/heartbeats/db/m4"));
        assert_eq!(of("/muster/reboot/default/requests/m4/a/b"), Some("/muster/reboot/default/requests/m4"));
        assert_eq!(of("/muster/refused/m4/boot"), Some("/muster/refused/m4"));
        for other in ["/muster/heartbeats/db/m5", "/muster/heartbeats/m4", "/muster/guards/m44", "/muster"] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
