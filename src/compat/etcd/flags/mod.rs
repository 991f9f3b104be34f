//! All flags of etcd 0.4, 2.3 and 3.4 to 3.6, and how Muster handles each (etcd `etcdmain/config.go`, `embed/config.go`).

mod features;

use std::sync::LazyLock;

use muster_config::{EtcdFlagValueKind, STORE_SETTINGS, SettingDeclaration};

use EtcdFlagType::{Choice, Number, Switch, Text, Urls};
use FlagHandling::{Ignored, Logging, PrintsText, ReadsFile, Restricted, Sets};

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
    /// Flag with a fixed set of values. The fields are the allowed values and the default.
    Choice(&'static [&'static str], &'static str),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum FlagHandling {
    /// The flag's value is assigned to these settings of the `[store]` configuration section.
    Sets(&'static [&'static str]),
    /// The flag is accepted but has no effect. The string is the reason, which is logged as a warning.
    Ignored(&'static str),
    /// The flag accepts only the listed values or an empty value. The string is the error message for any other value.
    Restricted(&'static [&'static str], &'static str),
    Logging,
    /// The flag names a file that replaces all other flags and variables.
    ReadsFile,
    /// The flag prints information instead of starting the store, as `--version` does.
    PrintsText,
}

impl EtcdFlag {
    /// Returns whether the flag is boolean and needs no value.
    pub(crate) fn is_boolean_flag(&self) -> bool {
        matches!(self.kind, Switch(_))
    }
}

pub(super) fn find_etcd_flag(name: &str) -> Option<&'static EtcdFlag> {
    flags_by_heading().flat_map(|(_, flags)| flags).find(|flag| flag.name == name)
}

const fn flag(
    name: &'static str,
    kind: EtcdFlagType,
    handling: FlagHandling,
    help: &'static str,
) -> EtcdFlag {
    EtcdFlag { name, kind, handling, help }
}

const HTTP2_NOT_TUNABLE_MESSAGE: &str = "the pings of HTTP/2 connections are fixed";
const NO_BBOLT_DATABASE_MESSAGE: &str = "the store keeps its keys in memory, not in a bbolt database";
const NO_PROXY_MODE_MESSAGE: &str =
    "there is no proxy mode; use a read replica instead (see `muster store --join`)";
const PEER_TIMEOUTS_MESSAGE: &str = "timeouts between members follow their round-trip time";
const NO_GATEWAY_CONNECTION_MESSAGE: &str =
    "the JSON gateway opens no connection, so it needs no client certificate";
const REMOVED_IN_ETCD_2_MESSAGE: &str = "etcd removed it in 2.0";
const NO_RETENTION_SETTINGS_MESSAGE: &str =
    "the store keeps one log and one snapshot, and removes old data automatically";

/// Returns all flags, grouped under the headings of the help.
pub(super) fn flags_by_heading() -> impl Iterator<Item = (&'static str, &'static [EtcdFlag])> {
    static STORE_SETTING_FLAGS: LazyLock<Vec<EtcdFlag>> =
        LazyLock::new(|| STORE_SETTINGS.iter().filter_map(flag_for_setting).collect());
    static EXPERIMENTAL_NAMES: LazyLock<Vec<EtcdFlag>> = LazyLock::new(|| {
        let rename =
            |flag: &EtcdFlag| EtcdFlag { name: format!("experimental-{}", flag.name).leak(), ..*flag };
        features::GRADUATED_FLAGS.iter().map(rename).collect()
    });
    [("Store settings", STORE_SETTING_FLAGS.as_slice())]
        .into_iter()
        .chain(FLAG_GROUPS.iter().copied())
        .chain([("Their names before etcd 3.6", EXPERIMENTAL_NAMES.as_slice())])
}

