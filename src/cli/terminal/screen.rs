//! Terminal size, colours and full-screen redrawing.

use std::io::{IsTerminal, stdout};

use rustix::termios::{Winsize, tcgetwinsize};

use super::say::{self, strip_controls_per_line};
use crate::{Failure, Format};

/// Columns and rows assumed if the terminal reports no size.
const DEFAULT_TERMINAL_SIZE: (usize, usize) = (80, 24);
/// Columns reserved for the indentation of lists.
const INDENT_COLUMNS: usize = 2;

/// Returns the usable line width in characters, or `None` if standard output is not a terminal.
pub(crate) fn usable_width() -> Option<usize> {
    stdout().is_terminal().then(|| terminal_size().0.saturating_sub(INDENT_COLUMNS))
}

/// Returns the columns and rows of the terminal on standard output.
fn terminal_size() -> (usize, usize) {
    size_or_default(tcgetwinsize(stdout()).ok())
}

pub(super) fn size_or_default(size: Option<Winsize>) -> (usize, usize) {
    let size = size.filter(|size| size.ws_col > 0 && size.ws_row > 0);
    size.map_or(DEFAULT_TERMINAL_SIZE, |size| (size.ws_col.into(), size.ws_row.into()))
}

/// Escape sequences that [`ColourMode::paint`] emits.
const PALETTE: [&str; 5] = ["\x1b[0m", "\x1b[1m", "\x1b[31m", "\x1b[32m", "\x1b[33m"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Colour {
    /// Marks a healthy state.
    Green,
    /// Marks a state that needs attention.
    Yellow,
    /// Marks a failure.
    Red,
    /// Marks a heading.
    Bold,
}

/// Whether output is coloured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColourMode(bool);

impl ColourMode {
    /// Enables colours if standard output is a terminal that supports them and `NO_COLOR` is not set
    /// (<https://no-color.org>).
    pub(crate) fn detect_for_stdout() -> Self {
        let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
        Self(stdout().is_terminal() && !is_disabled && !is_dumb)
    }

    /// Forces colours on or off.
    #[cfg(test)]
    pub(crate) fn from_enabled(on: bool) -> Self {
        Self(on)
    }

    /// Colours each line of `text` if colours are enabled.
    pub(crate) fn paint(self, text: &str, colour: Colour) -> String {
        if !self.0 {
            return text.into();
        }
        // The numbers are Select Graphic Rendition (SGR) parameters from ECMA-48.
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
        strip_controls_per_line(text).split_inclusive('\n').map(line).collect()
    }

    /// Removes terminal control sequences from `text`. If colours are enabled, keeps the colour sequences in
    /// [`PALETTE`].
    fn strip_controls_except_colours(self, text: &str) -> String {
        let (mut filtered, mut start) = (String::new(), 0);
        for (offset, _) in text.match_indices('\x1b').filter(|_| self.0) {
            if let Some(colour) = PALETTE.iter().find(|colour| text[offset..].starts_with(**colour)) {
                filtered.push_str(&strip_controls_per_line(&text[start..offset]));
                filtered.push_str(colour);
                start = offset + colour.len();
            }
        }
        filtered + &strip_controls_per_line(&text[start..])
    }

    /// Prints `text` like [`say::print_formatted`], but keeps the colours added by [`Self::paint`].
    pub(crate) fn print(self, format: Format, text: &str) -> Result<(), Failure> {
        if format == Format::Json {
            say::verbatim(text)
        } else {
            say::verbatim(&self.strip_controls_except_colours(text))
        }
    }
}

/// Displays text that changes over time. On a terminal, new text overwrites the old; in a pipe or file, it is appended.
#[derive(Debug, Default)]
pub(crate) struct RefreshingScreen {
    displayed_text: Option<String>,
    is_json: bool,
}

impl RefreshingScreen {
    /// Creates a screen for output in `format`. JSON is displayed unchanged. Other text is stripped of all terminal
    /// control sequences except colours.
    pub(crate) fn new(format: Format) -> Self {
        Self { displayed_text: None, is_json: format == Format::Json }
    }

    /// Displays `text` unless it is unchanged.
    pub(crate) fn show(&mut self, text: String) -> Result<(), Failure> {
        let text = if self.is_json {
            text
        } else {
            ColourMode::detect_for_stdout().strip_controls_except_colours(&text)
        };
        if self.displayed_text.as_ref() == Some(&text) {
            return Ok(());
        }
        if stdout().is_terminal() {
            let clear_screen = if self.displayed_text.is_none() { "\x1b[2J" } else { "" };
            say::verbatim(&format!("{clear_screen}{}", render_redraw(&text, terminal_size().1)))?;
        } else {
            say::verbatim(&format!("{}{text}", if self.displayed_text.is_none() { "" } else { "\n" }))?;
        }
        self.displayed_text = Some(text);
        Ok(())
    }
}

/// Returns the text and escape sequences that redraw the terminal with at most `height` rows of `text`. Rows are
/// overwritten in place to avoid flicker. Line wrapping is turned off, so the terminal truncates long lines.
fn render_redraw(text: &str, height: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let max_rows = height.saturating_sub(1).max(1);
    let visible = if lines.len() > max_rows { max_rows - 1 } else { lines.len() };
    let mut screen: String = lines[..visible].iter().map(|line| format!("{line}\x1b[K\n")).collect();
    if lines.len() > visible {
        screen.push_str(&format!("… and {} more lines\x1b[K\n", lines.len() - visible));
    }
    // Before the text, move the cursor home and disable line wrapping. After the text, erase the rest of the screen and
    // enable wrapping again (xterm sequences).
    format!("\x1b[H\x1b[?7l{screen}\x1b[J\x1b[?7h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_keeps_only_the_palette() {
        let paint = ColourMode::from_enabled(true);
        for colour in [Colour::Green, Colour::Yellow, Colour::Red, Colour::Bold] {
            let text = paint.paint("a\x1b[32m", colour) + "\x1b[8m\x1b[2Jb";
            assert_eq!(paint.strip_controls_except_colours(&text), paint.paint("a", colour) + "b");
            assert_eq!(ColourMode::from_enabled(false).strip_controls_except_colours(&text), "ab");
        }
    }

    #[test]
    fn redraw_overwrites_and_fits_the_screen() {
        assert_eq!(render_redraw("a\nb\n", 24), "\x1b[H\x1b[?7la\x1b[K\nb\x1b[K\n\x1b[J\x1b[?7h");
        let long = render_redraw("a\nb\nc\nd\n", 4);
        assert!(long.contains("b\x1b[K\n… and 2 more lines") && !long.contains('c'), "{long:?}");
    }

    #[test]
    fn each_line_has_its_colour() {
        assert_eq!(
            ColourMode::from_enabled(true).paint("a\nb\n", Colour::Red),
            "\x1b[31ma\x1b[0m\n\x1b[31mb\x1b[0m\n"
        );
        assert_eq!(ColourMode::from_enabled(false).paint("a\n", Colour::Red), "a\n");
    }
}
