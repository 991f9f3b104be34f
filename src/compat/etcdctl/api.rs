//! Chooses the API for one run of the link `etcdctl`.

use muster_config::{ClientApi, ClientFragment, Config};

use super::commands::{COMMANDS, EtcdctlCommand, GLOBAL_FLAGS, HELP_FLAGS, VERSION_FLAGS, find_command};
use super::flags::parse_flags;
use super::v3;

pub(crate) fn is_v3_selected() -> bool {
    match std::env::var_os("ETCDCTL_API").filter(|version| !version.is_empty()) {
        Some(version) => version == "3",
        None => needs_v3() || configured_api() == ClientApi::V3,
    }
}

/// Returns whether the command line has a command or a flag that only v3 has.
fn needs_v3() -> bool {
    let (v3_path, v3_flags) = v3::command_and_flags();
    let words: Vec<String> = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into()).collect();
    let global = parse_flags(&[GLOBAL_FLAGS, HELP_FLAGS, VERSION_FLAGS], &words).unwrap_or_default();
    // The v2 reading comes first: `user grant` is a v2 command, and also short for v3's `user grant-role`.
    let command = find_v2_command(global.positional.iter().map(String::as_str))
        .or_else(|| find_v2_command(v3_path.split(' ')));
    let Some(command) = command else { return !v3_path.is_empty() };
    let is_v2_flag =
        |name: &&str| GLOBAL_FLAGS.iter().chain(command.flags).any(|flag| flag.names.contains(name));
    !v3_path.is_empty() && !v3_flags.iter().all(is_v2_flag)
}

fn find_v2_command<'a>(mut words: impl Iterator<Item = &'a str>) -> Option<&'static EtcdctlCommand> {
    let command = find_command(COMMANDS, words.next()?)?;
    match words.next() {
        Some(name) if !command.subcommands.is_empty() => find_command(command.subcommands, name),
        _ => Some(command),
    }
}

/// Returns `client.etcdctl_api`. An unusable configuration is only a warning, because etcdctl needs no other setting.
fn configured_api() -> ClientApi {
    match Config::load_default().and_then(|config| config.section::<ClientFragment>()) {
        Ok(client) => client.etcdctl_api.unwrap_or_default(),
        Err(error) => {
            errln!("muster: {error}; using the v2 API (set ETCDCTL_API to choose)");
            ClientApi::V2
        }
    }
}
