//! `muster kv role` and `auth`: what roles allow, and whether that counts.

use clap::Subcommand;
use serde_json::json;

use super::output::Output;
use crate::cli::Failure;
use crate::cli::terminal::machines::Machines;
use crate::client::{AuthRole, Client, ClientError, Right};
use crate::ids::MachineId;
use crate::model::rights;

/// Manage roles and their rights
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(in crate::cli) struct RoleCommand {
    #[command(subcommand)]
    verb: Verb,
}

/// A role and a right.
#[derive(clap::Args, Debug)]
struct PermissionChange {
    /// The role
    #[arg(value_name = "ROLE")]
    name: String,
    /// The key the right is about; with * at its end, all keys that begin so
    #[arg(long, value_parser = canonical)]
    path: String,
    #[command(flatten)]
    kind: Kind,
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = false)]
struct Kind {
    /// The right to read
    #[arg(long)]
    read: bool,
    /// The right to write
    #[arg(long)]
    write: bool,
    /// Both rights
    #[arg(long, alias = "rw")]
    readwrite: bool,
}

impl Kind {
    fn right(&self) -> Right {
        match (self.read, self.write) {
            (true, _) => Right::Read,
            (_, true) => Right::Write,
            _ => Right::Both,
        }
    }
}

#[derive(Subcommand, Debug)]
enum Verb {
    /// Create a role
    Add {
        /// Its name
        #[arg(value_parser = super::user::usable)]
        name: String,
    },
    /// Remove a role
    Remove {
        /// The role
        #[arg(value_name = "ROLE")]
        name: String,
    },
    /// Show a role's rights
    Get {
        /// The role
        #[arg(value_name = "ROLE")]
        name: String,
    },
    /// List the roles and say what those are for that Muster knows
    #[command(visible_alias = "ls")]
    List,
    /// Give a role a right
    Grant(PermissionChange),
    /// Take a right from a role
    Revoke(PermissionChange),
    /// Make the roles that Muster's helpers and people need, or mend them: machine, operator and viewer, and machine:ID
    /// for what is one machine's own. What others were added to these is taken away
    Setup {
        /// The machines, by id, host name or the beginning of either; ids of machines that are yet to come as a whole
        /// [default: all that are present]
        #[arg(value_name = "MACHINE")]
        machines: Vec<String>,
    },
}

impl RoleCommand {
    pub async fn run(self, client: &Client, output: &Output) -> Result<(), Failure> {
        match self.verb {
            Verb::Add { name } => add(&name, client, output).await,
            Verb::Remove { name } => remove(&name, client, output).await,
            Verb::Get { name } => get(&name, client, output).await,
            Verb::List => explain(client, output).await,
            Verb::Grant(PermissionChange { name, path, kind }) => {
                grant(&name, &path, kind.right(), client, output).await
            }
            Verb::Revoke(PermissionChange { name, path, kind }) => {
                revoke(&name, &path, kind.right(), client, output).await
            }
            Verb::Setup { machines } => setup(&machines, client, output).await,
        }
    }
}

