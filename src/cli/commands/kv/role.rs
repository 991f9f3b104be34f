//! `muster kv role` and `auth`: manage role permissions, and enable or disable access control.

use clap::Subcommand;
use serde_json::json;
use unicode_width::UnicodeWidthStr;

use muster_base::ids::MachineId;
use muster_client::{AuthRole, Client, ClientError, PermissionKind};
use muster_cluster::MachineLookup;
use muster_model::builtin_roles;

use super::output::KvOutput;
use crate::Failure;
use crate::terminal::consent::Consent;

/// Manage roles and their permissions
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(crate) struct RoleCommand {
    #[command(subcommand)]
    verb: RoleSubcommand,
}

/// A role and a permission to grant or revoke.
#[derive(clap::Args, Debug)]
struct PermissionChangeArgs {
    /// Role name
    #[arg(value_name = "ROLE")]
    name: String,
    /// Key that the permission covers; a trailing * matches all keys with that prefix
    #[arg(long, value_parser = parse_canonical_path)]
    path: String,
    #[command(flatten)]
    kind: PermissionArgs,
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = false)]
struct PermissionArgs {
    /// Read permission
    #[arg(long)]
    read: bool,
    /// Write permission
    #[arg(long)]
    write: bool,
    /// Read and write permission
    #[arg(long, alias = "rw")]
    readwrite: bool,
}

impl PermissionArgs {
    fn permission_kind(&self) -> PermissionKind {
        match (self.read, self.write) {
            (true, _) => PermissionKind::Read,
            (_, true) => PermissionKind::Write,
            _ => PermissionKind::ReadWrite,
        }
    }
}

#[derive(Subcommand, Debug)]
enum RoleSubcommand {
    /// Create a role
    Add {
        /// Role name
        #[arg(value_parser = super::user::parse_name)]
        name: String,
    },
    /// Remove a role
    Remove {
        /// Role name
        #[arg(value_name = "ROLE")]
        name: String,
    },
    /// Show a role's permissions
    Get {
        /// Role name
        #[arg(value_name = "ROLE")]
        name: String,
    },
    /// List the roles, with the purpose of each built-in role
    #[command(visible_alias = "ls")]
    List,
    /// Grant a permission to a role
    Grant(PermissionChangeArgs),
    /// Revoke a permission from a role
    Revoke(PermissionChangeArgs),
    /// Create or reset the built-in roles: machine, operator, viewer, and machine:ID for each machine's own keys.
    /// Permissions added to them are removed, except read access of the role machine
    Setup {
        /// Machines by ID, host name or a prefix of either; a machine that has not joined needs its full ID [default:
        /// all present machines]
        #[arg(value_name = "MACHINE")]
        machines: Vec<String>,
    },
}

impl RoleCommand {
    pub(crate) async fn run(self, client: &Client, output: &KvOutput) -> Result<(), Failure> {
        match self.verb {
            RoleSubcommand::Add { name } => add_role(&name, client, output).await,
            RoleSubcommand::Remove { name } => remove_role(&name, client, output).await,
            RoleSubcommand::Get { name } => print_role(&name, client, output).await,
            RoleSubcommand::List => list_roles_with_descriptions(client, output).await,
            RoleSubcommand::Grant(PermissionChangeArgs { name, path, kind }) => {
                grant_permission(&name, &path, kind.permission_kind(), client, output).await
            }
            RoleSubcommand::Revoke(PermissionChangeArgs { name, path, kind }) => {
                // The store refuses to revoke what a role lacks. That catches a mistyped path, unless the role has none.
                if let Ok(role) = client.role(&name).await
                    && role.permissions.read.is_empty()
                    && role.permissions.write.is_empty()
                {
                    return output.print_text_or_json(
                        &format!("Role {name} has no permissions\n"),
                        &role_to_json(&role),
                    );
                }
                revoke_permission(&name, &path, kind.permission_kind(), client, output).await
            }
            RoleSubcommand::Setup { machines } => set_up_builtin_roles(&machines, client, output).await,
        }
    }
}

