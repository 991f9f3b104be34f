//! `muster machine remove`.

use std::collections::BTreeMap;

use muster_agent::presence::facts;
use muster_base::ids::{MachineId, SecretName, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{Client, MemberInfo};
use muster_cluster::view::secrets::secrets_exposed_to;
use muster_cluster::{ClusterView, EnrolledMachines, MachineLookup};
use muster_config::ClientSettings;
use muster_enrollment::certificates::revoke_machine;
use muster_model::lookup::MachineLookupError;
use muster_model::records::secret::CHANNEL_SECRET_PREFIX;
use muster_model::records::store_nodes::StoreNodeEntry;
use muster_ops::left_behind;
use muster_ops::placement::{uncopied_data_warnings, units_at_home};
use muster_ops::removal::{delete_machine, has_successor, revoked_machines, store_member_record};

use super::set::{DrainArgs, drain_machine};
use crate::Failure;
use crate::terminal::consent::{self, Consent};

/// Removes a machine from the cluster, whether it is online or not. `text` is its host name or ID. Returns its ID.
///
/// If the machine's store member cannot be removed, nothing is changed. With `force`, the machine's certificates are
/// revoked anyway.
pub(super) async fn remove_machine(
    client: &Client,
    settings: &ClientSettings,
    text: &str,
    force: bool,
    consent: Consent,
) -> Result<MachineId, Failure> {
    let view = ClusterView::load_all(client).await?;
    let mut cluster = view.clone();
    let (id, name) = find_other_machine(client, &view, text).await?;
    let is_up = cluster.machines.contains_key(&id);
    if is_up && wants_drain_first(&cluster, &id, &name, consent)? {
        drain_machine(client, settings, &DrainArgs::with_data(&id)).await?;
        cluster = ClusterView::load_all(client).await?;
    }
    consent.confirm(left_behind::removal_question(&cluster, &id, &name))?;
    // Remove the store member before revoking its certificates. The removal may need that member's vote for a quorum,
    // and a revoked member cannot vote.
    let node_entry = store_member_record(client, &id).await?;
    let exposed = secrets_exposed_to(&view, &id, node_entry.is_some());
    let member = match &node_entry {
        Some(node) => find_store_member(client, node, &name).await?,
        None => None,
    };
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
             or workstation now to replace the key"
        );
    }
    if node_entry.is_some() && !is_up {
        outln!(
            "{name}: wipe it before it boots again; old members can form a second cluster, which a new CA hides"
        );
    }
    for advice in rotation_advice(&exposed) {
        outln!("{name}: {advice}");
    }
    delete_machine(client, &id, &name, |notice| errln!("{notice}")).await?;
    left_behind::forget_machine(client, &cluster, &id).await?;
    print_lost_data(&cluster, &id, &name)?;
    if let (Some(error), Some(member)) = (removal_error, member) {
        return Err(Failure::new(format!(
            "{name} is locked out but is still a store member ({error}); run `muster member remove {}` once enough \
             members are running",
            member.id
        )));
    }
    outln!("{name}: removed");
    Ok(id)
}

/// Names the data that a removed machine has had. `cluster` is from before the removal.
fn print_lost_data(cluster: &ClusterView, id: &MachineId, name: &str) -> Result<(), Failure> {
    let is_up = cluster.machines.contains_key(id);
    for unit in units_at_home(cluster, id) {
        let first = if is_up { "it may still run there, so stop it and copy its data" } else { "restore it" };
        outln!(
            "{name}: had the data of {unit}, which waits; {first} elsewhere and run `muster unit move {unit} --to MACHINE --without-data`"
        );
    }
    for warning in uncopied_data_warnings(cluster, id) {
        outln!("{name}: {warning}");
    }
    for unit in left_behind::destroyed_units_on(cluster, id) {
        outln!("{name}: had the newest data of the destroyed {unit}; a new {unit} will not find it");
    }
    Ok(())
}

async fn find_store_member(
    client: &Client,
    node: &StoreNodeEntry,
    name: &str,
) -> Result<Option<MemberInfo>, Failure> {
    if has_successor(client, node).await? {
        outln!(
            "{name}: a newer machine has its address, so no store member is removed; see `muster member ls`"
        );
        return Ok(None);
    }
    Ok(client.members().await?.into_iter().find(|member| member.peer_urls.contains(&node.peer_url)))
}

