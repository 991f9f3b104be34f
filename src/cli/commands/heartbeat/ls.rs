//! `muster heartbeat ls`.

use jiff::Timestamp;

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_cluster::{ALL_RECORDS, ClusterView, MachineLookup, Scope};
use muster_config::{DnsFragment, DnsSettings};
use muster_heartbeat::export;
use muster_heartbeat::list::{HeartbeatStatus, list_heartbeats};

use super::expect;
use crate::terminal::{say, table};
use crate::{Context, Failure, Format, block_on};

/// List current heartbeats.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Output formats for other programs: -o env, hosts, haproxy or prometheus (file-based service discovery).\n\n\
     Exit status: 1 if NAME is overdue or has failed, or is neither alive nor expected, except in those four formats."
)]
pub(super) struct Args {
    /// Filter by heartbeat name (.service is optional), template name or service name
    name: Option<String>,

    /// Same as the NAME argument
    #[arg(long, value_name = "NAME", conflicts_with = "name")]
    service: Option<String>,
    /// List only the expected heartbeats; -o json needs this to show them
    #[arg(long)]
    expected: bool,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if args.expected && context.service_format.is_some() {
        return Err(Failure::usage("--expected supports only -o simple, extended and json"));
    }
    block_on(list(args, context))
}

async fn list(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.discovery_client_settings()?)?;
    let name = args.name.or(args.service);
    let mut heartbeats = list_heartbeats(&client, name.as_deref()).await?.heartbeats;
    if let Some(list_format) = context.service_format {
        let domain = DnsSettings::try_from(context.section::<DnsFragment>()?)?.domain;
        say::print_data(&export::render_services(&heartbeats, list_format, domain.trim_end_matches('.')))?;
        return Ok(());
    }
    // A machine without a running agent is known from its certificate or its rebootd, to users who may read those.
    if heartbeats.iter().any(|it| it.hostname.is_none())
        && let Ok(view) = ClusterView::load_from(&client, ALL_RECORDS, Scope::MACHINES).await
    {
        for heartbeat in heartbeats.iter_mut().filter(|it| it.hostname.is_none()) {
            heartbeat.hostname = view.absent_machines.get(&heartbeat.machine).cloned().flatten();
        }
    }
    let expected = muster_heartbeat::expected::read_statuses(&client, name.as_deref()).await?;
    match context.output {
        Format::Json if args.expected => {
            jsonln!(serde_json::to_string(&Vec::from_iter(expected.iter().map(expect::to_json)))?)
        }
        Format::Json => jsonln!(serde_json::to_string(&heartbeats)?),
        Format::Simple | Format::Extended => {
            let shows_alive = !args.expected && (expected.is_empty() || !heartbeats.is_empty());
            let alive = shows_alive.then(|| render_table(&heartbeats, wall_time()));
            let names = match expected.iter().any(|status| status.is_problem()) {
                true => MachineLookup::load(&client, []).await.unwrap_or_default(),
                false => MachineLookup::default(),
            };
            let expected = (args.expected || !expected.is_empty())
                .then(|| expect::render_table(&expected, |id| names.display_name(id), wall_time()));
            out!("{}", Vec::from_iter(alive.into_iter().chain(expected)).join("\n"));
        }
    }
    let error = match name {
        // The table says what is wrong.
        Some(_) if expected.iter().any(|status| status.is_problem()) => String::new(),
        Some(name) if expected.is_empty() && args.expected => format!("heartbeat {name} is not expected"),
        Some(name) if expected.is_empty() && heartbeats.is_empty() => {
            format!("no heartbeat of {name} is alive: it was lost, stopped or never sent")
        }
        _ => return Ok(()),
    };
    Err(Failure::new(error))
}

pub(crate) const COLUMNS: [&str; 8] = ["NAME", "MACHINE", "ADDRESS", "STATE", "TTL", "AGE", "SOURCE", "PID"];

fn render_table(heartbeats: &[HeartbeatStatus], now: Timestamp) -> String {
    table::render(&COLUMNS, &heartbeats.iter().map(|heartbeat| table_row(heartbeat, now)).collect::<Vec<_>>())
}

/// Formats a heartbeat as a row of [`COLUMNS`].
pub(crate) fn table_row(line: &HeartbeatStatus, now: Timestamp) -> Vec<String> {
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
    use muster_model::RecordTime;
    use muster_model::records::heartbeat::{
        HeartbeatCounters, HeartbeatRecord, HeartbeatSource, ServiceInfo,
    };

    use super::*;

    #[test]
    fn table_shows_location_state_and_remaining_ttl() {
        let beat = HeartbeatRecord {
            since: RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap()),
            ttl: 5,
            source: HeartbeatSource::Unit,
            pid: None,
            service_info: ServiceInfo { port: Some(80), ..ServiceInfo::default() },
            counters: HeartbeatCounters::default(),
            port_closed: false,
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
