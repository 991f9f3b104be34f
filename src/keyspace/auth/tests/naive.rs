//! Property tests that compare auth commands and access checks with a reference model.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;

use super::super::*;
use crate::{Blob, OperationCount, OperationCounters};

/// Reference model: maps users to password and roles, and roles to read and write patterns.
#[derive(Debug, Default)]
struct AuthModel {
    users: BTreeMap<String, (&'static str, Option<Vec<String>>)>,
    roles: BTreeMap<String, [Vec<String>; 2]>,
    enabled: bool,
    index: u64,
    used: bool,
}

const NAMES: [&str; 5] = ["root", "guest", "a", "b", "_x"];
const PATTERNS: [&str; 11] = [
    "/*",
    "/a",
    "/a*",
    "/a/*",
    "/b/c",
    "/b/*/c",
    "/muster/*/c",
    "/muster/*/c*",
    "/muster/*/*/d/*",
    "/muster/b/**",
    "/muster*/c",
];

const PATHS: [&str; 20] = [
    "/",
    "/a",
    "/a/",
    "/a/b",
    "/ab",
    "/b/c",
    "/b",
    "/b/x/c",
    "/b/*/c",
    "/muster",
    "/muster/c",
    "/muster/b/c",
    "/muster/b/c/",
    "/muster/b/cd",
    "/muster/b/b/c",
    "/muster//c",
    "/muster/b/a/d",
    "/muster/b/a/d/e/f",
    "/muster/b/*x",
    "/muster/*/c",
];

fn name() -> impl Strategy<Value = String> {
    prop::sample::select(NAMES.to_vec()).prop_map(String::from)
}

fn names() -> impl Strategy<Value = Vec<String>> {
    vec(name(), 0..3)
}

fn patterns() -> impl Strategy<Value = Option<Vec<String>>> {
    let pattern = prop::sample::select(PATTERNS.to_vec()).prop_map(String::from);
    prop::option::weighted(0.7, vec(pattern, 0..3))
}

fn permissions() -> impl Strategy<Value = Permissions> {
    (patterns(), patterns()).prop_map(|(read, write)| Permissions { read, write })
}

fn hash() -> impl Strategy<Value = Option<PasswordHash>> {
    let hash = prop::sample::select(vec!["one", "two"]).prop_map(PasswordHash::new);
    prop::option::weighted(0.8, hash)
}

fn command() -> impl Strategy<Value = AuthCommand> {
    let role = permissions().prop_map(|permissions| StoredRole { permissions, grant: None, revoke: None });
    prop_oneof![
        3 => (name(), hash(), vec(name(), 1..3))
            .prop_map(|(name, hash, roles)| AuthCommand::CreateUser { name, hash, roles }),
        3 => (name(), hash()).prop_map(|(name, hash)| AuthCommand::PutUser { name, hash, roles: None }),
        4 => (name(), hash(), names(), names())
            .prop_map(|(name, hash, grant, revoke)| AuthCommand::UpdateUser { name, hash, grant, revoke }),
        2 => name().prop_map(|name| AuthCommand::DeleteUser { name: Blob::from(name.as_bytes()) }),
        3 => (name(), role).prop_map(|(name, role)| AuthCommand::CreateRole { name, role }),
        4 => (name(), prop::option::of(permissions()), prop::option::of(permissions()))
            .prop_map(|(name, grant, revoke)| AuthCommand::UpdateRole { name, grant, revoke }),
        2 => name().prop_map(|name| AuthCommand::DeleteRole { name: Blob::from(name.as_bytes()) }),
        2 => Just(AuthCommand::Enable),
        1 => Just(AuthCommand::Disable),
    ]
}

/// Returns the items of `old`, with `add` added and `take` removed. Returns `None` if an item of `add` is already
/// present. With `must_exist`, also returns `None` if an item of `take` is absent.
fn add_and_remove(old: &[String], add: &[String], take: &[String], must_exist: bool) -> Option<Vec<String>> {
    let mut set: BTreeSet<String> = old.iter().cloned().collect();
    let added = add.iter().all(|one| set.insert(one.clone()));
    let missing = take.iter().filter(|one| !set.remove(*one)).count();
    (added && (missing == 0 || !must_exist)).then(|| set.into_iter().collect())
}

impl AuthModel {
    fn with_root(name: &str, roles: Option<&Vec<String>>) -> Vec<String> {
        let mut roles = roles.cloned().unwrap_or_default();
        if name == ROOT && !roles.iter().any(|role| role == ROOT) {
            roles.push(ROOT.into());
        }
        roles
    }

