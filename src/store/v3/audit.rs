//! Writes v3 changes to the audit log while either API has auth enabled. Values and passwords are never logged.

use muster_keyspace::v3::auth::V3AuthCommand;
use muster_keyspace::v3::{V3Request, V3Response};
use muster_proto::{Code, TxnOperation, TxnRequest, V3Error};

use super::call::V3Call;
use crate::access::audit::{AuditEntry, AuditOutcome, PendingAuditEntry, QUEUE_FULL_MESSAGE, is_human_user};

/// Length at which the description of a request's keys is cut off.
const MAX_KEY_DESCRIPTION_BYTES: usize = 8 << 10;

/// v3 methods whose denied calls are not audited, because they only read. `Snapshot` also only reads, but is audited.
const READ_ONLY_METHODS: [&str; 17] = [
    "Range",
    "Watch",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "Status",
    "Alarm",
    "Hash",
    "HashKV",
    "Leader",
    "Observe",
    "AuthStatus",
    "Authenticate",
    "UserGet",
    "UserList",
    "RoleGet",
    "RoleList",
];

impl PendingAuditEntry<'_> {
    /// Logs the entry with the request's outcome. `Ok` holds the v3 revision after the request, or 0 if none applies.
    pub(crate) fn finish(mut self, result: Result<i64, &V3Error>) {
        let Some(line) = &mut self.line else { return };
        line.0.index = result.map_or(0, i64::cast_unsigned);
        line.0.outcome = match result {
            Ok(_) => AuditOutcome::Done,
            Err(V3Error::Timeout | V3Error::Stopped) => AuditOutcome::Unknown,
            Err(error) if is_denial(error) => AuditOutcome::Denied,
            Err(_) => AuditOutcome::Refused,
        };
    }

    /// Logs the entry with the result of a v3 write. If a transaction's comparison failed, the entry records that.
    pub(crate) fn finish_write(mut self, result: Result<&V3Response, &V3Error>) {
        let Some(line) = &mut self.line else { return };
        let header = match result {
            Err(error) => return self.finish(Err(error)),
            Ok(V3Response::Txn(txn)) => {
                line.0.condition = if txn.succeeded { line.0.condition } else { "compare failed" };
                txn.header.as_ref()
            }
            Ok(V3Response::Put(put)) => put.header.as_ref(),
            Ok(V3Response::DeleteRange(delete)) => delete.header.as_ref(),
            Ok(V3Response::LeaseRevoke(revoke)) => revoke.header.as_ref(),
            Ok(V3Response::LeaseGrant(grant)) => {
                line.0.key = format!("{:x}", grant.id);
                None
            }
            Ok(_) => None,
        };
        self.finish(Ok(header.map_or(0, |header| header.revision)));
    }
}

fn is_denial(error: &V3Error) -> bool {
    use V3Error::{AuthFailed, InvalidAuthToken, PermissionDenied, UserEmpty};
    matches!(error, PermissionDenied | UserEmpty | InvalidAuthToken | AuthFailed)
}

impl V3Call {
    /// Reserves the audit entry of a write that is about to be proposed.
    pub(super) async fn audit_write(&self, request: &V3Request) -> Result<PendingAuditEntry<'_>, V3Error> {
        let enables_auth = matches!(request, V3Request::Auth(V3AuthCommand::Enable));
        let is_refresh = matches!(request, V3Request::LeaseKeepAlive(_));
        if !self.store.audit().should_log(is_refresh) || !(enables_auth || self.store.is_any_auth_enabled()) {
            return Ok(self.noop_audit_entry());
        }
        let has_compares = matches!(request, V3Request::Txn(txn) if !txn.compare.is_empty());
        let (action, subject) = describe(request);
        Box::pin(self.reserve_audit_entry(action, subject, if has_compares { "compare" } else { "" }, true))
            .await
    }

    /// Runs and audits an operation that is not a v3 write, such as a member change.
    pub(super) async fn run_audited<T>(
        &self,
        action: &'static str,
        subject: String,
        operation: impl Future<Output = Result<T, V3Error>>,
    ) -> Result<T, V3Error> {
        let entry = match self.should_audit() {
            true => self.reserve_audit_entry(action, subject, "", true).await?,
            false => self.noop_audit_entry(),
        };
        let result = operation.await;
        entry.finish(result.as_ref().map(|_| 0));
        result
    }

    /// Audits a call that was denied before its request body was read. Skips read-only methods.
    pub(super) async fn audit_denial(&self, error: &V3Error) {
        let is_read = self.method.rsplit('/').next().is_some_and(|name| READ_ONLY_METHODS.contains(&name));
        if !is_read
            && self.should_audit()
            && let Ok(entry) = self.reserve_audit_entry("v3 call", self.method.into(), "", false).await
        {
            entry.finish(Err(if is_denial(error) { error } else { &V3Error::PermissionDenied }));
        }
    }

    fn should_audit(&self) -> bool {
        self.store.audit().should_log(false) && self.store.is_any_auth_enabled()
    }

    fn noop_audit_entry(&self) -> PendingAuditEntry<'_> {
        PendingAuditEntry { audit: self.store.audit(), line: None }
    }

    /// Reserves space for an entry in the audit queue. If the queue is full and `may_wait` is set, a human user's
    /// request waits for space and fails after a timeout.
    async fn reserve_audit_entry(
        &self,
        action: &'static str,
        mut subject: String,
        condition: &'static str,
        may_wait: bool,
    ) -> Result<PendingAuditEntry<'_>, V3Error> {
        let certificate_name = || self.certificate.as_ref()?.common_name.as_deref();
        let user = self.caller().map_or_else(|_| certificate_name(), |caller| caller.user_name());
        let audit = self.store.audit();
        let permit = audit
            .reserve_queue_slot(may_wait && is_human_user(user))
            .await
            .map_err(|_| V3Error::Other(Code::Unavailable, QUEUE_FULL_MESSAGE.into()))?;
        subject.truncate(subject.floor_char_boundary(MAX_KEY_DESCRIPTION_BYTES));
        subject.shrink_to_fit();
        let entry = AuditEntry {
            user: user.map(Into::into),
            client_address: self.peer,
            method: self.method.into(),
            action,
            key: subject,
            condition,
            outcome: AuditOutcome::Unknown,
            index: 0,
        };
        Ok(PendingAuditEntry { audit, line: permit.map(|permit| Box::new((entry, permit))) })
    }
}

