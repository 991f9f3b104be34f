//! All flags of etcd 0.4, 2.3 and 3.4, and how Muster handles each (etcd `etcdmain/config.go`, `etcdmain/help.go`).

use std::sync::LazyLock;

use crate::config::{EtcdSyntax, STORE_SETTINGS, SettingDeclaration};
use EtcdFlagType::{Choice, Number, Switch, Text, Urls};
use FlagHandling::{Ignored, Logging, PrintsText, Restricted, Sets};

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
    /// Sets the given keys in `[store]`.
    Sets(&'static [&'static str]),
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
    groups().flat_map(|(_, flags)| flags).find(|flag| flag.name == name)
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

/// Returns all flags, grouped under the headings of the help.
pub(super) fn groups() -> impl Iterator<Item = (&'static str, &'static [EtcdFlag])> {
    static SETTINGS: LazyLock<Vec<EtcdFlag>> =
        LazyLock::new(|| STORE_SETTINGS.iter().filter_map(flag_for_setting).collect());
    [("Store settings", SETTINGS.as_slice())].into_iter().chain(GROUPS.iter().copied())
}

/// Derives etcd's flag from a store setting. Returns `None` if etcd has no such flag, or if [`GROUPS`] defines it.
fn flag_for_setting(setting: &SettingDeclaration) -> Option<EtcdFlag> {
    let kind = match setting.etcd_syntax? {
        EtcdSyntax::Switch => Switch("false"),
        EtcdSyntax::Text => Text(setting.default),
        EtcdSyntax::Number => Number(setting.default),
        EtcdSyntax::Urls => Urls(setting.default),
        EtcdSyntax::Choice(values) => Choice(values, setting.default),
    };
    let name = setting.name.replace('_', "-");
    let is_defined = GROUPS.iter().flat_map(|(_, flags)| *flags).any(|flag| flag.name == name);
    (!is_defined).then(|| flag(name.leak(), kind, Sets(setting.keys), setting.help))
}

/// Flags that `muster store` lacks or defines differently, in the groups of etcd's help.
const GROUPS: &[(&str, &[EtcdFlag])] = &[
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
    flag("data-dir", Text("${name}.etcd"), Sets(&["data_dir"]), "Where everything durable lies"),
    flag("wal-dir", Text(""), Restricted(&[], "the log lies in the data folder"), "Log directory"),
    flag(
        "initial-election-tick-advance",
        Switch("true"),
        Ignored("a node that starts waits for one election timeout at most"),
        "Whether a starting node calls an election sooner",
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
    flag("ca-file", Text(""), Sets(&["tls.trusted_ca_file"]), "Authority of clients' certificates"),
    flag("peer-ca-file", Text(""), Sets(&["peer_tls.trusted_ca_file"]), "Authority of members' certificates"),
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
        Sets(&["peer_tls.skip_client_san_verification"]),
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
        "unsafe-no-fsync",
        Switch("false"),
        Restricted(&["false"], "nothing is acknowledged before it is on disk"),
        "No fsync",
    ),
    flag("version", Switch("false"), PrintsText, "Print the version"),
];

const ETCD_0_4: &[EtcdFlag] = &[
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
        let mut names: Vec<&str> = groups().flat_map(|(_, flags)| flags).map(|f| f.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn switches_that_can_be_had_one_way_only_allow_that_way() {
        for flag in groups().flat_map(|(_, flags)| flags).filter(|flag| flag.is_switch()) {
            if let Restricted(values, _) = flag.handling {
                assert!(values.len() == 1, "{}: {values:?}", flag.name);
            }
        }
    }
}
