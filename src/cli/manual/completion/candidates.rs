//! Completion candidates fetched from the cluster: names and keys.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory, FromArgMatches};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate, PathCompleter, ValueCompleter};

use muster_base::ids::UnitName;
use muster_client::{Client, GetOptions};
use muster_cluster::patch::child_names;
use muster_cluster::{MachineLookup, Snapshot};
use muster_heartbeat::list::list_heartbeats;
use muster_model::records::adoption::{self, ADOPTED_UNITS_DIR};
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::expectation::{EXPECTED_DIR, parse_expectation_key};
use muster_model::records::notify::{CHANNELS_DIR, MUTES_DIR};
use muster_model::records::secret::SECRETS_DIR;
use muster_model::{self as model, UNITS_DIR};
use muster_schedule::disruption;

use crate::{Cli, Context, Failure, GlobalArgs, block_on};

/// Timeout for fetching completion candidates from the store. The user's shell is blocked during the request, so the
/// timeout is only just above the 2 seconds that a distant store node can need.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(2500);

/// Commands that accept unit files as well as unit names.
const COMMANDS_ACCEPTING_FILES: [&str; 4] = ["diff", "start", "submit", "update"];

/// Attaches a completer to each argument according to its value name, such as `UNIT` or `KEY`.
pub(super) fn attach_completers(command: Command) -> Command {
    let takes_files = COMMANDS_ACCEPTING_FILES.contains(&command.get_name());
    command
        .mut_args(|argument| with_value_completer(argument, takes_files))
        .mut_subcommands(attach_completers)
}

fn with_value_completer(argument: Arg, takes_files: bool) -> Arg {
    let value_name = argument.get_value_names().and_then(|names| names.first()).map(|name| name.to_string());
    let completer = match value_name.unwrap_or_else(|| argument.get_id().as_str().to_uppercase()).as_str() {
        "UNIT" if takes_files => ArgValueCompleter::new(complete_unit_or_file),
        "UNIT" | "TEMPLATE" => {
            ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_unit_names))
        }
        "MACHINE" => ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_machine_names)),
        "MACHINE|UNIT" => ArgValueCompleter::new(complete_machine_or_unit),
        "MEMBER" => ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_member_names)),
        "USER" => ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_user_names)),
        "ROLE" => ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_role_names)),
        "SECRET" => ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_secret_names)),
        "BUDGET" => ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_budget_names)),
        "CHANNEL" => ArgValueCompleter::new(|word: &OsStr| complete_name_in(CHANNELS_DIR, word)),
        "MUTE" => ArgValueCompleter::new(|word: &OsStr| complete_name_in(MUTES_DIR, word)),
        "HEARTBEAT" => {
            ArgValueCompleter::new(|word: &OsStr| complete_from_store(word, fetch_heartbeat_names))
        }
        "KEY" | "DIRECTORY" => ArgValueCompleter::new(complete_key),
        _ => return argument,
    };
    argument.add(completer)
}

/// Returns completion candidates for the prefix `word`. The callback `names` fetches all possible names from the store.
fn complete_from_store(
    word: &OsStr,
    names: impl AsyncFn(&Client) -> Result<Vec<String>, Failure>,
) -> Vec<CompletionCandidate> {
    let word = word.to_string_lossy();
    let names = query_store(async |client| names(&client).await).unwrap_or_default();
    names.into_iter().filter(|name| name.starts_with(&*word)).map(CompletionCandidate::new).collect()
}

fn complete_unit_or_file(word: &OsStr) -> Vec<CompletionCandidate> {
    let is_unit = |path: &Path| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        path.is_dir()
            || name.parse::<UnitName>().is_ok()
            || muster_model::unitfile::quadlet::service_name(name).is_some()
    };
    let files = PathCompleter::any().filter(is_unit).complete(word);
    complete_from_store(word, fetch_unit_names).into_iter().chain(files).collect()
}

fn complete_name_in(directory: &str, word: &OsStr) -> Vec<CompletionCandidate> {
    complete_from_store(word, async |client: &Client| {
        Ok(Vec::from_iter(child_names(client, directory).await?.0))
    })
}

