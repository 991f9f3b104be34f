//! Validation and defaults of the `[store]` section.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use url::Url;

use muster_base::util::collect::CollectMap;

use super::bootstrap::{self, BootstrapMethod};
use super::fragment::setting_default;
use super::journal::{JournalLimits, parse_journal_limits, parse_omitted_prefixes};
use super::urls::{check_distinct_addresses, format_urls, parse_urls, setting_error, url_lists_match};
use super::{
    AuditScope, AuthTokenSettings, AuthorityFiles, ClientApiSettings, StoreFragment, V3Settings, join,
    legacy, v3,
};
use crate::{
    ClientTls, ConfigError, Credentials, ListenerKind, ListenerTls, ListenerTlsFragment, MillisDuration,
};

/// Validated `[store]` settings.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    pub name: String,
    pub data_dir: PathBuf,
    pub listen_client_urls: Vec<Url>,
    pub advertise_client_urls: Vec<String>,
    pub listen_peer_urls: Vec<Url>,
    pub advertise_peer_urls: Vec<String>,
    /// Maps the name of each initial member to its peer URLs, including this node. If discovery is used, the map
    /// contains only this node until discovery finishes.
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    pub bootstrap: BootstrapMethod,
    pub is_new_cluster: bool,
    /// Whether bootstrap waits for all initial members instead of a majority.
    pub wait_for_all_members: bool,
    /// Distinguishes clusters that use the same URLs.
    pub cluster_token: String,
    /// Number of log entries between snapshots. If `None`, the number is chosen from the size of the stored data.
    pub snapshot_count: Option<u64>,
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    /// Maximum number of events in the watch history.
    pub history_events: u64,
    /// Maximum size of the watch history.
    pub history_bytes: u64,
    /// Size and age limits of the journal of past changes; `None` if the journal is disabled.
    pub journal: Option<JournalLimits>,
    /// Prefixes of the keys whose values the journal leaves out.
    pub journal_omit_values: Vec<String>,
    /// Limit on concurrent client connections.
    pub max_connections: usize,
    pub max_watchers: u64,
    /// Client URLs of an existing cluster. The node joins that cluster if it has no data yet.
    pub join_urls: Option<Vec<Url>>,
    /// Credentials for the join request.
    pub join_credentials: Option<Credentials>,
    /// TLS settings for the request to join a cluster. They come from the client settings if those exist, and otherwise
    /// from `peer_tls`.
    pub join_tls: ClientTls,
    /// Join as a read replica.
    pub read_replica: bool,
    /// Start a single-member cluster from this node's data.
    pub force_new_cluster: bool,
    pub audit: AuditScope,
    /// Serve the dashboard below `/ui/`.
    pub dashboard: bool,
    pub dashboard_proxies: Vec<IpAddr>,
    pub auth_token: AuthTokenSettings,
    pub v3: V3Settings,
    pub client_api: ClientApiSettings,
    /// Settings that exceed a limit, each with the value that applies instead.
    pub capped: Vec<(&'static str, String)>,
    /// TLS for `https` client listeners.
    pub tls: Option<ListenerTls>,
    /// TLS for `https` peer listeners and for connections to peers.
    pub peer_tls: Option<ListenerTls>,
    pub authority: AuthorityFiles,
    pub secret_key_file: Option<PathBuf>,
}

/// Minimum election timeout, in heartbeat intervals. With a shorter timeout, one late packet could start an election.
const MIN_HEARTBEATS_PER_ELECTION: u32 = 5;

impl TryFrom<StoreFragment> for StoreSettings {
    type Error = ConfigError;

