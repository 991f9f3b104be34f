//! `muster patch`.

mod follow;
mod history;
mod render;

use std::time::Duration;

use clap::Subcommand;
use jiff::tz::TimeZone;
use serde_json::json;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::MachineLookup;
use muster_cluster::patch::PatchRecords;
use muster_config::{RebootdFragment, RebootdSettings};
use muster_model::records::budget::MaxUnavailable;
use muster_model::records::patch::RolloutOptions;
use muster_model::records::patch::{DesiredRolloutState, UpdateKind};
use muster_model::time::calendar::CalendarSpec;
use muster_ops::patch::{
    PatchChange, PatchError, RolloutOverrides, change_rollout, replace_schedule, select_in_group,
    set_schedule,
};
use muster_ops::reboot::RebootLosses;
use muster_reboot::lock::RebootLock;
use muster_status::patch::PatchStatus;

use crate::terminal::blockers::{RequestedWork, warn_of_obstacles};
use crate::terminal::consent::{Consent, dropped_flags_question};
use crate::{Context, Failure, Format, block_on};

/// Install operating system updates in waves.
#[derive(clap::Args, Debug)]
#[command(
    arg_required_else_help = false,
    after_help = "All machines first download their updates, so later waves get the same versions as the first. Each machine \
    installs like a reboot: in its window, with the lock and drained. See `muster help patching`."
)]
pub(crate) struct Args {
    /// Reboot group to patch [default: this machine's group; for `history`, all groups]
    #[arg(long, global = true, value_name = "NAME")]
    group: Option<String>,
    #[command(subcommand)]
    command: PatchSubcommand,
}

#[derive(Subcommand, Debug)]
enum PatchSubcommand {
    /// Download the updates on all machines, and show the packages and waves; installs nothing
    ///
    /// Exit status: 0 no updates, 1 error or unknown because machines were skipped, 2 updates exist, even if they are kept back.
    Plan {
        #[command(flatten)]
        options: RolloutArgs,
        #[command(flatten)]
        selection: SelectionArgs,
    },
    Start(StartArgs),
    /// Start a rollout at regular times
    Schedule {
        /// systemd calendar expression, such as "Tue 03:00", in this machine's time zone unless it names one
        #[arg(value_name = "CALENDAR", required_unless_present = "remove")]
        calendar: Option<String>,
        #[command(flatten)]
        options: RolloutArgs,
        /// Remove the schedule; with --security, the one for security updates
        #[arg(long, conflicts_with_all = ["calendar", "waves", "soak", "canary", "remove_old_kernels", "allow_removals", "ignore_outdated"])]
        remove: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Show the latest rollout and the schedule; `-o extended` adds the packages
    Status,
    History(history::Args),
    /// Show progress until the rollout ends or stops
    ///
    /// Exit status: 0 done, 1 cancelled, 2 stopped, or done with updates kept back or machines skipped. Waits while the store is unavailable.
    Watch,
    /// Begin no further installation or reboot until `resume`
    Pause,
    /// Continue a paused rollout, or retry a stopped one
    Resume {
        /// Continue without these machines
        #[arg(long, value_name = "MACHINE", value_delimiter = ',')]
        skip: Vec<String>,
    },
    /// End the rollout; running installations finish
    Cancel,
}

/// Start a rollout
#[derive(clap::Args, Debug)]
struct StartArgs {
    #[command(flatten)]
    options: RolloutArgs,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Install exactly what this plan has shown, by default with its options
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["machines", "on"])]
    if_plan: Option<u64>,
    /// Show progress until the rollout ends or stops, like `watch`
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    consent: Consent,
}

#[derive(clap::Args, Debug)]
struct SelectionArgs {
    /// Patch only this machine: host name, machine-id, or a prefix of either; repeatable
    #[arg(short, long = "machine", value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,
    /// Patch only the machines with this metadata; repeatable, all pairs must match
    #[arg(long, value_name = "KEY=VALUE")]
    on: Vec<String>,
}

impl SelectionArgs {
    async fn apply(&self, options: RolloutArgs, records: &PatchRecords) -> Result<RolloutOverrides, Failure> {
        let mut overrides = RolloutOverrides::from(options);
        if !(self.machines.is_empty() && self.on.is_empty()) {
            overrides.machines = Some(select_in_group(records, &self.machines, &self.on).await?);
        }
        Ok(overrides)
    }
}

