//! The operations that Muster's services need from a store, and one implementation for each version of etcd's API.
//!
//! The contract is that of the v2 API: a tree of keys, TTLs, conditional writes, and its error codes. [`Client`]
//! forwards to the back end that `[client] api` selects.
//!
//! [`Client`]: super::Client

mod v2;
mod v3;

pub(super) use v3::V3Backend;

use futures_util::future::BoxFuture;
use url::Url;

use super::error::ClientError;
use super::options::{DeleteOptions, GetOptions, PutOptions};
use super::response::{KeyResponse, MemberInfo, WatchEvent};

pub(super) type BackendFuture<'a, T> = BoxFuture<'a, Result<T, ClientError>>;

/// Whether a read must report each key's remaining TTL. With the v3 API, that costs one extra request per lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TtlRequirement {
    Needed,
    Unused,
}

/// Store operations, implemented once for each etcd API version. [`super::Client`] documents their results and errors.
pub(super) trait Backend: Send + Sync {
    fn read<'a>(
        &'a self,
        key: &'a str,
        options: &'a GetOptions,
        ttls: TtlRequirement,
    ) -> BackendFuture<'a, KeyResponse>;

    fn write<'a>(&'a self, key: &'a str, options: &'a PutOptions) -> BackendFuture<'a, KeyResponse>;

    /// Creates a key with a generated name in `dir`.
    fn append<'a>(&'a self, dir: &'a str, value: &'a str, ttl: Option<u64>)
    -> BackendFuture<'a, KeyResponse>;

    fn remove<'a>(&'a self, key: &'a str, options: &'a DeleteOptions) -> BackendFuture<'a, KeyResponse>;

    fn open_watch(&self, key: &str, recursive: bool, after: Option<u64>) -> Box<dyn BackendWatch>;

    fn list_members(&self) -> BackendFuture<'_, Vec<MemberInfo>>;

    fn find_leader(&self) -> BackendFuture<'_, MemberInfo>;

    /// Returns whether the member at `endpoint` responds and is part of a quorum.
    fn check_health<'a>(&'a self, endpoint: &'a Url) -> BoxFuture<'a, bool>;
}

/// A watch, implemented once for each etcd API version. [`super::KeyWatch`] documents the results and errors.
pub(super) trait BackendWatch: Send {
    fn connect(&mut self) -> BackendFuture<'_, ()>;

    fn next_event(&mut self) -> BackendFuture<'_, WatchEvent>;

    fn last_delivered_index(&self) -> Option<u64>;
}
