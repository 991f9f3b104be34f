//! Resolves unit arguments: expands braces and matches patterns against the stored units.

use super::{unit_name, unit_names};
use crate::cli::Failure;
use crate::cli::terminal::tree::read_tree;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::options::UnitPatterns;
use crate::model::tree::DirectoryTree;
use crate::model::{self, UNITS, replicas};
use crate::registry::{self, RegistryError};

const MAX_EXPANDED_NAMES: usize = 10_000;

/// Expands braces like a shell: `web@{1..3}`, `{web,db}.service`.
///
/// # Errors
/// The expansion yields too many names.
pub(in crate::cli) fn expand_all_braces(arguments: &[String]) -> Result<Vec<String>, Failure> {
    let mut all = Vec::new();
    for argument in arguments {
        expand_braces(argument, &mut all)?;
    }
    Ok(all)
}

fn expand_braces(text: &str, output: &mut Vec<String>) -> Result<(), Failure> {
    let braces = text.find('{').and_then(|open| Some((open, open + text[open..].find('}')?)));
    let choices = braces.and_then(|(open, close)| brace_alternatives(&text[open + 1..close]));
    let (Some((open, close)), Some(choices)) = (braces, choices) else {
        output.push(text.into());
        return Ok(());
    };
    if output.len() + choices.len() > MAX_EXPANDED_NAMES {
        return Err(Failure::usage(format!("\"{text}\" expands to more than {MAX_EXPANDED_NAMES} names")));
    }
    let (before, after) = (&text[..open], &text[close + 1..]);
    choices.iter().try_for_each(|choice| expand_braces(&format!("{before}{choice}{after}"), output))
}

/// Expands the text between braces: a comma-separated list or a numeric range. A leading zero pads the numbers to equal
/// width.
fn brace_alternatives(inner: &str) -> Option<Vec<String>> {
    if inner.contains(',') {
        return Some(inner.split(',').map(str::to_string).collect());
    }
    let (first, last) = inner.split_once("..")?;
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(first) || !is_number(last) {
        return None;
    }
    let padded = [first, last].iter().any(|text| text.len() > 1 && text.starts_with('0'));
    let width = if padded { first.len().max(last.len()) } else { 0 };
    let (from, to): (u32, u32) = (first.parse().ok()?, last.parse().ok()?);
    let format_number = |number: u32| format!("{number:0width$}");
    // One name beyond the limit is enough for the caller to report the error.
    let limit = MAX_EXPANDED_NAMES + 1;
    Some(if from <= to {
        (from..=to).take(limit).map(format_number).collect()
    } else {
        (to..=from).rev().take(limit).map(format_number).collect()
    })
}

/// Resolves names and patterns such as `web@*`. Patterns match stored units.
///
/// # Errors
/// A name is invalid, or a pattern matches nothing.
pub(super) async fn resolve_units(client: &Client, arguments: &[String]) -> Result<Vec<UnitName>, Failure> {
    if !arguments.iter().any(|argument| is_pattern(argument)) {
        return unit_names(arguments);
    }
    let all = read_tree(client, UNITS).await?;
    let all: Vec<UnitName> = all.files.keys().filter_map(|key| model::parse_unit_key(key)).collect();
    let mut resolved: Vec<UnitName> = Vec::new();
    for argument in arguments {
        let before = resolved.len();
        if is_pattern(argument) {
            let pattern = parse_pattern(argument)?;
            resolved.extend(all.iter().filter(|unit| pattern.matches(unit)).cloned());
            if resolved.len() == before {
                return Err(Failure::new(format!("no unit matches \"{argument}\"")));
            }
        } else {
            resolved.push(unit_name(argument)?);
        }
    }
    let mut seen = std::collections::BTreeSet::new();
    resolved.retain(|unit| seen.insert(unit.clone()));
    Ok(resolved)
}

/// Like [`resolve_units`], but also prefetches all unit records if there is more than one unit.
pub(super) async fn resolve_with_records(
    client: &Client,
    arguments: &[String],
) -> Result<(Vec<UnitName>, DirectoryTree), Failure> {
    let units = resolve_units(client, arguments).await?;
    let records = if units.len() > 1 { read_tree(client, UNITS).await? } else { DirectoryTree::default() };
    Ok((units, records))
}

/// Replaces patterns with the matching stored units. Other arguments stay unchanged, because they may be paths.
///
/// # Errors
/// A pattern matches nothing.
pub(super) async fn expand_patterns(client: &Client, arguments: &[String]) -> Result<Vec<String>, Failure> {
    let mut all = Vec::new();
    for argument in arguments {
        if is_pattern(argument) {
            let units = resolve_units(client, std::slice::from_ref(argument)).await?;
            // Skip templates, which cannot run.
            all.extend(units.iter().filter(|unit| !unit.is_template()).map(UnitName::to_string));
        } else {
            all.push(argument.clone());
        }
    }
    Ok(all)
}

/// Replaces each replicated template with its replicas.
pub(super) async fn expand_replicas(client: &Client, units: &[UnitName]) -> Result<Vec<UnitName>, Failure> {
    let mut all = Vec::new();
    for unit in units {
        let count = match unit.is_template() {
            true => match registry::read_record(client, unit).await {
                Ok(stored) => stored.and_then(|stored| replicas::count(unit, &stored.record)),
                // The replica count of a damaged record is unknown.
                Err(RegistryError::Corrupt(_)) => None,
                Err(error) => return Err(error.into()),
            },
            false => None,
        };
        match count {
            Some(count) => all.extend(replicas::instance_names(unit, count)),
            None => all.push(unit.clone()),
        }
    }
    Ok(all)
}

fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Compiles a pattern or unit name into a matcher.
pub(super) fn parse_pattern(text: &str) -> Result<UnitPatterns, Failure> {
    // The `.service` suffix is optional, as in unit names.
    let texts = match is_pattern(text) {
        true => vec![text.to_string(), format!("{text}.service")],
        false => vec![unit_name(text)?.to_string()],
    };
    let pattern = UnitPatterns::new(&texts);
    if pattern.is_empty() {
        return Err(Failure::usage(format!("invalid unit pattern \"{text}\"")));
    }
    Ok(pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> Vec<String> {
        expand_all_braces(&[text.to_string()]).unwrap()
    }

    #[test]
    fn braces_are_those_of_a_shell() {
        assert_eq!(expanded("web@{1..3}"), ["web@1", "web@2", "web@3"]);
        assert_eq!(expanded("web@{3..1}.service"), ["web@3.service", "web@2.service", "web@1.service"]);
        assert_eq!(expanded("{web,db}@{08..10}").len(), 6);
        assert_eq!(expanded("a@{08..10}"), ["a@08", "a@09", "a@10"]);
        for plain in ["web", "web@{", "web@{a..c}", "web@{1}", "}{"] {
            assert_eq!(expanded(plain), [plain]);
        }
        assert!(expand_all_braces(&["a@{1..4000000000}".to_string()]).is_err());
    }
}
