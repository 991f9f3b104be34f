//! Decides who may call each v3 method, and lets handlers check the caller's rights on keys.

use muster_keyspace::v3::auth::{CombinedAuthState, V3Principal, V3Rights};
use muster_keyspace::v3::{RequestCost, V3Command, V3Request, V3Response};
use muster_proto::V3Error;

use super::budget::ReservedResult;
use super::call::V3Call;
use super::caller::reject_expired;
use crate::access::is_cross_site;

/// Credentials or role that a v3 method requires. They are checked before the request body is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuthRequirement {
    /// The method needs no credentials and does not verify any.
    Nothing,
    /// The caller is identified, but only the handler checks its rights.
    CheckedLater,
    /// Any authenticated caller is accepted. Without v2 auth, the setting `anonymous_status` admits anonymous callers
    /// too, as etcd 3.4 does.
    Status,
    /// The caller must be a v3 user. The method's handler checks the user's permissions on the keys.
    User,
    Root,
    /// The method affects both the v2 and the v3 keyspace. The caller needs the v2 root role if v2 auth is enabled, and
    /// the v3 root role otherwise.
    ClusterAdmin,
}

/// Returns the credentials or role that the gRPC method `path` requires. Unlisted methods get the strictest
/// requirement.
fn auth_requirement(path: &str, is_v2_auth_enabled: bool) -> AuthRequirement {
    match path.split_once('.').and_then(|(_, rest)| rest.split_once('/')).unwrap_or_default() {
        ("Auth", "Authenticate") => AuthRequirement::Nothing,
        ("Cluster", "MemberList") | ("Maintenance", "Status" | "Alarm") => AuthRequirement::Status,
        // Let the watch stream open and deny later. etcd's clients renew their token only on a denial in the stream.
        ("Watch", _) if !is_v2_auth_enabled => AuthRequirement::CheckedLater,
        // Only this check requires root. The state machine must accept what members of earlier releases accept.
        ("KV", "Compact") => AuthRequirement::Root,
        ("KV" | "Watch" | "Lease" | "Lock" | "Election", _) | ("Auth", "UserGet" | "RoleGet") => {
            AuthRequirement::User
        }
        ("Auth", _) | ("Maintenance", "Defragment" | "Hash" | "HashKV") => AuthRequirement::Root,
        _ => AuthRequirement::ClusterAdmin,
    }
}

impl V3Call {
    /// Identifies the caller and checks that it may call the method.
    pub(super) async fn admit_caller(&self) -> Result<(), V3Error> {
        reject_expired(self.certificate.as_deref())?;
        if self.certificate.is_some() && is_cross_site(&self.headers) {
            return Err(V3Error::PermissionDenied);
        }
        if auth_requirement(self.method, true) == AuthRequirement::Nothing {
            return Ok(());
        }
        let identified = self.store.identify_caller(&self.headers, self.certificate.as_deref()).await;
        let is_identified = self.caller.get_or_init(|| identified).is_ok();
        if is_identified && !self.store.is_any_auth_enabled() {
            return Ok(());
        }
        self.check_with_catch_up_retry(|| self.check_method_access(&self.store.auth_states())).await
    }

    fn check_method_access(&self, auth: &CombinedAuthState) -> Result<(), V3Error> {
        let is_v2_auth_enabled = auth.v2.is_enabled();
        let status_needs_login =
            is_v2_auth_enabled || (auth.v3.is_enabled() && !self.store.v3_settings().anonymous_status);
        let principal = || self.caller()?.principal(auth);
        match auth_requirement(self.method, is_v2_auth_enabled) {
            AuthRequirement::Status if status_needs_login && principal()? == V3Principal::Anonymous => {
                Err(V3Error::UserEmpty)
            }
            AuthRequirement::Nothing | AuthRequirement::CheckedLater | AuthRequirement::Status => Ok(()),
            AuthRequirement::User => auth.rights(&principal()?).require_user(),
            AuthRequirement::Root => match auth.rights(&principal()?) {
                // etcd's "user name not found" would mislead a client that is a v2 user.
                V3Rights::UnknownUser if is_v2_auth_enabled => Err(V3Error::PermissionDenied),
                rights => rights.require_root(),
            },
            AuthRequirement::ClusterAdmin => auth.require_cluster_admin(&principal()?),
        }
    }

