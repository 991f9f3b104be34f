use proptest::prelude::*;

use muster_base::clock::LogEntryTimestamp;
use muster_proto::{
    Compare, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnOperation, TxnRequest,
};

use super::RangeAccess::{Read, Write};
use super::*;
use crate::auth::AuthCommand;
use crate::v3::{V3Command, V3Request};
use crate::{Command, Keyspace};

fn add_user(name: &str) -> V3AuthCommand {
    V3AuthCommand::AddUser { name: name.into(), hash: Some(PasswordHash::new("v3")) }
}

fn grant_role(user: &str, role: &str) -> V3AuthCommand {
    V3AuthCommand::GrantRole { user: user.into(), role: role.into() }
}

fn grant_permission(role: &str, key: &[u8], range_end: &[u8], read: bool, write: bool) -> V3AuthCommand {
    let permission = V3Permission { key: key.into(), range_end: range_end.into(), read, write };
    V3AuthCommand::GrantPermission { role: role.into(), permission }
}

/// Returns commands that create the users `root` and `ann` and enable auth. `ann` gets the empty roles `a` and `b`.
fn enable_auth_commands() -> Vec<V3AuthCommand> {
    let roles = ["a", "b"]
        .into_iter()
        .flat_map(|role| [V3AuthCommand::AddRole { name: role.into() }, grant_role("ann", role)]);
    [add_user("root"), grant_role("root", "root"), add_user("ann"), V3AuthCommand::Enable]
        .into_iter()
        .chain(roles)
        .collect()
}

fn state_with_auth_enabled() -> V3AuthState {
    let mut state = V3AuthState::default();
    enable_auth_commands().iter().for_each(|command| state.apply(command).unwrap());
    state
}

fn ann_principal() -> V3Principal {
    V3Principal::User("ann".into())
}

fn apply(keyspace: &mut Keyspace, user: V3Principal, request: V3Request) -> Result<(), V3Error> {
    let command = Command::V3(Box::new(V3Command { request, user }));
    let applied = keyspace.apply(&command, LogEntryTimestamp { clock: 1, wall: 1 }, &mut Vec::new());
    applied.unwrap().output.into_v3().unwrap().map(drop)
}

fn put(key: &'static str, lease: i64, prev_kv: bool) -> PutRequest {
    PutRequest { key: key.into(), lease, prev_kv, ..Default::default() }
}

#[test]
fn refused_commands_change_nothing() {
    let mut state = V3AuthState::default();
    assert_eq!(state.apply(&V3AuthCommand::Enable), Err(V3Error::RootUserMissing));
    state.apply(&add_user("root")).unwrap();
    assert_eq!(state.apply(&V3AuthCommand::Enable), Err(V3Error::RootRoleMissing));
    let mut state = state_with_auth_enabled();
    let revoke = |user: &str, role: &str| V3AuthCommand::RevokeRole { user: user.into(), role: role.into() };
    for (command, error) in [
        (add_user(""), V3Error::UserEmpty),
        (add_user("ann"), V3Error::UserExists),
        (V3AuthCommand::DeleteUser { name: "root".into() }, V3Error::InvalidAuthManagement),
        (V3AuthCommand::DeleteRole { name: "root".into() }, V3Error::InvalidAuthManagement),
        (revoke("root", "root"), V3Error::InvalidAuthManagement),
        (revoke("root", "a"), V3Error::RoleNotGranted),
        (grant_role("bob", "a"), V3Error::UserNotFound),
        (grant_role("ann", "c"), V3Error::RoleNotFound),
        (
            V3AuthCommand::RevokePermission { role: "a".into(), key: "k".into(), range_end: "".into() },
            V3Error::PermissionNotGranted,
        ),
    ] {
        assert_eq!(state.apply(&command), Err(error));
    }
    assert_eq!(
        state.apply(&add_user(&"x".repeat(MAX_AUTH_STATE_BYTES))).unwrap_err().code(),
        Code::ResourceExhausted
    );
    assert_eq!(state, state_with_auth_enabled());
}

