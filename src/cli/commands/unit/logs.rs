//! `muster unit logs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use jiff::tz::TimeZone;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::{AgentClient, Client};
use muster_cluster::{ClusterView, LiveClusterView, Scope};
use muster_config::ClientSettings;
use muster_ops::OpsError;
use muster_status::logs::{
    FollowEvent, JournalEntry, JournalFollowers, LogQuery, TimestampStyle, format_entry, parse_time,
    read_history,
};

use super::names;
use crate::arguments::shown_units;
use crate::terminal::this_machine;
use crate::{Failure, Format};

const DEFAULT_LINES: u32 = 10;

/// Show the logs of units from all machines
///
/// Lines are merged in time order and prefixed with the machine's name. All present machines are queried, so logs of
/// moved, stopped and destroyed units are included. Units that the cluster does not manage, such as muster-agent, work
/// too.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// Names of units, or patterns such as 'web@*'
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    /// Keep printing new lines, wherever the units run
    #[arg(short, long)]
    follow: bool,

    /// Number of most recent lines, or all [default: 10; with --since all]
    #[arg(short = 'n', long, value_parser = parse_count)]
    lines: Option<LineCount>,

    /// Start time: a duration ago, such as 2h, or a time, such as today, 14:30 or '2026-12-24 18:00'
    #[arg(short = 'S', long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,

    /// End time, in the same format as --since
    #[arg(short = 'U', long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "follow")]
    until: Option<String>,

    /// Only lines that match this regular expression
    #[arg(short, long, value_name = "PATTERN")]
    grep: Option<String>,

    /// Only lines from this machine; repeatable
    #[arg(short, long = "machine", value_name = "MACHINE")]
    machines: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LineCount {
    All,
    Last(u32),
}

fn parse_count(text: &str) -> Result<LineCount, String> {
    match text {
        "all" => Ok(LineCount::All),
        _ => text.parse().map(LineCount::Last).map_err(|_| "expected a number, or all".into()),
    }
}

pub(super) async fn print_logs(
    client: &Client,
    settings: &ClientSettings,
    args: &Args,
    format: Format,
) -> Result<(), Failure> {
    let named = names::resolve_units(client, &shown_units(client, &args.units).await?).await?;
    let view = ClusterView::load_scope(client, Scope::units(&named)).await?;
    let query = build_query(args, expand_template_instances(&view, &named))?;
    let printer = EntryPrinter::new(&view, format);
    let selected = select_machines(&view, &args.machines)?;
    let local_id = this_machine::machine_id_or_local(None).ok();
    let agents = AgentClient::new(settings, view.machine_infos(), local_id)?;

    let (queried, without_api): (Vec<MachineId>, Vec<MachineId>) =
        selected.iter().cloned().partition(|machine| agents.has_address(machine));
    let (mut tail, mut has_entries) = (VecDeque::new(), false);
    let has_instances =
        |unit: &UnitName| query.units.iter().any(|instance| instance.template().as_ref() == Some(unit));
    let unknown = named.iter().filter(|unit| !is_cluster_unit(&view, unit) && !has_instances(unit));
    let mut unseen: BTreeSet<UnitName> = unknown.cloned().collect();
    let history = read_history(&agents, &queried, &query, |entry| {
        has_entries = true;
        unseen.retain(|unit| unit.as_str() != entry.unit);
        let Some(lines) = query.lines else { return printer.print(&entry) };
        tail.push_back(entry);
        if tail.len() > lines as usize {
            tail.pop_front();
        }
        Ok(())
    });
    let history = history.await?;
    tail.iter().try_for_each(|entry| printer.print(entry))?;

    let mut reasons: Vec<&String> = history.errors.values().collect();
    reasons.dedup();
    // Report an error once if all machines return it, as for an invalid pattern.
    if let ([reason], true) = (reasons.as_slice(), history.errors.len() == queried.len() && queried.len() > 1)
    {
        return Err(Failure::new(reason));
    }
    let complete = report_missing_journals(&view, &query.units, &history.errors, &without_api);
    if !args.follow {
        for unit in unseen {
            require_journal_entries(&agents, &queried, unit).await?;
        }
        if !has_entries && query.lines != Some(0) {
            let absent: Vec<String> =
                view.absent_machines.keys().take(3).map(|machine| view.machine_name(machine)).collect();
            let more = if view.absent_machines.len() > absent.len() { " and others" } else { "" };
            let absent = match absent.as_slice() {
                [] => String::new(),
                names => format!("; unreachable machines were not queried: {}{more}", names.join(", ")),
            };
            errln!("muster: no log entries found{absent}");
        }
        return complete;
    }
    let followers = JournalFollowers::new(agents, query.clone(), history.cursors, true);
    let selected = (!args.machines.is_empty()).then_some(selected);
    follow_logs(client, settings, view, &query.units, selected, followers, &printer).await
}