/// Returns the audit log's action name for a request, and a description of the keys or other objects it affects.
fn describe(request: &V3Request) -> (&'static str, String) {
    match request {
        V3Request::Put(put) => ("v3 put", describe_range(&put.key, b"")),
        V3Request::DeleteRange(delete) => ("v3 delete", describe_range(&delete.key, &delete.range_end)),
        V3Request::Txn(txn) => {
            let mut writes = Vec::new();
            describe_txn_writes(txn, "", &mut writes);
            ("v3 txn", writes.join(", "))
        }
        V3Request::Compact(compaction) => ("v3 compact", compaction.revision.to_string()),
        V3Request::LeaseGrant(grant) => ("v3 lease grant", format!("{:x}", grant.id)),
        V3Request::LeaseRevoke(revoke) => ("v3 lease revoke", format!("{:x}", revoke.id)),
        V3Request::LeaseKeepAlive(renewal) => ("v3 lease keep-alive", format!("{:x}", renewal.id)),
        V3Request::Alarm(alarm) => ("v3 alarm", format!("{:?} {:?}", alarm.action(), alarm.alarm())),
        V3Request::Auth(command) => describe_auth_command(command),
    }
}

fn describe_auth_command(command: &V3AuthCommand) -> (&'static str, String) {
    use V3AuthCommand as C;
    match command {
        C::Enable => ("v3 auth", "enable".into()),
        C::Disable => ("v3 auth", "disable".into()),
        C::InitTokenKey(_) => ("v3 auth", "token key".into()),
        C::AddUser { name, .. } => ("v3 user add", name.clone()),
        C::DeleteUser { name } => ("v3 user delete", name.clone()),
        C::ChangePassword { name, .. } => ("v3 user passwd", name.clone()),
        C::GrantRole { user, role } => ("v3 user grant-role", format!("{user} {role}")),
        C::RevokeRole { user, role } => ("v3 user revoke-role", format!("{user} {role}")),
        C::AddRole { name } => ("v3 role add", name.clone()),
        C::DeleteRole { name } => ("v3 role delete", name.clone()),
        C::GrantPermission { role, permission } => {
            let [read, write] = [(permission.read, "read"), (permission.write, "write")]
                .map(|(is_granted, word)| if is_granted { word } else { "" });
            let range = describe_range(&permission.key, &permission.range_end);
            ("v3 role grant-permission", format!("{role} {read}{write} {range}"))
        }
        C::RevokePermission { role, key, range_end } => {
            ("v3 role revoke-permission", format!("{role} {}", describe_range(key, range_end)))
        }
    }
}

fn describe_txn_writes(txn: &TxnRequest, prefix: &str, writes: &mut Vec<String>) {
    for (prefix, branch) in [(prefix, &txn.success), ("else ", &txn.failure)] {
        for operation in branch.iter().filter_map(|op| op.request.as_ref()) {
            match operation {
                TxnOperation::Range(_) => {}
                TxnOperation::Put(put) => {
                    writes.push(format!("{prefix}put {}", describe_range(&put.key, b"")))
                }
                TxnOperation::DeleteRange(delete) => {
                    writes.push(format!("{prefix}delete {}", describe_range(&delete.key, &delete.range_end)));
                }
                TxnOperation::Txn(nested) => describe_txn_writes(nested, prefix, writes),
            }
        }
    }
}

fn describe_range(key: &[u8], range_end: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    match range_end {
        [] => key.into(),
        [0] => format!("[{key}, …)"),
        end => format!("[{key}, {})", String::from_utf8_lossy(end)),
    }
}

#[cfg(test)]
mod tests {
    use muster_proto::{DeleteRangeRequest, PutRequest, RequestOp};

    use super::*;

    #[test]
    fn a_transaction_is_described_by_its_keys_only() {
        let op = |operation| vec![RequestOp { request: Some(operation) }];
        let put = PutRequest { key: "a".into(), value: "secret".into(), ..Default::default() };
        let delete = DeleteRangeRequest { key: "b".into(), range_end: "c".into(), prev_kv: false };
        let nested = TxnRequest { success: op(TxnOperation::DeleteRange(delete)), ..Default::default() };
        let txn = TxnRequest {
            compare: vec![],
            success: op(TxnOperation::Put(put)),
            failure: op(TxnOperation::Txn(nested)),
        };
        assert_eq!(describe(&V3Request::Txn(txn)), ("v3 txn", "put a, else delete [b, c)".into()));
    }
}
