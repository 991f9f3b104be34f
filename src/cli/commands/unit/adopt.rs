//! `muster unit adopt` and `release`. Also has helpers with which other commands display adopted units or refuse them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{combine_failures, names, unit_name, unit_names};
use crate::cli::braces::expand_all_braces;
use crate::cli::terminal::tree::read_tree;
use crate::cli::{Failure, Format};
use crate::client::{Client, DeleteOptions, PutOptions};
use crate::clock::wall_time;
use crate::cluster::MachineLookup;
use crate::ids::{MachineId, UnitName};
use crate::model::records::adoption::{
    self, ADOPTED_UNITS_DIR, AdoptedUnit, AdoptionRecord, MAX_ADOPTED_UNITS_PER_MACHINE,
};
use crate::model::records::budget::{self, BUDGETS_DIR};
use crate::model::tree::VersionedValue;
use crate::model::{self, RecordTime};
use crate::ops;
use crate::status::ClusterView;

/// Time to wait for an agent to report the state of a newly adopted unit.
const STATE_REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the command waits for the first health check of an active unit to pass.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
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

    /// Tag to publish with the heartbeat; repeatable
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,

    /// Check that must pass: tcp:PORT, tcp:HOST:PORT, http://… or watchdog; repeatable
    #[arg(long = "health-check", value_name = "CHECK")]
    health_checks: Vec<String>,

    /// Count the units in this budget; repeatable
    #[arg(long = "budget", value_name = "BUDGET")]
    budgets: Vec<String>,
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
    let AdoptArgs { units, machines, port, tags, health_checks, budgets } = args;
    let record = AdoptionRecord { since: RecordTime::new(wall_time()), port, tags, health_checks, budgets };
    record.heartbeat_options().map_err(Failure::usage)?;
    if let Some(name) = record.budgets.iter().find(|name| !budget::is_name(name)) {
        return Err(Failure::usage(format!(
            "invalid budget name \"{name}\": expected letters, digits, - and _"
        )));
    }
    let units = unit_names(&expand_all_braces(&units)?)?;
    let view = ClusterView::load(client).await?;
    units.iter().try_for_each(|unit| require_adoptable_name(&view, unit))?;
    let find = |name: &String| resolve_machine_for_adoption(&view, name, &units);
    let machines: BTreeSet<MachineId> =
        expand_all_braces(&machines)?.iter().map(find).collect::<Result<_, _>>()?;
    let pairs: Vec<(&UnitName, &MachineId)> =
        units.iter().flat_map(|unit| machines.iter().map(move |id| (unit, id))).collect();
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
            Err(Failure { message, .. }) => {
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
    let budgets = read_tree(client, BUDGETS_DIR).await?.files;
    for name in names.iter().filter(|name| !budgets.contains_key(&budget::record_key(name))) {
        errln!(
            "muster: budget {name} does not exist yet; run `muster budget set {name} --max-unavailable 1`"
        );
    }
    Ok(())
}

fn require_adoptable_name(view: &ClusterView, unit: &UnitName) -> Result<(), Failure> {
    let is_cluster_unit = |unit: &UnitName| {
        view.units.contains_key(unit)
            || view.states.contains_key(unit)
            || view.parse_errors.contains_key(unit)
    };
    let failure = if unit.is_template() {
        let example = unit.as_str().replace('@', "@main");
        Failure::usage(format!("it is a template; specify an instance, such as {example}"))
    } else if unit.as_str().starts_with('_') {
        Failure::usage("the name must not begin with '_'")
    } else if unit.as_str().starts_with("muster-") {
        Failure::new("it is one of Muster's own units; `muster status` and `muster doctor` cover them")
    } else if is_cluster_unit(unit) {
        Failure::new(format!("it is a cluster unit already; run `muster unit status {unit}`"))
    } else {
        return Ok(());
    };
    Err(Failure::with_code(failure.code, format!("cannot adopt {unit}: {}", failure.message)))
}

/// Resolves a machine's name, and checks that the machine can adopt `units` now.
fn resolve_machine_for_adoption(
    view: &ClusterView,
    name: &str,
    units: &[UnitName],
) -> Result<MachineId, Failure> {
    let id = view.find_machine(name)?;
    let others = view.adopted.iter().filter(|it| it.machine == id && !units.contains(&it.unit)).count();
    let reason = match view.machines.get(&id) {
        Some(info) if info.agent_stopped => "its agent is stopped; start muster-agent there".into(),
        Some(info) if !info.can_adopt => {
            "its agent is from a release without adoption; upgrade Muster there".into()
        }
        _ if others + units.len() > MAX_ADOPTED_UNITS_PER_MACHINE => {
            format!("a machine can have at most {MAX_ADOPTED_UNITS_PER_MACHINE} adopted units")
        }
        _ => return Ok(id),
    };
    Err(Failure::new(format!("cannot adopt units on {}: {reason}", view.machine_name(&id))))
}

