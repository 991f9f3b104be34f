//! The back end for the v3 API. It keeps the v2 tree in flat keys, with transactions and leases.
//!
//! | v2 | v3 |
//! |---|---|
//! | file | the key with the same name and value |
//! | directory | a *marker*: the key `DIR/` |
//! | index | revision |
//! | TTL | a lease; a directory shares its lease with all keys below it that have no TTL |
//! | refresh | a keep-alive, which writes nothing; for another TTL, a write with a new lease, which watchers see |
//! | `delete` and `expire` events | the deletion of a leased key also writes a *tombstone* |
//! | in-order key | a random name; `created_index` gives the order |
//!
//! A key with its own TTL outlives an expired parent until that TTL ends. `path`, `state`, `plan` and `events` are pure.

mod cluster;
mod events;
mod keys;
mod leases;
mod path;
mod plan;
mod state;
mod watch;

use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use futures_util::future::BoxFuture;
use url::Url;

use muster_base::util::log_throttle::LogThrottle;
use muster_config::ClientSettings;
use muster_model::LOCKSMITH_DIR;
use muster_proto::V3Error;

use super::{Backend, BackendFuture, BackendWatch, TtlRequirement};
use crate::endpoints::Endpoints;
use crate::error::{ClientError, EtcdError, FailedAttempt, FailureKind};
use crate::grpc::{V3Client, V3ClientError};
use crate::options::{DeleteOptions, GetOptions, PutOptions};
use crate::request::RequestFailure;
use crate::response::{KeyResponse, MemberInfo};
use path::{KeyPath, MUSTER_ROOT};

/// The v2 error code for missing credentials or permissions.
const UNAUTHORIZED_ERROR_CODE: u32 = 110;

#[derive(Clone, Debug)]
pub(crate) struct V3Backend {
    calls: V3Client,
    /// Client with separate connections for watches, so that unread events cannot fill the HTTP/2 flow control window
    /// of other requests.
    watches: V3Client,
    endpoints: Arc<Endpoints>,
    settings: Arc<ClientSettings>,
    user_name: Option<Arc<str>>,
    denial_log_throttle: Arc<LogThrottle<String>>,
    /// The server's minimum lease TTL in seconds, learned when the server grants a longer TTL than requested; 0 until
    /// then.
    min_lease_seconds: Arc<AtomicI64>,
}

impl V3Backend {
    pub(crate) fn new(
        settings: &ClientSettings,
        endpoints: Arc<Endpoints>,
        user_name: Option<Arc<str>>,
    ) -> Result<Self, ClientError> {
        let connect = || match V3Client::new(settings) {
            Ok(client) => Ok(client.with_shared_endpoints(endpoints.clone())),
            Err(error) => Err(ClientError::Setup { problem: error.to_string() }),
        };
        Ok(Self {
            calls: connect()?,
            watches: connect()?,
            endpoints,
            settings: Arc::new(settings.clone()),
            user_name,
            denial_log_throttle: Arc::default(),
            min_lease_seconds: Arc::default(),
        })
    }

    pub(crate) fn with_separate_connections(&self) -> Result<Self, ClientError> {
        Self::new(&self.settings, self.endpoints.clone(), self.user_name.clone())
    }

    pub(crate) fn with_endpoints(&self, endpoints: Arc<Endpoints>) -> Self {
        let [calls, watches] =
            [&self.calls, &self.watches].map(|client| client.with_shared_endpoints(endpoints.clone()));
        Self { calls, watches, endpoints, ..self.clone() }
    }

    fn failed_attempt(&self, text: &str) -> FailedAttempt {
        let failure = RequestFailure { text: text.into(), may_be_applied: false, kind: FailureKind::Other };
        failure.into_attempt(self.endpoints.url(self.endpoints.preferred_index()))
    }

    fn unavailable_error(&self, text: &str) -> ClientError {
        ClientError::Unavailable { attempts: vec![self.failed_attempt(text)] }
    }

    fn read_error(&self, error: V3ClientError, path: &KeyPath) -> ClientError {
        self.translate_error(error, &format!("read {}", path.as_str()))
    }

    /// Converts a v3 error that occurred while preparing a write, before the transaction was sent.
    fn write_preparation_error(&self, error: V3ClientError, path: &KeyPath) -> ClientError {
        self.translate_error(error, &format!("write {}", path.as_str()))
    }

