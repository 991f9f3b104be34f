//! Runs the store with etcd's flags and environment variables, when invoked through a link named `etcd`.
//!
//! Every flag of etcd 0.4, 2.3 and 3.4 to 3.6 is recognized. It is applied, or ignored with a warning if it is only
//! tuning, or rejected with a reason if ignoring it would be unsafe.

mod args;
mod config_file;
mod flags;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
mod help;
mod yaml;

use std::path::PathBuf;
use std::process::ExitCode;

use tracing::level_filters::LevelFilter;

use muster_cli::Failure;
use muster_cli::daemons::store;
use muster_config::{
    EtcdVersion, SettingAssignment, StoreFragment, StoreSettings, section_from_assignments,
    setting_key_for_env_var,
};
use muster_daemon::logging::{self, LogOutput};
use muster_store::StoreNodeError;

use args::{FlagSource, ParsedFlag};
use flags::{EtcdFlag, FlagHandling};

/// Exit status of Go's `flag` package for a syntax error.
const USAGE_EXIT_STATUS: u8 = 2;

/// Error message and exit status of the `etcd` command.
#[derive(Debug, PartialEq, Eq)]
struct EtcdStartError {
    code: u8,
    message: String,
}

impl EtcdStartError {
    /// Creates an error with exit status 1, for a command line that has valid syntax but invalid values.
    fn invalid_flags(message: impl std::fmt::Display) -> Self {
        Self { code: 1, message: message.to_string() }
    }

    /// Creates an error that the real etcd does not have. The message gets the prefix `etcd:`; the exit status is 1.
    fn muster_specific_error(message: impl std::fmt::Display) -> Self {
        Self::invalid_flags(format!("etcd: {message}"))
    }

    /// Creates a syntax error with status 2.
    fn usage(message: impl std::fmt::Display) -> Self {
        Self { code: USAGE_EXIT_STATUS, message: message.to_string() }
    }
}

/// Entry point of `etcd`. As etcd does, exits with 0 if the member was removed, 2 on a syntax error, and 1 on any other
/// failure.
pub(crate) fn main() -> ExitCode {
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|a| a.to_string_lossy().into_owned()).collect();
    match run(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            errln!("{}", error.message);
            if error.code == USAGE_EXIT_STATUS {
                errln!("{}", help::USAGE);
            }
            ExitCode::from(error.code)
        }
    }
}

fn run(arguments: &[String]) -> Result<(), EtcdStartError> {
    let environment: Vec<(String, String)> = muster_config::environment().collect();
    let flag_settings = match args::parse(arguments)? {
        args::EtcdInvocation::Help => {
            // Ignore write errors: a reader such as `head` may close the pipe early.
            let _ = muster_cli::terminal::say::print_text(format_args!("{}", help::help_text()));
            return Ok(());
        }
        args::EtcdInvocation::Version => {
            let version = section_from_assignments(&settings_from_muster_env(&environment))
                .and_then(|fragment| EtcdVersion::from_settings(&fragment))
                .map_err(EtcdStartError::muster_specific_error)?
                .to_string();
            let _ = muster_cli::terminal::say::print_text(format_args!("{}", help::version_text(&version)));
            return Ok(());
        }
        args::EtcdInvocation::Serve(flag_settings) => flag_settings,
    };
    let options = EtcdStartOptions::from_flags_and_env(flag_settings, &environment)?;
    let to_start_error = |failure: Failure| EtcdStartError::muster_specific_error(failure.message);
    logging::init_with(options.log_level, options.log_output)
        .map_err(|error| to_start_error(error.into()))?;
    for warning in &options.warnings {
        tracing::warn!("{warning}");
    }
    // A restart cannot help a removed member, so it must not look like a failure to `Restart=on-failure`.
    let to_failure =
        |error| Failure::with_code(u8::from(!matches!(error, StoreNodeError::Removed { .. })), error);
    store::run_node(options.settings, to_failure)
        .map_err(|failure| EtcdStartError { code: failure.code.min(1), ..to_start_error(failure) })
}

/// Store and log settings derived from etcd's flags and variables.
#[derive(Debug)]
struct EtcdStartOptions {
    settings: StoreSettings,
    log_level: LevelFilter,
    log_output: LogOutput,
    /// Warnings about flags, logged once logging has started.
    warnings: Vec<String>,
}

