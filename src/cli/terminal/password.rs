//! Reads a password from standard input, without echo on a terminal.

use std::io::{self, ErrorKind, IsTerminal, Stdin};

use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};

use muster_base::util::limited_read;

use super::signals::SIGINT_STATUS;
use crate::Failure;
use crate::terminal::say::MessageStyle;

/// Byte that Ctrl-C produces while the terminal's `ISIG` flag is off.
const CTRL_C: u8 = 3;

/// Prints `prompt` and reads a password from standard input. End of input yields an empty password. The prompt goes to
/// standard error, except when emulating etcdctl, which uses standard output.
///
/// # Errors
/// Fails with exit status 1 on a read error, and silently with status 130 on Ctrl-C.
pub fn prompt(prompt: &str, voice: MessageStyle) -> Result<String, Failure> {
    match voice {
        MessageStyle::Muster => err!("{prompt}"),
        MessageStyle::Etcdctl => out!("{prompt}"),
    }
    let line = read_password_line().map_err(|error| match error.kind() {
        ErrorKind::Interrupted => Failure::with_code(SIGINT_STATUS, ""),
        _ => Failure::new(format!("cannot read the password from standard input: {error}")),
    });
    match voice {
        MessageStyle::Muster => errln!(),
        MessageStyle::Etcdctl => outln!(),
    }
    line
}

/// Reads a line of standard input with its line feed, such as the answer to a question.
pub(crate) fn read_line() -> Result<String, Failure> {
    limited_read::line(io::stdin().lock())
        .map_err(|error| Failure::new(format!("cannot read a line of standard input: {error}")))
}

fn read_password_line() -> io::Result<String> {
    let input = io::stdin();
    let _no_echo = if input.is_terminal() { Some(NoEchoGuard::new(&input)?) } else { None };
    let line = limited_read::line(input.lock())?;
    if line.contains(char::from(CTRL_C)) {
        return Err(ErrorKind::Interrupted.into());
    }
    let line = line.strip_suffix('\n').unwrap_or(&line);
    Ok(line.strip_suffix('\r').unwrap_or(line).to_string())
}

/// Guard that disables terminal echo until it is dropped. It also keeps Ctrl-C from raising SIGINT, which would kill
/// the process before echo is restored.
struct NoEchoGuard<'a> {
    input: &'a Stdin,
    original_termios: Termios,
}

impl<'a> NoEchoGuard<'a> {
    fn new(input: &'a Stdin) -> io::Result<Self> {
        let before = tcgetattr(input)?;
        let mut no_echo = before.clone();
        no_echo.local_flags.remove(LocalFlags::ECHO | LocalFlags::ISIG);
        no_echo.control_chars[SpecialCharacterIndices::VEOL as usize] = CTRL_C;
        tcsetattr(input, SetArg::TCSAFLUSH, &no_echo)?;
        Ok(Self { input, original_termios: before })
    }
}

impl Drop for NoEchoGuard<'_> {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(self.input, SetArg::TCSANOW, &self.original_termios);
    }
}
