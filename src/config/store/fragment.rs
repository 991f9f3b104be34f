//! Declares each store setting once: key, type, default, flag, help text and etcd equivalent.

use std::path::PathBuf;
use std::str::FromStr;

use super::declare::declare_store_settings;
use super::retention::RawCompactionRetention;
use super::{AuditScope, AuthorityFragment};
use crate::declare::EtcdFlagValueKind::{Choice, Number, Switch, Text, Urls};
use crate::declare::SettingDeclaration;
use crate::lists::deserialize_string_list;
use crate::{ClientCertAuth, ConfigSection, ListenerTlsFragment, MillisDuration, parse_bool};

declare_store_settings! {
    keys_with_flags {
        name: String = "default", "This member's name", etcd: Text;

        #[arg(value_name = "DIR")]
        data_dir: PathBuf, "Data directory [default: ./NAME.muster]", etcd: Text;

        #[arg(value_name = "URLS", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        listen_client_urls: Vec<String> = "http://localhost:2379", "URLs to listen on for clients", etcd: Urls,
            manual: "An `http` and an `https` URL can share a port";

        #[arg(value_name = "URLS", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        listen_client_http_urls: Vec<String>,
            "URLs to listen on for HTTP clients; --listen-client-urls then serves only gRPC", etcd: Urls;

        #[arg(value_name = "URLS", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        listen_metrics_urls: Vec<String>, "Further URLs that serve only /metrics and the probes", etcd: Urls,
            manual: "See [probes](metrics.md#probes)";

        #[arg(value_name = "URLS", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        advertise_client_urls: Vec<String> = "http://localhost:2379", "URLs to advertise to clients", etcd: Urls;

        #[arg(value_name = "URLS", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        listen_peer_urls: Vec<String> = "http://localhost:2380", "URLs to listen on for other members", etcd: Urls;

        #[arg(value_name = "URLS", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        initial_advertise_peer_urls: Vec<String> = "http://localhost:2380",
            "Peer URLs to advertise to other members", etcd: Urls;

        #[arg(value_name = "NAME=URL,...")]
        initial_cluster: String,
            "Initial members, identical for every member: a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,...", etcd: Text,
            manual: "Default: this member alone. Repeat a name to give it two URLs";

        #[arg(value_name = "STATE")]
        initial_cluster_state: String = "new",
            "\"new\" to bootstrap a cluster from the initial members, \"existing\" to never bootstrap and use \
             only existing data", etcd: Choice(&["new", "existing"]);

        #[arg(value_name = "MEMBERS", long = "bootstrap-with", alias = "found-with")]
        found_with: String = "majority",
            "Initial members needed to bootstrap: \"majority\" waits only a few seconds for the rest, \"all\" \
             waits for every one";

        #[arg(value_name = "TOKEN")]
        initial_cluster_token: String = "etcd-cluster",
            "Token that distinguishes clusters with the same URLs", etcd: Text;

        #[arg(value_name = "N")]
        snapshot_count: u64, "Log entries between snapshots [default: 10000 or more, by data size]", etcd: Number;

        #[arg(value_name = "MS")]
        heartbeat_interval: MillisDuration = "100",
            "Interval between the leader's heartbeats, in milliseconds", etcd: Number;

        #[arg(value_name = "MS")]
        election_timeout: MillisDuration = "1000",
            "Election timeout in milliseconds; at least 5 heartbeat intervals", etcd: Number,
            manual: "[A slow network](details/members.md#slow-networks) extends it";

        #[arg(value_name = "N")]
        history_events: u64 = "100000", "Number of events kept for watches that start at a past index",
            manual: "TTL refreshes do not count";

        #[arg(value_name = "URL")]
        discovery: String,
            "Discovery URL for finding the initial members; GET /new?size=3 on any store creates one", etcd: Text;

        #[arg(value_name = "ACTION")]
        discovery_fallback: String = "learner",
            "Action if the discovered cluster is full: \"learner\" (become a read replica) or \"exit\"", etcd: Choice(&["proxy", "exit", "learner"]),
            manual: "etcd's `proxy` means `learner`";

        #[arg(value_name = "URL")]
        discovery_proxy: String, "HTTP proxy for requests to the discovery URL", etcd: Text;

        #[arg(value_name = "DOMAIN")]
        discovery_srv: String, "Find the initial members in this domain's _etcd-server._tcp SRV records", etcd: Text;

        #[arg(value_name = "NAME")]
        discovery_srv_name: String, "With --discovery-srv: query _etcd-server-NAME._tcp instead", etcd: Text;

        #[arg(value_name = "ADDRESS:PORT")]
        discovery_srv_resolver: String, "Name server for SRV queries [default: from /etc/resolv.conf]";

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(value_name = "BOOL", value_parser = parse_bool)]
        legacy_ports: bool = "false", "Also listen on etcd's legacy ports: 4001 for clients, 7001 for peers";

        #[arg(value_name = "URLS", value_delimiter = ',', conflicts_with = "initial_cluster")]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        join: Vec<String>,
            "Join the cluster at these client URLs, as --username or as USER:PASSWORD@ in a URL. Waits until the \
             cluster is reachable. Ignored if the node has data";

        #[arg(num_args = 0, default_missing_value = "true")]
        read_replica: bool = "false", "With --join: replicate and serve clients, but never vote";

        #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
        dashboard: bool = "true", "Serve the dashboard at /ui/ on the client URLs";

        #[arg(value_name = "ADDRESSES", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        dashboard_proxies: Vec<String>, "IP addresses of reverse proxies whose X-Forwarded-For the dashboard trusts",
            manual: "See [the guide](guides/dashboard-proxy.md)";

        #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
        force_new_cluster: bool = "false",
            "Disaster recovery: start a single-node cluster from this node's data. Use only if a majority of \
             members is permanently lost", etcd: Switch,
            manual: "See [members](members.md)";

        #[arg(value_name = "BYTES")]
        history_bytes: u64 = "268435456", "Memory limit of the watch history; the oldest events are dropped";

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(value_name = "BOOL", value_parser = parse_bool)]
        journal: bool = "true", "Keep past changes on disk, for the timeline, key history and old watches",
            manual: "See [the journal](timeline.md#the-journal)";

        #[arg(value_name = "BYTES")]
        journal_bytes: u64 = "1073741824", "Disk limit of the journal; the oldest changes are dropped",
            manual: "At least 16 MiB";

        #[arg(value_name = "DURATION")]
        journal_age: String = "90d", "Age at which the journal drops changes";

        #[arg(value_name = "PREFIXES", value_delimiter = ',')]
        #[serde(default, deserialize_with = "deserialize_string_list")]
        journal_omit_values: Vec<String>, "Key prefixes whose values the journal does not record";

        #[arg(value_name = "N")]
        max_connections: u64 = "20000", "Maximum number of client connections; further clients get status 503";

        #[arg(value_name = "N")]
        max_concurrent_streams: u64 = "16384", "Maximum number of v3 calls on one connection", etcd: Number,
            manual: "0 and higher values count as 16,384";

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(value_name = "BOOL", value_parser = parse_bool)]
        enable_v2: bool = "true", "Serve the v2 API to clients", etcd: Switch,
            manual: "See [switching it off](etcd-v3.md#switching-off-the-v2-api)";

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(value_name = "BOOL", value_parser = parse_bool)]
        enable_grpc_gateway: bool = "true", "Serve the v3 API as JSON below /v3/", etcd: Switch;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(value_name = "BOOL", value_parser = parse_bool)]
        anonymous_status: bool = "true",
            "With only v3 auth enabled, let anonymous v3 clients list members and alarms and read the status",
            manual: "`/v2/members` is not affected";

        #[arg(value_name = "N")]
        max_watchers: u64 = "100000", "Maximum number of concurrent watches; further ones are rejected";

        #[arg(value_name = "BYTES")]
        quota_backend_bytes: u64 = "0",
            "Size of v3 keys and history at which the NOSPACE alarm stops writes; 0 means 2 GiB", etcd: Number;

        #[arg(value_name = "BYTES")]
        max_request_bytes: u64 = "1572864", "Maximum size of a v3 write, at most 10 MiB", etcd: Number;

        #[arg(value_name = "N")]
        max_txn_ops: u64 = "128", "Maximum number of operations in a v3 transaction", etcd: Number;

        #[arg(value_name = "DURATION")]
        watch_progress_interval: MillisDuration = "10m",
            "Time between progress notifications to a quiet v3 watch that asks for them",
            manual: "From 100 ms to 24 h";

        #[arg(value_name = "MODE")]
        auto_compaction_mode: String = "periodic",
            "Unit of --auto-compaction-retention: \"periodic\" (time) or \"revision\"", etcd: Choice(&["periodic", "revision"]);

        #[arg(value_name = "AMOUNT")]
        auto_compaction_retention: RawCompactionRetention = "0",
            "v3 history to keep: hours, a duration such as 30m, or revisions; 0 compacts only by size", etcd: Text;

        #[arg(value_name = "BYTES")]
        v3_history_bytes: u64 = "134217728", "Memory limit of the v3 history; it overrides the retention",
            manual: "At least 1 MiB";

        #[arg(value_name = "VERSION")]
        etcd_version: String = "3.5.30", "etcd release to report to clients, such as 3.4.23";

        #[arg(value_name = "KIND")]
        auth_token: String = "simple",
            "Tokens of v3 logins: simple, or jwt,sign-method=RS256,priv-key=FILE[,pub-key=FILE][,ttl=5m]", etcd: Text,
            manual: "See [tokens](details/security.md#tokens)";

        #[arg(value_name = "SECONDS")]
        auth_token_ttl: u64 = "300", "Time after which an unused simple token expires", etcd: Number;

        #[arg(value_name = "FILE")]
        secret_key_file: PathBuf, "Key for secrets in a cluster without the built-in CA; the same on all members",
            manual: "[At least 32 random bytes](secrets.md#the-key)";

        #[arg(num_args = 0, default_missing_value = "true")]
        insecure: bool = "false",
            "Use plain HTTP for addresses without a scheme (ETCD_ADDR), even if certificates are configured";
    }

    keys_without_flags {
        addr: String, "etcd 0.4: advertised client address, as host:port", etcd: Text;
        bind_addr: String, "etcd 0.4: address to listen on for clients; all if unset", etcd: Text;
        peer_addr: String, "etcd 0.4: advertised peer address, as host:port", etcd: Text;
        peer_bind_addr: String, "etcd 0.4: address to listen on for other members; all if unset", etcd: Text;
        audit: AuditScope = "changes", "Requests to write to the [audit log](security.md#audit-log): `changes`, `all` or `off`";
        tls: ListenerTlsFragment, "TLS for clients";
        peer_tls: ListenerTlsFragment, "TLS between members";
        authority: AuthorityFragment, "Files of the cluster's CA";
    }

    tls_flags {
        #[arg(value_name = "FILE")]
        cert_file => tls.cert_file: PathBuf, "Server certificate for https client URLs (PEM)", etcd: Text;

        #[arg(value_name = "FILE")]
        key_file => tls.key_file: PathBuf, "Private key of --cert-file (PEM)", etcd: Text;

        #[arg(value_name = "FILE")]
        trusted_ca_file => tls.trusted_ca_file: PathBuf,
            "CA for verifying client certificates (PEM); if set, clients must present one", etcd: Text;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "MODE")]
        client_cert_auth => tls.client_cert_auth: ClientCertAuth,
            "Require a client certificate and use its common name as the user: true, false or optional", etcd: Switch;

        #[arg(value_name = "FILE")]
        client_crl_file => tls.crl_file: PathBuf, "Revocation list for client certificates (PEM or DER)", etcd: Text;

        #[arg(value_name = "NAME")]
        client_cert_allowed_hostname => tls.allowed_hostname: String,
            "Host names, one of which client certificates must match", etcd: Text;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(value_name = "BOOL", value_parser = parse_bool)]
        auto_tls => tls.auto_tls: bool, "Use a generated self-signed certificate for client connections", etcd: Switch;

        #[arg(value_name = "FILE")]
        peer_cert_file => peer_tls.cert_file: PathBuf,
            "Certificate for https peer URLs and for connections to other members (PEM)", etcd: Text;

        #[arg(value_name = "FILE")]
        peer_key_file => peer_tls.key_file: PathBuf, "Private key of --peer-cert-file (PEM)", etcd: Text;

        #[arg(value_name = "FILE")]
        peer_client_cert_file => peer_tls.client_cert_file: PathBuf,
            "Certificate for connections to other members (PEM) [default: --peer-cert-file]", etcd: Text;

        #[arg(value_name = "FILE")]
        peer_client_key_file => peer_tls.client_key_file: PathBuf,
            "Private key of --peer-client-cert-file (PEM)", etcd: Text;

        #[arg(value_name = "FILE")]
        peer_trusted_ca_file => peer_tls.trusted_ca_file: PathBuf,
            "CA for verifying peer certificates (PEM)", etcd: Text;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        peer_client_cert_auth => peer_tls.client_cert_auth: ClientCertAuth,
            "Require a certificate from other members", etcd: Switch;

        #[arg(value_name = "FILE")]
        peer_crl_file => peer_tls.crl_file: PathBuf, "Revocation list for peer certificates (PEM or DER)", etcd: Text;

        #[arg(value_name = "NAME")]
        peer_cert_allowed_cn => peer_tls.allowed_cn: String,
            "Common names, one of which peer certificates must have", etcd: Text;

        #[arg(value_name = "NAME")]
        peer_cert_allowed_hostname => peer_tls.allowed_hostname: String,
            "Host names, one of which peer certificates must match", etcd: Text;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(value_name = "BOOL", value_parser = parse_bool)]
        peer_auto_tls => peer_tls.auto_tls: bool,
            "Use generated self-signed certificates for peer connections; peers are not authenticated", etcd: Switch;

        #[arg(value_name = "YEARS")]
        self_signed_cert_validity => tls.self_signed_cert_validity, peer_tls.self_signed_cert_validity: u32 = "1",
            "Validity of self-signed certificates, in years", etcd: Number;

        #[arg(value_name = "NAMES", value_delimiter = ',')]
        cipher_suites => tls.cipher_suites, peer_tls.cipher_suites: Vec<String>,
            "TLS 1.2 and 1.3 cipher suites, by IANA name [default: all secure suites]", etcd: Text;

        #[arg(value_name = "VERSION")]
        tls_min_version => tls.min_version, peer_tls.min_version: String = "TLS1.2",
            "Minimum TLS version: TLS1.2 or TLS1.3", etcd: Text;

        #[arg(value_name = "VERSION")]
        tls_max_version => tls.max_version, peer_tls.max_version: String,
            "Maximum TLS version: TLS1.2 or TLS1.3 [default: the newest]", etcd: Text;
    }
}

/// Returns the declared default of the setting `name`.
pub(super) fn setting_default<T: FromStr>(name: &str) -> T {
    let declaration = STORE_SETTINGS.iter().find(|setting| setting.name == name);
    declaration
        .and_then(|setting| setting.default.parse().ok())
        .expect("the setting declares a valid default")
}

impl ConfigSection for StoreFragment {
    const NAME: &'static str = "store";
    const ALIASES: &'static [(&'static str, &'static str)] =
        &[("ETCD_CA_FILE", "tls.trusted_ca_file"), ("ETCD_PEER_CA_FILE", "peer_tls.trusted_ca_file")];
    const NESTED_TABLES: &'static [&'static str] = &["authority", "peer_tls", "tls"];

    fn computed_aliases() -> impl Iterator<Item = (String, &'static str)> {
        let etcd_settings = STORE_SETTINGS.iter().filter(|setting| setting.etcd_syntax.is_some());
        etcd_settings.flat_map(|setting| {
            setting.keys.iter().map(|key| (format!("ETCD_{}", setting.name.to_uppercase()), *key))
        })
    }
}
