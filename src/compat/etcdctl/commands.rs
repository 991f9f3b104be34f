//! Table of etcdctl's commands and flags, in etcdctl's order. Used by the parser and the help pages.

use super::flags::{EtcdctlFlag, EtcdctlFlagType};

/// A command, or a group of commands.
#[derive(Debug)]
pub(super) struct EtcdctlCommand {
    pub name: &'static str,
    /// One-line help text.
    pub help: &'static str,
    /// Argument synopsis for the usage line.
    pub arguments: &'static str,
    /// Longer help text; may be empty.
    pub description: &'static str,
    pub flags: &'static [EtcdctlFlag],
    /// Subcommands, such as `list` under `member`. Empty for a command without subcommands.
    pub subcommands: &'static [EtcdctlCommand],
}

const fn flag(names: &'static [&'static str], kind: EtcdctlFlagType, help: &'static str) -> EtcdctlFlag {
    EtcdctlFlag { names, kind, help }
}

const fn command(
    name: &'static str,
    help: &'static str,
    arguments: &'static str,
    flags: &'static [EtcdctlFlag],
) -> EtcdctlCommand {
    EtcdctlCommand { name, help, arguments, description: "", flags, subcommands: &[] }
}

const fn command_group(
    name: &'static str,
    help: &'static str,
    commands: &'static [EtcdctlCommand],
) -> EtcdctlCommand {
    EtcdctlCommand {
        name,
        help,
        arguments: "[arguments...]",
        description: "",
        flags: &[],
        subcommands: commands,
    }
}

/// Flags accepted before the command name.
pub(super) const GLOBAL_FLAGS: &[EtcdctlFlag] = &[
    flag(&["debug"], EtcdctlFlagType::Bool, "show each request as a curl command on standard error"),
    flag(
        &["no-sync"],
        EtcdctlFlagType::Bool,
        "use the endpoints as given instead of asking them for the cluster's members",
    ),
    flag(
        &["output", "o"],
        EtcdctlFlagType::Text,
        "output format: simple, extended or json (default: simple)",
    ),
    flag(&["discovery-srv", "D"], EtcdctlFlagType::Text, "domain whose SRV records name the endpoints"),
    flag(&["insecure-discovery"], EtcdctlFlagType::Bool, "accept endpoints without TLS from SRV records"),
    flag(&["peers", "C"], EtcdctlFlagType::Text, "old name of --endpoints"),
    flag(&["endpoint"], EtcdctlFlagType::Text, "old name of --endpoints"),
    flag(
        &["endpoints"],
        EtcdctlFlagType::Text,
        "client URLs separated by commas (default: http://127.0.0.1:2379,http://127.0.0.1:4001)",
    ),
    flag(&["cert-file"], EtcdctlFlagType::Text, "client certificate (PEM)"),
    flag(&["key-file"], EtcdctlFlagType::Text, "private key of the client certificate (PEM)"),
    flag(
        &["ca-file"],
        EtcdctlFlagType::Text,
        "CA certificate for verifying servers (PEM; default: the system's CAs)",
    ),
    flag(
        &["username", "u"],
        EtcdctlFlagType::Text,
        "name[:password]; prompts for the password if it is omitted",
    ),
    flag(&["timeout"], EtcdctlFlagType::Time, "timeout of one request to one endpoint (default: 2s)"),
    flag(
        &["total-timeout"],
        EtcdctlFlagType::Time,
        "timeout of the whole command, except watches (default: 5s)",
    ),
];

/// The help flag, accepted by every command.
pub(super) const HELP_FLAGS: &[EtcdctlFlag] =
    &[flag(&["help", "h"], EtcdctlFlagType::Bool, "show this help")];

/// The version flag, accepted only before the command name.
pub(super) const VERSION_FLAGS: &[EtcdctlFlag] =
    &[flag(&["version", "v"], EtcdctlFlagType::Bool, "show the version")];

const TTL_FLAG: EtcdctlFlag =
    flag(&["ttl"], EtcdctlFlagType::Int, "time to live in seconds; 0 never expires (default: 0)");
const SORT_FLAG: EtcdctlFlag = flag(&["sort"], EtcdctlFlagType::Bool, "sort by key");
const QUORUM_FLAG: EtcdctlFlag = flag(&["quorum", "q"], EtcdctlFlagType::Bool, "require a quorum read");
const AFTER_INDEX_FLAG: EtcdctlFlag = flag(
    &["after-index"],
    EtcdctlFlagType::Int,
    "start after this index; 0 for the current index (default: 0)",
);
const ROLES_FLAG: EtcdctlFlag = flag(&["roles"], EtcdctlFlagType::List, "role name; may be repeated");

const PERMISSION_FLAGS: &[EtcdctlFlag] = &[
    flag(
        &["path"],
        EtcdctlFlagType::Text,
        "key that the permission covers; a trailing * matches all keys with that prefix",
    ),
    flag(&["read"], EtcdctlFlagType::Bool, "read permission"),
    flag(&["write"], EtcdctlFlagType::Bool, "write permission"),
    flag(&["readwrite", "rw"], EtcdctlFlagType::Bool, "read and write permission"),
];

