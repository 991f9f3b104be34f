//! Parses arguments like etcdctl, which uses Go's `flag` package through urfave/cli 1.22. Performs no I/O.
//!
//! Arguments after the command name are reordered before parsing: each known flag moves to the front together with the
//! next argument. Even a boolean flag takes the next argument along, which can reorder positional arguments.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_config::parse_bool;

use crate::go_flags::{GoFlag, take_flag};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EtcdctlFlagType {
    /// Boolean flag; takes a value only after `=`.
    Bool,
    Text,
    /// 64-bit integer in Go's notation.
    Int,
    /// Duration in Go's notation.
    Time,
    /// String flag that may be repeated.
    List,
}

#[derive(Debug)]
pub(super) struct EtcdctlFlag {
    /// Primary name, followed by an optional alias.
    pub names: &'static [&'static str],
    pub kind: EtcdctlFlagType,
    /// One-line help text.
    pub help: &'static str,
}

/// Parsed value of a flag. If a flag is repeated, a `List` collects all values and the other types keep the last value.
#[derive(Clone, Debug, PartialEq)]
enum FlagValue {
    Bool(bool),
    Text(String),
    Int(i64),
    Time(GoDuration),
    List(Vec<String>),
}

/// Duration that may be negative, like Go's `time.Duration`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GoDuration {
    nanoseconds: i64,
}

impl GoDuration {
    /// Converts to a [`Duration`]. Returns `None` if the value is zero or negative.
    pub(crate) fn to_positive_duration(self) -> Option<Duration> {
        u64::try_from(self.nanoseconds).ok().filter(|n| *n > 0).map(Duration::from_nanos)
    }
}

#[derive(Debug, Default)]
pub(super) struct EtcdctlArgs {
    values: BTreeMap<&'static str, FlagValue>,
    /// The first positional argument and everything after it.
    pub positional: Vec<String>,
    /// Number of positional arguments that precede the `--` separator. `None` if the command line has no separator.
    pub args_before_separator: Option<usize>,
}

/// Parse error whose message imitates etcdctl's.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParseFlagsError {
    /// A flag is unknown or malformed, or its value is missing or invalid.
    Syntax(String),
    /// The command line contains both a flag and its alias, such as `--recursive` and `-r`.
    DuplicateAlias(String),
}

impl EtcdctlArgs {
    pub(crate) fn bool_flag(&self, name: &str) -> bool {
        self.values.get(name) == Some(&FlagValue::Bool(true))
    }

