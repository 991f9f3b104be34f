//! Integration tests of the store with real node processes, including failures.

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod addresses;
mod admission;
mod announced_address;
mod audit;
mod authority;
mod backup;
mod cluster;
mod conformance;
mod corruption;
mod dashboard;
mod discovery;
mod disk;
mod durability;
mod etcdctl;
mod finished_updates;
mod formats;
mod front_ends;
mod hardening;
mod heartbeats;
mod idle;
mod interruption;
mod journal;
mod latency;
mod limits;
mod listings;
mod lost_data_directory;
mod members;
mod metrics;
mod notify;
mod permissions;
mod scale;
mod secrets;
mod sessions;
mod tls;
mod tls_conformance;
mod torture;
mod upgrade;
mod watch_then_get;
mod watchers;
mod writes;