impl EtcdStartOptions {
    /// Builds the start options from etcd's command-line flags and environment variables. A flag takes precedence over a
    /// variable.
    fn from_flags_and_env(
        command_line: Vec<ParsedFlag>,
        environment: &[(String, String)],
    ) -> Result<Self, EtcdStartError> {
        let (flag_settings, mut warnings) = collect_flags(command_line, environment)?;
        let mut assignments = settings_from_muster_env(environment);
        let (mut level, mut output) = (LevelFilter::INFO, LogOutput::Journal);
        for ParsedFlag { flag, text, source } in &flag_settings {
            match flag.handling {
                FlagHandling::Sets(keys) => {
                    let Some(text) = setting_text(flag, text) else { continue };
                    assignments.extend(keys.iter().map(|key| SettingAssignment {
                        origin: source.to_string(),
                        key: key.to_string(),
                        text: text.clone(),
                    }));
                }
                FlagHandling::Ignored(reason) => warnings.push(format!("{source} is ignored: {reason}")),
                FlagHandling::Restricted(values, reason) => {
                    require_supported_value(values, flag, text, source, reason)?
                }
                FlagHandling::Logging => {
                    apply_log_flag(flag, text, source, &mut level, &mut output, &mut warnings)?
                }
                // `--version` and `--config-file` were handled earlier.
                FlagHandling::PrintsText | FlagHandling::ReadsFile => {}
            }
        }
        let settings = build_store_settings(&assignments, &flag_settings)?;
        Ok(Self { settings, log_level: level, log_output: output, warnings })
    }
}

/// Returns the flags that apply, and warnings about those that do not. As in etcd, a configuration file replaces the
/// command line and the `ETCD_*` variables.
fn collect_flags(
    command_line: Vec<ParsedFlag>,
    environment: &[(String, String)],
) -> Result<(Vec<ParsedFlag>, Vec<String>), EtcdStartError> {
    let (file_flag, flags): (Vec<_>, Vec<_>) =
        command_line.into_iter().partition(|parsed| parsed.flag.name == "config-file");
    let variables = environment.iter().filter(|(name, text)| name.starts_with("ETCD_") && !text.is_empty());
    let (file_variable, variables): (Vec<_>, Vec<_>) =
        variables.cloned().partition(|(name, _)| name == "ETCD_CONFIG_FILE");
    let mut paths =
        file_flag.iter().map(|parsed| &parsed.text).chain(file_variable.iter().map(|(_, path)| path));
    let Some(path) = paths.find(|path| !path.is_empty()) else {
        let (from_environment, warnings) = args::flags_from_environment(&variables, &flags)?;
        return Ok(([flags, from_environment].concat(), warnings));
    };
    let (from_file, mut warnings) = config_file::read(path).map_err(EtcdStartError::muster_specific_error)?;
    let replaced = flags
        .iter()
        .map(|parsed| parsed.source.to_string())
        .chain(variables.into_iter().map(|(name, _)| name));
    warnings.extend(replaced.map(|name| format!("{name} is ignored: the settings come from {path}")));
    Ok((from_file, warnings))
}

/// Converts a flag's value to that of its setting. Returns `None` for a value that etcd treats as unset.
fn setting_text(flag: &EtcdFlag, text: &str) -> Option<String> {
    match (flag.name, text) {
        (_, "") | ("snapshot-count", "0") | ("v2-deprecation", "not-yet") => None,
        ("v2-deprecation", _) => Some("false".into()),
        ("quota-backend-bytes", _) if text.parse().is_ok_and(i64::is_negative) => Some(i64::MAX.to_string()),
        _ => Some(text.into()),
    }
}

/// Returns the store settings given in `MUSTER_STORE_*` environment variables. These variables let users configure
/// features for which etcd has no flag.
fn settings_from_muster_env(environment: &[(String, String)]) -> Vec<SettingAssignment> {
    let to_assignment = |(name, text): &(String, String)| {
        let key = setting_key_for_env_var::<StoreFragment>(name)?;
        Some(SettingAssignment { origin: format!("environment variable {name}"), key, text: text.clone() })
    };
    environment.iter().filter_map(to_assignment).collect()
}

