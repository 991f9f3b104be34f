//! Derives the steps of `flags.txt` from the help of the released binary. Only the recorder uses this module.
//!
//! Every step ends in `--help`, so the parser checks the preceding flags and values, but the command does not run.

use crate::sandbox::Sandbox;

/// Each flag gets the first of these values that the released binary accepts.
const SAMPLE_VALUES: &[&str] = &[
    "10s",
    "2",
    "true",
    "a=b",
    "a.service",
    "127.0.0.1",
    "127.0.0.1:1",
    "http://127.0.0.1:1",
    "json",
    "new",
    "all",
    "exit",
    "1.2",
    "/a",
    "tcp:80",
    "2100-01-01",
    "periodic",
    "KEY",
    "ASCEND",
    "l",
    "1a000000000000000000000000000000",
    "warning",
];

pub fn steps_from_help(sandbox: &Sandbox) -> String {
    let mut lines = Vec::new();
    for program in ["muster", "etcd", "etcdctl", "muster kv --api 3", "ETCDCTL_API=3 etcdctl", "etcdutl"] {
        add_command(sandbox, program, &mut lines);
    }
    let steps: String = lines.iter().map(|line| format!("$ {line} --help\n")).collect();
    format!("# Generated from the help. fleetctl and locksmithctl are in commands.txt.\n{steps}")
}

fn add_command(sandbox: &Sandbox, command: &str, lines: &mut Vec<String>) {
    let output = sandbox.shell(&format!("{command} -h")).output().expect("the shell starts");
    assert!(output.status.success(), "{command} has no help");
    let help = String::from_utf8_lossy(&output.stdout);
    // Global flags are checked once, on the top-level command.
    let is_top_level = command == "muster" || command.ends_with("etcdctl") || command == "etcdutl";
    let global = help.find("Options of every command").or_else(|| help.find("Global options:"));
    let end = global.filter(|_| !is_top_level).unwrap_or(help.len());
    let flags: Vec<_> =
        help[..end].lines().filter_map(|line| flag_spellings(sandbox, command, line)).collect();
    // A flag may appear only once, so its second spelling needs another command line.
    for index in 0..flags.iter().map(Vec::len).max().unwrap_or(1) {
        let words: Vec<_> = flags.iter().filter_map(|spellings| spellings.get(index).cloned()).collect();
        lines.push(format!("{command} {}", words.join(" ")).trim_end().into());
    }
    // `muster -h` lists its commands below several headings.
    let is_listing = |heading: &str| {
        heading.eq_ignore_ascii_case("commands") || command == "muster" && !heading.starts_with("Options")
    };
    let sections = help.split("\n\n").filter_map(|section| section.trim_start().split_once(":\n"));
    let listing: Vec<_> =
        sections.filter(|(heading, _)| is_listing(heading)).flat_map(|(_, text)| text.lines()).collect();
    for alias in listing.concat().split("[alias:").skip(1).filter_map(|rest| rest.split(']').next()) {
        lines.push(format!("{command} {}", alias.trim()));
    }
    let names = listing
        .iter()
        .filter(|line| !line.starts_with("    "))
        .filter_map(|line| line.split_whitespace().next());
    let has_help = |name: &&str| !name.starts_with("help") && (*name != "completion" || command == "muster");
    for name in names.filter(has_help) {
        add_command(sandbox, &format!("{command} {name}"), lines);
    }
}

/// Returns each spelling of the flag that a help line defines, with a value if it takes one.
fn flag_spellings(sandbox: &Sandbox, command: &str, line: &str) -> Option<Vec<String>> {
    let definition = line.trim_start().split("  ").next()?;
    let is_flag = definition.starts_with('-') && !line.starts_with("       ");
    if !is_flag || definition.contains("--help") || definition.contains("--version") {
        return None;
    }
    if definition.starts_with("--api ") && command.contains("--api") {
        return None;
    }
    // etcd's help shows a default value for every flag but --snapshot-count.
    if command == "etcd" {
        return Some(vec![definition.replacen(' ', "=", 1).replace("count=''", "count='10000'")]);
    }
    let names: Vec<_> = definition.split([' ', ',', '[']).filter(|word| word.starts_with('-')).collect();
    let with_value = |name: &str, separator: char| {
        let is_accepted = |flag: &String| {
            sandbox
                .shell(&format!("{command} {flag} --help"))
                .output()
                .expect("the shell starts")
                .status
                .success()
        };
        let mut candidates = SAMPLE_VALUES.iter().map(|value| format!("{name}{separator}{value}"));
        candidates.find(is_accepted).unwrap_or_else(|| panic!("no sample value fits {command} {name}"))
    };
    let spell = |name: &str| {
        if definition.contains("[=") {
            vec![name.to_string(), with_value(name, '=')]
        } else if definition.contains('<') || definition.ends_with(" value") {
            vec![with_value(name, ' ')]
        } else {
            vec![name.to_string()]
        }
    };
    Some(names.into_iter().flat_map(spell).collect())
}
