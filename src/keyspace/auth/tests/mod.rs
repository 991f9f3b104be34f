mod naive;

use muster_base::clock::LogEntryTimestamp;

use super::*;
use crate::{AppliedCommand, Command, Keyspace, OperationCount};

fn hash(text: &str) -> Option<PasswordHash> {
    Some(PasswordHash::new(text))
}

fn to_strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|text| text.to_string()).collect()
}

fn create_user(name: &str, roles: &[&str]) -> AuthCommand {
    let name = name.to_string();
    if roles.is_empty() {
        AuthCommand::PutUser { name, hash: hash("h"), roles: None }
    } else {
        AuthCommand::CreateUser { name, hash: hash("h"), roles: to_strings(roles) }
    }
}

fn update_user(name: &str, grant: &[&str], revoke: &[&str]) -> AuthCommand {
    AuthCommand::UpdateUser {
        name: name.into(),
        hash: None,
        grant: to_strings(grant),
        revoke: to_strings(revoke),
    }
}

fn permissions_for(read: &[&str], write: &[&str]) -> Permissions {
    Permissions { read: Some(to_strings(read)), write: Some(to_strings(write)) }
}

fn create_role(name: &str, read: &[&str], write: &[&str]) -> AuthCommand {
    let role = StoredRole { permissions: permissions_for(read, write), ..StoredRole::default() };
    AuthCommand::CreateRole { name: name.into(), role }
}

fn delete_user(name: &str) -> AuthCommand {
    AuthCommand::DeleteUser { name: name.into() }
}

struct Fixture(Keyspace);

impl Fixture {
    fn new() -> Self {
        Self(Keyspace::new(1000))
    }

    fn apply(&mut self, command: AuthCommand) -> Result<AuthChange, AuthError> {
        let command = Command::Auth(Box::new(command));
        let AppliedCommand { output, index } =
            self.0.apply(&command, LogEntryTimestamp::default(), &mut Vec::new()).unwrap();
        assert_eq!(index, self.0.index());
        output.into_auth().expect("an answer")
    }

    /// Applies the commands and asserts that each succeeds.
    fn apply_all(&mut self, commands: impl IntoIterator<Item = AuthCommand>) -> &mut Self {
        for command in commands {
            let shown = format!("{command:?}");
            assert!(self.apply(command).is_ok(), "{shown}");
        }
        self
    }

    fn apply_err(&mut self, command: AuthCommand) -> AuthError {
        self.apply(command).unwrap_err()
    }

    fn roles(&self, name: &str) -> Vec<String> {
        let (name, user) = self.0.auth().user(name.as_bytes()).unwrap();
        user.roles(name).map(str::to_string).collect()
    }

    fn allows(&self, principal: Principal, path: &str, recursive: bool, write: bool) -> bool {
        let access = KeyAccess { path: path.as_bytes(), recursive, write };
        self.0.auth().allows(principal, access, &mut OperationCount::default())
    }
}

#[test]
fn auth_change_advances_the_index_by_one_and_initialization_by_four() {
    let mut f = Fixture::new();
    f.apply_all([create_user("a", &[])]);
    assert_eq!(f.0.index(), 5);
    f.apply_all([create_role("r", &[], &[])]);
    assert_eq!(f.0.index(), 6);
    f.apply_err(create_user("b", &["x"]).clone_without_password());
    f.apply_err(delete_user("nobody"));
    assert_eq!(f.0.index(), 6);
    f.apply_all([delete_user("a")]);
    assert_eq!(f.0.index(), 7);
}

#[test]
fn rejected_delete_initializes_the_auth_state() {
    let mut f = Fixture::new();
    let before = f.0.auth().clone();
    assert_eq!(f.apply_err(delete_user("a")), AuthError::NoUserToRemove { name: "a".into() });
    assert_eq!((f.0.index(), f.0.auth().is_initialized()), (4, true));
    assert_ne!(*f.0.auth(), before);
    f.apply_err(delete_user("a"));
    assert_eq!(f.0.index(), 4);
}

