//! `muster unit logs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use jiff::tz::TimeZone;

use super::names;
use super::source;
use super::view::{Live, View};
use crate::cli::journal::{Entry, Followers, Heard, Question, Style, moment, past};
use crate::cli::terminal::this_machine;
use crate::cli::{Failure, Format};
use crate::client::{Agents, Client};
use crate::clock::wall_time;
use crate::config::ClientSettings;
use crate::ids::{MachineId, UnitName};

/// How many lines are shown when nobody says.
const LINES: u32 = 10;

/// Show what units have written, from all machines
///
/// Lines of several machines and units are in the order of time, with the machine's name in front. All machines are asked that are there, so that
/// also what units have written is found that were moved, stopped or destroyed. The names of other units than the cluster's work as well, such as
/// muster-agent.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// Names of units, or patterns such as 'web@*'
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    /// Go on with what they write from now on, wherever they run
    #[arg(short, long)]
    follow: bool,

    /// How many of the last lines, or all [default: 10; with --since all]
    #[arg(short = 'n', long, value_parser = count)]
    lines: Option<Count>,

    /// Only lines since then: how long ago, such as 2h, or when, such as today, 14:30 or '2026-12-24 18:00'
    #[arg(short = 'S', long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,

    /// Only lines until then
    #[arg(short = 'U', long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "follow")]
    until: Option<String>,

    /// Only lines that match this regular expression
    #[arg(short, long, value_name = "PATTERN")]
    grep: Option<String>,

    /// Only what is written on this machine; may be given several times
    #[arg(short, long = "machine", value_name = "MACHINE")]
    machines: Vec<String>,
}

/// A number of lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Count {
    All,
    Last(u32),
}

fn count(text: &str) -> Result<Count, String> {
    match text {
        "all" => Ok(Count::All),
        _ => text.parse().map(Count::Last).map_err(|_| "expected a number, or all".into()),
    }
}

pub(super) async fn logs(
    client: &Client,
    settings: &ClientSettings,
    args: &Args,
    format: Format,
) -> Result<(), Failure> {
    let view = View::load(client).await?;
    let named = names::known(client, &names::expand(&args.units)?).await?;
    let question = question(args, all_meant(&view, &named))?;
    let teller = Teller::new(&view, format);
    let chosen = chosen(&view, &args.machines)?;
    let here = this_machine::or_this(None).ok();
    let agents = Agents::new(settings, &view.machines, here).map_err(Failure::new)?;

    let (asked, silent): (Vec<MachineId>, Vec<MachineId>) =
        chosen.iter().cloned().partition(|machine| agents.can_ask(machine));
    let (mut last, mut any) = (VecDeque::new(), false);
    let has_instances =
        |unit: &UnitName| question.units.iter().any(|one| one.template().as_ref() == Some(unit));
    let unknown = named.iter().filter(|unit| !is_known(&view, unit) && !has_instances(unit));
    let mut unseen: BTreeSet<UnitName> = unknown.cloned().collect();
    let past = past(&agents, &asked, &question, |entry| {
        any = true;
        unseen.retain(|unit| unit.as_str() != entry.unit);
        let Some(lines) = question.lines else { return teller.tell(&entry) };
        last.push_back(entry);
        if last.len() > lines as usize {
            last.pop_front();
        }
        Ok(())
    });
    let past = past.await?;
    last.iter().try_for_each(|entry| teller.tell(entry))?;

    let mut reasons: Vec<&String> = past.problems.values().collect();
    reasons.dedup();
    // Such as a pattern that is none.
    if let ([reason], true) = (reasons.as_slice(), past.problems.len() == asked.len() && asked.len() > 1) {
        return Err(Failure::new(reason));
    }
    let complete = complain(&view, &question.units, &past.problems, &silent);
    if !args.follow {
        for unit in unseen {
            expect_written(&agents, &asked, unit).await?;
        }
        if !any && question.lines != Some(0) {
            let absent: Vec<String> = view.absent.keys().take(3).map(|machine| view.name(machine)).collect();
            let more = if view.absent.len() > absent.len() { " and others" } else { "" };
            let absent = match absent.as_slice() {
                [] => String::new(),
                names => format!("; absent, and not asked: {}{more}", names.join(", ")),
            };
            errln!("muster: nothing is found{absent}");
        }
        return complete;
    }
    let followers = Followers::new(agents, question.clone(), past.positions, true);
    let chosen = (!args.machines.is_empty()).then_some(chosen);
    follow(client, settings, view, &question.units, chosen, followers, &teller).await
}

/// Refuses the name of a unit that is none of the cluster's and has never written anything.
async fn expect_written(agents: &Agents, machines: &[MachineId], unit: UnitName) -> Result<(), Failure> {
    let question = Question { units: vec![unit.clone()], lines: Some(1), ..Question::default() };
    let mut any = false;
    let found = |_| {
        any = true;
        Ok(())
    };
    past(agents, machines, &question, found).await?;
    if any { Ok(()) } else { Err(source::not_known(&unit)) }
}

