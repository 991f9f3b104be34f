//! `muster store`.

use std::fs::{File, TryLockError};
use std::num::NonZero;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::{Uid, User};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cli::terminal::this_machine;
use crate::cli::{Context, Failure, logging};
use crate::config::{ClientFragment, ClientSettings, ClientTls, StoreFragment, StoreSettings, StoreTlsFlags};
use crate::dashboard::{Dashboard, DashboardOptions};
use crate::enrollment::{self, DAEMON_USER, EnrollmentDir};
use crate::store::http::dashboard::DashboardHandler;
use crate::store::{self, ClientLimits, RuntimeHandles, StoreNodeError};
use crate::systemd::{notify, watchdog};

/// Maximum number of threads that send events to watchers. More threads would not help, because the network becomes the
/// bottleneck.
const MAX_WATCHER_THREADS: usize = 4;

/// Limit on threads that send large responses. More threads would not speed up a single response.
const MAX_RESPONSE_THREADS: usize = 2;

/// Nice value (setpriority(2)) of the threads that send large responses. On a busy machine, each thread gets about a
/// tenth of a processor.
const RESPONSE_THREAD_NICE: i32 = 10;

/// Maximum number of threads that perform TLS handshakes.
const MAX_HANDSHAKE_THREADS: usize = 2;

/// Nice value of the TLS handshake threads. On a busy machine, each thread gets about a quarter of a processor, which is
/// enough for hundreds of handshakes per second.
const HANDSHAKE_THREAD_NICE: i32 = 5;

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
pub struct Args {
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

pub(in crate::cli) fn run(args: Args, context: &Context) -> Result<(), Failure> {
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
    run_node(settings)
}

/// Fails if this process runs as root and the data directory belongs to the `muster` user. Root would create files there
/// that `muster-store.service` could not open later.
fn refuse_root_on_service_data_dir(data_dir: &Path) -> Result<(), Failure> {
    // If the directory does not exist yet, check its nearest existing ancestor.
    let absolute = std::path::absolute(data_dir)?;
    let existing =
        absolute.ancestors().find_map(|ancestor| Some((ancestor, std::fs::metadata(ancestor).ok()?)));
    let Some((data_dir, ancestor)) = existing else { return Ok(()) };
    let service = User::from_name(DAEMON_USER).ok().flatten();
    if Uid::effective().is_root() && service.is_some_and(|user| user.uid.as_raw() == ancestor.uid()) {
        if is_data_dir_in_use(&absolute) {
            return Err(Failure::usage(format!(
                "a store node is already running in {} (systemctl status muster-store); to run it manually, stop it \
                 and prefix this command with `runuser -u {DAEMON_USER} --`",
                absolute.display()
            )));
        }
        return Err(Failure::usage(format!(
            "{} belongs to the user {DAEMON_USER}, which runs muster-store.service: stop the service and prefix this \
             command with `runuser -u {DAEMON_USER} --`",
            data_dir.display()
        )));
    }
    Ok(())
}

/// Returns whether a store node is running in `data_dir`, by testing the exclusive flock(2) that sled holds on its
/// database file. Creates no files.
fn is_data_dir_in_use(data_dir: &Path) -> bool {
    File::open(data_dir.join("state/db"))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Fails if this machine belongs to a cluster but is not a store member. A node started here would bootstrap a second,
/// separate store.
fn refuse_non_member_machine() -> Result<(), Failure> {
    // Without the service user, this machine cannot have joined a cluster.
    let Ok(directory) = EnrollmentDir::system() else { return Ok(()) };
    let has = |file| directory.read(file).is_ok_and(|text| text.is_some());
    if has(enrollment::EnrollmentFile::Machine) && !has(enrollment::EnrollmentFile::Store) {
        return Err(Failure::usage(
            "this machine is in a cluster but is not a store member: to make it one, run `muster leave`, then `muster \
             join` with a token from `muster token create --store`. To start a separate store, pass \
             --listen-client-urls",
        ));
    }
    Ok(())
}

/// Reports the store node's startup phase to systemd and marks the service as ready. Readiness is reported even before
/// the node has a quorum, so that waiting for other members does not delay the machine's boot.
fn notify_systemd(phase: store::StoreNodePhase) {
    notify::status(phase.systemd_status_line());
    notify::ready();
}

/// Runs a node until SIGTERM or SIGINT. Logging must already be initialized.
pub(in crate::cli) fn run_node(settings: StoreSettings) -> Result<(), Failure> {
    for (setting, maximum) in &settings.capped {
        tracing::warn!(setting, %maximum, "a setting exceeds the supported maximum; using the maximum");
    }
    let limits = ClientLimits::from_open_file_limit(settings.max_connections)?;
    let dashboard = create_dashboard(&settings)?;
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    // Leave one processor for Raft.
    let clients = build_runtime("clients", processors.saturating_sub(1).max(1))?;
    let handshakes = build_low_priority_runtime(
        "handshakes",
        processors.min(MAX_HANDSHAKE_THREADS),
        HANDSHAKE_THREAD_NICE,
    );
    let handshakes = handshakes?;
    let watchers = build_runtime("watchers", processors.min(MAX_WATCHER_THREADS))?;
    let responses =
        build_low_priority_runtime("answers", processors.min(MAX_RESPONSE_THREADS), RESPONSE_THREAD_NICE)?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let stop = CancellationToken::new();
        stop_on_signals(&stop)?;
        let stopping = stop.clone();
        tokio::spawn(async move {
            stopping.cancelled().await;
            notify::stopping();
        });
        // systemd's watchdog does not monitor the low-priority threads, which can stall for a long time on a busy
        // machine.
        tokio::spawn(watchdog::keep_alive(vec![clients.handle().clone(), watchers.handle().clone()]));
        let threads = RuntimeHandles {
            clients: clients.handle().clone(),
            handshakes: handshakes.handle().clone(),
            watchers: watchers.handle().clone(),
            responses: responses.handle().clone(),
        };
        store::run(settings, limits, &threads, dashboard, stop, notify_systemd).await.map_err(|error| {
            match error {
                StoreNodeError::Removed { .. } => Failure::with_code(MEMBER_REMOVED_EXIT_STATUS, error),
                error if error.is_data_dir_mismatch() => {
                    Failure::with_code(WRONG_DATA_DIR_EXIT_STATUS, error)
                }
                error => Failure::new(error),
            }
        })
    });
    clients.shutdown_timeout(Duration::from_secs(1));
    handshakes.shutdown_timeout(Duration::from_secs(1));
    watchers.shutdown_timeout(Duration::from_secs(1));
    responses.shutdown_timeout(Duration::from_secs(1));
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
        agent_settings: ClientSettings { tls: settings.join_tls.clone(), ..defaults },
        local_machine: this_machine::machine_id_or_local(None).ok(),
    })))
}

fn build_runtime(name: &str, count: usize) -> std::io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(count).thread_name(name).enable_all().build()
}

/// Builds a runtime whose threads run with the given nice value.
fn build_low_priority_runtime(name: &str, count: usize, nice: i32) -> std::io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(count)
        .thread_name(name)
        .on_thread_start(move || store::lower_thread_priority(nice))
        .enable_all()
        .build()
}

fn stop_on_signals(stop: &CancellationToken) -> std::io::Result<()> {
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let mut signals = signal(kind)?;
        let stop = stop.clone();
        tokio::spawn(async move {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_is_in_use_while_its_database_is_open() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!is_data_dir_in_use(directory.path()));
        let _database = sled::open(directory.path().join("state")).unwrap();
        assert!(is_data_dir_in_use(directory.path()));
    }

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
