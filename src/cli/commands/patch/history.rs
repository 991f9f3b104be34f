//! `muster patch history`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use jiff::tz::TimeZone;
use serde::Serialize;
use serde_json::json;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{AgentClient, Client};
use muster_cluster::{ClusterView, MachineLookup, Scope};
use muster_config::ClientSettings;
use muster_model::bounded::{self, Bounded};
use muster_model::package_history::{
    HistoryLine, HistoryQuery, HistorySummary, PATCH_HISTORY_ROUTE, PackageChange,
};
use muster_model::records::reboot::RebootGroup;
use muster_reboot::records::RebootRecords;
use muster_status::logs::parse_time;

use crate::terminal::{csv, say, table, this_machine};
use crate::{Context, Failure, Format};

/// Exceeds the time limits of the agent, which sends nothing until it has read all logs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);
const MAX_CONCURRENT_REQUESTS: usize = 64;
const MAX_SHOWN_CVES: usize = 2;
const UNKNOWN: &str = "unknown";

/// List who had which update and when, also if it was installed by hand
///
/// Asks each machine for the records of its package manager. The CVE ids are those that the package's changelog or advisory
/// names. `-o extended` shows all of them; `-o json` and `-o csv` export the list.
///
/// Exit status: 0 complete, even if empty; 1 a machine has not answered, or has no log.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  muster patch history --cve CVE-2024-6387\n  \
    muster patch history --package 'libssl*' --machine m1\n  muster patch history --since 30days -o csv")]
pub(super) struct Args {
    /// Ask only these machines [default: all, or those of --group]
    #[arg(short, long = "machine", value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,
    /// List only these packages; a name may be a pattern such as 'libssl*'
    #[arg(long = "package", value_name = "NAME", value_delimiter = ',')]
    packages: Vec<String>,
    /// Start at this time: a duration such as 30days, or a time such as yesterday or 2026-12-24
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,
    /// List only the updates that name one of these ids
    #[arg(long = "cve", value_name = "ID", value_delimiter = ',')]
    cves: Vec<String>,
}

#[derive(Serialize)]
struct MachineHistory {
    machine: MachineId,
    hostname: String,
    answered: bool,
    #[serde(flatten)]
    summary: HistorySummary,
    #[serde(skip)]
    changes: Vec<PackageChange>,
}

#[derive(Serialize)]
struct HistoryRow<'a> {
    machine: &'a MachineId,
    hostname: &'a str,
    #[serde(flatten)]
    change: &'a PackageChange,
}

impl Args {
    fn query(&self) -> Result<HistoryQuery, String> {
        let mut query = HistoryQuery::default();
        query.since =
            self.since.as_ref().map(|text| parse_time(text, wall_time(), &TimeZone::system())).transpose()?;
        self.packages.iter().try_for_each(|name| query.add("package", name))?;
        self.cves.iter().try_for_each(|id| query.add("cve", id))?;
        Ok(query)
    }

    /// Returns the machines to ask, with their host names.
    async fn select_machines(
        &self,
        client: &Client,
        view: &ClusterView,
        group: Option<&RebootGroup>,
    ) -> Result<BTreeMap<MachineId, String>, Failure> {
        let absent =
            view.absent_machines.iter().map(|(id, name)| (id, name.as_deref().unwrap_or(id.short())));
        let present = view.machine_infos().map(|(id, info)| (id, info.hostname.as_str()));
        let mut machines =
            absent.chain(present).map(|(id, name)| (id.clone(), name.to_string())).collect_map();
        if let Some(group) = group {
            let members = RebootRecords::new(client.clone(), group.clone()).list_rebootd_infos().await?;
            machines = members.into_iter().map(|(id, (info, _))| (id, info.hostname)).collect_map();
        }
        if !self.machines.is_empty() {
            let lookup = MachineLookup::load(client, []).await?;
            let named =
                self.machines.iter().map(|name| lookup.find(name)).collect::<Result<BTreeSet<_>, _>>()?;
            if let Some((id, group)) = named.iter().find(|id| !machines.contains_key(*id)).zip(group) {
                return Err(Failure::new(format!("{} is not in group {group}", lookup.display_name(id))));
            }
            machines.retain(|id, _| named.contains(id));
        }
        if machines.is_empty() {
            return Err(Failure::new("there is no machine to ask"));
        }
        Ok(machines)
    }
}

pub(super) async fn run(
    args: Args,
    client: &Client,
    settings: &ClientSettings,
    group: Option<&RebootGroup>,
    context: &Context,
) -> Result<(), Failure> {
    let query = args.query().map_err(Failure::usage)?;
    let view = ClusterView::load_scope(client, Scope::MACHINES).await?;
    let local_id = this_machine::machine_id_or_local(None).ok();
    let agents = AgentClient::with_read_timeout(settings, view.machine_infos(), local_id, ANSWER_TIMEOUT)?;
    let ask = async |(machine, hostname): (MachineId, String)| {
        let answer = match view.machines.contains_key(&machine) {
            true => read_history(&agents, &machine, &query).await,
            false => Err("it is unreachable, or runs no agent".into()),
        };
        let answered = answer.is_ok();
        let (changes, summary) = answer.unwrap_or_else(|error| {
            let error = Some(bounded::line(&error, bounded::MAX_TEXT_BYTES).into());
            (Vec::new(), HistorySummary { error, ..Default::default() })
        });
        MachineHistory { machine, hostname, answered, summary, changes }
    };
    let asked = stream::iter(args.select_machines(client, &view, group).await?).map(ask);
    let mut machines: Vec<_> = asked.buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
    machines.sort_by(|a, b| (&a.hostname, &a.machine).cmp(&(&b.hostname, &b.machine)));
    let mut rows =
        Vec::from_iter(machines.iter().flat_map(|MachineHistory { machine, hostname, changes, .. }| {
            changes.iter().map(move |change| HistoryRow { machine, hostname, change })
        }));
    rows.sort_by_key(|row| row.change.time);
    match context.output {
        Format::Json => jsonln!(json!({ "changes": rows, "machines": machines })),
        _ if context.wants_csv => say::print_data(&format_csv(&rows))?,
        _ if rows.is_empty() => {}
        format => out!("{}", format_table(&rows, &query, format)),
    }
    print_notes(&machines, &query);
    match machines.iter().any(|history| history.summary.error.is_some()) {
        true => Err(Failure::new("the history is incomplete")),
        false => Ok(()),
    }
}