#[test]
fn failed_preconditions_do_not_advance_the_index() {
    let mut f = Fixture::new();
    assert_eq!(f.apply_err(update_user("a", &["r"], &[])), AuthError::NoUser { name: "a".into() });
    let grant = Some(permissions_for(&["/a"], &[]));
    let update = AuthCommand::UpdateRole { name: "r".into(), grant, revoke: None };
    assert_eq!(f.apply_err(update), AuthError::NoRole { name: "r".into() });
    assert_eq!(f.apply_err(AuthCommand::Enable), AuthError::NoRootUser);
    assert_eq!(f.apply_err(AuthCommand::Disable), AuthError::AlreadyDisabled);
    assert_eq!((f.0.index(), f.0.auth().is_initialized()), (0, false));
}

#[test]
fn enabling_makes_the_guest_role_when_it_is_missing() {
    let mut f = Fixture::new();
    f.apply_all([create_user("root", &[]), AuthCommand::Enable]);
    assert_eq!(f.0.index(), 7);
    assert!(f.0.auth().is_enabled());
    assert_eq!(f.0.auth().role_names(), ["guest", "root"]);
    assert!(f.allows(Principal::Guest, "/a", false, true));
    assert_eq!(f.apply_err(AuthCommand::Enable), AuthError::AlreadyEnabled);
    assert_eq!(f.apply_err(delete_user("root")), AuthError::RootNeeded);
    f.apply_all([AuthCommand::Disable, AuthCommand::Enable]);
    assert_eq!(f.0.index(), 9);
}

#[test]
fn root_user_always_has_the_root_role() {
    let mut f = Fixture::new();
    f.apply_all([create_user("root", &["a"])]);
    assert_eq!(f.roles("root"), ["a", "root"]);
    f.apply_all([update_user("root", &[], &["root"]), update_user("root", &[], &["root"])]);
    assert_eq!(f.roles("root"), ["a", "root"]);
    std::assert_matches!(f.apply_err(update_user("root", &["root"], &[])), AuthError::RoleGranted { .. });
    assert!(f.0.auth().is_root("root"));
}

#[test]
fn duplicate_grant_or_revoke_is_rejected() {
    let mut f = Fixture::new();
    f.apply_all([create_user("a", &["y", "x", "x"])]);
    assert_eq!(f.roles("a"), ["y", "x", "x"]);
    f.apply_all([update_user("a", &["b"], &["y"])]);
    assert_eq!(f.roles("a"), ["b", "x"]);
    let again = f.apply_err(update_user("a", &["x"], &[]));
    assert_eq!(again, AuthError::RoleGranted { user: "a".into(), role: "x".into() });
    let never = f.apply_err(update_user("a", &[], &["n"]));
    assert_eq!(never, AuthError::RoleNotGranted { user: "a".into(), role: "n".into() });
    assert_eq!(f.apply_err(update_user("a", &["n"], &["n"])), AuthError::UserUnchanged);
}

#[test]
fn empty_update_of_a_user_without_roles_succeeds_once() {
    let mut f = Fixture::new();
    let nothing = || AuthCommand::PutUser { name: "a".into(), hash: None, roles: None };
    assert_eq!(f.apply_err(nothing()), AuthError::EmptyPassword { name: "a".into() });
    f.apply_all([create_user("a", &[]), nothing()]);
    assert_eq!(f.apply_err(nothing()), AuthError::UserUnchanged);
    let other = AuthCommand::PutUser { name: "a".into(), hash: hash("other"), roles: None };
    assert_eq!(
        f.apply(other),
        Ok(AuthChange::User { name: "a".into(), roles: Some(vec![]), created: false })
    );
    assert_eq!(f.0.auth().user(b"a").unwrap().1.hash.as_str(), "other");
}

