//! Runs Debian's etcdctl and Muster's link against both Muster and etcd. All four pairs must have the same standard
//! output and exit status. Each pair has its own server, so that all start from the same state.

mod auth;
mod keys;
mod matrix;
mod members;
mod offline;
mod srv;
mod watches;
