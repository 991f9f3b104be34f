//! etcd's flags for optional features, most of which began as experimental ones.

use super::EtcdFlagType::{Number, Switch, Text};
use super::FlagHandling::{Ignored, Restricted, Sets};
use super::{EtcdFlag, NO_BBOLT_DATABASE_MESSAGE, flag};

const CHECKSUMS_MESSAGE: &str = "stored data has checksums, which are always verified";
const LEASE_TTL_MESSAGE: &str = "the remaining TTL of a lease is always replicated";
const NO_TRACING_MESSAGE: &str = "traces are not exported";
const NO_SLOW_LOG_MESSAGE: &str = "durations are in /metrics, not in the log";
const NO_DOWNGRADE_MESSAGE: &str = "etcd's downgrades do not apply; see `muster help install`";
const NO_DISCOVERY_MESSAGE: &str = "there is no v3 discovery";
const DISCOVERY_REFUSAL_MESSAGE: &str =
    "without v3 discovery, each node would start its own cluster; use --discovery or --initial-cluster";

pub(super) const V3_DISCOVERY_FLAGS: &[EtcdFlag] = &[
    flag("discovery-token", Text(""), Restricted(&[], DISCOVERY_REFUSAL_MESSAGE), "Token of the cluster"),
    flag("discovery-endpoints", Text(""), Restricted(&[], DISCOVERY_REFUSAL_MESSAGE), "Discovery servers"),
    flag("discovery-dial-timeout", Text("2s"), Ignored(NO_DISCOVERY_MESSAGE), "Connect timeout"),
    flag("discovery-request-timeout", Text("5s"), Ignored(NO_DISCOVERY_MESSAGE), "Request timeout"),
    flag("discovery-keepalive-time", Text("2s"), Ignored(NO_DISCOVERY_MESSAGE), "Time between pings"),
    flag("discovery-keepalive-timeout", Text("6s"), Ignored(NO_DISCOVERY_MESSAGE), "Timeout of pings"),
    flag("discovery-insecure-transport", Switch("true"), Ignored(NO_DISCOVERY_MESSAGE), "Use no TLS"),
    flag(
        "discovery-insecure-skip-tls-verify",
        Switch("false"),
        Ignored(NO_DISCOVERY_MESSAGE),
        "Trust any server",
    ),
    flag("discovery-cert", Text(""), Ignored(NO_DISCOVERY_MESSAGE), "Client certificate"),
    flag("discovery-key", Text(""), Ignored(NO_DISCOVERY_MESSAGE), "Private key"),
    flag("discovery-cacert", Text(""), Ignored(NO_DISCOVERY_MESSAGE), "CA of the servers"),
    flag("discovery-user", Text(""), Ignored(NO_DISCOVERY_MESSAGE), "User name"),
    flag("discovery-password", Text(""), Ignored(NO_DISCOVERY_MESSAGE), "Password"),
];

pub(super) const FEATURE_FLAGS: &[EtcdFlag] = &[
    flag(
        "feature-gates",
        Text(""),
        Ignored("data is always verified, lease TTLs are always replicated, and no other gate applies"),
        "Features as NAME=true or NAME=false",
    ),
    flag(
        "experimental-initial-corrupt-check",
        Switch("false"),
        Ignored(CHECKSUMS_MESSAGE),
        "Check data at startup",
    ),
    flag(
        "experimental-compact-hash-check-enabled",
        Switch("false"),
        Ignored(CHECKSUMS_MESSAGE),
        "Compare hashes after compactions",
    ),
    flag(
        "experimental-enable-v2v3",
        Text(""),
        Restricted(&[], "the v2 API has a keyspace of its own"),
        "Emulate the v2 API on the v3 store",
    ),
    flag(
        "experimental-enable-lease-checkpoint",
        Switch("false"),
        Ignored(LEASE_TTL_MESSAGE),
        "Replicate lease TTLs",
    ),
    flag(
        "experimental-enable-lease-checkpoint-persist",
        Switch("false"),
        Ignored(LEASE_TTL_MESSAGE),
        "Store lease TTLs",
    ),
    flag(
        "experimental-backend-bbolt-freelist-type",
        Text("array"),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Kind of free list in the v3 database",
    ),
    flag(
        "experimental-txn-mode-write-with-shared-buffer",
        Switch("true"),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Share a buffer between transactions",
    ),
    flag(
        "experimental-stop-grpc-service-on-defrag",
        Switch("false"),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Stop serving during a defragmentation",
    ),
    flag(
        "next-cluster-version-compatible",
        Switch("false"),
        Ignored(NO_DOWNGRADE_MESSAGE),
        "Allow a downgrade from 3.5",
    ),
];

/// Flags that also exist with the prefix `experimental-`.
pub(super) const GRADUATED_FLAGS: &[EtcdFlag] = &[
    flag(
        "peer-skip-client-san-verification",
        Switch("false"),
        Sets(&["peer_tls.skip_client_san_verification"]),
        "Do not verify a peer's address against its certificate",
    ),
    flag(
        "watch-progress-notify-interval",
        Text("10m"),
        Sets(&["watch_progress_interval"]),
        "Time between v3 progress messages",
    ),
    flag("corrupt-check-time", Text("0s"), Ignored(CHECKSUMS_MESSAGE), "Time between corruption checks"),
    flag("compact-hash-check-time", Text("1m"), Ignored(CHECKSUMS_MESSAGE), "Time between hash checks"),
    flag("compaction-batch-limit", Number("1000"), Ignored(NO_BBOLT_DATABASE_MESSAGE), "Revisions per batch"),
    flag(
        "compaction-sleep-interval",
        Text("10ms"),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Delay between batches",
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        Number("0"),
        Ignored(NO_BBOLT_DATABASE_MESSAGE),
        "Free space that causes a defragmentation at startup",
    ),
    flag("memory-mlock", Switch("false"), Ignored("use MemorySwapMax=0 in the unit"), "Keep all data in RAM"),
    flag("warning-apply-duration", Text("100ms"), Ignored(NO_SLOW_LOG_MESSAGE), "Log slower writes"),
    flag("warning-unary-request-duration", Text("300ms"), Ignored(NO_SLOW_LOG_MESSAGE), "Log slower calls"),
    flag("downgrade-check-time", Text("5s"), Ignored(NO_DOWNGRADE_MESSAGE), "Time between downgrade checks"),
    flag("max-learners", Number("1"), Ignored("learners have no limit of their own"), "Maximum learners"),
    flag(
        "snapshot-catchup-entries",
        Number("5000"),
        Ignored("the store decides how much log to keep"),
        "Log entries to keep after a snapshot",
    ),
    flag("enable-distributed-tracing", Switch("false"), Ignored(NO_TRACING_MESSAGE), "Export traces"),
    flag("distributed-tracing-address", Text("localhost:4317"), Ignored(NO_TRACING_MESSAGE), "Collector"),
    flag("distributed-tracing-service-name", Text("etcd"), Ignored(NO_TRACING_MESSAGE), "Service name"),
    flag("distributed-tracing-instance-id", Text(""), Ignored(NO_TRACING_MESSAGE), "Instance name"),
    flag(
        "distributed-tracing-sampling-rate",
        Number("0"),
        Ignored(NO_TRACING_MESSAGE),
        "Samples per million",
    ),
];
