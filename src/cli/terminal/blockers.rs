//! Warns of what would keep a requested reboot or installation waiting for ever.

use std::collections::BTreeMap;

use muster_base::ids::MachineId;
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_cluster::MachineLookup;
use muster_model::records::reboot::RebootGroup;
use muster_reboot::records::RebootRecords;
use muster_reboot::rollout::persistent_blockers;

use crate::Failure;

/// `machines` selects among the group's machines; `None` stands for all. A failed check does not fail the command.
pub(crate) async fn warn_of_blockers(
    client: &Client,
    group: &RebootGroup,
    machines: Option<&[MachineId]>,
    ignores_windows: bool,
) {
    let warn = async {
        let records = RebootRecords::new(client.clone(), group.clone());
        let mut blocked = persistent_blockers(client, &records, ignores_windows).await?;
        blocked.retain(|id, _| machines.is_none_or(|it| it.contains(id)));
        if blocked.is_empty() {
            return Ok(());
        }
        let infos = records.list_rebootd_infos().await?;
        let lookup =
            MachineLookup::load(client, infos.into_iter().map(|(id, (it, _))| (id, Some(it.hostname))))
                .await?;
        let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (id, reason) in &blocked {
            by_reason.entry(lookup.replace_ids_with_names(reason)).or_default().push(lookup.display_name(id));
        }
        for (reason, names) in by_reason {
            errln!(
                "muster: warning: {} will wait: {reason}",
                abridged_list(names.iter().map(String::as_str))
            );
        }
        Ok::<_, Failure>(())
    };
    if let Err(failure) = warn.await {
        errln!("muster: warning: cannot check what blocks reboots: {}", failure.message);
    }
}
