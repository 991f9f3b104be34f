//! Creates audit entries for HTTP requests. Values are never logged.

use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_keyspace::{Command, CompareCondition};

use super::head::RequestHead;
use super::response::{KeysApiError, message_response};
use super::{HandlerContext, authorization};
use crate::access::audit::{AuditEntry, AuditOutcome, PendingAuditEntry, QUEUE_FULL_MESSAGE, is_human_user};
use crate::write::author::with_author;
use crate::{ProposalResult, StoreError};

impl<'a> PendingAuditEntry<'a> {
    /// Creates an audit entry and reserves space for it in the audit queue. If the queue is full, a human user's
    /// request waits for space and fails after a timeout. For any other request, a full queue gives `None` at once.
    async fn begin(
        api: &'a HandlerContext,
        head: RequestHead<'_>,
        (user, is_human): (Option<String>, bool),
        action: &'static str,
        condition: &'static str,
    ) -> Result<Option<Self>, KeysApiError> {
        let audit = api.store.audit();
        let permit = audit.reserve_queue_slot(is_human).await;
        let Some(permit) = permit.map_err(|_| KeysApiError::new(300, QUEUE_FULL_MESSAGE))? else {
            return Ok(None);
        };
        let entry = AuditEntry {
            user,
            client_address: head.connection.address,
            method: head.method.to_string(),
            action,
            key: String::from_utf8_lossy(head.path).into_owned(),
            condition,
            outcome: AuditOutcome::Unknown,
            index: 0,
        };
        Ok(Some(Self { audit, line: Some(Box::new((entry, permit))) }))
    }

    /// Creates the audit entry for a key write. Returns `None` if the write will not be logged.
    ///
    /// # Errors
    /// etcd error 300 if a human user made the write and the audit queue stays full.
    pub(super) async fn for_key_write(
        api: &'a HandlerContext,
        head: RequestHead<'_>,
        command: &Command,
    ) -> Result<Option<Self>, KeysApiError> {
        let (action, condition) = describe_command(command);
        if api.store.audit().should_log(command.refreshed_key().is_some()) {
            Self::begin(api, head, claimed_user(head), action, condition).await
        } else {
            Ok(None)
        }
    }

    /// Logs the entry with the result of the write.
    pub(crate) fn log_result(mut self, result: &Result<ProposalResult, StoreError>) {
        match result {
            Ok(result) => self.set_outcome(AuditOutcome::Done, result.index),
            Err(StoreError::Refused(refusal)) => self.set_outcome(AuditOutcome::Refused, refusal.index),
            Err(StoreError::TimedOut) => self.set_outcome(AuditOutcome::Unknown, 0),
            Err(_) => self.set_outcome(AuditOutcome::Refused, 0),
        }
    }
}

/// Returns the user name that the request claims, and whether that name belongs to a human user. The name is not
/// verified. The handler must verify the credentials before waiting for the request body.
fn claimed_user(head: RequestHead<'_>) -> (Option<String>, bool) {
    let user = authorization::unverified_user_name(head);
    let is_human = is_human_user(user.as_deref());
    (user, is_human)
}

/// Returns a key command's action name and its precondition.
fn describe_command(command: &Command) -> (&'static str, &'static str) {
    let compared = |compare: &CompareCondition| match (&compare.value, compare.index) {
        (Some(_), Some(_)) => "prevValue,prevIndex",
        (Some(_), None) => "prevValue",
        _ => "prevIndex",
    };
    match command {
        Command::Set { .. } => ("set", ""),
        Command::Create { .. } => ("create", "prevExist=false"),
        Command::CreateInOrder { .. } => ("create", ""),
        Command::Update { .. } => ("update", "prevExist=true"),
        Command::CompareAndSwap { compare, .. } => ("compareAndSwap", compared(compare)),
        Command::CompareAndDelete { compare, .. } => ("compareAndDelete", compared(compare)),
        Command::Delete { recursive: true, .. } => ("delete", "recursive"),
        _ => ("delete", ""),
    }
}

/// Logs a write that was denied.
pub(crate) async fn log_denied(api: &HandlerContext, head: RequestHead<'_>) {
    if !api.store.audit().should_log(false) || matches!(*head.method, Method::GET | Method::HEAD) {
        return;
    }
    // Do not wait for queue space: the user is unverified, and nothing changed.
    let user = authorization::unverified_user_name(head);
    if let Ok(Some(mut entry)) = PendingAuditEntry::begin(api, head, (user, false), "write", "").await {
        entry.set_outcome(AuditOutcome::Denied, 0);
    }
}

/// Runs a handler outside `/v2/keys` and audits the request if it changes state or reads secrets.
pub(crate) async fn run_audited(
    api: &HandlerContext,
    head: RequestHead<'_>,
    handler: impl Future<Output = Response>,
) -> Response {
    // Record the user as author only for actions whose handlers authenticate the user before they propose a command.
    let is_attributed = matches!(
        audit_action_for_path(head.path),
        "user" | "role" | "access control" | "member" | "restore" | "secret"
    );
    let requester = claimed_user(head);
    let author = requester.0.clone().filter(|_| is_attributed && api.store.auth().borrow().is_enabled());
    run_audited_for_user(api, head, requester, with_author(author, handler)).await
}

