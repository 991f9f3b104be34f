//! Tests what a newcomer sees of the demo: without lab machines, and on a small terminal.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use tempfile::TempDir;

const DEMO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/demo");

/// Returns a command for which `unshare` fails, as it does in a container.
fn without_namespaces(program: &str, directory: &TempDir) -> Command {
    symlink("/bin/false", directory.path().join("unshare")).expect("a link");
    let mut command = Command::new(program);
    command.env_clear().env("PATH", format!("{}:/usr/bin:/bin", directory.path().display()));
    command.env("MUSTER_BIN", env!("CARGO_BIN_EXE_muster")).env("TMPDIR", directory.path());
    command
}

#[test]
fn the_demo_is_simulated_if_machines_cannot_boot() {
    let directory = TempDir::new().unwrap();
    let output = without_namespaces(DEMO, &directory).arg("--down").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(
        text.starts_with("demo: machines cannot boot here (") && text.contains("web@4.service"),
        "{text}"
    );
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1, "only the link remains");
}

#[test]
fn a_small_terminal_keeps_the_addresses_and_ctrl_c_ends_the_demo_successfully() {
    let directory = TempDir::new().unwrap();
    let mut terminal = without_namespaces("script", &directory)
        .args(["--quiet", "--return", "--command", "stty cols 80 rows 24; exec \"$DEMO\"", "/dev/null"])
        .env("DEMO", DEMO)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(terminal.stdout.take().unwrap()).lines().map_while(Result::ok);
    // The first screen begins by clearing the terminal. Escape sequences surround the text of each row.
    let screen = lines.by_ref().skip_while(|line| !line.contains("\x1b[2J")).take(10);
    let visible = |row: String| row.rsplit("\x1b[?7l").next().unwrap().chars().take(80).collect();
    let rows: Vec<String> = screen.map(visible).collect();
    terminal.stdin.as_ref().unwrap().write_all(b"\x03").unwrap();
    lines.for_each(drop);
    assert!(terminal.wait().unwrap().success());
    let url = rows.iter().find_map(|row| row.split_once("Dashboard: ")?.1.split_once("/ui/"));
    let variable = format!("MUSTER_ENDPOINTS={}", url.unwrap_or_else(|| panic!("{rows:?}")).0);
    assert!(rows.iter().any(|row| row.contains(&variable)), "{rows:?}");
}
