//! The commands of etcdctl 3.4 to 3.6 for the v3 API, as `muster kv --api 3` and as the link `etcdctl`.
//!
//! - `commands` is the table of commands and flags, and `arguments` holds a parsed command line.
//! - `native` is the entry point of `muster kv --api 3`. The link has its own in `muster-compat`.
//! - `dispatch` runs a command. The other files hold one group of commands each, with its output in every format.
//!
//! `contrib/doc/details/etcdctl.md` and `development/compatibility.md` list the intentional differences from etcdctl.

mod access;
pub mod arguments;
mod check;
pub mod commands;
pub mod context;
pub(crate) mod copy;
pub mod dispatch;
mod endpoints;
mod go_text;
mod keys;
mod leases;
pub mod lock_command;
mod locks;
mod members;
pub(crate) mod native;
pub mod output;
mod process_tree;
pub mod snapshot;
mod txn;
mod watch;