/// Runs and audits a handler that needs no user credentials, such as the join endpoint. Any client can call such a
/// handler, so its audit entries are rate-limited and may be dropped.
pub(crate) async fn run_audited_public_endpoint(
    api: &HandlerContext,
    head: RequestHead<'_>,
    handler: impl Future<Output = Response>,
) -> Response {
    let presented = head.connection.certificate.as_ref().and_then(|presented| presented.common_name.clone());
    run_audited_for_user(api, head, (presented, false), handler).await
}

async fn run_audited_for_user(
    api: &HandlerContext,
    head: RequestHead<'_>,
    requester: (Option<String>, bool),
    handler: impl Future<Output = Response>,
) -> Response {
    let subject = audit_action_for_path(head.path);
    let action = match (subject, head.method) {
        ("secret", &Method::GET) => "secret get",
        ("secret", &Method::PUT) => "secret set",
        ("secret", &Method::DELETE) => "secret remove",
        _ => subject,
    };
    let is_read = matches!(*head.method, Method::GET | Method::HEAD | Method::OPTIONS);
    // Every machine sends this request periodically, so it is audited only if TTL refreshes are audited too.
    let is_routine = head.path == b"/muster/v1/certificates";
    // Audit these reads too: a backup holds all data, and the CA key allows any impersonation.
    let reads_secrets = matches!(subject, "backup" | "authority's key" | "secret");
    if is_read && !reads_secrets || !api.store.audit().should_log(is_routine) {
        return handler.await;
    }
    let was_auth_enabled = api.store.is_any_auth_enabled();
    let mut entry = match PendingAuditEntry::begin(api, head, requester, action, "").await {
        Ok(entry) => entry,
        Err(_) if was_auth_enabled => {
            return message_response(StatusCode::SERVICE_UNAVAILABLE, QUEUE_FULL_MESSAGE.as_bytes());
        }
        Err(_) => None,
    };
    let response = handler.await;
    let outcome = match response.status() {
        StatusCode::UNAUTHORIZED => AuditOutcome::Denied,
        StatusCode::FORBIDDEN if matches!(subject, "secret" | "secret key") => AuditOutcome::Denied,
        status if status.is_success() => AuditOutcome::Done,
        status if status.is_server_error() => AuditOutcome::Unknown,
        _ => AuditOutcome::Refused,
    };
    if let Some(entry) = &mut entry {
        let index = api.store.node().state().read().keyspace.index();
        entry.set_outcome(outcome, if outcome == AuditOutcome::Done { index } else { 0 });
        if !was_auth_enabled && !api.store.is_any_auth_enabled() {
            entry.line = None;
        }
    }
    response
}

/// Returns the audit action for a URL path.
fn audit_action_for_path(path: &[u8]) -> &'static str {
    let subjects: [(&[u8], &str); 12] = [
        (b"/muster/v1/secrets/", "secret"),
        (b"/muster/v1/secret-keys", "secret key"),
        (b"/muster/v1/authority/key", "authority's key"),
        (b"/v2/auth/users", "user"),
        (b"/v2/auth/roles", "role"),
        (b"/v2/auth/enable", "access control"),
        (b"/v2/members", "member"),
        (b"/muster/v1/members", "member"),
        (b"/muster/v1/leader", "leader"),
        (b"/muster/v1/backup", "backup"),
        (b"/muster/v1/restore", "restore"),
        (b"/config", "setting"),
    ];
    subjects.iter().find(|(prefix, _)| path.starts_with(prefix)).map_or("page", |(_, subject)| subject)
}

#[cfg(test)]
mod tests {
    use muster_keyspace::{Key, WriteContent};

    use super::*;

    #[test]
    fn command_description_has_action_and_condition_but_no_values() {
        let key = || Key::parse(b"/a").unwrap();
        let content = |refresh| WriteContent { value: b"secret".to_vec().into(), ttl: None, refresh };
        let compare = CompareCondition { value: Some(b"secret".to_vec().into()), index: None };
        let describe = |command: &Command| describe_command(command);
        assert_eq!(describe(&Command::Set { key: key(), dir: false, content: content(false) }), ("set", ""));
        let swap = Command::CompareAndSwap { key: key(), compare, content: content(true) };
        assert_eq!(describe(&swap), ("compareAndSwap", "prevValue"));
        assert!(swap.refreshed_key().is_some());
        let whole = Command::Delete { key: key(), dir: false, recursive: true };
        assert_eq!(describe(&whole), ("delete", "recursive"));
    }

    #[test]
    fn paths_map_to_action_names() {
        assert_eq!(audit_action_for_path(b"/v2/auth/users/ann"), "user");
        assert_eq!(audit_action_for_path(b"/muster/v1/restore/7/commit"), "restore");
        assert_eq!(audit_action_for_path(b"/muster/v1/join"), "page");
        assert_eq!(audit_action_for_path(b"/muster/v1/authority/key"), "authority's key");
        assert_eq!(audit_action_for_path(b"/muster/v1/authority"), "page");
    }
}
