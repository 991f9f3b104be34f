//! All writes to standard output and standard error go through this module; `tests/layout.rs` enforces that.
//!
//! Host names, reasons and errors come from other machines, so `out!`, `outln!`, `err!` and `errln!` strip terminal
//! control sequences. Machine-readable data bypasses the filter through `jsonln!`, [`print_formatted`] or
//! [`print_data`]. Nothing here panics on a closed pipe.

use std::fmt::Arguments;
use std::io::{ErrorKind, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::Failure;

pub use muster_base::util::text::{strip_controls, strip_controls_per_line};

/// Exit status that shells report for a process killed by SIGPIPE.
const BROKEN_PIPE_STATUS: u8 = 141;

static REDIRECT_TEXT_TO_STDERR: AtomicBool = AtomicBool::new(false);
static IS_PROGRESS_HIDDEN: AtomicBool = AtomicBool::new(false);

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
pub enum MessageStyle {
    Muster,
    /// Uses etcdctl's wording, because existing scripts may depend on it.
    Etcdctl,
}

/// Prints text to standard error, with terminal control sequences removed.
pub fn print_error(text: Arguments<'_>) {
    write_stderr(&strip_controls_per_line(&text.to_string()));
}

/// Turns off progress lines. A program that reads JSON from a terminal would find them in front of the document.
pub fn hide_progress() {
    IS_PROGRESS_HIDDEN.store(true, Ordering::Relaxed);
}

/// Returns whether to draw progress lines on standard error.
pub(crate) fn shows_progress() -> bool {
    !IS_PROGRESS_HIDDEN.load(Ordering::Relaxed) && std::io::stderr().is_terminal()
}

/// Erases the current terminal line and the given number of lines above it. Standard error must be a terminal.
pub(crate) fn erase_lines(above: usize) {
    match above {
        0 => write_stderr("\r\x1b[K"),
        _ => write_stderr(&format!("\x1b[{above}A\x1b[J")),
    }
}

fn write_stderr(text: &str) {
    // Ignore write errors, because standard error is the only place to report them.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Makes `out!` and `outln!` print to standard error from now on. This keeps progress messages out of JSON output.
pub(crate) fn send_text_to_stderr() {
    REDIRECT_TEXT_TO_STDERR.store(true, Ordering::Relaxed);
}

/// Prints text to standard output, with terminal control sequences removed. Returns the same errors as [`verbatim`].
pub fn print_text(text: Arguments<'_>) -> Result<(), Failure> {
    if REDIRECT_TEXT_TO_STDERR.load(Ordering::Relaxed) {
        print_error(text);
        return Ok(());
    }
    verbatim(&strip_controls_per_line(&text.to_string()))
}

/// Prints text that was rendered in `format`. Removes terminal control sequences unless the format is JSON. Returns the
/// same errors as [`verbatim`].
pub(crate) fn print_formatted(format: Format, text: &str) -> Result<(), Failure> {
    if format == Format::Json { verbatim(text) } else { verbatim(&strip_controls_per_line(text)) }
}

/// Prints stored data, such as keys, values or unit files. Removes control sequences if standard output is a terminal; a
/// pipe or file gets the exact bytes. Returns the same errors as [`verbatim`].
pub fn print_data(text: &str) -> Result<(), Failure> {
    if std::io::stdout().is_terminal() { verbatim(&strip_controls_per_line(text)) } else { verbatim(text) }
}

/// Like [`print_data`], for bytes that need not be UTF-8.
pub(crate) fn print_binary_data(bytes: &[u8]) -> Result<(), Failure> {
    if std::io::stdout().is_terminal() {
        print_data(&String::from_utf8_lossy(bytes))
    } else {
        write_stdout(bytes)
    }
}

/// Prints text to standard output without filtering it.
///
/// # Errors
/// Fails on a write error. A closed pipe fails silently with status 141.
pub fn verbatim(text: &str) -> Result<(), Failure> {
    write_stdout(text.as_bytes())
}

fn write_stdout(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::with_code(BROKEN_PIPE_STATUS, ""),
        _ => Failure::new(format!("cannot write to standard output: {error}")),
    })
}

/// Like `print!`, but removes terminal control sequences and propagates a write error with `?`.
#[macro_export]
macro_rules! out {
    ($($what:tt)*) => { $crate::terminal::say::print_text(format_args!($($what)*))? };
}

/// Like `println!`, but removes terminal control sequences and propagates a write error with `?`.
#[macro_export]
macro_rules! outln {
    () => { $crate::terminal::say::print_text(format_args!("\n"))? };
    ($($what:tt)+) => { $crate::terminal::say::print_text(format_args!("{}\n", format_args!($($what)+)))? };
}

/// Prints a JSON document unchanged, followed by a line feed. Removing control characters would corrupt values, because
/// JSON strings may contain unescaped DEL and C1 characters.
#[macro_export]
macro_rules! jsonln {
    ($document:expr) => {
        $crate::terminal::say::verbatim(&format!("{}\n", $document))?
    };
}

/// Like `eprint!`, but removes terminal control sequences.
#[macro_export]
macro_rules! err {
    ($($what:tt)+) => { $crate::terminal::say::print_error(format_args!($($what)+)) };
}

/// Like `eprintln!`, but removes terminal control sequences.
#[macro_export]
macro_rules! errln {
    () => { $crate::err!("\n") };
    ($($what:tt)+) => { $crate::err!("{}\n", format_args!($($what)+)) };
}

/// Prints a progress message to standard error. Standard output is reserved for results.
pub(crate) fn print_progress(line: &str) {
    errln!("{line}");
}

pub fn print_warning(line: &str) {
    errln!("muster: warning: {line}");
}

pub fn print_notice(line: &str) {
    errln!("muster: {line}");
}
