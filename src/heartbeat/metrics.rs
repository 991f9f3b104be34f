//! Prometheus metrics of heartbeats, by service.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use hyper::StatusCode;

use muster_client::Client;
use muster_daemon::http::{HttpServer, MetricKind, MetricsText, text_response};
use muster_model::records::heartbeat::HeartbeatCounters;

use super::list::HeartbeatStatus;
use super::mirror::HeartbeatMirror;
use super::tracker::{HeartbeatChange, HeartbeatEvent};
use super::watch::watch;

/// Number of times that a service's heartbeats were lost and recovered since this process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HeartbeatEventCounts {
    lost: i64,
    recovered: i64,
}

/// Maximum number of services for which heartbeat losses and recoveries are counted. Above this limit, services without
/// a live heartbeat are forgotten.
const MAX_TRACKED_SERVICES: usize = 10_000;

/// Counts of heartbeat losses and recoveries, by service name. A service stays in the map after its last heartbeat ends,
/// so that its metrics show zero instances.
type EventCountsByService = BTreeMap<String, HeartbeatEventCounts>;

/// Serves `/metrics` until the future is dropped.
pub async fn serve(client: &Client, server: HttpServer) -> Infallible {
    let mirror = Arc::new(HeartbeatMirror::open(client));
    let event_counts = Arc::new(Mutex::new(EventCountsByService::new()));
    let listen = watch(
        client,
        None,
        async |_| Ok(()),
        |change| {
            count_event(&mut event_counts.lock().expect("event counts lock poisoned"), &change);
            async { Ok::<(), Infallible>(()) }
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
            match mirror.statuses() {
                Some(statuses) => text_response(
                    StatusCode::OK,
                    render_metrics(&statuses, &mut event_counts.lock().expect("event counts lock poisoned")),
                ),
                None => text_response(StatusCode::SERVICE_UNAVAILABLE, "the store has not responded yet\n"),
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
        HeartbeatEvent::Stopped => {}
    }
}

/// Renders the metrics from the live heartbeats and the event counts.
fn render_metrics(statuses: &[HeartbeatStatus], event_counts: &mut EventCountsByService) -> String {
    if event_counts.len() > MAX_TRACKED_SERVICES {
        let alive: BTreeSet<&str> = statuses.iter().map(|status| status.name.service()).collect();
        event_counts.retain(|name, _| alive.contains(name.as_str()));
    }
    for status in statuses {
        event_counts.entry(status.name.service().into()).or_default();
    }
    let sum = |count: fn(&HeartbeatStatus) -> u64| {
        let mut sums: BTreeMap<&str, i64> = event_counts.keys().map(|name| (name.as_str(), 0)).collect();
        for status in statuses {
            let count = i64::try_from(count(status)).unwrap_or(i64::MAX);
            sums.entry(status.name.service()).and_modify(|sum| *sum = sum.saturating_add(count));
        }
        sums
    };
    let counted = |select: fn(&HeartbeatEventCounts) -> i64| {
        event_counts.iter().map(move |(name, events)| (name.as_str(), select(events)))
    };
    let mut metrics = MetricsText::default();
    let mut add = |kind, name: &str, help, values: Vec<(&str, i64)>| {
        metrics.add_metric(kind, &format!("muster_heartbeat_{name}"), help, "service", values);
    };
    add(MetricKind::Gauge, "alive", "Number of live heartbeats.", sum(|_| 1).into_iter().collect());
    let lost = "Number of heartbeat losses since this process started.";
    add(MetricKind::Counter, "lost_total", lost, counted(|events| events.lost).collect());
    let back = "Number of recoveries of lost heartbeats since this process started.";
    add(MetricKind::Counter, "back_total", back, counted(|events| events.recovered).collect());
    let late = "Number of times that the currently live heartbeats were late without being lost.";
    add(
        MetricKind::Gauge,
        "late",
        late,
        sum(|status| reported_counters(status).late_count).into_iter().collect(),
    );
    let restarts = "Number of restarts of the currently live service instances.";
    add(
        MetricKind::Gauge,
        "restarts",
        restarts,
        sum(|status| reported_counters(status).restarts).into_iter().collect(),
    );
    metrics.to_string()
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
        let text = render_metrics(&[status("web@1.service"), status("web@2.service")], &mut event_counts);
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
