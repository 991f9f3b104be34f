//! etcdctl's `member`, `user`, `role` and `auth` commands. They validate their arguments before contacting the store,
//! and exit with status 1 if the operation fails.

use muster_cli::Failure;
use muster_cli::commands::kv::{member, role, user};
use muster_client::PermissionKind;

use super::context::EtcdctlContext;
use super::flags::EtcdctlArgs;

/// Runs a `member`, `user`, `role` or `auth` command. Returns `None` for other commands.
pub(in crate::etcdctl) async fn run_admin_command(
    command: &str,
    given: &EtcdctlArgs,
    global: &EtcdctlArgs,
) -> Option<Result<(), Failure>> {
    Some(match command.split_once(' ')? {
        ("member", verb) => run_member_command(verb, given, global).await,
        ("user", verb) => run_user_command(verb, given, global).await,
        ("role", verb) => run_role_command(verb, given, global).await,
        ("auth", verb) => run_auth_command(verb == "enable", given, global).await,
        _ => return None,
    })
}

fn usage_error(message: &str) -> Failure {
    errln!("{message}");
    Failure::with_code(1, "")
}

fn require_no_arguments(args: &EtcdctlArgs) -> Result<(), Failure> {
    if args.positional.is_empty() { Ok(()) } else { Err(usage_error("No arguments accepted")) }
}

async fn run_member_command(verb: &str, args: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    match (verb, &args.positional[..]) {
        ("list", _) => {
            require_no_arguments(args)?;
            let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
            member::list_members(&client, &output).await
        }
        ("add", [name, url]) => {
            let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
            member::add_member(name, url, &client, &output).await
        }
        ("add", _) => Err(usage_error("Provide a name and a single member peerURL")),
        ("remove", [id]) => {
            let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
            member::remove_member(id, &client, &output).await
        }
        ("remove", _) => Err(usage_error("Provide a single member ID")),
        (_, [id, urls]) => {
            let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
            member::update_member(id, urls, &client, &output).await
        }
        _ => Err(usage_error(
            "Provide an ID and a list of comma separated peerURL (0xabcd http://example.com,http://example1.com)",
        )),
    }
}

async fn run_user_command(verb: &str, args: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    if verb == "list" {
        require_no_arguments(args)?;
        let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
        return user::list_users(&client, &output).await;
    }
    let roles = args.list_flag("roles");
    if matches!(verb, "grant" | "revoke") && roles.is_empty() {
        return Err(usage_error("No roles specified; please use `--roles`"));
    }
    let [name] = &args.positional[..] else { return Err(usage_error("Please provide a username")) };
    let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
    match verb {
        "add" => user::add_user(name, &client, &output).await,
        "remove" => user::remove_user(name, &client, &output).await,
        "get" => user::print_user(name, &client, &output).await,
        "grant" => user::grant_roles(name, roles, &client, &output).await,
        "revoke" => user::revoke_roles(name, roles, &client, &output).await,
        _ => user::change_password(name, &client, &output).await,
    }
}

async fn run_role_command(verb: &str, args: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    if verb == "list" {
        require_no_arguments(args)?;
        let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
        return role::list_roles(&client, &output).await;
    }
    let permission = if matches!(verb, "grant" | "revoke") { Some(parse_permission(args)?) } else { None };
    let [name] = &args.positional[..] else { return Err(usage_error("Please provide a role name")) };
    let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
    match (verb, permission) {
        ("grant", Some(permission)) => {
            role::grant_permission(name, args.string_flag("path"), permission, &client, &output).await
        }
        ("revoke", Some(permission)) => {
            role::revoke_permission(name, args.string_flag("path"), permission, &client, &output).await
        }
        ("add", _) => role::add_role(name, &client, &output).await,
        ("get", _) => role::print_role(name, &client, &output).await,
        _ => role::remove_role(name, &client, &output).await,
    }
}

fn parse_permission(args: &EtcdctlArgs) -> Result<PermissionKind, Failure> {
    let path = args.string_flag("path");
    if path.is_empty() {
        return Err(usage_error("No path specified; please use `--path`"));
    }
    let canonical = role::canonical_path(path);
    if canonical != path {
        return Err(usage_error(&format!("Not canonical path; please use `--path={canonical}`")));
    }
    match (args.bool_flag("read"), args.bool_flag("write"), args.bool_flag("readwrite")) {
        (true, false, false) => Ok(PermissionKind::Read),
        (false, true, false) => Ok(PermissionKind::Write),
        (false, false, true) => Ok(PermissionKind::ReadWrite),
        _ => Err(usage_error("Please specify exactly one of --read, --write or --readwrite")),
    }
}

async fn run_auth_command(enable: bool, args: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    require_no_arguments(args)?;
    let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
    role::set_auth_enabled(enable, &client, &output).await
}
