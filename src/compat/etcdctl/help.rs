//! Renders help pages with etcdctl's layout and Muster's wording.

use super::commands::{COMMANDS, EtcdctlCommand, GLOBAL_FLAGS, HELP_FLAGS, VERSION_FLAGS};
use super::flags::{EtcdctlFlag, EtcdctlFlagType};

/// Output of `--version`, with the version of the emulated etcdctl.
pub(super) const VERSION_TEXT: &str = "etcdctl version: 3.4.23\nAPI version: 2\n";

/// Renders the top-level help page.
pub(super) fn render_main_page() -> String {
    let mut text = String::from(
        "NAME:\n   etcdctl - reads and writes a store that speaks the etcd v2 API (a part of muster).\n   \
         ETCDCTL_API=3, or a command or flag that only v3 has, selects the v3 API.\n\n\
         USAGE:\n   etcdctl [global options] command [command options] [arguments...]\n\n\
         VERSION:\n   3.4.23\n\nCOMMANDS:\n",
    );
    let mut rows = command_rows(COMMANDS);
    rows.push(("help, h".into(), "list the commands or show help for one command".into()));
    text.push_str(&align_columns(&rows));
    text.push_str("\nGLOBAL OPTIONS:\n");
    text.push_str(&render_options(&[GLOBAL_FLAGS, HELP_FLAGS, VERSION_FLAGS]));
    text
}

/// Renders the help page of a command or group. `path` is its full name, such as `etcdctl member`.
pub(super) fn render_command_page(path: &str, command: &EtcdctlCommand) -> String {
    let mut text = format!("NAME:\n   {path} - {}\n\nUSAGE:\n   {path}", command.help);
    if !command.subcommands.is_empty() {
        text.push_str(" command [command options] [arguments...]\n\nCOMMANDS:\n");
        text.push_str(&align_columns(&command_rows(command.subcommands)));
        text.push_str("\nOPTIONS:\n");
        text.push_str(&render_options(&[HELP_FLAGS]));
        text.push_str("   \n");
        return text;
    }
    if !command.flags.is_empty() {
        text.push_str(" [command options]");
    }
    text.push_str(&format!(" {}\n", command.arguments));
    if !command.description.is_empty() {
        text.push_str(&format!("\nDESCRIPTION:\n   {}\n", command.description));
    }
    if !command.flags.is_empty() {
        text.push_str("\nOPTIONS:\n");
        text.push_str(&render_options(&[command.flags]));
        text.push_str("   \n");
    }
    text
}

/// Renders the output of `etcdctl help COMMAND`. Unlike `etcdctl COMMAND --help`, it does not list subcommands.
pub(super) fn render_help_topic(path: &str, command: &EtcdctlCommand) -> String {
    if command.subcommands.is_empty() {
        return render_command_page(path, command);
    }
    format!("NAME:\n   {path} - {}\n\nUSAGE:\n   {path} {}\n", command.help, command.arguments)
}

fn command_rows(commands: &[EtcdctlCommand]) -> Vec<(String, String)> {
    commands.iter().map(|command| (command.name.to_string(), command.help.to_string())).collect()
}

fn render_options(groups: &[&[EtcdctlFlag]]) -> String {
    let rows: Vec<_> = groups
        .iter()
        .flat_map(|group| group.iter())
        .map(|flag| {
            let value = if flag.kind == EtcdctlFlagType::Bool { "" } else { " value" };
            let dashes = |name: &str| if name.len() == 1 { "-" } else { "--" };
            let forms: Vec<String> =
                flag.names.iter().map(|name| format!("{}{name}{value}", dashes(name))).collect();
            (forms.join(", "), flag.help.to_string())
        })
        .collect();
    align_columns(&rows)
}

fn align_columns(rows: &[(String, String)]) -> String {
    let width = rows.iter().map(|(left, _)| left.len()).max().unwrap_or(0);
    rows.iter().map(|(left, right)| format!("   {left:width$}  {right}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn main_help_lists_commands_and_flags() {
        let text = render_main_page();
        for part in
            ["COMMANDS:\n   backup  ", "\n   help, h  ", "--output value, -o value  ", "--version, -v  "]
        {
            assert!(text.contains(part), "{part:?} is missing in {text}");
        }
    }

    #[test]
    fn command_help_has_usage_and_options() {
        let ls = COMMANDS.iter().find(|command| command.name == "ls").expect("ls");
        let text = render_command_page("etcdctl ls", ls);
        assert!(text.contains("USAGE:\n   etcdctl ls [command options] [key]\n"), "{text}");
        assert!(text.contains("   -p               append a slash"), "{text}");
        let member = COMMANDS.iter().find(|command| command.name == "member").expect("member");
        assert!(render_command_page("etcdctl member", member).contains("COMMANDS:\n   list  "));
    }
}
