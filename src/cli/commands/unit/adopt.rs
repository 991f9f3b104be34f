//! `muster unit adopt` and `release`. Also has helpers with which other commands display adopted units or refuse them.

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_cluster::{ClusterView, MachineLookup, Snapshot};
use muster_loader::unit_name;
use muster_model::RecordTime;
use muster_model::records::adoption::{ADOPTED_UNITS_DIR, AdoptedUnit, AdoptionRecord};
use muster_model::records::budget::{self, BUDGETS_DIR};
use muster_ops as ops;
use muster_ops::adoption::{
    adopt_unit, release_unit, require_adoptable_name, require_valid_adoption, resolve_machine_for_adoption,
};

use super::{combine_failures, names, unit_names};
use crate::arguments::expand_all_braces;
use crate::terminal::consent::{Consent, dropped_flags_question};
use crate::{Failure, Format};

const MAX_CONCURRENT_ADOPTIONS: usize = 32;

/// Observe services that are installed on machines, without restarting or changing them
///
/// An adopted unit appears in `muster unit ls`, has a heartbeat and counts in budgets. After a reboot, its machine is
/// healthy only when the unit is. Muster never starts, stops or moves it. Adopting it again replaces its options.
#[derive(clap::Args, Debug)]
pub(super) struct AdoptArgs {
    /// Names of units on the machines, such as nginx.service
    #[arg(required = true, value_name = "NAME")]
    units: Vec<String>,

    /// Machines that have the units, such as m1,m2; repeatable
    #[arg(short, long = "machine", required = true, value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,

    /// Port to publish with the heartbeat, for DNS and HAProxy
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,

    /// Accept that the port is closed, as on loopback or on a standby
    #[arg(long, requires = "port")]
    no_probe_port: bool,

    /// Tag to publish with the heartbeat; repeatable
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,

    /// Check that must pass: tcp:PORT, tcp:HOST:PORT, http://… or watchdog; repeatable
    #[arg(long = "health-check", value_name = "CHECK")]
    health_checks: Vec<String>,

    /// Count the units in this budget; repeatable
    #[arg(long = "budget", value_name = "BUDGET")]
    budgets: Vec<String>,

    #[command(flatten)]
    consent: Consent,
}

/// Stop observing adopted units; they keep running
#[derive(clap::Args, Debug)]
pub(super) struct ReleaseArgs {
    /// Names of adopted units, or patterns such as 'php*'
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    /// Release only on these machines; repeatable [default: all]
    #[arg(short, long = "machine", value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,
}

pub(super) async fn adopt_units(client: &Client, args: AdoptArgs, format: Format) -> Result<(), Failure> {
    let AdoptArgs { units, machines, port, no_probe_port, tags, health_checks, budgets, consent } = args;
    let probe_port = port.is_some() && !no_probe_port;
    let since = RecordTime::new(wall_time());
    let record = AdoptionRecord { since, port, tags, health_checks, budgets, probe_port };
    require_valid_adoption(&record)?;
    let units = unit_names(&expand_all_braces(&units)?)?;
    let view = ClusterView::load(client).await?;
    units.iter().try_for_each(|unit| require_adoptable_name(&view, unit))?;
    let find = |name: &String| resolve_machine_for_adoption(&view, name, &units);
    let machines: BTreeSet<MachineId> =
        expand_all_braces(&machines)?.iter().map(find).collect::<Result<_, _>>()?;
    let pairs: Vec<(&UnitName, &MachineId)> =
        units.iter().flat_map(|unit| machines.iter().map(move |id| (unit, id))).collect();
    consent.confirm(pairs.iter().filter_map(|(unit, id)| {
        let old = view.adoptions_of(unit).find(|adopted| adopted.machine == **id)?.record.as_ref()?;
        let dropped = [
            ("--port", old.port.is_some() && record.port.is_none()),
            ("--health-check", !old.health_checks.is_empty() && record.health_checks.is_empty()),
            ("--budget", !old.budgets.is_empty() && record.budgets.is_empty()),
        ];
        dropped_flags_question(&format!("{unit} on {}", view.machine_name(id)), dropped)
    }))?;
    let adoptions = pairs.iter().map(|(unit, id)| adopt_unit(client, unit, id, &record));
    let outcomes: Vec<_> = stream::iter(adoptions).buffered(MAX_CONCURRENT_ADOPTIONS).collect().await;
    let (mut failures, mut documents) = (Vec::new(), Vec::new());
    for ((unit, id), outcome) in pairs.into_iter().zip(outcomes) {
        let machine = view.machine_name(id);
        match outcome {
            Ok(adopted) => {
                print_adopted(&adopted, &machine, format)?;
                documents.push(to_json(&adopted));
            }
            Err(message) => {
                failures.push(Failure::new(format!("cannot adopt {unit} on {machine}: {message}")));
            }
        }
    }
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&documents)?);
    }
    combine_failures(failures)?;
    warn_missing_budgets(client, &record.budgets).await
}