fn complete_machine_or_unit(word: &OsStr) -> Vec<CompletionCandidate> {
    complete_from_store(word, fetch_machine_names)
        .into_iter()
        .chain(complete_from_store(word, fetch_unit_names))
        .collect()
}

async fn fetch_unit_names(client: &Client) -> Result<Vec<String>, Failure> {
    let stored = client.read_tree(UNITS_DIR).await?;
    let adopted = client.read_tree(ADOPTED_UNITS_DIR).await.unwrap_or_default();
    let adopted: BTreeSet<UnitName> =
        adopted.files.keys().filter_map(|key| Some(adoption::parse_record_key(key)?.1)).collect();
    Ok(stored
        .files
        .keys()
        .filter_map(|key| model::parse_unit_key(key))
        .chain(adopted)
        .map(|unit| unit.to_string())
        .collect())
}

/// Returns the host names and IDs of all known machines.
async fn fetch_machine_names(client: &Client) -> Result<Vec<String>, Failure> {
    let machines = MachineLookup::load(client, []).await?;
    Ok(machines.names_and_ids().collect())
}

async fn fetch_member_names(client: &Client) -> Result<Vec<String>, Failure> {
    let members = client.members().await?;
    Ok(members
        .into_iter()
        .flat_map(|member| [member.name, member.id])
        .filter(|name| !name.is_empty())
        .collect())
}

async fn fetch_user_names(client: &Client) -> Result<Vec<String>, Failure> {
    Ok(client.users().await?)
}

async fn fetch_role_names(client: &Client) -> Result<Vec<String>, Failure> {
    Ok(client.roles().await?)
}

async fn fetch_heartbeat_names(client: &Client) -> Result<Vec<String>, Failure> {
    let heartbeats = list_heartbeats(client, None).await?.heartbeats;
    let expected = client.read_tree(EXPECTED_DIR).await.unwrap_or_default();
    let expected = expected.files.keys().filter_map(|key| parse_expectation_key(key));
    Ok(BTreeSet::from_iter(heartbeats.into_iter().map(|it| it.name).chain(expected))
        .into_iter()
        .map(String::from)
        .collect())
}

async fn fetch_secret_names(client: &Client) -> Result<Vec<String>, Failure> {
    let secrets = Snapshot::load(client, &[SECRETS_DIR]).await?.secrets;
    Ok(secrets
        .all_valid()
        .filter(|(_, it)| it.newest().is_some())
        .map(|(name, _)| name.to_string())
        .collect())
}

async fn fetch_budget_names(client: &Client) -> Result<Vec<String>, Failure> {
    Ok(disruption::budget_names(&client.read_tree(BUDGETS_DIR).await?))
}

/// Completes the last component of a key path.
fn complete_key(word: &OsStr) -> Vec<CompletionCandidate> {
    let word = word.to_string_lossy().into_owned();
    let directory = word.rfind('/').map_or("", |end| &word[..=end]);
    let listed = query_store(async |client| {
        let options = GetOptions { sorted: true, ..GetOptions::default() };
        let directory = format!("/{}", directory.trim_matches('/'));
        client.get(&directory, &options).await.map_err(Failure::new)
    });
    let Some(listed) = listed else { return Vec::new() };
    let typed = |key: &str| format!("{directory}{}", key.rsplit('/').next().unwrap_or_default());
    let nodes = listed.node.nodes.iter();
    let keys = nodes.map(|node| typed(&node.key) + if node.dir { "/" } else { "" });
    keys.filter(|key| key.starts_with(&word)).map(CompletionCandidate::new).collect()
}

/// Runs `query` against the store, with the connection flags of the command line that is being completed. Returns `None`
/// on an error or timeout.
fn query_store<T>(query: impl AsyncFnOnce(Client) -> Result<T, Failure>) -> Option<T> {
    let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let typed = Cli::command().ignore_errors(true).try_get_matches_from(words).ok()?;
    let context = Context::load(GlobalArgs::from_arg_matches(&typed).ok()?).ok()?.without_prompts();
    let client = Client::new(&context.client_settings().ok()?).ok()?;
    let response = async { Ok(tokio::time::timeout(COMPLETION_TIMEOUT, query(client)).await) };
    block_on(response).ok()?.ok()?.ok()
}