/// All commands, in the order of the help page.
pub(super) const COMMANDS: &[EtcdctlCommand] = &[
    command(
        "backup",
        "copy a stopped node's data for a new cluster",
        " ",
        &[
            flag(&["data-dir"], EtcdctlFlagType::Text, "data directory to copy"),
            flag(&["wal-dir"], EtcdctlFlagType::Text, "etcd's separate WAL directory (not supported)"),
            flag(&["backup-dir"], EtcdctlFlagType::Text, "destination directory"),
            flag(&["backup-wal-dir"], EtcdctlFlagType::Text, "destination of etcd's WAL (not supported)"),
            flag(
                &["with-v3"],
                EtcdctlFlagType::Bool,
                "include etcd's v3 data (ignored: the copy always has it)",
            ),
        ],
    ),
    command(
        "cluster-health",
        "check the health of every member",
        " ",
        &[flag(&["forever", "f"], EtcdctlFlagType::Bool, "repeat every 10 seconds until interrupted")],
    ),
    command(
        "mk",
        "create a key; fail if it exists",
        "<key> <value>",
        &[flag(&["in-order"], EtcdctlFlagType::Bool, "create a numbered key below <key>"), TTL_FLAG],
    ),
    command("mkdir", "create a directory; fail if it exists", "<key>", &[TTL_FLAG]),
    command(
        "rm",
        "remove a key or a directory",
        "<key>",
        &[
            flag(&["dir"], EtcdctlFlagType::Bool, "allow removing an empty directory"),
            flag(&["recursive", "r"], EtcdctlFlagType::Bool, "remove a directory and its contents"),
            flag(&["with-value"], EtcdctlFlagType::Text, "only if the key has this value"),
            flag(
                &["with-index"],
                EtcdctlFlagType::Int,
                "only if the key was last changed at this index (default: 0)",
            ),
        ],
    ),
    command("rmdir", "remove an empty directory or a key", "<key>", &[]),
    command("get", "print a key's value", "<key>", &[SORT_FLAG, QUORUM_FLAG]),
    command(
        "ls",
        "list a directory",
        "[key]",
        &[
            SORT_FLAG,
            flag(&["recursive", "r"], EtcdctlFlagType::Bool, "list subdirectories recursively"),
            flag(&["p"], EtcdctlFlagType::Bool, "append a slash to directories"),
            QUORUM_FLAG,
        ],
    ),
    EtcdctlCommand {
        name: "set",
        help: "write a key, whether it exists or not",
        arguments: "<key> <value>",
        description: "If <value> is omitted, it is read from standard input. If it starts with -, use --:\n\n   set -- <key> \
         <value>",
        flags: &[
            TTL_FLAG,
            flag(&["swap-with-value"], EtcdctlFlagType::Text, "only if the key has this value"),
            flag(
                &["swap-with-index"],
                EtcdctlFlagType::Int,
                "only if the key was last changed at this index (default: 0)",
            ),
        ],
        subcommands: &[],
    },
    command("setdir", "create a directory or turn a key into one", "<key>", &[TTL_FLAG]),
    command("update", "update an existing key", "<key> <value>", &[TTL_FLAG]),
    command("updatedir", "update a directory's TTL", "<key>", &[TTL_FLAG]),
    command(
        "watch",
        "wait for a change of a key and print it",
        "<key>",
        &[
            flag(&["forever", "f"], EtcdctlFlagType::Bool, "keep watching until interrupted"),
            AFTER_INDEX_FLAG,
            flag(&["recursive", "r"], EtcdctlFlagType::Bool, "also watch everything below the key"),
        ],
    ),
    command(
        "exec-watch",
        "run a program on every change of a key",
        "<key> -- <program> [args...]",
        &[
            AFTER_INDEX_FLAG,
            flag(&["recursive", "r"], EtcdctlFlagType::Bool, "also watch everything below the key"),
        ],
    ),
    command_group(
        "member",
        "list, add, remove and update members",
        &[
            command("list", "list the members", " ", &[]),
            command("add", "add a member, to be started afterwards", "<name> <peerURL>", &[]),
            command("remove", "remove a member", "<memberID>", &[]),
            command("update", "change a member's peer URLs", "<memberID> <peerURLs>", &[]),
        ],
    ),
    command_group(
        "user",
        "manage users and their roles",
        &[
            command("add", "create a user", "<user>", &[]),
            command("get", "show a user's roles", "<user>", &[]),
            command("list", "list the users", "<user>", &[]),
            command("remove", "remove a user", "<user>", &[]),
            command("grant", "grant roles to a user", "<user>", &[ROLES_FLAG]),
            command("revoke", "revoke roles from a user", "<user>", &[ROLES_FLAG]),
            command("passwd", "change a user's password", "<user>", &[]),
        ],
    ),
    command_group(
        "role",
        "manage roles and their permissions",
        &[
            command("add", "create a role", "<role>", &[]),
            command("get", "show a role's permissions", "<role>", &[]),
            command("list", "list the roles", " ", &[]),
            command("remove", "remove a role", "<role>", &[]),
            command("grant", "grant a permission to a role", "<role>", PERMISSION_FLAGS),
            command("revoke", "revoke a permission from a role", "<role>", PERMISSION_FLAGS),
        ],
    ),
    command_group(
        "auth",
        "enable or disable access control",
        &[
            command("enable", "enable access control", " ", &[]),
            command("disable", "disable access control, giving all clients full access", " ", &[]),
        ],
    ),
    command(
        "import",
        "import the keys of an etcd 0.4 snapshot",
        " ",
        &[
            flag(&["snap"], EtcdctlFlagType::Text, "the snapshot file"),
            flag(
                &["hidden"],
                EtcdctlFlagType::List,
                "also import this hidden key and everything below it; may be repeated",
            ),
            flag(&["c"], EtcdctlFlagType::Int, "number of concurrent writers (default: 10)"),
        ],
    ),
];

pub(super) fn find_command(
    commands: &'static [EtcdctlCommand],
    name: &str,
) -> Option<&'static EtcdctlCommand> {
    commands.iter().find(|command| command.name == name)
}