/// Derives the definition of an etcd flag from a store setting. Returns `None` if etcd has no flag for the setting, or
/// if [`FLAG_GROUPS`] defines the flag explicitly.
fn flag_for_setting(setting: &SettingDeclaration) -> Option<EtcdFlag> {
    let kind = match setting.etcd_syntax? {
        EtcdFlagValueKind::Switch if setting.default.is_empty() => Switch("false"),
        EtcdFlagValueKind::Switch => Switch(setting.default),
        EtcdFlagValueKind::Text => Text(setting.default),
        EtcdFlagValueKind::Number => Number(setting.default),
        EtcdFlagValueKind::Urls => Urls(setting.default),
        EtcdFlagValueKind::Choice(values) => Choice(values, setting.default),
    };
    let name = setting.name.replace('_', "-");
    let is_defined = FLAG_GROUPS.iter().flat_map(|(_, flags)| *flags).any(|flag| flag.name == name);
    (!is_defined).then(|| flag(name.leak(), kind, Sets(setting.keys), setting.help))
}

/// etcd flags that `muster store` lacks or defines differently, grouped under the headings of `etcd --help`.
const FLAG_GROUPS: &[(&str, &[EtcdFlag])] = &[
    ("Member", MEMBER_FLAGS),
    ("Clustering", CLUSTERING_FLAGS),
    ("Security", SECURITY_FLAGS),
    ("Auth", AUTH_FLAGS),
    ("Profiling and monitoring", MONITORING_FLAGS),
    ("Logging", LOGGING_FLAGS),
    ("Proxy", PROXY_FLAGS),
    ("Discovery over the v3 API", features::V3_DISCOVERY_FLAGS),
    ("Features", features::FEATURE_FLAGS),
    ("Stable since etcd 3.6", features::GRADUATED_FLAGS),
    ("Unsafe", UNSAFE_FLAGS),
    ("etcd 0.4 and earlier", ETCD_0_4_FLAGS),
];

const MEMBER_FLAGS: &[EtcdFlag] = &[
    flag(
        "config-file",
        Text(""),
        ReadsFile,
        "YAML file to use instead of all other flags and ETCD_* variables",
    ),
    flag(
        "quota-backend-bytes",
        Text("0"),
        Sets(&["quota_backend_bytes"]),
        "Size of v3 data at which writes stop; 0 means 2 GiB, and a negative size no limit",
    ),
    flag("raft-read-timeout", Text("5s"), Ignored(PEER_TIMEOUTS_MESSAGE), "Read timeout for peers"),
    flag("raft-write-timeout", Text("5s"), Ignored(PEER_TIMEOUTS_MESSAGE), "Write timeout for peers"),
    flag("data-dir", Text("${name}.etcd"), Sets(&["data_dir"]), "Data directory"),
    flag("wal-dir", Text(""), Ignored("the log is always stored in the data directory"), "Log directory"),
    flag(
        "initial-election-tick-advance",
        Switch("true"),
        Ignored("a starting node waits at most one election timeout"),
        "Whether a starting node calls an election sooner",
    ),
    flag("max-snapshots", Number("5"), Ignored(NO_RETENTION_SETTINGS_MESSAGE), "Snapshots to keep"),
    flag("max-wals", Number("5"), Ignored(NO_RETENTION_SETTINGS_MESSAGE), "Log files to keep"),
    flag(
        "backend-batch-interval",
        Text(""),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Time between commits of the v3 database",
    ),
    flag(
        "backend-batch-limit",
        Number("0"),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Operations between commits of the v3 database",
    ),
    flag(
        "backend-bbolt-freelist-type",
        Text(""),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Kind of free list in the v3 database",
    ),
    flag(
        "grpc-keepalive-min-time",
        Text("5s"),
        Ignored(HTTP2_NOT_TUNABLE_MESSAGE),
        "Shortest time between v3 pings",
    ),
    flag("grpc-keepalive-interval", Text("2h"), Ignored(HTTP2_NOT_TUNABLE_MESSAGE), "Time between v3 pings"),
    flag("grpc-keepalive-timeout", Text("20s"), Ignored(HTTP2_NOT_TUNABLE_MESSAGE), "Timeout of v3 pings"),
    flag(
        "socket-reuse-port",
        Switch("false"),
        Ignored("listeners cannot share a port"),
        "Set SO_REUSEPORT on listeners",
    ),
    flag(
        "socket-reuse-address",
        Switch("false"),
        Ignored("address reuse is always enabled"),
        "Set SO_REUSEADDR on listeners",
    ),
];

