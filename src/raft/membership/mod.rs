//! Cluster bootstrap and membership changes.
//!
//! The member list in the keyspace is the desired state, and [`reconcile`] makes the Raft membership follow it. A new
//! node first runs [`bootstrap`], which *binds* its member id to the id of its data directory. [`rejection_monitor`]
//! detects that the cluster no longer accepts this node.

pub(crate) mod bootstrap;
pub(crate) mod bootstrap_decision;
pub(crate) mod bootstrap_error;
mod data_dir_binding;
pub(crate) mod join_record;
mod node;
pub(crate) mod peer_query;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod reconcile;
pub(crate) mod record_bootstrap;
pub(crate) mod rejection_monitor;
