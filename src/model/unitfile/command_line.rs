//! Command lines with the quotes and escapes of `ExecStart=`; see systemd.syntax(7).

use muster_base::ids::UnitName;

use super::{UnitFileEntry, UnitFileError};

/// Returns whether a command of `[X-Muster]` has quotes or escapes.
pub(crate) fn depends_on_quoting(entries: &[UnitFileEntry]) -> bool {
    let mut own = entries.iter().filter(|entry| &*entry.section == "X-Muster");
    own.any(|entry| {
        (entry.key == "OnHeartbeatLost" || entry.key == "HealthCheck" && entry.value.starts_with('/'))
            && split_leniently(&entry.value) != split_at_spaces(&entry.value)
    })
}

pub(crate) fn split_at_spaces(line: &str) -> Vec<String> {
    line.split_whitespace().map(Into::into).collect()
}

/// Splits a command line into its arguments. As in systemd, an unknown escape keeps its backslash.
pub fn split(line: &str) -> Result<Vec<String>, &'static str> {
    let (mut words, mut word, mut quote, mut rest) = (Vec::new(), None::<Vec<u8>>, None, line.as_bytes());
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        if quote.is_none() && b" \t\r\n".contains(&byte) {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match byte {
            b'"' | b'\'' if quote.is_none() => quote = Some(byte),
            _ if quote == Some(byte) => quote = None,
            b'\\' => {
                let kept = &rest[..rest.len().min(1)];
                let (bytes, length) =
                    unescape(rest).unwrap_or_else(|| ([&[byte], kept].concat(), kept.len()));
                word.extend(bytes);
                rest = &rest[length..];
            }
            _ => word.push(byte),
        }
    }
    if quote.is_some() {
        return Err("a quote is not closed");
    }
    let text = |word| String::from_utf8(word).ok().filter(|text| !text.contains('\0'));
    words
        .into_iter()
        .chain(word)
        .map(text)
        .collect::<Option<_>>()
        .ok_or("an argument has a NUL or is not UTF-8")
}

/// Like [`split`], but splits a line with invalid quoting at its spaces. Only new files are checked for that.
pub fn split_leniently(line: &str) -> Vec<String> {
    split(line).unwrap_or_else(|_| split_at_spaces(line))
}

/// Rejects invalid quoting in the commands of a new unit file.
pub(super) fn check_quoting(entries: &[UnitFileEntry]) -> Result<(), UnitFileError> {
    for entry in entries.iter().filter(|entry| &*entry.section == "X-Muster") {
        if entry.key == "OnHeartbeatLost" || entry.key == "HealthCheck" && !entry.value.starts_with("http") {
            split(&entry.value).map_err(|problem| entry.error(problem.into()))?;
        }
    }
    Ok(())
}

/// Decodes the escape that follows a backslash. Returns its value and its length.
fn unescape(text: &[u8]) -> Option<(Vec<u8>, usize)> {
    let number = |from: usize, to: usize, radix: u32| {
        text.get(from..to)?
            .iter()
            .try_fold(0, |sum: u32, digit| Some(sum * radix + char::from(*digit).to_digit(radix)?))
    };
    let character = |to: usize| Some((char::from_u32(number(1, to, 16)?)?.to_string().into_bytes(), to));
    match *text.first()? {
        b'x' => Some((vec![number(1, 3, 16)?.try_into().ok()?], 3)),
        b'0'..=b'7' => Some((vec![number(0, 3, 8)?.try_into().ok()?], 3)),
        b'u' => character(5),
        b'U' => character(9),
        letter => {
            let position = b"abfnrtvs\\\"'".iter().position(|known| *known == letter)?;
            Some((vec![b"\x07\x08\x0c\n\r\t\x0b \\\"'"[position]], 1))
        }
    }
}

/// Formats arguments so that [`split`] returns them.
pub fn join(arguments: &[String]) -> String {
    let escape = |character: char| match character {
        '"' | '\\' => format!("\\{character}"),
        _ if character.is_control() => format!("\\u{:04x}", u32::from(character)),
        _ => character.to_string(),
    };
    let quote = |word: &String| {
        let escaped: String = word.chars().map(escape).collect();
        if escaped != *word || word.is_empty() || word.contains([' ', '\'']) {
            format!("\"{escaped}\"")
        } else {
            escaped
        }
    };
    arguments.iter().map(quote).collect::<Vec<_>>().join(" ")
}

/// Expands `%n`, `%N`, `%p` and `%i` so that the escapes in a unit's name, such as `\x2d`, survive [`split`].
pub fn expand_specifiers(unit: &UnitName, line: &str) -> String {
    let values = [
        ("%n", unit.as_str()),
        ("%N", unit.stem()),
        ("%p", unit.prefix()),
        ("%i", unit.instance().unwrap_or_default()),
    ];
    values.into_iter().fold(line.into(), |line: String, (specifier, value)| {
        line.replace(specifier, &value.replace('\\', r"\\"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_escapes_are_those_of_systemd() {
        for (line, expected) in [
            (r#"/bin/sh  -c "exit 0""#, &["/bin/sh", "-c", "exit 0"][..]),
            (r#"'a "b"' "" --x="y z"!"#, &["a \"b\"", "", "--x=y z!"]),
            (r#""\"\\\t" \x41\101\u00e4\s a\.b \"#, &["\"\\\t", "AAä ", r"a\.b", "\\"]),
        ] {
            let words = split(line).unwrap();
            assert_eq!(words, expected);
            assert_eq!(split(&join(&words)).unwrap(), words);
        }
        assert!(["a 'b", r"\x00", r"\xff"].iter().all(|line| split(line).is_err()));
        assert_eq!(split_leniently("/bin/echo it's"), ["/bin/echo", "it's"]);
        let entries = crate::unitfile::parse("[X-Muster]\nHealthCheck=/bin/echo it's").unwrap();
        assert!(check_quoting(&entries).is_err());
        let unit = r"a@b\x2dc.service".parse().unwrap();
        assert_eq!(split(&expand_specifiers(&unit, "%i")).unwrap(), [r"b\x2dc"]);
    }
}
