//! `WaitFor=`, `RunWhile=`, `RestartOn=`, `ReloadOn=` and `KeyEnvironment=`: the options by which a unit follows keys,
//! heartbeats and other units.
//!
//! Values keep their specifiers, because replicas and the copies of a global unit share one record.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;

use super::declarations::CONDITION_OPTIONS;
use crate::nearest::most_similar_word;
use crate::records::token::TOKENS_DIR;
use crate::tree::is_at_or_below;
use crate::unitfile::specifiers::{self, HostSpecifiers};
use crate::unitfile::{self, UnitFileEntry, UnitFileError, quadlet};
use crate::{ASSIGNMENTS_DIR, FLAGS_DIR, PLACEMENTS_DIR, ROOT};

/// Default of `RunWhileGrace=` for heartbeats and units.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_OPTIONS_PER_UNIT: usize = 64;
const MAX_OPTION_BYTES: usize = 1024;
/// Half of Linux's limit for one environment string.
const MAX_VARIABLE_BYTES: usize = 64 * 1024;
/// Limit on the distinct [`watch_root`]s in a cluster. Each costs the scheduler a connection.
pub const MAX_KEY_WATCHES: usize = 256;

/// A statement about the cluster, such as `!key:/muster/flags/maintenance`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Condition {
    pub is_negated: bool,
    pub subject: ConditionSubject,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionSubject {
    Key {
        path: String,
        value: Option<String>,
    },
    /// `name` is a heartbeat, a service or `TAG.SERVICE`.
    Heartbeat {
        name: String,
        min_count: usize,
    },
    /// A unit name with its suffix.
    Unit(String),
}

/// The values of the specifiers for one copy of a unit.
#[derive(Clone, Copy, Debug)]
pub struct CopySpecifiers<'a> {
    pub unit: &'a UnitName,
    pub machine_id: &'a str,
    pub hostname: &'a str,
}

impl<'a> CopySpecifiers<'a> {
    /// Returns specifiers that leave `%H` and `%m` as they are.
    pub fn without_machine(unit: &'a UnitName) -> Self {
        Self { unit, machine_id: "%m", hostname: "%H" }
    }

    /// Expands a value of [`ConditionOptions`], whose parser has refused unknown specifiers.
    pub fn expand<'t>(&self, text: &'t str) -> Cow<'t, str> {
        let expanded = text.contains('%').then(|| self.try_expand(text)).flatten();
        expanded.map_or(text.into(), Cow::Owned)
    }

    fn try_expand(&self, text: &str) -> Option<String> {
        let mut host = HostSpecifiers::new();
        if text.contains("%H") || text.contains("%m") {
            host.extend([('H', self.hostname.into()), ('m', self.machine_id.into())]);
        }
        specifiers::expand(text, self.unit, &host).ok()
    }
}

impl Condition {
    pub fn key_path(&self) -> Option<&str> {
        if let ConditionSubject::Key { path, .. } = &self.subject { Some(path) } else { None }
    }

    pub fn expand(&self, specifiers: &CopySpecifiers<'_>) -> Self {
        let expand = |text: &String| specifiers.expand(text).into_owned();
        let subject = match &self.subject {
            ConditionSubject::Key { path, value } => {
                ConditionSubject::Key { path: expand(path), value: value.as_ref().map(expand) }
            }
            ConditionSubject::Heartbeat { name, min_count } => {
                ConditionSubject::Heartbeat { name: expand(name), min_count: *min_count }
            }
            ConditionSubject::Unit(name) => ConditionSubject::Unit(expand(name)),
        };
        Self { is_negated: self.is_negated, subject }
    }

    /// Returns whether the condition has one of these specifiers.
    pub fn has_specifier(&self, letters: &str) -> bool {
        let is_in = |text: &String| {
            let mut after_percent = text.split("%%").flat_map(|part| part.split('%').skip(1));
            text.contains('%') && after_percent.any(|rest| rest.starts_with(|c| letters.contains(c)))
        };
        match &self.subject {
            ConditionSubject::Key { path, value } => is_in(path) || value.as_ref().is_some_and(is_in),
            ConditionSubject::Heartbeat { name, .. } | ConditionSubject::Unit(name) => is_in(name),
        }
    }

    /// Returns whether this is a positive condition that makes `other` false.
    fn excludes(&self, other: &Self) -> bool {
        use ConditionSubject::Key;
        !self.is_negated
            && match (&self.subject, &other.subject) {
                (own, subject) if own == subject => other.is_negated,
                (Key { path, value: Some(_) }, Key { path: same, value }) => {
                    path == same && other.is_negated == value.is_none()
                }
                _ => false,
            }
    }

