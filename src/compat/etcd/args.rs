//! Parses arguments like Go's `flag` package, and environment variables like etcd.

use std::fmt;

use muster_config::parse_bool;

use super::EtcdStartError;
use super::flags::{self, EtcdFlag, EtcdFlagType};
use crate::go_flags::{GoFlag, take_flag};

#[derive(Debug)]
pub(super) enum EtcdInvocation {
    Help,
    Version,
    /// Run the store with these flags. For a repeated flag, only the last value is kept.
    Serve(Vec<ParsedFlag>),
}

/// An etcd flag as set by the user, on the command line, in an environment variable or in a file.
#[derive(Clone, Debug)]
pub(super) struct ParsedFlag {
    pub flag: &'static EtcdFlag,
    /// The flag's value; `true` or `false` for a boolean flag.
    pub text: String,
    pub source: FlagSource,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FlagSource {
    CommandLine(&'static str),
    /// The flag was set by the environment variable with this name.
    EnvironmentVariable(String),
    /// The flag was set in the configuration file. The text names the file, the line and the key.
    ConfigFile(String),
}

impl fmt::Display for FlagSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CommandLine(name) => write!(f, "--{name}"),
            Self::EnvironmentVariable(name) => write!(f, "environment variable {name}"),
            Self::ConfigFile(place) => f.write_str(place),
        }
    }
}

/// Parses the arguments after the program name.
///
/// # Errors
/// Fails with status 2 on a syntax error, and with status 1 on a positional argument.
pub(super) fn parse(arguments: &[String]) -> Result<EtcdInvocation, EtcdStartError> {
    if let Some(command @ ("gateway" | "grpc-proxy")) = arguments.first().map(String::as_str) {
        return Err(EtcdStartError::muster_specific_error(format!(
            "{command} is not supported: Muster provides only the server"
        )));
    }
    let mut settings: Vec<ParsedFlag> = Vec::new();
    let mut rest = arguments;
    loop {
        let GoFlag { definition: flag, name, value: text } =
            match take_flag(&mut rest, flags::find_etcd_flag, |flag| flag.is_boolean_flag()) {
                Ok(Some(flag)) => flag,
                Ok(None) => break,
                Err(error) if error.is_help_request() => return Ok(EtcdInvocation::Help),
                Err(error) => return Err(EtcdStartError::usage(error)),
            };
        let text = parse_value(flag, text).map_err(|reason| {
            // Go uses a different message for boolean flags.
            let (kind, flag_prefix) =
                if flag.is_boolean_flag() { ("boolean value", "") } else { ("value", "flag ") };
            EtcdStartError::usage(format!("invalid {kind} \"{text}\" for {flag_prefix}-{name}: {reason}"))
        })?;
        settings.retain(|earlier| earlier.flag.name != flag.name);
        settings.push(ParsedFlag { flag, text, source: FlagSource::CommandLine(flag.name) });
    }
    if let Some(argument) = rest.first() {
        return Err(positional_argument_error(argument));
    }
    let version = settings.iter().any(|settings| settings.flag.name == "version" && settings.text == "true");
    Ok(if version { EtcdInvocation::Version } else { EtcdInvocation::Serve(settings) })
}

fn positional_argument_error(argument: &str) -> EtcdStartError {
    EtcdStartError::invalid_flags(format!(
        "error verifying flags, '{argument}' is not a valid flag. See 'etcd --help'."
    ))
}

/// Reads etcd flags from `ETCD_*` environment variables. Skips variables that are unknown or overridden on the command
/// line, and returns a warning for each of them.
///
/// # Errors
/// Fails with exit status 1 on an invalid value, as etcd does.
pub(super) fn flags_from_environment(
    environment: &[(String, String)],
    command_line: &[ParsedFlag],
) -> Result<(Vec<ParsedFlag>, Vec<String>), EtcdStartError> {
    let (mut settings, mut warnings) = (Vec::new(), Vec::new());
    for (name, text) in environment {
        let Some(flag_name) = name.strip_prefix("ETCD_") else { continue };
        if text.is_empty() || name == "ETCD_UNSUPPORTED_ARCH" {
            continue;
        }
        let Some(flag) = flags::find_etcd_flag(&flag_name.to_lowercase().replace('_', "-")) else {
            warnings.push(format!("unrecognized environment variable {name}={text}"));
            continue;
        };
        if command_line.iter().any(|other| other.flag.name == flag.name) {
            warnings.push(format!("environment variable {name} is shadowed by --{}", flag.name));
            continue;
        }
        let text = parse_value(flag, text).map_err(|reason| {
            EtcdStartError::invalid_flags(format!("invalid value \"{text}\" for {name}: {reason}"))
        })?;
        settings.push(ParsedFlag { flag, text, source: FlagSource::EnvironmentVariable(name.clone()) });
    }
    Ok((settings, warnings))
}