#[test]
fn role_update_sorts_permissions_and_rejects_duplicates() {
    let mut f = Fixture::new();
    f.apply_all([create_role("r", &["/b", "/a"], &[])]);
    let update = |grant, revoke| AuthCommand::UpdateRole { name: "r".into(), grant, revoke };
    let duplicate = f.apply_err(update(Some(permissions_for(&["/a"], &[])), None));
    assert_eq!(duplicate, AuthError::ReadGranted { pattern: "/a".into() });
    f.apply_all([update(None, Some(permissions_for(&["/none"], &[])))]);
    assert_eq!(f.0.auth().role(b"r").unwrap().permissions, permissions_for(&["/a", "/b"], &[]));
    assert_eq!(f.apply_err(update(None, Some(permissions_for(&["/none"], &[])))), AuthError::RoleUnchanged);
    f.apply_all([update(Some(permissions_for(&[], &["/w"])), Some(permissions_for(&["/a"], &[])))]);
    assert_eq!(f.0.auth().role(b"r").unwrap().permissions, permissions_for(&["/b"], &["/w"]));
    for command in [create_role("root", &[], &[]), AuthCommand::DeleteRole { name: "root".into() }] {
        assert_eq!(f.apply_err(command), AuthError::RootRole);
    }
}

#[test]
fn patterns_match_by_prefix_or_exactly() {
    let mut f = Fixture::new();
    f.apply_all([create_role("r", &["/x/*", "/exact", ""], &["/w*"]), create_user("a", &["missing", "r"])]);
    let a = Principal::User("a");
    assert!(f.allows(a, "/x/y", false, false) && f.allows(a, "/x/y/z", true, false));
    assert!(!f.allows(a, "/x", false, false), "the prefix ends in a slash");
    assert!(f.allows(a, "/x/", true, false) && !f.allows(a, "/x", true, false));
    assert!(f.allows(a, "/exact", false, false) && !f.allows(a, "/exact/", false, false));
    assert!(!f.allows(a, "/exact", true, false), "a whole directory needs a star");
    assert!(f.allows(a, "/wxyz", true, true) && !f.allows(a, "/wxyz", false, false));
    assert!(!f.allows(a, "/x/y", false, true));
    assert!(!f.allows(a, "", false, false), "an empty pattern means nothing");
}

#[test]
fn inner_wildcard_applies_only_below_muster() {
    let mut f = Fixture::new();
    let own = ["/muster/heartbeats/*/m1", "/muster/reboot/*/requests/*"];
    f.apply_all([create_role("r", &own, &["/app/*/m1"]), create_user("a", &["r"])]);
    let reads = |path: &str, recursive: bool| f.allows(Principal::User("a"), path, recursive, false);
    assert!(reads("/muster/heartbeats/web/m1", false) && reads("/muster/heartbeats/*/m1", false));
    for other in ["web/m2", "web/m10", "web/m1/x", "web/m1/", "m1", "/m1", "a/b/m1", ""] {
        assert!(!reads(&format!("/muster/heartbeats/{other}"), false), "{other}");
    }
    assert!(!reads("/muster/heartbeats/web/m1", true), "a whole directory needs a star at the end");
    assert!(reads("/muster/reboot/db/requests/m1", true) && !reads("/muster/reboot/db/requests", true));
    assert!(!reads("/muster/reboot/db/holders/m1", false) && !reads("/muster/reboot/requests/m1", false));
    let writes = |path: &str| f.allows(Principal::User("a"), path, false, true);
    assert!(writes("/app/*/m1") && !writes("/app/web/m1"));
}

#[test]
fn write_permission_below_a_muster_directory_cannot_replace_it() {
    let mut f = Fixture::new();
    let all = ["/muster/schedule/*", "/app/*"];
    f.apply_all([create_role("r", &all, &all), create_user("a", &["r"])]);
    let may = |path: &str, write: bool| f.allows(Principal::User("a"), path, false, write);
    for directory in ["/muster/schedule/", "/muster/schedule//", "/muster/schedule/./"] {
        assert!(!may(directory, true) && may(directory, false), "{directory}");
    }
    assert!(may("/muster/schedule/m1", true) && may("/muster/schedule//m1", true));
    assert!(may("/app/", true), "as in etcd");
}