    fn try_from(f: StoreFragment) -> Result<Self, ConfigError> {
        let f = legacy::translate_legacy_settings(f)?;
        let bootstrap = bootstrap::parse_bootstrap_method(&f)?;
        let (v3, capped) = (V3Settings::parse(&f)?, v3::capped_settings(&f));
        let (journal, client_api) = (parse_journal_limits(&f)?, ClientApiSettings::parse(&f)?);
        let (name, data_dir) = validate_name_and_data_dir(f.name, f.data_dir)?;
        let urls = |key, given: Option<Vec<String>>| {
            parse_urls(key, given.unwrap_or_else(|| vec![setting_default(key)]))
        };
        let mut listen_client = urls("listen_client_urls", f.listen_client_urls)?;
        let advertise_client = urls("advertise_client_urls", f.advertise_client_urls)?;
        let mut listen_peer = urls("listen_peer_urls", f.listen_peer_urls)?;
        if f.legacy_ports == Some(true) {
            legacy::add_legacy_port_listeners(&mut listen_client, &mut listen_peer);
        }
        check_listen_urls(&listen_client, &listen_peer, &client_api)?;
        let advertise_peer =
            format_urls(&urls("initial_advertise_peer_urls", f.initial_advertise_peer_urls)?);
        let is_new_cluster = parse_initial_cluster_state(f.initial_cluster_state.as_deref())?;
        let initial_cluster = match f.initial_cluster {
            Some(text) => parse_initial_cluster(&text, !is_new_cluster)?,
            None => [(name.clone(), advertise_peer.clone())].collect_map(),
        };
        check_self_in_initial_cluster(&name, &advertise_peer, &initial_cluster)?;
        let (join, credentials) = f.join.map(join::parse_join_urls).transpose()?.unzip();
        let tls = listener_tls(f.tls, ListenerKind::Clients, &data_dir, &listen_client)?;
        let peer_tls = listener_tls(f.peer_tls, ListenerKind::Peers, &data_dir, &listen_peer)?;
        let peer_tls = peer_tls.map(|tls| with_required_peer_domain(tls, f.discovery_srv));
        let (heartbeat, election) = validate_raft_timing(f.heartbeat_interval, f.election_timeout)?;
        let cluster_token =
            f.initial_cluster_token.unwrap_or_else(|| setting_default("initial_cluster_token"));
        Ok(Self {
            name,
            data_dir,
            listen_client_urls: listen_client,
            advertise_client_urls: format_urls(&advertise_client),
            listen_peer_urls: listen_peer,
            advertise_peer_urls: advertise_peer,
            initial_cluster,
            bootstrap,
            is_new_cluster,
            wait_for_all_members: parse_wait_for_all_members(f.found_with.as_deref())?,
            cluster_token,
            snapshot_count: parse_snapshot_count(f.snapshot_count)?,
            heartbeat_interval: heartbeat,
            election_timeout: election,
            history_events: nonzero_or_default("history_events", f.history_events)?,
            history_bytes: nonzero_or_default("history_bytes", f.history_bytes)?,
            journal,
            journal_omit_values: parse_omitted_prefixes(f.journal_omit_values.as_deref())?,
            max_connections: parse_max_connections(f.max_connections)?,
            max_watchers: nonzero_or_default("max_watchers", f.max_watchers)?,
            read_replica: validate_read_replica(f.read_replica, join.is_some())?,
            join_urls: join,
            join_credentials: credentials.flatten(),
            join_tls: peer_tls.as_ref().map(client_tls_for_join).unwrap_or_default(),
            force_new_cluster: f.force_new_cluster.unwrap_or_default(),
            audit: f.audit.unwrap_or_default(),
            dashboard: f.dashboard.unwrap_or(true),
            dashboard_proxies: parse_proxy_addresses(&f.dashboard_proxies.unwrap_or_default())?,
            auth_token: AuthTokenSettings::parse(f.auth_token.as_deref(), f.auth_token_ttl)?,
            v3,
            client_api,
            capped,
            tls,
            peer_tls,
            authority: f.authority.unwrap_or_default().into(),
            secret_key_file: f.secret_key_file,
        })
    }
}

fn parse_proxy_addresses(texts: &[String]) -> Result<Vec<IpAddr>, ConfigError> {
    let parse = |text: &str| {
        let invalid = |_| {
            setting_error(
                "dashboard_proxies",
                format!("expected an IP address, such as 10.0.0.5, not \"{text}\""),
            )
        };
        text.parse().map(|address: IpAddr| address.to_canonical()).map_err(invalid)
    };
    texts.iter().map(|text| text.trim()).filter(|text| !text.is_empty()).map(parse).collect()
}

fn validate_read_replica(given: Option<bool>, joins_a_cluster: bool) -> Result<bool, ConfigError> {
    if given == Some(true) && !joins_a_cluster {
        let reason = "only a node that joins a cluster can be a read replica: set join";
        return Err(setting_error("read_replica", reason));
    }
    Ok(given.unwrap_or_default())
}

fn check_listen_urls(clients: &[Url], peers: &[Url], api: &ClientApiSettings) -> Result<(), ConfigError> {
    check_distinct_addresses(&[
        ("listen_client_urls", clients),
        ("listen_peer_urls", peers),
        ("listen_client_http_urls", &api.listen_http_urls),
        ("listen_metrics_urls", &api.listen_metrics_urls),
    ])
}

fn validate_name_and_data_dir(
    name: Option<String>,
    data_dir: Option<PathBuf>,
) -> Result<(String, PathBuf), ConfigError> {
    let name = name.unwrap_or_else(|| setting_default("name"));
    if name.is_empty() || name.contains(['=', ',']) {
        return Err(setting_error("name", "must not be empty or contain '=' or ','"));
    }
    let data_dir = data_dir.unwrap_or_else(|| format!("{name}.muster").into());
    if data_dir.as_os_str().is_empty() {
        return Err(setting_error("data_dir", "must not be empty"));
    }
    Ok((name, data_dir))
}

