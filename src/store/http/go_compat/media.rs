//! Parses a request's content type like Go's `mime.ParseMediaType`.

use std::collections::BTreeMap;

const FORM_MEDIA_TYPE: &str = "application/x-www-form-urlencoded";

/// Go's error message for a `Content-Type` header that repeats a parameter. The body of such a request is not treated as
/// a form.
const DUPLICATE_PARAMETER_ERROR: &str = "mime: duplicate parameter name";

/// Returns `(is_form, syntax_check)`. `is_form` says whether `content_type` denotes a URL-encoded form. `syntax_check`
/// holds Go's error message if the content type is malformed; an empty one is valid.
///
/// As in Go, a form type with malformed parameters fails the check but still counts as a form.
pub(crate) fn is_form(content_type: &[u8]) -> (bool, Result<(), &'static str>) {
    if content_type == FORM_MEDIA_TYPE.as_bytes() {
        return (true, Ok(()));
    }
    let text = String::from_utf8_lossy(content_type);
    let text = text.trim();
    if text.is_empty() {
        return (false, Ok(()));
    }
    let (media, parameters) = text.split_at(text.find(';').unwrap_or(text.len()));
    let media = media.trim().to_lowercase();
    match check_media_type(&media) {
        Ok(()) => {
            let checked = check_parameters(parameters);
            (media == FORM_MEDIA_TYPE && checked != Err(DUPLICATE_PARAMETER_ERROR), checked)
        }
        Err(reason) => (false, Err(reason)),
    }
}

fn check_media_type(media: &str) -> Result<(), &'static str> {
    let (kind, rest) = split_token(media);
    if kind.is_empty() {
        return Err("mime: no media type");
    }
    if rest.is_empty() {
        return Ok(());
    }
    let Some(rest) = rest.strip_prefix('/') else { return Err("mime: expected slash after first token") };
    match split_token(rest) {
        ("", _) => Err("mime: expected token after slash"),
        (_, "") => Ok(()),
        _ => Err("mime: unexpected content after media subtype"),
    }
}

/// Validates a sequence of `; name=value`. A name may repeat only with the same value.
fn check_parameters(mut rest: &str) -> Result<(), &'static str> {
    let mut seen = BTreeMap::new();
    while !rest.trim().is_empty() {
        let Some((MediaParameter { name, value }, after)) = split_parameter(rest) else {
            return if rest.trim() == ";" { Ok(()) } else { Err("mime: invalid media parameter") };
        };
        if seen.get(&name).is_some_and(|earlier| *earlier != value) {
            return Err(DUPLICATE_PARAMETER_ERROR);
        }
        seen.insert(name, value);
        rest = after;
    }
    Ok(())
}

struct MediaParameter {
    name: String,
    value: String,
}

/// Returns the first parameter and the remaining text.
fn split_parameter(text: &str) -> Option<(MediaParameter, &str)> {
    let (name, rest) = split_token(text.trim_start().strip_prefix(';')?.trim_start());
    let rest = rest.trim_start().strip_prefix('=')?.trim_start();
    let (value, rest) = match rest.strip_prefix('"') {
        Some(rest) => split_quoted_string(rest)?,
        None => match split_token(rest) {
            ("", _) => return None,
            (value, rest) => (value.to_string(), rest),
        },
    };
    (!name.is_empty()).then(|| (MediaParameter { name: name.to_lowercase(), value }, rest))
}

/// Parses a quoted string after its opening quote. Returns the unescaped value and the remaining text.
fn split_quoted_string(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.char_indices().peekable();
    while let Some((at, char)) = chars.next() {
        match char {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => {
                let escaped = chars.next_if(|(_, next)| is_mime_special_char(*next));
                value.push(escaped.map_or('\\', |(_, next)| next));
            }
            char => value.push(char),
        }
    }
    None
}

/// Splits off the leading token (RFC 2045).
fn split_token(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_graphic() || is_mime_special_char(c)).unwrap_or(text.len()))
}

fn is_mime_special_char(char: char) -> bool {
    "()<>@,;:\\\"/[]?=".contains(char)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_is_detected_by_media_type() {
        for text in [
            FORM_MEDIA_TYPE,
            " Application/X-WWW-Form-Urlencoded ",
            "application/x-www-form-urlencoded; charset=utf-8",
            "application/x-www-form-urlencoded;",
            "application/x-www-form-urlencoded; a=\"b\\\"c\"; a=\"b\\\"c\"; d=e",
        ] {
            assert_eq!(is_form(text.as_bytes()), (true, Ok(())), "{text}");
        }
        for text in ["", "text", "text/plain", "application/json; charset=utf-8"] {
            assert_eq!(is_form(text.as_bytes()), (false, Ok(())), "{text}");
        }
    }

    #[test]
    fn malformed_media_types_give_go_errors() {
        for (text, words) in [
            (";", "no media type"),
            ("/b", "no media type"),
            ("a b/c", "expected slash after first token"),
            ("a/", "expected token after slash"),
            ("a/b/c", "unexpected content after media subtype"),
            ("a/b, c/d", "unexpected content after media subtype"),
            ("a/b; charset", "invalid media parameter"),
            ("a/b; =x", "invalid media parameter"),
            ("a/b; a=; b=\"c\"", "invalid media parameter"),
            ("a/b; a=\"b", "invalid media parameter"),
            ("a/b; a=b; A=c", "duplicate parameter name"),
        ] {
            let (form, checked) = is_form(text.as_bytes());
            assert_eq!((form, checked.unwrap_err().strip_prefix("mime: ")), (false, Some(words)), "{text}");
        }
        let (form, checked) = is_form(format!("{FORM_MEDIA_TYPE}; charset").as_bytes());
        assert!(form && checked.is_err());
    }
}