/// Validates `text` against the flag's type and normalizes booleans.
pub(super) fn parse_value(flag: &EtcdFlag, text: &str) -> Result<String, String> {
    match flag.kind {
        EtcdFlagType::Switch(_) => {
            parse_bool(text).map(|on| on.to_string()).map_err(|_| "parse error".into())
        }
        EtcdFlagType::Number(_) => match text.parse::<u64>() {
            Ok(_) => Ok(text.into()),
            Err(_) => Err("parse error".into()),
        },
        EtcdFlagType::Choice(values, _) if !values.contains(&text) => Err("invalid value".into()),
        EtcdFlagType::Urls(_) => {
            for url in text.split(',').map(str::trim).filter(|url| !url.is_empty()) {
                muster_config::parse_url(url).map_err(|error| format!("parse \"{url}\": {error}"))?;
                if !url.contains("://") {
                    return Err(format!("parse \"{url}\": it must start with http://"));
                }
            }
            Ok(text.into())
        }
        EtcdFlagType::Choice(..) | EtcdFlagType::Text(_) => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(command_line: &str) -> Result<Vec<(String, String)>, EtcdStartError> {
        let arguments: Vec<String> = command_line.split_whitespace().map(str::to_string).collect();
        match parse(&arguments)? {
            EtcdInvocation::Serve(settings) => {
                Ok(settings.into_iter().map(|g| (g.flag.name.to_string(), g.text)).collect())
            }
            other => panic!("{other:?}"),
        }
    }

    fn pair(name: &str, text: &str) -> (String, String) {
        (name.into(), text.into())
    }

    #[test]
    fn all_go_flag_syntaxes_are_accepted() {
        for command_line in ["--name a", "-name a", "--name=a", "-name=a", "--name x --name a"] {
            assert_eq!(read(command_line).unwrap(), [pair("name", "a")], "{command_line}");
        }
        assert_eq!(read("--name=").unwrap(), [pair("name", "")]);
        assert_eq!(read("--enable-v2 --name a").unwrap()[0], pair("enable-v2", "true"));
        assert_eq!(read("-enable-v2=F").unwrap(), [pair("enable-v2", "false")]);
    }

    #[test]
    fn last_value_of_a_repeated_flag_wins() {
        for flag in
            flags::flags_by_heading().flat_map(|(_, flags)| flags).filter(|flag| flag.name != "version")
        {
            let (first, last) = match flag.kind {
                EtcdFlagType::Switch(_) => ("true", "false"),
                EtcdFlagType::Number(_) => ("1", "2"),
                EtcdFlagType::Urls(_) => ("http://a:1,http://b:1", "http://c:1"),
                EtcdFlagType::Choice(values, _) => (values[0], *values.last().unwrap()),
                EtcdFlagType::Text(_) => ("a=http://h:1,b=http://h:2", "c=http://h:3"),
            };
            let command_line = format!("-{0}={first} --name n --{0}={last}", flag.name);
            let read = read(&command_line).unwrap();
            let flag_prefix: Vec<&str> =
                read.iter().filter(|(name, _)| name == flag.name).map(|(_, t)| t.as_str()).collect();
            assert_eq!(flag_prefix, [last], "{command_line}");
        }
        assert_eq!(read("--pre-vote=false --pre-vote").unwrap(), [pair("pre-vote", "true")]);
        assert_eq!(read("--version --version=false").unwrap(), [pair("version", "false")]);
    }

    #[test]
    fn invalid_arguments_give_go_errors_and_exit_status() {
        for (command_line, code, arguments) in [
            ("--nosuch", 2, "flag provided but not defined: -nosuch"),
            ("--name", 2, "flag needs an argument: -name"),
            ("---name a", 2, "bad flag syntax: ---name"),
            ("--snapshot-count x", 2, "invalid value \"x\" for flag -snapshot-count: parse error"),
            ("--force-new-cluster=x", 2, "invalid boolean value \"x\" for -force-new-cluster"),
            ("--initial-cluster-state old", 2, "invalid value \"old\" for flag -initial-cluster-state"),
            ("--listen-client-urls 127.0.0.1:2379", 2, "invalid value"),
            ("extra", 1, "'extra' is not a valid flag"),
            ("--enable-v2 true", 1, "'true' is not a valid flag"),
            ("gateway start", 1, "gateway"),
        ] {
            let refusal = read(command_line).unwrap_err();
            assert!(
                refusal.code == code && refusal.message.contains(arguments),
                "{command_line}: {refusal:?}"
            );
        }
    }

    #[test]
    fn help_and_version_flags_are_recognized() {
        let arguments = |argument: &str| [argument.to_string()];
        for argument in ["-h", "--help", "-help"] {
            assert!(matches!(parse(&arguments(argument)), Ok(EtcdInvocation::Help)), "{argument}");
        }
        for argument in ["-version", "--version"] {
            assert!(matches!(parse(&arguments(argument)), Ok(EtcdInvocation::Version)), "{argument}");
        }
    }
}
