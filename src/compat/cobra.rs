//! The command syntax of Go's `cobra` package, which etcd's tools use: abbreviations, help, completion and errors.

use std::collections::BTreeSet;
use std::process::ExitCode;

use clap::Command;

use muster_cli::Failure;
use muster_cli::commands::kv::v3::arguments::{V3CommandArgs, lossy_text, os_string_to_bytes};
use muster_cli::commands::kv::v3::commands::{self, COMPLETION_FLAGS, CommandSpec, Flag, FlagType};
use muster_cli::commands::kv::v3::output::bad_arguments;
use muster_proto::Bytes;

const BUILTIN_COMMANDS: [&str; 2] = ["help", "completion"];

pub(super) struct EmulatedProgram {
    pub name: &'static str,
    pub about: &'static str,
    pub commands: &'static [CommandSpec],
    pub global_flags: &'static [&'static [Flag]],
}

pub(super) struct CommandLine {
    /// Unabbreviated name of the command or group; empty if there is none.
    pub path: String,
    /// The rest of the line, or the error message.
    pub args: Result<V3CommandArgs, String>,
}

impl EmulatedProgram {
    /// Parses the process's arguments, and passes the command's full name and arguments to `run`.
    pub(crate) fn main(&self, run: fn(&str, V3CommandArgs) -> Result<(), Failure>) -> ExitCode {
        let CommandLine { path, args } = self.parse_process_arguments();
        let outcome = args.map_err(Failure::new).and_then(|args| match &*path {
            _ if args.wants_help => self.print_help(&path),
            "completion" => self.print_completion(&args.operand_text(0)),
            _ => run(&path, args),
        });
        let Err(failure) = outcome else { return ExitCode::SUCCESS };
        if !failure.message.is_empty() {
            errln!("Error: {}", failure.message);
        }
        ExitCode::from(failure.code)
    }

    pub(crate) fn parse_process_arguments(&self) -> CommandLine {
        let mut words: Vec<Bytes> = std::env::args_os().skip(1).map(os_string_to_bytes).collect();
        let (mut path, mut is_help) = (String::new(), false);
        while let Some(position) = self.first_operand_position(&words)
            && let Some(name) = expand_abbreviation(&lossy_text(&words[position]), &self.subcommands(&path))
        {
            words.remove(position);
            match name {
                "help" => is_help = true,
                _ => path = format!("{path} {name}").trim_start().into(),
            }
        }
        let is_group = !self.subcommands(&path).is_empty();
        let unknown = |word: &Bytes| {
            let parent = format!("{} {path}", self.name);
            let (word, parent) = (lossy_text(word), parent.trim_end());
            format!("unknown command {word:?} for {parent:?}\nRun '{parent} --help' for usage.")
        };
        // A group accepts any flag, so that the error names a mistyped command and not that command's flags.
        let mut flags = self.flags(|command| is_group || command.path == path);
        flags.extend((path == "completion").then_some(COMPLETION_FLAGS));
        let args = V3CommandArgs::parse(&flags, &words).and_then(|mut args| {
            args.wants_help |= is_help || is_group;
            match args.operands.first() {
                Some(word) if is_group => Err(unknown(word)),
                _ => Ok(args),
            }
        });
        CommandLine { path, args }
    }

    /// Returns the global flags and those of the selected commands.
    fn flags(&self, is_selected: impl Fn(&&CommandSpec) -> bool) -> Vec<&'static [Flag]> {
        let selected = self.commands.iter().filter(is_selected).map(|command| command.flags);
        self.global_flags.iter().copied().chain(selected).collect()
    }

    /// Returns the names that may follow `path`.
    fn subcommands(&self, path: &str) -> BTreeSet<&'static str> {
        let paths = self.commands.iter().map(|command| command.path).chain(BUILTIN_COMMANDS);
        let prefix = if path.is_empty() { String::new() } else { format!("{path} ") };
        paths.filter_map(|known| known.strip_prefix(&prefix)?.split(' ').next()).collect()
    }

    /// Finds the first word that is neither a flag nor a flag's value. A command's own flags may precede its name.
    fn first_operand_position(&self, words: &[Bytes]) -> Option<usize> {
        let known = V3CommandArgs::new(&self.flags(|_| true));
        let mut position = 0;
        loop {
            let word = lossy_text(words.get(position).filter(|word| *word != "--")?);
            if !word.starts_with('-') {
                return Some(position);
            }
            let takes_next =
                matches!(known.find_flag(&word), Ok((flag, None)) if flag.kind != FlagType::Boolean);
            position += 1 + usize::from(takes_next);
        }
    }

    fn clap_command(&self) -> Command {
        let global = self.global_flags.iter().copied().flatten();
        let root = Command::new(self.name)
            .about(self.about)
            .max_term_width(100)
            .args(global.map(|flag| flag.to_clap().global(true).help_heading("Global options")));
        commands::add_v3_subcommands(root, self.name, self.commands)
            .subcommand(Command::new("completion").about("Print a script for bash, fish, powershell or zsh"))
    }

    fn print_help(&self, path: &str) -> Result<(), Failure> {
        let mut command = self.clap_command();
        command.build();
        for name in path.split_whitespace() {
            command = command.find_subcommand(name).cloned().unwrap_or(command);
        }
        out!("{}", command.render_help());
        Ok(())
    }

    fn print_completion(&self, shell: &str) -> Result<(), Failure> {
        let shell: clap_complete::Shell =
            shell.parse().map_err(|_| bad_arguments("completion needs bash, fish, powershell or zsh"))?;
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut self.clap_command(), self.name, &mut script);
        out!("{}", lossy_text(&script));
        Ok(())
    }
}

/// Returns the name that equals `word`, or else the only name that starts with it.
fn expand_abbreviation(word: &str, names: &BTreeSet<&'static str>) -> Option<&'static str> {
    let mut candidates = names.iter().filter(|name| !word.is_empty() && name.starts_with(word));
    names.get(word).or_else(|| candidates.next().filter(|_| candidates.next().is_none())).copied()
}
