//! `muster heartbeat expect`, and the expectations in `muster heartbeat ls`.

use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use jiff::Timestamp;
use serde_json::{Value, json};

use muster_client::Client;
use muster_heartbeat::expected::ExpectationStatus;
use muster_model::records::expectation::Expectation;
use muster_model::records::heartbeat::HeartbeatName;
use muster_ops::expectation::{self, ExpectRequest};

use crate::terminal::table::{self, format_duration};
use crate::{Context, Failure, Format, block_on};

/// Make it a problem if a heartbeat does not arrive in time
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The clock starts now. `muster heartbeat beat NAME` satisfies the expectation, and so do a \
                        unit's heartbeat that stays alive, and the end of `muster heartbeat -- COMMAND`. `muster heartbeat rm NAME` ends it.\n\n\
                        Example:\n  muster heartbeat expect nightly-dump --every 1day --grace 1h"
)]
pub(super) struct Args {
    /// Name of the heartbeat; the name of a template covers its instances
    name: HeartbeatName,
    /// Time between two beats
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
    every: Duration,
    /// Time by which a beat may be late
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
    grace: Duration,
    /// Number of instances that must beat
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = RangedU64ValueParser::<usize>::new().range(1..=100_000))]
    min: usize,
    /// Count `muster heartbeat -- COMMAND` while it runs, and not only its end; for a command that is a service
    #[arg(long)]
    running: bool,
    /// Print a new secret URL for a job outside the cluster, and revoke the earlier one
    #[arg(long)]
    url: bool,
}

pub(super) fn run(
    Args { name, every, grace, min, running, url }: Args,
    context: &Context,
) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    let request = ExpectRequest { every, grace, min, counts_running_command: running, wants_url: url };
    let (old, urls) = block_on(async {
        if let Some(warning) = expectation::silent_job_warning(&client, &name).await {
            errln!("muster: warning: {warning}");
        }
        let old = client.read_record(&Expectation::key(&name.canonical())).await.ok().flatten();
        Ok((old.map(|stored| stored.record), expectation::expect(&client, &name, &request).await?))
    })?;
    let (name, every, grace) = (name.canonical(), every.as_secs(), grace.as_secs());
    if let Some(old) = old {
        let [old_every, old_grace] = [old.every_seconds, old.grace_seconds].map(u64::from);
        if (old_every, old_grace, old.min, old.counts_running_command) != (every, grace, min, running) {
            let flag = if old.counts_running_command { " --running" } else { "" };
            errln!(
                "muster: warning: {name} had other options: --every {old_every}s --grace {old_grace}s --min {}{flag}",
                old.min
            );
        }
    }
    let count = if min > 1 { format!(" from {min} instances") } else { String::new() };
    let summary = format!(
        "{name}: expected every {}{count}, with a grace period of {}",
        format_duration(every),
        format_duration(grace)
    );
    match urls.first() {
        url if context.output == Format::Json => {
            let document = json!({"name": name, "every_seconds": every, "grace_seconds": grace, "min": min, "running": running, "url": url, "urls": urls});
            jsonln!(document.to_string());
        }
        Some(url) => {
            errln!(
                "{summary}\nThis URL is shown only once. It works at every member, and counts as one instance:"
            );
            outln!("{url}");
            errln!("After the job, run: curl -fsS --retry 5 --cacert ca.crt -X POST \"$URL/$?\"");
        }
        None => outln!("{summary}"),
    }
    Ok(())
}

pub(super) fn render_table(statuses: &[ExpectationStatus], now: Timestamp) -> String {
    let row = |status: &ExpectationStatus| {
        let (record, last, state) = (&status.expectation, status.last_beat(), status.state_text());
        vec![
            status.name.to_string(),
            state,
            format_duration(record.every_seconds.into()),
            format_duration(record.grace_seconds.into()),
            format!("{} of {}", status.instances, record.min),
            if record.token_hash.is_some() { "yes" } else { "no" }.into(),
            last.map(|receipt| format!("{} ago", format_duration(receipt.at.age_seconds(now))))
                .unwrap_or_default(),
        ]
    };
    table::render(
        &["EXPECTED", "STATE", "EVERY", "GRACE", "INSTANCES", "URL", "LAST BEAT"],
        &Vec::from_iter(statuses.iter().map(row)),
    )
}

pub(super) fn to_json(status: &ExpectationStatus) -> Value {
    let record = &status.expectation;
    json!({
        "name": status.name, "state": status.state, "instances": status.instances, "min": record.min,
        "every_seconds": record.every_seconds, "grace_seconds": record.grace_seconds, "since": record.since,
        "running": record.counts_running_command,
        "has_url": record.token_hash.is_some(), "last": status.last_beat().map(|it| json!({"at": it.at, "status": it.status})),
    })
}