const CLUSTERING_FLAGS: &[EtcdFlag] = &[
    flag(
        "v2-deprecation",
        Choice(
            &["", "not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"],
            "not-yet",
        ),
        Sets(&["enable_v2"]),
        "Any stage after 'not-yet' means --enable-v2=false; no data is dropped",
    ),
    flag(
        "strict-reconfig-check",
        Switch("true"),
        Ignored("membership changes that would lose quorum are always rejected unless forced"),
        "Reject membership changes that would lose quorum",
    ),
    flag(
        "pre-vote",
        Switch("false"),
        Ignored("pre-vote is always enabled"),
        "Run Raft's pre-vote phase before an election",
    ),
];

const SECURITY_FLAGS: &[EtcdFlag] = &[
    // etcd has this one only in its configuration file.
    flag("client-cert-allowed-cn", Text(""), Sets(&["tls.allowed_cn"]), "Common names allowed for clients"),
    flag("client-cert-file", Text(""), Ignored(NO_GATEWAY_CONNECTION_MESSAGE), "Certificate of the gateway"),
    flag("client-key-file", Text(""), Ignored(NO_GATEWAY_CONNECTION_MESSAGE), "Private key of the gateway"),
    flag("ca-file", Text(""), Sets(&["tls.trusted_ca_file"]), "CA for verifying client certificates"),
    flag("peer-ca-file", Text(""), Sets(&["peer_tls.trusted_ca_file"]), "CA for verifying peer certificates"),
    flag(
        "cors",
        Text("*"),
        Restricted(&["*"], "all origins are always allowed"),
        "Origins allowed to make cross-origin requests (cors)",
    ),
    flag(
        "host-whitelist",
        Text("*"),
        Restricted(&["*"], "all Host headers are always accepted"),
        "Accepted Host headers",
    ),
];

const AUTH_FLAGS: &[EtcdFlag] = &[flag(
    "bcrypt-cost",
    Number("10"),
    Ignored("passwords are hashed with cost 10"),
    "Cost of hashing passwords",
)];

const MONITORING_FLAGS: &[EtcdFlag] = &[
    flag("enable-pprof", Switch("false"), Ignored("pprof is specific to Go"), "Serve profiles"),
    flag("metrics", Text("basic"), Ignored("all metrics are always exported"), "Level of detail of metrics"),
];

const LOGGING_FLAGS: &[EtcdFlag] = &[
    flag("log-format", Text("json"), Ignored("there is only one log format"), "Log encoding"),
    flag("enable-log-rotation", Switch("false"), Ignored("no log file is written"), "Rotate the log file"),
    flag("log-rotation-config-json", Text(""), Ignored("no log file is written"), "Settings of log rotation"),
    flag("logger", Text("capnslog"), Ignored("there is only one log format"), "Log format"),
    flag(
        "log-outputs",
        Text("default"),
        Logging,
        "'stderr' or 'stdout' to log there instead of to the journal",
    ),
    flag("log-output", Text("default"), Logging, "Same as --log-outputs"),
    flag("log-level", Text("info"), Logging, "debug, info, warn, error, panic or fatal"),
    flag(
        "log-package-levels",
        Text(""),
        Ignored("use MUSTER_LOG to set per-module levels"),
        "Per-package log levels",
    ),
    flag("debug", Switch("false"), Logging, "Log at level debug"),
];

