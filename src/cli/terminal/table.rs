//! Formats tables, times and durations.

pub(crate) use muster_base::util::duration::format_duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::screen;

/// Minimum width, in characters, to which a table column is shrunk to fit the terminal. This leaves the start and end of
/// a unit or machine name readable.
const MIN_COLUMN_WIDTH: usize = 16;
/// Minimum width, in characters, to which a table's last column is shrunk. Longer text in that column is wrapped.
const MIN_LAST_COLUMN_WIDTH: usize = 30;

/// Renders a table with two spaces between columns, `-` for empty cells and no trailing spaces. On a terminal, shrinks
/// the columns to fit its width.
pub(crate) fn render(header: &[&str], rows: &[Vec<String>]) -> String {
    render_lines(header, rows, screen::usable_width()).concat()
}

/// Like [`render`], but ignores the terminal's width.
pub(crate) fn render_untruncated(header: &[&str], rows: &[Vec<String>]) -> String {
    render_lines(header, rows, None).concat()
}

/// Renders the header and each row as a newline-terminated string. If the table is wider than `max_width`, wraps the
/// last column and shortens the widest of the other columns. Replaces control characters, because cells contain
/// untrusted text.
pub(crate) fn render_lines(header: &[&str], rows: &[Vec<String>], max_width: Option<usize>) -> Vec<String> {
    let head: Vec<String> = header.iter().map(|cell| cell.to_string()).collect();
    let display_cell = |cell: &String| {
        if cell.is_empty() { "-".to_string() } else { cell.replace(char::is_control, "\u{fffd}") }
    };
    let cells: Vec<Vec<String>> =
        std::iter::once(&head).chain(rows).map(|row| row.iter().map(display_cell).collect()).collect();
    let width = |column: usize| {
        cells.iter().filter_map(|line| line.get(column)).map(|cell| cell.width()).max().unwrap_or(0)
    };
    let mut widths: Vec<usize> = (0..header.len()).map(width).collect();
    if let Some(max_width) = max_width {
        let has_url = |column| {
            cells.iter().any(|row| row.get(column).is_some_and(|cell: &String| cell.contains("://")))
        };
        shrink_columns(&mut widths, max_width, &Vec::from_iter((0..header.len()).map(has_url)));
    }
    cells.iter().map(|row| render_row(row, &widths)).collect()
}

/// Shrinks the columns until a row fits in `max_width` characters or they reach their minimum widths. A shortened
/// URL is useless, so those columns shrink only after the last column has become as narrow as the others.
fn shrink_columns(widths: &mut [usize], max_width: usize, has_url: &[bool]) {
    let available = max_width.saturating_sub(2 * widths.len().saturating_sub(1));
    let excess = |widths: &[usize]| widths.iter().sum::<usize>().saturating_sub(available);
    let Some(last) = widths.len().checked_sub(1) else { return };
    widths[last] = widths[last].saturating_sub(excess(widths)).max(widths[last].min(MIN_LAST_COLUMN_WIDTH));
    let rank = |column: usize| if column == last { 1 } else { 2 * u8::from(!has_url[column]) };
    let columns = if has_url[..last].contains(&true) { 0..last + 1 } else { 0..last };
    while excess(widths) > 0 {
        let shrinkable = columns.clone().filter(|column| widths[*column] > MIN_COLUMN_WIDTH);
        let Some(next) = shrinkable.max_by_key(|column| (rank(*column), widths[*column])) else { return };
        widths[next] -= 1;
    }
}

/// Appends spaces until `cell` takes `width` columns of a terminal.
pub(crate) fn pad(cell: &str, width: usize) -> String {
    format!("{cell}{}", " ".repeat(width.saturating_sub(cell.width())))
}

fn render_row(row: &[String], widths: &[usize]) -> String {
    let last = widths.len() - 1;
    let before: Vec<String> = row
        .iter()
        .zip(widths)
        .take(last)
        .map(|(cell, width)| pad(&elide_middle(cell, *width), *width))
        .collect();
    let before: String = before.iter().map(|cell| format!("{cell}  ")).collect();
    let words = row.get(last).map(|cell| wrap_text(cell, widths[last])).unwrap_or_default();
    let mut text = format!("{before}{}", words.first().map_or("", String::as_str)).trim_end().to_string();
    text.push('\n');
    for more in words.iter().skip(1) {
        text.push_str(&format!("{}{more}\n", " ".repeat(before.width())));
    }
    text
}

