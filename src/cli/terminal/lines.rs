//! Lines on a terminal that are written anew while something is waited for.

use std::io::IsTerminal;

use super::say::{self, printable};

/// How large a terminal is that does not say so.
const USUAL: (usize, usize) = (80, 24);

/// Lines at the end of what a terminal shows; nothing elsewhere.
pub(in crate::cli) struct Lines {
    on: bool,
    /// How many there are now.
    shown: usize,
}

impl Lines {
    /// None yet.
    pub fn new() -> Self {
        Self { on: std::io::stderr().is_terminal(), shown: 0 }
    }

    /// Puts others in the place of those that are there, as many as there is room for.
    pub fn show(&mut self, lines: impl Iterator<Item = String>) {
        self.clear();
        if !self.on {
            return;
        }
        let size = rustix::termios::tcgetwinsize(std::io::stderr())
            .ok()
            .filter(|size| size.ws_col > 0 && size.ws_row > 0);
        let (width, height) = size.map_or(USUAL, |size| (size.ws_col.into(), size.ws_row.into()));
        let lines = fit(lines.collect(), width, height);
        err!("{}", lines.iter().map(|line| format!("{line}\n")).collect::<String>());
        self.shown = lines.len();
    }

    /// Takes them away.
    pub fn clear(&mut self) {
        if self.shown > 0 {
            say::erase_lines(self.shown);
            self.shown = 0;
        }
    }
}

/// The first of the lines, each of at most `width` characters, and how many more there are.
fn fit(lines: Vec<String>, width: usize, height: usize) -> Vec<String> {
    // One for the cursor, one for what was written before.
    let room = height.saturating_sub(2).max(1);
    let count = lines.len();
    let shown = if count > room { room - 1 } else { count };
    // Only a line's beginning is one line.
    let line = |line: String| {
        let first = printable(line.lines().next().unwrap_or_default());
        first.chars().take(width.saturating_sub(1)).collect()
    };
    let mut all: Vec<String> = lines.into_iter().take(shown).map(line).collect();
    if count > shown {
        all.push(format!("… and {} more", count - shown));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_line_is_broken_and_none_leaves_the_screen() {
        let lines =
            |count: usize| (0..count).map(|number| format!("{number}: waiting\nmore")).collect::<Vec<_>>();
        assert_eq!(fit(lines(2), 8, 24), ["0: wait", "1: wait"]);
        assert_eq!(fit(lines(5), 80, 5), ["0: waiting", "1: waiting", "… and 3 more"]);
        assert_eq!(fit(lines(3), 80, 1), ["… and 3 more"]);
    }
}
