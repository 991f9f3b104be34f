//! The table of commands and flags, and the help that is built from it.

use clap::{Arg, ArgAction, Command, value_parser};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagType {
    Boolean,
    Integer,
    Duration,
    /// A string flag. Holds the placeholder that the help shows for its value.
    Text(&'static str),
}

#[derive(Debug)]
pub struct Flag {
    pub name: &'static str,
    pub short: Option<char>,
    pub kind: FlagType,
    pub default: &'static str,
    /// Empty for a hidden flag.
    help: &'static str,
}

type StaticStr = &'static str;

const fn bool_flag(name: StaticStr, help: StaticStr) -> Flag {
    Flag { name, short: None, kind: FlagType::Boolean, default: "", help }
}

const fn string_flag(name: StaticStr, value_name: StaticStr, help: StaticStr) -> Flag {
    Flag { kind: FlagType::Text(value_name), ..bool_flag(name, help) }
}

const fn integer_flag(name: StaticStr, help: StaticStr) -> Flag {
    Flag { kind: FlagType::Integer, ..bool_flag(name, help) }
}

const fn duration_flag(name: StaticStr, default: StaticStr, help: StaticStr) -> Flag {
    Flag { kind: FlagType::Duration, default, ..bool_flag(name, help) }
}

impl Flag {
    const fn with_default(self, default: StaticStr) -> Self {
        Self { default, ..self }
    }

    const fn short(self, letter: char) -> Self {
        Self { short: Some(letter), ..self }
    }

    pub fn to_clap(&self) -> Arg {
        let default =
            if self.default.is_empty() { String::new() } else { format!(" [default: {}]", self.default) };
        let arg =
            Arg::new(self.name).long(self.name).short(self.short).help(format!("{}{default}", self.help));
        match self.kind {
            FlagType::Boolean if self.default.is_empty() => arg.num_args(0).default_missing_value("true"),
            FlagType::Boolean => {
                arg.num_args(0..=1).require_equals(true).default_missing_value("true").value_name("BOOL")
            }
            FlagType::Integer => arg.value_name("NUMBER").allow_negative_numbers(true),
            FlagType::Duration => arg.value_name("TIME"),
            FlagType::Text(value_name) => arg.value_name(value_name),
        }
        .hide(self.help.is_empty())
        .action(ArgAction::Set)
    }
}

#[derive(Debug)]
pub struct CommandSpec {
    /// Full name of the command, such as `put` or `lease grant`.
    pub path: StaticStr,
    operands: StaticStr,
    about: StaticStr,
    pub flags: &'static [Flag],
}

const fn command(
    path: StaticStr,
    operands: StaticStr,
    about: StaticStr,
    flags: &'static [Flag],
) -> CommandSpec {
    CommandSpec { path, operands, about, flags }
}

pub const OUTPUT_FLAGS: &[Flag] = &[
    string_flag("write-out", "FORMAT", "Output format: simple, json, fields, table or protobuf")
        .short('w')
        .with_default("simple"),
    bool_flag("hex", "Print keys and values in hexadecimal"),
];

pub const COMPLETION_FLAGS: &[Flag] = &[bool_flag("no-descriptions", "Ignored")];

/// Global flags of the emulated `etcdctl`. `muster kv` does not accept them; it uses Muster's global flags.
pub const CONNECTION_FLAGS: &[Flag] = &[
    string_flag("endpoints", "URLS", "Client URLs of the members").with_default("127.0.0.1:2379"),
    string_flag("cacert", "FILE", "CA certificate for verifying servers"),
    string_flag("cert", "FILE", "Client certificate"),
    string_flag("key", "FILE", "Private key of the client certificate"),
    string_flag("user", "NAME[:PASSWORD]", "User to authenticate as; prompts if there is no password"),
    string_flag("password", "PASSWORD", "Password of --user"),
    string_flag("auth-jwt-token", "TOKEN", "Token to send instead of logging in with --user"),
    integer_flag("max-request-bytes", "Largest request to send [default: the server decides]"),
    integer_flag("max-recv-bytes", "Largest response to accept [default: 2 GiB]"),
    duration_flag("command-timeout", "5s", "Timeout of one request"),
    duration_flag("dial-timeout", "2s", "Timeout for connecting"),
    duration_flag("keepalive-time", "2s", "Interval of pings; at least 10s is used"),
    duration_flag("keepalive-timeout", "6s", "Time to wait for the reply to a ping"),
    string_flag("discovery-srv", "DOMAIN", "Find the endpoints in this domain's SRV records").short('d'),
    string_flag("discovery-srv-name", "NAME", "Suffix of the SRV service name"),
    bool_flag("insecure-discovery", "Accept SRV records of endpoints without TLS").with_default("true"),
    bool_flag("insecure-transport", "Use no TLS unless a certificate or an https URL is given")
        .with_default("true"),
    bool_flag("insecure-skip-tls-verify", "Accept any server certificate"),
    bool_flag("debug", "Print the endpoints in use"),
];

const PREFIX_FLAG: Flag = bool_flag("prefix", "Select all keys that start with the key");
const FROM_KEY_FLAG: Flag = bool_flag("from-key", "Select the key and all keys that sort after it");
const YES_FLAG: Flag =
    bool_flag("yes", "Answer yes to every question; without a terminal, the answer is otherwise no");
const PREV_KV_FLAG: Flag = bool_flag("prev-kv", "Also print the previous keys and values");
const CONSISTENCY_FLAG: Flag =
    string_flag("consistency", "l|s", "Linearizable (l), or from the member's own copy (s)");
const CLUSTER_FLAG: Flag = bool_flag("cluster", "Use the endpoints of all members");
const PEER_URLS_FLAG: Flag = string_flag("peer-urls", "URLS", "Peer URLs of the member");
const PASSWORD_PROMPT_FLAG: Flag =
    bool_flag("interactive", "Prompt twice; false reads one line from standard input").with_default("true");
const WORKLOAD_SIZE_FLAG: Flag =
    string_flag("load", "SIZE", "Size of the load: s, m, l or xl").with_default("s");
const AUTO_COMPACT_FLAG: Flag = bool_flag("auto-compact", "Compact the whole history afterwards");
const AUTO_DEFRAG_FLAG: Flag = bool_flag("auto-defrag", "Defragment the endpoints afterwards");
const BENCHMARK_PREFIX_FLAG: Flag = string_flag("prefix", "PREFIX", "Prefix of the keys to write and delete");

const PUT_FLAGS: &[Flag] = &[
    string_flag("lease", "ID", "Lease to attach the key to, in hexadecimal"),
    PREV_KV_FLAG,
    bool_flag("ignore-value", "Keep the key's value"),
    bool_flag("ignore-lease", "Keep the key's lease"),
];
const GET_FLAGS: &[Flag] = &[
    PREFIX_FLAG,
    FROM_KEY_FLAG,
    integer_flag("rev", "Read the keys as they were at this revision"),
    integer_flag("limit", "Maximum number of keys"),
    string_flag("sort-by", "FIELD", "Sort by CREATE, KEY, MODIFY, VALUE or VERSION"),
    string_flag("order", "ORDER", "ASCEND or DESCEND"),
    CONSISTENCY_FLAG.with_default("l"),
    integer_flag("min-create-rev", "Omit keys created before this revision"),
    integer_flag("max-create-rev", "Omit keys created after this revision"),
    integer_flag("min-mod-rev", "Omit keys last changed before this revision"),
    integer_flag("max-mod-rev", "Omit keys last changed after this revision"),
    bool_flag("keys-only", "Read no values"),
    bool_flag("count-only", "Read only the number of keys"),
    bool_flag("print-value-only", "Print no keys"),
];
const WATCH_FLAGS: &[Flag] = &[
    PREFIX_FLAG,
    PREV_KV_FLAG,
    integer_flag("rev", "Start at this revision"),
    bool_flag("progress-notify", "Print the revision from time to time while nothing changes"),
    bool_flag("interactive", "Read `watch …` and `progress` lines from standard input").short('i'),
];
const RESTORE_FLAGS: &[Flag] = &[
    string_flag("data-dir", "DIR", "Data directory to create [default: NAME.etcd]"),
    string_flag("name", "NAME", "Name of the member").with_default("default"),
    string_flag("initial-cluster", "NAME=URL,...", "Members of the new cluster [default: this member]"),
    string_flag("initial-advertise-peer-urls", "URLS", "Peer URLs of the member")
        .with_default("http://localhost:2380"),
    string_flag("initial-cluster-token", "TOKEN", "Token that distinguishes clusters")
        .with_default("etcd-cluster"),
    bool_flag("skip-hash-check", "Accept a database that was copied from etcd's data directory"),
    integer_flag("bump-revision", "Add this number to the revision; needs --mark-compacted"),
    bool_flag("mark-compacted", "Discard the history before the bumped revision"),
    integer_flag("initial-memory-map-size", "Ignored: Muster maps no database file"),
    WAL_DIR_FLAG,
];
const USER_ADD_FLAGS: &[Flag] = &[
    PASSWORD_PROMPT_FLAG,
    string_flag("new-user-password", "PASSWORD", "Password of the user; visible in the process list"),
    bool_flag("no-password", "Let the user authenticate only with a certificate"),
];
const MIRROR_FLAGS: &[Flag] = &[
    string_flag("prefix", "PREFIX", "Mirror only the keys with this prefix"),
    string_flag("dest-prefix", "PREFIX", "Replace --prefix with this prefix at the destination"),
    bool_flag("no-dest-prefix", "Remove --prefix at the destination"),
    string_flag("dest-cacert", "FILE", "CA certificate for verifying the destination"),
    string_flag("dest-cert", "FILE", "Client certificate for the destination"),
    string_flag("dest-key", "FILE", "Private key of --dest-cert"),
    string_flag("dest-user", "NAME[:PASSWORD]", "User at the destination; prompts if there is no password"),
    string_flag("dest-password", "PASSWORD", "Password of --dest-user"),
    integer_flag("rev", "Skip the initial copy, and mirror the changes from this revision on"),
    integer_flag("max-txn-ops", "Most operations in one transaction at the destination").with_default("128"),
    bool_flag("dest-insecure-transport", "Use no TLS unless a certificate or an https URL is given")
        .with_default("true"),
];
const COPY_FLAGS: &[Flag] = &[
    string_flag("from", "URLS", "Client URLs of the source store"),
    string_flag("from-cacert", "FILE", "CA certificate for verifying the source store"),
    string_flag("from-cert", "FILE", "Client certificate for the source store"),
    string_flag("from-key", "FILE", "Private key of --from-cert"),
    string_flag("from-user", "NAME[:PASSWORD]", "User at the source store; prompts if there is no password"),
    bool_flag("prune", "Remove the keys with PREFIX that the source lacks, except Muster's own records"),
    bool_flag(
        "discard-history",
        "Raise the revision above the source's even if other keys lose their history by that",
    ),
    YES_FLAG,
];
const LOCK_FLAGS: &[Flag] = &[
    integer_flag("ttl", "Seconds after which the lock of a dead client is released").with_default("10"),
    bool_flag(
        "guarded",
        "Fail unless a systemd unit can end COMMAND if this process is killed [default: use one if possible]",
    ),
    bool_flag("unguarded", "Use no systemd unit; if this process is killed, COMMAND outlives the lock"),
    // Set in the unit that guards the command.
    bool_flag("inside", ""),
];
const MIGRATE_FLAGS: &[Flag] = &[
    string_flag("data-dir", "DIR", "Not supported"),
    string_flag("wal-dir", "DIR", "Not supported"),
    string_flag("transformer", "FILE", "Not supported"),
    bool_flag("no-ttl", "Not supported"),
];

const DATA_DIR_FLAG: Flag = string_flag("data-dir", "DIR", "Data directory of a stopped node");
const WAL_DIR_FLAG: Flag = string_flag("wal-dir", "DIR", "Not supported: the log is in the data directory");
const BACKUP_FLAGS: &[Flag] = &[
    DATA_DIR_FLAG,
    string_flag("backup-dir", "DIR", "Destination directory"),
    bool_flag("with-v3", "Ignored: the copy always has the v3 data"),
    WAL_DIR_FLAG,
    Flag { name: "backup-wal-dir", ..WAL_DIR_FLAG },
];

const SNAPSHOT_STATUS: CommandSpec =
    command("snapshot status", "FILE", "Verify a snapshot of Muster or etcd, and print its summary", &[]);
const SNAPSHOT_RESTORE: CommandSpec = command(
    "snapshot restore",
    "FILE",
    "Create a data directory from a snapshot of Muster or etcd",
    RESTORE_FLAGS,
);
const VERSION: CommandSpec = command("version", "", "Print the version of the emulated program", &[]);

#[rustfmt::skip]
pub const ETCDUTL_COMMANDS: &[CommandSpec] = &[
    SNAPSHOT_STATUS,
    SNAPSHOT_RESTORE,
    command("hashkv", "FILE", "Print a hash of a snapshot's keys", &[integer_flag("rev", "Hash up to this revision")]),
    command("defrag", "", "Verify a data directory; it needs no defragmentation", &[DATA_DIR_FLAG]),
    command("backup", "", "Copy a data directory for a new cluster", BACKUP_FLAGS),
    command("check v2store", "", "Fail if a data directory has v2 keys", &[DATA_DIR_FLAG, WAL_DIR_FLAG]),
    command("migrate", "", "Not supported: Muster upgrades its data by itself",
        &[DATA_DIR_FLAG, string_flag("target-version", "VERSION", "Not supported"), bool_flag("force", "Not supported")]),
    VERSION,
];

#[rustfmt::skip]
pub const COMMANDS: &[CommandSpec] = &[
    command("put", "KEY [VALUE]", "Write a key; without VALUE, read the value from standard input", PUT_FLAGS),
    command("get", "KEY [RANGE_END]", "Print a key or a range of keys", GET_FLAGS),
    command("del", "KEY [RANGE_END]", "Delete a key or a range of keys",
        &[PREFIX_FLAG, FROM_KEY_FLAG, PREV_KV_FLAG, bool_flag("range", "Delete all keys from KEY up to RANGE_END; etcdctl does so without this flag")]),
    command("txn", "", "Run a transaction that is read from standard input",
        &[bool_flag("interactive", "Prompt for each part").short('i')]),
    command("watch", "KEY [RANGE_END] [-- COMMAND...]", "Print changes, and run COMMAND for each", WATCH_FLAGS),
    command("compaction", "REVISION", "Discard the history before a revision",
        &[bool_flag("physical", "Wait until the space is free")]),
    command("lease grant", "SECONDS", "Create a lease", &[]),
    command("lease revoke", "ID", "End a lease and delete its keys", &[]),
    command("lease timetolive", "ID", "Print the time that a lease has left", &[bool_flag("keys", "Also print its keys")]),
    command("lease keep-alive", "ID", "Renew a lease until interrupted", &[bool_flag("once", "Renew it once and exit")]),
    command("lease list", "", "List the leases", &[]),
    command("lock", "NAME [COMMAND...]", "Hold a lock while COMMAND runs, or until interrupted",
        LOCK_FLAGS),
    command("elect", "NAME [PROPOSAL]", "Campaign in an election, or observe it",
        &[bool_flag("listen", "Print each leader").short('l')]),
    command("member list", "", "List the members", &[CONSISTENCY_FLAG.with_default("s")]),
    command("member add", "NAME", "Add a member", &[PEER_URLS_FLAG, bool_flag("learner", "Add it without a vote")]),
    command("member update", "ID", "Change a member's peer URLs", &[PEER_URLS_FLAG]),
    command("member promote", "ID", "Make a learner a voter", &[]),
    command("member remove", "ID", "Remove a member", &[]),
    command("endpoint health", "", "Check that each endpoint serves a linearizable read and has no alarm", &[CLUSTER_FLAG]),
    command("endpoint status", "", "Print the version, size and Raft state of each endpoint", &[CLUSTER_FLAG]),
    command("endpoint hashkv", "", "Print a hash of each endpoint's keys",
        &[CLUSTER_FLAG, integer_flag("rev", "Hash up to this revision")]),
    command("alarm list", "", "List the alarms", &[]),
    command("alarm disarm", "", "Clear all alarms", &[]),
    command("defrag", "", "Defragment each endpoint", &[CLUSTER_FLAG, string_flag("data-dir", "DIR", "Not supported")]),
    command("move-leader", "ID", "Transfer leadership to a member", &[]),
    command("downgrade validate", "VERSION", "Check that an etcd cluster can be downgraded", &[]),
    command("downgrade enable", "VERSION", "Start the downgrade of an etcd cluster", &[]),
    command("downgrade cancel", "", "Cancel the downgrade of an etcd cluster", &[]),
    command("snapshot save", "FILE", "Save a snapshot of one endpoint", &[]),
    SNAPSHOT_STATUS,
    SNAPSHOT_RESTORE,
    command("auth enable", "", "Turn authentication on", &[YES_FLAG]),
    command("auth disable", "", "Turn authentication off", &[]),
    command("auth status", "", "Print whether authentication is on", &[]),
    command("user add", "NAME[:PASSWORD]", "Create a user", USER_ADD_FLAGS),
    command("user get", "NAME", "Print a user's roles", &[bool_flag("detail", "Also print their permissions")]),
    command("user list", "", "List the users", &[]),
    command("user passwd", "NAME", "Change a user's password", &[PASSWORD_PROMPT_FLAG]),
    command("user grant-role", "NAME ROLE", "Give a role to a user", &[]),
    command("user revoke-role", "NAME ROLE", "Take a role from a user", &[]),
    command("user delete", "NAME", "Delete a user", &[]),
    command("role add", "NAME", "Create a role", &[]),
    command("role get", "NAME", "Print a role's permissions", &[]),
    command("role list", "", "List the roles", &[]),
    command("role grant-permission", "NAME read|write|readwrite KEY [RANGE_END]", "Give a role access to keys",
        &[PREFIX_FLAG, FROM_KEY_FLAG]),
    command("role revoke-permission", "NAME KEY [RANGE_END]", "Take a permission from a role", &[PREFIX_FLAG, FROM_KEY_FLAG]),
    command("role delete", "NAME", "Delete a role", &[]),
    command("copy", "--from URLS [PREFIX]", "Copy keys and their leases from another store, once", COPY_FLAGS),
    command("make-mirror", "DESTINATION", "Copy keys to another store, and keep copying changes", MIRROR_FLAGS),
    command("check perf", "", "Write for a minute and judge throughput and latency",
        &[WORKLOAD_SIZE_FLAG, BENCHMARK_PREFIX_FLAG.with_default("/etcdctl-check-perf/"), AUTO_COMPACT_FLAG, AUTO_DEFRAG_FLAG]),
    command("check datascale", "", "Measure the memory that a number of keys takes",
        &[WORKLOAD_SIZE_FLAG, BENCHMARK_PREFIX_FLAG.with_default("/etcdctl-check-datascale/"), AUTO_COMPACT_FLAG, AUTO_DEFRAG_FLAG]),
    command("migrate", "", "Not supported: Muster serves v2 keys as they are", MIGRATE_FLAGS),
    VERSION,
];

const COMMAND_GROUPS: [(StaticStr, StaticStr); 10] = [
    ("lease", "Manage leases, which delete their keys when they expire"),
    ("member", "List and change the members"),
    ("endpoint", "Check each endpoint"),
    ("alarm", "List and clear alarms"),
    ("downgrade", "Downgrade an etcd cluster; Muster's store refuses"),
    ("snapshot", "Work with snapshot files"),
    ("auth", "Turn authentication on or off"),
    ("user", "Manage users"),
    ("role", "Manage roles and their permissions"),
    ("check", "Run checks"),
];

const TXN_HELP: StaticStr = "The input has three parts, each ended by an empty line: comparisons, the requests to run if all \
    hold, and the requests to run otherwise. Compare value, version, create, mod or lease with =, !=, < or >.\n\n\
    Example:\n  value(\"a\") = \"1\"\n\n  put a 2\n\n  get a\n";

/// Ids of two positional clap arguments. The first collects the operands before `--`, the second those after it.
pub(super) const OPERAND_ARG_IDS: [StaticStr; 2] = ["operands", "operands-after-separator"];

pub(super) fn find_command(path: &str) -> Option<&'static CommandSpec> {
    COMMANDS.iter().find(|command| command.path == path)
}