/// Checks that some machine has a journal entry for `unit`, and otherwise fails with "unknown unit". This check is used
/// for units that have no record in the store.
async fn require_journal_entries(
    agents: &AgentClient,
    machines: &[MachineId],
    unit: UnitName,
) -> Result<(), Failure> {
    let query = LogQuery { units: vec![unit.clone()], lines: Some(1), ..LogQuery::default() };
    let mut has_entries = false;
    let found = |_| {
        has_entries = true;
        Ok::<_, Failure>(())
    };
    read_history(agents, machines, &query, found).await?;
    if has_entries { Ok(()) } else { Err(OpsError::UnknownUnit(unit).into()) }
}

/// Prints new journal entries of `units` as they arrive, also after a unit moves to another machine. If `selected` is
/// `Some`, reads only from those machines.
async fn follow_logs(
    client: &Client,
    settings: &ClientSettings,
    mut view: ClusterView,
    units: &[UnitName],
    selected: Option<BTreeSet<MachineId>>,
    mut followers: JournalFollowers,
    printer: &EntryPrinter,
) -> Result<(), Failure> {
    let local_id = this_machine::machine_id_or_local(None).ok();
    let mut live = LiveClusterView::open(client);
    loop {
        let mut hosts = machines_hosting_units(&view, units);
        if hosts.is_empty() && !units.iter().any(|unit| is_cluster_unit(&view, unit)) {
            // Units that the cluster does not manage may run on any machine.
            hosts = view.machines.keys().cloned().collect();
        }
        hosts.retain(|machine| selected.as_ref().is_none_or(|selected| selected.contains(machine)));
        followers.set_machines(&hosts);
        let changed = loop {
            tokio::select! {
                event = followers.next() => match event {
                    FollowEvent::Entry(entry) => printer.print(&entry)?,
                    FollowEvent::Disconnected(machine, reason) => errln!("muster: {}: {reason}; reconnecting", view.machine_name(&machine)),
                    FollowEvent::Refused(reason) => return Err(Failure::new(reason)),
                },
                () = live.changed() => if let Some(view) = live.view() { break view },
            }
        };
        let api_urls = |view: &ClusterView| {
            view.machine_infos().map(|(id, info)| (id.clone(), info.api_url.clone())).collect::<Vec<_>>()
        };
        if api_urls(&changed) != api_urls(&view) {
            let agents = AgentClient::new(settings, changed.machine_infos(), local_id.clone())?;
            followers.set_agent_client(agents);
        }
        view = ClusterView {
            absent_machines: std::mem::take(&mut view.absent_machines),
            ..ClusterView::clone(&changed)
        };
    }
}

fn build_query(args: &Args, units: Vec<UnitName>) -> Result<LogQuery, Failure> {
    let time = |text: &Option<String>| {
        let moment =
            |text: &String| parse_time(text, wall_time(), &TimeZone::system()).map_err(Failure::usage);
        text.as_ref().map(moment).transpose().map(|moment| moment.map(|moment| moment.as_microsecond()))
    };
    let lines = match args.lines {
        Some(LineCount::All) => None,
        Some(LineCount::Last(lines)) => Some(lines),
        None => args.since.is_none().then_some(DEFAULT_LINES),
    };
    let (since, until) = (time(&args.since)?, time(&args.until)?);
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(Failure::usage("--since is after --until"));
    }
    // journalctl does not accept times before 1970.
    let (since, until) = (since.map(|time| time.max(0)), until.map(|time| time.max(0)));
    Ok(LogQuery { units, lines, since, until, grep: args.grep.clone() })
}

