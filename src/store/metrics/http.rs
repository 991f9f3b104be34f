//! HTTP metrics. The label set is fixed, and each counter is looked up only once.

use std::array;
use std::sync::OnceLock;
use std::time::Duration;

use hyper::{Method, StatusCode};
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};

use muster_raft::metrics::{duration_histogram_options, new_counter, observe_duration, register_metric};

/// Value of the `route` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteLabel {
    /// `/v2/keys`, except watches.
    Keys,
    /// An accepted watch.
    Watch,
    /// `/v2/members` and `/v2/machines`.
    Members,
    /// `/v2/stats`.
    Stats,
    /// `/v2/auth`.
    Auth,
    /// `/health`, `/livez` and `/readyz`.
    Health,
    /// Metrics, debug variables, runtime settings and version.
    Admin,
    Other,
}

const ROUTE_LABELS: [&str; 8] = ["keys", "watch", "members", "stats", "auth", "health", "admin", "other"];
const METHOD_LABELS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "other"];
const STATUS_CLASS_LABELS: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Request counters by method and status class.
type CountersByMethodAndStatus = [[OnceLock<IntCounter>; STATUS_CLASS_LABELS.len()]; METHOD_LABELS.len()];

impl RouteLabel {
    /// Classifies a raw request path.
    pub(crate) fn from_path(path: &str) -> Self {
        let rest = path.strip_prefix("/v2/").unwrap_or_default();
        match rest.split('/').next().unwrap_or_default() {
            "keys" => Self::Keys,
            "members" | "machines" => Self::Members,
            "stats" => Self::Stats,
            "auth" => Self::Auth,
            _ if path == "/health" || path.starts_with("/livez") || path.starts_with("/readyz") => {
                Self::Health
            }
            _ if ["/metrics", "/debug/", "/config/", "/version"].iter().any(|p| path.starts_with(p)) => {
                Self::Admin
            }
            _ => Self::Other,
        }
    }
}

#[derive(Debug)]
pub(crate) struct HttpMetrics {
    requests: IntCounterVec,
    cached_request_counters: [CountersByMethodAndStatus; ROUTE_LABELS.len()],
    durations: [Histogram; ROUTE_LABELS.len()],
    /// Connections that were refused because there were too many.
    pub connections_refused: IntCounter,
    /// Connections that failed the TLS handshake or used the wrong scheme.
    pub handshakes_failed: IntCounter,
    /// Seconds until the TLS certificate of each listener expires.
    pub certificate_seconds_left: IntGaugeVec,
    /// Number of connections closed because the request headers did not arrive in time.
    pub request_header_timeouts: IntCounter,
    /// Connections closed because the client read a large response too slowly.
    pub slow_reader_disconnects: IntCounter,
    /// Requests rejected because of overload.
    pub overload_rejections: IntCounter,
}

impl HttpMetrics {
    pub(crate) fn new(r: &Registry) -> prometheus::Result<Self> {
        let opts = Opts::new(
            "muster_http_requests_total",
            "HTTP requests served. Watches are counted when accepted.",
        );
        let requests = register_metric(r, IntCounterVec::new(opts, &["route", "method", "status"])?)?;
        let opts = duration_histogram_options(
            "muster_http_request_duration_seconds",
            "Time from receiving the request headers until the response is ready, excluding watches.",
            14,
        )?;
        let durations = register_metric(r, HistogramVec::new(opts, &["route"])?)?;
        Ok(Self {
            requests,
            cached_request_counters: array::from_fn(|_| {
                array::from_fn(|_| array::from_fn(|_| OnceLock::new()))
            }),
            durations: ROUTE_LABELS.map(|route| durations.with_label_values(&[route])),
            connections_refused: new_counter(
                r,
                "muster_http_connections_refused_total",
                "Connections refused at the connection limit.",
            )?,
            handshakes_failed: new_counter(
                r,
                "muster_tls_handshakes_failed_total",
                "Failed TLS handshakes, including connections on which only one side used TLS.",
            )?,
            certificate_seconds_left: register_metric(
                r,
                IntGaugeVec::new(
                    Opts::new(
                        "muster_tls_certificate_seconds_left",
                        "Seconds until the listener's certificate expires.",
                    ),
                    &["listener"],
                )?,
            )?,
            request_header_timeouts: new_counter(
                r,
                "muster_http_head_timeouts_total",
                "Connections closed because reading the request headers timed out.",
            )?,
            slow_reader_disconnects: new_counter(
                r,
                "muster_http_slow_readers_total",
                "Connections closed because the client read a large response too slowly.",
            )?,
            overload_rejections: new_counter(
                r,
                "muster_http_busy_total",
                "Requests refused because too many large requests were in progress.",
            )?,
        })
    }

    pub(crate) fn record_response(
        &self,
        route: RouteLabel,
        method: &Method,
        status: StatusCode,
        elapsed: Duration,
    ) {
        let method_index =
            METHOD_LABELS.iter().position(|m| *m == method.as_str()).unwrap_or(METHOD_LABELS.len() - 1);
        let class = usize::from(status.as_u16() / 100).clamp(1, STATUS_CLASS_LABELS.len()) - 1;
        let labels =
            || [ROUTE_LABELS[route as usize], METHOD_LABELS[method_index], STATUS_CLASS_LABELS[class]];
        self.cached_request_counters[route as usize][method_index][class]
            .get_or_init(|| self.requests.with_label_values(&labels()))
            .inc();
        if route != RouteLabel::Watch {
            observe_duration(&self.durations[route as usize], elapsed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_map_to_route_labels() {
        for (path, route) in [
            ("/v2/keys", RouteLabel::Keys),
            ("/v2/keys/a/b", RouteLabel::Keys),
            ("/v2/keysX", RouteLabel::Other),
            ("/v2/machines", RouteLabel::Members),
            ("/v2/stats/self", RouteLabel::Stats),
            ("/health", RouteLabel::Health),
            ("/metrics", RouteLabel::Admin),
            ("/debug/vars", RouteLabel::Admin),
            ("/", RouteLabel::Other),
        ] {
            assert_eq!(RouteLabel::from_path(path), route, "{path}");
        }
    }

    #[test]
    fn responses_are_counted_by_route_method_and_status_class() {
        let registry = Registry::new();
        let metrics = HttpMetrics::new(&registry).unwrap();
        metrics.record_response(
            RouteLabel::Keys,
            &Method::PUT,
            StatusCode::CREATED,
            Duration::from_millis(2),
        );
        metrics.record_response(RouteLabel::Keys, &Method::PUT, StatusCode::OK, Duration::from_millis(2));
        metrics.record_response(
            RouteLabel::Watch,
            &Method::from_bytes(b"FOO").unwrap(),
            StatusCode::OK,
            Duration::ZERO,
        );
        let counted = |labels: &[&str]| metrics.requests.with_label_values(labels).get();
        assert_eq!(counted(&["keys", "PUT", "2xx"]), 2);
        assert_eq!(counted(&["watch", "other", "2xx"]), 1);
        assert_eq!(metrics.durations[RouteLabel::Keys as usize].get_sample_count(), 2);
    }
}
