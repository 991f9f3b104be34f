//! Resolves unit arguments: matches patterns against the stored units.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::text_of_pattern;
use muster_loader::unit_name;
use muster_model::options::UnitPatterns;
use muster_model::{self as model, UNITS_DIR};

use super::unit_names;
use crate::Failure;

/// Converts command-line arguments to unit names. A pattern such as `web@*` expands to the matching units in the store.
///
/// # Errors
/// Fails if a name is invalid or a pattern matches nothing.
pub(super) async fn resolve_units(client: &Client, arguments: &[String]) -> Result<Vec<UnitName>, Failure> {
    if !arguments.iter().any(|argument| is_pattern(argument)) {
        return unit_names(arguments);
    }
    let texts = arguments.iter().filter(|it| is_pattern(it)).map(|it| text_of_pattern(it));
    let all = client.read_tree_containing(UNITS_DIR, texts.collect()).await?;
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

fn is_pattern(text: &str) -> bool {
    // Check only the file name, because directory names in a path may contain wildcard characters.
    text.rsplit('/').next().unwrap_or(text).contains(['*', '?', '['])
}

/// Compiles a pattern or unit name into a matcher.
pub(super) fn parse_pattern(text: &str) -> Result<UnitPatterns, Failure> {
    let pattern = UnitPatterns::new(&pattern_texts(text)?);
    if pattern.is_empty() {
        return Err(Failure::usage(format!("invalid unit pattern \"{text}\"")));
    }
    Ok(pattern)
}

/// Returns the wildcard patterns that a name or pattern stands for. The `.service` suffix is optional, as in unit names.
pub(super) fn pattern_texts(text: &str) -> Result<Vec<String>, Failure> {
    if !is_pattern(text) {
        return Ok(vec![unit_name(text)?.to_string()]);
    }
    let service = model::unitfile::quadlet::service_name(text);
    Ok(vec![text.to_string(), service.unwrap_or_else(|| format!("{text}.service"))])
}
