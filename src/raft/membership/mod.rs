//! Cluster bootstrap and membership changes.
//!
//! The member list in the keyspace is the desired state, and [`reconcile`] makes the Raft membership follow it. A new
//! node first runs [`bootstrap`], which *binds* its member id to the id of its data directory. [`rejection_monitor`]
//! detects that the cluster no longer accepts this node.

pub mod bootstrap;
pub mod bootstrap_decision;
mod data_dir_binding;
pub mod join_record;
mod node;
pub mod peer_query;
pub mod plan;
pub mod progress;
pub mod reconcile;
pub mod record_bootstrap;
pub mod rejection_monitor;