/// Shortens a cell to `width` by cutting out its middle, because names tend to differ at their ends.
fn elide_middle(cell: &str, width: usize) -> String {
    if cell.width() <= width {
        return cell.into();
    }
    // The address matters more than the usual scheme.
    if cell.contains("https://") {
        return elide_middle(&cell.replace("https://", ""), width);
    }
    let (begin, end) = ((width - 1) / 2, width - 1 - (width - 1) / 2);
    let (head, tail) = (fitting_bytes(cell.chars(), begin), fitting_bytes(cell.chars().rev(), end));
    format!("{}…{}", &cell[..head], &cell[cell.len() - tail..])
}

/// Returns the length in bytes of the leading `letters` that fit in `width` columns.
fn fitting_bytes(letters: impl Iterator<Item = char>, width: usize) -> usize {
    let mut used = 0;
    let fits = |letter: &char| {
        used += letter.width().unwrap_or(1);
        used <= width
    };
    letters.take_while(fits).map(char::len_utf8).sum()
}

/// Wraps text to `width` columns, breaking between words where possible.
pub(crate) fn wrap_text(text: &str, width: usize) -> Vec<String> {
    if text.width() <= width {
        return vec![text.into()];
    }
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last_mut().expect("lines is never empty");
        let (length, more) = (line.width(), word.width());
        if length > 0 && length + 1 + more > width {
            lines.push(word.into());
        } else {
            let blank = if length > 0 { " " } else { "" };
            line.push_str(&format!("{blank}{word}"));
        }
    }
    let split_line = |line: String| {
        let (mut rest, mut parts) = (line.as_str(), Vec::new());
        while let Some(first) = rest.chars().next() {
            let (part, after) = rest.split_at(fitting_bytes(rest.chars(), width).max(first.len_utf8()));
            parts.push(part.to_string());
            rest = after;
        }
        parts
    };
    lines.into_iter().flat_map(split_line).collect()
}

/// Formats `time` in the local time zone, with its date.
pub(crate) fn local_time(time: Timestamp) -> String {
    time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_and_combining_characters_keep_the_columns_aligned() {
        let rows = [["東京", "x"], ["e\u{301}", "y"]].map(|row| row.map(String::from).to_vec());
        assert_eq!(render_lines(&["A", "B"], &rows, None), ["A     B\n", "東京  x\n", "e\u{301}     y\n"]);
        assert_eq!(elide_middle("東京大阪京都", 8), "東…京都");
        assert_eq!(wrap_text("東京大阪京", 5), ["東京", "大阪", "京"]);
    }

    #[test]
    fn columns_line_up_and_empty_cells_show_a_dash() {
        let rows = vec![vec!["a".into(), String::new()], vec!["longer".into(), "x".into()]];
        assert_eq!(render(&["UNIT", "STATE"], &rows), "UNIT    STATE\na       -\nlonger  x\n");
        assert_eq!(render(&["A"], &[vec!["\u{1b}[2Jm1\n".into()]]), "A\n\u{fffd}[2Jm1\u{fffd}\n");
    }

    #[test]
    fn table_fits_a_narrow_terminal() {
        let name = "a-service-with-a-name-that-is-very-long-indeed@17.service";
        let rows = vec![vec![
            name.into(),
            "m1/8cd4acaf".into(),
            "m2 conflicts with web@1.service; m3 is cordoned".into(),
        ]];
        let lines = render_lines(&["UNIT", "MACHINE", "NOTE"], &rows, Some(64));
        assert_eq!(
            lines.concat(),
            "UNIT                 MACHINE      NOTE\n\
             a-service…7.service  m1/8cd4acaf  m2 conflicts with\n\
             \x20                                 web@1.service; m3 is cordoned\n"
        );
        assert!(lines.concat().lines().all(|line| line.width() <= 64));
        assert_eq!(wrap_text("aaaa bb", 3), ["aaa", "a", "bb"]);
    }

    #[test]
    fn a_url_is_shortened_last() {
        let row = [
            "a-member-with-a-long-name",
            "https://10.77.0.11:2379",
            "a note that has more than thirty letters",
        ];
        let render =
            |width| render_lines(&["A", "B", "C"], &[row.map(String::from).to_vec()], Some(width)).concat();
        assert!(render(59).contains(row[1]) && !render(58).contains(row[1]), "{}", render(59));
        assert!(render(52).contains("  10.77.0.11:2379  "), "{}", render(52));
        assert!(render(58).lines().all(|line| line.width() <= 58));
    }

    #[test]
    fn duration_shows_its_two_largest_units() {
        for (seconds, shown) in
            [(0, "0s"), (59, "59s"), (60, "1m"), (61, "1m1s"), (3600, "1h"), (3661, "1h1m"), (90_000, "1d1h")]
        {
            assert_eq!(format_duration(seconds), shown);
        }
    }
}
