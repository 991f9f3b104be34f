//! Status lines that are redrawn in place while a command waits.

use super::say::{self, strip_controls};
use super::screen;

use rustix::termios::tcgetwinsize;

/// Redrawable lines on standard error, shown only on a terminal.
pub(crate) struct StatusLines {
    is_enabled: bool,
    /// Number of lines currently displayed.
    visible_lines: usize,
}

impl StatusLines {
    pub(crate) fn new() -> Self {
        Self { is_enabled: say::shows_progress(), visible_lines: 0 }
    }

    /// Replaces the displayed lines with as many of `lines` as fit.
    pub(crate) fn show(&mut self, lines: impl Iterator<Item = String>) {
        self.clear();
        if !self.is_enabled {
            return;
        }
        let (width, height) = screen::size_or_default(tcgetwinsize(std::io::stderr()).ok());
        let lines = fit_to_terminal(lines.collect(), width, height);
        err!("{}", lines.iter().map(|line| format!("{line}\n")).collect::<String>());
        self.visible_lines = lines.len();
    }

    pub(crate) fn clear(&mut self) {
        if self.visible_lines > 0 {
            say::erase_lines(self.visible_lines);
            self.visible_lines = 0;
        }
    }
}

/// Truncates the lines to the terminal's size, and appends the number of omitted lines.
fn fit_to_terminal(lines: Vec<String>, width: usize, height: usize) -> Vec<String> {
    // Reserve one row for the cursor and one for earlier output.
    let max_rows = height.saturating_sub(2).max(1);
    let count = lines.len();
    let visible = if count > max_rows { max_rows - 1 } else { count };
    // Each entry must occupy exactly one row.
    let line = |line: String| {
        let first = strip_controls(line.lines().next().unwrap_or_default());
        first.chars().take(width.saturating_sub(1)).collect()
    };
    let mut all: Vec<String> = lines.into_iter().take(visible).map(line).collect();
    if count > visible {
        all.push(format!("… and {} more", count - visible));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_truncated_to_the_terminal_size() {
        let lines =
            |count: usize| (0..count).map(|number| format!("{number}: waiting\nmore")).collect::<Vec<_>>();
        assert_eq!(fit_to_terminal(lines(2), 8, 24), ["0: wait", "1: wait"]);
        assert_eq!(fit_to_terminal(lines(5), 80, 5), ["0: waiting", "1: waiting", "… and 3 more"]);
        assert_eq!(fit_to_terminal(lines(3), 80, 1), ["… and 3 more"]);
    }
}
