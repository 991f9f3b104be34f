//! Tests help texts and usage errors.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::common::ports::free_ports;

/// Exit status of wrong use or configuration.
const EXIT_USAGE: i32 = 64;

const COMMAND_GROUPS: [&str; 6] =
    ["Cluster:", "Units and machines:", "Reboots:", "Store:", "Services started by systemd:", "Other:"];

fn muster(arguments: &[&str]) -> Output {
    muster_with(arguments, &[])
}

/// Runs `muster` isolated from the host's environment and configuration.
fn muster_with(arguments: &[&str], environment: &[(&str, &str)]) -> Output {
    let empty = tempfile::tempdir().expect("create a directory");
    Command::new(env!("CARGO_BIN_EXE_muster"))
        .args(arguments)
        .env_clear()
        .env("MUSTER_CONFIG", empty.path())
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .output()
        .expect("muster runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

/// Asserts a usage error: exit status 64, one line on standard error and no other output. Returns the line.
#[track_caller]
fn expect_usage_error(output: &Output) -> String {
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(EXIT_USAGE), "{error}");
    assert!(output.stdout.is_empty(), "{}", text(&output.stdout));
    let one_line = error.ends_with('\n') && error.lines().count() == 1;
    assert!(one_line && error.starts_with("muster: "), "{error:?}");
    error
}

/// Returns every command with its help text, by walking `--help` recursively.
pub(crate) fn commands() -> Vec<(Vec<String>, String)> {
    let mut found = Vec::new();
    let mut open = vec![Vec::new()];
    while let Some(path) = open.pop() {
        let mut arguments: Vec<&str> = path.iter().map(String::as_str).collect();
        arguments.push("--help");
        let output = muster(&arguments);
        assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
        let help = text(&output.stdout);
        let headings = if path.is_empty() { &COMMAND_GROUPS[..] } else { &["Commands:"] };
        for (name, about) in headings.iter().flat_map(|heading| section_entries(&help, heading)) {
            assert!(!about.is_empty(), "{path:?}: no description for {name}");
            if name != "help" {
                open.push(path.iter().cloned().chain([name]).collect());
            }
        }
        found.push((path, help));
    }
    found
}

/// Returns the name and description of each entry in a help section.
fn section_entries(help: &str, section: &str) -> Vec<(String, String)> {
    let lines = help.lines().skip_while(|line| *line != section).skip(1);
    let entries = lines.take_while(|line| !line.is_empty()).filter(|line| !line.starts_with("    "));
    let entry = |line: &str| {
        let (name, about) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        (name.to_string(), about.trim().to_string())
    };
    entries.map(entry).collect()
}

#[test]
fn every_command_has_complete_help() {
    let commands = commands();
    for expected in ["store", "kv watch", "unit start", "reboot set-max", "heartbeat beat", "status"] {
        assert!(commands.iter().any(|(path, _)| path.join(" ") == expected), "{expected} is not in the help");
    }
    for (path, help) in commands {
        let command = [&["muster".to_string()], path.as_slice()].concat().join(" ");
        let first = help.lines().next().unwrap_or_default();
        assert!(first.len() > 10 && first.starts_with(char::is_uppercase), "{command}: {first:?}");
        assert!(help.contains(&format!("Usage: {command} ")), "{command}: {help}");
        let wide = help.lines().find(|line| line.chars().count() > 100);
        assert_eq!(wide, None, "{command}: a line is longer than 100 characters");
        for section in ["Arguments:", "Options:", "Global options:"] {
            assert_described(&command, &help, section);
        }
    }
}

/// Asserts that every option and argument has a description on the same or the next line.
fn assert_described(command: &str, help: &str, section: &str) {
    let mut lines = help.lines().skip_while(|line| *line != section).skip(1).peekable();
    while let Some(line) = lines.next_if(|line| line.is_empty() || line.starts_with(' ')) {
        if line.trim_start().starts_with(['-', '<', '[']) && line.find(['-', '<', '[']) < Some(9) {
            let beside = line.trim().split_once("  ").map(|(_, about)| about.trim());
            let about = beside.or(lines.peek().map(|line| line.trim())).unwrap_or_default();
            assert!(about.len() > 3, "{command}: no description for {}", line.trim());
        }
    }
}

#[test]
fn unknown_flag_is_one_line_error() {
    for (path, _) in commands() {
        let mut arguments: Vec<&str> = path.iter().map(String::as_str).collect();
        arguments.push("--no-such-flag");
        assert!(expect_usage_error(&muster(&arguments)).contains("--no-such-flag"), "{arguments:?}");
    }
}

#[test]
fn missing_or_unknown_subcommand_is_one_line_error() {
    for (path, help) in commands().into_iter().filter(|(_, help)| help.contains("\nCommands:\n")) {
        let mut arguments: Vec<&str> = path.iter().map(String::as_str).collect();
        // A global option set in the environment must not change the error.
        let environments = [&[][..], &[("MUSTER_ENDPOINTS", "http://127.0.0.1:1")]];
        // Without a subcommand, `muster dns` is the server.
        for environment in environments.into_iter().filter(|_| path != ["dns"]) {
            let error = expect_usage_error(&muster_with(&arguments, environment));
            for (command, _) in section_entries(&help, "Commands:") {
                assert!(command == "help" || error.contains(&command), "{arguments:?}: {error}");
            }
        }
        arguments.push("no-such-command");
        assert!(expect_usage_error(&muster(&arguments)).contains("no-such-command"), "{arguments:?}");
    }
}

#[test]
fn missing_and_bad_arguments_are_named_in_one_line() {
    for (arguments, named) in [
        (&["kv", "get"][..], "<KEY>"),
        (&["unit", "start"], "<UNIT>"),
        (&["unit", "start", "a b"], "a b"),
        (&["unit", "scale", "web", "3"], "template"),
        (&["reboot", "set-max", "x"], "percentage"),
        (&["reboot", "--group", "..", "status"], "rebootd.group"),
        (&["heartbeat", "beat", "a", "--ttl", "1500ms"], "whole seconds"),
        (&["heartbeat", "--unit", "a.service", "--", "true"], "--unit"),
        (&["store", "--heartbeat-interval", "soon"], "--heartbeat-interval"),
        (&["store", "--election-timeout", "200"], "election_timeout"),
        (&["store", "--initial-cluster", "a=http://127.0.0.1:1"], "initial_cluster"),
        (&["status", "--output", "yaml"], "yaml"),
        (&["status", "--endpoints", "ftp://127.0.0.1:2379"], "the scheme must be http"),
    ] {
        let error = expect_usage_error(&muster(arguments));
        assert!(error.contains(named), "{arguments:?}: {error}");
    }
}

#[test]
fn invalid_configuration_is_one_line_error() {
    let directory = tempfile::tempdir().expect("create a directory");
    let file = directory.path().join("muster.toml");
    let with = |command: &str, text: &str| {
        std::fs::write(&file, text).expect("written");
        expect_usage_error(&muster(&["--config", path(&file), command]))
    };
    let error = with("store", "[store]\nnaem = \"a\"\n");
    assert!(error.contains("muster.toml:2") && error.contains("naem"), "{error}");
    let error = with("agent", "[agent]\npresence_ttl = \"soon\"\n");
    assert!(error.contains("muster.toml:2") && error.contains("presence_ttl"), "{error}");

    let error = expect_usage_error(&muster(&["--config", "/no/such/file", "status"]));
    assert!(error.contains("/no/such/file"), "{error}");
    let error = expect_usage_error(&muster_with(&["store"], &[("MUSTER_STORE_NAEM", "a")]));
    assert!(error.contains("MUSTER_STORE_NAEM"), "{error}");
}

#[test]
fn config_show_fails_for_each_section_that_its_service_refuses() {
    let directory = tempfile::tempdir().expect("create a directory");
    let (file, nowhere) = (directory.path().join("muster.toml"), format!("127.0.0.1:{}", free_ports(1)[0]));
    for (section, line) in [
        ("store", "quota_backend_bytes = '8589934592'"),
        ("store", "election_timeout = '1ms'"),
        ("store", "data_dir = ''"),
        ("store", "listen_metrics_urls = 'http://localhost:2379'"),
        ("agent", "rebalance_moves = 0"),
        ("rebootd", "strategy = 'sometimes'"),
        ("heartbeat", "ttl = '1500ms'"),
        ("dns", "domain = 'a b'"),
        ("client", "request_timeout = '0s'"),
    ] {
        std::fs::write(&file, format!("[{section}]\n{line}\n")).expect("written");
        let show = |key: &[&str]| {
            muster(&[&["--config", path(&file), "--endpoints", &nowhere, "config", "show"], key].concat())
        };
        let (key, _) = line.split_once(' ').expect("a key");
        for output in [show(&[]), show(&[section]), show(&[&format!("{section}.{key}")])] {
            assert!(
                output.status.code() == Some(64) && text(&output.stderr).contains(key),
                "{line}: {output:?}"
            );
            let is_default = |row: &str| row.starts_with(section) && row.contains(" default ");
            assert!(!text(&output.stdout).lines().any(is_default), "{line}: {output:?}");
        }
        let other = show(&[if section == "dns" { "store" } else { "dns" }]);
        assert!(other.status.success() && text(&other.stdout).contains(" default "), "{line}: {other:?}");
    }
}

#[test]
fn config_show_names_a_missing_file() {
    let directory = tempfile::tempdir().expect("create a directory");
    let (file, nowhere) = (directory.path().join("muster.toml"), format!("127.0.0.1:{}", free_ports(1)[0]));
    let settings = format!("[store.tls]\ncert_file = '{0}.crt'\nkey_file = '{0}'\n", path(&file));
    std::fs::write(&file, settings).expect("written");
    let error = text(&muster(&["--config", path(&file), "--endpoints", &nowhere, "config", "show"]).stderr);
    assert!(error.contains("muster.toml.crt does not exist") && !error.contains("key_file"), "{error}");
}

#[test]
fn an_invalid_setting_names_its_effective_source() {
    let directory = tempfile::tempdir().expect("create a directory");
    for name in ["a.toml", "b.toml"] {
        std::fs::write(directory.path().join(name), "[heartbeat]\nttl = '1500ms'").expect("written");
    }
    let command = ["--config", path(directory.path()), "heartbeat", "beat", "a"];
    let error = expect_usage_error(&muster(&command));
    assert!(error.contains("b.toml") && !error.contains("a.toml"), "{error}");
    let error = expect_usage_error(&muster_with(&command, &[("MUSTER_HEARTBEAT_TTL", "2500ms")]));
    assert!(error.contains("MUSTER_HEARTBEAT_TTL") && !error.contains(".toml"), "{error}");
    let error = expect_usage_error(&muster(&[&command[..], &["--ttl=2500ms"]].concat()));
    assert!(!error.contains(".toml"), "{error}");
}

#[test]
fn the_version_is_printed_by_every_command() {
    for arguments in [&["--version"][..], &["kv", "get", "--version"]] {
        let output = muster(arguments);
        assert!(output.status.success(), "{output:?}");
        assert!(text(&output.stdout).trim().ends_with(env!("CARGO_PKG_VERSION")), "{output:?}");
    }
}

fn path(path: &Path) -> &str {
    path.to_str().expect("text")
}

#[test]
fn muster_without_arguments_prints_the_grouped_help() {
    let output = muster(&[]);
    assert_eq!(output.status.code(), Some(EXIT_USAGE));
    assert_eq!(text(&output.stdout), text(&muster(&["-h"]).stdout));
    assert!(COMMAND_GROUPS.iter().all(|heading| !section_entries(&text(&output.stdout), heading).is_empty()));
    assert!(expect_usage_error(&muster(&["no-such-command"])).contains("no-such-command"));
}

/// These commands wrap the client's error in different types.
#[test]
fn a_store_without_the_v2_api_gets_a_hint_from_every_kind_of_command() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let endpoint = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        let response = b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n404 page not found\n";
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]).and_then(|_| stream.write_all(response));
        }
    });
    let commands = "status,member ls,token ls,cert rotate-ca --status,unit ls,unit stop a b,unit start a b,\
                    machine cordon m,budget ls,reboot status,heartbeat ls,lock ls,run ls";
    for command in commands.split(',') {
        let arguments: Vec<_> =
            ["--endpoints", &endpoint, "--timeout", "60s"].into_iter().chain(command.split(' ')).collect();
        let error = text(&muster(&arguments).stderr);
        assert!(error.contains("set `api = 3` in [client]"), "{command}: {error}");
    }
}

#[test]
fn a_daemon_whose_port_is_taken_suggests_that_it_already_runs() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let address = listener.local_addr().expect("an address").to_string();
    let error = text(&muster(&["--endpoints", &address, "dns", "--metrics", &address]).stderr);
    assert!(error.contains("muster-dns or another program is already running there"), "{error}");
}
