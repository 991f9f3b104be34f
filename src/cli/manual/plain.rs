//! Converts the Markdown documentation to plain text for a terminal.

use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};

use crate::terminal::table::wrap_text;

/// Indentation of code blocks. Table rows use it too, for the cells printed below the row's first cell.
const INDENTATION: &str = "    ";

/// Renders a Markdown document as plain text, wrapped at `width` characters except in code blocks.
///
/// A link to another documentation file is followed by that file's `muster help` topic. The function `topic` returns the
/// topic for a link's path.
pub(super) fn render_plain_text(
    document: &str,
    width: usize,
    topic: &dyn Fn(&str) -> Option<&'static str>,
) -> String {
    let mut page = TextRenderer {
        topic_for_file: topic,
        link_topic: None,
        text: String::new(),
        pending_text: String::new(),
        cells: Vec::new(),
        column_headings: Vec::new(),
        width,
        list_stack: Vec::new(),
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

struct TextRenderer<'a> {
    topic_for_file: &'a dyn Fn(&str) -> Option<&'static str>,
    /// Target of the current Markdown link, as the name of a `muster help` topic.
    link_topic: Option<&'static str>,
    text: String,
    /// Text of the current paragraph, heading or table cell.
    pending_text: String,
    cells: Vec<String>,
    /// Column headings of the current table.
    column_headings: Vec<String>,
    width: usize,
    /// Stack of the nested Markdown lists being rendered. Each element is the next item number of a numbered list, or
    /// `None` for a bullet list.
    list_stack: Vec<Option<u64>>,
}

impl TextRenderer<'_> {
    fn start_tag(&mut self, tag: &Tag<'_>) {
        match tag {
            Tag::List(first) => {
                // Flush the parent item's text before a nested list.
                self.flush_paragraph();
                self.list_stack.push(*first);
            }
            Tag::Link { dest_url, .. } => {
                self.link_topic = (self.topic_for_file)(dest_url.split('#').next().unwrap_or_default())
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
            TagEnd::List(_) => drop(self.list_stack.pop()),
            TagEnd::Link => {
                let named = self.link_topic.take().filter(|name| !self.pending_text.ends_with(name));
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
        let depth = self.list_stack.len();
        let mark = match self.list_stack.last_mut() {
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
                Some(head) if column < last => format!("{head}: {}.", cell.strip_suffix('.').unwrap_or(cell)),
                // Prefix the last cell with its column heading too, unless that heading is generic.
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
            | `a` | `1` | what it does |\n| `b` | None. | more |\n\n- one\n- two\n\n1. first\n2. second\n\n```sh\nmuster status\n```\n";
        assert_eq!(
            render_plain_text(page, 30, &|file| (file == "a.md").then_some("other")),
            "TITLE\n\nSome words that are long\nenough [other] to be broken.\n\nPART\n\na\n    default: 1. what it does\nb\n    default: None. more\n- one\n- two\n1. first\n2. second\n\n    muster status\n"
        );
    }
}
