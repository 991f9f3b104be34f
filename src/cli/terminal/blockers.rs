//! Warns of what would keep a requested reboot or installation waiting for ever, and of the programs that it would end.

use std::collections::BTreeMap;

use muster_base::ids::MachineId;
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_cluster::{MachineLookup, read_ignored_units};
use muster_model::records::reboot::{RebootGroup, RebootdInfo};
use muster_reboot::records::RebootRecords;
use muster_reboot::rollout::persistent_blockers;

use crate::Failure;

/// The order that a command has given.
#[derive(Clone, Copy)]
pub(crate) enum RequestedWork<'a> {
    Reboots {
        machines: &'a [MachineId],
        ignores_windows: bool,
    },
    /// `None` for the whole group.
    Patching(Option<&'a [MachineId]>),
}

/// A failed check does not fail the command.
pub(crate) async fn warn_of_obstacles(client: &Client, group: &RebootGroup, work: RequestedWork<'_>) {
    let warn = async {
        let records = RebootRecords::new(client.clone(), group.clone());
        let ignores_windows = matches!(work, RequestedWork::Reboots { ignores_windows: true, .. });
        let blocked = persistent_blockers(client, &records, ignores_windows).await?;
        let (mut infos, ignored) = (records.list_rebootd_infos().await?, read_ignored_units(client).await?);
        for (info, _) in infos.values_mut() {
            info.host.leave_out(&ignored);
            // The commands ask about these.
            info.host.unenabled_services.clear();
        }
        let mut warnings =
            Vec::from_iter(blocked.iter().map(|(id, reason)| (id, format!(" will wait: {reason}"))));
        for (id, (info, _)) in &infos {
            warnings.extend(host_warnings(info, work).map(|warning| (id, format!(": {warning}"))));
        }
        if let RequestedWork::Reboots { machines, .. } | RequestedWork::Patching(Some(machines)) = work {
            warnings.retain(|(id, _)| machines.contains(id));
        }
        if warnings.is_empty() {
            return Ok(());
        }
        let hostnames = infos.iter().map(|(id, (info, _))| (id.clone(), Some(info.hostname.clone())));
        let lookup = MachineLookup::load(client, hostnames).await?;
        let mut by_text: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (id, text) in warnings {
            by_text.entry(lookup.replace_ids_with_names(&text)).or_default().push(lookup.display_name(id));
        }
        for (text, names) in by_text {
            errln!("muster: warning: {}{text}", abridged_list(names.iter().map(String::as_str)));
        }
        Ok::<_, Failure>(())
    };
    if let Err(failure) = warn.await {
        errln!("muster: warning: cannot check what blocks reboots: {}", failure.message);
    }
}

fn host_warnings(info: &RebootdInfo, work: RequestedWork<'_>) -> impl Iterator<Item = String> {
    let installers = info.other_installers.iter().filter(move |_| matches!(work, RequestedWork::Patching(_)));
    let installers =
        installers.map(|name| format!("{name} also installs updates, and bypasses the waves; switch it off"));
    info.host.describe_unenabled_services().into_iter().chain(installers)
}
