//! All writes to standard output and standard error go through this module; `tests/layout.rs` enforces that.
//!
//! Host names, reasons and errors come from other machines, so `out!`, `outln!`, `err!` and `errln!` strip terminal
//! control sequences. Machine-readable data bypasses the filter through `jsonln!`, [`formatted`] or [`data`]. Nothing
//! here panics on a closed pipe.

use std::fmt::Arguments;
use std::io::{ErrorKind, IsTerminal, Write};

use crate::cli::Failure;

/// Exit status that shells report for a process killed by SIGPIPE.
const BROKEN_PIPE_STATUS: u8 = 141;

/// Output format selected by `--output`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// Human-readable values and tables.
    #[default]
    Simple,
    /// Like `Simple`, with more columns or headers.
    Extended,
    /// One JSON document.
    Json,
}

/// Selects Muster's or etcdctl's conventions for messages and prompts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum MessageStyle {
    Muster,
    /// Imitates etcdctl, whose messages scripts may match.
    Etcdctl,
}

/// Strips escape sequences (ECMA-48) and all control characters except tabs from a line.
pub(in crate::cli) fn printable(line: &str) -> String {
    let mut plain = String::new();
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '\u{1b}' => {
                let rest = characters.as_str();
                if rest.starts_with('[') {
                    characters.next();
                    // A CSI sequence ends with the first character from `@` to `~`.
                    let _ = characters.find(|character| ('@'..='~').contains(character));
                } else if rest.starts_with([']', 'P', '^', '_']) {
                    // A control string, such as a window title, ends at the next BEL or ESC.
                    let _ = characters.find(|character| ['\u{7}', '\u{1b}'].contains(character));
                    characters =
                        characters.as_str().strip_prefix('\\').unwrap_or(characters.as_str()).chars();
                }
            }
            '\t' => plain.push(character),
            _ if character.is_control() => {}
            _ => plain.push(character),
        }
    }
    plain
}

/// Applies [`printable`] to each line and keeps the line feeds.
pub(in crate::cli) fn printable_lines(text: &str) -> String {
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// Prints filtered text to standard error.
pub(in crate::cli) fn error(text: Arguments<'_>) {
    write_stderr(&printable_lines(&text.to_string()));
}

/// Erases the cursor's line and `above` more lines on standard error, which must be a terminal.
pub(in crate::cli) fn erase_lines(above: usize) {
    match above {
        0 => write_stderr("\r\x1b[K"),
        _ => write_stderr(&format!("\x1b[{above}A\x1b[J")),
    }
}

fn write_stderr(text: &str) {
    // There is no other place to report this error.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Prints filtered text to standard output. Fails like [`verbatim`].
pub(in crate::cli) fn text(text: Arguments<'_>) -> Result<(), Failure> {
    verbatim(&printable_lines(&text.to_string()))
}

/// Prints text that was rendered in `format`: JSON unchanged, anything else filtered. Fails like [`verbatim`].
pub(in crate::cli) fn formatted(format: Format, text: &str) -> Result<(), Failure> {
    if format == Format::Json { verbatim(text) } else { verbatim(&printable_lines(text)) }
}

/// Prints keys, values or unit files: filtered on a terminal, byte for byte into a pipe or file. Fails like [`verbatim`].
pub(in crate::cli) fn data(text: &str) -> Result<(), Failure> {
    if std::io::stdout().is_terminal() { verbatim(&printable_lines(text)) } else { verbatim(text) }
}

/// Prints text to standard output without filtering it.
///
/// # Errors
/// Fails on a write error. A closed pipe fails silently with status 141.
pub(in crate::cli) fn verbatim(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::with_code(BROKEN_PIPE_STATUS, ""),
        _ => Failure::new(format!("cannot write to standard output: {error}")),
    })
}

/// Filtered `print!` that propagates a write error with `?`.
macro_rules! out {
    ($($what:tt)*) => { $crate::cli::terminal::say::text(format_args!($($what)*))? };
}

/// Filtered `println!` that propagates a write error with `?`.
macro_rules! outln {
    () => { $crate::cli::terminal::say::text(format_args!("\n"))? };
    ($($what:tt)+) => { $crate::cli::terminal::say::text(format_args!("{}\n", format_args!($($what)+)))? };
}

/// Prints a JSON document and a line feed. JSON leaves DEL and C1 controls unescaped, so the filter would change its values.
macro_rules! jsonln {
    ($document:expr) => {
        $crate::cli::terminal::say::verbatim(&format!("{}\n", $document))?
    };
}

/// Filtered `eprint!`.
macro_rules! err {
    ($($what:tt)+) => { $crate::cli::terminal::say::error(format_args!($($what)+)) };
}

/// Filtered `eprintln!`.
macro_rules! errln {
    () => { err!("\n") };
    ($($what:tt)+) => { err!("{}\n", format_args!($($what)+)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unterminated_sequence_does_not_hide_later_lines() {
        assert_eq!(printable_lines("a\x1b]0;title\n\tb\r\x08\u{9b}\n"), "a\n\tb\n");
    }
}
