//! Entry point when Muster runs as `etcdctl` with `ETCDCTL_API=3`: etcdctl's global flags, variables and error format.

use std::process::ExitCode;
use std::time::Duration;

use clap::Command;

use super::arguments::{V3CommandArgs, lossy_text, os_string_to_bytes};
use super::commands::{self, CONNECTION_FLAGS, FlagType, OUTPUT_FLAGS};
use super::context::{V3Context, endpoint_name, settings_from_flags};
use super::dispatch;
use super::output::{CONNECTION_ERROR_EXIT_STATUS, OutputFormat, ResponsePrinter, bad_arguments};
use crate::cli::terminal::say::MessageStyle;
use crate::cli::{Failure, block_on};
use crate::client::v3::ConnectionOptions;
use crate::client::{V3Client, srv};
use crate::config::StoreFragment;
use crate::proto::Bytes;

/// Minimum interval between keepalive pings. Go's gRPC client has the same minimum, and servers rely on it.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(10);

pub(in crate::cli) fn is_v3_api_selected() -> bool {
    std::env::var_os("ETCDCTL_API").is_some_and(|version| version == "3")
}

pub(in crate::cli) fn main() -> ExitCode {
    let Err(failure) = run(std::env::args_os().skip(1).map(os_string_to_bytes).collect()) else {
        return ExitCode::SUCCESS;
    };
    if !failure.message.is_empty() {
        errln!("Error: {}", failure.message);
    }
    ExitCode::from(failure.code)
}

fn run(mut words: Vec<Bytes>) -> Result<(), Failure> {
    let mut path = take_command_word(&mut words).unwrap_or_default();
    let is_help = path == "help";
    if is_help {
        path = take_command_word(&mut words).unwrap_or_default();
    }
    if path == "completion" {
        return print_completion(&take_command_word(&mut words).unwrap_or_default());
    }
    if commands::is_command_group(&path) {
        let subcommand = take_command_word(&mut words).map(|name| format!("{path} {name}"));
        path = subcommand.filter(|path| commands::find_command(path).is_some()).unwrap_or(path);
    }
    let command = commands::find_command(&path);
    if command.is_none() && !path.is_empty() && !commands::is_command_group(&path) {
        return Err(Failure::new(format!(
            "unknown command {path:?} for \"etcdctl\"\nRun 'etcdctl --help' for usage."
        )));
    }
    let flags = command.map_or(&[][..], |command| command.flags);
    let mut args =
        V3CommandArgs::parse(&[flags, OUTPUT_FLAGS, CONNECTION_FLAGS], &words).map_err(Failure::new)?;
    if is_help || args.wants_help || command.is_none() {
        return print_help(&path);
    }
    let is_offline = dispatch::OFFLINE_COMMANDS.contains(&path.as_str());
    if !is_offline {
        apply_environment_variables(&mut args)?;
    }
    let printer = ResponsePrinter {
        format: OutputFormat::parse(args.string_flag_value("write-out"))?,
        is_hex: args.is_flag_enabled("hex"),
    };
    if is_offline {
        return dispatch::run_offline(&path, &args, printer, StoreFragment::default());
    }
    block_on(async { dispatch::run(&path, &args, &connect(&args, printer).await?).await })
}

/// Removes and returns the first word that is neither a flag nor a flag's value.
fn take_command_word(words: &mut Vec<Bytes>) -> Option<String> {
    let cluster_flag = commands::find_command("endpoint health")?.flags;
    let known = V3CommandArgs::new(&[OUTPUT_FLAGS, CONNECTION_FLAGS, cluster_flag]);
    let mut position = 0;
    loop {
        let word = lossy_text(words.get(position).filter(|word| *word != "--")?);
        if !word.starts_with('-') {
            words.remove(position);
            return Some(word);
        }
        let takes_next = matches!(known.find_flag(&word), Ok((flag, None)) if flag.kind != FlagType::Boolean);
        position += 1 + usize::from(takes_next);
    }
}

/// Sets global flags from their `ETCDCTL_*` variables. As in etcdctl, a flag must not be given in both ways.
fn apply_environment_variables(args: &mut V3CommandArgs) -> Result<(), Failure> {
    for flag in OUTPUT_FLAGS.iter().chain(CONNECTION_FLAGS) {
        let name = format!("ETCDCTL_{}", flag.name.to_uppercase().replace('-', "_"));
        let Some(value) = std::env::var(&name).ok().filter(|value| !value.is_empty()) else { continue };
        if args.has_flag(flag.name) {
            return Err(Failure::new(format!(
                "conflicting environment variable {name:?} is shadowed by corresponding command-line flag (either \
                 unset environment variable or disable flag)"
            )));
        }
        args.set(flag, &value).map_err(|error| Failure::new(format!("{name}: {error}")))?;
    }
    Ok(())
}

