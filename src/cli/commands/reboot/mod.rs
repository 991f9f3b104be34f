//! `muster reboot`.

mod follow;
mod outdated;
mod pause;
mod plan;
mod policy;
mod progress;
mod queue_filter;
mod render;
mod request;
mod retry;

use std::collections::BTreeSet;
use std::fmt::Display;

use clap::Subcommand;

use muster_agent::presence::facts;
use muster_base::ids::MachineId;
use muster_client::{Client, ClientError};
use muster_cluster::MachineLookup;
use muster_cluster::id_claim;
use muster_config::{RebootdFragment, RebootdSettings};
use muster_model::duplicate_id::MachineIdOwner;
use muster_model::records::budget::MaxUnavailable;
use muster_model::records::reboot::RebootGroup;
use muster_ops::reboot::machines_in_other_groups;
use muster_reboot::lock::RebootLock;
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::policy::semaphore::{RebootSemaphore, SemaphoreChange};
use muster_reboot::records::RebootRecords;
use muster_reboot::unlock;

use crate::terminal::this_machine;
use crate::{Context, Failure, Format, block_on};

pub(crate) use render::{format_machine_table as table, format_reboot_notices};

/// Request reboots, and inspect or change the reboot lock.
#[derive(clap::Args, Debug)]
#[command(
    arg_required_else_help = false,
    after_help = "Each machine's reboot coordinator, `muster rebootd`, carries out its requests. It reboots the machine once it \
     holds the lock and the store can keep its quorum without the machine."
)]
pub(crate) struct Args {
    /// Group of machines that share one lock [default: this machine's group]
    #[arg(long, global = true, value_name = "NAME")]
    group: Option<String>,

    #[command(subcommand)]
    command: RebootSubcommand,
}

#[derive(Subcommand, Debug)]
enum RebootSubcommand {
    /// Request reboots; each machine reboots once it holds the lock
    Request(request::Args),
    /// Cancel requests; works until logind is asked to reboot the machine
    Cancel(request::CancelArgs),
    /// Show the lock, its holders and pending reboots
    Status,
    /// Show progress until all pending reboots are done and the machines are healthy
    ///
    /// Exit status: 0 done, 1 a request was cancelled, 2 the rollout stopped at an unhealthy machine. Waits while the
    /// store is unavailable.
    Watch,
    /// Forecast when each machine will reboot and where its units will move
    ///
    /// Simulates the real queue, slots and windows, assuming that nothing else changes.
    Plan(plan::Args),
    /// List local processes that use files replaced since they started
    ///
    /// Exit status: 0 none found, 1 some found, 2 the check failed. Only root sees all processes.
    Outdated,
    /// Pause reboots of the group or of individual machines
    Pause(pause::Args),
    /// Resume paused reboots
    Resume(pause::PauseTargetArgs),
    /// Acquire a lock slot for a machine, so that fewer other machines can reboot
    Lock {
        /// Machine id, host name, or a prefix of either (m1 for m1.example.org) [default: this machine]
        #[arg(value_name = "MACHINE")]
        machine: Option<String>,
    },
    /// Release a machine's lock slot, for example if the machine will not return
    Unlock {
        /// Machine id, host name, or a prefix of either (m1 for m1.example.org) [default: this machine]
        #[arg(value_name = "MACHINE")]
        machine: Option<String>,
    },
    /// Keep the group's strategy, schedule, windows and timeouts in the store
    #[command(subcommand, arg_required_else_help = false)]
    Policy(policy::PolicySubcommand),
    /// Set how many machines may reboot at once
    SetMax {
        /// A positive number, or a percentage of the group such as 25% (at least one machine)
        #[arg(value_name = "N", allow_negative_numbers = true)]
        max: MaxUnavailable,
    },
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let mut fragment: RebootdFragment = context.section()?;
    fragment.group = args.group.or(fragment.group);
    let group = RebootdSettings::try_from(fragment)?.group;
    let client = Client::new(&context.client_settings()?)?;
    let lock = RebootLock::new(client.clone(), &group);
    block_on(async {
        match args.command {
            RebootSubcommand::Request(args) => {
                request::request_reboots(args, client, group, context.output).await
            }
            RebootSubcommand::Cancel(args) => request::cancel_reboots(args, client, group).await,
            RebootSubcommand::Policy(command) => policy::run(command, &client, &group, context.output).await,
            RebootSubcommand::Status => print_status(&client, &group, context.output).await,
            RebootSubcommand::Outdated => outdated::run(context.output),
            RebootSubcommand::Watch => request::watch_reboots(client, group, context.output).await,
            RebootSubcommand::Plan(args) => plan::print_plan(args, client, group, context.output).await,
            RebootSubcommand::Pause(args) => pause::pause_reboots(args, client, group).await,
            RebootSubcommand::Resume(targets) => pause::resume_reboots(targets, client, group).await,
            RebootSubcommand::Lock { machine } => {
                let selected = SelectedMachines::from_names(&client, &group, machine.as_slice()).await?;
                acquire_slot(&lock, &RebootRecords::new(client, group), &selected, context.output).await
            }
            RebootSubcommand::Unlock { machine } => {
                let selected = SelectedMachines::from_names(&client, &group, machine.as_slice()).await?;
                release_slot(&lock, &RebootRecords::new(client, group), &selected, context.output).await
            }
            RebootSubcommand::SetMax { max } => {
                set_max_concurrent_reboots(&lock, &RebootRecords::new(client, group), max, context.output)
                    .await
            }
        }
    })
}