    /// Applies the command and returns whether it was accepted.
    fn apply(&mut self, command: &AuthCommand) -> bool {
        let password = |hash: &Option<PasswordHash>| match hash.as_ref().map(PasswordHash::as_str) {
            Some("one") => Some("one"),
            Some(_) => Some("two"),
            None => None,
        };
        let prepared = match command {
            // These cases are rejected before the auth state is initialized.
            AuthCommand::CreateUser { hash: None, .. } => false,
            AuthCommand::CreateRole { name, .. } | AuthCommand::UpdateRole { name, .. } if name == ROOT => {
                false
            }
            AuthCommand::DeleteRole { name } if **name == *ROOT.as_bytes() => false,
            AuthCommand::DeleteUser { name } => !(self.enabled && **name == *ROOT.as_bytes()),
            AuthCommand::PutUser { name, hash, .. } => self.users.contains_key(name) || hash.is_some(),
            AuthCommand::CreateUser { .. }
            | AuthCommand::CreateRole { .. }
            | AuthCommand::DeleteRole { .. } => true,
            AuthCommand::UpdateUser { .. } | AuthCommand::UpdateRole { .. } => true,
            AuthCommand::Enable | AuthCommand::Disable => true,
        };
        if !prepared {
            return false;
        }
        let done = match command {
            AuthCommand::CreateUser { name, hash, roles } => {
                let is_new = !self.users.contains_key(name);
                if let (true, Some(password)) = (is_new, password(hash)) {
                    let roles = Some(Self::with_root(name, Some(roles)));
                    self.users.insert(name.clone(), (password, roles));
                }
                self.initialize();
                is_new
            }
            AuthCommand::PutUser { name, hash, .. } if self.users.contains_key(name) => {
                let (name, hash) = (name.clone(), hash.clone());
                let (grant, revoke) = (Vec::new(), Vec::new());
                return self.apply(&AuthCommand::UpdateUser { name, hash, grant, revoke });
            }
            AuthCommand::PutUser { name, hash, .. } => {
                let roles = (name == ROOT).then(|| vec![ROOT.to_string()]);
                self.users.insert(name.clone(), (password(hash).unwrap_or_default(), roles));
                true
            }
            AuthCommand::UpdateUser { name, hash, grant, revoke } => {
                let Some(user) = self.users.get_mut(name) else { return false };
                let before = Self::with_root(name, user.1.as_ref());
                let Some(roles) = add_and_remove(&before, grant, revoke, true) else { return false };
                let is_same = roles == before && (user.1.is_some() || !before.is_empty());
                if hash.is_none() && is_same {
                    return false;
                }
                *user = (password(hash).unwrap_or(user.0), Some(roles));
                true
            }
            AuthCommand::DeleteUser { name } => {
                let removed = self.users.remove(std::str::from_utf8(name).expect("a name")).is_some();
                self.initialize();
                removed
            }
            AuthCommand::CreateRole { name, role } => {
                let is_new = !self.roles.contains_key(name);
                if is_new {
                    let list = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
                    let rights = [list(&role.permissions.read), list(&role.permissions.write)];
                    self.roles.insert(name.clone(), rights);
                }
                self.initialize();
                is_new
            }
            AuthCommand::UpdateRole { .. } => return self.update_role(command),
            AuthCommand::DeleteRole { name } => {
                let removed = self.roles.remove(std::str::from_utf8(name).expect("a name")).is_some();
                self.initialize();
                removed
            }
            AuthCommand::Enable => {
                let possible = !self.enabled && self.users.contains_key(ROOT);
                if possible && !self.roles.contains_key(GUEST_ROLE) {
                    self.initialize();
                    self.index += 1;
                    self.roles.insert(GUEST_ROLE.into(), [vec!["/*".into()], vec!["/*".into()]]);
                }
                self.enabled |= possible;
                possible
            }
            AuthCommand::Disable => std::mem::take(&mut self.enabled),
        };
        if done {
            self.initialize();
            self.index += 1;
        }
        done
    }

