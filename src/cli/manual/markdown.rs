//! Converts the Markdown documentation to roff for manual pages.

use std::borrow::Cow;

use clap_mangen::roff::{Inline, Roff, bold, italic, roman};
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};

/// Extracts the sections with the given headings of level 2 or 3, in that order and at level 2. Returns the whole document if
/// `headings` is empty.
pub(super) fn extract_sections<'a>(document: &'a str, headings: &[&str]) -> Cow<'a, str> {
    // A manual page cannot follow the link in a page's last line.
    let document = document.split_once("\n[Details](").map_or(document, |(text, _)| text);
    if headings.is_empty() {
        return document.into();
    }
    let section = |heading: &&str| {
        let begin = format!("\n## {heading}\n");
        let subsection = || document.split_once(&format!("\n### {heading}\n"))?.1.split("\n### ").next();
        let after =
            document.split_once(&begin).map(|(_, after)| after).or_else(subsection).unwrap_or_default();
        let text = after.split_once("\n## ").map_or(after, |(section, _)| section);
        format!("{begin}{text}\n")
    };
    headings.iter().map(section).collect::<String>().into()
}

/// Appends a document to `roff`, without its title.
pub(super) fn render_roff(document: &str, roff: &mut Roff) {
    let mut page = RoffRenderer {
        roff,
        pending_text: Vec::new(),
        style: roman,
        column_headings: Vec::new(),
        cells: Vec::new(),
    };
    for event in Parser::new_ext(document, Options::ENABLE_TABLES) {
        match event {
            Event::Start(tag) => page.start_tag(&tag),
            Event::End(tag) => page.end_tag(tag),
            Event::Text(text) => page.pending_text.push((page.style)(text.into_string())),
            Event::Code(text) => page.pending_text.push(bold(text.into_string())),
            Event::SoftBreak | Event::HardBreak => page.pending_text.push(roman(" ")),
            _ => {}
        }
    }
}

struct RoffRenderer<'a> {
    roff: &'a mut Roff,
    /// Text of the current paragraph, heading or table cell.
    pending_text: Vec<Inline>,
    style: fn(String) -> Inline,
    /// Column headings of the current table.
    column_headings: Vec<String>,
    cells: Vec<Vec<Inline>>,
}

impl RoffRenderer<'_> {
    fn start_tag(&mut self, tag: &Tag<'_>) {
        match tag {
            Tag::Strong => self.style = bold,
            Tag::Emphasis => self.style = italic,
            Tag::Paragraph if self.pending_text.is_empty() => drop(self.roff.control("PP", [])),
            Tag::CodeBlock(_) => drop(self.roff.control("PP", []).control("EX", [])),
            Tag::Item => drop(self.roff.control("IP", ["\\(bu", "2"])),
            _ => {}
        }
    }

    fn end_tag(&mut self, tag: TagEnd) {
        match tag {
            TagEnd::Strong | TagEnd::Emphasis => self.style = roman,
            TagEnd::Heading(HeadingLevel::H1) => self.pending_text.clear(),
            TagEnd::Heading(level) => {
                let (text, is_section) = (plain_text(&self.pending_text), level == HeadingLevel::H2);
                // Headings that name a configuration section, such as `[agent]`, keep their case.
                let text = if is_section && !text.starts_with('[') { text.to_uppercase() } else { text };
                self.roff.control(if is_section { "SH" } else { "SS" }, [text.as_str()]);
                self.pending_text.clear();
            }
            TagEnd::Paragraph | TagEnd::Item => self.flush_pending_text(),
            TagEnd::CodeBlock => {
                self.flush_pending_text();
                self.roff.control("EE", []);
            }
            TagEnd::TableCell => self.cells.push(std::mem::take(&mut self.pending_text)),
            TagEnd::TableHead => {
                self.column_headings = self.cells.drain(..).map(|cell| plain_text(&cell)).collect()
            }
            TagEnd::TableRow => self.render_table_row(),
            _ => {}
        }
    }

    fn flush_pending_text(&mut self) {
        if !self.pending_text.is_empty() {
            self.roff.text(std::mem::take(&mut self.pending_text));
        }
    }

    /// Renders a table row as a roff tagged paragraph (`.TP`), with the first cell as the tag. Cells between the first
    /// and the last are prefixed with their column headings.
    fn render_table_row(&mut self) {
        let mut cells = std::mem::take(&mut self.cells).into_iter();
        self.roff.control("TP", []).text(cells.next().unwrap_or_default());
        let rest: Vec<Vec<Inline>> = cells.collect();
        let mut words = Vec::new();
        for (index, cell) in
            rest.iter().enumerate().filter(|(_, cell)| !matches!(plain_text(cell).as_str(), "" | "–"))
        {
            if index + 1 < rest.len() {
                words.push(roman(format!(
                    "{}: ",
                    self.column_headings.get(index + 1).map_or("", String::as_str)
                )));
            }
            words.extend(cell.iter().cloned());
            words.push(roman(if index + 1 < rest.len() { ". " } else { "" }));
        }
        self.roff.text(words);
    }
}

fn plain_text(words: &[Inline]) -> String {
    let text = |word: &Inline| match word {
        Inline::Roman(text) | Inline::Italic(text) | Inline::Bold(text) => text.clone(),
        _ => " ".into(),
    };
    words.iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = "# Title\n\nFirst.\n\n## One\n\n| key | default | meaning |\n|---|---|---|\n| `a` | `1` | what *it* does |\n\n\
        ## Two\n\n- item\n\n```toml\nx = 1\n```\n";

    #[test]
    fn tables_lists_and_code_render_as_roff() {
        let mut roff = Roff::new();
        render_roff(DOCUMENT, &mut roff);
        let text = roff.to_roff();
        for part in
            [".SH ONE", ".TP\n\\fBa\\fR\ndefault: \\fB1\\fR. what \\fIit\\fR does", ".EX\nx = 1", "item"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("Title"), "{text}");
    }

    #[test]
    fn a_section_ends_where_the_next_begins() {
        assert_eq!(extract_sections(DOCUMENT, &["Two"]).trim(), "## Two\n\n- item\n\n```toml\nx = 1\n```");
        assert!(extract_sections(DOCUMENT, &["Two", "One"]).trim_end().ends_with("does |"));
    }
}