/// Records that machine `id` adopts `unit`, and waits for the machine to report the unit's state. If the machine cannot
/// load the unit or does not report, deletes the record unless it existed before.
async fn adopt_unit(
    client: &Client,
    unit: &UnitName,
    id: &MachineId,
    record: &AdoptionRecord,
) -> Result<AdoptedUnit, Failure> {
    let key = adoption::record_key(id, unit);
    let before = read_tree(client, &adoption::records_dir(id)).await?.files.remove(&key);
    let parse = |file: &VersionedValue| serde_json::from_str::<AdoptionRecord>(&file.value).ok();
    let since = before.as_ref().and_then(parse).map_or(record.since, |before| before.since);
    let value = serde_json::to_string(&AdoptionRecord { since, ..record.clone() })?;
    let modified_index = match &before {
        // Leave an identical record untouched, because rewriting it would restart the unit's health checks.
        Some(before) if before.value == value => before.modified_index,
        _ => {
            let put = PutOptions {
                value: Some(value.clone()),
                prev_index: before.as_ref().map(|file| file.modified_index),
                prev_exist: before.is_none().then_some(false),
                ..PutOptions::default()
            };
            client.put(&key, &put).await?.node.modified_index
        }
    };
    let outcome = wait_for_adoption_report(client, id, &key, VersionedValue { value, modified_index }).await;
    if outcome.is_err() && before.is_none() {
        let options = DeleteOptions { prev_index: Some(modified_index), ..DeleteOptions::default() };
        client.delete(&key, &options).await?;
    }
    outcome
}

async fn wait_for_adoption_report(
    client: &Client,
    id: &MachineId,
    key: &str,
    record: VersionedValue,
) -> Result<AdoptedUnit, Failure> {
    let records = [(key.to_string(), record)].into();
    let started_at = Instant::now();
    loop {
        let machine = read_tree(client, &model::machine_dir(id)).await?.files;
        if let Some(adopted) = adoption::adopted_units(&records, &machine).pop()
            && let Some(report) = adopted.report.as_ref().filter(|report| report.state.load != "unknown")
        {
            if !report.state.error.is_empty() {
                return Err(Failure::new(&report.state.error));
            }
            let awaits_check = report.state.active.is_running() && !report.healthy;
            if !awaits_check || started_at.elapsed() >= HEALTH_CHECK_TIMEOUT {
                return Ok(adopted);
            }
        }
        if started_at.elapsed() >= STATE_REPORT_TIMEOUT {
            let seconds = STATE_REPORT_TIMEOUT.as_secs();
            return Err(Failure::new(format!("no report within {seconds}s; check muster-agent there")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn release_units(client: &Client, args: ReleaseArgs, format: Format) -> Result<(), Failure> {
    let records = read_tree(client, ADOPTED_UNITS_DIR).await?.files;
    let adopted = adoption::adopted_units(&records, &Default::default());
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
        match client.delete(&adoption::record_key(id, unit), &DeleteOptions::default()).await {
            Err(error) if !error.is_not_found() => {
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
    if units.is_empty() {
        return Ok(());
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn view(info: &str) -> ClusterView {
        let machines = format!(r#"{{"m1":{{"id":"m1","hostname":"one","boot_id":"b"{info}}}}}"#);
        let units = r#"{"web.service":{"hash":"h","options":{},"desired":"inactive","generation":3}}"#;
        ClusterView {
            machines: serde_json::from_str(&machines).unwrap(),
            units: serde_json::from_str(units).unwrap(),
            absent_machines: [("m2".parse().unwrap(), Some("two".into()))].into(),
            ..ClusterView::default()
        }
    }

    #[test]
    fn machine_needs_a_running_agent_that_can_adopt() {
        let find = |info: &str, name: &str| resolve_machine_for_adoption(&view(info), name, &[]);
        assert!(find(r#","can_adopt":true"#, "one").is_ok());
        assert!(find("", "one").unwrap_err().message.contains("upgrade Muster"));
        assert!(find(r#","agent_stopped":true"#, "one").unwrap_err().message.contains("agent is stopped"));
        assert!(find("", "two").unwrap_err().message.contains("is absent"));
        let units = vec!["a.service".parse().unwrap(); MAX_ADOPTED_UNITS_PER_MACHINE + 1];
        let view = view(r#","can_adopt":true"#);
        assert!(resolve_machine_for_adoption(&view, "one", &units[1..]).is_ok());
        assert!(
            resolve_machine_for_adoption(&view, "one", &units).unwrap_err().message.contains("at most 256")
        );
    }

    #[test]
    fn system_units_can_be_adopted_but_not_cluster_units_or_templates() {
        let is_adoptable = |name: &str| require_adoptable_name(&view(""), &name.parse().unwrap()).is_ok();
        assert!(is_adoptable("ssh.service") && is_adoptable("postgresql@15-main.service"));
        for name in ["web.service", "postgresql@.service", "muster-agent.service", "_a.service"] {
            assert!(!is_adoptable(name), "{name}");
        }
    }
}