const PROXY_FLAGS: &[EtcdFlag] = &[
    flag(
        "proxy",
        Choice(&["off", "readonly", "on"], "off"),
        Restricted(&["off"], NO_PROXY_MODE_MESSAGE),
        "Proxy mode",
    ),
    flag(
        "proxy-failure-wait",
        Number("5000"),
        Ignored("there is no proxy mode"),
        "Delay before retrying a failed endpoint",
    ),
    flag(
        "proxy-refresh-interval",
        Number("30000"),
        Ignored("there is no proxy mode"),
        "Interval between endpoint refreshes",
    ),
    flag("proxy-dial-timeout", Number("1000"), Ignored("there is no proxy mode"), "Connect timeout"),
    flag("proxy-write-timeout", Number("5000"), Ignored("there is no proxy mode"), "Write timeout"),
    flag("proxy-read-timeout", Number("0"), Ignored("there is no proxy mode"), "Read timeout"),
];

const UNSAFE_FLAGS: &[EtcdFlag] = &[
    flag(
        "unsafe-no-fsync",
        Switch("false"),
        Ignored("writes are always synced to disk before they are acknowledged"),
        "Disable fsync",
    ),
    flag("version", Switch("false"), PrintsText, "Print the version"),
];

const ETCD_0_4_FLAGS: &[EtcdFlag] = &[
    flag(
        "peers",
        Text(""),
        Restricted(&[], "run `muster store --join` with a member's client URL instead"),
        "Members to join",
    ),
    flag(
        "peers-file",
        Text(""),
        Restricted(&[], "run `muster store --join` with a member's client URL instead"),
        "File that lists the members to join",
    ),
    flag(
        "config",
        Text(""),
        Restricted(&[], "Muster does not read etcd 0.4's configuration file; use flags or ETCD_* variables"),
        "Configuration file",
    ),
    flag("cluster-active-size", Number("9"), Ignored(REMOVED_IN_ETCD_2_MESSAGE), "Number of voting members"),
    flag(
        "cluster-remove-delay",
        Text("1800"),
        Ignored(REMOVED_IN_ETCD_2_MESSAGE),
        "Delay before removing an unreachable member",
    ),
    flag(
        "cluster-sync-interval",
        Text("5"),
        Ignored(REMOVED_IN_ETCD_2_MESSAGE),
        "Interval between membership syncs",
    ),
    flag("cpuprofile", Text(""), Ignored("profiles are not written"), "Output file for a CPU profile"),
    flag("f", Switch("false"), Ignored("data is never removed by a flag"), "Discard existing data"),
    flag("force", Switch("false"), Ignored("data is never removed by a flag"), "Discard existing data"),
    flag("graphite-host", Text(""), Ignored("see /metrics"), "Graphite host to send metrics to"),
    flag("http-read-timeout", Text("10"), Ignored(REMOVED_IN_ETCD_2_MESSAGE), "HTTP read timeout"),
    flag("http-write-timeout", Text("10"), Ignored(REMOVED_IN_ETCD_2_MESSAGE), "HTTP write timeout"),
    flag("max-result-buffer", Number("1024"), Ignored(REMOVED_IN_ETCD_2_MESSAGE), "Results to keep"),
    flag(
        "max-retry-attempts",
        Number("3"),
        Ignored("joining is retried until it succeeds"),
        "Maximum number of join attempts",
    ),
    flag(
        "peer-election-timeout",
        Number("200"),
        Ignored("use --election-timeout"),
        "Election timeout in milliseconds",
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
        Ignored("joining is retried until it succeeds"),
        "Interval between join attempts",
    ),
    flag("snapshot", Switch("true"), Ignored("snapshots are always enabled"), "Enable snapshots"),
    flag("v", Switch("false"), Ignored("use --log-level"), "Verbose logging"),
    flag("vv", Switch("false"), Ignored("use --log-level"), "More verbose logging"),
    flag("vvv", Switch("false"), Ignored("use --log-level"), "Most verbose logging"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_names_are_unique() {
        let mut names: Vec<&str> = flags_by_heading().flat_map(|(_, flags)| flags).map(|f| f.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn restricted_switches_allow_exactly_one_value() {
        for flag in flags_by_heading().flat_map(|(_, flags)| flags).filter(|flag| flag.is_boolean_flag()) {
            if let Restricted(values, _) = flag.handling {
                assert!(values.len() == 1, "{}: {values:?}", flag.name);
            }
        }
    }
}
