//! `muster help TOPIC`: shows the documentation in the terminal.

use std::io::{IsTerminal, Write};
use std::process::{ExitCode, Stdio};

use clap::{Command, CommandFactory};

use muster_model::nearest::most_similar_word;

use super::plain;
use crate::terminal::screen;
use crate::{Cli, Failure, exit_code};

/// Maximum line length in characters; longer lines are hard to read.
const MAX_LINE_CHARS: usize = 100;

/// A page of the manual.
struct Topic {
    name: &'static str,
    /// The page's directory below `contrib/doc`: empty, or a name and a slash.
    directory: &'static str,
    file_name: &'static str,
    markdown: &'static str,
}

/// Embeds the pages of one directory. A topic has its page's name and the suffix, unless `as` gives another.
macro_rules! topics {
    ($directory:literal, $suffix:literal: $($page:literal $(as $name:literal)?),* $(,)?) => {
        &[$(Topic {
            name: [$($name,)? concat!($page, $suffix)][0],
            directory: $directory,
            file_name: concat!($page, ".md"),
            markdown: include_str!(concat!("../../../contrib/doc/", $directory, $page, ".md")),
        }),*]
    };
}

const GUIDES: &[Topic] = topics! { "guides/", "":
    "tour",
    "production",
    "one-server",
    "follow-a-key",
    "standby",
    "dead-man-switch",
    "failure-messages",
    "application",
    "restic",
    "patch-and-reboot",
    "reboot-hooks",
    "floating-address",
    "load-balancer",
    "https",
    "deploy-from-git",
    "image-updates",
    "dead-machine",
    "lost-cluster",
    "dashboard-proxy",
};

const REFERENCE: &[Topic] = topics! { "", "":
    "adopt" as "adoption",
    "backup" as "backups",
    "budgets",
    "certificates",
    "concepts",
    "conditions",
    "containers",
    "cron-jobs",
    "dashboard",
    "store" as "etcd-api",
    "etcd-v3",
    "etcdctl",
    "failures",
    "files",
    "apply" as "folders",
    "glossary",
    "groups",
    "heartbeats",
    "hosts",
    "install",
    "jobs",
    "known-faults",
    "locks",
    "members",
    "metrics",
    "moving",
    "notifications",
    "options",
    "patching",
    "performance",
    "placement",
    "problems",
    "reboots",
    "resources",
    "run" as "runs",
    "secrets",
    "security",
    "services",
    "settings",
    "systemd",
    "timeline",
    "trouble",
    "units",
    "updates",
    "workstation",
};

const APPENDIX: &[Topic] = topics! { "details/", "": "keys", "stolen-machines" };

/// The exact behaviour behind the reference pages, which name these topics in their last lines.
const DETAILS: &[Topic] = topics! { "details/", "-details":
    "adopt", "apply", "backup", "budgets", "certificates", "conditions", "containers", "cron-jobs",
    "dashboard", "etcd-v3", "etcdctl", "failures", "files", "groups", "heartbeats", "hosts", "install",
    "jobs", "locks", "members", "metrics", "moving", "notifications", "patching" as "patch-details",
    "performance", "placement", "problems", "reboots", "resources", "run", "secrets", "security", "services",
    "settings", "store", "systemd", "timeline", "units", "updates", "workstation",
};

fn all_topics() -> impl Iterator<Item = &'static Topic> {
    GUIDES.iter().chain(REFERENCE).chain(APPENDIX).chain(DETAILS)
}

fn find_topic(name: &str) -> Option<&'static Topic> {
    all_topics().find(|topic| topic.name == name)
}

/// Returns the name of the topic that a link leads to from a page in `directory`.
fn linked_topic(directory: &str, link: &str) -> Option<&'static str> {
    let path = link.strip_prefix("../").map_or_else(|| format!("{directory}{link}"), String::from);
    all_topics()
        .find(|topic| path.strip_prefix(topic.directory) == Some(topic.file_name))
        .map(|topic| topic.name)
}