    pub(crate) fn has_flag(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns a string flag's value, or an empty string if the flag is absent.
    pub(crate) fn string_flag(&self, name: &str) -> &str {
        if let Some(FlagValue::Text(text)) = self.values.get(name) { text } else { "" }
    }

    /// Returns an integer flag's value, or 0 if the flag is absent.
    pub(crate) fn int_flag(&self, name: &str) -> i64 {
        if let Some(FlagValue::Int(number)) = self.values.get(name) { *number } else { 0 }
    }

    pub(crate) fn duration_flag(&self, name: &str) -> Option<GoDuration> {
        if let Some(FlagValue::Time(time)) = self.values.get(name) { Some(*time) } else { None }
    }

    /// Returns all values of a repeated flag.
    pub(crate) fn list_flag(&self, name: &str) -> &[String] {
        if let Some(FlagValue::List(list)) = self.values.get(name) { list } else { &[] }
    }
}

/// Moves a command's flags in front of its positional arguments, as etcdctl's parser (urfave/cli 1.22) does. For
/// example, `KEY --ttl 5 -- ARG` becomes `--ttl 5 -- KEY ARG`.
///
/// Also returns the number of positional arguments that stood before `--`, or `None` if there is no `--`.
fn move_flags_to_front(flags: &[&[EtcdctlFlag]], words: &[String]) -> (Vec<String>, Option<usize>) {
    let (mut front, mut rest) = (Vec::new(), Vec::new());
    let mut may_be_value = false;
    for (index, word) in words.iter().enumerate() {
        let is_flag = is_known_flag(flags, word);
        if is_flag {
            may_be_value = !word.contains('=');
            front.push(word.clone());
        } else if may_be_value {
            may_be_value = false;
            front.push(word.clone());
        } else if word == "--" {
            let before = rest.len();
            front.push(word.clone());
            front.append(&mut rest);
            front.extend_from_slice(&words[index + 1..]);
            return (front, Some(before));
        } else {
            rest.push(word.clone());
        }
    }
    front.append(&mut rest);
    (front, None)
}

/// Parses a command's arguments, in which flags may come before or after the positional arguments.
pub(super) fn parse_command_arguments(
    flags: &[&[EtcdctlFlag]],
    words: &[String],
) -> Result<EtcdctlArgs, ParseFlagsError> {
    let (words, before_dashes) = move_flags_to_front(flags, words);
    parse_flags(flags, &words).map(|parsed| EtcdctlArgs { args_before_separator: before_dashes, ..parsed })
}

fn is_known_flag(flags: &[&[EtcdctlFlag]], word: &str) -> bool {
    if word == "-" || word == "--" || !word.starts_with('-') {
        return false;
    }
    let name = word.strip_prefix("--").unwrap_or(word);
    let name = name.strip_prefix('-').unwrap_or(name);
    find_flag(flags, name.split('=').next().unwrap_or_default()).is_some()
}

fn find_flag<'a>(flags: &[&'a [EtcdctlFlag]], name: &str) -> Option<&'a EtcdctlFlag> {
    flags.iter().copied().flatten().find(|flag| flag.names.contains(&name))
}

/// Parses flags up to the first positional argument, as Go's `flag` package does.
pub(super) fn parse_flags(
    flags: &[&[EtcdctlFlag]],
    words: &[String],
) -> Result<EtcdctlArgs, ParseFlagsError> {
    let mut parsed = EtcdctlArgs::default();
    let mut spellings: Vec<(&str, &str)> = Vec::new();
    let mut rest = words;
    while let Some(GoFlag { definition, name, value }) =
        take_flag(&mut rest, |name| find_flag(flags, name), |flag| flag.kind == EtcdctlFlagType::Bool)
            .map_err(|error| ParseFlagsError::Syntax(error.to_string()))?
    {
        parsed.set_flag(definition.names[0], name, definition.kind, value.into())?;
        spellings.push((definition.names[0], name));
    }
    parsed.positional = rest.to_vec();
    reject_duplicate_aliases(flags, &spellings)?;
    Ok(parsed)
}

impl EtcdctlArgs {
    fn set_flag(
        &mut self,
        primary: &'static str,
        spelling: &str,
        kind: EtcdctlFlagType,
        text: String,
    ) -> Result<(), ParseFlagsError> {
        let invalid_value = |reason: &str| {
            ParseFlagsError::Syntax(format!("invalid value {text:?} for flag -{spelling}: {reason}"))
        };
        let value = match kind {
            EtcdctlFlagType::Bool => FlagValue::Bool(parse_bool(&text).map_err(|_| {
                ParseFlagsError::Syntax(format!(
                    "invalid boolean value {text:?} for -{spelling}: parse error"
                ))
            })?),
            EtcdctlFlagType::Int => FlagValue::Int(parse_int(&text).map_err(invalid_value)?),
            EtcdctlFlagType::Time => {
                FlagValue::Time(parse_duration(&text).ok_or_else(|| invalid_value("parse error"))?)
            }
            EtcdctlFlagType::Text => FlagValue::Text(text),
            EtcdctlFlagType::List => {
                let mut list = self.list_flag(primary).to_vec();
                list.push(text);
                FlagValue::List(list)
            }
        };
        self.values.insert(primary, value);
        Ok(())
    }
}