    fn write_error(&self, error: V3ClientError, path: &KeyPath) -> ClientError {
        match error {
            V3ClientError::UnknownOutcome { attempt } | V3ClientError::Malformed { attempt } => {
                ClientError::UnknownOutcome { attempt }
            }
            error => self.write_preparation_error(error, path),
        }
    }

    /// Translates the error of a request that changes no key. Never returns a "key not found" error.
    fn translate_error(&self, error: V3ClientError, operation: &str) -> ClientError {
        use V3Error::{
            AuthFailed, AuthOldRevision, InvalidAuthToken, PermissionDenied, TooManyRequests, UserEmpty,
        };
        match error {
            V3ClientError::Unavailable { attempts } => ClientError::Unavailable { attempts },
            V3ClientError::UnknownOutcome { attempt } | V3ClientError::Malformed { attempt } => {
                ClientError::Unavailable { attempts: vec![attempt] }
            }
            V3ClientError::Server(error @ (AuthFailed | PermissionDenied | UserEmpty)) => {
                self.access_denied_error(&error, operation)
            }
            V3ClientError::Server(error @ (TooManyRequests | AuthOldRevision | InvalidAuthToken)) => {
                self.unavailable_error(&error.to_string())
            }
            error => ClientError::Http { status: 400, message: format!("cannot {operation}: {error}") },
        }
    }

    fn access_denied_error(&self, cause: &V3Error, operation: &str) -> ClientError {
        let text = match (&self.user_name, cause) {
            (Some(name), V3Error::AuthFailed) => {
                format!("etcd does not know user {name}, or the password is wrong")
            }
            (Some(name), V3Error::PermissionDenied) => format!(
                "user {name} may not {operation}; grant one of its roles the prefixes {MUSTER_ROOT}/ and \
                 {LOCKSMITH_DIR}/ with `etcdctl role grant-permission --prefix`"
            ),
            _ => format!(
                "an anonymous client may not {operation}; specify a user (-u, [client] username) or a client certificate"
            ),
        };
        if let Some(repeats) = self.denial_log_throttle.should_log(&cause.to_string()) {
            tracing::warn!(repeats, error = text, "etcd denied a request");
        }
        let refusal = EtcdError {
            code: UNAUTHORIZED_ERROR_CODE,
            message: cause.to_string(),
            cause: String::new(),
            index: 0,
        };
        let text = format!("Insufficient credentials: {text}").into();
        ClientError::AccessDenied {
            text,
            advice: Box::default(),
            refusal: Box::new(ClientError::Api(refusal)),
        }
    }
}

impl Backend for V3Backend {
    fn read<'a>(
        &'a self,
        key: &'a str,
        options: &'a GetOptions,
        ttls: TtlRequirement,
    ) -> BackendFuture<'a, KeyResponse> {
        Box::pin(self.get(key, options, ttls))
    }

    fn write<'a>(&'a self, key: &'a str, options: &'a PutOptions) -> BackendFuture<'a, KeyResponse> {
        Box::pin(self.put(key, options))
    }

    fn append<'a>(
        &'a self,
        dir: &'a str,
        value: &'a str,
        ttl: Option<u64>,
    ) -> BackendFuture<'a, KeyResponse> {
        Box::pin(self.post(dir, value, ttl))
    }

    fn remove<'a>(&'a self, key: &'a str, options: &'a DeleteOptions) -> BackendFuture<'a, KeyResponse> {
        Box::pin(self.delete(key, options))
    }

    fn open_watch(&self, key: &str, recursive: bool, after: Option<u64>) -> Box<dyn BackendWatch> {
        Box::new(watch::V3BackendWatch::new(self.clone(), key, recursive, after))
    }

    fn list_members(&self) -> BackendFuture<'_, Vec<MemberInfo>> {
        Box::pin(self.members())
    }

    fn find_leader(&self) -> BackendFuture<'_, MemberInfo> {
        Box::pin(self.leader())
    }

    fn check_health<'a>(&'a self, endpoint: &'a Url) -> BoxFuture<'a, bool> {
        Box::pin(self.is_healthy(endpoint))
    }
}

#[cfg(test)]
mod tests;