/// Normalizes a permission path: absolute, without empty, `.` or `..` components. Keeps a trailing slash.
pub fn canonical_path(path: &str) -> String {
    let mut components: Vec<&str> = Vec::new();
    for component in path.split('/') {
        match component {
            "" | "." => {}
            ".." => {
                components.pop();
            }
            name => components.push(name),
        }
    }
    let end = if path.ends_with('/') && !components.is_empty() { "/" } else { "" };
    format!("/{}{end}", components.join("/"))
}

fn parse_canonical_path(path: &str) -> Result<String, String> {
    let normalized = canonical_path(path);
    if normalized == path { Ok(normalized) } else { Err(format!("expected the canonical path {normalized}")) }
}

/// Creates a role. Fails if it exists.
pub async fn add_role(name: &str, client: &Client, output: &KvOutput) -> Result<(), Failure> {
    if client.role(name).await.is_ok() {
        errln!("Role {name} already exists");
        return Err(Failure::with_code(1, ""));
    }
    client.add_role(name).await.map_err(|error| output.report_admin_error(error))?;
    output.print_change("Role", name, "created")
}

pub async fn remove_role(name: &str, client: &Client, output: &KvOutput) -> Result<(), Failure> {
    client.remove_role(name).await.map_err(|error| output.report_admin_error(error))?;
    output.print_change("Role", name, "removed")
}

/// Prints a role's permissions.
pub async fn print_role(name: &str, client: &Client, output: &KvOutput) -> Result<(), Failure> {
    let role = client.role(name).await.map_err(|error| output.report_admin_error(error))?;
    output.print_text_or_json(&format_role(&role), &role_to_json(&role))
}

fn format_role(role: &AuthRole) -> String {
    let lines = |paths: &[String]| paths.iter().map(|path| format!("\t{path}\n")).collect::<String>();
    let (read, write) = (lines(&role.permissions.read), lines(&role.permissions.write));
    format!("Role: {}\nKV Read:\n{read}KV Write:\n{write}", role.name)
}

fn role_to_json(role: &AuthRole) -> serde_json::Value {
    json!({"role": role.name, "read": role.permissions.read, "write": role.permissions.write})
}

pub async fn list_roles(client: &Client, output: &KvOutput) -> Result<(), Failure> {
    output.print_names(&client.roles().await.map_err(|error| output.report_admin_error(error))?)
}

/// Prints all role names, with the purpose of each built-in role.
async fn list_roles_with_descriptions(client: &Client, output: &KvOutput) -> Result<(), Failure> {
    let names = client.roles().await.map_err(|error| output.report_admin_error(error))?;
    let width = names.iter().map(|name| name.width()).max().unwrap_or(0);
    let line = |name: &String| match builtin_roles::role_description(name) {
        Some(purpose) => format!("{}  {purpose}\n", crate::terminal::table::pad(name, width)),
        None => format!("{name}\n"),
    };
    output.print_text_or_json(&names.iter().map(line).collect::<String>(), &names)
}

/// Creates Muster's built-in roles or resets their permissions.
async fn set_up_builtin_roles(
    machine_names: &[String],
    client: &Client,
    output: &KvOutput,
) -> Result<(), Failure> {
    let lookup = MachineLookup::load(client, []).await?;
    let machines: Vec<MachineId> = if machine_names.is_empty() {
        lookup.present_machine_ids().cloned().collect()
    } else {
        machine_names.iter().map(|text| lookup.find_or_parse_id(text)).collect::<Result<_, _>>()?
    };
    let mut changed =
        client.ensure_cluster_wide_roles().await.map_err(|error| output.report_admin_error(error))?;
    for role in machines.iter().map(builtin_roles::machine_role) {
        if client.ensure_role(&role).await.map_err(|error| output.report_admin_error(error))? {
            changed.push(role.name);
        }
    }
    let mut text: String = changed.iter().map(|name| format!("Role {name} set up\n")).collect();
    if text.is_empty() {
        text = "All built-in roles are up to date\n".into();
    }
    output.print_text_or_json(&text, &changed)
}

