//! Emulations of `etcd`, `etcdctl`, `etcdutl`, `fleetctl` and `locksmithctl`. `multicall` selects one by the program name.

pub(crate) mod etcd;
pub(super) mod etcdctl;
pub(super) mod fleetctl;
pub(super) mod go_flags;
pub(super) mod kv_v3;
pub(super) mod locksmithctl;
pub(super) mod multicall;
