//! Unit patterns and metadata in placement options, in the spellings that people use for them.

use muster_base::ids::{UNIT_SUFFIXES, UnitName};

use crate::pattern::NamePattern;
use crate::unitfile::quadlet;

/// Compiled glob patterns for unit names.
#[derive(Clone, Debug, Default)]
pub struct UnitPatterns(Vec<NamePattern>);

impl UnitPatterns {
    /// Compiles the glob patterns in `texts` and skips invalid ones. Patterns from unit files are always valid, because
    /// [`UnitOptions::parse`](super::UnitOptions::parse) checks them.
    pub fn new(texts: &[String]) -> Self {
        Self(texts.iter().filter_map(|text| text.parse().ok()).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn matches(&self, unit: &UnitName) -> bool {
        self.0.iter().any(|pattern| pattern.matches(unit.as_str()))
    }
}

/// Splits a line such as `"a=1" "b=2"` into values. A line that does not start and end with a double quote is one value.
pub(super) fn split_quoted_values(line: &str) -> Vec<String> {
    let inner = line.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    match inner {
        // The pieces alternate between values and separators.
        Some(inner) => inner.split('"').step_by(2).map(str::to_string).collect(),
        None => vec![line.to_string()],
    }
}

/// Returns whether `unit` matches `pattern`. An invalid pattern matches nothing.
pub(super) fn matches(pattern: &str, unit: &UnitName) -> bool {
    pattern.parse::<NamePattern>().is_ok_and(|compiled| compiled.matches(unit.as_str()))
}

pub(super) fn parse_metadata_pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=').map(|(key, value)| (unquote(key), unquote(value))) {
        Some((key, value)) if !key.is_empty() && !value.is_empty() && !value.contains('=') => {
            Ok((key.into(), value.into()))
        }
        _ => Err("expected key=value".into()),
    }
}

/// Splits `value` at white space and commas, and validates each pattern.
pub(super) fn parse_patterns(value: &str) -> Result<Vec<String>, String> {
    let mut is_in_class = false;
    let is_separator = move |c: char| {
        is_in_class = c == '[' || is_in_class && c != ']';
        c.is_whitespace() || c == ',' && !is_in_class
    };
    let validate = |text: &str| {
        text.parse::<NamePattern>().map(|_| with_unit_type(text)).map_err(|error| format!("{text}: {error}"))
    };
    value.split(is_separator).map(unquote).filter(|text| !text.is_empty()).map(validate).collect()
}

/// Completes a pattern that could match no running unit, as commands complete their arguments.
fn with_unit_type(pattern: &str) -> String {
    let last_part = pattern.rsplit('.').next().unwrap_or_default();
    let is_glob = last_part.contains(['*', '?', '[']);
    let may_match = pattern.ends_with('*')
        || is_glob && pattern.contains('.')
        || UNIT_SUFFIXES.iter().any(|it| pattern.ends_with(if is_glob { &it[1..] } else { it }));
    let complete = match quadlet::service_name(pattern) {
        Some(service) => service,
        None if may_match => pattern.into(),
        None => format!("{pattern}.service"),
    };
    // A template never runs, so it stands for its instances.
    complete.replace("@.", "@*.")
}

/// Removes the white space and quotes around `text`.
pub(super) fn unquote(text: &str) -> &str {
    text.trim().trim_matches(['"', '\''])
}

/// Replaces `%n`, `%N`, `%p` and `%i` in `value`, in that order. As in fleet, `%%` does not escape a percent sign.
pub fn expand_specifiers(unit: &UnitName, value: &str) -> String {
    value
        .replace("%n", unit.as_str())
        .replace("%N", unit.stem())
        .replace("%p", unit.prefix())
        .replace("%i", unit.instance().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_completed_only_if_they_could_never_match() {
        for (value, expected) in [
            ("db db.container 'app.pod'", "db.service db.service app-pod.service"),
            ("a.service, b.service,c", "a.service b.service c.service"),
            (
                "web@ web@.container web@[1,2] *-db",
                "web@*.service web@*.service web@[1,2].service *-db.service",
            ),
            ("web@* *service a.t?mer a.socket", "web@* *service a.t?mer a.socket"),
        ] {
            assert_eq!(parse_patterns(value).unwrap().join(" "), expected);
        }
    }

    #[test]
    fn metadata_may_have_blanks_and_quotes() {
        for text in ["role = web", "role=\"web\"", "role= 'web'"] {
            assert_eq!(parse_metadata_pair(text), Ok(("role".into(), "web".into())));
        }
    }
}
