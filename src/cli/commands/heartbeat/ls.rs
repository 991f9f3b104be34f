//! `muster heartbeat ls`.

use jiff::Timestamp;

use crate::cli::terminal::{say, table};
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::Client;
use crate::clock::wall_time;
use crate::config::{DnsFragment, DnsSettings};
use crate::heartbeat::export;
use crate::heartbeat::list::{HeartbeatStatus, list_heartbeats};

/// List current heartbeats.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Output formats for other programs: -o env, hosts, haproxy or prometheus (file-based service discovery).\n\n\
     Exit status: 1 if NAME has no live heartbeat, except in those four formats."
)]
pub(super) struct Args {
    /// Filter by heartbeat name (.service is optional), template name or service name
    name: Option<String>,

    /// Same as the NAME argument
    #[arg(long, value_name = "NAME", conflicts_with = "name")]
    service: Option<String>,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    let name = args.name.or(args.service);
    let listing = block_on(async { list_heartbeats(&client, name.as_deref()).await.map_err(Failure::from) })?;
    let heartbeats = listing.heartbeats;
    if let Some(list_format) = context.service_format {
        let domain = DnsSettings::try_from(context.section::<DnsFragment>()?)?.domain;
        say::print_data(&export::render_services(&heartbeats, list_format, domain.trim_end_matches('.')))?;
        return Ok(());
    }
    match context.output {
        Format::Json => jsonln!(serde_json::to_string(&heartbeats)?),
        Format::Simple | Format::Extended => out!("{}", render_table(&heartbeats, wall_time())),
    }
    match name.filter(|_| heartbeats.is_empty()) {
        Some(name) => {
            Err(Failure::new(format!("no heartbeat of {name} is alive: it was lost, stopped or never sent")))
        }
        None => Ok(()),
    }
}

pub(in crate::cli) const COLUMNS: [&str; 8] =
    ["NAME", "MACHINE", "ADDRESS", "STATE", "TTL", "AGE", "SOURCE", "PID"];

fn render_table(heartbeats: &[HeartbeatStatus], now: Timestamp) -> String {
    table::render(&COLUMNS, &heartbeats.iter().map(|heartbeat| table_row(heartbeat, now)).collect::<Vec<_>>())
}

/// Formats a heartbeat as a row of [`COLUMNS`].
pub(in crate::cli) fn table_row(line: &HeartbeatStatus, now: Timestamp) -> Vec<String> {
    let beat = line.record.as_ref();
    let left = line.remaining_ttl.map(table::format_duration).unwrap_or_default();
    let port = line.port().map(|port| format!(":{port}")).unwrap_or_default();
    let machine = match &line.hostname {
        Some(hostname) => format!("{hostname}/{}", line.machine.short()),
        None => line.machine.to_string(),
    };
    vec![
        line.name.to_string(),
        machine,
        match line.address.as_deref() {
            Some(address) if address.contains(':') && !port.is_empty() => format!("[{address}]{port}"),
            Some(address) => format!("{address}{port}"),
            None => port,
        },
        line.state.to_string(),
        beat.map(|beat| format!("{left} of {}", table::format_duration(beat.ttl))).unwrap_or(left),
        beat.map(|beat| table::format_duration(beat.since.age_seconds(now))).unwrap_or_default(),
        beat.map(|beat| beat.source.to_string()).unwrap_or_default(),
        beat.and_then(|beat| beat.pid).map(|pid| pid.to_string()).unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::RecordTime;
    use crate::model::records::heartbeat::{
        HeartbeatCounters, HeartbeatRecord, HeartbeatSource, ServiceInfo,
    };

    #[test]
    fn table_shows_location_state_and_remaining_ttl() {
        let beat = HeartbeatRecord {
            since: RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap()),
            ttl: 5,
            source: HeartbeatSource::Unit,
            pid: None,
            service_info: ServiceInfo { port: Some(80), ..ServiceInfo::default() },
            counters: HeartbeatCounters::default(),
        };
        let heartbeat = HeartbeatStatus {
            name: "web".parse().unwrap(),
            machine: "m1".parse().unwrap(),
            hostname: Some("one".into()),
            address: Some("10.0.0.1".into()),
            state: "alive",
            remaining_ttl: Some(4),
            record: Some(beat),
        };
        assert_eq!(
            render_table(&[heartbeat], "2026-01-31T12:01:00Z".parse().unwrap()),
            "NAME  MACHINE  ADDRESS      STATE  TTL       AGE  SOURCE  PID\n\
             web   one/m1   10.0.0.1:80  alive  4s of 5s  1m   unit    -\n"
        );
    }
}