/// Returns the named units plus all instances of the named templates.
fn expand_template_instances(view: &ClusterView, named: &[UnitName]) -> Vec<UnitName> {
    let mut all = BTreeSet::new();
    for unit in named {
        let known = view.units.keys().chain(view.reported_by.keys());
        all.extend(
            known
                .filter(|instance| unit.is_template() && instance.template().as_ref() == Some(unit))
                .cloned(),
        );
        all.insert(unit.clone());
    }
    all.into_iter().collect()
}

fn is_cluster_unit(view: &ClusterView, unit: &UnitName) -> bool {
    view.is_cluster_unit(unit) || view.adoptions_of(unit).next().is_some()
}

/// Resolves machine names to IDs. Returns all online machines if `named` is empty.
fn select_machines(view: &ClusterView, named: &[String]) -> Result<BTreeSet<MachineId>, Failure> {
    if named.is_empty() {
        return Ok(view.machines.keys().cloned().collect());
    }
    named.iter().map(|name| Ok(view.find_machine(name)?)).collect()
}

/// Returns the online machines that host any of `units`, according to either the scheduler or the machine's own report.
fn machines_hosting_units(view: &ClusterView, units: &[UnitName]) -> BTreeSet<MachineId> {
    let mut all = BTreeSet::new();
    for unit in units {
        all.extend(view.placed_on(unit).cloned());
        all.extend(view.adoptions_of(unit).map(|adopted| adopted.machine.clone()));
        all.extend(view.states_of(unit).map(|(id, _)| id.clone()));
        all.extend(view.assigned_machines(unit).cloned());
    }
    all.retain(|machine| view.machines.contains_key(machine));
    all
}

/// Prints a warning for the machines whose journals could not be read.
///
/// # Errors
/// Fails if one of those machines hosts a requested unit.
fn report_missing_journals(
    view: &ClusterView,
    units: &[UnitName],
    errors: &BTreeMap<MachineId, String>,
    without_api: &[MachineId],
) -> Result<(), Failure> {
    let hosts = machines_hosting_units(view, units);
    let mut missing = None;
    let absent: BTreeSet<&MachineId> =
        units.iter().filter_map(|unit| view.absent_assigned_machine(unit)).collect();
    for machine in absent {
        errln!("muster: {} is unreachable; its log entries are missing", view.machine_name(machine));
        missing = Some(());
    }
    for (machine, reason) in errors {
        errln!("muster: {}: {reason}", view.machine_name(machine));
        missing = missing.or(hosts.contains(machine).then_some(()));
    }
    if !without_api.is_empty() {
        let names: Vec<String> =
            without_api.iter().take(3).map(|machine| view.machine_name(machine)).collect();
        let more = if without_api.len() > 3 {
            format!(" and {} more", without_api.len() - 3)
        } else {
            String::new()
        };
        errln!(
            "muster: skipped machines whose agents do not listen on the network (see [agent] listen in \
             muster-agent(8)): {}{more}",
            names.join(", ")
        );
        missing = missing.or(without_api.iter().any(|machine| hosts.contains(machine)).then_some(()));
    }
    match missing {
        None => Ok(()),
        Some(()) => {
            Err(Failure::new("logs are incomplete: cannot read the journal of a machine that hosts the unit"))
        }
    }
}

struct EntryPrinter {
    machine_names: BTreeMap<MachineId, String>,
    format: Format,
}

impl EntryPrinter {
    fn new(view: &ClusterView, format: Format) -> Self {
        Self { machine_names: view.log_prefixes(), format }
    }

    fn print(&self, entry: &JournalEntry) -> Result<(), Failure> {
        let name = self.machine_names.get(&entry.machine).map_or(entry.machine.short(), String::as_str);
        match self.format {
            Format::Json => jsonln!(serde_json::to_string(entry)?),
            Format::Simple => out!("{}", format_entry(entry, name, TimestampStyle::Short)),
            Format::Extended => out!("{}", format_entry(entry, name, TimestampStyle::Long)),
        }
        Ok(())
    }
}
