//! The `[store]` section before validation.

use std::path::PathBuf;

use serde::Deserialize;

use super::{AuditScope, AuthorityFragment};
use crate::config::lists::string_list;
use crate::config::{ConfigSection, ListenerTlsFragment, MillisDuration};

/// Unvalidated `[store]` settings; see `StoreSettings` for their meaning. The names are etcd's flags with `_` for `-`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreFragment {
    pub name: Option<String>,
    pub data_dir: Option<PathBuf>,
    #[serde(default, deserialize_with = "string_list")]
    pub listen_client_urls: Option<Vec<String>>,
    #[serde(default, deserialize_with = "string_list")]
    pub advertise_client_urls: Option<Vec<String>>,
    #[serde(default, deserialize_with = "string_list")]
    pub listen_peer_urls: Option<Vec<String>>,
    #[serde(default, deserialize_with = "string_list")]
    pub initial_advertise_peer_urls: Option<Vec<String>>,
    /// Initial members, as `name=url,name=url`.
    pub initial_cluster: Option<String>,
    /// Whether this node bootstraps a `new` cluster or joins an `existing` one.
    pub initial_cluster_state: Option<String>,
    /// Initial members required to bootstrap the cluster: `majority` or `all`.
    pub found_with: Option<String>,
    pub initial_cluster_token: Option<String>,
    pub snapshot_count: Option<u64>,
    pub heartbeat_interval: Option<MillisDuration>,
    pub election_timeout: Option<MillisDuration>,
    pub history_events: Option<u64>,
    pub history_bytes: Option<u64>,
    pub max_connections: Option<u64>,
    pub max_watchers: Option<u64>,
    /// URL of an etcd v2 directory where the initial members register.
    pub discovery: Option<String>,
    /// Action if the discovered cluster is full: `learner` (alias `proxy`) or `exit`.
    pub discovery_fallback: Option<String>,
    pub discovery_proxy: Option<String>,
    /// Domain whose SRV records list the initial members.
    pub discovery_srv: Option<String>,
    /// Suffix of the SRV service name.
    pub discovery_srv_name: Option<String>,
    pub discovery_srv_resolver: Option<String>,
    /// Listen on etcd's old ports, 4001 and 7001, as well.
    pub legacy_ports: Option<bool>,
    /// etcd 0.4: advertised client address, as `host:port`.
    pub addr: Option<String>,
    /// etcd 0.4: client listen address, as `host` or `host:port`. Defaults to all interfaces.
    pub bind_addr: Option<String>,
    /// etcd 0.4: advertised peer address, as `host:port`.
    pub peer_addr: Option<String>,
    /// etcd 0.4: peer listen address, as `host` or `host:port`. Defaults to all interfaces.
    pub peer_bind_addr: Option<String>,
    /// Client URLs of a cluster to join, optionally with `user:password@`.
    #[serde(default, deserialize_with = "string_list")]
    pub join: Option<Vec<String>>,
    pub read_replica: Option<bool>,
    pub force_new_cluster: Option<bool>,
    pub audit: Option<AuditScope>,
    pub tls: Option<ListenerTlsFragment>,
    pub peer_tls: Option<ListenerTlsFragment>,
    /// Use plain HTTP for addresses without a scheme, even if certificates are configured.
    pub insecure: Option<bool>,
    pub authority: Option<AuthorityFragment>,
}

impl ConfigSection for StoreFragment {
    const NAME: &'static str = "store";
    const ALIASES: &'static [(&'static str, &'static str)] = &[
        ("ETCD_NAME", "name"),
        ("ETCD_DATA_DIR", "data_dir"),
        ("ETCD_LISTEN_CLIENT_URLS", "listen_client_urls"),
        ("ETCD_ADVERTISE_CLIENT_URLS", "advertise_client_urls"),
        ("ETCD_LISTEN_PEER_URLS", "listen_peer_urls"),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "initial_advertise_peer_urls"),
        ("ETCD_INITIAL_CLUSTER", "initial_cluster"),
        ("ETCD_INITIAL_CLUSTER_STATE", "initial_cluster_state"),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "initial_cluster_token"),
        ("ETCD_SNAPSHOT_COUNT", "snapshot_count"),
        ("ETCD_HEARTBEAT_INTERVAL", "heartbeat_interval"),
        ("ETCD_ELECTION_TIMEOUT", "election_timeout"),
        ("ETCD_DISCOVERY", "discovery"),
        ("ETCD_DISCOVERY_FALLBACK", "discovery_fallback"),
        ("ETCD_DISCOVERY_PROXY", "discovery_proxy"),
        ("ETCD_DISCOVERY_SRV", "discovery_srv"),
        ("ETCD_DISCOVERY_SRV_NAME", "discovery_srv_name"),
        ("ETCD_ADDR", "addr"),
        ("ETCD_BIND_ADDR", "bind_addr"),
        ("ETCD_PEER_ADDR", "peer_addr"),
        ("ETCD_PEER_BIND_ADDR", "peer_bind_addr"),
        ("ETCD_FORCE_NEW_CLUSTER", "force_new_cluster"),
        ("ETCD_CERT_FILE", "tls.cert_file"),
        ("ETCD_KEY_FILE", "tls.key_file"),
        ("ETCD_CA_FILE", "tls.trusted_ca_file"),
        ("ETCD_TRUSTED_CA_FILE", "tls.trusted_ca_file"),
        ("ETCD_CLIENT_CERT_AUTH", "tls.client_cert_auth"),
        ("ETCD_CLIENT_CRL_FILE", "tls.crl_file"),
        ("ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", "tls.allowed_hostname"),
        ("ETCD_AUTO_TLS", "tls.auto_tls"),
        ("ETCD_CIPHER_SUITES", "tls.cipher_suites"),
        ("ETCD_TLS_MIN_VERSION", "tls.min_version"),
        ("ETCD_SELF_SIGNED_CERT_VALIDITY", "tls.self_signed_cert_validity"),
        ("ETCD_PEER_CERT_FILE", "peer_tls.cert_file"),
        ("ETCD_PEER_KEY_FILE", "peer_tls.key_file"),
        ("ETCD_PEER_CA_FILE", "peer_tls.trusted_ca_file"),
        ("ETCD_PEER_TRUSTED_CA_FILE", "peer_tls.trusted_ca_file"),
        ("ETCD_PEER_CLIENT_CERT_AUTH", "peer_tls.client_cert_auth"),
        ("ETCD_PEER_CRL_FILE", "peer_tls.crl_file"),
        ("ETCD_PEER_CERT_ALLOWED_CN", "peer_tls.allowed_cn"),
        ("ETCD_PEER_CERT_ALLOWED_HOSTNAME", "peer_tls.allowed_hostname"),
        ("ETCD_PEER_AUTO_TLS", "peer_tls.auto_tls"),
        ("ETCD_CIPHER_SUITES", "peer_tls.cipher_suites"),
        ("ETCD_TLS_MIN_VERSION", "peer_tls.min_version"),
        ("ETCD_SELF_SIGNED_CERT_VALIDITY", "peer_tls.self_signed_cert_validity"),
    ];
    const TABLES: &'static [&'static str] = &["authority", "peer_tls", "tls"];
}
