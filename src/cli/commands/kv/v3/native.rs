//! Entry point of `muster kv --api 3`: Muster's global flags, configuration and form of errors.
//!
//! The two APIs share command names but not flags, so the API is chosen before the command line is parsed.

use std::ffi::OsString;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use muster_client::V3Client;
use muster_config::{ClientApi, ClientFragment};
use muster_setup::remote::access::RequiredAccess;

use super::arguments::{V3CommandArgs, os_string_to_bytes};
use super::commands::{self, OPERAND_ARG_IDS, OUTPUT_FLAGS};
use super::context::{V3Context, endpoint_name};
use super::output::{BAD_ARGUMENTS_EXIT_STATUS, OutputFormat, ResponsePrinter};
use super::{dispatch, lock_command};
use crate::terminal::say::MessageStyle;
use crate::{Context, EX_USAGE, Failure, Format, GlobalArgs, block_on};

const AFTER_HELP: &str = "These are the commands of etcdctl. The v2 keys are separate: use --api 2 for them.\n\n\
    Exit status: 0 success; 1 the store rejected the request or is unreachable; 2 authentication failed; 3 invalid \
    input; 4 unsupported option; 5 the store canceled the watch; 64 usage error.\n\n\
    Examples:\n  muster kv --api 3 put /app/greeting 'hello world'\n  muster kv --api 3 get --prefix /app/\n  \
    muster kv --api 3 watch --prefix /app/\n  muster kv --api 3 endpoint status --cluster -w table";

/// Returns whether the command line `words` runs `muster kv` with the v3 API. The first word is the program name.
pub(crate) fn is_v3_kv_command(words: impl Iterator<Item = OsString>) -> bool {
    let global = GlobalArgs::augment_args(Command::new("muster"));
    let takes_value = |word: &str| {
        let is_named = |arg: &Arg| match word.strip_prefix("--") {
            Some(long) => arg.get_long() == Some(long),
            None => arg.get_short().is_some_and(|letter| word == format!("-{letter}")),
        };
        word == "--api" || global.get_arguments().any(is_named)
    };
    let mut words = words.skip(1).map(|word| word.to_string_lossy().into_owned());
    let (mut is_kv, mut api, mut config_flags) = (false, None, vec!["muster".to_string()]);
    while let Some(mut word) = words.next().filter(|word| word != "--") {
        if takes_value(&word) {
            word = format!("{word}={}", words.next().unwrap_or_default());
        }
        match word.split_once('=') {
            Some(("--api", version)) => api = Some(version == "3"),
            Some(("--config", _)) => config_flags.push(word),
            _ if is_kv || word.starts_with('-') || word == "help" => {}
            _ if word == "kv" => is_kv = true,
            _ => return false,
        }
    }
    // An invalid configuration selects the v2 commands, which then report the error.
    let configured_api = || {
        let matches = global.clone().try_get_matches_from(config_flags).ok()?;
        Context::load(GlobalArgs::from_arg_matches(&matches).ok()?)
            .ok()?
            .section::<ClientFragment>()
            .ok()?
            .api
    };
    is_kv && api.unwrap_or_else(|| configured_api() == Some(ClientApi::V3))
}

/// Returns an error that suggests `--api 3` if clap's `error` rejects a `muster kv` command that only the v3 API has.
pub(crate) fn explain_missing_api_flag(
    error: &clap::Error,
    words: impl Iterator<Item = OsString>,
) -> Option<Failure> {
    let name = error.get(clap::error::ContextKind::InvalidSubcommand)?.to_string();
    let follows_kv = words.skip_while(|word| word != "kv").nth(1).is_some_and(|word| word == *name);
    let is_known = commands::is_command_group(&name) || commands::find_command(&name).is_some();
    (follows_kv && is_known).then(|| {
        Failure::usage(format!("{name} is a command of the v3 API: run `muster kv --api 3 {name} …`"))
    })
}

/// Returns an error that suggests `--api 2` if clap rejected a `muster kv` subcommand that exists only in the v2 API.
pub(crate) fn explain_v2_command(error: &clap::Error, v2_syntax: &Command) -> Option<Failure> {
    let name = error.get(clap::error::ContextKind::InvalidSubcommand)?.to_string();
    v2_syntax.find_subcommand("kv")?.find_subcommand(&name)?;
    let is_v3_command = commands::is_command_group(&name) || commands::find_command(&name).is_some();
    (!is_v3_command).then(|| {
        Failure::usage(format!(
            "{name} is a command of the v2 API: run `muster kv --api 2 {name} …`, or see `muster kv --api 3 --help`"
        ))
    })
}

