//! Prometheus metrics of heartbeats, by service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use hyper::StatusCode;
use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder};

use muster_client::Client;
use muster_daemon::http::{HttpServer, text_response};
use muster_model::records::heartbeat::HeartbeatCounters;

use super::list::HeartbeatStatus;
use super::mirror::HeartbeatMirror;
use super::tracker::{HeartbeatChange, HeartbeatEvent};
use super::watch::watch;

/// Number of times that a service's heartbeats were lost and recovered since this process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HeartbeatEventCounts {
    lost: u64,
    recovered: u64,
}

/// Maximum number of services for which heartbeat losses and recoveries are counted. Above this limit, services without
/// a live heartbeat are forgotten.
const MAX_TRACKED_SERVICES: usize = 10_000;

/// Counts of heartbeat losses and recoveries, by service name. A service stays in the map after its last heartbeat ends,
/// so that its metrics show zero instances.
type EventCountsByService = BTreeMap<String, HeartbeatEventCounts>;

/// Serves `/metrics` until the future is dropped.
pub async fn serve(client: &Client, server: HttpServer) -> ! {
    let mirror = Arc::new(HeartbeatMirror::open(client));
    let event_counts = Arc::new(Mutex::new(EventCountsByService::new()));
    let listen = watch(
        client,
        None,
        async |_| Ok(()),
        |change| {
            count_event(&mut event_counts.lock().expect("event counts lock poisoned"), &change);
            async { Ok::<(), !>(()) }
        },
        |message| tracing::warn!(error = %message, "cannot watch heartbeats; metrics may miss lost and recovered heartbeats"),
    );
    let shared_counts = event_counts.clone();
    let serving = server.serve(move |request| {
        let (mirror, event_counts) = (mirror.clone(), shared_counts.clone());
        async move {
            if request.uri().path() != "/metrics" {
                return text_response(StatusCode::NOT_FOUND, "expected /metrics\n");
            }
            let Some(statuses) = mirror.statuses() else {
                return text_response(StatusCode::SERVICE_UNAVAILABLE, "the store has not responded yet\n");
            };
            match render_metrics(&statuses, &mut event_counts.lock().expect("event counts lock poisoned")) {
                Ok(text) => text_response(StatusCode::OK, text),
                Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
            }
        }
    });
    tokio::select! {
        never = serving => never,
        ended = listen => match ended { Ok(never) | Err(never) => never },
    }
}

fn count_event(event_counts: &mut EventCountsByService, change: &HeartbeatChange) {
    let events = event_counts.entry(change.name.service().into()).or_default();
    match change.event {
        HeartbeatEvent::Lost => events.lost += 1,
        HeartbeatEvent::Back => events.recovered += 1,
        HeartbeatEvent::Alive | HeartbeatEvent::Stopped => {}
    }
}

/// Renders the metrics from the live heartbeats and the event counts.
fn render_metrics(
    statuses: &[HeartbeatStatus],
    event_counts: &mut EventCountsByService,
) -> prometheus::Result<String> {
    if event_counts.len() > MAX_TRACKED_SERVICES {
        let alive: BTreeSet<&str> = statuses.iter().map(|status| status.name.service()).collect();
        event_counts.retain(|name, _| alive.contains(name.as_str()));
    }
    for status in statuses {
        event_counts.entry(status.name.service().into()).or_default();
    }
    let registry = Registry::new();
    let options = |name: &str, help: &str| Opts::new(format!("muster_heartbeat_{name}"), help);
    let add_gauge = |name, help, count: fn(&HeartbeatStatus) -> u64| {
        let gauges = IntGaugeVec::new(options(name, help), &["service"])?;
        event_counts.keys().for_each(|service| gauges.with_label_values(&[service]).set(0));
        for status in statuses {
            let gauge = gauges.with_label_values(&[status.name.service()]);
            gauge.set(gauge.get().saturating_add_unsigned(count(status)));
        }
        registry.register(Box::new(gauges))
    };
    let add_counter = |name, help, count: fn(&HeartbeatEventCounts) -> u64| {
        let counters = IntCounterVec::new(options(name, help), &["service"])?;
        for (service, events) in event_counts.iter() {
            counters.with_label_values(&[service]).inc_by(count(events));
        }
        registry.register(Box::new(counters))
    };
    add_gauge("alive", "Number of live heartbeats.", |_| 1)?;
    add_counter("lost_total", "Number of heartbeat losses since this process started.", |events| {
        events.lost
    })?;
    let back = "Number of recoveries of lost heartbeats since this process started.";
    add_counter("back_total", back, |events| events.recovered)?;
    let late = "Number of times that the currently live heartbeats were late without being lost.";
    add_gauge("late", late, |status| reported_counters(status).late_count)?;
    let restarts = "Number of restarts of the currently live service instances.";
    add_gauge("restarts", restarts, |status| reported_counters(status).restarts)?;
    TextEncoder::new().encode_to_string(&registry.gather())
}

fn reported_counters(status: &HeartbeatStatus) -> HeartbeatCounters {
    status.record.as_ref().map(|beat| beat.counters).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list::parse_heartbeat_status;

    #[test]
    fn lost_service_is_exported_with_zero_alive() {
        let beat = r#"{"since":"2026-01-31T12:00:00Z","ttl":5,"source":"agent","late":2}"#;
        let status = |name: &str| {
            parse_heartbeat_status(name.parse().unwrap(), "m1".parse().unwrap(), Some(beat), None)
        };
        let mut event_counts = EventCountsByService::new();
        let lost = HeartbeatChange {
            name: "db.service".parse().unwrap(),
            machine: "m1".parse().unwrap(),
            event: HeartbeatEvent::Lost,
        };
        count_event(&mut event_counts, &lost);
        let text =
            render_metrics(&[status("web@1.service"), status("web@2.service")], &mut event_counts).unwrap();
        muster_base::manual::assert_metrics_table("Heartbeats", &text);
        for expected in [
            "alive{service=\"db\"} 0",
            "alive{service=\"web\"} 2",
            "lost_total{service=\"db\"} 1",
            "back_total{service=\"db\"} 0",
            "late{service=\"web\"} 4",
        ] {
            assert!(text.contains(&format!("\nmuster_heartbeat_{expected}\n")), "{expected}: {text}");
        }
    }
}
