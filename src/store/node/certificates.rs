//! Reports the remaining validity of the node's TLS certificates and reloads them on SIGHUP. The next handshake picks up
//! new files in any case.

use std::time::Duration;

use prometheus::IntGaugeVec;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use muster_base::clock;
use muster_base::util::log_throttle::LogThrottle;
use muster_config::ListenerKind;
use muster_trust as trust;

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(86_400);

/// Monitors the TLS certificates of the listeners until `stop` is cancelled. Reports the seconds until each certificate
/// expires in `validity_gauge`, and reloads the certificates on SIGHUP.
pub(crate) async fn watch_certificates(
    servers: Vec<(ListenerKind, trust::TlsServer)>,
    validity_gauge: IntGaugeVec,
    stop: CancellationToken,
) {
    let mut hang_up = match signal(SignalKind::hangup()) {
        Ok(signals) => signals,
        Err(error) => {
            tracing::warn!(%error, "cannot install the SIGHUP handler; certificate expiry warnings are disabled, but changed certificate files are still reloaded");
            return;
        }
    };
    let warnings = LogThrottle::with_interval(EXPIRY_WARNING_INTERVAL);
    loop {
        let now = clock::wall_time().as_second();
        for (listener, server) in &servers {
            server.refresh().await;
            let lifetime = server.validity_period();
            validity_gauge.with_label_values(&[listener.table()]).set(lifetime.remaining_seconds(now));
            if lifetime.expires_soon(now) && warnings.should_log(&listener.table()).is_some() {
                let days = lifetime.remaining_seconds(now) / 86_400;
                tracing::warn!(
                    config_section = listener.table(),
                    days_left = days,
                    "TLS certificate expires soon; replace its files"
                );
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(EXPIRY_CHECK_INTERVAL) => {}
            _ = hang_up.recv() => tracing::info!("SIGHUP received; reloading TLS certificates"),
        }
    }
}