pub async fn grant_permission(
    name: &str,
    path: &str,
    right: PermissionKind,
    client: &Client,
    output: &KvOutput,
) -> Result<(), Failure> {
    let before = client.role(name).await;
    apply_role_change(before, client.grant_permission(name, path, right), "granted", output).await
}

pub async fn revoke_permission(
    name: &str,
    path: &str,
    right: PermissionKind,
    client: &Client,
    output: &KvOutput,
) -> Result<(), Failure> {
    let before = client.role(name).await;
    apply_role_change(before, client.revoke_permission(name, path, right), "revoked", output).await
}

/// Sends the request `change` to modify a role, and prints the result. `before` is the role as read earlier, and is
/// used to report a change that had no effect. If `before` is an error, the request is not sent.
async fn apply_role_change(
    before: Result<AuthRole, ClientError>,
    change: impl Future<Output = Result<AuthRole, ClientError>>,
    action: &str,
    output: &KvOutput,
) -> Result<(), Failure> {
    let before = before.map_err(|error| output.report_admin_error(error))?;
    let after = change.await.map_err(|error| output.report_admin_error(error))?;
    // The message has no trailing line feed, as in etcdctl.
    let unchanged = if before == after { format!("Role unchanged; already {action}") } else { String::new() };
    output.print_text_or_json(&format!("{unchanged}Role {} updated\n", after.name), &role_to_json(&after))
}

/// Enable or disable access control
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(super) struct AuthArgs {
    #[command(subcommand)]
    verb: AuthSubcommand,
}

#[derive(Subcommand, Debug)]
enum AuthSubcommand {
    /// Enforce role permissions; requires a user named root. Anonymous clients lose Muster's keys, and get only what the role
    /// guest was granted
    Enable(Consent),
    /// Give all clients full access
    Disable,
}

impl AuthArgs {
    pub(crate) async fn run(self, client: &Client, output: &KvOutput) -> Result<(), Failure> {
        let AuthSubcommand::Enable(consent) = self.verb else {
            return set_auth_enabled(false, client, output).await;
        };
        let report = |error| output.report_admin_error(error);
        if !client.is_auth_enabled().await.map_err(report)? && client.user(builtin_roles::ROOT).await.is_ok()
        {
            consent.confirm(lockout_question(client).await)?;
            client.close_muster_to_guests().await.map_err(report)?;
        }
        set_auth_enabled(true, client, output).await
    }
}

/// Returns a question if machines are registered, and no user has their role. Access control would cut them off.
async fn lockout_question(client: &Client) -> Option<&'static str> {
    MachineLookup::load(client, []).await.ok()?.present_machine_ids().next()?;
    for name in client.users().await.ok()? {
        if client.user(&name).await.ok()?.roles.iter().any(|role| role == builtin_roles::MACHINE) {
            return None;
        }
    }
    Some(
        "No user has the role machine, so the agents may lose the store; see `muster help security`. Enable access control?",
    )
}

pub async fn set_auth_enabled(on: bool, client: &Client, output: &KvOutput) -> Result<(), Failure> {
    client.set_auth_enabled(on).await.map_err(|error| output.report_admin_error(error))?;
    let text = if on { "Authentication Enabled\n" } else { "Authentication Disabled\n" };
    output.print_text_or_json(text, &json!({"enabled": on}))
}

#[cfg(test)]
mod tests {
    use muster_client::RolePermissions;

    use super::*;

    #[test]
    fn paths_are_made_canonical_as_etcdctl_does() {
        for (path, normalized) in
            [("a", "/a"), ("/a//b/", "/a/b/"), ("/a/../b/*", "/b/*"), ("/*", "/*"), ("", "/"), ("/", "/")]
        {
            assert_eq!(canonical_path(path), normalized, "{path}");
        }
    }

    #[test]
    fn role_shows_one_line_per_permission() {
        let rights = RolePermissions { read: vec!["/a".into(), "/b*".into()], write: vec![] };
        let role = AuthRole { name: "r".into(), permissions: rights };
        assert_eq!(format_role(&role), "Role: r\nKV Read:\n\t/a\n\t/b*\nKV Write:\n");
    }
}
