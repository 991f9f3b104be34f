//! Entry point when Muster runs as `etcdctl` for the v3 API: etcdctl's global flags and variables.

use std::process::ExitCode;
use std::time::Duration;

use muster_cli::commands::kv::v3::arguments::V3CommandArgs;
use muster_cli::commands::kv::v3::commands::{COMMANDS, CONNECTION_FLAGS, OUTPUT_FLAGS};
use muster_cli::commands::kv::v3::context::{V3Context, endpoint_name, settings_from_flags};
use muster_cli::commands::kv::v3::output::{
    CONNECTION_ERROR_EXIT_STATUS, OutputFormat, ResponsePrinter, bad_arguments,
};
use muster_cli::commands::kv::v3::{dispatch, lock_command};
use muster_cli::terminal::say::MessageStyle;
use muster_cli::{Failure, block_on};
use muster_client::grpc::ConnectionOptions;
use muster_client::{V3Client, srv};
use muster_config::StoreFragment;

use crate::cobra::{CommandLine, EmulatedProgram};

/// Minimum interval between keepalive pings. Go's gRPC client has the same minimum, and servers rely on it.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(10);

const ETCDCTL: EmulatedProgram = EmulatedProgram {
    name: "etcdctl",
    about: "Muster's etcdctl for the v3 API. Each global option can also be set as ETCDCTL_NAME.",
    commands: COMMANDS,
    global_flags: &[OUTPUT_FLAGS, CONNECTION_FLAGS],
};

/// Reads the process's arguments with the v3 syntax. Returns the command's full name, and the names of the given flags
/// if the whole line is valid.
pub(crate) fn command_and_flags() -> (String, Vec<&'static str>) {
    let CommandLine { path, args } = ETCDCTL.parse_process_arguments();
    (path, args.iter().flat_map(|args| args.given_flag_names()).collect())
}

pub(crate) fn main() -> ExitCode {
    ETCDCTL.main(run)
}

fn run(path: &str, mut args: V3CommandArgs) -> Result<(), Failure> {
    let is_offline = dispatch::OFFLINE_COMMANDS.contains(&path);
    if !is_offline {
        apply_environment_variables(&mut args)?;
    }
    let printer = ResponsePrinter {
        format: OutputFormat::parse(args.string_flag_value("write-out"))?,
        is_hex: args.is_flag_enabled("hex"),
    };
    if is_offline {
        return dispatch::run_offline(path, &args, printer, MessageStyle::Etcdctl, StoreFragment::default());
    }
    if let Some(outcome) = lock_command::run_in_unit(path, &args, || true) {
        return outcome;
    }
    block_on(async { dispatch::run(path, &args, &connect(&args, printer).await?).await })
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
