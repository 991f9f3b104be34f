//! Passwords at a terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Stdio;

use nix::pty::openpty;

use super::support::Link;
use crate::common::TIMEOUT;
use crate::common::etcd::Etcd;

fn read_until(terminal: &mut File, end: &str) -> String {
    let mut seen = String::new();
    let mut byte = [0];
    while !seen.ends_with(end) {
        terminal.read_exact(&mut byte).expect("more output");
        seen.push(char::from(byte[0]));
    }
    seen
}

#[test]
fn password_is_not_echoed() {
    let Some(etcd) = Etcd::start() else { return };
    let link = Link::new();
    let pty = openpty(None, None).expect("a terminal");
    let mut terminal = File::from(pty.master);
    let slave = File::from(pty.slave);
    let slave_stdio = || Stdio::from(slave.try_clone().expect("a handle"));
    let mut child = link
        .command(&etcd.url())
        .args(["user", "add", "ann"])
        .stdin(slave_stdio())
        .stdout(slave_stdio())
        .spawn()
        .expect("it runs");
    read_until(&mut terminal, "New password: ");
    // The prompt is printed just before echo is disabled, so wait before typing.
    let is_echo_off = || {
        let settings = nix::sys::termios::tcgetattr(&slave).expect("a terminal");
        !settings.local_flags.contains(nix::sys::termios::LocalFlags::ECHO)
    };
    crate::common::wait_for("the echo to be off", TIMEOUT, is_echo_off);
    terminal.write_all(b"secret\n").expect("typed");
    let rest = read_until(&mut terminal, "created\r\n");
    assert!(!rest.contains("secret"), "{rest}");
    assert!(child.wait().expect("wait for the process").success());
    assert!(!is_echo_off(), "the terminal is as before");
    let output = link.run(&etcd.url(), &["-u", "ann:secret", "user", "list"]);
    assert!(output.status.success(), "{output:?}");
}