async fn connect(args: &V3CommandArgs, printer: ResponsePrinter) -> Result<V3Context, Failure> {
    let (domain, style) = (args.string_flag_value("discovery-srv"), MessageStyle::Etcdctl);
    let mut names = if domain.is_empty() { Vec::new() } else { discover_endpoints(domain, args).await? };
    if names.is_empty() {
        names = args.string_flag_value("endpoints").split(',').map(|name| name.trim().into()).collect();
    }
    if args.is_flag_enabled("debug") {
        errln!("ETCDCTL_ENDPOINTS=[{}]", names.join(","));
    }
    let mut settings = settings_from_flags(&names.join(","), args, "", style)?;
    settings.request_timeout = args.duration_flag_value("command-timeout");
    if !domain.is_empty() && !args.is_flag_enabled("insecure-discovery") {
        // Verify certificates against the discovery domain, because host names in SRV records can be forged.
        settings.tls.server_name = Some(domain.into());
    }
    let options = ConnectionOptions {
        connect_timeout: Some(args.duration_flag_value("dial-timeout")).filter(|timeout| !timeout.is_zero()),
        ping_interval: args.duration_flag_value("keepalive-time").max(MIN_PING_INTERVAL),
        ping_timeout: args.duration_flag_value("keepalive-timeout").max(Duration::from_secs(1)),
    };
    let mut client = V3Client::with_options(&settings, options)
        .map_err(|error| Failure::with_code(CONNECTION_ERROR_EXIT_STATUS, error))?
        .with_message_limits(
            args.unsigned_flag_value("max-request-bytes")?,
            args.unsigned_flag_value("max-recv-bytes")?,
        )
        .with_retry_until_timeout();
    match (args.string_flag_value("auth-jwt-token"), &settings.credentials) {
        ("", _) => {}
        (token, None) => client = client.with_token(token).map_err(bad_arguments)?,
        _ => return Err(bad_arguments("--auth-jwt-token and --user cannot be set at the same time")),
    }
    let endpoints = names.into_iter().zip(settings.endpoints.clone()).collect();
    Ok(V3Context { client, settings, endpoints, printer, style })
}

async fn discover_endpoints(domain: &str, args: &V3CommandArgs) -> Result<Vec<String>, Failure> {
    let suffix = Some(args.string_flag_value("discovery-srv-name")).filter(|name| !name.is_empty());
    let mut names = Vec::new();
    for url in srv::client_urls(domain, suffix, None).await? {
        if url.scheme() == "https" || args.is_flag_enabled("insecure-discovery") {
            names.push(endpoint_name(&url));
        } else {
            errln!("ignoring discovered insecure endpoint {:?}", endpoint_name(&url));
        }
    }
    Ok(names)
}

fn clap_command() -> Command {
    let global = OUTPUT_FLAGS.iter().chain(CONNECTION_FLAGS);
    let root = Command::new("etcdctl")
        .about("Muster's etcdctl for the v3 API. Each global option can also be set as ETCDCTL_NAME.")
        .max_term_width(100)
        .args(global.map(|flag| flag.to_clap().global(true).help_heading("Global options")));
    commands::add_v3_subcommands(root, "etcdctl")
        .subcommand(Command::new("completion").about("Print a script for bash, fish, powershell or zsh"))
}

fn print_help(path: &str) -> Result<(), Failure> {
    let mut command = clap_command();
    command.build();
    for name in path.split_whitespace() {
        command = command.find_subcommand(name).cloned().unwrap_or(command);
    }
    out!("{}", command.render_help());
    Ok(())
}

fn print_completion(shell: &str) -> Result<(), Failure> {
    let shell: clap_complete::Shell =
        shell.parse().map_err(|_| bad_arguments("completion needs bash, fish, powershell or zsh"))?;
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut clap_command(), "etcdctl", &mut script);
    out!("{}", lossy_text(&script));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_may_follow_global_flags() {
        let mut words = ["--endpoints", "get", "--hex", "-w", "json", "put", "a"].map(Bytes::from).to_vec();
        assert_eq!(take_command_word(&mut words).unwrap(), "put");
        assert_eq!(words.len(), 6);
        clap_command().debug_assert();
    }
}
