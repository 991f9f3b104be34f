//! Completion candidates fetched from the cluster: names and keys.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory, FromArgMatches};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate, PathCompleter, ValueCompleter};

use crate::cli::terminal::machines::MachineLookup;
use crate::cli::terminal::tree::tree;
use crate::cli::{Cli, Context, Failure, GlobalArgs, block_on};
use crate::client::{Client, GetOptions};
use crate::ids::UnitName;
use crate::model::budget::BUDGETS;
use crate::model::{self, UNITS};
use crate::schedule::budget;

/// Keeps completion responsive, yet allows the 2 s that a TLS handshake and a read through a distant follower take.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(2500);

/// Commands that accept unit files as well as unit names.
const FILE_COMMANDS: [&str; 2] = ["start", "submit"];

/// Attaches a completer to each argument according to its value name, such as `UNIT` or `KEY`.
pub(super) fn attach(command: Command) -> Command {
    let takes_files = FILE_COMMANDS.contains(&command.get_name());
    command.mut_args(|argument| with_candidates(argument, takes_files)).mut_subcommands(attach)
}

fn with_candidates(argument: Arg, takes_files: bool) -> Arg {
    let named = argument.get_value_names().and_then(|names| names.first()).map(|name| name.to_string());
    let completer = match named.unwrap_or_else(|| argument.get_id().as_str().to_uppercase()).as_str() {
        "UNIT" if takes_files => ArgValueCompleter::new(units_and_files),
        "UNIT" | "TEMPLATE" => ArgValueCompleter::new(|word: &OsStr| matching_names(word, units)),
        "MACHINE" => ArgValueCompleter::new(|word: &OsStr| matching_names(word, machines)),
        "MACHINE|UNIT" => ArgValueCompleter::new(machines_and_units),
        "MEMBER" => ArgValueCompleter::new(|word: &OsStr| matching_names(word, members)),
        "USER" => ArgValueCompleter::new(|word: &OsStr| matching_names(word, users)),
        "ROLE" => ArgValueCompleter::new(|word: &OsStr| matching_names(word, roles)),
        "BUDGET" => ArgValueCompleter::new(|word: &OsStr| matching_names(word, budgets)),
        "KEY" | "DIRECTORY" => ArgValueCompleter::new(keys),
        _ => return argument,
    };
    argument.add(completer)
}

/// Returns the names that start with `word`.
fn matching_names(
    word: &OsStr,
    names: impl AsyncFn(&Client) -> Result<Vec<String>, Failure>,
) -> Vec<CompletionCandidate> {
    let word = word.to_string_lossy();
    let names = query_store(async |client| names(&client).await).unwrap_or_default();
    names.into_iter().filter(|name| name.starts_with(&*word)).map(CompletionCandidate::new).collect()
}

fn units_and_files(word: &OsStr) -> Vec<CompletionCandidate> {
    let is_unit = |path: &Path| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        path.is_dir() || name.parse::<UnitName>().is_ok()
    };
    let files = PathCompleter::any().filter(is_unit).complete(word);
    matching_names(word, units).into_iter().chain(files).collect()
}

fn machines_and_units(word: &OsStr) -> Vec<CompletionCandidate> {
    matching_names(word, machines).into_iter().chain(matching_names(word, units)).collect()
}

async fn units(client: &Client) -> Result<Vec<String>, Failure> {
    let stored = tree(client, UNITS).await?;
    Ok(stored
        .files
        .keys()
        .filter_map(|key| model::parse_unit_key(key))
        .map(|unit| unit.to_string())
        .collect())
}

/// Returns the host names and IDs of all known machines.
async fn machines(client: &Client) -> Result<Vec<String>, Failure> {
    let machines = MachineLookup::load(client, []).await?;
    Ok(machines.names_and_ids().collect())
}

async fn members(client: &Client) -> Result<Vec<String>, Failure> {
    let members = client.members().await.map_err(Failure::new)?;
    Ok(members
        .into_iter()
        .flat_map(|member| [member.name, member.id])
        .filter(|name| !name.is_empty())
        .collect())
}

async fn users(client: &Client) -> Result<Vec<String>, Failure> {
    client.users().await.map_err(Failure::new)
}

async fn roles(client: &Client) -> Result<Vec<String>, Failure> {
    client.roles().await.map_err(Failure::new)
}

async fn budgets(client: &Client) -> Result<Vec<String>, Failure> {
    Ok(budget::names(&tree(client, BUDGETS).await?))
}

/// Completes the last component of a key path.
fn keys(word: &OsStr) -> Vec<CompletionCandidate> {
    let word = word.to_string_lossy().into_owned();
    let folder = word.rfind('/').map_or("", |end| &word[..=end]);
    let listed = query_store(async |client| {
        let options = GetOptions { sorted: true, ..GetOptions::default() };
        let folder = format!("/{}", folder.trim_matches('/'));
        client.get(&folder, &options).await.map_err(Failure::new)
    });
    let Some(listed) = listed else { return Vec::new() };
    let typed = |key: &str| format!("{folder}{}", key.rsplit('/').next().unwrap_or_default());
    let nodes = listed.node.nodes.iter();
    let keys = nodes.map(|node| typed(&node.key) + if node.dir { "/" } else { "" });
    keys.filter(|key| key.starts_with(&word)).map(CompletionCandidate::new).collect()
}

/// Queries the store selected by the flags typed so far. Returns `None` on an error or timeout.
fn query_store<T>(question: impl AsyncFnOnce(Client) -> Result<T, Failure>) -> Option<T> {
    let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let typed = Cli::command().ignore_errors(true).try_get_matches_from(words).ok()?;
    let context = Context::load(GlobalArgs::from_arg_matches(&typed).ok()?).ok()?.without_prompts();
    let client = Client::new(&context.client_settings().ok()?).ok()?;
    let answer = async { Ok(tokio::time::timeout(COMPLETION_TIMEOUT, question(client)).await) };
    block_on(answer).ok()?.ok()?.ok()
}