/// Returns a clap definition of `muster` whose only subcommand is `kv` with the v3 commands.
pub(crate) fn clap_command() -> Command {
    let api = Arg::new("api").long("api").value_name("VERSION").value_parser(["2", "3"]).global(true);
    let kv = Command::new("kv")
        .about("Read, write and watch the keys of the v3 API")
        .after_help(AFTER_HELP)
        .infer_subcommands(true)
        .subcommand_required(true)
        .arg(api.help("Version of etcd's API [default: the setting client.api, or 2]"))
        .args(OUTPUT_FLAGS.iter().map(|flag| flag.to_clap().global(true)));
    GlobalArgs::augment_args(Command::new("muster"))
        .mut_arg("username", |arg| arg.alias("user"))
        .version(env!("CARGO_PKG_VERSION"))
        .propagate_version(true)
        .max_term_width(100)
        .subcommand_required(true)
        .subcommand(commands::add_v3_subcommands(kv, "muster kv --api 3", commands::COMMANDS))
}

pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let context = Context::load(GlobalArgs::from_arg_matches(matches)?)?;
    run_in_context(matches, &context).map_err(|failure| match failure.code {
        BAD_ARGUMENTS_EXIT_STATUS => {
            Failure::with_code(EX_USAGE, format!("{} (see --help)", failure.message))
        }
        _ => context.add_hint_to_failure(failure),
    })
}

fn run_in_context(matches: &ArgMatches, context: &Context) -> Result<(), Failure> {
    let (path, args) = parse_clap_matches(matches)?;
    let format = match context.output {
        _ if context.service_format.is_some() => {
            return Err(Failure::usage("-o takes simple, extended or json"));
        }
        _ if args.has_flag("write-out") => OutputFormat::parse(args.string_flag_value("write-out"))?,
        Format::Simple => OutputFormat::Simple,
        Format::Extended if supports_table_output(&path) => OutputFormat::Table,
        Format::Extended => OutputFormat::Fields,
        Format::Json => OutputFormat::Json,
    };
    // Reject an unsupported format before sending the request; etcdctl does so only afterwards.
    if format == OutputFormat::Table && !supports_table_output(&path) {
        return Err(format.unsupported_format_error());
    }
    let lacks_fields = matches!(&*path, "user get" | "user list" | "move-leader" | "auth status")
        || path.starts_with("member ")
        || path.starts_with("downgrade ");
    let is_replaced = format == OutputFormat::Fields && lacks_fields && path != "member list";
    let printer = ResponsePrinter {
        format: if is_replaced { OutputFormat::Simple } else { format },
        is_hex: args.is_flag_enabled("hex"),
    };
    if dispatch::OFFLINE_COMMANDS.contains(&path.as_str()) {
        return dispatch::run_offline(&path, &args, printer, MessageStyle::Muster, context.section()?);
    }
    if let Some(outcome) = lock_command::run_in_unit(&path, &args, || !context.is_workstation()) {
        return outcome;
    }
    let settings = context.client_settings_for(RequiredAccess::Root)?;
    let endpoints = settings.endpoints.iter().map(|url| (endpoint_name(url), url.clone())).collect();
    let client = V3Client::new(&settings)?;
    let context = V3Context { client, settings, endpoints, printer, style: MessageStyle::Muster };
    block_on(dispatch::run(&path, &args, &context))
}

fn supports_table_output(path: &str) -> bool {
    matches!(path, "member list" | "snapshot status") || path.starts_with("endpoint ")
}

fn parse_clap_matches(mut matches: &ArgMatches) -> Result<(String, V3CommandArgs), Failure> {
    let mut names = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        names.push(name);
        matches = inner;
    }
    let path = names.get(1..).unwrap_or_default().join(" ");
    let command = commands::find_command(&path).ok_or_else(|| Failure::usage("a command is required"))?;
    let mut args = V3CommandArgs::new(&[command.flags, OUTPUT_FLAGS]);
    for flag in command.flags.iter().chain(OUTPUT_FLAGS) {
        if let Some(value) = matches.get_one::<String>(flag.name) {
            args.set(flag, value).map_err(Failure::usage)?;
        }
    }
    let [before, after] = OPERAND_ARG_IDS.map(|id| matches.get_many::<OsString>(id).unwrap_or_default());
    args.separator = (after.len() > 0).then_some(before.len());
    args.operands = before.chain(after).cloned().map(os_string_to_bytes).collect();
    Ok((path, args))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_flag_may_be_anywhere_before_the_separator() {
        let selects = |line: &str| is_v3_kv_command(line.split(' ').map(OsString::from));
        assert!(selects("muster -o json --endpoints a kv --api 3 get x"));
        assert!(selects("muster kv get x --api=3"));
        assert!(!selects("muster kv --api 2 set x -- --api=3"));
        assert!(!selects("muster -u kv status --api 3"));
    }

    #[test]
    fn clap_yields_the_same_arguments_as_the_link() {
        clap_command().debug_assert();
        let line = "muster kv -w json --api 3 watch a --prefix --rev 4 -- echo -n";
        let (path, args) = parse_clap_matches(&clap_command().get_matches_from(line.split(' '))).unwrap();
        assert_eq!((&*path, args.separator, args.operand_text(2)), ("watch", Some(1), "-n".into()));
        assert!(args.is_flag_enabled("prefix") && !args.is_flag_enabled("prev-kv"));
        assert_eq!((args.integer_flag_value("rev"), args.string_flag_value("write-out")), (4, "json"));
    }
}