#[derive(clap::Args, Debug)]
struct RolloutArgs {
    /// Install only security updates; a group can have one schedule with this option and one without
    #[arg(long)]
    security: bool,
    /// Number or share of the machines that are patched after each wave [default: 1,10%,100%, and more if a service needs a canary]
    #[arg(long, value_name = "SIZES", value_delimiter = ',')]
    waves: Option<Vec<MaxUnavailable>>,
    /// Time for which the patched machines must stay healthy before the next wave [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    soak: Option<Duration>,
    /// Metadata of the machines that go first, such as role=staging
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_metadata)]
    canary: Vec<(String, String)>,
    /// Remove the kernels that apt considers unused; dnf does so by itself
    #[arg(long)]
    remove_old_kernels: bool,
    /// Also install updates that must remove a package, as Proxmox needs; `plan` shows the removals
    #[arg(long)]
    allow_removals: bool,
    /// Leave out machines with nothing to install, even if the updates of another installer await a reboot
    #[arg(long)]
    ignore_outdated: bool,
}

fn parse_metadata(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.into(), value.into())).ok_or("expected KEY=VALUE")
}

impl From<RolloutArgs> for RolloutOverrides {
    fn from(args: RolloutArgs) -> Self {
        Self {
            updates: if args.security { UpdateKind::Security } else { UpdateKind::All },
            waves: args.waves,
            soak: args.soak,
            canary: args.canary.into_iter().collect_map(),
            remove_old_kernels: args.remove_old_kernels,
            allows_removals: args.allow_removals,
            ignores_outdated: args.ignore_outdated,
            ..Self::default()
        }
    }
}

impl Args {
    pub(crate) fn is_history_command(&self) -> bool {
        matches!(self.command, PatchSubcommand::History(_))
    }
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let (mut fragment, has_group): (RebootdFragment, _) = (context.section()?, args.group.is_some());
    fragment.group = args.group.clone().or(fragment.group);
    let group = RebootdSettings::try_from(fragment)?.group;
    let settings = context.client_settings()?;
    let (client, output) = (Client::new(&settings)?, context.output);
    let records = &PatchRecords::new(&client, &group);
    block_on(async {
        if has_group || !args.is_history_command() {
            RebootLock::new(client.clone(), &group).require_group_exists().await?;
        }
        match args.command {
            PatchSubcommand::History(args) => {
                Box::pin(history::run(args, &client, &settings, has_group.then_some(&group), context)).await
            }
            PatchSubcommand::Plan { options, selection } => {
                let change = PatchChange::Plan(selection.apply(options, records).await?);
                let order = change_rollout(records, &change).await.map_err(to_failure)?;
                follow::print_plan(records, order.number, output).await
            }
            PatchSubcommand::Start(args) => Box::pin(start(records, args, output)).await,
            PatchSubcommand::Schedule { calendar, options, consent, .. } => {
                let is_set = calendar.is_some();
                change_schedule(records, calendar, options.into(), consent, output).await?;
                if is_set {
                    warn_of_obstacles(&client, &group, RequestedWork::Patching(None)).await;
                    for loss in RebootLosses::read(&client, &group, |_| true).await?.descriptions {
                        errln!("muster: warning: {loss}. Until then, the schedule passes it over");
                    }
                }
                Ok(())
            }
            PatchSubcommand::Status => {
                render::print_status(&PatchStatus::read(records).await?.with_packages(records).await?, output)
            }
            PatchSubcommand::Watch => follow::watch_rollout(records, output).await,
            PatchSubcommand::Pause => apply_and_print(records, PatchChange::Pause, "paused", output).await,
            PatchSubcommand::Cancel => {
                apply_and_print(records, PatchChange::Cancel, "cancelled", output).await
            }
            PatchSubcommand::Resume { skip } => {
                let rows = PatchStatus::read(records).await?.machines;
                let lookup =
                    MachineLookup::load(&client, rows.into_iter().map(|it| (it.machine, Some(it.hostname))))
                        .await?;
                let skip = skip.iter().map(|name| lookup.find(name)).collect::<Result<_, _>>()?;
                apply_and_print(records, PatchChange::Resume(skip), "resumed", output).await
            }
        }
    })
}

