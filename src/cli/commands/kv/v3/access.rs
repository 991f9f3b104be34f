//! The `auth`, `user` and `role` commands.

use muster_proto::{self as proto, Bytes, Permission, PermissionType, V3Error, prefix_range_end};

use super::arguments::{V3CommandArgs, lossy_text};
use super::context::V3Context;
use super::go_text::quote;
use super::keys::{ZERO_BYTE, prefix_range};
use super::output::{OutputBuffer, OutputFormat, bad_arguments};
use crate::Failure;
use crate::terminal::password;

/// Sends a request whose response has only a header. In the `simple` output format, prints the given message.
macro_rules! call_and_print {
    ($context:expr, $request:expr, $($text:tt)+) => {{
        let response = $context.call($request).await?;
        let simple = |lines: &mut OutputBuffer| lines.write_line(format!($($text)+));
        $context.printer.print(&response, simple, |lines| lines.write_header_fields(&response.header))
    }};
}

pub(super) async fn run_auth_command(
    command: &str,
    args: &V3CommandArgs,
    context: &V3Context,
) -> Result<(), Failure> {
    args.require_operands(0..=0, &format!("auth {command} command does not accept any arguments"))?;
    if command == "status" {
        let status = context.call(proto::AuthStatusRequest {}).await?;
        let text =
            format!("Authentication Status: {}\nAuthRevision: {}\n", status.enabled, status.auth_revision);
        return context.printer.print_text(&status, &text);
    }
    if command == "disable" {
        return context.print_confirmation(
            &context.call(proto::AuthDisableRequest {}).await?,
            "Authentication Disabled",
        );
    }
    let v2 = muster_client::Client::new(&context.settings)?;
    if !context.is_etcdctl()
        && v2.is_auth_enabled().await.is_ok_and(|is_enabled| !is_enabled)
        && v2.read_tree(muster_model::MACHINES_DIR).await.is_ok_and(|tree| !tree.files.is_empty())
    {
        args.consent().confirm([
            "v3 auth alone closes the v2 API to the agents; see `muster help security`. Enable it?",
        ])?;
    }
    let response = match context.client.call(proto::AuthEnableRequest {}).await {
        Err(error) if error.is(&V3Error::RootRoleMissing) => {
            match context.client.call(proto::AuthRoleAddRequest { name: "root".into() }).await {
                Err(error) if !error.is(&V3Error::RoleExists) => return Err(context.to_failure(&error)),
                _ => {}
            }
            context
                .call(proto::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
                .await?;
            context.call(proto::AuthEnableRequest {}).await?
        }
        outcome => outcome.map_err(|error| context.to_failure(&error))?,
    };
    if !context.is_etcdctl() {
        errln!(
            "muster: restart running etcd clients: until they log in, their watches and lease renewals fail"
        );
    }
    context.print_confirmation(&response, "Authentication Enabled")
}

pub(super) async fn run_user_command(
    command: &str,
    args: &V3CommandArgs,
    context: &V3Context,
) -> Result<(), Failure> {
    let (count, message) = match command {
        "list" => (0, "list command requires no arguments".into()),
        "grant-role" => (2, "grant command requires user name and role name as its argument".into()),
        "revoke-role" => (2, "revoke-role requires user name and role name as its argument".into()),
        _ => (1, format!("{command} command requires user name as its argument")),
    };
    args.require_operands(count..=count, &format!("user {message}"))?;
    let (user, role) = (args.operand_text(0), args.operand_text(1));
    let name = user.clone();
    match command {
        "add" => {
            let request = user_add_request(args, context)?;
            call_and_print!(context, request.clone(), "User {} created", request.name)
        }
        "get" => print_user(name, args.is_flag_enabled("detail"), context).await,
        "list" => {
            let response = context.call(proto::AuthUserListRequest {}).await?;
            context.printer.print_text(
                &response,
                &response.users.iter().map(|name| format!("{name}\n")).collect::<String>(),
            )
        }
        "passwd" => {
            let password =
                read_password(&name, args, context)?.ok_or_else(|| bad_arguments("empty password"))?;
            let request = proto::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            call_and_print!(context, request, "Password updated")
        }
        "grant-role" => {
            let request = proto::AuthUserGrantRoleRequest { user: name, role: role.clone() };
            call_and_print!(context, request, "Role {role} is granted to user {user}")
        }
        "revoke-role" => {
            let request = proto::AuthUserRevokeRoleRequest { name, role: role.clone() };
            call_and_print!(context, request, "Role {role} is revoked from user {user}")
        }
        _ => call_and_print!(context, proto::AuthUserDeleteRequest { name }, "User {user} deleted"),
    }
}

fn user_add_request(args: &V3CommandArgs, context: &V3Context) -> Result<proto::AuthUserAddRequest, Failure> {
    let (operand, mut no_password) = (args.operand_text(0), args.is_flag_enabled("no-password"));
    let (name, password) = match (args.string_flag_value("new-user-password"), operand.split_once(':')) {
        _ if no_password => (&*operand, String::new()),
        ("", Some(("", _))) => return Err(bad_arguments("empty user name is not allowed")),
        ("", Some((name, password))) => (name, password.into()),
        ("", None) => match read_password(&operand, args, context)? {
            Some(password) => (&*operand, password),
            None => {
                context.warn("the password is empty, so the user can authenticate only with a certificate");
                no_password = true;
                (&*operand, String::new())
            }
        },
        (password, _) => (&*operand, password.into()),
    };
    let options = Some(proto::UserAddOptions { no_password });
    Ok(proto::AuthUserAddRequest { name: name.into(), password, options, ..Default::default() })
}

/// Returns `None` if `etcdctl --interactive=false` reads an empty line. Any other empty password is an error.
fn read_password(name: &str, args: &V3CommandArgs, context: &V3Context) -> Result<Option<String>, Failure> {
    let password = if args.is_flag_enabled("interactive") {
        let first = password::prompt(&format!("Password of {name}: "), context.style)?;
        let again = format!("Type password of {name} again for confirmation: ");
        if !first.is_empty() && password::prompt(&again, context.style)? != first {
            return Err(bad_arguments("given passwords are different"));
        }
        first
    } else {
        let line = password::read_line()?;
        if line == "\n" && context.is_etcdctl() {
            return Ok(None);
        }
        line.trim_end_matches(['\r', '\n']).into()
    };
    if password.is_empty() { Err(bad_arguments("empty password")) } else { Ok(Some(password)) }
}

async fn print_user(name: String, with_permissions: bool, context: &V3Context) -> Result<(), Failure> {
    let response = context.call(proto::AuthUserGetRequest { name: name.clone() }).await?;
    if !with_permissions {
        let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
        return context.printer.print_text(&response, &format!("User: {name}\nRoles:{roles}\n"));
    }
    let has_headings = context.is_etcdctl() || context.printer.has_format(OutputFormat::Simple);
    if has_headings {
        outln!("User: {name}");
    }
    for role in response.roles {
        if has_headings {
            outln!();
        }
        print_role(role, context).await?;
    }
    Ok(())
}

pub(super) async fn run_role_command(
    command: &str,
    args: &V3CommandArgs,
    context: &V3Context,
) -> Result<(), Failure> {
    let (count, message) = match command {
        "list" => (0..=0, "list command requires no arguments".into()),
        "grant-permission" => (
            3..=4,
            "grant command requires role name, permission type, and key [endkey] as its argument".into(),
        ),
        "revoke-permission" => {
            (2..=3, format!("{command} command requires role name and key [endkey] as its argument"))
        }
        _ => (1..=1, format!("{command} command requires role name as its argument")),
    };
    args.require_operands(count, &format!("role {message}"))?;
    let name = args.operand_text(0);
    let role = name.clone();
    match command {
        "add" => call_and_print!(context, proto::AuthRoleAddRequest { name: role }, "Role {name} created"),
        "get" => print_role(role, context).await,
        "list" => {
            let response = context.call(proto::AuthRoleListRequest {}).await?;
            let simple =
                |lines: &mut OutputBuffer| response.roles.iter().for_each(|role| lines.write_line(role));
            context.printer.print(&response, simple, |lines| {
                lines.write_header_fields(&response.header);
                let roles: String = response.roles.iter().map(|role| format!(" {}", quote(role))).collect();
                lines.write_line(format!("\"Roles\" :{roles}"));
            })
        }
        "grant-permission" => {
            let kind = (0..)
                .zip(PermissionType::NAMES)
                .find(|(_, known)| known.eq_ignore_ascii_case(&args.operand_text(1)));
            let (perm_type, _) = kind
                .ok_or_else(|| bad_arguments(format!("invalid permission type: {}", args.operand_text(1))))?;
            let (key, range_end) = permission_range(args, 2)?;
            let perm = Some(Permission { perm_type, key, range_end });
            call_and_print!(
                context,
                proto::AuthRoleGrantPermissionRequest { name: role, perm },
                "Role {name} updated"
            )
        }
        "revoke-permission" => {
            let (key, range_end) = permission_range(args, 1)?;
            let range = match &range_end[..] {
                b"" => format!("key {}", args.operand_text(1)),
                b"\0" => format!("range [{}, <open ended>", args.operand_text(1)),
                end => format!("range [{}, {})", args.operand_text(1), lossy_text(end)),
            };
            let request = proto::AuthRoleRevokePermissionRequest { role, key, range_end };
            call_and_print!(context, request, "Permission of {range} is revoked from role {name}")
        }
        _ => call_and_print!(context, proto::AuthRoleDeleteRequest { role }, "Role {name} deleted"),
    }
}

/// Returns the key and range end of a permission, whose key is the operand at `position`.
fn permission_range(args: &V3CommandArgs, position: usize) -> Result<(Bytes, Bytes), Failure> {
    let (key, has_end) = (args.operand(position), args.operands.len() > position + 1);
    match (args.is_flag_enabled("prefix"), args.is_flag_enabled("from-key")) {
        (true, true) => Err(bad_arguments("--from-key and --prefix flags are mutually exclusive")),
        (true, _) if has_end => Err(bad_arguments("unexpected endkey argument with --prefix flag")),
        (_, true) if has_end => Err(bad_arguments("unexpected endkey argument with --from-key flag")),
        (true, _) => Ok(prefix_range(&key)),
        (_, true) => Ok((prefix_range(&key).0, ZERO_BYTE)),
        // etcdctl replaces an empty key with the lowest key.
        _ if key.is_empty() => Ok((ZERO_BYTE, args.operand(position + 1))),
        _ => Ok((key, args.operand(position + 1))),
    }
}

async fn print_role(role: String, context: &V3Context) -> Result<(), Failure> {
    let response = context.call(proto::AuthRoleGetRequest { role: role.clone() }).await?;
    let simple = |lines: &mut OutputBuffer| {
        lines.write_line(format!("Role {role}"));
        for (heading, excluded) in [("KV Read:", PermissionType::Write), ("KV Write:", PermissionType::Read)]
        {
            lines.write_line(heading);
            for permission in response.perm.iter().filter(|permission| permission.perm_type() != excluded) {
                lines.write_line(format!("\t{}", describe_range(permission)));
            }
        }
    };
    context.printer.print(&response, simple, |lines| {
        lines.write_header_fields(&response.header);
        for permission in &response.perm {
            lines.write_field("PermType", format!(" {}", permission.perm_type().name()));
            lines.write_field("Key", quote(&permission.key));
            lines.write_field("RangeEnd", quote(&permission.range_end));
        }
    })
}

fn describe_range(permission: &Permission) -> String {
    let key = lossy_text(&permission.key);
    match &permission.range_end[..] {
        b"" => key,
        b"\0" => format!("[{key}, <open ended>"),
        end if prefix_range_end(&permission.key) == end => {
            format!("[{key}, {}) (prefix {key})", lossy_text(end))
        }
        end => format!("[{key}, {})", lossy_text(end)),
    }
}
