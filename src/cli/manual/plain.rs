//! Converts the Markdown documentation to plain text for a terminal.

use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};

use crate::cli::terminal::table::wrap_text;

/// Indentation of code blocks and of table cells after the first.
const INDENTATION: &str = "    ";

/// Renders a Markdown document as plain text. Wraps all text except code blocks at `width` characters. `topic` maps a
/// linked file to the name of its help topic, which is printed after the link text.
pub(super) fn render_plain_text(
    document: &str,
    width: usize,
    topic: fn(&str) -> Option<&'static str>,
) -> String {
    let mut page = TextRenderer {
        topic,
        target: None,
        text: String::new(),
        pending_text: String::new(),
        cells: Vec::new(),
        column_headings: Vec::new(),
        width,
        lists: Vec::new(),
    };
    for event in Parser::new_ext(document, Options::ENABLE_TABLES) {
        match event {
            Event::Start(tag) => page.start_tag(&tag),
            Event::End(tag) => page.end_tag(tag),
            Event::Text(text) => page.pending_text.push_str(&text),
            Event::Code(text) => page.pending_text.push_str(&text),
            Event::SoftBreak | Event::HardBreak => page.pending_text.push(' '),
            _ => {}
        }
    }
    page.text.trim_start().to_string()
}

struct TextRenderer {
    topic: fn(&str) -> Option<&'static str>,
    /// Help topic that the current link points to.
    target: Option<&'static str>,
    text: String,
    /// Text of the current paragraph, heading or table cell.
    pending_text: String,
    cells: Vec<String>,
    /// Column headings of the current table.
    column_headings: Vec<String>,
    width: usize,
    /// Stack of open lists, with the next item number for ordered lists.
    lists: Vec<Option<u64>>,
}

impl TextRenderer {
    fn start_tag(&mut self, tag: &Tag<'_>) {
        match tag {
            Tag::List(first) => {
                // Flush the parent item's text before a nested list.
                self.flush_paragraph();
                self.lists.push(*first);
            }
            Tag::Link { dest_url, .. } => {
                self.target = (self.topic)(dest_url.split('#').next().unwrap_or_default())
            }
            _ => {}
        }
    }

    fn end_tag(&mut self, tag: TagEnd) {
        match tag {
            TagEnd::Heading(level) => {
                let words = std::mem::take(&mut self.pending_text);
                let is_title = level <= HeadingLevel::H2 && !words.starts_with('[');
                let words = if is_title { words.to_uppercase() } else { words };
                self.text.push_str(&format!("\n{words}\n"));
            }
            TagEnd::Paragraph | TagEnd::Item => self.flush_paragraph(),
            TagEnd::List(_) => drop(self.lists.pop()),
            TagEnd::Link => {
                let named = self.target.take().filter(|name| !self.pending_text.ends_with(name));
                self.pending_text.push_str(&named.map(|name| format!(" [{name}]")).unwrap_or_default());
            }
            TagEnd::CodeBlock => {
                self.text.push('\n');
                for line in std::mem::take(&mut self.pending_text).lines() {
                    self.text.push_str(format!("{INDENTATION}{line}").trim_end());
                    self.text.push('\n');
                }
            }
            TagEnd::TableCell => self.cells.push(std::mem::take(&mut self.pending_text)),
            TagEnd::TableHead => {
                self.column_headings = std::mem::take(&mut self.cells);
                self.text.push('\n');
            }
            TagEnd::TableRow => self.render_table_row(),
            _ => {}
        }
    }

    /// Writes the pending text as a wrapped paragraph, with a bullet or number inside a list.
    fn flush_paragraph(&mut self) {
        let words = std::mem::take(&mut self.pending_text);
        if words.is_empty() {
            return;
        }
        let depth = self.lists.len();
        let mark = match self.lists.last_mut() {
            None => String::new(),
            Some(None) => format!("{}- ", "  ".repeat(depth - 1)),
            Some(Some(number)) => {
                *number += 1;
                format!("{}{}. ", "  ".repeat(depth - 1), *number - 1)
            }
        };
        let indent = " ".repeat(mark.len());
        if depth == 0 {
            self.text.push('\n');
        }
        for (number, line) in wrap_text(&words, self.width.saturating_sub(indent.len())).iter().enumerate() {
            self.text.push_str(&format!("{}{line}\n", if number == 0 { &mark } else { &indent }));
        }
    }

    /// Renders a table row: the first cell, then the others indented below it. Middle cells are labelled with their
    /// column headings.
    fn render_table_row(&mut self) {
        let cells = std::mem::take(&mut self.cells);
        let last = cells.len().saturating_sub(1);
        let details = cells.iter().enumerate().skip(1).filter(|(_, cell)| !matches!(cell.as_str(), "" | "–"));
        let details: Vec<String> = details
            .map(|(column, cell)| match self.column_headings.get(column) {
                Some(head) if column < last => format!("{head}: {cell}."),
                // Label the last cell too, unless its heading is generic.
                Some(head) if last > 1 && !matches!(head.as_str(), "" | "meaning" | "command") => {
                    format!("{head}: {cell}")
                }
                _ => cell.clone(),
            })
            .collect();
        self.text.push_str(&format!("{}\n", cells.first().map_or("", String::as_str)));
        for line in wrap_text(&details.join(" "), self.width.saturating_sub(INDENTATION.len())) {
            self.text.push_str(&format!("{INDENTATION}{line}\n"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_renders_as_plain_text() {
        let page = "# Title\n\nSome *words* that are `long` [enough](a.md#b) to be broken.\n\n## Part\n\n| key | default | meaning |\n|---|---|---|\n\
            | `a` | `1` | what it does |\n\n- one\n- two\n\n1. first\n2. second\n\n```sh\nmuster status\n```\n";
        assert_eq!(
            render_plain_text(page, 30, |file| (file == "a.md").then_some("other")),
            "TITLE\n\nSome words that are long\nenough [other] to be broken.\n\nPART\n\na\n    default: 1. what it does\n- one\n- two\n1. first\n2. second\n\n    muster status\n"
        );
    }
}