fn require_supported_value(
    values: &[&str],
    flag: &EtcdFlag,
    text: &str,
    source: &FlagSource,
    reason: &str,
) -> Result<(), EtcdStartError> {
    if text.is_empty() || values.contains(&text) {
        return Ok(());
    }
    let quoted_value = if flag.is_boolean_flag() { String::new() } else { format!(" \"{text}\"") };
    Err(EtcdStartError::muster_specific_error(format!("{source}{quoted_value} is not supported: {reason}")))
}

fn apply_log_flag(
    flag: &EtcdFlag,
    text: &str,
    source: &FlagSource,
    level: &mut LevelFilter,
    output: &mut LogOutput,
    warnings: &mut Vec<String>,
) -> Result<(), EtcdStartError> {
    match (flag.name, text) {
        ("debug", "true") | ("log-level", "debug") => *level = LevelFilter::DEBUG,
        ("debug", _) | ("log-level", "" | "info") => {}
        ("log-level", "warn") => *level = LevelFilter::WARN,
        ("log-level", "error" | "dpanic" | "panic" | "fatal") => *level = LevelFilter::ERROR,
        ("log-level", other) => {
            let message = format!(
                "{source}: invalid level \"{other}\": expected debug, info, warn, error, panic or fatal"
            );
            return Err(EtcdStartError::muster_specific_error(message));
        }
        (_, "" | "default" | "systemd/journal") => {}
        (_, "stderr") => *output = LogOutput::Stderr,
        (_, "stdout") => *output = LogOutput::Stdout,
        (_, other) => {
            warnings.push(format!("{source}: the log goes to standard error, not to \"{other}\""));
            *output = LogOutput::Stderr;
        }
    }
    Ok(())
}

