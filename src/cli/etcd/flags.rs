//! All flags of etcd 0.4, 2.3 and 3.4, and how Muster handles each (etcd `etcdmain/config.go`, `etcdmain/help.go`).

use EtcdFlagType::{Choice, Number, Switch, Text, Urls};
use FlagHandling::{Ignored, Logging, PrintsText, Restricted, Sets, SetsBoth};

#[derive(Debug)]
pub(super) struct EtcdFlag {
    /// Name without the leading dashes.
    pub name: &'static str,
    pub kind: EtcdFlagType,
    pub handling: FlagHandling,
    /// One-line help text.
    pub help: &'static str,
}

/// Type of a flag's value. The string in each variant is the default shown in the help.
#[derive(Clone, Copy, Debug)]
pub(super) enum EtcdFlagType {
    /// Boolean flag that does not consume the next argument.
    Switch(&'static str),
    Text(&'static str),
    /// Unsigned integer.
    Number(&'static str),
    /// Comma-separated URLs.
    Urls(&'static str),
    /// One of the listed values.
    Choice(&'static [&'static str], &'static str),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum FlagHandling {
    /// Sets the given key in `[store]`.
    Sets(&'static str),
    /// Sets the given key in both `[store.tls]` and `[store.peer_tls]`.
    SetsBoth(&'static str),
    /// The flag is ignored because it makes no difference to a v2 client. The string is the explanation that is logged.
    Ignored(&'static str),
    /// Accepts only the listed values or an empty one. Any other value fails with the given reason.
    Restricted(&'static [&'static str], &'static str),
    /// Configures logging.
    Logging,
    /// Prints a text instead of starting the store.
    PrintsText,
}

impl EtcdFlag {
    /// Returns whether the flag is boolean and needs no value.
    pub fn is_switch(&self) -> bool {
        matches!(self.kind, Switch(_))
    }
}

pub(super) fn find(name: &str) -> Option<&'static EtcdFlag> {
    GROUPS.iter().flat_map(|(_, flags)| *flags).find(|flag| flag.name == name)
}

const fn flag(
    name: &'static str,
    kind: EtcdFlagType,
    handling: FlagHandling,
    help: &'static str,
) -> EtcdFlag {
    EtcdFlag { name, kind, handling, help }
}

const V3_ONLY: &str = "it is about the v3 API, and only v2 is served";
const NO_PROXY_MODE: &str = "there is no proxy mode: a read replica does its work, see muster store --join";
const REMOVED_IN_2_0: &str = "etcd itself has not known it since 2.0";
const AUTOMATIC_RETENTION: &str =
    "the store keeps one log and one snapshot, and removes what is old by itself";

/// All flags, in the groups and the order of etcd's help.
pub(super) const GROUPS: &[(&str, &[EtcdFlag])] = &[
    ("Member", MEMBER),
    ("Clustering", CLUSTERING),
    ("Security", SECURITY),
    ("Auth", AUTH),
    ("Profiling and monitoring", MONITORING),
    ("Logging", LOGGING),
    ("Proxy", PROXIES),
    ("Experimental", EXPERIMENTAL),
    ("Unsafe", UNSAFE),
    ("Of etcd 0.4 and before", ETCD_0_4),
];

const MEMBER: &[EtcdFlag] = &[
    flag("name", Text("default"), Sets("name"), "This member's name"),
    flag("data-dir", Text("${name}.etcd"), Sets("data_dir"), "Where everything durable lies"),
    flag("wal-dir", Text(""), Restricted(&[], "the log lies in the data folder"), "Log directory"),
    flag("snapshot-count", Number("10000"), Sets("snapshot_count"), "Log entries between snapshots"),
    flag("heartbeat-interval", Number("100"), Sets("heartbeat_interval"), "Milliseconds between heartbeats"),
    flag("election-timeout", Number("1000"), Sets("election_timeout"), "Milliseconds until an election"),
    flag(
        "initial-election-tick-advance",
        Switch("true"),
        Ignored("a node that starts waits for one election timeout at most"),
        "Whether a starting node calls an election sooner",
    ),
    flag("listen-peer-urls", Urls("http://localhost:2380"), Sets("listen_peer_urls"), "Peer listen URLs"),
    flag(
        "listen-client-urls",
        Urls("http://localhost:2379"),
        Sets("listen_client_urls"),
        "Where to listen for clients",
    ),
    flag("max-snapshots", Number("5"), Ignored(AUTOMATIC_RETENTION), "Snapshots to keep"),
    flag("max-wals", Number("5"), Ignored(AUTOMATIC_RETENTION), "Log files to keep"),
    flag("quota-backend-bytes", Number("0"), Ignored(V3_ONLY), "Size of the v3 database"),
    flag("backend-batch-interval", Text(""), Ignored(V3_ONLY), "Time between commits of the v3 database"),
    flag(
        "backend-batch-limit",
        Number("0"),
        Ignored(V3_ONLY),
        "Operations between commits of the v3 database",
    ),
    flag("backend-bbolt-freelist-type", Text(""), Ignored(V3_ONLY), "Kind of free list in the v3 database"),
    flag("max-txn-ops", Number("128"), Ignored(V3_ONLY), "Operations in one v3 transaction"),
    flag("max-request-bytes", Number("1572864"), Ignored(V3_ONLY), "Largest v3 request"),
    flag("max-concurrent-streams", Number("4294967295"), Ignored(V3_ONLY), "v3 streams of one client"),
    flag("grpc-keepalive-min-time", Text("5s"), Ignored(V3_ONLY), "Shortest time between v3 pings"),
    flag("grpc-keepalive-interval", Text("2h"), Ignored(V3_ONLY), "Time between v3 pings"),
    flag("grpc-keepalive-timeout", Text("20s"), Ignored(V3_ONLY), "Patience with v3 pings"),
    flag(
        "socket-reuse-port",
        Switch("false"),
        Restricted(&["false"], "a port is listened on once"),
        "Share ports",
    ),
    flag(
        "socket-reuse-address",
        Switch("false"),
        Ignored("it is always so"),
        "Listen again right after an end",
    ),
    flag(
        "config-file",
        Text(""),
        Restricted(
            &[],
            "etcd's YAML is not read: give flags or ETCD_ variables, or muster store with a TOML --config",
        ),
        "A file with settings",
    ),
];

const CLUSTERING: &[EtcdFlag] = &[
    flag(
        "initial-advertise-peer-urls",
        Urls("http://localhost:2380"),
        Sets("initial_advertise_peer_urls"),
        "Where other members reach this one",
    ),
    flag(
        "initial-cluster",
        Text("default=http://localhost:2380"),
        Sets("initial_cluster"),
        "The first members: name=url,name=url",
    ),
    flag(
        "initial-cluster-state",
        Choice(&["new", "existing"], "new"),
        Sets("initial_cluster_state"),
        "'new' to found a cluster, 'existing' for a member that was added to one",
    ),
    flag(
        "initial-cluster-token",
        Text("etcd-cluster"),
        Sets("initial_cluster_token"),
        "Keeps clusters with the same URLs apart",
    ),
    flag(
        "advertise-client-urls",
        Urls("http://localhost:2379"),
        Sets("advertise_client_urls"),
        "Where clients reach this member",
    ),
    flag("discovery", Text(""), Sets("discovery"), "URL by which the first members find each other"),
    flag(
        "discovery-fallback",
        Choice(&["proxy", "exit", "learner"], "proxy"),
        Sets("discovery_fallback"),
        "What to do when the cluster is full: 'exit', or 'proxy', which here means to become a read replica",
    ),
    flag("discovery-proxy", Text(""), Sets("discovery_proxy"), "HTTP proxy on the way to the discovery URL"),
    flag("discovery-srv", Text(""), Sets("discovery_srv"), "Domain whose SRV records name the first members"),
    flag("discovery-srv-name", Text(""), Sets("discovery_srv_name"), "Suffix to the name of the SRV records"),
    flag(
        "strict-reconfig-check",
        Switch("true"),
        Ignored("changes of members that would lose the quorum are refused unless they are forced"),
        "Refuse changes of members that would lose the quorum",
    ),
    flag(
        "pre-vote",
        Switch("false"),
        Ignored("there is always a round of it before an election"),
        "Ask before an election",
    ),
    flag("auto-compaction-retention", Text("0"), Ignored(V3_ONLY), "How much v3 history to keep"),
    flag(
        "auto-compaction-mode",
        Choice(&["periodic", "revision"], "periodic"),
        Ignored(V3_ONLY),
        "How the above is counted",
    ),
    flag(
        "enable-v2",
        Switch("true"),
        Restricted(&["true"], "the v2 API is what is served"),
        "Serve the v2 API",
    ),
    flag(
        "v2-deprecation",
        Text("not-yet"),
        Restricted(&["not-yet"], "the v2 API is what is served"),
        "How far v2 is gone",
    ),
];

const SECURITY: &[EtcdFlag] = &[
    flag("cert-file", Text(""), Sets("tls.cert_file"), "Certificate for clients"),
    flag("key-file", Text(""), Sets("tls.key_file"), "Key of that certificate"),
    flag("ca-file", Text(""), Sets("tls.trusted_ca_file"), "Authority of clients' certificates"),
    flag("client-cert-auth", Switch("false"), Sets("tls.client_cert_auth"), "Demand certificates of clients"),
    flag("client-crl-file", Text(""), Sets("tls.crl_file"), "Revoked certificates of clients"),
    flag(
        "client-cert-allowed-hostname",
        Text(""),
        Sets("tls.allowed_hostname"),
        "Host name in clients' certificates",
    ),
    flag("trusted-ca-file", Text(""), Sets("tls.trusted_ca_file"), "Authority of clients' certificates"),
    flag(
        "auto-tls",
        Switch("false"),
        Sets("tls.auto_tls"),
        "TLS for clients with a certificate of its own making",
    ),
    flag("peer-cert-file", Text(""), Sets("peer_tls.cert_file"), "Certificate for members"),
    flag("peer-key-file", Text(""), Sets("peer_tls.key_file"), "Key of that certificate"),
    flag("peer-ca-file", Text(""), Sets("peer_tls.trusted_ca_file"), "Authority of members' certificates"),
    flag(
        "peer-client-cert-auth",
        Switch("false"),
        Sets("peer_tls.client_cert_auth"),
        "Demand certificates of members",
    ),
    flag(
        "peer-trusted-ca-file",
        Text(""),
        Sets("peer_tls.trusted_ca_file"),
        "Authority of members' certificates",
    ),
    flag(
        "peer-cert-allowed-cn",
        Text(""),
        Sets("peer_tls.allowed_cn"),
        "Common name in members' certificates",
    ),
    flag(
        "peer-cert-allowed-hostname",
        Text(""),
        Sets("peer_tls.allowed_hostname"),
        "Host name in members' certificates",
    ),
    flag(
        "peer-auto-tls",
        Switch("false"),
        Sets("peer_tls.auto_tls"),
        "TLS for members with certificates of their own making",
    ),
    flag("peer-crl-file", Text(""), Sets("peer_tls.crl_file"), "Revoked certificates of members"),
    flag("cipher-suites", Text(""), SetsBoth("cipher_suites"), "Ciphers of TLS"),
    flag("tls-min-version", Text("TLS1.2"), SetsBoth("min_version"), "Lowest version of TLS"),
    flag(
        "self-signed-cert-validity",
        Number("1"),
        SetsBoth("self_signed_cert_validity"),
        "Years for which certificates of its own making are valid",
    ),
    flag(
        "cors",
        Text("*"),
        Restricted(&["*"], "pages of every origin may call"),
        "Origins whose pages may call (cors)",
    ),
    flag(
        "host-whitelist",
        Text("*"),
        Restricted(&["*"], "every Host header is taken"),
        "Host headers that are taken",
    ),
];

const AUTH: &[EtcdFlag] = &[
    flag(
        "auth-token",
        Text("simple"),
        Restricted(&["simple"], "jwt and its options belong to the v3 API"),
        "Kind of v3 token",
    ),
    flag("bcrypt-cost", Number("10"), Ignored(V3_ONLY), "Cost of hashing v3 passwords"),
    flag("auth-token-ttl", Number("300"), Ignored(V3_ONLY), "Seconds that a v3 token is good for"),
];

const MONITORING: &[EtcdFlag] = &[
    flag("enable-pprof", Switch("false"), Restricted(&["false"], "pprof is Go's"), "Serve profiles"),
    flag("metrics", Text("basic"), Ignored("every figure is always there"), "How detailed metrics are"),
    flag(
        "listen-metrics-urls",
        Urls(""),
        Restricted(&[], "/metrics and /health are served where clients are"),
        "Where to listen for metrics alone",
    ),
];

const LOGGING: &[EtcdFlag] = &[
    flag("logger", Text("capnslog"), Ignored("there is one form of log lines"), "Form of log lines"),
    flag("log-outputs", Text("default"), Logging, "'stderr' or 'stdout' keep the log out of the journal"),
    flag("log-output", Text("default"), Logging, "The same"),
    flag("log-level", Text("info"), Logging, "debug, info, warn, error, panic or fatal"),
    flag(
        "log-package-levels",
        Text(""),
        Ignored("MUSTER_LOG sets levels of modules"),
        "Levels of single packages",
    ),
    flag("debug", Switch("false"), Logging, "Log at level debug"),
];

const PROXIES: &[EtcdFlag] = &[
    flag(
        "proxy",
        Choice(&["off", "readonly", "on"], "off"),
        Restricted(&["off"], NO_PROXY_MODE),
        "Proxy mode",
    ),
    flag(
        "proxy-failure-wait",
        Number("5000"),
        Ignored("there is no proxy mode"),
        "Patience with a failed endpoint",
    ),
    flag(
        "proxy-refresh-interval",
        Number("30000"),
        Ignored("there is no proxy mode"),
        "Time between looks at the members",
    ),
    flag(
        "proxy-dial-timeout",
        Number("1000"),
        Ignored("there is no proxy mode"),
        "Patience with connections",
    ),
    flag("proxy-write-timeout", Number("5000"), Ignored("there is no proxy mode"), "Patience with writes"),
    flag("proxy-read-timeout", Number("0"), Ignored("there is no proxy mode"), "Patience with reads"),
];

const EXPERIMENTAL: &[EtcdFlag] = &[
    flag(
        "experimental-initial-corrupt-check",
        Switch("false"),
        Ignored("what is read from disk is always checked"),
        "Check data at the start",
    ),
    flag(
        "experimental-corrupt-check-time",
        Text("0s"),
        Ignored("each part has a checksum"),
        "Time between checks of data",
    ),
    flag(
        "experimental-enable-v2v3",
        Text(""),
        Restricted(&[], "there is no v3 store below the v2 API"),
        "v2 over v3",
    ),
    flag(
        "experimental-backend-bbolt-freelist-type",
        Text("array"),
        Ignored(V3_ONLY),
        "Kind of free list in the v3 database",
    ),
    flag("experimental-enable-lease-checkpoint", Switch("false"), Ignored(V3_ONLY), "Remember v3 leases"),
    flag(
        "experimental-compaction-batch-limit",
        Number("1000"),
        Ignored(V3_ONLY),
        "v3 revisions to remove at once",
    ),
    flag(
        "experimental-peer-skip-client-san-verification",
        Switch("false"),
        Sets("peer_tls.skip_client_san_verification"),
        "Take members' certificates from other addresses than those in them",
    ),
    flag(
        "experimental-watch-progress-notify-interval",
        Text("10m"),
        Ignored(V3_ONLY),
        "Time between v3 progress messages",
    ),
    flag(
        "experimental-warning-apply-duration",
        Text("100ms"),
        Ignored("slow applies are not logged"),
        "What is slow",
    ),
];

const UNSAFE: &[EtcdFlag] = &[
    flag(
        "force-new-cluster",
        Switch("false"),
        Sets("force_new_cluster"),
        "Make a cluster of this member alone out of its data",
    ),
    flag(
        "unsafe-no-fsync",
        Switch("false"),
        Restricted(&["false"], "nothing is acknowledged before it is on disk"),
        "No fsync",
    ),
    flag("version", Switch("false"), PrintsText, "Print the version"),
];

const ETCD_0_4: &[EtcdFlag] = &[
    flag("addr", Text("127.0.0.1:4001"), Sets("addr"), "Where clients reach this member, as host:port"),
    flag("bind-addr", Text(""), Sets("bind_addr"), "Where to listen for clients"),
    flag(
        "peer-addr",
        Text("127.0.0.1:7001"),
        Sets("peer_addr"),
        "Where members reach this one, as host:port",
    ),
    flag("peer-bind-addr", Text(""), Sets("peer_bind_addr"), "Where to listen for members"),
    flag(
        "peers",
        Text(""),
        Restricted(&[], "join by the client URL of a member: muster store --join"),
        "Members to join",
    ),
    flag(
        "peers-file",
        Text(""),
        Restricted(&[], "join by the client URL of a member: muster store --join"),
        "Members to join",
    ),
    flag(
        "config",
        Text(""),
        Restricted(&[], "etcd 0.4's file is not read: give flags or variables"),
        "A file with settings",
    ),
    flag("cluster-active-size", Number("9"), Ignored(REMOVED_IN_2_0), "Members that vote"),
    flag(
        "cluster-remove-delay",
        Text("1800"),
        Ignored(REMOVED_IN_2_0),
        "Patience with members that are gone",
    ),
    flag("cluster-sync-interval", Text("5"), Ignored(REMOVED_IN_2_0), "Time between looks at the cluster"),
    flag("cpuprofile", Text(""), Ignored("profiles are not written"), "A file for a profile"),
    flag("f", Switch("false"), Ignored("data is never removed by a flag"), "Throw away data"),
    flag("force", Switch("false"), Ignored("data is never removed by a flag"), "Throw away data"),
    flag("graphite-host", Text(""), Ignored("see /metrics"), "Where to send figures"),
    flag("http-read-timeout", Text("10"), Ignored(REMOVED_IN_2_0), "Patience with requests"),
    flag("http-write-timeout", Text("10"), Ignored(REMOVED_IN_2_0), "Patience with answers"),
    flag("max-result-buffer", Number("1024"), Ignored(REMOVED_IN_2_0), "Results to keep"),
    flag(
        "max-retry-attempts",
        Number("3"),
        Ignored("joining is tried again until it works"),
        "How often to try to join",
    ),
    flag(
        "peer-election-timeout",
        Number("200"),
        Ignored("use --election-timeout"),
        "Milliseconds until an election",
    ),
    flag(
        "peer-heartbeat-interval",
        Number("50"),
        Ignored("use --heartbeat-interval"),
        "Milliseconds between heartbeats",
    ),
    flag(
        "retry-interval",
        Text("10"),
        Ignored("joining is tried again until it works"),
        "Time between tries to join",
    ),
    flag("snapshot", Switch("true"), Ignored("there are always snapshots"), "Make snapshots"),
    flag("v", Switch("false"), Ignored("use --log-level"), "Log more"),
    flag("vv", Switch("false"), Ignored("use --log-level"), "Log still more"),
    flag("vvv", Switch("false"), Ignored("use --log-level"), "Log everything"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_comes_once() {
        let mut names: Vec<&str> = GROUPS.iter().flat_map(|(_, flags)| *flags).map(|f| f.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn switches_that_can_be_had_one_way_only_allow_that_way() {
        for flag in GROUPS.iter().flat_map(|(_, flags)| *flags).filter(|flag| flag.is_switch()) {
            if let Restricted(values, _) = flag.handling {
                assert!(values.len() == 1, "{}: {values:?}", flag.name);
            }
        }
    }
}
