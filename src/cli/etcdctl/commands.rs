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
    /// Subcommands of a group.
    pub commands: &'static [EtcdctlCommand],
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
    EtcdctlCommand { name, help, arguments, description: "", flags, commands: &[] }
}

const fn group(
    name: &'static str,
    help: &'static str,
    commands: &'static [EtcdctlCommand],
) -> EtcdctlCommand {
    EtcdctlCommand { name, help, arguments: "[arguments...]", description: "", flags: &[], commands }
}

/// Flags accepted before the command name.
pub(super) const GLOBAL: &[EtcdctlFlag] = &[
    flag(&["debug"], EtcdctlFlagType::Bool, "show each request as a curl command on standard error"),
    flag(
        &["no-sync"],
        EtcdctlFlagType::Bool,
        "use the endpoints as given instead of asking them for the cluster's members",
    ),
    flag(
        &["output", "o"],
        EtcdctlFlagType::Text,
        "how answers are printed: simple, extended or json (default: simple)",
    ),
    flag(&["discovery-srv", "D"], EtcdctlFlagType::Text, "domain whose SRV records name the endpoints"),
    flag(&["insecure-discovery"], EtcdctlFlagType::Bool, "take endpoints without TLS from SRV records"),
    flag(&["peers", "C"], EtcdctlFlagType::Text, "old name of --endpoints"),
    flag(&["endpoint"], EtcdctlFlagType::Text, "old name of --endpoints"),
    flag(
        &["endpoints"],
        EtcdctlFlagType::Text,
        "client URLs separated by commas (default: http://127.0.0.1:2379,http://127.0.0.1:4001)",
    ),
    flag(&["cert-file"], EtcdctlFlagType::Text, "certificate that is shown (PEM)"),
    flag(&["key-file"], EtcdctlFlagType::Text, "key of that certificate (PEM)"),
    flag(
        &["ca-file"],
        EtcdctlFlagType::Text,
        "authority of the servers' certificates (PEM; default: the system's)",
    ),
    flag(
        &["username", "u"],
        EtcdctlFlagType::Text,
        "name[:password]; asks for the password when it is left out",
    ),
    flag(&["timeout"], EtcdctlFlagType::Time, "limit of one request to one endpoint (default: 2s)"),
    flag(&["total-timeout"], EtcdctlFlagType::Time, "limit of the command, but for watches (default: 5s)"),
];

/// The help flag, accepted by every command.
pub(super) const HELP: &[EtcdctlFlag] = &[flag(&["help", "h"], EtcdctlFlagType::Bool, "show this help")];

/// The version flag, accepted only before the command name.
pub(super) const VERSION: &[EtcdctlFlag] =
    &[flag(&["version", "v"], EtcdctlFlagType::Bool, "show the version")];

const TTL: EtcdctlFlag =
    flag(&["ttl"], EtcdctlFlagType::Int, "seconds until it expires; 0 for never (default: 0)");
const SORT: EtcdctlFlag = flag(&["sort"], EtcdctlFlagType::Bool, "in the order of keys");
const QUORUM: EtcdctlFlag =
    flag(&["quorum", "q"], EtcdctlFlagType::Bool, "have a majority agree on the answer");
const AFTER_INDEX: EtcdctlFlag =
    flag(&["after-index"], EtcdctlFlagType::Int, "begin after this index; 0 for now (default: 0)");
const ROLES: EtcdctlFlag = flag(&["roles"], EtcdctlFlagType::List, "a role; may be given several times");

const PERMISSION_FLAGS: &[EtcdctlFlag] = &[
    flag(
        &["path"],
        EtcdctlFlagType::Text,
        "key the right is about; with * at its end, all keys that begin so",
    ),
    flag(&["read"], EtcdctlFlagType::Bool, "the right to read"),
    flag(&["write"], EtcdctlFlagType::Bool, "the right to write"),
    flag(&["readwrite", "rw"], EtcdctlFlagType::Bool, "both rights"),
];