proptest! {
    /// Range bounds use only the byte values 0 to 2, so it is enough to check all keys of up to three such bytes.
    #[test]
    fn merged_ranges_match_a_check_of_every_key(
        grants in prop::collection::vec((any::<bool>(), short_key(), short_key(), any::<bool>()), 0..8),
        key in short_key(),
        range_end in short_key(),
    ) {
        let contains = |start: &[u8], end: &[u8], key: &[u8]| match end {
            [] => key == start,
            [0] => key >= start,
            _ => start <= key && key < end,
        };
        let mut state = state_with_auth_enabled();
        for (is_first_role, start, end, write) in &grants {
            state.apply(&grant_permission(if *is_first_role { "a" } else { "b" }, start, end, true, *write)).unwrap();
        }
        let state: V3AuthState = muster_format::decode(&muster_format::encode(&[state]).unwrap())
            .map(|[state]: [V3AuthState; 1]| state)
            .unwrap();
        let permissions: Vec<_> = ["a", "b"].iter().flat_map(|name| state.role(name).unwrap().permissions()).collect();
        let is_writable = |key: &[u8]| permissions.iter().any(|p| p.write && contains(&p.key, &p.range_end, key));
        let all_keys = (0..27u8).flat_map(|n| (0..=3).map(move |length| [n / 9, n / 3 % 3, n % 3][..length].to_vec()));
        let in_range: Vec<_> = all_keys.filter(|k| contains(&key, &range_end, k)).collect();
        let expected = is_writable(&key) && in_range.iter().all(|key| is_writable(key));
        prop_assert_eq!(state.rights(&ann_principal(), false).check_range(Write, &key, &range_end).is_ok(), expected);
    }
}

#[test]
fn a_check_visits_each_lease_once_and_is_limited_only_before_the_commit() {
    let mut keyspace = Keyspace::new(10);
    let keys = Vec::from_iter((0..1000).map(|number| format!("k{number:03}")));
    let puts = |lease| {
        let put =
            |key: &String| TxnOperation::Put(PutRequest { key: key.clone().into(), ..put("", lease, false) });
        let success = keys.iter().map(|key| RequestOp { request: Some(put(key)) }).collect();
        V3Request::Txn(TxnRequest { success, ..Default::default() })
    };
    // The two roles take turns, so their adjacent ranges cannot be merged.
    let grants = keys.windows(2).zip(["a", "b"].into_iter().cycle());
    let grants =
        grants.map(|(pair, role)| grant_permission(role, pair[0].as_bytes(), pair[1].as_bytes(), true, true));
    let auth = enable_auth_commands()
        .into_iter()
        .chain(grants)
        .chain([grant_permission("b", b"k999", b"l", true, true)]);
    for request in auth
        .map(V3Request::Auth)
        .chain([V3Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 }), puts(1)])
    {
        apply(&mut keyspace, V3Principal::Unrestricted, request).unwrap();
    }
    let check = |request: &V3Request| {
        let rights = keyspace.v3().auth().rights(&ann_principal(), false);
        rights.check_request(request, keyspace.v3().leases()).map(|cost| cost.visited_keys)
    };
    assert_eq!([check(&puts(0)), check(&puts(1))], [Ok(2000), Ok(12_000)]);
    let compares = |count| {
        let compare =
            vec![Compare { key: "k000".into(), range_end: "l".into(), ..Default::default() }; count];
        V3Request::Txn(TxnRequest { compare, ..Default::default() })
    };
    assert_eq!(check(&compares(500)), Ok(1_000_000));
    assert!(check(&compares(501)).unwrap_err().to_string().contains("more than 1000000 steps"));
    assert_eq!(apply(&mut keyspace, ann_principal(), compares(501)), Ok(()));
}

fn short_key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(0..3u8, 0..3)
}