/// Requires the certificates of peers to be valid for `domain`, the domain used for SRV discovery. As in etcd, this
/// protects against forged DNS records. Changes nothing if a trusted CA file or a server name is configured.
fn with_required_peer_domain(tls: ListenerTls, domain: Option<String>) -> ListenerTls {
    let domain = domain.filter(|_| tls.trusted_ca_file.is_none());
    ListenerTls { server_name: tls.server_name.or(domain), ..tls }
}

/// Returns the TLS settings for discovery and join requests, based on the peer TLS settings `tls`. These requests do
/// not go to peer ports, so the name required of peer certificates (`allowed_name`) is not checked.
fn client_tls_for_join(tls: &ListenerTls) -> ClientTls {
    ClientTls { allowed_name: None, ..tls.client_tls() }
}

fn parse_snapshot_count(given: Option<u64>) -> Result<Option<u64>, ConfigError> {
    given.map(|count| nonzero_or_default("snapshot_count", Some(count))).transpose()
}

fn parse_max_connections(given: Option<u64>) -> Result<usize, ConfigError> {
    let count = nonzero_or_default("max_connections", given)?;
    count.try_into().map_err(|_| setting_error("max_connections", "is too large for this platform"))
}

/// Returns the configured value of the setting `key`, or its default if it is unset. Fails if the value is 0.
fn nonzero_or_default(key: &str, given: Option<u64>) -> Result<u64, ConfigError> {
    match given {
        Some(0) => Err(setting_error(key, "must be at least 1")),
        given => Ok(given.unwrap_or_else(|| setting_default(key))),
    }
}

/// Validates a listener's TLS settings. Self-signed certificates go into `fixtures/` in the data directory, as in etcd.
fn listener_tls(
    fragment: Option<ListenerTlsFragment>,
    listener: ListenerKind,
    data_dir: &Path,
    urls: &[Url],
) -> Result<Option<ListenerTls>, ConfigError> {
    let (keys, directory) = match listener {
        // `FleetLock` and `Agent` never occur for the store.
        ListenerKind::Clients | ListenerKind::FleetLock | ListenerKind::Agent => {
            ("listen_client_urls", "client")
        }
        ListenerKind::Peers => ("listen_peer_urls", "peer"),
    };
    let tls = fragment.unwrap_or_default().validate(listener, data_dir.join("fixtures").join(directory))?;
    match urls.iter().find(|url| url.scheme() == "https") {
        Some(url) if tls.is_none() => {
            let table = listener.table();
            let message = format!(
                "{url} needs a certificate: set {table}.cert_file and {table}.key_file, or {table}.auto_tls"
            );
            Err(setting_error(keys, message))
        }
        _ => Ok(tls),
    }
}

/// Parses the `initial_cluster_state` setting. Returns `true` for `new`, which is the default, and `false` for
/// `existing`.
fn parse_initial_cluster_state(state: Option<&str>) -> Result<bool, ConfigError> {
    match state {
        None | Some("new") => Ok(true),
        Some("existing") => Ok(false),
        Some(other) => Err(setting_error(
            "initial_cluster_state",
            format!("\"{other}\" must be \"new\" or \"existing\""),
        )),
    }
}

/// Parses the `found_with` setting, which says how many initial members a bootstrap needs. Returns `true` for `all`, and
/// `false` for `majority`, which is the default.
fn parse_wait_for_all_members(value: Option<&str>) -> Result<bool, ConfigError> {
    match value {
        None | Some("majority") => Ok(false),
        Some("all") => Ok(true),
        Some(other) => {
            Err(setting_error("found_with", format!("\"{other}\" must be \"majority\" or \"all\"")))
        }
    }
}

/// Returns the validated heartbeat interval and election timeout.
fn validate_raft_timing(
    heartbeat: Option<MillisDuration>,
    election: Option<MillisDuration>,
) -> Result<(Duration, Duration), ConfigError> {
    let heartbeat = heartbeat.unwrap_or_else(|| setting_default("heartbeat_interval")).0;
    let election = election.unwrap_or_else(|| setting_default("election_timeout")).0;
    if heartbeat.is_zero() || election < heartbeat * MIN_HEARTBEATS_PER_ELECTION {
        return Err(setting_error(
            "election_timeout",
            format!(
                "{election:?} must be at least {MIN_HEARTBEATS_PER_ELECTION} times the heartbeat_interval of {heartbeat:?}"
            ),
        ));
    }
    Ok((heartbeat, election))
}