fn reject_duplicate_aliases(flags: &[&[EtcdctlFlag]], used: &[(&str, &str)]) -> Result<(), ParseFlagsError> {
    for flag in flags.iter().flat_map(|group| group.iter()) {
        let spellings: Vec<&str> =
            flag.names.iter().copied().filter(|spelling| used.contains(&(flag.names[0], spelling))).collect();
        if let [first, second, ..] = spellings[..] {
            let message = format!("Cannot use two forms of the same flag: {second} {first}");
            return Err(ParseFlagsError::DuplicateAlias(message));
        }
    }
    Ok(())
}

/// Parses an integer like Go's `strconv.ParseInt` with base 0. Accepts the prefixes `0x`, `0o`, `0` and `0b`, and single
/// underscores between digits or after the prefix.
fn parse_int(text: &str) -> Result<i64, &'static str> {
    const SYNTAX_ERROR_MESSAGE: &str = "parse error";
    let (negative, digits) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let (radix, bare) = if let Some(rest) = lower.strip_prefix("0x") {
        (16, rest)
    } else if let Some(rest) = lower.strip_prefix("0b") {
        (2, rest)
    } else if let Some(rest) = lower.strip_prefix("0o") {
        (8, rest)
    } else if lower.len() > 1 && lower.starts_with('0') {
        (8, &lower[1..])
    } else {
        (10, lower.as_str())
    };
    let misplaced = bare.ends_with('_') || bare.contains("__") || (radix == 10 && bare.starts_with('_'));
    let bare = bare.replace('_', "");
    if misplaced || bare.is_empty() || !bare.chars().all(|c| c.is_digit(radix)) {
        return Err(SYNTAX_ERROR_MESSAGE);
    }
    let magnitude = i128::from(u64::from_str_radix(&bare, radix).map_err(|_| "value out of range")?);
    i64::try_from(if negative { -magnitude } else { magnitude }).map_err(|_| "value out of range")
}

