//! etcdctl's `member`, `user`, `role` and `auth` commands. They validate their arguments before contacting the store,
//! and exit with status 1 if the operation fails.

use super::context::EtcdctlContext;
use super::flags::EtcdctlArgs;
use crate::cli::Failure;
use crate::cli::kv::{member, role, user};
use crate::client::PermissionKind;

/// Runs a `member`, `user`, `role` or `auth` command. Returns `None` for other commands.
pub(in crate::cli::etcdctl) async fn execute(
    command: &str,
    given: &EtcdctlArgs,
    global: &EtcdctlArgs,
) -> Option<Result<(), Failure>> {
    Some(match command.split_once(' ')? {
        ("member", verb) => members(verb, given, global).await,
        ("user", verb) => users(verb, given, global).await,
        ("role", verb) => roles(verb, given, global).await,
        ("auth", verb) => auth(verb == "enable", given, global).await,
        _ => return None,
    })
}

fn usage_error(problem: &str) -> Failure {
    errln!("{problem}");
    Failure::with_code(1, "")
}

fn require_no_arguments(given: &EtcdctlArgs) -> Result<(), Failure> {
    if given.words.is_empty() { Ok(()) } else { Err(usage_error("No arguments accepted")) }
}

async fn members(verb: &str, given: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    match (verb, &given.words[..]) {
        ("list", _) => {
            require_no_arguments(given)?;
            let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
            member::list(&client, &output).await
        }
        ("add", [name, url]) => {
            let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
            member::add(name, url, &client, &output).await
        }
        ("add", _) => Err(usage_error("Provide a name and a single member peerURL")),
        ("remove", [id]) => {
            let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
            member::remove(id, &client, &output).await
        }
        ("remove", _) => Err(usage_error("Provide a single member ID")),
        (_, [id, urls]) => {
            let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
            member::update(id, urls, &client, &output).await
        }
        _ => Err(usage_error(
            "Provide an ID and a list of comma separated peerURL (0xabcd http://example.com,http://example1.com)",
        )),
    }
}

async fn users(verb: &str, given: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    if verb == "list" {
        require_no_arguments(given)?;
        let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
        return user::list(&client, &output).await;
    }
    let roles = given.list("roles");
    if matches!(verb, "grant" | "revoke") && roles.is_empty() {
        return Err(usage_error("No roles specified; please use `--roles`"));
    }
    let [name] = &given.words[..] else { return Err(usage_error("Please provide a username")) };
    let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
    match verb {
        "add" => user::add(name, &client, &output).await,
        "remove" => user::remove(name, &client, &output).await,
        "get" => user::get(name, &client, &output).await,
        "grant" => user::grant(name, roles, &client, &output).await,
        "revoke" => user::revoke(name, roles, &client, &output).await,
        _ => user::passwd(name, &client, &output).await,
    }
}

async fn roles(verb: &str, given: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    if verb == "list" {
        require_no_arguments(given)?;
        let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
        return role::list(&client, &output).await;
    }
    let right = if matches!(verb, "grant" | "revoke") { Some(parse_permission(given)?) } else { None };
    let [name] = &given.words[..] else { return Err(usage_error("Please provide a role name")) };
    let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
    match (verb, right) {
        ("grant", Some(right)) => role::grant(name, given.text("path"), right, &client, &output).await,
        ("revoke", Some(right)) => role::revoke(name, given.text("path"), right, &client, &output).await,
        ("add", _) => role::add(name, &client, &output).await,
        ("get", _) => role::get(name, &client, &output).await,
        _ => role::remove(name, &client, &output).await,
    }
}

fn parse_permission(given: &EtcdctlArgs) -> Result<PermissionKind, Failure> {
    let path = given.text("path");
    if path.is_empty() {
        return Err(usage_error("No path specified; please use `--path`"));
    }
    let canonical = role::canonical_path(path);
    if canonical != path {
        return Err(usage_error(&format!("Not canonical path; please use `--path={canonical}`")));
    }
    match (given.is_true("read"), given.is_true("write"), given.is_true("readwrite")) {
        (true, false, false) => Ok(PermissionKind::Read),
        (false, true, false) => Ok(PermissionKind::Write),
        (false, false, true) => Ok(PermissionKind::ReadWrite),
        _ => Err(usage_error("Please specify exactly one of --read, --write or --readwrite")),
    }
}

async fn auth(on: bool, given: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    require_no_arguments(given)?;
    let EtcdctlContext { client, output } = EtcdctlContext::synced(global).await?;
    role::set_auth_enabled(on, &client, &output).await
}