pub(super) fn is_command_group(name: &str) -> bool {
    COMMAND_GROUPS.iter().any(|(group, _)| *group == name)
}

/// Adds `commands` to `root` as subcommands. `program` is the program name shown in their usage lines.
pub fn add_v3_subcommands(mut root: Command, program: &str, commands: &[CommandSpec]) -> Command {
    for spec in commands {
        let (group, name) = spec.path.split_once(' ').unwrap_or(("", spec.path));
        let [before, after] =
            OPERAND_ARG_IDS.map(|id| Arg::new(id).num_args(1..).action(ArgAction::Append).hide(true));
        let operands =
            [before, after.last(true)].map(|arg| arg.value_parser(value_parser!(std::ffi::OsString)));
        let leaf = Command::new(name)
            .about(spec.about)
            .override_usage(format!("{program} {} [OPTIONS] {}", spec.path, spec.operands))
            .args(spec.flags.iter().map(Flag::to_clap))
            .args(operands);
        let leaf = if name == "txn" { leaf.after_help(TXN_HELP) } else { leaf };
        let Some((group, about)) = COMMAND_GROUPS.into_iter().find(|(known, _)| *known == group) else {
            root = root.subcommand(leaf);
            continue;
        };
        if root.find_subcommand(group).is_none() {
            root = root.subcommand(Command::new(group).about(about).subcommand_required(true));
        }
        root = root.mut_subcommand(group, |group| group.subcommand(leaf));
    }
    root
}
