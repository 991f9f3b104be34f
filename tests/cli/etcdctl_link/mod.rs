//! Tests of the `etcdctl` link and `muster kv` that do not compare with the real etcdctl.

mod backup;
mod connection;
mod imports;
mod password_prompt;
mod signals;
mod support;
