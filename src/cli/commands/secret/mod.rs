//! `muster secret`.

mod set;

use std::io::IsTerminal;

use clap::Subcommand;
use serde_json::json;

use muster_base::clock::wall_time;
use muster_base::ids::SecretName;
use muster_client::Client;
use muster_cluster::view::secrets::{SecretRow, SecretUser, secret_rows};
use muster_cluster::{ClusterView, Scope};
use muster_model::records::secret::lost_key_message;
use muster_ops as ops;

use crate::terminal::{say, table};
use crate::{Context, Failure, Format, block_on};

/// Store passwords and keys for units
///
/// A unit names a secret with Secret= or SecretEnvironment= in [X-Muster]. See `muster help secrets`.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: SecretCommand,
}

#[derive(Subcommand, Debug)]
enum SecretCommand {
    Set(set::SetArgs),
    /// Print a secret's value; the audit log records this
    #[command(disable_version_flag = true)]
    Get {
        /// Name of the secret
        #[arg(value_name = "SECRET")]
        name: SecretName,
        /// Version to print [default: the newest]
        #[arg(long = "version", value_name = "N")]
        number: Option<u64>,
    },
    /// List secrets with their versions, machines and units
    #[command(visible_alias = "list")]
    Ls,
    /// Remove secrets that no unit uses
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of the secrets
        #[arg(required = true, value_name = "SECRET")]
        names: Vec<SecretName>,
    },
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let (client, format) = (Client::new(&context.client_settings()?)?, context.output);
    if format == Format::Json {
        say::send_text_to_stderr();
    }
    block_on(async {
        match args.command {
            SecretCommand::Set(args) => set::run(&client, &args, format).await,
            SecretCommand::Get { name, number } => print_value(&client, &name, number, format).await,
            SecretCommand::Ls => list(&client, format).await,
            SecretCommand::Rm { names } => remove(&client, &names, format).await,
        }
    })
}

async fn print_value(
    client: &Client,
    name: &SecretName,
    version: Option<u64>,
    format: Format,
) -> Result<(), Failure> {
    let value = client.secret_value(name, version).await?;
    if format == Format::Json {
        jsonln!(json!({"name": name, "value": std::str::from_utf8(&value.0).ok(), "base64": value}));
        return Ok(());
    }
    say::print_binary_data(&value.0)?;
    if std::io::stdout().is_terminal() && !value.0.ends_with(b"\n") {
        outln!();
    }
    Ok(())
}

async fn list(client: &Client, format: Format) -> Result<(), Failure> {
    let view = ClusterView::load_scope(client, Scope::users_of_secrets()).await?;
    let rows = secret_rows(&view);
    if rows.is_empty()
        && let Some(reason) = client.secrets_unsupported_reason().await
    {
        return Err(reason.into());
    }
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&rows)?);
    } else {
        let header = ["SECRET", "VERSIONS", "AGE", "BY", "MACHINES", "UNITS"];
        out!("{}", table::render_untruncated(&header, &Vec::from_iter(rows.iter().map(row_cells))));
    }
    for row in rows.iter().filter(|row| row.is_lost) {
        errln!("muster: {}", lost_key_message(&row.name));
    }
    for invalid in view.snapshot.secrets.rows().filter_map(|(_, row)| row.record.as_ref().err()) {
        errln!("muster: {invalid}; run `muster doctor`");
    }
    Ok(())
}

fn row_cells(row: &SecretRow) -> Vec<String> {
    let numbers = |versions: &[u64]| Vec::from_iter(versions.iter().map(u64::to_string)).join(",");
    let user = |SecretUser { unit, versions, is_outdated }: &SecretUser| match is_outdated {
        true => format!(
            "{unit} (still on version {})",
            numbers(versions.strip_suffix(&[row.version]).unwrap_or(versions))
        ),
        false => unit.to_string(),
    };
    vec![
        row.name.to_string(),
        numbers(&row.versions),
        table::format_duration(row.since.age_seconds(wall_time())),
        row.by.clone(),
        row.machines.clone(),
        Vec::from_iter(row.units.iter().map(user)).join(", "),
    ]
}

async fn remove(client: &Client, names: &[SecretName], format: Format) -> Result<(), Failure> {
    names.iter().try_for_each(ops::secret::require_unreserved)?;
    for name in names {
        if client.read_value(&muster_model::records::secret::record_key(name)).await?.is_none() {
            return Err(Failure::new(format!(
                "secret {name} not found; run `muster secret ls` to list all secrets"
            )));
        }
    }
    let (mut removed, mut outcome) = (Vec::new(), Ok(()));
    for name in names {
        outcome = ops::secret::remove_secret(client, name).await.map(drop);
        if outcome.is_err() {
            break;
        }
        outln!("{name}: removed");
        removed.push(name);
    }
    if format == Format::Json {
        jsonln!(json!({ "removed": removed }));
    }
    Ok(outcome?)
}
