//! `muster budget`.

use std::collections::BTreeMap;

use clap::Subcommand;
use serde_json::json;

use crate::cli::braces::expand_all_braces;
use crate::cli::terminal::table;
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions};
use crate::clock::wall_time;
use crate::cluster::MachineLookup;
use crate::model::options::UnitPatterns;
use crate::model::records::budget::{self, BUDGETS_DIR, Budget, BudgetSlot, DisruptionCause, MaxUnavailable};
use crate::schedule::budget as budget_store;

/// Limit how many units or machines may be unavailable at once.
///
/// Reboots, drains, moves and `muster unit stop` reserve a slot first, and wait or fail if none is free. Units and
/// machines that are already down count against the limit.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub struct Args {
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

pub(in crate::cli) fn run(args: Args, context: &Context) -> Result<(), Failure> {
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
    if !budget::is_name(&name) {
        return Err(Failure::usage(format!(
            "invalid budget name \"{name}\": expected letters, digits, - and _"
        )));
    }
    let metadata = parse_metadata_filter(&machines)?;
    let units = parse_unit_patterns(&units)?;
    let key = budget::record_key(&name);
    loop {
        let found = match client.get(&key, &GetOptions::linearizable()).await {
            Ok(response) => Some(response.node),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(Failure::new(error)),
        };
        let before =
            found.as_ref().and_then(|node| serde_json::from_str::<Budget>(node.value.as_deref()?).ok());
        let (units, machines) = (units.clone(), metadata.clone());
        let (only, known, holders) = Default::default();
        let mut after = Budget {
            units,
            machine_metadata: machines,
            machine_ids: only,
            max_unavailable,
            known_machines: known,
            reserved_slots: holders,
        };
        if let Some(before) = before {
            if after.units.is_empty() && after.machine_metadata.is_empty() {
                (after.units, after.machine_metadata) = (before.units, before.machine_metadata.clone());
            }
            // The machine filter is unchanged, so keep the machines that it matched earlier. An absent machine publishes
            // no metadata and would not match again.
            if after.machine_metadata == before.machine_metadata {
                after.known_machines = before.known_machines;
            }
            after.reserved_slots = before.reserved_slots;
        }
        let cluster = budget_store::read_cluster(client).await?;
        after.known_machines.extend(budget_store::newly_covered_machines(&cluster, &after));
        let index = found.map(|node| node.modified_index);
        let put = PutOptions {
            value: Some(serde_json::to_string(&after)?),
            prev_index: index,
            prev_exist: index.is_none().then_some(false),
            ..PutOptions::default()
        };
        match client.put(&key, &put).await {
            Ok(_) => {
                let count = budget_store::budget_members(&cluster, &name, &after).members.len();
                outln!("{name}: at most {max_unavailable} of {count} may be unavailable");
                if count == 0 {
                    errln!(
                        "muster: the budget matches no units or machines yet; run `muster unit ls` or `muster machine ls`"
                    );
                }
                return Ok(());
            }
            Err(error) if error.is_compare_failed() || error.is_already_exists() || error.is_not_found() => {}
            Err(ClientError::UnknownOutcome { .. }) => {}
            Err(error) => return Err(Failure::new(error)),
        }
    }
}

fn parse_metadata_filter(pairs: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut metadata = BTreeMap::new();
    for text in pairs {
        let pair = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
        let (key, value) =
            pair.ok_or_else(|| Failure::usage(format!("invalid metadata \"{text}\": expected KEY=VALUE")))?;
        metadata.insert(key.to_string(), value.to_string());
    }
    Ok(metadata)
}

fn parse_unit_patterns(units: &[String]) -> Result<Vec<String>, Failure> {
    // The `.service` suffix is optional, as in unit names.
    let with_suffix =
        |text: &String| if text.contains('.') { text.clone() } else { format!("{text}.service") };
    let is_pattern = |text: &&String| {
        !text.is_empty() && !text.contains('/') && !UnitPatterns::new(std::slice::from_ref(text)).is_empty()
    };
    if let Some(invalid) = units.iter().find(|text| !is_pattern(text)) {
        return Err(Failure::usage(format!(
            "invalid unit pattern \"{invalid}\": expected a unit name or a pattern such as 'db@*'"
        )));
    }
    Ok(expand_all_braces(units)?.iter().map(with_suffix).collect())
}

async fn list_budgets(client: &Client, output: Format) -> Result<(), Failure> {
    let all = client.read_tree(BUDGETS_DIR).await?;
    let cluster = budget_store::read_cluster(client).await?;
    let machines = MachineLookup::load(client, []).await?;
    let (mut rows, mut documents) = (Vec::new(), Vec::new());
    for name in budget_store::budget_names(&all) {
        let text = all.files.get(&budget::record_key(&name)).map_or("", |file| &file.value);
        let budget: Budget = serde_json::from_str(text).map_err(|cause| {
            Failure::new(budget_store::BudgetError::Unreadable { name: name.clone(), cause })
        })?;
        let membership = budget_store::budget_members(&cluster, &name, &budget);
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
        if !budget::is_name(name) {
            unknown.push(name.as_str());
            continue;
        }
        // Delete recursively, in case the budget's key was replaced with a directory.
        let options = DeleteOptions { recursive: true, ..DeleteOptions::default() };
        match client.delete(&budget::record_key(name), &options).await {
            Ok(_) => outln!("{name}: removed"),
            Err(error) if error.is_not_found() => unknown.push(name.as_str()),
            Err(error) => return Err(Failure::new(error)),
        }
    }
    if unknown.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("budget {} not found", join_quoted(&unknown))))
}

fn join_quoted(names: &[&str]) -> String {
    names.iter().map(|name| format!("\"{name}\"")).collect::<Vec<_>>().join(", ")
}

/// Reserves a slot in the disruption budgets for each unit that is about to be stopped. Does nothing if `force` is set.
///
/// # Errors
/// Fails if more units would be unavailable than a budget allows.
pub(in crate::cli) async fn reserve_slots<'a>(
    client: &Client,
    units: impl IntoIterator<Item = &'a crate::ids::UnitName>,
    reason: &str,
    force: bool,
) -> Result<(), Failure> {
    if force {
        return Ok(());
    }
    budget_store::reserve_slots(client, &budget_store::budget_slots_for_stop(units, reason)).await.map_err(
        |error| match error {
            budget_store::BudgetError::Exhausted { .. } => {
                Failure::new(format!("nothing was changed: {error}; use --force to override"))
            }
            error => Failure::new(error),
        },
    )
}
