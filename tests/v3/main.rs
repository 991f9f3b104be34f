//! Integration tests of etcd's v3 API with real node processes and real clients.

#[path = "../common/mod.rs"]
mod common;

mod backend;
mod compare;
mod persistence;
mod serving;