/// Returns the ID and the display name of the one machine, dead or alive, that `text` names.
async fn find_other_machine(
    client: &Client,
    view: &ClusterView,
    text: &str,
) -> Result<(MachineId, String), Failure> {
    // A restored cluster knows its former machines only by their assignments.
    let former = view.assignments.keys().map(|id| (id.clone(), None));
    let homes =
        view.snapshot.homes.all_valid().map(|(_, home)| (home.machine.clone(), Some(home.hostname.clone())));
    let former = former.chain(homes);
    // A dead machine keeps its name here, although a new one has it too.
    let enrolled =
        EnrolledMachines::load(client).await?.unrevoked.into_iter().map(|(id, name)| (id, Some(name)));
    let known: BTreeMap<_, _> = former.chain(revoked_machines(client).await?).chain(enrolled).collect_map();
    let machines = MachineLookup::load(client, known).await?;
    let id = machines.find_among_all(text).map_err(|error| match &error {
        MachineLookupError::Ambiguous { .. } => {
            let up = machines
                .find(text)
                .ok()
                .map(|id| format!("; {} is the one that is up", machines.display_name(&id)));
            let failure = Failure::from(error);
            Failure {
                message: format!("{}{}; name the machine by its ID", failure.message, up.unwrap_or_default()),
                ..failure
            }
        }
        MachineLookupError::Unknown { .. } => error.into(),
    })?;
    let name = machines.display_name(&id);
    if facts::machine_id().is_ok_and(|own| own == id) {
        return Err(Failure::new(format!("{name} is this machine; run `muster leave` instead")));
    }
    Ok((id, name))
}

/// Warns that the machine is up, and asks how to go on. Fails if the user cancels.
fn wants_drain_first(
    cluster: &ClusterView,
    id: &MachineId,
    name: &str,
    consent: Consent,
) -> Result<bool, Failure> {
    let running = cluster.running.iter().filter(|(_, machines)| machines.contains(id));
    let units = Vec::from_iter(running.map(|(unit, _)| unit).map(UnitName::as_str)).join(", ");
    let drain = format!("muster machine drain {} --with-data", id.short());
    match units.is_empty() {
        true => errln!("muster: warning: {name} is up; it runs no units"),
        false => errln!(
            "muster: warning: {name} is up and runs {units}; Muster cannot stop them once it is removed. `{drain}` moves them first"
        ),
    }
    if units.is_empty() || consent.yes || !consent::has_terminal() {
        return consent.confirm([format!("Remove {name}?")]).map(|()| false);
    }
    match consent::ask("Type drain to do that and then remove it, or yes to remove it now: ")?.as_str() {
        "yes" => Ok(false),
        "drain" => Ok(true),
        _ => Err(Failure::new("cancelled; nothing was changed")),
    }
}

/// Names the command that replaces each exposed secret.
fn rotation_advice(exposed: &[SecretName]) -> Vec<String> {
    let (mut secrets, mut channels) = (Vec::new(), Vec::new());
    for name in exposed.iter().map(SecretName::as_str) {
        match name.strip_prefix(CHANNEL_SECRET_PREFIX) {
            Some(channel) => channels.push(channel),
            None => secrets.push(name),
        }
    }
    let lists = [
        ("these secrets; rotate them with `muster secret set`", secrets),
        ("the URLs of these channels; replace them with `muster notify add`", channels),
    ];
    let lists = lists.into_iter().filter(|(_, names)| !names.is_empty());
    lists.map(|(advice, names)| format!("could read {advice}: {}", names.join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_is_not_rotated_like_a_secret() {
        assert_eq!(
            rotation_advice(&["db", "notify.ops"].map(|name| name.parse().unwrap())),
            [
                "could read these secrets; rotate them with `muster secret set`: db",
                "could read the URLs of these channels; replace them with `muster notify add`: ops"
            ]
        );
        assert!(rotation_advice(&[]).is_empty());
    }
}
