//! `muster heartbeat expect`, and the expectations in `muster heartbeat ls`.

use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_heartbeat::expected::{ExpectationStatus, read_statuses};
use muster_model::RecordTime;
use muster_model::records::expectation::Expectation;
use muster_model::records::heartbeat::HeartbeatName;
use muster_model::time::job_calendar::JobCalendar;
use muster_ops::expectation::{self, ExpectRequest, JobSchedule, StoredExpectation};

use crate::terminal::table::{self, format_duration};
use crate::{Context, Failure, Format, block_on};

const DEFAULT_GRACE: Duration = Duration::from_secs(60);
const DEFAULT_CALENDAR_GRACE: Duration = Duration::from_secs(3600);
/// A grace period is short if it is below both this time and this fraction of the period.
const SHORT_GRACE_SECONDS: u32 = 600;
const SHORT_GRACE_DIVISOR: u32 = 100;

/// Make it a problem if a heartbeat does not arrive in time
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The clock starts now. `muster heartbeat beat NAME` satisfies the expectation, and so do a \
                        unit's heartbeat that stays alive, and the end of `muster heartbeat -- COMMAND`. `muster heartbeat rm NAME` ends it.\n\n\
                        Examples:\n  muster heartbeat expect nightly-dump --every 1day --grace 2h --user postgres\n  \
                        muster heartbeat expect report --at \"30 2 * * 1-5 Europe/Berlin\" --on role=db"
)]
pub(super) struct Args {
    /// Name of the heartbeat; the name of a template covers its instances
    name: HeartbeatName,
    /// Time between two beats
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
    every: Duration,
    /// Times at which the job starts, in crontab's or systemd's notation; a time zone may follow [default zone: this computer's]
    #[arg(long, value_name = "CALENDAR", conflicts_with_all = ["every", "running"])]
    #[arg(value_parser = |text: &str| JobCalendar::parse(text, &TimeZone::system()))]
    at: Option<JobCalendar>,
    /// Time by which a beat may be late; with --at, it includes the job's run [default: 1m, with --at 1h]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    grace: Option<Duration>,
    /// Number of instances that must beat
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = RangedU64ValueParser::<usize>::new().range(1..=100_000))]
    min: usize,
    /// Expect the heartbeat from this machine, and judge each by itself; repeatable
    #[arg(short, long = "machine", value_name = "MACHINE", value_delimiter = ',', conflicts_with_all = ["min", "url"])]
    machines: Vec<String>,
    /// Like --machine, for each machine that has or gets this metadata; repeatable, all pairs must match
    #[arg(long, value_name = "KEY=VALUE", conflicts_with_all = ["min", "url", "machines"])]
    on: Vec<String>,
    /// Let this user of the machines report, besides root: a name or a numeric id; repeatable
    #[arg(long = "user", value_name = "USER", value_delimiter = ',')]
    users: Vec<String>,
    /// Count `muster heartbeat -- COMMAND` while it runs, and not only its end; for a command that is a service
    #[arg(long)]
    running: bool,
    /// Print a new secret URL for a job outside the cluster, and revoke the earlier one
    #[arg(long)]
    url: bool,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let (client, name) = (Client::new(&context.client_settings()?)?, args.name.canonical());
    let request = ExpectRequest {
        grace: args.grace.unwrap_or(if args.at.is_some() { DEFAULT_CALENDAR_GRACE } else { DEFAULT_GRACE }),
        schedule: args.at.map_or(JobSchedule::Every(args.every), JobSchedule::At),
        min: args.min,
        machines: args.machines,
        metadata: args.on,
        users: args.users.into_iter().collect(),
        counts_running_command: args.running,
        wants_url: args.url,
    };
    let (StoredExpectation { new, replaced, urls }, overdue_at) = block_on(async {
        if let Some(warning) = expectation::silent_job_warning(&client, &args.name).await {
            errln!("muster: warning: {warning}");
        }
        let stored = expectation::expect(&client, &name, &request).await?;
        // The expectation is stored, and its URL must be printed even if this read fails.
        let statuses = read_statuses(&client, Some(name.as_str())).await.unwrap_or_default();
        Ok((
            stored,
            statuses.iter().find(|status| status.name == name).and_then(ExpectationStatus::overdue_at),
        ))
    })?;
    if let Some(old) = replaced {
        errln!("muster: warning: {name} had other options: {}", old.options_text());
    }
    if new.grace_seconds < SHORT_GRACE_SECONDS.min(new.every_seconds / SHORT_GRACE_DIVISOR) && !args.running {
        let grace = format_duration(new.grace_seconds.into());
        errln!(
            "muster: warning: a run that ends {grace} later than usual raises an alarm; allow more with --grace"
        );
    }
    let deadline = overdue_at.map(|time| {
        format!(
            "\nWithout a beat, it is overdue at {}",
            time.to_zoned_datetime(TimeZone::system()).strftime("%a %Y-%m-%d %H:%M:%S %Z")
        )
    });
    let summary = format!("{name}: {}{}", new.terms_text(), deadline.unwrap_or_default());
    match urls.first() {
        url if context.output == Format::Json => {
            let mut document = terms_to_json(&name, &new);
            (document["url"], document["urls"], document["overdue_at"]) =
                (json!(url), json!(urls), json!(overdue_at.map(RecordTime::new)));
            jsonln!(document.to_string());
        }
        Some(url) => {
            errln!(
                "{summary}\nThis URL is shown only once. It works at every member, and counts as one instance:"
            );
            outln!("{url}");
            errln!(
                "After the job, run: curl -fsS --retry 8 --retry-all-errors --cacert ca.crt -X POST \"$URL/$?\""
            );
        }
        None => outln!("{summary}"),
    }
    Ok(())
}