/// All commands, in the order of the help page.
pub(super) const COMMANDS: &[EtcdctlCommand] = &[
    command(
        "backup",
        "copy a stopped node's data for a new cluster",
        " ",
        &[
            flag(&["data-dir"], EtcdctlFlagType::Text, "the node's data folder"),
            flag(&["wal-dir"], EtcdctlFlagType::Text, "etcd's separate log folder (Muster has none)"),
            flag(&["backup-dir"], EtcdctlFlagType::Text, "where the copy goes"),
            flag(&["backup-wal-dir"], EtcdctlFlagType::Text, "where etcd's log goes (Muster has none)"),
            flag(&["with-v3"], EtcdctlFlagType::Bool, "etcd's v3 data as well (Muster has none)"),
        ],
    ),
    command(
        "cluster-health",
        "ask every member for its health",
        " ",
        &[flag(&["forever", "f"], EtcdctlFlagType::Bool, "again every 10 seconds until interrupted")],
    ),
    command(
        "mk",
        "create a key that must not exist",
        "<key> <value>",
        &[flag(&["in-order"], EtcdctlFlagType::Bool, "create a numbered key below <key>"), TTL],
    ),
    command("mkdir", "create a directory that must not exist", "<key>", &[TTL]),
    command(
        "rm",
        "remove a key or a directory",
        "<key>",
        &[
            flag(&["dir"], EtcdctlFlagType::Bool, "also an empty directory"),
            flag(&["recursive", "r"], EtcdctlFlagType::Bool, "also a directory with everything in it"),
            flag(&["with-value"], EtcdctlFlagType::Text, "only if the key has this value"),
            flag(
                &["with-index"],
                EtcdctlFlagType::Int,
                "only if the key was last changed at this index (default: 0)",
            ),
        ],
    ),
    command("rmdir", "remove an empty directory or a key", "<key>", &[]),
    command("get", "print a key's value", "<key>", &[SORT, QUORUM]),
    command(
        "ls",
        "list a directory",
        "[key]",
        &[
            SORT,
            flag(&["recursive", "r"], EtcdctlFlagType::Bool, "also what is in its directories"),
            flag(&["p"], EtcdctlFlagType::Bool, "put a slash behind directories"),
            QUORUM,
        ],
    ),
    EtcdctlCommand {
        name: "set",
        help: "write a key, whether it exists or not",
        arguments: "<key> <value>",
        description: "Without <value> it is read from standard input. A <value> that begins with - goes behind --:\n\n   \
               set -- <key> <value>",
        flags: &[
            TTL,
            flag(&["swap-with-value"], EtcdctlFlagType::Text, "only if the key has this value"),
            flag(
                &["swap-with-index"],
                EtcdctlFlagType::Int,
                "only if the key was last changed at this index (default: 0)",
            ),
        ],
        commands: &[],
    },
    command("setdir", "create a directory or turn a key into one", "<key>", &[TTL]),
    command("update", "change a key that must exist", "<key> <value>", &[TTL]),
    command("updatedir", "change how long a directory is kept", "<key>", &[TTL]),
    command(
        "watch",
        "wait for a change of a key and print it",
        "<key>",
        &[
            flag(&["forever", "f"], EtcdctlFlagType::Bool, "go on until interrupted"),
            AFTER_INDEX,
            flag(&["recursive", "r"], EtcdctlFlagType::Bool, "also everything below the key"),
        ],
    ),
    command(
        "exec-watch",
        "run a program at every change of a key",
        "<key> -- <program> [args...]",
        &[AFTER_INDEX, flag(&["recursive", "r"], EtcdctlFlagType::Bool, "also everything below the key")],
    ),
    group(
        "member",
        "list, add, remove and update members",
        &[
            command("list", "list the members", " ", &[]),
            command("add", "add a member, to be started afterwards", "<name> <peerURL>", &[]),
            command("remove", "remove a member", "<memberID>", &[]),
            command("update", "change a member's peer URLs", "<memberID> <peerURLs>", &[]),
        ],
    ),
    group(
        "user",
        "manage users and their roles",
        &[
            command("add", "create a user", "<user>", &[]),
            command("get", "show a user's roles", "<user>", &[]),
            command("list", "list the users", "<user>", &[]),
            command("remove", "remove a user", "<user>", &[]),
            command("grant", "give a user roles", "<user>", &[ROLES]),
            command("revoke", "take roles from a user", "<user>", &[ROLES]),
            command("passwd", "change a user's password", "<user>", &[]),
        ],
    ),
    group(
        "role",
        "manage roles and their rights",
        &[
            command("add", "create a role", "<role>", &[]),
            command("get", "show a role's rights", "<role>", &[]),
            command("list", "list the roles", " ", &[]),
            command("remove", "remove a role", "<role>", &[]),
            command("grant", "give a role a right", "<role>", PERMISSION_FLAGS),
            command("revoke", "take a right from a role", "<role>", PERMISSION_FLAGS),
        ],
    ),
    group(
        "auth",
        "turn access control on and off",
        &[
            command("enable", "demand what users' roles allow", " ", &[]),
            command("disable", "let everybody do everything", " ", &[]),
        ],
    ),
    command(
        "import",
        "write the keys of a snapshot of etcd 0.4",
        " ",
        &[
            flag(&["snap"], EtcdctlFlagType::Text, "the snapshot file"),
            flag(
                &["hidden"],
                EtcdctlFlagType::List,
                "a hidden key whose tree is wanted, too; may be given several times",
            ),
            flag(&["c"], EtcdctlFlagType::Int, "how many clients write at once (default: 10)"),
        ],
    ),
];

pub(super) fn find_command(
    commands: &'static [EtcdctlCommand],
    name: &str,
) -> Option<&'static EtcdctlCommand> {
    commands.iter().find(|command| command.name == name)
}
