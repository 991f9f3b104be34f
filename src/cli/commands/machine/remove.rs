//! `muster machine remove`.

use crate::agent::presence::facts;
use crate::cli::Failure;
use crate::client::{Client, MemberInfo};
use crate::cluster::MachineLookup;
use crate::enrollment::certificates::revoke_machine;
use crate::ops::removal::{delete_machine, revoked_machines, store_member_record};
use crate::status::ClusterView;
use crate::status::secrets::secrets_exposed_to;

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
    let exposed = secrets_exposed_to(&ClusterView::load(client).await?, &id, node_entry.is_some());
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
    if !exposed.is_empty() {
        let secrets = Vec::from_iter(exposed.iter().map(ToString::to_string)).join(", ");
        outln!("{name}: could read these secrets; rotate them with `muster secret set`: {secrets}");
    }
    delete_machine(client, &id, &name, |notice| errln!("{notice}")).await?;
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
