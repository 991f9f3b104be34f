//! `muster timeline` and `muster why`.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use muster_base::clock::wall_time;
use muster_client::{AgentClient, Client};
use muster_cluster::{ClusterView, EnrolledMachines, MachineLookup, Scope};
use muster_config::ClientSettings;
use muster_heartbeat::expected::{ExpectationState, ExpectationStatus, expectation_statuses};
use muster_loader::unit_name;
use muster_model::records::heartbeat::HeartbeatName;
use muster_status::explanation::{FullExplanation, PresentRecords};
use muster_status::logs::parse_time;
use muster_timeline::{
    self as timeline, Cause, EventKind, Explanation, ExplanationReader, ExplanationSubject, MAX_EVENTS,
    Severity, State, TimelineError, TimelineEvent, TimelineFeed, TimelineQuery,
};

use crate::arguments::shown_unit;
use crate::terminal::screen::{Colour, ColourMode};
use crate::terminal::table::local_time;
use crate::terminal::this_machine;
use crate::{Context, Failure, Format, block_on};

/// Number of events shown if neither `--since` nor `--lines` is given.
const DEFAULT_EVENT_LIMIT: usize = 200;

/// Delay before `--follow` tries an unreachable store again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Show what happened in the cluster, one line per event
///
/// Lists starts, failures, moves, updates, reboots, lost heartbeats, elections, member changes and who changed what, in
/// the order of the store's log. Times are local. A series of equal events takes one line.
#[derive(clap::Args, Debug)]
#[command(after_help = "With -o json, each line is one JSON object.\n\n\
    Examples:\n  muster timeline --since 2h --severity warning\n  muster timeline --unit web@ --follow\n  \
    muster timeline --machine m2 --since 02:30 --until 03:30")]
pub(crate) struct TimelineArgs {
    /// Start at this time: a duration such as 2h, or a time such as today, 14:30 or '2026-12-24 18:00'
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,

    /// End at this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "follow")]
    until: Option<String>,

    /// Show only this unit; a template such as web@ includes its instances
    #[arg(long, value_name = "UNIT")]
    unit: Option<String>,

    /// Show only this machine and the units on it
    #[arg(long, value_name = "MACHINE")]
    machine: Option<String>,

    /// Show only events of this severity or a higher one [default: info]
    #[arg(long, value_name = "LEVEL", ignore_case = true,
        value_parser = PossibleValuesParser::new(["info", "warning", "error"]).try_map(|it| it.parse::<Severity>()))]
    severity: Option<Severity>,

    /// Show each repeat of an event on its own line, as -o json always does
    #[arg(long)]
    no_fold: bool,

    /// Show the last N events, at most 20000 [default: 200, or all with --since]
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(..=MAX_EVENTS as u64))]
    lines: Option<u64>,

    /// Keep printing new events
    #[arg(short, long)]
    follow: bool,
}

/// Explain why a unit, machine or expected heartbeat is in its present state
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit status: 0 explained; 1 unknown name, or no journal; 64 usage error.\n\n\
    Examples:\n  muster why web@2\n  muster why m2")]
pub(crate) struct WhyArgs {
    /// A unit, a machine or an expected heartbeat; add .service to name a unit that is called like a machine
    #[arg(value_name = "MACHINE|UNIT")]
    name: String,
}