async fn read_history(
    agents: &AgentClient,
    machine: &MachineId,
    query: &HistoryQuery,
) -> Result<(Vec<PackageChange>, HistorySummary), String> {
    let response = agents.get(machine, PATCH_HISTORY_ROUTE, &query.parameters()).await;
    let mut changes = Vec::new();
    for line in response?.read_to_end().await?.lines() {
        match serde_json::from_str(line).map_err(|error| format!("its answer is invalid: {error}"))? {
            Bounded(HistoryLine::Change(change)) => changes.push(change),
            Bounded(HistoryLine::End(summary)) => return Ok((changes, summary)),
        }
    }
    Err("its answer ended early".into())
}

/// Says what the rows do not show. Machines with the same note share a line.
fn print_notes(machines: &[MachineHistory], query: &HistoryQuery) {
    let mut notes = BTreeMap::<String, Vec<&str>>::new();
    for MachineHistory { hostname, answered, summary, changes, .. } in machines {
        let mut add = |note: String| notes.entry(note).or_default().push(hostname);
        match &summary.error {
            Some(error) if *answered => add(format!("the history is {UNKNOWN}: {error}")),
            Some(error) => add(format!("no answer: {error}")),
            None if changes.is_empty() => add("no matching change is on record".into()),
            None => {}
        }
        let is_relevant =
            |begins: &jiff::Timestamp| query.since.map_or(changes.is_empty(), |since| since < *begins);
        if let Some(begins) = summary.log_begins.map(Into::into).filter(is_relevant) {
            let day = begins.to_zoned_datetime(TimeZone::system()).date();
            add(format!("the log begins on {day}; earlier changes are {UNKNOWN}"));
        }
        if summary.unjudged_changes > 0 {
            add(format!(
                "other changes whose CVE ids are {UNKNOWN}, for lack of a changelog: {}",
                summary.unjudged_changes
            ));
        }
        if let Some(reason) = &summary.reboot_reason {
            add(format!("a reboot is still needed: {reason}"));
        }
    }
    for (note, hostnames) in notes {
        errln!("muster: {}: {note}", hostnames.join(", "));
    }
}

fn describe_reboot(change: &PackageChange) -> &'static str {
    change.awaits_reboot.map_or(UNKNOWN, |awaits| if awaits { "yes" } else { "no" })
}

/// Lists at most `limit` ids, those of the query first.
fn describe_cves(change: &PackageChange, first: &[String], limit: usize) -> String {
    let mut ids = change.cves.clone();
    ids.sort_by_key(|id| !first.contains(id));
    let omitted = ids.split_off(limit.min(ids.len())).len();
    ids.extend((omitted > 0).then(|| format!("and {omitted} more")));
    ids.extend(change.cves_unknown.then(|| UNKNOWN.into()));
    ids.join(" ")
}

fn format_table(rows: &[HistoryRow<'_>], query: &HistoryQuery, format: Format) -> String {
    let limit = if format == Format::Extended { usize::MAX } else { MAX_SHOWN_CVES };
    let cells = |HistoryRow { machine, hostname, change }: &HistoryRow<'_>| {
        let version = |version: &Option<String>| version.clone().unwrap_or_else(|| "-".into());
        vec![
            format!("{hostname}/{}", machine.short()),
            table::local_time(change.time),
            change.package.clone(),
            version(&change.old_version),
            version(&change.new_version),
            describe_reboot(change).into(),
            describe_cves(change, query.cves(), limit),
        ]
    };
    let header = ["MACHINE", "TIME", "PACKAGE", "OLD", "NEW", "AWAITS REBOOT", "CVE"];
    table::render(&header, &Vec::from_iter(rows.iter().map(cells)))
}

fn format_csv(rows: &[HistoryRow<'_>]) -> String {
    let header =
        ["hostname", "machine", "time", "package", "old_version", "new_version", "awaits_reboot", "cves"];
    let line = |HistoryRow { machine, hostname, change }: &HistoryRow<'_>| {
        csv::line(&[
            hostname,
            machine.as_str(),
            &change.time.to_string(),
            &change.package,
            change.old_version.as_deref().unwrap_or_default(),
            change.new_version.as_deref().unwrap_or_default(),
            describe_reboot(change),
            &describe_cves(change, &[], usize::MAX),
        ])
    };
    [csv::line(&header)].into_iter().chain(rows.iter().map(line)).collect()
}