/// Checks that `initial_cluster` lists this node with its advertised peer URLs, because all members must agree on the
/// list.
fn check_self_in_initial_cluster(
    name: &str,
    advertised: &[String],
    cluster: &BTreeMap<String, Vec<String>>,
) -> Result<(), ConfigError> {
    let Some(listed) = cluster.get(name) else {
        return Err(setting_error("initial_cluster", format!("does not list this member's name \"{name}\"")));
    };
    if !url_lists_match(listed, advertised) {
        let (listed, advertised) = (listed.join(","), advertised.join(","));
        return Err(setting_error(
            "initial_cluster",
            format!("lists {listed} for \"{name}\" but initial_advertise_peer_urls is {advertised}"),
        ));
    }
    Ok(())
}

/// Parses the `initial_cluster` setting into the peer URLs of each member.
///
/// If `allow_unnamed` is true, a member name may be empty. This is needed for existing clusters, in which a newly added
/// member has no name until it starts.
fn parse_initial_cluster(
    text: &str,
    allow_unnamed: bool,
) -> Result<BTreeMap<String, Vec<String>>, ConfigError> {
    let mut cluster: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=').filter(|(name, _)| allow_unnamed || !name.is_empty())
        else {
            return Err(setting_error(
                "initial_cluster",
                format!("\"{part}\" is not of the form name=http://host:port"),
            ));
        };
        let urls = parse_urls("initial_cluster", vec![url.to_string()])?;
        cluster.entry(name.to_string()).or_default().extend(format_urls(&urls));
    }
    Ok(cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(change: impl FnOnce(&mut StoreFragment)) -> Result<StoreSettings, String> {
        let mut fragment = StoreFragment::default();
        change(&mut fragment);
        StoreSettings::try_from(fragment).map_err(|e| e.to_string())
    }

    #[test]
    fn default_is_a_single_node_on_etcd_ports() {
        let s = settings(|_| {}).unwrap();
        assert_eq!(s.data_dir, PathBuf::from("default.muster"));
        assert_eq!(s.initial_cluster["default"], ["http://localhost:2380"]);
        assert_eq!(s.advertise_client_urls, ["http://localhost:2379"]);
    }

    #[test]
    fn a_cluster_of_three_is_parsed() {
        let s = settings(|f| {
            f.name = Some("b".into());
            f.initial_advertise_peer_urls = Some(vec!["http://10.0.0.2:2380".into()]);
            f.initial_cluster =
                Some("a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380".into());
        })
        .unwrap();
        assert_eq!(s.initial_cluster.len(), 3);
    }

    #[test]
    fn a_cluster_that_exists_may_have_members_without_a_name() {
        let list = "a=http://10.0.0.1:2380,=http://10.0.0.2:2380,c=http://10.0.0.3:2380";
        let three = |state: &str| {
            settings(|f| {
                f.name = Some("c".into());
                f.initial_advertise_peer_urls = Some(vec!["http://10.0.0.3:2380".into()]);
                f.initial_cluster = Some(list.into());
                f.initial_cluster_state = Some(state.into());
            })
        };
        assert_eq!(three("existing").unwrap().initial_cluster.len(), 3);
        assert!(three("new").unwrap_err().contains("name=http://host:port"));
    }

    #[test]
    fn a_replica_needs_a_cluster_to_join() {
        let e = settings(|f| f.read_replica = Some(true)).unwrap_err();
        assert!(e.contains("read_replica") && e.contains("join"), "{e}");
        let s = settings(|f| {
            f.read_replica = Some(true);
            f.join = Some(vec!["http://10.0.0.1:2379".into()]);
        });
        assert!(s.unwrap().read_replica);
    }

    #[test]
    fn inconsistent_settings_are_rejected() {
        let e = settings(|f| f.initial_cluster = Some("a=http://x:1".into())).unwrap_err();
        assert!(e.contains("does not list") && e.contains("default"), "{e}");
        let e = settings(|f| f.initial_cluster = Some("default=http://x:1".into())).unwrap_err();
        assert!(e.contains("initial_advertise_peer_urls"), "{e}");
        let e =
            settings(|f| f.election_timeout = Some(MillisDuration(Duration::from_millis(200)))).unwrap_err();
        assert!(e.contains("election_timeout"), "{e}");
        let e = settings(|f| f.listen_client_urls = Some(vec!["localhost:2379".into()])).unwrap_err();
        assert!(e.contains("listen_client_urls"), "{e}");
        let e = settings(|f| f.found_with = Some("some".into())).unwrap_err();
        assert!(e.contains("found_with") && e.contains("majority"), "{e}");
        let e = settings(|f| f.initial_cluster_state = Some("old".into())).unwrap_err();
        assert!(e.contains("existing"), "{e}");
    }
}