/// The machines that a command acts on, together with the table that maps their ids to host names.
struct SelectedMachines {
    lookup: MachineLookup,
    machines: BTreeSet<MachineId>,
}

impl SelectedMachines {
    /// Selects the machines given in `names`, or this machine if `names` is empty. Fails if the reboot group does not
    /// exist, or if a selected machine belongs to another group.
    async fn from_names(client: &Client, group: &RebootGroup, names: &[String]) -> Result<Self, Failure> {
        let lookup = load_machine_lookup(client, &RebootGroupStatus::read(client, group).await?).await?;
        let elsewhere = machines_in_other_groups(client, group).await?;
        let machines: BTreeSet<MachineId> = if names.is_empty() {
            let id = this_machine::machine_id_or_local(None)?;
            let boot_id = facts::boot_id()?;
            let found = id_claim::read_registration(client, &id, &boot_id).await?;
            BTreeSet::from([validate_local_machine_id(&lookup, id, found.map(|found| found.owner))?])
        } else {
            names.iter().map(|name| lookup.find(name)).collect::<Result<_, _>>()?
        };
        if let Some((id, machine_group)) = machines.iter().find_map(|id| elsewhere.get_key_value(id)) {
            let name = lookup.display_name(id);
            return Err(Failure::new(format!(
                "{name} belongs to group {machine_group}, not {group}; use --group {machine_group}"
            )));
        }
        Ok(Self { lookup, machines })
    }

    /// Selects all online machines, except those in a reboot group other than `group`. Fails if `group` does not exist.
    async fn all_present_in_group(client: &Client, group: &RebootGroup) -> Result<Self, Failure> {
        let lookup = load_machine_lookup(client, &RebootGroupStatus::read(client, group).await?).await?;
        let elsewhere = machines_in_other_groups(client, group).await?;
        let in_group = lookup.present_machine_ids().filter(|id| !elsewhere.contains_key(*id));
        let machines: BTreeSet<MachineId> = in_group.cloned().collect();
        if machines.is_empty() {
            return Err(Failure::new(format!("no machine of group {group} is present")));
        }
        Ok(Self { lookup, machines })
    }

    /// Selects the machines that have a reboot request, including absent ones.
    async fn all_requested(client: &Client, group: &RebootGroup) -> Result<Self, Failure> {
        let lookup = load_machine_lookup(client, &RebootGroupStatus::read(client, group).await?).await?;
        let requests = RebootRecords::new(client.clone(), group.clone()).list_requests().await?;
        Ok(Self { lookup, machines: requests.into_keys().collect() })
    }

    /// Returns the id and display name of the single selected machine.
    fn single_machine(&self) -> Result<(&MachineId, String), Failure> {
        let id = self.machines.first().ok_or_else(|| Failure::new("no machine specified"))?;
        Ok((id, self.lookup.display_name(id)))
    }
}

/// Checks that the local machine may take the reboot lock under its machine ID `id`.
///
/// Fails if the ID is unknown to the cluster, because nothing would release the lock. Also fails if another machine,
/// such as a clone, is registered with the same ID.
fn validate_local_machine_id(
    lookup: &MachineLookup,
    id: MachineId,
    owner: Option<MachineIdOwner>,
) -> Result<MachineId, Failure> {
    if let Some(MachineIdOwner::OtherBoot(other)) = owner {
        return Err(Failure::new(format!(
            "this machine's id {id} is in use by {} (boot id {}), which is another machine or a previous boot of this \
             one; specify the machine explicitly",
            other.hostname, other.boot_id
        )));
    }
    if lookup.contains(&id) {
        Ok(id)
    } else {
        Err(Failure::new(format!(
            "this machine ({id}) is not registered; name another with -m, or check that muster-agent is running"
        )))
    }
}

/// Loads the ids and host names of all known machines, including those that appear only in `overview`.
async fn load_machine_lookup(
    client: &Client,
    overview: &RebootGroupStatus,
) -> Result<MachineLookup, ClientError> {
    let statuses = overview.machines.iter();
    MachineLookup::load(
        client,
        statuses.map(|machine_status| (machine_status.machine.clone(), machine_status.hostname.clone())),
    )
    .await
}

async fn print_status(client: &Client, group: &RebootGroup, output: Format) -> Result<(), Failure> {
    let overview = RebootGroupStatus::read(client, group).await?;
    match output {
        Format::Json => jsonln!(serde_json::to_string(&overview)?),
        Format::Simple | Format::Extended => {
            let lookup = load_machine_lookup(client, &overview).await?;
            out!("{}", render::format_group_status(&overview, &lookup));
        }
    }
    Ok(())
}