async fn start(records: &PatchRecords, args: StartArgs, output: Format) -> Result<(), Failure> {
    let PatchRecords { client, group } = records;
    let mut overrides = args.selection.apply(args.options, records).await?;
    let plan = records.read_rollout().await?.order.filter(|order| Some(order.number) == args.if_plan);
    let machines = overrides.machines.clone().map(Vec::from_iter);
    let is_selected = |id: &MachineId| {
        machines.as_ref().is_none_or(|it| it.contains(id))
            && plan.as_ref().is_none_or(|it| !it.skip.contains(id))
    };
    let losses = RebootLosses::read(client, group, is_selected).await?;
    args.consent.confirm(losses.questions())?;
    overrides.accepted_losses = losses.by_machine.into_values().flatten().collect();
    apply_and_print(records, PatchChange::Start(overrides, args.if_plan), "started", output).await?;
    warn_of_obstacles(client, group, RequestedWork::Patching(machines.as_deref())).await;
    if args.wait {
        return follow::watch_rollout(records, output).await;
    }
    errln!("Next: {}", render::command_line(group.as_str(), "watch"));
    Ok(())
}

async fn apply_and_print(
    records: &PatchRecords,
    change: PatchChange,
    verb: &str,
    output: Format,
) -> Result<(), Failure> {
    let order = change_rollout(records, &change).await.map_err(to_failure)?;
    let detail = match order.desired {
        DesiredRolloutState::Running => render::format_options(&order.options),
        _ => "running installations finish".into(),
    };
    match output {
        Format::Json => jsonln!(json!(order)),
        _ => outln!("{verb} patch rollout {} of group {}: {detail}", order.number, records.group),
    }
    // The change is made, so a failed read must not fail the command.
    let Ok(stored) = records.read_rollout().await else { return Ok(()) };
    err!("{}", stored.current().as_ref().and_then(render::format_unresolved_stop).unwrap_or_default());
    if let Some(schedule) = stored.schedules.iter().next()
        && order.desired == DesiredRolloutState::Cancelled
    {
        errln!(
            "The schedule remains; `{} --remove{}` ends it",
            render::command_line(records.group.as_str(), "schedule"),
            if schedule.options.updates.is_all() { "" } else { " --security" }
        );
    }
    Ok(())
}

async fn change_schedule(
    records: &PatchRecords,
    calendar: Option<String>,
    overrides: RolloutOverrides,
    consent: Consent,
    output: Format,
) -> Result<(), Failure> {
    let (is_removal, kind) = (calendar.is_none(), overrides.updates);
    if let Some(text) = calendar {
        let calendar = CalendarSpec::parse(&text, TimeZone::system(), |name| TimeZone::get(name).ok())
            .map_err(Failure::usage)?;
        let stored = records.read_rollout().await?;
        let old = stored.schedules.iter().map(|it| &it.options).find(|options| options.updates == kind);
        let default = RolloutOptions::default();
        consent.confirm(old.and_then(|old| {
            let dropped = [
                ("--canary", !old.canary.is_empty() && overrides.canary.is_empty()),
                ("--soak", old.soak_seconds > default.soak_seconds && overrides.soak.is_none()),
                ("--waves", old.waves != default.waves && overrides.waves.is_none()),
            ];
            dropped_flags_question("the schedule", dropped)
        }))?;
        set_schedule(records, &calendar, &overrides).await.map_err(to_failure)?;
    } else if !replace_schedule(records, kind, None).await.map_err(to_failure)? {
        let other = match records.read_rollout().await?.schedules.iter().next() {
            None => "",
            Some(_) if kind.is_all() => " for all updates; add --security to remove the other one",
            Some(_) => " for security updates",
        };
        return Err(Failure::new(format!("group {} has no patch schedule{other}", records.group)));
    }
    let status = PatchStatus::read(records).await?;
    match output {
        Format::Json => {
            jsonln!(json!({
                "schedule": status.schedule,
                "next_scheduled": status.next_scheduled,
                "security_schedule": status.security_schedule,
                "next_security_scheduled": status.next_security_scheduled,
            }))
        }
        _ => {
            if is_removal {
                outln!(
                    "removed the patch schedule{}",
                    if kind.is_all() { "" } else { " for security updates" }
                );
            }
            out!("{}", render::format_schedules(&status));
        }
    }
    Ok(())
}

fn to_failure(error: PatchError) -> Failure {
    match error {
        PatchError::InvalidWaves | PatchError::NeverDue => Failure::usage(error),
        _ => Failure::new(error),
    }
}
