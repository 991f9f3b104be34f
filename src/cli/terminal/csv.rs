//! Writes CSV (RFC 4180) whose cells stay text in a spreadsheet.

/// Returns one line. An apostrophe precedes each cell that a spreadsheet would run as a formula, or change into a number, date or time.
pub(crate) fn line(cells: &[&str]) -> String {
    let quote = |cell: &&str| {
        let mark = if is_formula(cell) || is_converted(cell) { "'" } else { "" };
        format!("\"{mark}{}\"", cell.replace('"', "\"\""))
    };
    Vec::from_iter(cells.iter().map(quote)).join(",") + "\r\n"
}

fn is_formula(cell: &str) -> bool {
    cell.starts_with(['\t', '\r', '\n']) || cell.trim_start().starts_with(['=', '+', '-', '@'])
}

/// Spreadsheets show `1.10` as 1.1, `2.1-3` as a date and `1:2.3` as a time. A short whole number keeps its spelling.
fn is_converted(cell: &str) -> bool {
    let parts = Vec::from_iter(cell.split(['.', ',', '-', ':', '/', 'e', 'E']));
    let is_plain_number = cell.parse::<u32>().is_ok_and(|number| number.to_string() == cell);
    let is_number = |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    parts.len() <= 3 && parts.iter().all(is_number) && !is_plain_number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cells_that_a_spreadsheet_would_change_are_marked() {
        for cell in [
            "=1+1",
            " =A1",
            "+1",
            "-1",
            "@SUM(A1)",
            "\tx",
            "1.10",
            "2.1-3",
            "1:2.3",
            "007",
            "1e5",
            "20230311001122",
        ] {
            assert_eq!(line(&[cell]), format!("\"'{cell}\"\r\n"));
        }
        for cell in ["", "2", "e", "libc6", "1.22.1-9", "3.0.17-1~deb12u2", "2030-01-31T12:00:00Z"] {
            assert_eq!(line(&[cell]), format!("\"{cell}\"\r\n"));
        }
        assert_eq!(line(&["a,\"b\"", "c"]), "\"a,\"\"b\"\"\",\"c\"\r\n");
    }
}