    /// Runs `check` on the caller's current permissions and, if it passes, returns the caller's principal and the result.
    /// Takes the state machine's lock.
    pub(super) fn check_rights<T>(
        &self,
        check: impl Fn(V3Rights<'_>) -> Result<T, V3Error>,
    ) -> Result<(V3Principal, T), V3Error> {
        let auth = self.store.auth_states();
        let principal = self.caller()?.principal(&auth)?;
        let result = check(auth.rights(&principal))?;
        Ok((principal, result))
    }

    /// Like [`Self::check_rights`], but if the check fails, catches up with the leader and checks once more.
    pub(super) async fn authorize<T: Default>(
        &self,
        check: impl Fn(V3Rights<'_>) -> Result<T, V3Error>,
    ) -> Result<(V3Principal, T), V3Error> {
        if !self.store.is_any_auth_enabled() {
            // Keep the user's name, in case auth is enabled before the write is applied.
            let name = self.caller()?.identity.name();
            return Ok((
                name.map_or(V3Principal::Anonymous, |name| V3Principal::User(name.into())),
                T::default(),
            ));
        }
        self.check_with_catch_up_retry(|| self.check_rights(&check)).await
    }

    /// Proposes a write with the caller's rights, audits it and waits until it is applied.
    pub(super) async fn propose(&self, request: V3Request) -> Result<V3Response, V3Error> {
        Ok(self.propose_with_large_result(request).await?.value)
    }

    /// Like [`Self::propose`], but keeps the memory of the result reserved.
    pub(super) async fn propose_with_large_result(
        &self,
        request: V3Request,
    ) -> Result<ReservedResult<V3Response>, V3Error> {
        let entry = self.audit_write(&request).await?;
        let check = |rights: V3Rights<'_>| {
            if rights.is_root() {
                return Ok(RequestCost::default());
            }
            let leases = self.store.node().state().read().keyspace.v3().leases().clone();
            rights.check_request(&request, &leases)
        };
        // Authorize first, to keep denied writes out of the Raft log.
        let result = match self.authorize(check).await {
            Ok((user, cost)) => self.propose_within_budget(V3Command { request, user }, cost).await,
            Err(denied) => Err(denied),
        };
        // Audit first: the write has taken effect even if its result cannot be built.
        entry.finish_write(result.as_ref().map(|applied| applied.value.summary()));
        self.finish_response(result?).await
    }

    async fn check_with_catch_up_retry<T>(
        &self,
        check: impl Fn() -> Result<T, V3Error>,
    ) -> Result<T, V3Error> {
        if let Ok(allowed) = check() {
            return Ok(allowed);
        }
        Box::pin(self.store.catch_up_before_denial()).await;
        check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v3::methods::METHODS;

    #[test]
    fn only_logging_in_is_open_under_v2_auth() {
        let with = |wanted| {
            let methods = METHODS.iter().filter(|method| auth_requirement(method.path, true) == wanted);
            let mut names: Vec<_> = methods.map(|method| method.labels()[2]).collect();
            names.sort_unstable();
            names
        };
        assert_eq!(with(AuthRequirement::Nothing), ["Authenticate"]);
        assert_eq!(with(AuthRequirement::Status), ["Alarm", "MemberList", "Status"]);
        assert_eq!(
            auth_requirement("/etcdserverpb.Maintenance/Snapshot", true),
            AuthRequirement::ClusterAdmin
        );
        assert_eq!(auth_requirement("/etcdserverpb.Future/Method", false), AuthRequirement::ClusterAdmin);
    }
}
