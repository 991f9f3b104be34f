//! The store as its clients and its members see it: nodes that are processes, with what can go wrong on the way.

#[path = "../common/mod.rs"]
mod common;

mod addresses;
mod admission;
mod audit;
mod authority;
mod backup;
mod beats;
mod cluster;
mod conformance;
mod damage;
mod discovery;
mod disk;
mod distance;
mod doors;
mod durability;
mod etcdctl;
mod formats;
mod idle;
mod interruption;
mod limits;
mod listings;
mod lost_folder;
mod members;
mod metrics;
mod rights;
mod scale;
mod sessions;
mod tls;
mod tls_pairs;
mod torture;
mod upgrade;
mod v3;
mod watch_then_get;
mod watchers;
mod writes;
