//! Reports the remaining validity of the node's TLS certificates and reloads them on SIGHUP. The next handshake picks up
//! new files in any case.

use std::time::{Duration, Instant};

use prometheus::IntGaugeVec;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::config::ListenerKind;
use crate::trust;

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(86_400);

/// Runs until `stop`. Sets the gauge `validity_gauge` to each listener's remaining certificate validity, in seconds.
pub async fn watch_certificates(
    servers: Vec<(ListenerKind, trust::TlsServer)>,
    validity_gauge: IntGaugeVec,
    stop: CancellationToken,
) {
    let mut hang_up = match signal(SignalKind::hangup()) {
        Ok(signals) => signals,
        Err(error) => {
            tracing::warn!(%error, "cannot handle SIGHUP; certificate expiry is not monitored, but handshakes still load new files");
            return;
        }
    };
    let mut last_warning: Option<Instant> = None;
    loop {
        let now = clock::wall_time().as_second();
        for (listener, server) in &servers {
            server.refresh().await;
            let lifetime = server.validity_period();
            validity_gauge.with_label_values(&[listener.table()]).set(lifetime.remaining_seconds(now));
            if lifetime.is_expiring(now)
                && last_warning.is_none_or(|at| at.elapsed() >= EXPIRY_WARNING_INTERVAL)
            {
                last_warning = Some(Instant::now());
                let days = lifetime.remaining_seconds(now) / 86_400;
                tracing::warn!(
                    table = listener.table(),
                    days,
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
