//! `muster store`.

use std::fs::{File, TryLockError};
use std::num::NonZero;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{Uid, User};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::store_tls::TlsArgs;
use super::{Context, Failure, logging};
use crate::config::{ClientTls, MillisDuration, StoreFragment, StoreSettings, parse_bool};
use crate::enrollment::{self, DAEMON_USER, EnrollmentDir};
use crate::store::{self, ClientLimits, RuntimeHandles, StoreNodeError};
use crate::systemd::{notify, watchdog};

/// Limit on threads that notify watchers. They work in bursts, and with more threads the network is the bottleneck.
const MAX_WATCHER_THREADS: usize = 4;

/// Limit on threads that send large responses. More threads would not speed up a single response.
const MAX_RESPONSE_THREADS: usize = 2;

/// Nice value (setpriority(2)) that gives each response thread about a tenth of a processor on a busy machine.
const RESPONSE_THREAD_NICE: i32 = 10;

/// Limit on threads for TLS handshakes, which are busy when many clients connect at once.
const MAX_HANDSHAKE_THREADS: usize = 2;

/// Nice value that gives each handshake thread about a quarter of a processor on a busy machine, enough for hundreds of
/// handshakes per second.
const HANDSHAKE_THREAD_NICE: i32 = 5;

/// Exit status of a node that was removed from its cluster and should not be restarted.
const REMOVED_STATUS: u8 = 3;

/// Exit status of a node whose data directory is not the one that the cluster has on record. An operator must intervene.
const WRONG_DATA_STATUS: u8 = 4;

/// Run a node of the replicated store, which serves the etcd v2 HTTP API.
///
/// Without flags, it runs a single-node cluster with its data in ./default.muster. For a cluster of three, start each
/// node with its own --name and URLs, and the same --initial-cluster. Settings not given as flags come from
/// MUSTER_STORE_* or ETCD_* variables and from [store] in the configuration.
#[derive(clap::Args, Debug)]
#[command(
    args_override_self = true,
    after_help = "Exit status: 0 stopped as asked; 1 failed; 3 removed from its cluster; 4 its data folder \
                  is not the one that the cluster knows, or of an earlier cluster; 64 wrong use."
)]
pub struct Args {
    /// This member's name [default: default]
    #[arg(long)]
    name: Option<String>,

    /// Data directory [default: ./NAME.muster]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// URLs to listen on for clients [default: http://localhost:2379]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    listen_client_urls: Option<Vec<String>>,

    /// URLs to advertise to clients [default: http://localhost:2379]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    advertise_client_urls: Option<Vec<String>>,

    /// URLs to listen on for other members [default: http://localhost:2380]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    listen_peer_urls: Option<Vec<String>>,

    /// Peer URLs to advertise to other members [default: http://localhost:2380]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    initial_advertise_peer_urls: Option<Vec<String>>,

    /// Initial members, identical for every member: a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,...
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,

    /// "new" to bootstrap a cluster from the initial members, "existing" to never bootstrap and use only existing data
    /// [default: new]
    #[arg(long, value_name = "STATE")]
    initial_cluster_state: Option<String>,

    /// Initial members needed to bootstrap: "majority" waits only a few seconds for the rest, "all" waits for every one
    /// [default: majority]
    #[arg(long, value_name = "WHOM")]
    found_with: Option<String>,

    /// Token that distinguishes clusters with the same URLs [default: etcd-cluster]
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,

    /// Log entries between snapshots [default: 10000]
    #[arg(long, value_name = "N")]
    snapshot_count: Option<u64>,

    /// Interval between the leader's heartbeats, in milliseconds [default: 100]
    #[arg(long, value_name = "MS")]
    heartbeat_interval: Option<MillisDuration>,

    /// Election timeout in milliseconds; at least 5 heartbeat intervals [default: 1000]
    #[arg(long, value_name = "MS")]
    election_timeout: Option<MillisDuration>,

    /// Number of events kept for watches that start at a past index [default: 100000]
    #[arg(long, value_name = "N")]
    history_events: Option<u64>,

    /// Discovery URL for finding the initial members; GET /new?size=3 on any store creates one
    #[arg(long, value_name = "URL")]
    discovery: Option<String>,

    /// Action if the discovered cluster is full: "learner" (become a read replica) or "exit" [default: learner]
    #[arg(long, value_name = "WHAT")]
    discovery_fallback: Option<String>,

    /// HTTP proxy for requests to the discovery URL
    #[arg(long, value_name = "URL")]
    discovery_proxy: Option<String>,

    /// Find the initial members in this domain's _etcd-server._tcp SRV records
    #[arg(long, value_name = "DOMAIN")]
    discovery_srv: Option<String>,

    /// With --discovery-srv: query _etcd-server-NAME._tcp instead
    #[arg(long, value_name = "NAME")]
    discovery_srv_name: Option<String>,

    /// Name server for SRV queries [default: from /etc/resolv.conf]
    #[arg(long, value_name = "ADDRESS:PORT")]
    discovery_srv_resolver: Option<String>,

