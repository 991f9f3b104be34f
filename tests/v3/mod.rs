//! Integration tests of etcd's v3 API with real node processes and real clients.

mod auth;
mod backend;
mod compaction;
mod compare;
mod etcdctl;
mod existing_etcd;
mod gateway;
mod persistence;
mod restore;
mod services;
mod serving;