/// Tells what the units write from now on, wherever they are; of the `chosen` machines alone, if there are any.
async fn follow(
    client: &Client,
    settings: &ClientSettings,
    mut view: View,
    units: &[UnitName],
    chosen: Option<BTreeSet<MachineId>>,
    mut followers: Followers,
    teller: &Teller,
) -> Result<(), Failure> {
    let here = this_machine::or_this(None).ok();
    let mut live = Live::open(client);
    loop {
        let mut where_now = homes(&view, units);
        if where_now.is_empty() && !units.iter().any(|unit| is_known(&view, unit)) {
            // A unit of the machines themselves.
            where_now = view.machines.keys().cloned().collect();
        }
        where_now.retain(|machine| chosen.as_ref().is_none_or(|chosen| chosen.contains(machine)));
        followers.listen_to(&where_now);
        let changed = loop {
            tokio::select! {
                heard = followers.next() => match heard {
                    Heard::Entry(entry) => teller.tell(&entry)?,
                    Heard::Lost(machine, why) => errln!("muster: {}: {why}; it is called again", view.name(&machine)),
                    Heard::Refused(why) => return Err(Failure::new(why)),
                },
                () = live.changed() => if let Some(view) = live.view() { break view },
            }
        };
        let reached = |view: &View| {
            view.machines.iter().map(|(id, info)| (id.clone(), info.api.clone())).collect::<Vec<_>>()
        };
        if reached(&changed) != reached(&view) {
            let agents = Agents::new(settings, &changed.machines, here.clone()).map_err(Failure::new)?;
            followers.find_by(agents);
        }
        view = View { absent: std::mem::take(&mut view.absent), ..changed };
    }
}

/// What is asked of each machine.
fn question(args: &Args, units: Vec<UnitName>) -> Result<Question, Failure> {
    let time = |text: &Option<String>| {
        let moment = |text: &String| moment(text, wall_time(), &TimeZone::system()).map_err(Failure::usage);
        text.as_ref().map(moment).transpose().map(|moment| moment.map(|moment| moment.as_microsecond()))
    };
    let lines = match args.lines {
        Some(Count::All) => None,
        Some(Count::Last(lines)) => Some(lines),
        None => args.since.is_none().then_some(LINES),
    };
    let (since, until) = (time(&args.since)?, time(&args.until)?);
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(Failure::usage("--since is after --until"));
    }
    // journalctl knows no time before 1970, nor does any journal.
    let (since, until) = (since.map(|time| time.max(0)), until.map(|time| time.max(0)));
    Ok(Question { units, lines, since, until, grep: args.grep.clone() })
}

/// The units with the instances of templates in their place.
fn all_meant(view: &View, named: &[UnitName]) -> Vec<UnitName> {
    let mut all = BTreeSet::new();
    for unit in named {
        let known = view.units.keys().chain(view.states.keys());
        all.extend(known.filter(|one| unit.is_template() && one.template().as_ref() == Some(unit)).cloned());
        all.insert(unit.clone());
    }
    all.into_iter().collect()
}

fn is_known(view: &View, unit: &UnitName) -> bool {
    view.units.contains_key(unit) || view.states.contains_key(unit)
}

/// The machines that a person names; all that are present if nobody is named.
fn chosen(view: &View, named: &[String]) -> Result<BTreeSet<MachineId>, Failure> {
    if named.is_empty() {
        return Ok(view.machines.keys().cloned().collect());
    }
    named.iter().map(|name| view.find(name)).collect()
}

/// Where any of the units is, or is about to be.
fn homes(view: &View, units: &[UnitName]) -> BTreeSet<MachineId> {
    let mut all = BTreeSet::new();
    for unit in units {
        all.extend(view.placed_on(unit).cloned());
        all.extend(view.states.get(unit).into_iter().flat_map(|states| states.keys().cloned()));
        all.extend(view.told.get(unit).into_iter().flatten().cloned());
    }
    all.retain(|machine| view.machines.contains_key(machine));
    all
}

/// Says which machines did not answer.
///
/// # Errors
/// One of them has a unit that is asked about.
fn complain(
    view: &View,
    units: &[UnitName],
    problems: &BTreeMap<MachineId, String>,
    silent: &[MachineId],
) -> Result<(), Failure> {
    let homes = homes(view, units);
    let mut missing = None;
    let absent: BTreeSet<&MachineId> = units.iter().filter_map(|unit| view.absent_with(unit)).collect();
    for machine in absent {
        errln!("muster: {} is absent, and what the unit wrote there is missing", view.name(machine));
        missing = Some(());
    }
    for (machine, why) in problems {
        errln!("muster: {}: {why}", view.name(machine));
        missing = missing.or(homes.contains(machine).then_some(()));
    }
    if !silent.is_empty() {
        let names: Vec<String> = silent.iter().take(3).map(|machine| view.name(machine)).collect();
        let more = if silent.len() > 3 { format!(" and {} more", silent.len() - 3) } else { String::new() };
        errln!(
            "muster: not asked, because their agents do not answer over the network ([agent] listen in muster-agent(8)): {}{more}",
            names.join(", ")
        );
        missing = missing.or(silent.iter().any(|machine| homes.contains(machine)).then_some(()));
    }
    match missing {
        None => Ok(()),
        Some(()) => Err(Failure::new("lines are missing of a machine that has the unit")),
    }
}

/// Prints entries.
struct Teller {
    names: BTreeMap<MachineId, String>,
    format: Format,
}

impl Teller {
    fn new(view: &View, format: Format) -> Self {
        Self { names: view.names(), format }
    }

    fn tell(&self, entry: &Entry) -> Result<(), Failure> {
        let name = self.names.get(&entry.machine).map_or(entry.machine.short(), String::as_str);
        match self.format {
            Format::Json => jsonln!(serde_json::to_string(entry).map_err(Failure::new)?),
            Format::Simple => out!("{}", entry.shown(name, Style::Short)),
            Format::Extended => out!("{}", entry.shown(name, Style::Long)),
        }
        Ok(())
    }
}