impl TimelineArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Failure> {
        let parse = |text: &Option<String>| {
            let time = text.as_ref().map(|text| parse_time(text, wall_time(), &TimeZone::system()));
            time.transpose().map_err(Failure::usage)
        };
        let (since, until) = (parse(&self.since)?, parse(&self.until)?);
        if since.zip(until).is_some_and(|(since, until)| since > until) {
            return Err(Failure::usage("--since is later than --until"));
        }
        let limit = self.lines.map(|lines| lines as usize).or(since.is_none().then_some(DEFAULT_EVENT_LIMIT));
        let client = Client::new(&context.client_settings()?)?;
        block_on(async {
            let unit = match &self.unit {
                Some(name) => {
                    let reader = ExplanationReader::connect(&client).await;
                    Some(unit_name(&shown_unit(reader.client(), name).await?)?.to_string())
                }
                None => None,
            };
            let machine = match &self.machine {
                Some(name) => {
                    let reader = ExplanationReader::connect(&client).await;
                    Some(MachineLookup::load(reader.client(), []).await?.find_or_parse_id(name)?.to_string())
                }
                None => None,
            };
            let fold = !self.no_fold && context.output != Format::Json;
            let query = TimelineQuery { since, until, unit, machine, severity: self.severity, fold, limit };
            let past = timeline::fetch(&client, &query).await?;
            if past.truncated
                && self.lines.is_none_or(|lines| past.events.len() < lines as usize)
                && !self.follow
            {
                errln!(
                    "muster: showing the last {} events; use --since and --until for others",
                    past.events.len()
                );
            } else if let Some(begin) =
                past.journal_since.filter(|begin| since.is_some_and(|since| since < *begin))
            {
                errln!("muster: the journal begins at {}", local_time(begin));
            }
            if past.events.is_empty() && !self.follow && context.output != Format::Json {
                errln!("muster: no events");
            }
            print_events(&past.events, context.output)?;
            match self.follow {
                true => {
                    follow_events(TimelineFeed::from_position(client, query, past.position), context.output)
                        .await
                }
                false => Ok(()),
            }
        })
    }
}