#[test]
fn guest_role_applies_only_to_guests() {
    let mut f = Fixture::new();
    assert!(!f.allows(Principal::Guest, "/a", false, false), "there is no such role yet");
    f.apply_all([create_role("guest", &["/a"], &[]), create_user("a", &[])]);
    assert!(f.allows(Principal::Guest, "/a", true, false), "to a guest a star makes no difference");
    assert!(!f.allows(Principal::User("a"), "/a", false, false));
    assert!(!f.allows(Principal::User("nobody"), "/a", false, false));
}

#[test]
fn hidden_names_are_left_out_of_lists() {
    let mut f = Fixture::new();
    f.apply_all([
        create_user("_u", &[]),
        create_user("b", &[]),
        create_user("a", &[]),
        create_role("_r", &[], &[]),
        create_role("z", &[], &[]),
    ]);
    assert_eq!(f.0.auth().users().map(|(name, _)| name).collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(f.0.auth().role_names(), ["root", "z"]);
    assert!(f.0.auth().user(b"_u").is_some() && f.0.auth().role(b"_r").is_some());
    assert!(f.0.auth().user(b"\xff").is_none());
}

#[test]
fn hashes_do_not_show_in_logs() {
    assert!(!format!("{:?}", create_user("a", &["r"])).contains("\"h\""));
}

#[test]
fn snapshot_restores_the_auth_state() {
    let mut f = Fixture::new();
    f.apply_all([
        create_user("root", &[]),
        create_role("r", &["/a"], &[]),
        create_user("a", &["r"]),
        AuthCommand::Enable,
    ]);
    let mut restored = Keyspace::new(1000);
    f.0.snapshot().records().for_each(|record| restored.load_record(record).unwrap());
    assert_eq!(restored.auth(), f.0.auth());
    assert_eq!(restored.counters(), f.0.counters());
}

impl AuthCommand {
    fn clone_without_password(&self) -> Self {
        match self.clone() {
            Self::CreateUser { name, roles, .. } => Self::CreateUser { name, hash: None, roles },
            other => other,
        }
    }
}

#[test]
fn record_size_limit_rejects_growth_but_allows_shrinking() {
    let mut fixture = Fixture::new();
    let patterns = |from: usize| -> Vec<String> {
        (from..from + 1000).map(|number| format!("/{number:04}{}", "x".repeat(1000))).collect()
    };
    let grant = |from: usize| AuthCommand::UpdateRole {
        name: "large".into(),
        grant: Some(Permissions { read: Some(patterns(from)), write: None }),
        revoke: None,
    };
    fixture.apply_all([create_role("large", &[], &[]), create_user("one", &["a"])]);
    let granted = (0..).take_while(|round| fixture.apply(grant(round * 1000)).is_ok()).count();
    assert_eq!(granted, MAX_AUTH_STATE_BYTES / 1_013_000);
    // The size estimate is an upper bound on the encoded size.
    let auth = fixture.0.auth().clone();
    let encoded = muster_format::encode(&*auth).unwrap().len();
    assert!(
        encoded <= auth.approx_bytes() && auth.approx_bytes() <= MAX_AUTH_STATE_BYTES,
        "{encoded}, {}",
        auth.approx_bytes()
    );
    let index = fixture.0.index();
    let large = "y".repeat(1_000_000);
    for refused in [
        grant(50_000),
        create_user(&large, &["a"]),
        create_role(&large, &[], &[]),
        update_user("one", &[&large], &[]),
    ] {
        assert_eq!(fixture.apply(refused), Err(AuthError::TooLarge));
    }
    assert_eq!((fixture.0.index(), fixture.0.auth().clone()), (index, auth), "nothing has changed");
    let revoke = AuthCommand::UpdateRole {
        name: "large".into(),
        grant: None,
        revoke: Some(Permissions { read: Some(patterns(0)), write: None }),
    };
    let password =
        AuthCommand::UpdateUser { name: "one".into(), hash: hash("i"), grant: vec![], revoke: vec![] };
    fixture.apply_all([
        create_user("two", &["a"]),
        password,
        delete_user("two"),
        revoke,
        create_user(&large, &["a"]),
    ]);
}