    /// Also listen on etcd's legacy ports: 4001 for clients, 7001 for peers
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", value_parser = parse_bool)]
    legacy_ports: Option<bool>,

    /// Join the cluster at these client URLs; ignored if the node already has data
    ///
    /// The node waits until the cluster is reachable and adds itself unless it is already a member. It authenticates
    /// with --username or with http://USER:PASSWORD@HOST:PORT.
    #[arg(long, value_name = "URLS", value_delimiter = ',', conflicts_with = "initial_cluster")]
    join: Option<Vec<String>>,

    /// With --join: replicate and serve clients, but never vote
    #[arg(long)]
    read_replica: bool,

    /// Disaster recovery: start a single-node cluster from this node's data. Use only if a majority of members is
    /// permanently lost
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[arg(value_name = "BOOL")]
    force_new_cluster: Option<bool>,

    /// Memory limit of the watch history; the oldest events are dropped [default: 268435456]
    #[arg(long, value_name = "BYTES")]
    history_bytes: Option<u64>,

    /// Maximum number of client connections; further clients get status 503 [default: 20000]
    #[arg(long, value_name = "N")]
    max_connections: Option<u64>,

    /// Maximum number of concurrent watches; further ones are rejected [default: 100000]
    #[arg(long, value_name = "N")]
    max_watchers: Option<u64>,

    #[command(flatten)]
    tls: TlsArgs,
}

impl Args {
    /// Overrides the settings in `base` with the flags that were given.
    fn merge_over(self, base: StoreFragment) -> StoreFragment {
        let base = self.tls.merge_over(base);
        StoreFragment {
            name: self.name.or(base.name),
            data_dir: self.data_dir.or(base.data_dir),
            listen_client_urls: self.listen_client_urls.or(base.listen_client_urls),
            advertise_client_urls: self.advertise_client_urls.or(base.advertise_client_urls),
            listen_peer_urls: self.listen_peer_urls.or(base.listen_peer_urls),
            initial_advertise_peer_urls: self
                .initial_advertise_peer_urls
                .or(base.initial_advertise_peer_urls),
            initial_cluster: self.initial_cluster.or(base.initial_cluster),
            initial_cluster_state: self.initial_cluster_state.or(base.initial_cluster_state),
            found_with: self.found_with.or(base.found_with),
            initial_cluster_token: self.initial_cluster_token.or(base.initial_cluster_token),
            snapshot_count: self.snapshot_count.or(base.snapshot_count),
            heartbeat_interval: self.heartbeat_interval.or(base.heartbeat_interval),
            election_timeout: self.election_timeout.or(base.election_timeout),
            history_events: self.history_events.or(base.history_events),
            history_bytes: self.history_bytes.or(base.history_bytes),
            max_connections: self.max_connections.or(base.max_connections),
            max_watchers: self.max_watchers.or(base.max_watchers),
            join: self.join.or(base.join),
            read_replica: self.read_replica.then_some(true).or(base.read_replica),
            force_new_cluster: self.force_new_cluster.or(base.force_new_cluster),
            discovery: self.discovery.or(base.discovery),
            discovery_fallback: self.discovery_fallback.or(base.discovery_fallback),
            discovery_proxy: self.discovery_proxy.or(base.discovery_proxy),
            discovery_srv: self.discovery_srv.or(base.discovery_srv),
            discovery_srv_name: self.discovery_srv_name.or(base.discovery_srv_name),
            discovery_srv_resolver: self.discovery_srv_resolver.or(base.discovery_srv_resolver),
            legacy_ports: self.legacy_ports.or(base.legacy_ports),
            ..base
        }
    }
}

/// Returns the TLS settings for the request to join a cluster. Uses the node's peer certificate instead of the client
/// certificate if the client key is unreadable, for example because root owns it.
fn join_tls(member: ClientTls, client: ClientTls) -> ClientTls {
    let is_key_readable = client.identity.as_ref().is_none_or(|pair| File::open(&pair.key).is_ok());
    if is_key_readable { client } else { ClientTls { identity: member.identity, ..client } }
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let fragment = args.merge_over(context.section()?);
    if fragment.listen_client_urls.is_none() {
        require_no_cluster()?;
    }
    let mut settings = StoreSettings::try_from(fragment)?;
    if context.has_client_tls()? {
        settings.join_tls = join_tls(settings.join_tls, context.client_settings()?.tls);
    }
    // Send credentials only to a cluster that the operator named, never to one found by discovery.
    if settings.join.is_some() && settings.join_credentials.is_none() {
        settings.join_credentials = context.client_settings()?.credentials;
    }
    require_own_data_dir(&settings.data_dir)?;
    logging::init()?;
    run_node(settings)
}