    pub fn default_grace_period(&self) -> Duration {
        if self.key_path().is_some() { Duration::ZERO } else { DEFAULT_GRACE_PERIOD }
    }
}

impl FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let positive = text.strip_prefix('!').unwrap_or(text);
        let subject = match positive.split_once(':') {
            Some(("key", rest)) => {
                let (path, value) = rest.split_once('=').map_or((rest, None), |(path, it)| (path, Some(it)));
                ConditionSubject::Key {
                    path: parse_key_path(path)?,
                    value: value.map(parse_key_value).transpose()?,
                }
            }
            Some(("heartbeat", rest)) => parse_heartbeat(rest)?,
            Some(("unit", name)) => ConditionSubject::Unit(parse_unit_name(name)?),
            other => {
                let meant = other.and_then(|(kind, _)| most_similar_word(kind, ["key", "heartbeat", "unit"]));
                let hint = meant.map(|kind| format!(" (did you mean {kind}:?)")).unwrap_or_default();
                return Err(format!(
                    "expected key:PATH, heartbeat:NAME or unit:NAME, with ! to negate{hint}"
                ));
            }
        };
        Ok(Self { is_negated: text.starts_with('!'), subject })
    }
}

fn parse_key_path(text: &str) -> Result<String, String> {
    let path = text.trim_end_matches('/');
    let names = || path.split('/').skip(1);
    let problem = if !path.starts_with('/') || names().any(|name| matches!(name, "" | "." | "..")) {
        "expected an absolute key, such as /muster/flags/batch"
    } else if path.contains(|c: char| c.is_whitespace() || c.is_control()) || has_further_condition(path) {
        "expected one key without white space; repeat the option to name several keys"
    } else if path.contains(['<', '>', '!', '*', '=']) {
        "a key takes no pattern, and no comparison except PATH=VALUE; put ! before key: to negate"
    } else if names().any(|name| name.starts_with('_')) {
        "a name that starts with _ is hidden from watches"
    } else if watch_root(path).is_empty() {
        "the first name in the key cannot have a specifier"
    } else {
        return Ok(path.into());
    };
    Err(problem.into())
}

/// Refuses the values that are more likely a slip, with which the unit would wait for ever.
fn parse_key_value(value: &str) -> Result<String, String> {
    if has_further_condition(value) {
        return Err("repeat the option to name several conditions".into());
    }
    if value.starts_with(['=', '"', '\'', ' ']) || value.contains(" #") {
        return Err("expected PATH=VALUE with one =, and without quotes or a comment".into());
    }
    Ok(value.into())
}

fn has_further_condition(text: &str) -> bool {
    let mut words = text.split([' ', ',', ';', '!', '|', '&']).skip(1);
    words.any(|word| ["key:", "heartbeat:", "unit:"].iter().any(|kind| word.starts_with(kind)))
}

fn parse_heartbeat(text: &str) -> Result<ConditionSubject, String> {
    let (name, count) = text.split_once(">=").unwrap_or((text, "1"));
    // Only a tag can have `=`, as in `rack=7.db`.
    let service = name.rsplit('.').next().unwrap_or_default();
    let is_name = !service.is_empty()
        && !service.contains('=')
        && !name.contains(|c: char| c.is_whitespace() || c.is_control() || "<>!*".contains(c));
    match count.parse() {
        Ok(min_count @ 1..) if is_name => Ok(ConditionSubject::Heartbeat { name: name.into(), min_count }),
        _ => Err("expected heartbeat:NAME, or heartbeat:NAME>=COUNT with a count of 1 or more".into()),
    }
}

fn parse_unit_name(text: &str) -> Result<String, String> {
    let name = if text.contains('.') { text.into() } else { format!("{text}.service") };
    name.replace('%', "").parse::<UnitName>().map_err(|error| error.to_string())?;
    Ok(name)
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_negated { "!" } else { "" })?;
        match &self.subject {
            ConditionSubject::Key { path, value: None } => write!(f, "key:{path}"),
            ConditionSubject::Key { path, value: Some(value) } => write!(f, "key:{path}={value}"),
            ConditionSubject::Heartbeat { name, min_count: 1 } => write!(f, "heartbeat:{name}"),
            ConditionSubject::Heartbeat { name, min_count } => write!(f, "heartbeat:{name}>={min_count}"),
            ConditionSubject::Unit(name) => write!(f, "unit:{name}"),
        }
    }
}