/// The column of notes appears only if it has any.
pub(super) fn render_table(
    statuses: &[ExpectationStatus],
    machine_name: impl Fn(&MachineId) -> String,
    now: Timestamp,
) -> String {
    let notes = Vec::from_iter(statuses.iter().map(|status| status.notes(&machine_name).join("; ")));
    let has_notes = notes.iter().any(|note| !note.is_empty());
    let row = |(status, note): (&ExpectationStatus, String)| {
        let (record, last, state) = (&status.expectation, status.last_beat(), status.state_text());
        let cells = [
            status.name.to_string(),
            state,
            record.calendar.clone().unwrap_or_else(|| format_duration(record.every_seconds.into())),
            format_duration(record.grace_seconds.into()),
            format!("{} of {}", status.instances, record.required_instances()),
            if record.token_hash.is_some() { "yes" } else { "no" }.into(),
            last.map(|receipt| format!("{} ago", format_duration(receipt.at.age_seconds(now))))
                .unwrap_or_default(),
        ];
        Vec::from_iter(cells.into_iter().chain(has_notes.then_some(note)))
    };
    let columns = ["EXPECTED", "STATE", "EVERY", "GRACE", "INSTANCES", "URL", "LAST BEAT"];
    let columns = Vec::from_iter(columns.into_iter().chain(has_notes.then_some("NOTE")));
    table::render(&columns, &Vec::from_iter(statuses.iter().zip(notes).map(row)))
}

fn terms_to_json(name: &HeartbeatName, record: &Expectation) -> Value {
    json!({
        "name": name, "every_seconds": record.every_seconds, "at": record.calendar, "grace_seconds": record.grace_seconds,
        "min": record.required_instances(), "machines": record.machines, "metadata": record.metadata, "users": record.users,
        "running": record.counts_running_command,
    })
}

pub(super) fn to_json(status: &ExpectationStatus) -> Value {
    let mut document = terms_to_json(&status.name, &status.expectation);
    for (field, value) in [
        ("state", json!(status.state)),
        ("instances", json!(status.instances)),
        ("machine_states", json!(status.machines)),
        ("surplus_machines", json!(status.surplus_machines)),
        ("since", json!(status.expectation.since)),
        ("overdue_at", json!(status.overdue_at().map(RecordTime::new))),
        ("has_url", json!(status.expectation.token_hash.is_some())),
        ("last", json!(status.last_beat().map(|beat| json!({"at": beat.at, "status": beat.status})))),
    ] {
        document[field] = value;
    }
    document
}
