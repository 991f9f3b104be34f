//! Changes of units. A front end builds [`ChangeRequest`](change::ChangeRequest)s, and a [`Plan`](plan::Plan) does the rest.
//!
//! - `change` decides, without I/O, what a change makes of a record and which copies it takes down.
//! - `admission` has the rules that depend on the rest of the cluster, and `verify` asks systemd and podman about a file.
//! - `pinning` records the versions of secrets in a unit's text.
//! - `restart` chooses the restarts that go in steps, and `image` makes a revision that pulls a container's tag again.
//! - `plan` applies these and the disruption budgets; `preview` describes the result, and `write` stores it.
//! - `records`, `files`, `history` and `update` keep records, unit files, revisions and rolling updates.

pub(super) mod admission;
pub(super) mod change;
pub(crate) mod consequences;
mod dropped_ports;
pub(super) mod files;
pub(super) mod history;
pub(super) mod image;
pub(super) mod job;
pub(crate) mod migration;
pub(super) mod pinning;
pub(super) mod plan;
mod preview;
pub(super) mod records;
mod restart;
pub(super) mod rollback;
pub(super) mod update;
pub(super) mod verify;
mod write;