#[test]
fn writes_are_checked_when_they_are_applied() {
    let mut keyspace = Keyspace::new(10);
    let rights =
        [grant_permission("a", b"w", b"x", false, true), grant_permission("b", b"r", b"", true, true)];
    let leases = [1, 2].map(|id| V3Request::LeaseGrant(LeaseGrantRequest { id, ttl: 60 }));
    let keys = [put("r", 1, false), put("secret", 1, false), put("w1", 1, false), put("w2", 2, false)];
    for request in enable_auth_commands()
        .into_iter()
        .chain(rights)
        .map(V3Request::Auth)
        .chain(leases)
        .chain(keys.map(V3Request::Put))
    {
        apply(&mut keyspace, V3Principal::Unrestricted, request).unwrap();
    }
    let branch = |operation| vec![RequestOp { request: Some(operation) }];
    let otherwise = |operation| TxnRequest { failure: branch(operation), ..Default::default() };
    let compare = |key: &'static str| {
        V3Request::Txn(TxnRequest {
            compare: vec![Compare { key: key.into(), ..Default::default() }],
            ..Default::default()
        })
    };
    for (request, is_allowed) in [
        (V3Request::Put(put("w", 2, false)), true),
        (V3Request::Put(put("r", 2, true)), true),
        (V3Request::Put(put("w", 0, true)), false),
        (V3Request::Put(put("w", 1, false)), false),
        (V3Request::Put(put("x", 0, false)), false),
        (compare("r"), true),
        (compare("w"), false),
        (V3Request::Txn(otherwise(TxnOperation::Put(put("w", 1, false)))), false),
        (
            V3Request::Txn(otherwise(TxnOperation::Txn(otherwise(TxnOperation::Put(put("x", 0, false)))))),
            false,
        ),
        (V3Request::LeaseRevoke(LeaseRevokeRequest { id: 1 }), false),
        (V3Request::LeaseRevoke(LeaseRevokeRequest { id: 2 }), true),
        (V3Request::Auth(V3AuthCommand::Disable), false),
    ] {
        assert_eq!(apply(&mut keyspace, V3Principal::Anonymous, request.clone()), Err(V3Error::UserEmpty));
        let expected = if is_allowed { Ok(()) } else { Err(V3Error::PermissionDenied) };
        assert_eq!(apply(&mut keyspace, ann_principal(), request.clone()), expected, "{request:?}");
    }
}

#[test]
fn v2_auth_also_protects_v3_and_only_v2_root_is_cluster_admin() {
    let mut keyspace = Keyspace::new(10);
    let states = |keyspace: &Keyspace| CombinedAuthState {
        v2: keyspace.auth().clone(),
        v3: keyspace.v3().auth().clone(),
    };
    let change_v2 = |keyspace: &mut Keyspace, command| {
        let at = LogEntryTimestamp { clock: 1, wall: 1 };
        keyspace
            .apply(&Command::Auth(Box::new(command)), at, &mut Vec::new())
            .unwrap()
            .output
            .into_auth()
            .unwrap()
            .unwrap();
    };
    for command in [add_user("root"), grant_role("root", "root")] {
        apply(&mut keyspace, V3Principal::Anonymous, V3Request::Auth(command)).unwrap();
    }
    change_v2(
        &mut keyspace,
        AuthCommand::PutUser { name: "root".into(), hash: Some(PasswordHash::new("v2")), roles: None },
    );
    assert_eq!(states(&keyspace).account(UserApiVersion::V2, "root"), None);
    change_v2(&mut keyspace, AuthCommand::Enable);
    assert_eq!(
        apply(&mut keyspace, ann_principal(), V3Request::Put(put("k", 0, false))),
        Err(V3Error::PermissionDenied)
    );

    let auth = states(&keyspace);
    let [v2_root, v3_root] = [UserApiVersion::V2, UserApiVersion::V3]
        .map(|source| ClientIdentity::Account(auth.account(source, "root").unwrap()));
    let certificate = |name: &str| ClientIdentity::Certificate(name.into());
    let can = |identity: &ClientIdentity, on_behalf_of| {
        let principal = auth.principal(identity, on_behalf_of).ok()?;
        let can_read = auth.rights(&principal).check_range(Read, b"k", b"").is_ok();
        Some((can_read, auth.require_cluster_admin(&principal).is_ok()))
    };
    assert_eq!(can(&v2_root, None), Some((true, true)));
    assert_eq!(can(&certificate("root"), None), Some((true, true)));
    assert_eq!(can(&v3_root, None), Some((true, false)));
    assert_eq!(can(&certificate("ann"), None), Some((false, false)));
    assert_eq!(can(&ClientIdentity::Anonymous, None), Some((false, false)));
    assert_eq!(can(&v2_root, Some("ann")), Some((false, false)));
    assert_eq!(can(&v3_root, Some("root")), None);
}