impl TryFrom<String> for Condition {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Condition> for String {
    fn from(condition: Condition) -> Self {
        condition.to_string()
    }
}

/// Returns the key or directory whose watch covers every expansion of `path`. Machines need the right to read it.
pub fn watch_root(path: &str) -> &str {
    match path.split_once('%') {
        _ if is_at_or_below(path, FLAGS_DIR) => FLAGS_DIR,
        Some((before, _)) => before.rsplit_once('/').map_or("", |(directory, _)| directory),
        None => path,
    }
}

/// Returns the command that lets machines follow `path`.
pub fn grant_command(path: &str) -> String {
    match watch_root(path) {
        FLAGS_DIR => "muster role setup".into(),
        root => format!("muster role grant machine --read --path '{}*'", root.replace('\'', r"'\''")),
    }
}

/// Returns why systemd cannot pass `value` in an environment variable, as the end of a sentence about its key.
pub fn unusable_value_reason(value: &str) -> Option<&'static str> {
    let is_refused = |c: char| matches!(c, '\0' | '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe;
    if value.len() > MAX_VARIABLE_BYTES {
        return Some("has more than 64 KiB, too much for a variable");
    }
    value.contains(is_refused).then_some("has a character that no variable can hold, such as NUL")
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConditionOptions {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub wait_for: Vec<Condition>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub run_while: Vec<Condition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    grace_ms: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restart_on: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reload_on: Vec<String>,
    /// `KeyEnvironment=`: the key of each variable.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
}

impl ConditionOptions {
    /// Returns `None` if the unit follows nothing. An empty value cancels the option's earlier values.
    pub fn parse(unit: &UnitName, entries: &[UnitFileEntry]) -> Result<Option<Self>, UnitFileError> {
        let is_misplaced =
            |it: &&UnitFileEntry| ["Unit", "Service", "Timer", "Install", "X-Fleet"].contains(&&*it.section);
        if let Some(entry) =
            entries.iter().filter(is_misplaced).find(|it| CONDITION_OPTIONS.contains(&it.key))
        {
            return Err(entry.error("belongs in [X-Muster]".into()));
        }
        let mut own: Vec<&UnitFileEntry> = Vec::new();
        for entry in
            entries.iter().filter(|it| &*it.section == "X-Muster" && CONDITION_OPTIONS.contains(&it.key))
        {
            if entry.value.is_empty() {
                own.retain(|earlier| earlier.key != entry.key);
            } else if own.len() == MAX_OPTIONS_PER_UNIT || entry.value.len() > MAX_OPTION_BYTES {
                return Err(entry.error(format!(
                    "the limit is {MAX_OPTIONS_PER_UNIT} such options of {MAX_OPTION_BYTES} bytes"
                )));
            } else {
                own.push(entry);
            }
        }
        let mut options = Self::default();
        for entry in &own {
            options.set_option(unit, entry).map_err(|problem| entry.error(problem))?;
            if options.key_paths().any(is_reserved_path) {
                return Err(
                    entry.error(format!("units cannot follow this key; did you mean one below {FLAGS_DIR}?"))
                );
            }
        }
        for entry in &own {
            if let Some(problem) = options.conflict_of(unit, entry, entries) {
                return Err(entry.error(problem.into()));
            }
        }
        Ok((!own.is_empty()).then_some(options))
    }

    /// Returns the options of a unit file that was validated when it was submitted.
    pub fn of_unit_file(unit: &UnitName, text: &str) -> Self {
        unitfile::parse(text)
            .and_then(|entries| Self::parse(unit, &entries))
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    fn set_option(&mut self, unit: &UnitName, entry: &UnitFileEntry) -> Result<(), String> {
        let value = unquoted_value(entry);
        if CopySpecifiers::without_machine(unit).try_expand(value).is_none() {
            return Err("unknown specifier; use %H, %m, %i, %n, %N or %p, and %% for a percent sign".into());
        }
        if unit.instance().is_none() && value.replace("%%", "").contains("%i") {
            return Err("%i applies only to templates and their instances".into());
        }
        let watched_path = || {
            let path = value.strip_prefix("key:").filter(|path| !path.contains('='));
            parse_key_path(path.ok_or("expected key:PATH, for a key or a directory")?)
        };
        match entry.key.as_str() {
            "WaitFor" => self.wait_for.push(value.parse()?),
            "RunWhile" => self.run_while.push(value.parse()?),
            "RestartOn" => self.restart_on.push(watched_path()?),
            "ReloadOn" => self.reload_on.push(watched_path()?),
            "RunWhileGrace" => {
                let span = unitfile::parse_time_span(value).filter(|span| *span <= MAX_GRACE_PERIOD);
                let span = span.ok_or("expected a time span of at most one day, such as 30s")?;
                self.grace_ms = span.as_millis().try_into().ok();
            }
            _ => {
                let pair = value.split_once('=').filter(|(name, _)| is_variable_name(name));
                let (name, path) = pair.ok_or("expected NAME=PATH, such as LEVEL=/muster/flags/level")?;
                if name.starts_with("MUSTER_") {
                    return Err("variables that start with MUSTER_ are reserved".into());
                }
                self.environment
                    .insert(name.into(), parse_key_path(path.strip_prefix("key:").unwrap_or(path))?);
            }
        }
        Ok(())
    }

    /// Returns why `entry` cannot take effect in this unit file.
    fn conflict_of(
        &self,
        unit: &UnitName,
        entry: &UnitFileEntry,
        all: &[UnitFileEntry],
    ) -> Option<&'static str> {
        let value_of = |key: &str| all.iter().rfind(|it| it.key == key).map_or("", unquoted_value);
        let has = |key: &str| !value_of(key).is_empty();
        let can_reload = has("ExecReload")
            || value_of("Type") == "notify-reload"
            || quadlet::is_quadlet(all) && (has("ReloadCmd") || has("ReloadSignal"));
        match entry.key.as_str() {
            "RunWhileGrace" if self.run_while.is_empty() => Some("requires RunWhile="),
            "KeyEnvironment" if unit.suffix() != "service" => Some("applies only to services"),
            "RestartOn" | "ReloadOn" if has("Schedule") => Some("cannot be combined with Schedule="),
            "ReloadOn" if !can_reload => Some("requires ExecReload= in [Service]; otherwise use RestartOn="),
            "WaitFor" | "RunWhile" => {
                let condition: Condition = unquoted_value(entry).parse().ok()?;
                let stays = has("MachineID") || unitfile::parse_bool(value_of("Global")) == Some(true);
                if condition.has_specifier("Hm") && !stays {
                    return Some(
                        "%H and %m require Global=true in [X-Fleet], because a condition moves no unit",
                    );
                }
                let needs_key = |path: &String| Condition {
                    is_negated: false,
                    subject: ConditionSubject::Key { path: path.clone(), value: None },
                };
                let mut all =
                    self.start_conditions().cloned().chain(self.environment.values().map(needs_key));
                all.any(|it| it.excludes(&condition))
                    .then_some("contradicts another line; all conditions must hold")
            }
            _ => None,
        }
    }

    pub fn start_conditions(&self) -> impl Iterator<Item = &Condition> {
        self.run_while.iter().chain(&self.wait_for)
    }

    /// Returns every key and directory that the unit follows.
    pub fn key_paths(&self) -> impl Iterator<Item = &str> {
        let others = self.restart_on.iter().chain(&self.reload_on).chain(self.environment.values());
        self.start_conditions().filter_map(Condition::key_path).chain(others.map(String::as_str))
    }

    pub fn grace_period(&self, condition: &Condition) -> Duration {
        self.grace_ms.map_or(condition.default_grace_period(), Duration::from_millis)
    }

    /// Returns whether the unit may start after a boot while the store is unreachable.
    pub fn allows_offline_start(&self) -> bool {
        self.run_while.is_empty() && self.environment.is_empty()
    }

    pub fn to_unit_file_lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.wait_for.iter().map(|it| format!("WaitFor={it}")).collect();
        lines.extend(self.run_while.iter().map(|it| format!("RunWhile={it}")));
        lines
            .extend(self.grace_ms.map(|ms| {
                format!("RunWhileGrace={}", humantime::format_duration(Duration::from_millis(ms)))
            }));
        lines.extend(self.restart_on.iter().map(|path| format!("RestartOn=key:{path}")));
        lines.extend(self.reload_on.iter().map(|path| format!("ReloadOn=key:{path}")));
        lines.extend(self.environment.iter().map(|(name, path)| format!("KeyEnvironment={name}={path}")));
        lines
    }
}

/// Returns whether a grant for `path` would expose the join tokens, the scheduler's own decisions would change it, or it
/// misspells the flags' directory.
fn is_reserved_path(path: &str) -> bool {
    watch_root(path) == ROOT
        || [TOKENS_DIR, PLACEMENTS_DIR, ASSIGNMENTS_DIR, "/muster/flag"]
            .iter()
            .any(|it| is_at_or_below(path, it))
}

fn unquoted_value(entry: &UnitFileEntry) -> &str {
    entry.value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(&entry.value)
}

pub(super) fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}