/// Refuses to run as root in the service user's data directory, because the service could not open the files that root
/// creates.
fn require_own_data_dir(data_dir: &Path) -> Result<(), Failure> {
    // If the directory does not exist yet, check its nearest existing ancestor.
    let absolute = std::path::absolute(data_dir).map_err(Failure::new)?;
    let existing =
        absolute.ancestors().find_map(|ancestor| Some((ancestor, std::fs::metadata(ancestor).ok()?)));
    let Some((data_dir, ancestor)) = existing else { return Ok(()) };
    let service = User::from_name(DAEMON_USER).ok().flatten();
    if Uid::effective().is_root() && service.is_some_and(|user| user.uid.as_raw() == ancestor.uid()) {
        if is_in_use(&absolute) {
            return Err(Failure::usage(format!(
                "a store node is already running in {} (systemctl status muster-store); to run it by hand, stop it \
                 and put runuser -u {DAEMON_USER} -- before this command",
                absolute.display()
            )));
        }
        return Err(Failure::usage(format!(
            "{} belongs to the user {DAEMON_USER}, as whom muster-store.service runs: stop that, and put \
             runuser -u {DAEMON_USER} -- before this command",
            data_dir.display()
        )));
    }
    Ok(())
}

/// Returns whether a store node is running in `data_dir`, by testing the exclusive flock(2) that sled holds on its
/// database file. Creates no files.
fn is_in_use(data_dir: &Path) -> bool {
    File::open(data_dir.join("state/db"))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Fails if this machine belongs to a cluster but is not a store member. A node started here would bootstrap a second,
/// separate store.
fn require_no_cluster() -> Result<(), Failure> {
    // Without the service user, this machine cannot have joined a cluster.
    let Ok(directory) = EnrollmentDir::system() else { return Ok(()) };
    let has = |file| directory.read(file).is_ok_and(|text| text.is_some());
    if has(enrollment::EnrollmentFile::Machine) && !has(enrollment::EnrollmentFile::Store) {
        return Err(Failure::usage(
            "this machine is in a cluster, and has no node of the store: to give it one, muster leave, and muster join with a token \
             of muster token create --store. A store of its own is started with --listen-client-urls",
        ));
    }
    Ok(())
}

/// Reports the node's phase to systemd. Signals readiness even before the node serves, because a start job that waited
/// for a quorum would delay the machine's boot.
fn notify_systemd(phase: store::StoreNodePhase) {
    notify::status(phase.status());
    notify::ready();
}

/// Runs a node until SIGTERM or SIGINT. Logging must already be initialized.
pub(super) fn run_node(settings: StoreSettings) -> Result<(), Failure> {
    let limits = ClientLimits::for_process(settings.max_connections).map_err(Failure::new)?;
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    // Leave one processor for Raft.
    let clients = thread_pool("clients", processors.saturating_sub(1).max(1)).map_err(Failure::new)?;
    let handshakes =
        low_priority_pool("handshakes", processors.min(MAX_HANDSHAKE_THREADS), HANDSHAKE_THREAD_NICE);
    let handshakes = handshakes.map_err(Failure::new)?;
    let watchers = thread_pool("watchers", processors.min(MAX_WATCHER_THREADS)).map_err(Failure::new)?;
    let responses = low_priority_pool("answers", processors.min(MAX_RESPONSE_THREADS), RESPONSE_THREAD_NICE)
        .map_err(Failure::new)?;
    let runtime = Builder::new_current_thread().enable_all().build().map_err(Failure::new)?;
    let result = runtime.block_on(async {
        let stop = CancellationToken::new();
        stop_on_signals(&stop).map_err(Failure::new)?;
        let stopping = stop.clone();
        tokio::spawn(async move {
            stopping.cancelled().await;
            notify::stopping();
        });
        // The watchdog skips the low-priority threads, which can stall for a long time on a busy machine.
        tokio::spawn(watchdog::keep_alive(vec![clients.handle().clone(), watchers.handle().clone()]));
        let threads = RuntimeHandles {
            clients: clients.handle().clone(),
            handshakes: handshakes.handle().clone(),
            watchers: watchers.handle().clone(),
            responses: responses.handle().clone(),
        };
        store::run(settings, limits, &threads, stop, notify_systemd).await.map_err(|error| match error {
            StoreNodeError::Removed { .. } => Failure::with_code(REMOVED_STATUS, error),
            error if error.is_data_dir_mismatch() => Failure::with_code(WRONG_DATA_STATUS, error),
            error => Failure::new(error),
        })
    });
    clients.shutdown_timeout(Duration::from_secs(1));
    handshakes.shutdown_timeout(Duration::from_secs(1));
    watchers.shutdown_timeout(Duration::from_secs(1));
    responses.shutdown_timeout(Duration::from_secs(1));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

fn thread_pool(name: &str, count: usize) -> std::io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(count).thread_name(name).enable_all().build()
}

/// Builds a runtime whose threads run with the given nice value.
fn low_priority_pool(name: &str, count: usize, nice: i32) -> std::io::Result<Runtime> {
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
        assert!(!is_in_use(directory.path()));
        let _database = sled::open(directory.path().join("state")).unwrap();
        assert!(is_in_use(directory.path()));
    }
}
