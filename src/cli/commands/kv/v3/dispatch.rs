//! Runs a command by its name.

use futures_util::FutureExt;

use muster_config::StoreFragment;

use super::arguments::V3CommandArgs;
use super::context::V3Context;
use super::output::{OutputFormat, ResponsePrinter, print_json, unsupported_error};
use super::{access, check, copy, endpoints, keys, leases, locks, members, snapshot, txn, watch};
use crate::Failure;
use crate::terminal::say::{self, MessageStyle};

/// Commands that need no connection.
pub const OFFLINE_COMMANDS: [&str; 4] = ["snapshot status", "snapshot restore", "migrate", "version"];

/// Runs one of [`OFFLINE_COMMANDS`]. `store` holds the configured defaults for a restored member.
pub fn run_offline(
    path: &str,
    args: &V3CommandArgs,
    printer: ResponsePrinter,
    style: MessageStyle,
    store: StoreFragment,
) -> Result<(), Failure> {
    // Scripts parse every format of these commands, and etcd's tools draw no progress.
    say::hide_progress();
    match path {
        "snapshot status" => snapshot::print_status(args, printer, style),
        "snapshot restore" if style == MessageStyle::Etcdctl => snapshot::restore(args, 0, printer, store),
        "snapshot restore" => snapshot::restore(args, muster_store::RECOVERY_REVISION_BUMP, printer, store),
        "migrate" => Err(unsupported_error(
            "migrate is not supported: Muster serves v2 and v3 keys side by side, so v2 keys need no conversion; \
             copy them from etcd with `muster kv --api 2 copy`",
        )),
        _ if printer.has_format(OutputFormat::Json) => print_json(r#"{"etcdctl":"3.4.23","api":"3.4"}"#),
        _ => {
            outln!("etcdctl version: 3.4.23\nAPI version: 3.4");
            Ok(())
        }
    }
}

pub async fn run(path: &str, args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let (group, name) = path.split_once(' ').unwrap_or((path, ""));
    let command = match (group, name) {
        ("put", _) => keys::put(args, context).boxed_local(),
        ("get", _) => keys::get(args, context).boxed_local(),
        ("del", _) => keys::delete(args, context).boxed_local(),
        ("compaction", _) => keys::compact(args, context).boxed_local(),
        ("txn", _) => txn::run(args, context).boxed_local(),
        ("watch", _) => watch::run(args, context).boxed_local(),
        ("lease", "grant") => leases::grant(args, context).boxed_local(),
        ("lease", "revoke") => leases::revoke(args, context).boxed_local(),
        ("lease", "timetolive") => leases::print_time_to_live(args, context).boxed_local(),
        ("lease", "keep-alive") => leases::keep_alive(args, context).boxed_local(),
        ("lease", _) => leases::list(context).boxed_local(),
        ("lock", _) => locks::lock(args, context).boxed_local(),
        ("elect", _) => locks::elect(args, context).boxed_local(),
        ("member", "list") => members::list(args, context).boxed_local(),
        ("member", "add") => members::add(args, context).boxed_local(),
        ("member", _) => members::change_member(name, args, context).boxed_local(),
        ("downgrade", _) => members::downgrade(name, args, context).boxed_local(),
        ("move-leader", _) => members::move_leader(args, context).boxed_local(),
        ("endpoint", "health") => endpoints::check_health(args, context).boxed_local(),
        ("endpoint", "status") => endpoints::print_status(args, context).boxed_local(),
        ("endpoint", _) => endpoints::print_kv_hashes(args, context).boxed_local(),
        ("alarm", _) => endpoints::run_alarm_command(name, args, context).boxed_local(),
        ("defrag", _) => endpoints::defragment(args, context).boxed_local(),
        ("snapshot", _) => snapshot::save(args, context).boxed_local(),
        ("auth", _) => access::run_auth_command(name, args, context).boxed_local(),
        ("user", _) => access::run_user_command(name, args, context).boxed_local(),
        ("role", _) => access::run_role_command(name, args, context).boxed_local(),
        ("copy", _) => copy::copy(args, context).boxed_local(),
        ("make-mirror", _) => copy::make_mirror(args, context).boxed_local(),
        ("check", "perf") => check::check_performance(args, context).boxed_local(),
        ("check", _) => check::check_data_scale(args, context).boxed_local(),
        _ => return Err(Failure::new(format!("unknown command {path:?}"))),
    };
    command.await
}