    /// Applies an `UpdateRole` command to the model and removes duplicate key patterns. The model does not track the
    /// order of patterns. It therefore cannot predict whether the real keyspace rejects the update as a no-op.
    fn update_role(&mut self, command: &AuthCommand) -> bool {
        let AuthCommand::UpdateRole { name, grant, revoke } = command else { return false };
        let Some(old) = self.roles.get(name).cloned() else { return false };
        let part = |permissions: &Option<Permissions>, write: bool| {
            let list =
                permissions.as_ref().and_then(|p| if write { p.write.clone() } else { p.read.clone() });
            list.unwrap_or_default()
        };
        let new = |write: bool| {
            add_and_remove(&old[usize::from(write)], &part(grant, write), &part(revoke, write), false)
        };
        let (Some(read), Some(write)) = (new(false), new(true)) else { return false };
        self.roles.insert(name.clone(), [read, write]);
        true
    }

    /// On the first write of a user or role, advances the model's store index by four, as etcd does when it initializes
    /// auth.
    fn initialize(&mut self) {
        if !std::mem::replace(&mut self.used, true) {
            self.index += AUTH_INIT_INDEX_INCREMENT;
        }
    }

    /// Straightforward implementation of the access check.
    fn allows(&self, user_name: Option<&str>, path: &str, recursive: bool, write: bool) -> bool {
        let roles = match user_name {
            None => vec![GUEST_ROLE.to_string()],
            Some(name) => match self.users.get(name) {
                Some((_, roles)) => Self::with_root(name, roles.as_ref()),
                None => return false,
            },
        };
        // Guests need no extra permission for recursive access.
        let recursive = recursive && user_name.is_some();
        let fits = |pattern: &String| match pattern.strip_suffix('*') {
            _ if pattern.starts_with("/muster/") => matches_by_component(pattern, path, recursive),
            Some(begin) => path.starts_with(begin),
            None => !recursive && pattern == path,
        };
        let allows = |role: &String| {
            role == ROOT
                || self.roles.get(role).is_some_and(|rights| rights[usize::from(write)].iter().any(fits))
        };
        roles.iter().any(allows)
    }
}

/// Matches a `/muster/` pattern component by component; `*` matches any component.
fn matches_by_component(pattern: &str, path: &str, recursive: bool) -> bool {
    let (names, found): (Vec<_>, Vec<_>) = (pattern.split('/').collect(), path.split('/').collect());
    let Some((last, names)) = names.split_last() else { return false };
    let Some((inner, rest)) = found.split_at_checked(names.len()) else { return false };
    let same = |(name, found): (&&str, &&str)| name == found || *name == "*" && !found.is_empty();
    let end = match last.strip_suffix('*') {
        Some(begin) => !rest.is_empty() && rest.join("/").starts_with(begin),
        None => !recursive && rest == [*last],
    };
    end && names.iter().zip(inner).all(same)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn random_commands_match_the_reference_model(commands in vec(command(), 1..40)) {
        let (mut model, mut auth, mut counters, mut index) = (AuthModel::default(), AuthState::default(), OperationCounters::default(), 0);
        for command in &commands {
            let known = auth.clone();
            let outcome = auth.apply(command, &mut counters);
            index += outcome.index_increment;
            if let (AuthCommand::UpdateRole { .. }, Err(AuthError::RoleUnchanged)) = (command, &outcome.result) {
                prop_assert_eq!(&auth, &known);
                continue;
            }
            let done = model.apply(command);
            if let AuthCommand::UpdateRole { .. } = command {
                model.index = index;
                model.used = auth.is_initialized();
            }
            prop_assert_eq!(outcome.result.is_ok(), done, "{:?}: {:?}", command, outcome.result);
            prop_assert_eq!(index, model.index, "{:?}", command);
            prop_assert_eq!((auth.is_enabled(), auth.is_initialized()), (model.enabled, model.used));
            for name in NAMES {
                let user = auth.user(name.as_bytes()).map(|(_, user)| user);
                prop_assert_eq!(user.map(|user| user.hash.as_str()), model.users.get(name).map(|user| user.0));
                let roles: Option<Vec<String>> = user.map(|user| user.roles(name).map(String::from).collect());
                let expected = model.users.get(name).map(|user| AuthModel::with_root(name, user.1.as_ref()));
                prop_assert_eq!(roles, expected, "{} after {:?}", name, command);
            }
            let visible: Vec<&str> = model.users.keys().map(String::as_str).filter(|name| *name != "_x").collect();
            prop_assert_eq!(auth.users().map(|(name, _)| name).collect::<Vec<_>>(), visible);
        }
        for user_name in [None, Some("root"), Some("a"), Some("b"), Some("nobody")] {
            for path in PATHS {
                for (recursive, write) in [(false, false), (false, true), (true, false), (true, true)] {
                    let access = KeyAccess { path: path.as_bytes(), recursive, write };
                    let principal = user_name.map_or(Principal::Guest, Principal::User);
                    let allowed = auth.allows(principal, access, &mut OperationCount::default());
                    prop_assert_eq!(allowed, model.allows(user_name, path, recursive, write), "{:?}: {:?}", user_name, access);
                }
            }
        }
    }

    #[test]
    fn auth_state_and_commands_round_trip(commands in vec(command(), 1..20)) {
        let (mut auth, mut counters) = (AuthState::default(), OperationCounters::default());
        for command in &commands {
            auth.apply(command, &mut counters);
            let bytes = postcard::to_vec(command).expect("a command");
            prop_assert_eq!(&postcard::from_bytes::<AuthCommand>(&bytes).expect("the command again"), command);
            prop_assert!(command.approx_bytes() >= bytes.len() / 2, "{} for {} bytes", command.approx_bytes(), bytes.len());
        }
        let bytes = postcard::to_vec(&auth).expect("users and roles");
        prop_assert_eq!(postcard::from_bytes::<AuthState>(&bytes).expect("the same again"), auth);
    }

    #[test]
    fn rejected_command_at_most_initializes_the_auth_state(commands in vec(command(), 1..30)) {
        let (mut auth, mut counters) = (AuthState::default(), OperationCounters::default());
        for command in &commands {
            let (before, outcome) = (auth.clone(), auth.apply(command, &mut counters));
            if outcome.result.is_err() {
                let steps = if before.is_initialized() { 0 } else { outcome.index_increment };
                prop_assert!(outcome.index_increment == steps && [0, AUTH_INIT_INDEX_INCREMENT].contains(&steps), "{:?}", command);
                prop_assert_eq!(AuthState { initialized: before.initialized, ..auth.clone() }, before);
            }
        }
    }
}

#[test]
fn debug_output_hides_the_password_hash() {
    let command = AuthCommand::CreateUser {
        name: "a".into(),
        hash: Some(PasswordHash::new("$2b$10$secret")),
        roles: vec!["r".into()],
    };
    let shown = format!("{command:?}");
    assert!(shown.contains("\"a\"") && !shown.contains("secret"), "{shown}");
}
