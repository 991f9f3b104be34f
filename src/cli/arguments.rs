//! Expands the braces in unit names and patterns, as a shell does, and finds the template that a short name means.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::{ClusterView, Scope};
use muster_loader::unit_name;
use muster_model::options::UnitPatterns;
use muster_ops as ops;

use super::Failure;

const MAX_EXPANDED_NAMES: usize = 10_000;

/// Expands braces like a shell: `web@{1..3}`, `{web,db}.service`.
///
/// # Errors
/// The expansion yields too many names.
pub fn expand_all_braces(arguments: &[String]) -> Result<Vec<String>, Failure> {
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

/// Expands the text between braces, which is a list (`a,b`) or a numeric range (`1..3`). If a bound of the range has a
/// leading zero, as in `01..10`, all numbers are padded to the same width.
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

pub(super) fn parse_unit_patterns(units: &[String]) -> Result<Vec<String>, Failure> {
    // The `.service` suffix is optional, as in unit names.
    let with_suffix =
        |text: &String| if text.contains('.') { text.clone() } else { format!("{text}.service") };
    let is_pattern = |text: &&String| {
        !text.is_empty() && !text.contains('/') && !UnitPatterns::new(std::slice::from_ref(text)).is_empty()
    };
    if let Some(invalid) = units.iter().find(|text| !is_pattern(text)) {
        return Err(Failure::usage(format!(
            "invalid unit pattern \"{invalid}\": expected a unit name or a pattern such as 'db@*'"
        )));
    }
    Ok(expand_all_braces(units)?.iter().map(with_suffix).collect())
}

/// Returns the template that a read-only command shows for a name without a suffix: `web@.service` for `web`, if no unit
/// is called `web.service`. Commands that change units must not guess.
async fn implied_template(client: &Client, argument: &str) -> Result<Option<UnitName>, Failure> {
    let names = format!("{argument}.service")
        .parse::<UnitName>()
        .ok()
        .zip(format!("{argument}@.service").parse::<UnitName>().ok());
    let Some((unit, template)) = names.filter(|(_, template)| template.is_template()) else {
        return Ok(None);
    };
    if unit_name(argument)? != unit || ops::is_cluster_unit(client, &unit).await? {
        return Ok(None);
    }
    let view = ClusterView::load_scope(client, Scope::units([&unit, &template])).await?;
    let is_taken = view.reported_by.contains_key(&unit) || view.adoptions_of(&unit).next().is_some();
    let exists =
        view.units.keys().any(|known| *known == template || known.template().as_ref() == Some(&template));
    Ok((exists && !is_taken).then_some(template))
}

/// Returns the argument of a read-only command for one unit, or its [`implied_template`].
pub(crate) async fn shown_unit(client: &Client, argument: &str) -> Result<String, Failure> {
    Ok(implied_template(client, argument)
        .await?
        .map_or_else(|| argument.into(), |template| template.to_string()))
}

/// Expands the braces in the arguments of a read-only command. An [`implied_template`] becomes a pattern that also matches
/// its instances.
pub(crate) async fn shown_units(client: &Client, arguments: &[String]) -> Result<Vec<String>, Failure> {
    let mut arguments = expand_all_braces(arguments)?;
    for argument in &mut arguments {
        if let Some(template) = implied_template(client, argument).await? {
            *argument = format!("{}@*.service", template.prefix());
        }
    }
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> Vec<String> {
        expand_all_braces(&[text.to_string()]).unwrap()
    }

    #[test]
    fn braces_expand_as_in_a_shell() {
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
