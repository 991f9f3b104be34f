//! `muster help TOPIC`: shows the documentation in the terminal.

use std::io::{IsTerminal, Write};
use std::process::{ExitCode, Stdio};

use clap::{Command, CommandFactory};

use super::plain;
use crate::cli::terminal::screen;
use crate::cli::{Cli, Failure, exit_code};
use crate::model::nearest::most_similar_word;

/// Maximum line length in characters; longer lines are hard to read.
const MAX_LINE_CHARS: usize = 100;

macro_rules! topics {
    ($($name:literal, $file:literal;)*) => {
        /// Name and Markdown text of each topic.
        const TOPICS: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../../contrib/doc/", $file, ".md")))),*];

        /// Returns the topic name of a documentation file.
        fn topic_for_doc_file(file: &str) -> Option<&'static str> {
            [$((concat!($file, ".md"), $name)),*].into_iter().find_map(|(known, name)| (known == file).then_some(name))
        }
    };
}

topics! {
    "access", "auth";
    "adoption", "adopt";
    "backups", "backup";
    "bootstrap", "bootstrap";
    "certificates", "certificates";
    "conditions", "conditions";
    "containers", "containers";
    "dashboard", "dashboard";
    "etcd-api", "store";
    "etcd-v3", "etcd-v3";
    "etcdctl", "etcdctl";
    "files", "files";
    "fleet", "fleet";
    "folders", "apply";
    "glossary", "glossary";
    "heartbeats", "heartbeats";
    "install", "install";
    "jobs", "jobs";
    "keys", "keys";
    "locks", "locks";
    "members", "members";
    "metrics", "metrics";
    "moving", "moving";
    "network", "network";
    "notifications", "notifications";
    "problems", "problems";
    "production", "production";
    "reboots", "reboots";
    "patching", "patching";
    "recipes", "recipes";
    "resources", "resources";
    "runs", "run";
    "secrets", "secrets";
    "security", "security";
    "services", "services";
    "settings", "settings";
    "timeline", "timeline";
    "tls", "tls";
    "tour", "tour";
    "trouble", "trouble";
    "units", "units";
    "updates", "updates";
    "upgrade", "upgrade";
}

/// Handles `muster help TOPIC`. Returns `None` for any other command line, including `muster help COMMAND`.
pub(in crate::cli) fn handle_help_topic() -> Option<ExitCode> {
    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let [help, topic] = words.as_slice() else { return None };
    // A topic takes precedence over a command of the same name. For example, the `install` page covers that command
    // too.
    let is_topic = TOPICS.iter().any(|(name, _)| name == topic);
    if help != "help"
        || topic.starts_with('-')
        || !is_topic && Cli::command().find_subcommand(topic).is_some()
    {
        return None;
    }
    Some(exit_code(print_topic(topic)))
}

/// Adds the topics as subcommands of `help`, so that shell completion offers them.
pub(in crate::cli) fn add_help_topics(command: Command) -> Command {
    let commands: Vec<Command> = command.get_subcommands().cloned().collect();
    let is_command = |name: &str| commands.iter().any(|command| command.get_name() == name);
    let topics = TOPICS.iter().filter(|(name, _)| !is_command(name));
    let topics: Vec<Command> =
        topics.map(|(name, page)| Command::new(*name).about(page_title(page))).collect();
    let help = Command::new("help").about("Print a command's help, or a page of the manual");
    command.disable_help_subcommand(true).subcommand(help.subcommands(commands).subcommands(topics))
}

fn print_topic(topic: &str) -> Result<(), Failure> {
    if topic == "topics" {
        let line = |(name, page): &(&str, &str)| format!("  {name:<14}{}\n", page_title(page));
        let lines: String = TOPICS.iter().map(line).collect();
        out!(
            "Run `muster help TOPIC` to read a topic, or `muster help COMMAND` for help on a command.\n\n{lines}"
        );
        return Ok(());
    }
    let Some((_, page)) = TOPICS.iter().find(|(name, _)| *name == topic) else {
        let commands = Cli::command();
        let known = TOPICS
            .iter()
            .map(|(name, _)| *name)
            .chain(commands.get_subcommands().map(|command| command.get_name()));
        let hint =
            most_similar_word(topic, known).map(|name| format!("; did you mean {name}?")).unwrap_or_default();
        return Err(Failure::usage(format!(
            "unknown command or topic \"{topic}\"{hint} (run `muster help topics` to list the topics)"
        )));
    };
    let text = plain::render_plain_text(
        page,
        screen::usable_width().map_or(MAX_LINE_CHARS, |width| width.min(MAX_LINE_CHARS)),
        topic_for_doc_file,
    );
    show_in_pager(&format!(
        "{text}\nLinks to other topics appear as [TOPIC]: run `muster help TOPIC` to read one.\n"
    ))
}

fn page_title(page: &str) -> &str {
    page.lines().next().unwrap_or_default().trim_start_matches("# ")
}

/// Shows the text in a pager on a terminal, as systemctl(1) does. Prints it directly otherwise, or if the pager fails.
fn show_in_pager(text: &str) -> Result<(), Failure> {
    if std::io::stdout().is_terminal() {
        let pager =
            std::env::var("PAGER").ok().filter(|pager| !pager.is_empty()).unwrap_or_else(|| "less".into());
        let pager = std::process::Command::new("sh")
            .args(["-c", &format!("exec {pager}")])
            .env("LESS", "FRX")
            .stdin(Stdio::piped())
            .spawn();
        if let Ok(mut pager) = pager {
            // Ignore write errors: the user may quit the pager early.
            let written = pager.stdin.take().map(|mut input| input.write_all(text.as_bytes()));
            if written.is_some() && pager.wait().is_ok_and(|status| status.success()) {
                return Ok(());
            }
        }
    }
    out!("{text}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_topics_are_also_commands_and_each_topic_has_a_title() {
        for (name, page) in TOPICS {
            let is_command = Cli::command().find_subcommand(name).is_some();
            assert_eq!(is_command, ["install", "timeline"].contains(name), "{name}");
            assert!(page.starts_with("# "), "{name}");
        }
    }
}