fn print_adopted(adopted: &AdoptedUnit, machine: &str, format: Format) -> Result<(), Failure> {
    let unit = &adopted.unit;
    if let Some(report) = adopted.report.as_ref().filter(|_| format != Format::Json) {
        outln!("{unit}: adopted on {machine}, {} ({})", report.state.active, report.state.sub);
    }
    if adopted.report.as_ref().is_some_and(|report| report.disabled) {
        errln!(
            "muster: warning: {unit} would stay down after a reboot of {machine}; run `systemctl enable {unit}` there"
        );
    }
    let has_no_process = adopted.report.as_ref().is_some_and(|report| report.state.sub == "exited");
    if has_no_process && adopted.record.as_ref().is_some_and(|record| record.health_checks.is_empty()) {
        errln!(
            "muster: warning: {unit} has no process on {machine}, so it stays healthy even if what it has started ends; pass \
             --health-check, or adopt the unit that does the work (`systemctl list-units '{}*'` there)",
            unit.prefix()
        );
    }
    if let Some(problem) = adopted.unhealthy_reason() {
        errln!(
            "muster: warning: {unit} on {machine} is not healthy ({problem}); it counts as unavailable in budgets, \
             and a reboot of the machine waits for it"
        );
    }
    Ok(())
}

async fn warn_missing_budgets(client: &Client, names: &[String]) -> Result<(), Failure> {
    if names.is_empty() {
        return Ok(());
    }
    let budgets = client.read_tree(BUDGETS_DIR).await?.files;
    for name in names.iter().filter(|name| !budgets.contains_key(&budget::record_key(name))) {
        errln!(
            "muster: budget {name} does not exist yet; run `muster budget set {name} --max-unavailable 1`"
        );
    }
    Ok(())
}

pub(super) async fn release_units(client: &Client, args: ReleaseArgs, format: Format) -> Result<(), Failure> {
    let adopted = Snapshot::load(client, &[ADOPTED_UNITS_DIR]).await?.adopted_units();
    // Add the machine IDs from the adoption records, because a machine that has left the cluster is not listed
    // elsewhere.
    let lookup = MachineLookup::load(client, adopted.iter().map(|it| (it.machine.clone(), None))).await?;
    let machines: Vec<MachineId> =
        expand_all_braces(&args.machines)?.iter().map(|name| lookup.find(name)).collect::<Result<_, _>>()?;
    let mut selected = BTreeSet::new();
    for argument in expand_all_braces(&args.units)? {
        let pattern = names::parse_pattern(&argument)?;
        let matching: Vec<&AdoptedUnit> = adopted.iter().filter(|it| pattern.matches(&it.unit)).collect();
        let missing = machines.iter().find(|id| !matching.iter().any(|it| it.machine == **id));
        if matching.is_empty() || missing.is_some() {
            let place = missing.map(|id| format!(" on {}", lookup.display_name(id))).unwrap_or_default();
            return Err(Failure::new(format!(
                "nothing was released: {argument} is not adopted{place}; run `muster unit ls` to list the units"
            )));
        }
        let matching =
            matching.into_iter().filter(|it| machines.is_empty() || machines.contains(&it.machine));
        selected.extend(matching.map(|it| (&it.unit, &it.machine)));
    }
    let (mut failures, mut documents) = (Vec::new(), Vec::new());
    for (unit, id) in selected {
        let machine = lookup.display_name(id);
        match release_unit(client, unit, id).await {
            Err(error) => {
                failures.push(Failure::new(format!("cannot release {unit} on {machine}: {error}")));
            }
            _ if format == Format::Json => documents.push(json!({ "unit": unit, "machine": id })),
            _ => outln!("{unit}: released on {machine}; the service was not changed"),
        }
    }
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&documents)?);
    }
    combine_failures(failures)
}

/// Fails if one of `arguments` names an adopted unit. Commands that need a cluster unit call this first.
pub(super) async fn refuse_adopted_units(client: &Client, arguments: &[String]) -> Result<(), Failure> {
    let units: Vec<UnitName> = arguments.iter().filter_map(|argument| unit_name(argument).ok()).collect();

    Ok(ops::require_not_adopted(client, &units).await?)
}

/// Formats an adopted unit's options as the flags of `muster unit adopt`.
pub(super) fn format_options(record: &AdoptionRecord) -> String {
    let port = record.port.map(|port| format!("--port {port}"));
    let lists = [("tag", &record.tags), ("health-check", &record.health_checks), ("budget", &record.budgets)];
    let repeated =
        lists.into_iter().flat_map(|(flag, all)| all.iter().map(move |it| format!("--{flag} {it}")));
    port.into_iter().chain(repeated).collect::<Vec<_>>().join(" ")
}

pub(super) fn to_json(adopted: &AdoptedUnit) -> Value {
    json!({
        "unit": adopted.unit,
        "machine": adopted.machine,
        "record": adopted.record,
        "state": adopted.report.as_ref().map(|report| &report.state),
        "healthy": adopted.is_healthy(),
    })
}
