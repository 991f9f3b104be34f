//! `muster budget`.

use clap::Subcommand;
use serde_json::json;

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_cluster::MachineLookup;
use muster_cluster::{ClusterView, PLANNING_RECORDS, Scope};
use muster_model::records::budget::{BudgetSlot, DisruptionCause, MaxUnavailable};
use muster_ops as ops;
use muster_ops::machine::parse_metadata_pair;
use muster_schedule::disruption;

use crate::arguments::parse_unit_patterns;
use crate::terminal::table;
use crate::{Context, Failure, Format, block_on};

/// Limit how many units or machines may be unavailable at once.
///
/// Reboots, drains, moves and `muster unit stop` reserve a slot first, and wait or fail if none is free. Units and
/// machines that are already down count against the limit.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: BudgetSubcommand,
}

#[derive(Subcommand, Debug)]
enum BudgetSubcommand {
    /// Create or update a budget; a unit can also join it with Budget= in [X-Muster]
    Set(SetBudgetArgs),
    /// List budgets, their unavailable members and the causes
    #[command(visible_alias = "list")]
    Ls,
    /// Remove budgets
    #[command(visible_alias = "remove")]
    Rm {
        /// Budget names
        #[arg(required = true, value_name = "BUDGET")]
        names: Vec<String>,
    },
}

#[derive(clap::Args, Debug)]
struct SetBudgetArgs {
    /// Budget name: letters, digits, - and _
    name: String,

    /// Count the units that match these patterns, such as 'db@*'
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    units: Vec<String>,

    /// Count the machines with this metadata; all pairs must match
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    machines: Vec<String>,

    /// Maximum unavailable: a number, or a percentage such as 25%
    #[arg(long, value_name = "N")]
    max_unavailable: MaxUnavailable,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    block_on(async {
        match args.command {
            BudgetSubcommand::Set(args) => set_budget(&client, args).await,
            BudgetSubcommand::Ls => list_budgets(&client, context.output).await,
            BudgetSubcommand::Rm { names } => remove_budgets(&client, &names).await,
        }
    })
}

async fn set_budget(client: &Client, args: SetBudgetArgs) -> Result<(), Failure> {
    let SetBudgetArgs { name, units, machines, max_unavailable } = args;
    let metadata = machines.iter().map(|text| parse_metadata_pair(text)).collect::<Result<_, _>>()?;
    let units = parse_unit_patterns(&units)?;
    let count = ops::budget::set_budget(client, &name, &units, &metadata, max_unavailable).await?;
    outln!("{name}: at most {max_unavailable} of {count} may be unavailable");
    if count == 0 {
        errln!(
            "muster: the budget matches no units or machines yet; run `muster unit ls` or `muster machine ls`"
        );
    }
    Ok(())
}

async fn list_budgets(client: &Client, output: Format) -> Result<(), Failure> {
    let all = disruption::read_budgets(client).await?;
    let (cluster, machines) = match all.is_empty() {
        true => Default::default(),
        false => {
            let cluster = ClusterView::load_from(client, PLANNING_RECORDS, Scope::members_of_budgets(&all));
            tokio::try_join!(cluster, MachineLookup::load(client, []))?
        }
    };
    let (mut rows, mut documents) = (Vec::new(), Vec::new());
    for (name, budget) in all {
        let membership = disruption::budget_members(&cluster, &name, &budget);
        let unavailable = budget.unavailable_members(&membership);
        documents.push(json!({
            "name": name, "budget": budget, "members": membership.members, "down": membership.down, "away": unavailable,
        }));
        let counts = budget.units.iter().cloned();
        let metadata = budget.machine_metadata.iter().map(|(key, value)| format!("{key}={value}"));
        let limit = format!("{} of {}", budget.max_unavailable, membership.members.len());
        let only = (!budget.machine_ids.is_empty()).then(|| "machines of a run".to_string());
        let counts = counts.chain(metadata).chain(only).collect::<Vec<_>>().join(",");
        let mut details: Vec<Vec<String>> =
            budget.reserved_slots.iter().map(|slot| reserved_slot_row(slot, &machines)).collect();
        let is_held =
            |member: &String| budget.reserved_slots.iter().any(|slot| slot.unit_or_machine == *member);
        let down = membership.down.iter().filter(|member| !is_held(member));
        details.extend(down.map(|member| {
            vec![machines.replace_ids_with_names(member), "down".into(), String::new(), String::new()]
        }));
        if details.is_empty() {
            details.push(vec![String::new(); 4]);
        }
        for (index, detail) in details.into_iter().enumerate() {
            let head =
                if index == 0 { [name.clone(), counts.clone(), limit.clone()] } else { Default::default() };
            rows.push(head.into_iter().chain(detail).collect());
        }
    }
    match output {
        Format::Json => jsonln!(serde_json::to_string(&documents)?),
        Format::Simple | Format::Extended => {
            out!(
                "{}",
                table::render(&["BUDGET", "SELECTOR", "MAX", "UNAVAILABLE", "CAUSE", "AGE", "REASON"], &rows)
            );
        }
    }
    Ok(())
}

fn reserved_slot_row(slot: &BudgetSlot, machines: &MachineLookup) -> Vec<String> {
    let machine_suffix =
        slot.machine.as_ref().map(|id| format!(" of {}", machines.display_name(id))).unwrap_or_default();
    let cause = match slot.cause {
        DisruptionCause::Reboot => format!("reboot{machine_suffix}"),
        DisruptionCause::Move => "move".into(),
        DisruptionCause::Stop => "user".into(),
        DisruptionCause::Run => slot
            .machine
            .as_ref()
            .map_or_else(|| "run".to_string(), |id| format!("run on {}", machines.display_name(id))),
    };
    let time = table::format_duration(slot.since.age_seconds(wall_time()));
    vec![
        machines.replace_ids_with_names(&slot.unit_or_machine),
        cause,
        time,
        machines.replace_ids_with_names(&slot.reason),
    ]
}

async fn remove_budgets(client: &Client, names: &[String]) -> Result<(), Failure> {
    let mut unknown = Vec::new();
    for name in names {
        if !ops::budget::budget_exists(client, name).await? {
            unknown.push(name.as_str());
        }
    }
    if !unknown.is_empty() {
        return Err(Failure::new(format!("budget {} not found", join_quoted(&unknown))));
    }
    for name in names {
        ops::budget::remove_budget(client, name).await?;
        outln!("{name}: removed");
    }
    Ok(())
}

fn join_quoted(names: &[&str]) -> String {
    names.iter().map(|name| format!("\"{name}\"")).collect::<Vec<_>>().join(", ")
}