/// Parses a duration like Go's `time.ParseDuration`: `0`, or numbers with units such as `1m0.5s`.
fn parse_duration(text: &str) -> Option<GoDuration> {
    let (sign, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (-1.0, rest),
        None => (1.0, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(GoDuration { nanoseconds: 0 });
    }
    let mut nanoseconds = 0.0;
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let unit = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        nanoseconds += number
            * match &rest[..unit] {
                "ns" => 1.0,
                "us" | "\u{b5}s" | "\u{3bc}s" => 1e3,
                "ms" => 1e6,
                "s" => 1e9,
                "m" => 60e9,
                "h" => 3600e9,
                _ => return None,
            };
        rest = &rest[unit..];
    }
    // Go rejects durations that overflow an `i64` of nanoseconds, about 292 years.
    (nanoseconds < i64::MAX as f64).then_some(GoDuration { nanoseconds: (sign * nanoseconds) as i64 })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &[EtcdctlFlag] = &[
        EtcdctlFlag { names: &["recursive", "r"], kind: EtcdctlFlagType::Bool, help: "" },
        EtcdctlFlag { names: &["ttl"], kind: EtcdctlFlagType::Int, help: "" },
        EtcdctlFlag { names: &["with-value"], kind: EtcdctlFlagType::Text, help: "" },
        EtcdctlFlag { names: &["timeout"], kind: EtcdctlFlagType::Time, help: "" },
        EtcdctlFlag { names: &["roles"], kind: EtcdctlFlagType::List, help: "" },
    ];

    fn words(line: &str) -> Vec<String> {
        line.split(' ').filter(|word| !word.is_empty()).map(str::to_string).collect()
    }

    fn command(line: &str) -> Result<EtcdctlArgs, ParseFlagsError> {
        parse_command_arguments(&[FLAGS], &words(line))
    }

    fn refusal(line: &str) -> String {
        match command(line) {
            Err(ParseFlagsError::Syntax(text) | ParseFlagsError::DuplicateAlias(text)) => text,
            Ok(parsed) => panic!("{line} was read as {parsed:?}"),
        }
    }

    #[test]
    fn flags_may_follow_the_arguments_with_one_dash_or_two() {
        for line in ["--ttl 5 /k v", "/k --ttl 5 v", "/k v -ttl=5", "/k v --ttl 0x5"] {
            let parsed = command(line).expect(line);
            assert_eq!((parsed.int_flag("ttl"), parsed.positional), (5, words("/k v")), "{line}");
        }
    }

    #[test]
    fn boolean_flag_moves_the_next_argument_to_the_front() {
        assert_eq!(command("/k -r v").expect("read").positional, words("v /k"));
        assert_eq!(command("/k -r=true v").expect("read").positional, words("/k v"));
    }

    #[test]
    fn unknown_flag_is_positional_only_after_an_argument() {
        assert_eq!(command("/k -x").expect("read").positional, words("/k -x"));
        assert_eq!(refusal("--nope /k"), "flag provided but not defined: -nope");
        assert_eq!(refusal("-rf /k"), "flag provided but not defined: -rf");
    }

    #[test]
    fn two_dashes_end_the_flags_and_are_dropped() {
        let parsed = command("/k --ttl 5 -- -1").expect("read");
        assert_eq!(
            (parsed.int_flag("ttl"), parsed.positional, parsed.args_before_separator),
            (5, words("/k -1"), Some(1))
        );
        assert_eq!(command("-- /k -1").expect("read").positional, words("/k -1"));
        // Reordering moves the key to the front together with the boolean flag. Flag parsing then stops at the key, so
        // `--` remains a positional argument.
        let parsed = command("-r /k -- echo").expect("read");
        assert_eq!((parsed.positional, parsed.args_before_separator), (words("/k -- echo"), Some(0)));
        assert_eq!(command("/k --with-value -- x").expect("read").string_flag("with-value"), "--");
    }

    #[test]
    fn invalid_values_give_go_errors() {
        assert_eq!(refusal("/k --ttl x"), "invalid value \"x\" for flag -ttl: parse error");
        assert_eq!(
            refusal("--ttl 9223372036854775808"),
            "invalid value \"9223372036854775808\" for flag -ttl: value out of range"
        );
        assert_eq!(refusal("-r=maybe"), "invalid boolean value \"maybe\" for -r: parse error");
        assert_eq!(refusal("/k --ttl"), "invalid value \"/k\" for flag -ttl: parse error");
        assert_eq!(refusal("--ttl"), "flag needs an argument: -ttl");
        assert_eq!(refusal("---r"), "bad flag syntax: ---r");
        assert_eq!(refusal("-=x"), "bad flag syntax: -=x");
        assert_eq!(refusal("-r --recursive"), "Cannot use two forms of the same flag: r recursive");
    }

    #[test]
    fn lists_keep_every_value_and_other_flags_the_last() {
        let parsed = command("u --roles a,b --roles c --ttl 1 --ttl 2").expect("read");
        assert_eq!(parsed.list_flag("roles"), ["a,b", "c"]);
        assert_eq!(parsed.int_flag("ttl"), 2);
    }

    #[test]
    fn durations_and_integers_use_go_syntax() {
        for (text, nanoseconds) in [
            ("0", 0),
            ("5s", 5_000_000_000),
            ("1m0.5s", 60_500_000_000),
            ("-1ms", -1_000_000),
            ("1h", 3_600_000_000_000),
        ] {
            assert_eq!(parse_duration(text), Some(GoDuration { nanoseconds }), "{text}");
        }
        for text in ["", "5", "s", "5 s", "5x", "1e3s", "-"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
        for (text, number) in
            [("-5", -5), ("+5", 5), ("0x_10", 16), ("010", 8), ("0b11", 3), ("1_0", 10), ("0", 0)]
        {
            assert_eq!(parse_int(text), Ok(number), "{text}");
        }
        for text in ["", "5s", "1__0", "1_", "_1", "0x", "08", "1.5"] {
            assert!(parse_int(text).is_err(), "{text}");
        }
    }
}
