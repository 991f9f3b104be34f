//! The commands and records that version 0.2 added, for the format compatibility tests in `recorded`.

use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};
use muster_keyspace::auth::PasswordHash;
use muster_keyspace::v3::auth::{TokenKey, V3AuthCommand, V3Permission, V3Principal};
use muster_keyspace::v3::{V3Command, V3Record, V3Request};
use muster_keyspace::{Command, Keyspace, KeyspaceRecord};
use muster_proto::{
    AlarmAction, AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnOperation, TxnRequest,
};

pub(crate) fn auth_commands() -> Vec<V3AuthCommand> {
    let (name, role) = (|| "ann".to_string(), || "reader".to_string());
    let hash = || PasswordHash::new("$2a$10$hash");
    let permission = V3Permission { key: "a".into(), range_end: "b".into(), read: true, write: false };
    vec![
        V3AuthCommand::Enable,
        V3AuthCommand::Disable,
        V3AuthCommand::DeleteUser { name: name() },
        V3AuthCommand::DeleteRole { name: role() },
        V3AuthCommand::RevokeRole { user: name(), role: role() },
        V3AuthCommand::RevokePermission { role: role(), key: "a".into(), range_end: "b".into() },
        V3AuthCommand::AddUser { name: name(), hash: Some(hash()) },
        V3AuthCommand::ChangePassword { name: name(), hash: hash() },
        V3AuthCommand::AddRole { name: role() },
        V3AuthCommand::GrantRole { user: name(), role: role() },
        V3AuthCommand::GrantPermission { role: role(), permission },
        V3AuthCommand::InitTokenKey(TokenKey([7; 32])),
    ]
}

pub(crate) fn requests() -> Vec<V3Request> {
    let put = |key: &'static str, lease| PutRequest {
        key: key.into(),
        value: "value".into(),
        lease,
        ..PutRequest::default()
    };
    let success = vec![RequestOp { request: Some(TxnOperation::Put(put("leased", 9))) }];
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::NoSpace.into());
    let mut requests = vec![
        V3Request::Put(put("old", 0)),
        V3Request::Put(put("deleted", 0)),
        V3Request::Compact(CompactionRequest { revision: 3, physical: false }),
        V3Request::LeaseGrant(LeaseGrantRequest { ttl: 60, id: 9 }),
        V3Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 9 }),
        V3Request::LeaseRevoke(LeaseRevokeRequest { id: 8 }),
        V3Request::Txn(TxnRequest { success, ..TxnRequest::default() }),
        V3Request::DeleteRange(DeleteRangeRequest { key: "deleted".into(), ..DeleteRangeRequest::default() }),
        V3Request::Alarm(AlarmRequest { action, member_id: 1, alarm }),
    ];
    requests.extend(auth_commands().into_iter().map(V3Request::Auth));
    requests
}

pub(crate) fn principals() -> Vec<V3Principal> {
    vec![V3Principal::Anonymous, V3Principal::User("ann".into()), V3Principal::Unrestricted]
}

pub(crate) fn commands() -> Vec<Command> {
    let senders = principals().into_iter().cycle();
    let v3 = |(request, user)| Command::V3(Box::new(V3Command { request, user }));
    let author = Command::Author { user: Some("ann".into()) };
    requests().into_iter().zip(senders).map(v3).chain([author]).collect()
}

/// Returns the v3 records of a keyspace that has applied every command.
pub(crate) fn v3_records() -> Vec<V3Record> {
    let mut keyspace = Keyspace::new(3);
    let at = LogEntryTimestamp { clock: NANOS_PER_SECOND, wall: 1_790_000_000 * NANOS_PER_SECOND };
    for command in commands() {
        keyspace.apply(&command, at, &mut Vec::new()).expect("a v3 error is part of the result");
    }
    let only_v3 = |record| match record {
        KeyspaceRecord::V3(record) => Some(record),
        _ => None,
    };
    keyspace.snapshot().records().filter_map(only_v3).collect()
}

pub(crate) fn records() -> Vec<KeyspaceRecord> {
    v3_records().into_iter().map(KeyspaceRecord::V3).collect()
}
