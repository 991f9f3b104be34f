//! `muster store`.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use muster_base::process;
use muster_base::util::runtime::block_on;
use muster_config::{ClientFragment, ClientSettings, ClientTls, StoreFragment, StoreSettings, StoreTlsFlags};
use muster_daemon::dashboard::DashboardHandler;
use muster_daemon::logging;
use muster_dashboard::{Dashboard, DashboardOptions};
use muster_setup::address::{UPDATE_ADDRESS_COMMAND, describe_lost_address};
use muster_setup::store_node::{refuse_non_member_machine, refuse_root_on_service_data_dir};
use muster_store::{self as store, ClientLimits, NodeRuntimes, StoreNodeError};
use muster_systemd::{notify, watchdog};

use crate::failure::listen_failure;
use crate::terminal::this_machine;
use crate::{Context, Failure};

/// Exit status of a node that was removed from its cluster and should not be restarted.
const MEMBER_REMOVED_EXIT_STATUS: u8 = 3;

/// Exit status of a store node whose data directory does not match its cluster membership. A restart does not help.
const WRONG_DATA_DIR_EXIT_STATUS: u8 = 4;

/// Run a node of the replicated store, which serves the etcd v2 and v3 APIs.
///
/// Without flags, it runs a single-node cluster with its data in ./default.muster. For a cluster of three, start each
/// node with its own --name and URLs, and the same --initial-cluster. Settings not given as flags come from
/// MUSTER_STORE_* or ETCD_* variables and from [store] in the configuration.
#[derive(clap::Args, Debug)]
#[command(
    args_override_self = true,
    after_help = "Exit status: 0 clean shutdown; 1 failure; 3 the member was removed from its cluster; 4 the data directory does \
     not match the cluster's record of this member, or belongs to an earlier cluster; 64 usage error."
)]
pub(crate) struct Args {
    #[command(flatten)]
    settings: StoreFragment,

    #[command(flatten)]
    tls: StoreTlsFlags,
}

/// Returns the TLS settings for a store node's request to join a cluster. These are normally the `client` settings. If
/// the client's private key is unreadable, the certificate and key are taken from the peer settings in `member`.
fn tls_settings_for_join(member: ClientTls, client: ClientTls) -> ClientTls {
    let is_key_readable = client.identity.as_ref().is_none_or(|pair| File::open(&pair.key).is_ok());
    if is_key_readable { client } else { ClientTls { identity: member.identity, ..client } }
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let fragment = args.tls.merge_over(args.settings.merge_over(context.section()?));
    if fragment.listen_client_urls.is_none() {
        refuse_non_member_machine()?;
    }
    let mut settings = StoreSettings::try_from(fragment)?;
    if context.has_client_tls()? {
        settings.join_tls = tls_settings_for_join(settings.join_tls, context.client_settings()?.tls);
    }
    // Send credentials only to a cluster that the operator named, never to one found by discovery.
    if settings.join_urls.is_some() && settings.join_credentials.is_none() {
        settings.join_credentials = context.client_settings()?.credentials;
    }
    refuse_root_on_service_data_dir(&settings.data_dir)?;
    logging::init()?;
    run_node(settings, node_failure)
}

/// Reports the store node's startup phase to systemd and marks the service as ready. Readiness is reported even before
/// the node has a quorum, so that waiting for other members does not delay the machine's boot.
fn notify_systemd(phase: store::StoreNodePhase) {
    notify::status(phase.systemd_status_line());
    notify::ready();
}

/// Runs a node until SIGTERM or SIGINT. Logging must already be initialized.
pub fn run_node(settings: StoreSettings, to_failure: fn(StoreNodeError) -> Failure) -> Result<(), Failure> {
    for (setting, maximum) in &settings.capped {
        tracing::warn!(setting, %maximum, "a setting exceeds the supported maximum; using the maximum");
    }
    let limits = ClientLimits::from_open_file_limit(settings.max_connections)?;
    let dashboard = create_dashboard(&settings)?;
    let runtimes = NodeRuntimes::start()?;
    let threads = runtimes.handles();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = block_on(&runtime, async {
        let stop = CancellationToken::new();
        stop_on_signals(&stop)?;
        let stopping = stop.clone();
        process::spawn(async move {
            stopping.cancelled().await;
            notify::stopping();
        });
        // systemd's watchdog does not monitor the low-priority threads, which can stall for a long time on a busy
        // machine.
        process::spawn(watchdog::keep_alive(vec![threads.clients.clone(), threads.watchers.clone()]));
        store::run(settings, limits, &threads, dashboard, stop, notify_systemd).await.map_err(to_failure)
    });
    runtimes.shut_down(Duration::from_secs(1));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Creates the web dashboard's request handler. Returns `None` if the dashboard is disabled.
fn create_dashboard(settings: &StoreSettings) -> Result<Option<Arc<dyn DashboardHandler>>, Failure> {
    if !settings.dashboard {
        return Ok(None);
    }
    let defaults = ClientSettings::try_from(ClientFragment::default())?;
    Ok(Some(Dashboard::new(DashboardOptions {
        node_name: settings.name.clone(),
        trusted_proxies: settings.dashboard_proxies.clone(),
        agent_settings: ClientSettings { tls: settings.join_tls.clone(), ..defaults },
        local_machine: this_machine::machine_id_or_local(None).ok(),
    })))
}

fn stop_on_signals(stop: &CancellationToken) -> std::io::Result<()> {
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let mut signals = signal(kind)?;
        let stop = stop.clone();
        process::spawn(async move {
            signals.recv().await;
            tracing::info!("store node received a shutdown signal");
            stop.cancel();
        });
    }
    // SIGXFSZ kills the process by default. With a handler, exceeding the file size limit becomes a write error that can
    // be reported.
    drop(signal(SignalKind::from_raw(nix::sys::signal::Signal::SIGXFSZ as i32))?);
    Ok(())
}

fn node_failure(error: StoreNodeError) -> Failure {
    match error {
        StoreNodeError::Removed { .. } => Failure::with_code(MEMBER_REMOVED_EXIT_STATUS, error),
        error if error.is_data_dir_mismatch() => Failure::with_code(WRONG_DATA_DIR_EXIT_STATUS, error),
        StoreNodeError::Listen { ref cause, .. } => {
            let advice =
                describe_lost_address().map(|loss| format!("; {loss}: run `{UPDATE_ADDRESS_COMMAND}`"));
            listen_failure("muster-store", cause.kind(), format!("{error}{}", advice.unwrap_or_default()))
        }
        error => Failure::new(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_only_their_own_settings_and_found_with_is_an_alias() {
        use clap::{Args as _, FromArgMatches};
        for flag in ["--bootstrap-with", "--found-with"] {
            let words = ["store", flag, "all", "--tls-min-version", "1.3", "--insecure"];
            let args = Args::from_arg_matches(
                &Args::augment_args(clap::Command::new("store")).try_get_matches_from(words).unwrap(),
            )
            .unwrap();
            let base =
                toml::from_str("found_with = 'majority'\nread_replica = true\ntls.auto_tls = true").unwrap();
            let merged = args.tls.merge_over(args.settings.merge_over(base));
            assert_eq!(merged.found_with.as_deref(), Some("all"));
            assert_eq!([merged.read_replica, merged.insecure, merged.tls.unwrap().auto_tls], [Some(true); 3]);
            assert_eq!(merged.peer_tls.unwrap().min_version.as_deref(), Some("1.3"));
        }
    }
}