/// Builds the store settings with etcd's defaults and validation rules.
fn build_store_settings(
    assignments: &[SettingAssignment],
    flag_settings: &[ParsedFlag],
) -> Result<StoreSettings, EtcdStartError> {
    let mut fragment: StoreFragment =
        section_from_assignments(assignments).map_err(EtcdStartError::muster_specific_error)?;
    let given =
        |name: &str| flag_settings.iter().find(|parsed| parsed.flag.name == name && !parsed.text.is_empty());
    if let Some(stage) = given("v2-deprecation").filter(|stage| stage.text != "not-yet")
        && let Some(enabled) = given("enable-v2").filter(|enabled| enabled.text == "true")
    {
        let message = format!("{} \"{}\" contradicts {}", stage.source, stage.text, enabled.source);
        return Err(EtcdStartError::muster_specific_error(message));
    }
    let uses_legacy_flags = fragment.addr.is_some() || fragment.peer_addr.is_some();
    if fragment.name.is_none() && !uses_legacy_flags {
        fragment.name = Some("default".into());
    }
    // etcd requires no advertised client URLs if the node may fall back to proxy mode after discovery, or
    // if it reads a configuration file.
    let may_replicate =
        fragment.discovery.is_some() && fragment.discovery_fallback.as_deref() != Some("exit");
    if given("listen-client-urls").is_some_and(|urls| !matches!(urls.source, FlagSource::ConfigFile(_)))
        && fragment.advertise_client_urls.is_none()
        && !uses_legacy_flags
        && !may_replicate
    {
        return Err(EtcdStartError::invalid_flags(
            "error verifying flags, --advertise-client-urls is required when --listen-client-urls is set explicitly. \
             See 'etcd --help'.",
        ));
    }
    let data_dir = fragment.data_dir.clone();
    let verified = StoreSettings::try_from(fragment);
    let mut settings = verified.map_err(|error| {
        EtcdStartError::invalid_flags(format!("error verifying flags, {error}. See 'etcd --help'."))
    })?;
    if data_dir.is_none() {
        settings.data_dir = PathBuf::from(format!("{}.etcd", settings.name));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(line: &str, environment: &[(&str, &str)]) -> Result<EtcdStartOptions, EtcdStartError> {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_string).collect();
        let environment: Vec<_> = environment.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        match args::parse(&arguments)? {
            args::EtcdInvocation::Serve(flag_settings) => {
                EtcdStartOptions::from_flags_and_env(flag_settings, &environment)
            }
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn etcd_flags_map_to_settings() {
        let plan = plan(
            "--name m1 -data-dir=/tmp/m1 --listen-client-urls http://127.0.0.1:1,http://127.0.0.2:1 \
             --advertise-client-urls http://127.0.0.1:1 --listen-peer-urls http://127.0.0.1:2 \
             --initial-advertise-peer-urls http://127.0.0.1:2 --initial-cluster m1=http://127.0.0.1:2 \
             --initial-cluster-state new --snapshot-count=7 --heartbeat-interval 50 --election-timeout 500 \
             --enable-v2 --logger zap --log-outputs stderr --force-new-cluster=false",
            &[],
        )
        .unwrap();
        let s = &plan.settings;
        assert_eq!((s.name.as_str(), s.listen_client_urls.len(), s.snapshot_count), ("m1", 2, Some(7)));
        assert_eq!(s.election_timeout.as_millis(), 500);
        assert_eq!(plan.log_output, LogOutput::Stderr);
        assert!(plan.warnings.iter().any(|warning| warning.contains("--logger")), "{:?}", plan.warnings);
    }

    #[test]
    fn special_values_mean_what_they_mean_in_etcd() {
        let line = "--quota-backend-bytes=-1 --snapshot-count=0 --v2-deprecation=write-only --max-concurrent-streams=0";
        let s = plan(line, &[("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", "1.5s")]).unwrap().settings;
        assert_eq!((s.v3.quota_bytes, s.snapshot_count), (u64::MAX / 2, None));
        assert_eq!((s.client_api.is_v2_enabled, s.client_api.max_streams), (false, 16_384));
        assert_eq!(s.v3.watch_progress_interval.as_millis(), 1500);
    }

    #[test]
    fn defaults_match_etcd() {
        let plan = plan("", &[]).unwrap();
        assert_eq!(plan.settings.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(plan.settings.name, "default");
        assert_eq!(plan.warnings, [] as [String; 0]);
    }

    #[test]
    fn flags_override_variables_and_unknown_variables_warn() {
        let environment =
            [("ETCD_NAME", "e"), ("ETCD_SNAPSHOT_COUNT", "9"), ("ETCD_NAEM", "x"), ("ETCD_CERT_FILE", "")];
        let plan = plan("--name f", &environment).unwrap();
        assert_eq!((plan.settings.name.as_str(), plan.settings.snapshot_count), ("f", Some(9)));
        assert!(plan.warnings.iter().any(|warning| warning.contains("ETCD_NAEM")), "{:?}", plan.warnings);
    }

    #[test]
    fn unsupported_or_inconsistent_flags_are_rejected() {
        for (line, words) in [
            ("--cert-file x", "key_file"),
            ("--cipher-suites TLS_RSA_WITH_AES_128_CBC_SHA --auto-tls --tls-min-version 1.1", "min_version"),
            ("--proxy on", "--join"),
            ("--proxy readonly", "--join"),
            ("--auth-token jwt", "jwt"),
            ("--cors http://a", "cors"),
            ("--discovery-token t", "its own cluster"),
            ("--v2-deprecation gone --enable-v2", "contradicts"),
            ("--config-file /etc/x.yml", "config-file"),
            ("-peers 10.0.0.1:7001", "--join"),
            ("--listen-metrics-urls https://127.0.0.1:1", "--cert-file"),
            ("--discovery http://h/x --initial-cluster a=http://h:1", "discovery"),
            ("--election-timeout 200", "election_timeout"),
            ("--listen-client-urls http://127.0.0.1:1", "--advertise-client-urls"),
        ] {
            let error = plan(line, &[]).unwrap_err();
            assert!(error.code == 1 && error.message.contains(words), "{line}: {error:?}");
            let says_who =
                ["etcd: ", "error verifying flags, "].iter().any(|who| error.message.starts_with(who));
            assert!(says_who, "{line}: {error:?}");
        }
        let error = plan("", &[("ETCD_CERT_FILE", "/x")]).unwrap_err();
        assert!(error.message.contains("tls.key_file"), "{error:?}");
        assert!(plan("--proxy off --cors * --cert-file= --client-cert-auth=false", &[]).is_ok());
    }

    #[test]
    fn etcd_0_4_flags_are_accepted() {
        let plan =
            plan("-addr 10.0.0.1:4001 -bind-addr 0.0.0.0 -peer-addr 10.0.0.1:7001 -v -name a", &[]).unwrap();
        assert_eq!(plan.settings.advertise_client_urls, ["http://10.0.0.1:4001"]);
        assert_eq!(plan.settings.listen_peer_urls[0].as_str(), "http://0.0.0.0:7001/");
    }
}