async fn acquire_slot(
    lock: &RebootLock,
    records: &RebootRecords,
    selected: &SelectedMachines,
    output: Format,
) -> Result<(), Failure> {
    let (id, name) = selected.single_machine()?;
    let changed = lock.acquire(id).await.map_err(|error| {
        let reason = selected.lookup.replace_ids_with_names(&error.to_string());
        Failure::new(format!("cannot take the reboot lock for {name}: {reason}"))
    })?;
    let already = if changed.outcome == SemaphoreChange::Unchanged { " already" } else { "" };
    let record = records.read_reboot_record(id).await?.map(|(record, _)| record);
    if !already.is_empty() && record.is_some_and(|record| record.took_lock) {
        let reason = "the machine holds the lock for its own reboot and will release it afterwards; retry after the reboot";
        return Err(Failure::new(format!("cannot take the reboot lock for {name}: {reason}")));
    }
    print_lock_result(
        output,
        &changed.after,
        &format!("{name}{already} holds the lock, {}", format_free_slots(&changed.after)),
    )
}

async fn release_slot(
    lock: &RebootLock,
    records: &RebootRecords,
    selected: &SelectedMachines,
    output: Format,
) -> Result<(), Failure> {
    let (id, name) = selected.single_machine()?;
    let failed =
        |reason: &dyn Display| Failure::new(format!("cannot release the reboot lock of {name}: {reason}"));
    let is_absent = !selected.lookup.present_machine_ids().any(|present| present == id);
    let released =
        unlock::release_slot(lock, records, (id, &name), is_absent).await.map_err(|error| failed(&error))?;
    let released = released.ok_or_else(|| failed(&"the machine does not hold the lock"))?;
    let free = format_free_slots(&released.semaphore);
    print_lock_result(output, &released.semaphore, &format!("{name} no longer holds the lock, {free}"))?;
    for warning in released.warnings {
        errln!("muster: {warning}");
    }
    Ok(())
}

async fn set_max_concurrent_reboots(
    lock: &RebootLock,
    records: &RebootRecords,
    max: MaxUnavailable,
    output: Format,
) -> Result<(), Failure> {
    let before = lock.read().await?.semaphore.max();
    if matches!(max, MaxUnavailable::Count(0) | MaxUnavailable::Percent(0)) {
        return Err(Failure::usage(
            "the maximum must be at least 1; run `muster reboot pause` to block all reboots",
        ));
    }
    // Create the group even if the maximum equals the default.
    lock.create().await?;
    let changed = match max {
        MaxUnavailable::Count(count) => {
            let changed = lock.set_max(i64::from(count)).await?;
            records.put_percentage_limit(None).await?;
            changed.after
        }
        MaxUnavailable::Percent(_) => {
            records.put_percentage_limit(Some(max)).await?;
            lock.apply_percentage_limit(records).await?;
            lock.read().await?.semaphore
        }
    };
    let percentage_note =
        if let MaxUnavailable::Percent(_) = max { format!(" ({max} of the group)") } else { String::new() };
    print_lock_result(
        output,
        &changed,
        &format!("Old-Max: {before}\nMax: {}{percentage_note}", changed.max()),
    )
}

/// Prints the state of the reboot lock if the output format is JSON. Otherwise prints `message`.
fn print_lock_result(output: Format, semaphore: &RebootSemaphore, message: &str) -> Result<(), Failure> {
    match output {
        Format::Json => jsonln!(semaphore.to_json()),
        Format::Simple | Format::Extended => outln!("{message}"),
    }
    Ok(())
}

fn format_free_slots(semaphore: &RebootSemaphore) -> String {
    format!("{} of {} free", semaphore.free_slots(), semaphore.max())
}

#[cfg(test)]
mod tests {
    use muster_model::records::machine::MachineInfo;

    use super::*;

    #[test]
    fn local_machine_must_be_registered() {
        let (lookup, id): (_, MachineId) =
            (MachineLookup::default(), "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap());
        let error = validate_local_machine_id(&lookup, id.clone(), None).unwrap_err();
        assert_eq!(
            (error.code, error.message),
            (
                1,
                format!(
                    "this machine ({id}) is not registered; name another with -m, or check that muster-agent is running"
                )
            )
        );
        let info =
            serde_json::from_str(&format!(r#"{{"id":"{id}","hostname":"m1","boot_id":"b"}}"#)).unwrap();
        let lookup = MachineLookup::from_present_machines([(&id, &info)]);
        for owner in [None, Some(MachineIdOwner::ThisBoot), Some(MachineIdOwner::Unowned)] {
            assert_eq!(validate_local_machine_id(&lookup, id.clone(), owner).unwrap(), id);
        }
    }

    #[test]
    fn local_machine_with_a_duplicate_id_is_rejected() {
        let id: MachineId = "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap();
        let info: MachineInfo =
            serde_json::from_str(&format!(r#"{{"id":"{id}","hostname":"m1","boot_id":"another"}}"#)).unwrap();
        let lookup = MachineLookup::from_present_machines([(&id, &info)]);
        let error = validate_local_machine_id(&lookup, id, Some(MachineIdOwner::OtherBoot(Box::new(info))))
            .unwrap_err();
        assert!(error.message.contains("is in use by m1 (boot id another)"), "{}", error.message);
    }
}
