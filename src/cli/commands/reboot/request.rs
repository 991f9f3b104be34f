//! `muster reboot request` and `cancel`.

use std::collections::{BTreeMap, BTreeSet};

use muster_client::Client;
use muster_model::records::reboot::{RebootGroup, RebootRequest};
use muster_ops::reboot::{
    RebootCancellation, RebootLosses, cancel_request, manual_request, patch_rollout_refusal,
    plan_cancellation,
};
use muster_reboot::overview::{MachineRebootStatus, RebootGroupStatus};
use muster_reboot::records::RebootRecords;

use super::SelectedMachines;
use super::follow::GroupRebootWatcher;
use super::retry::{MAX_ACCESS_DENIED_ERRORS, with_retries};
use crate::terminal::blockers::{RequestedWork, warn_of_obstacles};
use crate::terminal::consent::Consent;
use crate::{Failure, Format};

/// Request reboots; each machine reboots once it holds the lock.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// Reason to show in status output
    #[arg(long, default_value = "requested", value_name = "TEXT")]
    reason: String,

    #[command(flatten)]
    whom: RebootTargetArgs,

    /// Request a reboot of every online machine in the group
    #[arg(long, conflicts_with = "machines")]
    all: bool,

    /// Do not wait for the machines' windows or for the end of blackout dates
    #[arg(long)]
    now: bool,

    /// Show progress until all machines have rebooted and are healthy; status 1 if a request is cancelled
    #[arg(long)]
    wait: bool,

    #[command(flatten)]
    consent: Consent,
}

/// Cancel requests; works until logind is asked to reboot.
#[derive(clap::Args, Debug)]
pub(super) struct CancelArgs {
    #[command(flatten)]
    whom: RebootTargetArgs,
    /// Cancel all requests of the group
    #[arg(long, conflicts_with = "machines")]
    all: bool,
}

#[derive(clap::Args, Debug)]
struct RebootTargetArgs {
    /// Machine ids, host names, or prefixes of either (m1 for m1.example.org) [default: this machine]
    #[arg(short, long = "machine", value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,
}

pub(super) async fn request_reboots(
    args: Args,
    client: Client,
    group: RebootGroup,
    output: Format,
) -> Result<(), Failure> {
    let selected = if args.all {
        SelectedMachines::all_present_in_group(&client, &group).await?
    } else {
        SelectedMachines::from_names(&client, &group, &args.whom.machines).await?
    };
    let records = RebootRecords::new(client.clone(), group.clone());
    // Check first, because the reboot may end this command.
    let machines = &Vec::from_iter(selected.machines.iter().cloned());
    warn_of_obstacles(&client, &group, RequestedWork::Reboots { machines, ignores_windows: args.now }).await;
    let losses = RebootLosses::read(&client, &group, |id| machines.contains(id)).await?;
    args.consent.confirm(losses.questions())?;
    let request = manual_request(args.reason, args.now, BTreeSet::new());
    let reboot_watch =
        if args.wait { Some(GroupRebootWatcher::start(&client, &group, output).await?) } else { None };
    let mut request_indexes = BTreeMap::new();
    for id in &selected.machines {
        let request = RebootRequest { accepted_losses: losses.of_machine(id), ..request.clone() };
        request_indexes.insert(id.clone(), records.put_request(id, &request).await?);
        match output {
            Format::Json => jsonln!(serde_json::json!({"machine": id, "requested": request})),
            Format::Simple | Format::Extended => {
                outln!("requested a reboot of {}: {}", selected.lookup.display_name(id), request.reason);
            }
        }
    }
    match reboot_watch {
        Some(reboot_watch) => {
            reboot_watch.wait_for_requested_reboots(&request_indexes, &selected.lookup).await
        }
        None => Ok(()),
    }
}

/// Follows all pending reboots of a group.
pub(super) async fn watch_reboots(client: Client, group: RebootGroup, output: Format) -> Result<(), Failure> {
    // Do not retry the first request, so that a wrong endpoint makes the command fail instead of hang.
    let reboot_watch = GroupRebootWatcher::start(&client, &group, output).await?;
    let mut failures = 0;
    loop {
        let overview = with_retries(async || RebootGroupStatus::read(&client, &group).await).await?;
        if !overview.machines.iter().any(MachineRebootStatus::is_pending) {
            errln!("muster: no reboots are pending in group {group}");
            return Ok(());
        }
        match super::load_machine_lookup(&client, &overview).await {
            Ok(lookup) => return reboot_watch.wait_for_pending_reboots(&lookup).await,
            Err(error) if failures == MAX_ACCESS_DENIED_ERRORS => return Err(error.into()),
            // If the store is unavailable, the status read in the next iteration waits until it is back.
            Err(_) => failures += 1,
        }
    }
}

pub(super) async fn cancel_reboots(
    args: CancelArgs,
    client: Client,
    group: RebootGroup,
) -> Result<(), Failure> {
    let selected = match args.all {
        true => SelectedMachines::all_requested(&client, &group).await?,
        false => SelectedMachines::from_names(&client, &group, &args.whom.machines).await?,
    };
    if selected.machines.is_empty() {
        outln!("group {group} has no reboot requests");
    }
    let records = RebootRecords::new(client, group);
    let (mut not_requested, mut patching, mut is_late) = (Vec::new(), Vec::new(), false);
    for id in &selected.machines {
        let name = selected.lookup.display_name(id);
        match plan_cancellation(&records, id).await? {
            RebootCancellation::NotRequested => not_requested.push(name),
            RebootCancellation::OwnedByPatchRollout => patching.push(name),
            RebootCancellation::Allowed => {
                let warning = cancel_request(&records, id).await?;
                outln!("cancelled the reboot request for {name}{warning}");
                is_late |= !warning.is_empty();
            }
        }
    }
    if !patching.is_empty() {
        return Err(patch_rollout_refusal(&patching.join(", ")).into());
    }
    if args.all || not_requested.is_empty() {
        return if is_late { Err(Failure::new("")) } else { Ok(()) };
    }
    Err(Failure::new(format!("no reboot request found for {}", not_requested.join(", "))))
}