/// Handles `muster help TOPIC`. Returns `None` for any other command line, including `muster help COMMAND`.
pub(crate) fn handle_help_topic() -> Option<ExitCode> {
    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let [help, topic] = words.as_slice() else { return None };
    // A topic takes precedence over a command of the same name. For example, the `install` page covers that command
    // too.
    let is_topic = find_topic(topic).is_some();
    if help != "help"
        || topic.starts_with('-')
        || !is_topic && Cli::command().find_subcommand(topic).is_some()
    {
        return None;
    }
    Some(exit_code(print_topic(topic)))
}

/// Adds the topics as subcommands of `help`, so that shell completion offers them.
pub(crate) fn add_help_topics(command: Command) -> Command {
    let commands: Vec<Command> = command.get_subcommands().cloned().collect();
    let is_command = |name: &str| commands.iter().any(|command| command.get_name() == name);
    let topics = all_topics().filter(|topic| !is_command(topic.name));
    let topics: Vec<Command> =
        topics.map(|topic| Command::new(topic.name).about(page_title(topic.markdown))).collect();
    let help = Command::new("help").about("Print a command's help, or a page of the manual");
    command.disable_help_subcommand(true).subcommand(help.subcommands(commands).subcommands(topics))
}

fn print_topic(topic: &str) -> Result<(), Failure> {
    if topic == "topics" {
        let line = |topic: &Topic| format!("  {:<18}{}\n", topic.name, page_title(topic.markdown));
        let [guides, reference, appendix] =
            [GUIDES, REFERENCE, APPENDIX].map(|part| part.iter().map(line).collect::<String>());
        out!(
            "Run `muster help TOPIC` to read a topic, or `muster help COMMAND` for help on a command.\n\
             Begin with `muster help concepts`. The last line of a reference page names its details.\n\n\
             Guides:\n{guides}\nReference:\n{reference}\nAppendix:\n{appendix}"
        );
        return Ok(());
    }
    let Some(page) = find_topic(topic) else {
        let commands = Cli::command();
        let known = all_topics()
            .map(|topic| topic.name)
            .chain(commands.get_subcommands().map(|command| command.get_name()));
        let hint =
            most_similar_word(topic, known).map(|name| format!("; did you mean {name}?")).unwrap_or_default();
        return Err(Failure::usage(format!(
            "unknown command or topic \"{topic}\"{hint} (run `muster help topics` to list the topics)"
        )));
    };
    let text = plain::render_plain_text(
        page.markdown,
        screen::usable_width().map_or(MAX_LINE_CHARS, |width| width.min(MAX_LINE_CHARS)),
        &|link| linked_topic(page.directory, link),
    );
    show_in_pager(&format!(
        "{text}\nLinks to other topics appear as [TOPIC]: run `muster help TOPIC` to read one.\n\
         Each machine has the examples in /usr/share/muster.\n"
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
        for Topic { name, markdown, .. } in all_topics() {
            let is_command = Cli::command().find_subcommand(name).is_some();
            assert_eq!(is_command, ["install", "timeline"].contains(name), "{name}");
            assert!(markdown.starts_with("# "), "{name}");
        }
    }

    #[test]
    fn every_page_for_users_is_a_topic() {
        for directory in ["", "details/", "guides/"] {
            let path = format!("{}/../../contrib/doc/{directory}", env!("CARGO_MANIFEST_DIR"));
            for entry in std::fs::read_dir(path).unwrap() {
                let name = entry.unwrap().file_name().display().to_string();
                let is_page = name.ends_with(".md") && name != "README.md";
                assert_eq!(linked_topic(directory, &name).is_some(), is_page, "{directory}{name}");
            }
        }
    }

    #[test]
    fn a_link_is_relative_to_its_page() {
        assert_eq!(linked_topic("", "details/units.md"), Some("units-details"));
        assert_eq!(linked_topic("details/", "units.md"), Some("units-details"));
        assert_eq!(linked_topic("details/", "../units.md"), Some("units"));
        assert_eq!(linked_topic("", "development/known-faults.md"), None);
    }
}