/// The path as access control wants it: absolute, without empty components, `.` and `..`, a slash at its end kept.
pub(in crate::cli) fn canonical_path(path: &str) -> String {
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

fn canonical(path: &str) -> Result<String, String> {
    let wanted = canonical_path(path);
    if wanted == path { Ok(wanted) } else { Err(format!("write it as {wanted}")) }
}

/// Creates a role that must not exist.
pub(in crate::cli) async fn add(name: &str, client: &Client, output: &Output) -> Result<(), Failure> {
    if client.role(name).await.is_ok() {
        errln!("Role {name} already exists");
        return Err(Failure::with_code(1, ""));
    }
    client.add_role(name).await.map_err(|error| output.declined(error))?;
    output.done("Role", name, "created")
}

/// Removes a role.
pub(in crate::cli) async fn remove(name: &str, client: &Client, output: &Output) -> Result<(), Failure> {
    client.remove_role(name).await.map_err(|error| output.declined(error))?;
    output.done("Role", name, "removed")
}

/// Prints what a role allows.
pub(in crate::cli) async fn get(name: &str, client: &Client, output: &Output) -> Result<(), Failure> {
    let role = client.role(name).await.map_err(|error| output.declined(error))?;
    output.lines(&text(&role), &json(&role))
}

fn text(role: &AuthRole) -> String {
    let lines = |paths: &[String]| paths.iter().map(|path| format!("\t{path}\n")).collect::<String>();
    let (read, write) = (lines(&role.rights.read), lines(&role.rights.write));
    format!("Role: {}\nKV Read:\n{read}KV Write:\n{write}", role.name)
}

fn json(role: &AuthRole) -> serde_json::Value {
    json!({"role": role.name, "read": role.rights.read, "write": role.rights.write})
}

/// Prints the names of all roles.
pub(in crate::cli) async fn list(client: &Client, output: &Output) -> Result<(), Failure> {
    output.names(&client.roles().await.map_err(|error| output.declined(error))?)
}

/// Prints the names of all roles, and what those are for that Muster knows.
async fn explain(client: &Client, output: &Output) -> Result<(), Failure> {
    let names = client.roles().await.map_err(|error| output.declined(error))?;
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    let line = |name: &String| match rights::purpose(name) {
        Some(purpose) => format!("{name:width$}  {purpose}\n"),
        None => format!("{name}\n"),
    };
    output.lines(&names.iter().map(line).collect::<String>(), &names)
}

/// Makes the roles that Muster needs what they should be.
async fn setup(named: &[String], client: &Client, output: &Output) -> Result<(), Failure> {
    let known = Machines::load(client, []).await?;
    let machines: Vec<MachineId> = if named.is_empty() {
        known.all_present().cloned().collect()
    } else {
        named.iter().map(|text| known.find_or_parse(text)).collect::<Result<_, _>>()?
    };
    let mut changed = client.ensure_shared_roles().await.map_err(|error| output.declined(error))?;
    for role in machines.iter().map(rights::machine) {
        if client.ensure_role(&role).await.map_err(|error| output.declined(error))? {
            changed.push(role.name);
        }
    }
    let mut text: String = changed.iter().map(|name| format!("Role {name} set up\n")).collect();
    if text.is_empty() {
        text = "All roles are as they should be\n".into();
    }
    output.lines(&text, &changed)
}

/// Gives a role a right.
pub(in crate::cli) async fn grant(
    name: &str,
    path: &str,
    right: Right,
    client: &Client,
    output: &Output,
) -> Result<(), Failure> {
    let before = client.role(name).await;
    updated(before, client.grant_right(name, path, right), "granted", output).await
}

/// Takes a right from a role.
pub(in crate::cli) async fn revoke(
    name: &str,
    path: &str,
    right: Right,
    client: &Client,
    output: &Output,
) -> Result<(), Failure> {
    let before = client.role(name).await;
    updated(before, client.revoke_right(name, path, right), "revoked", output).await
}

/// Makes a change of a role's rights, unless the role could not be read, and says whether it was one.
async fn updated(
    before: Result<AuthRole, ClientError>,
    change: impl Future<Output = Result<AuthRole, ClientError>>,
    what: &str,
    output: &Output,
) -> Result<(), Failure> {
    let before = before.map_err(|error| output.declined(error))?;
    let after = change.await.map_err(|error| output.declined(error))?;
    // Without a line end in etcdctl, too.
    let unchanged = if before == after { format!("Role unchanged; already {what}") } else { String::new() };
    output.lines(&format!("{unchanged}Role {} updated\n", after.name), &json(&after))
}

/// Turn access control on and off
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(super) struct AuthCommand {
    #[command(subcommand)]
    verb: Switch,
}

#[derive(Subcommand, Debug)]
enum Switch {
    /// Demand what users' roles allow; there must be a user named root
    Enable,
    /// Let everybody do everything
    Disable,
}

impl AuthCommand {
    pub async fn run(self, client: &Client, output: &Output) -> Result<(), Failure> {
        control(matches!(self.verb, Switch::Enable), client, output).await
    }
}

/// Turns access control on or off.
pub(in crate::cli) async fn control(on: bool, client: &Client, output: &Output) -> Result<(), Failure> {
    client.control_access(on).await.map_err(|error| output.declined(error))?;
    let text = if on { "Authentication Enabled\n" } else { "Authentication Disabled\n" };
    output.lines(text, &json!({"enabled": on}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Rights;

    #[test]
    fn paths_are_made_canonical_as_etcdctl_does() {
        for (path, wanted) in
            [("a", "/a"), ("/a//b/", "/a/b/"), ("/a/../b/*", "/b/*"), ("/*", "/*"), ("", "/"), ("/", "/")]
        {
            assert_eq!(canonical_path(path), wanted, "{path}");
        }
    }

    #[test]
    fn a_role_is_shown_with_a_line_for_each_right() {
        let rights = Rights { read: vec!["/a".into(), "/b*".into()], write: vec![] };
        let role = AuthRole { name: "r".into(), rights };
        assert_eq!(text(&role), "Role: r\nKV Read:\n\t/a\n\t/b*\nKV Write:\n");
    }
}
