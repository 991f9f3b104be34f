//! The history of a machine's packages, as its agent answers `muster patch history`. None of it is stored.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::pattern::NamePattern;
use crate::time::rfc3339;

/// The agent's route below `/muster/v1/`. Its answer has a [`HistoryLine`] on each line.
pub const PATCH_HISTORY_ROUTE: &str = "patch-history";
/// Limit on the patterns and ids of a query, each of which is compared with every change.
const MAX_QUERY_TERMS: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HistoryLine {
    Change(PackageChange),
    /// The last line, which shows that the answer is complete.
    End(HistorySummary),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageChange {
    #[serde(with = "rfc3339")]
    pub time: Timestamp,
    pub package: String,
    /// `None` for a new installation.
    pub old_version: Option<String>,
    /// `None` for a removal.
    pub new_version: Option<String>,
    /// The ids that the changelog or an advisory names for the versions in between.
    pub cves: Vec<String>,
    /// A changelog is missing or incomplete, so there may be further ids.
    pub cves_unknown: bool,
    /// The machine needs a reboot, and has had none since this change. `None` if that cannot be checked.
    pub awaits_reboot: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistorySummary {
    /// Time of the oldest entry that the logs still have.
    pub log_begins: Option<crate::RecordTime>,
    /// Why the history is unknown.
    pub error: Option<String>,
    /// Why installed updates are not in effect.
    pub reboot_reason: Option<String>,
    /// Number of changes that a query for CVE ids has left out, although their ids are not all known.
    pub unjudged_changes: usize,
}

#[derive(Clone, Debug, Default)]
pub struct HistoryQuery {
    pub since: Option<Timestamp>,
    packages: Vec<(String, NamePattern)>,
    cves: Vec<String>,
}

impl HistoryQuery {
    /// Adds one of [`Self::parameters`].
    pub fn add(&mut self, name: &str, value: &str) -> Result<(), String> {
        let invalid = |expected: &str| format!("invalid {name} \"{value:.100}\": expected {expected}");
        if self.packages.len() + self.cves.len() >= MAX_QUERY_TERMS {
            return Err(format!("at most {MAX_QUERY_TERMS} packages and CVE ids can be asked for"));
        }
        match name {
            "since" => self.since = Some(value.parse().map_err(|_| invalid("a time"))?),
            "package" => {
                let pattern = without_architecture(value).parse().ok().filter(|_| !value.is_empty());
                self.packages.push((
                    value.into(),
                    pattern.ok_or_else(|| invalid("a name, or a pattern such as libssl*"))?,
                ));
            }
            "cve" => {
                let id = value.trim().to_uppercase();
                let is_number =
                    |text: &str| text.len() >= 4 && text.bytes().all(|byte| byte.is_ascii_digit());
                match id.split('-').collect::<Vec<_>>()[..] {
                    ["CVE", year, number] if is_number(year) && is_number(number) => self.cves.push(id),
                    _ => return Err(invalid("an id such as CVE-2024-6387")),
                }
            }
            _ => return Err(format!("unknown parameter {name:.100}")),
        }
        Ok(())
    }

    pub fn parameters(&self) -> Vec<(&'static str, String)> {
        let packages = self.packages.iter().map(|(text, _)| ("package", text.clone()));
        let cves = self.cves.iter().map(|id| ("cve", id.clone()));
        self.since.map(|since| ("since", since.to_string())).into_iter().chain(packages).chain(cves).collect()
    }

    pub fn cves(&self) -> &[String] {
        &self.cves
    }

    /// Disregards the architecture, as in `libc6:amd64` or `glibc.i686`, because the history names only a foreign one.
    fn selects_package(&self, package: &str) -> bool {
        self.packages.is_empty()
            || self.packages.iter().any(|(_, pattern)| pattern.matches(without_architecture(package)))
    }

    /// Parses what a history script prints, and returns the changes that this query selects.
    pub fn select(&self, output: &str) -> Result<(Vec<PackageChange>, HistorySummary), String> {
        let (mut changes, mut summary) = (Vec::new(), HistorySummary::default());
        for line in output.lines() {
            let invalid = || format!("cannot parse the history's line \"{line:.100}\"");
            let parse_time = |seconds: &str| {
                let seconds = seconds.parse().ok().filter(|seconds| *seconds >= 0);
                seconds.and_then(|seconds| Timestamp::from_second(seconds).ok()).ok_or_else(invalid)
            };
            match line.split('\t').collect::<Vec<_>>()[..] {
                ["begins", seconds] => {
                    summary.log_begins = Some(crate::RecordTime::new(parse_time(seconds)?))
                }
                ["change", _, package, _, _, _] if !self.selects_package(package) => {}
                ["change", seconds, package, old, new, cves] => {
                    let version = |text: &str| (text != "-").then(|| text.to_string());
                    let change = PackageChange {
                        time: parse_time(seconds)?,
                        package: package.into(),
                        old_version: version(old),
                        new_version: version(new),
                        cves: cves.split(',').filter(|id| !["-", "?"].contains(id)).map(Into::into).collect(),
                        cves_unknown: cves.ends_with('?'),
                        awaits_reboot: None,
                    };
                    if self.cves.is_empty() || change.cves.iter().any(|id| self.cves.contains(id)) {
                        changes.push(change);
                    } else {
                        summary.unjudged_changes += usize::from(change.cves_unknown);
                    }
                }
                _ => return Err(invalid()),
            }
        }
        Ok((changes, summary))
    }
}

fn without_architecture(package: &str) -> &str {
    let of_rpm =
        || [".i686", ".x86_64", ".aarch64", ".noarch"].iter().find_map(|suffix| package.strip_suffix(suffix));
    package.split_once(':').map(|(name, _)| name).or_else(of_rpm).unwrap_or(package)
}

/// Fuzz target for a query, on the first line, and a script's output; see `tests/fuzz`.
#[cfg(any(test, feature = "test-hooks"))]
pub fn fuzz_history(input: &[u8]) {
    let (text, mut query) = (String::from_utf8_lossy(input), HistoryQuery::default());
    let (parameters, output) = text.split_once('\n').unwrap_or_default();
    for (name, value) in parameters.split('&').filter_map(|parameter| parameter.split_once('=')) {
        let _ = query.add(name, value);
    }
    for change in query.select(output).unwrap_or_default().0 {
        let line = serde_json::to_string(&change).expect("a change can be written");
        assert_eq!(serde_json::from_str(&line).ok(), Some(change));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "begins\t5\n\
        change\t10\tlibssl3\t1\t2\tCVE-2030-1234,CVE-2030-12345\n\
        change\t11\tlibssl3:i386\t1\t2\tCVE-2030-12345,?\n\
        change\t12\tvim\t-\t2\t-\n\
        change\t13\tvendor\t1\t2\t?\n";

    /// Returns the packages that a query selects, and the number of changes that it cannot judge.
    fn select(parameters: &[(&str, &str)]) -> (String, usize) {
        let mut query = HistoryQuery::default();
        parameters.iter().for_each(|(name, value)| query.add(name, value).unwrap());
        let (changes, summary) = query.select(OUTPUT).unwrap();
        (Vec::from_iter(changes.into_iter().map(|change| change.package)).join(" "), summary.unjudged_changes)
    }

    #[test]
    fn a_query_for_an_id_counts_the_changes_that_may_fix_it_too() {
        assert_eq!(select(&[]), ("libssl3 libssl3:i386 vim vendor".into(), 0));
        assert_eq!(
            select(&[("package", "libssl3:amd64"), ("package", "vi?")]),
            ("libssl3 libssl3:i386 vim".into(), 0)
        );
        assert_eq!(select(&[("cve", "cve-2030-1234")]), ("libssl3".into(), 2));
        assert_eq!(
            select(&[("cve", "CVE-2030-12345"), ("package", "lib*")]),
            ("libssl3 libssl3:i386".into(), 0)
        );
    }

    #[test]
    fn invalid_queries_and_lines_are_errors() {
        for (name, value) in
            [("cve", "2030-1234"), ("cve", "CVE-30-1"), ("package", "a["), ("package", ""), ("x", "")]
        {
            assert!(HistoryQuery::default().add(name, value).is_err(), "{name}={value}");
        }
        for line in ["begins\tsoon", "change\t1\ta\t1\t2", "Reading lists"] {
            assert!(HistoryQuery::default().select(line).is_err(), "{line}");
        }
    }
}
