//! The commands of etcdctl 3.4 to 3.6 for the v3 API, as `muster kv --api 3` and as the link `etcdctl`.
//!
//! - `commands` is the table of commands and flags; `program` and `arguments` parse a command line against it.
//! - `native` and `link` are the two entry points. They differ in global flags, help and the form of errors.
//! - `etcdutl` is the link of that name, which works on files.
//! - `dispatch` runs a command. The other files hold one group of commands each, with its output in every format.
//!
//! `contrib/doc/etcdctl.md` and `development/compatibility.md` list the intentional differences from etcdctl.

mod access;
mod arguments;
mod check;
mod commands;
mod context;
pub(crate) mod copy;
mod dispatch;
mod endpoints;
pub(crate) mod etcdutl;
mod go_text;
mod keys;
mod leases;
pub(crate) mod link;
mod locks;
mod members;
pub(crate) mod native;
mod output;
mod program;
mod snapshot;
mod txn;
mod watch;