async fn follow_events(mut feed: TimelineFeed, format: Format) -> Result<(), Failure> {
    let mut is_connected = true;
    loop {
        match feed.next().await {
            Ok(events) => {
                is_connected = true;
                print_events(&events, format)?;
            }
            Err(TimelineError::Client(error)) if error.is_unavailable() => {
                if std::mem::take(&mut is_connected) {
                    errln!("muster: {error}; retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn print_events(events: &[TimelineEvent], format: Format) -> Result<(), Failure> {
    let colours = ColourMode::detect_for_stdout();
    for event in events {
        if format == Format::Json {
            jsonln!(serde_json::to_string(event)?);
            continue;
        }
        let by = event.user.as_ref().map(|user| format!(" (by {user})")).unwrap_or_default();
        let index = if format == Format::Extended { format!("{:>8}  ", event.index) } else { String::new() };
        let repeats = event.repeats.map(|it| format!(" ({} times since {})", it.count, local_time(it.since)));
        let text = format!("{}{by}{}", event.text, repeats.unwrap_or_default())
            .replace(char::is_control, "\u{fffd}");
        let text = match event.severity {
            Severity::Info => text,
            Severity::Warning => colours.paint(&text, Colour::Yellow),
            Severity::Error => colours.paint(&text, Colour::Red),
        };
        colours.print(format, &format!("{}  {index}{text}\n", local_time(event.time)))?;
    }
    Ok(())
}

impl WhyArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Failure> {
        let settings = context.client_settings()?;
        let client = Client::new(&settings)?;
        let explanation = block_on(self.explain(&client, &settings))?;
        if context.output == Format::Json {
            jsonln!(serde_json::to_string_pretty(&explanation)?);
        } else {
            for line in explanation.problem_lines() {
                outln!("{line}");
            }
            out!("{}", format_explanation(&explanation.history, wall_time(), &TimeZone::system()));
        }
        Ok(())
    }

    /// Explains the state of the machine or unit given on the command line. Looks for an exact machine name or ID
    /// first, then for a unit, and last for a prefix of a machine name or ID.
    async fn explain(&self, client: &Client, settings: &ClientSettings) -> Result<FullExplanation, Failure> {
        let reader = ExplanationReader::connect(client).await;
        let explain = async |records: &PresentRecords, subject: ExplanationSubject| {
            let local_id = this_machine::machine_id_or_local(None).ok();
            let connect = |view: &ClusterView| AgentClient::new(settings, view.machine_infos(), local_id);
            Box::pin(FullExplanation::fetch(&reader, records, &subject, connect)).await
        };
        // The name may be that of a Quadlet file.
        let stem = unit_name(&self.name).map_or_else(|_| self.name.clone(), |unit| unit.to_string());
        let records = PresentRecords::read(reader.client(), Scope::name(&stem)).await?;
        let snapshot = &records.view.snapshot;
        let machines = MachineLookup::new(snapshot, &EnrolledMachines::new(snapshot), []);
        let is_machine = machines.names_and_ids().any(|name| name == self.name);
        if !is_machine {
            let mut statuses = expectation_statuses(snapshot);
            let name = self.name.parse::<HeartbeatName>().ok().map(|name| name.canonical());
            let expected = statuses.extract_if(.., |it| Some(&it.name) == name.as_ref()).next();
            for unit in
                [&self.name, &format!("{}@", self.name)].into_iter().filter_map(|name| unit_name(name).ok())
            {
                let mut explanation = explain(&records, ExplanationSubject::Unit(unit.to_string())).await?;
                if explanation.history.state.is_some() {
                    explanation
                        .history
                        .notes
                        .extend(expected.filter(|it| it.is_problem()).map(|it| expectation_summary(&it)));
                    return Ok(explanation);
                }
            }
            if let Some(status) = expected {
                return Ok(explain_expectation(reader.client(), &status, &machines).await?.into());
            }
        }
        let id = machines.find_or_parse_id(&self.name).map_err(|error| match is_machine {
            true => Failure::from(error),
            false => Failure::new(format!("no unit is named {}, and {error}", self.name)),
        })?;
        let records = PresentRecords::read(reader.client(), Scope::machines([&id])).await?;
        let explanation = explain(&records, ExplanationSubject::Machine(id.to_string())).await?;
        if explanation.history.state.is_some() {
            Ok(explanation)
        } else {
            Err(Failure::new(explanation.history.summary))
        }
    }
}

fn expectation_summary(status: &ExpectationStatus) -> String {
    let verb = if status.state == ExpectationState::Failed { "has" } else { "is" };
    format!("heartbeat {} {verb} {}", status.name, status.state_text())
}

async fn explain_expectation(
    client: &Client,
    status: &ExpectationStatus,
    machines: &MachineLookup,
) -> Result<Explanation, Failure> {
    let (kind, state) = match status.state {
        ExpectationState::Overdue => (Some(EventKind::HeartbeatOverdue), State::Failed),
        ExpectationState::Failed => (Some(EventKind::HeartbeatFailed), State::Failed),
        ExpectationState::Waiting => (None, State::Pending),
        ExpectationState::OnTime => (None, State::Running),
    };
    let mut causes = Vec::new();
    if let (Some(kind), Some(unit)) = (kind, status.name.service_unit()) {
        let query = TimelineQuery {
            unit: Some(unit.to_string()),
            limit: Some(DEFAULT_EVENT_LIMIT),
            ..Default::default()
        };
        let events = timeline::fetch(client, &query).await?.events;
        let event = events.into_iter().rfind(|event| event.kind == kind);
        causes.extend(event.map(|TimelineEvent { index, time, user, text, .. }| Cause {
            index,
            time,
            kind,
            user,
            text,
        }));
    }
    let last = match status.last_beat() {
        Some(beat) => format!("; the last beat came at {}", local_time(beat.at.into())),
        None if status.instances == 0 => "; no beat is on record".into(),
        None => String::new(),
    };
    let mut notes = vec![format!("it is {}{last}", status.expectation.terms_text())];
    notes.extend(status.notes(|id| machines.display_name(id)));
    Ok(Explanation {
        subject: ExplanationSubject::Heartbeat(status.name.to_string()),
        state: Some(state),
        since: causes.first().map(|cause| cause.time),
        summary: expectation_summary(status),
        causes,
        notes,
    })
}

/// Formats the output of `muster why`: the state, then one line per cause. Omits the date from today's timestamps.
fn format_explanation(explanation: &Explanation, now: Timestamp, zone: &TimeZone) -> String {
    let clock = |time: Timestamp| {
        let time = time.to_zoned_datetime(zone.clone());
        let is_today = time.date() == now.to_zoned_datetime(zone.clone()).date();
        time.strftime(if is_today { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" }).to_string()
    };
    let since = explanation.since.map(|since| format!(" since {}", clock(since))).unwrap_or_default();
    let mut text = format!("{}{since}", explanation.summary);
    text += if explanation.causes.is_empty() { "\n" } else { ", because\n" };
    for cause in &explanation.causes {
        text += &format!("  {}  {}\n", clock(cause.time), cause.text);
    }
    for note in &explanation.notes {
        text += &format!("note: {note}\n");
    }
    text
}
