//! The link `etcdctl` and the commands that `muster kv` shares with it, beyond what etcdctl itself does.

mod copies;
mod dialogue;
mod imports;
mod signals;
mod tool;
mod ways;
