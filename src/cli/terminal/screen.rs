//! What a terminal is asked and told: its size, colours, and a text that takes the place of the one before.

use std::io::{IsTerminal, stdout};

use super::say::{self, printable_lines};
use crate::cli::{Failure, Format};

/// How large a terminal is that does not say so.
const USUAL: (usize, usize) = (80, 24);
/// What many a list is indented by.
const INDENTATION: usize = 2;

/// How many characters a line of a list may have on standard output; `None` where that is no terminal.
pub(in crate::cli) fn width() -> Option<usize> {
    stdout().is_terminal().then(|| size().0.saturating_sub(INDENTATION))
}

/// Columns and rows of the terminal that standard output is.
fn size() -> (usize, usize) {
    let size = rustix::termios::tcgetwinsize(stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
    size.map_or(USUAL, |size| (size.ws_col.into(), size.ws_row.into()))
}

/// Escape sequences that [`Paint::paint`] emits.
const PALETTE: [&str; 5] = ["\x1b[0m", "\x1b[1m", "\x1b[31m", "\x1b[32m", "\x1b[33m"];

/// What colours say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Colour {
    /// All is well.
    Green,
    /// Somebody should look at it.
    Yellow,
    /// It does not work.
    Red,
    /// A heading.
    Bold,
}

/// Whether there are colours.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct Paint(bool);

impl Paint {
    /// Colours on a terminal, unless `NO_COLOR` is set (<https://no-color.org>) or the terminal has none.
    pub fn for_output() -> Self {
        let is_refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
        Self(stdout().is_terminal() && !is_refused && !is_dumb)
    }

    /// No colours at all, or always.
    #[cfg(test)]
    pub fn fixed(on: bool) -> Self {
        Self(on)
    }

    /// Each line of a text in a colour.
    pub fn paint(self, text: &str, colour: Colour) -> String {
        if !self.0 {
            return text.into();
        }
        // Select Graphic Rendition, ECMA-48.
        let code = match colour {
            Colour::Green => 32,
            Colour::Yellow => 33,
            Colour::Red => 31,
            Colour::Bold => 1,
        };
        let line = |line: &str| match line.strip_suffix('\n') {
            Some(line) => format!("\x1b[{code}m{line}\x1b[0m\n"),
            None => format!("\x1b[{code}m{line}\x1b[0m"),
        };
        printable_lines(text).split_inclusive('\n').map(line).collect()
    }

    /// Filters text that has painted parts. If colours are on, the sequences of [`PALETTE`] remain.
    fn filter(self, text: &str) -> String {
        let (mut filtered, mut start) = (String::new(), 0);
        for (at, _) in text.match_indices('\x1b').filter(|_| self.0) {
            if let Some(colour) = PALETTE.iter().find(|colour| text[at..].starts_with(**colour)) {
                filtered.push_str(&printable_lines(&text[start..at]));
                filtered.push_str(colour);
                start = at + colour.len();
            }
        }
        filtered + &printable_lines(&text[start..])
    }

    /// Like [`say::formatted`], but keeps the colours of painted parts.
    pub fn print(self, format: Format, text: &str) -> Result<(), Failure> {
        if format == Format::Json { say::verbatim(text) } else { say::verbatim(&self.filter(text)) }
    }
}

/// A text that is shown again whenever it changes: on a terminal in the place of the last one, elsewhere below it.
#[derive(Debug, Default)]
pub(in crate::cli) struct Screen {
    last: Option<String>,
    is_json: bool,
}

impl Screen {
    /// Creates a screen for text rendered in `format`. JSON is not filtered.
    pub fn new(format: Format) -> Self {
        Self { last: None, is_json: format == Format::Json }
    }

    /// Shows a text.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn show(&mut self, text: String) -> Result<(), Failure> {
        let text = if self.is_json { text } else { Paint::for_output().filter(&text) };
        if self.last.as_ref() == Some(&text) {
            return Ok(());
        }
        if stdout().is_terminal() {
            let begin = if self.last.is_none() { "\x1b[2J" } else { "" };
            say::verbatim(&format!("{begin}{}", over(&text, size().1)))?;
        } else {
            say::verbatim(&format!("{}{text}", if self.last.is_none() { "" } else { "\n" }))?;
        }
        self.last = Some(text);
        Ok(())
    }
}

/// A text over the one before, as much as fits into `height` lines: each line is written over the old one and the rest of it wiped, so that nothing
/// flickers. Long lines are cut by the terminal itself meanwhile, which counts letters best.
fn over(text: &str, height: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let room = height.saturating_sub(1).max(1);
    let shown = if lines.len() > room { room - 1 } else { lines.len() };
    let mut screen: String = lines[..shown].iter().map(|line| format!("{line}\x1b[K\n")).collect();
    if lines.len() > shown {
        screen.push_str(&format!("… and {} more lines\x1b[K\n", lines.len() - shown));
    }
    // Home, no line wrap; then wipe what is below, and wrap lines again (xterm's control sequences).
    format!("\x1b[H\x1b[?7l{screen}\x1b[J\x1b[?7h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_keeps_only_the_palette() {
        let paint = Paint::fixed(true);
        for colour in [Colour::Green, Colour::Yellow, Colour::Red, Colour::Bold] {
            let text = paint.paint("a\x1b[32m", colour) + "\x1b[8m\x1b[2Jb";
            assert_eq!(paint.filter(&text), paint.paint("a", colour) + "b");
            assert_eq!(Paint::fixed(false).filter(&text), "ab");
        }
    }

    #[test]
    fn a_text_is_written_over_the_last_one_and_leaves_no_screen() {
        assert_eq!(over("a\nb\n", 24), "\x1b[H\x1b[?7la\x1b[K\nb\x1b[K\n\x1b[J\x1b[?7h");
        let long = over("a\nb\nc\nd\n", 4);
        assert!(long.contains("b\x1b[K\n… and 2 more lines") && !long.contains('c'), "{long:?}");
    }

    #[test]
    fn each_line_has_its_colour() {
        assert_eq!(Paint::fixed(true).paint("a\nb\n", Colour::Red), "\x1b[31ma\x1b[0m\n\x1b[31mb\x1b[0m\n");
        assert_eq!(Paint::fixed(false).paint("a\n", Colour::Red), "a\n");
    }
}
