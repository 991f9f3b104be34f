//! A parsed command line, and the flag syntax of Go's `pflag` package, which etcdctl uses.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::RangeBounds;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use muster_proto::Bytes;

use super::commands::{Flag, FlagType};
use super::go_text;
use super::output::bad_arguments;
use crate::Failure;
use crate::terminal::consent::Consent;

#[derive(Debug, Default)]
pub struct V3CommandArgs {
    known: Vec<&'static Flag>,
    given: BTreeMap<&'static str, String>,
    pub operands: Vec<Bytes>,
    /// Position of `--` among the operands: the number of operands before it. `None` if there is no `--`.
    pub separator: Option<usize>,
    pub wants_help: bool,
}

impl V3CommandArgs {
    pub fn new(known: &[&'static [Flag]]) -> Self {
        Self { known: known.iter().copied().flatten().collect(), ..Self::default() }
    }

    /// Parses flags and operands in any order. Error messages match those of etcdctl.
    pub fn parse(known: &[&'static [Flag]], words: &[Bytes]) -> Result<Self, String> {
        let mut parsed = Self::new(known);
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let text = lossy_text(word);
            if parsed.separator.is_some() || text == "-" || !text.starts_with('-') {
                parsed.operands.push(word.clone());
            } else if text == "--" {
                parsed.separator = Some(parsed.operands.len());
            } else if text == "--help" || text == "-h" {
                parsed.wants_help = true;
            } else {
                let (flag, attached) = parsed.find_flag(&text)?;
                let value = match attached {
                    Some(value) => value.into(),
                    None if flag.kind == FlagType::Boolean => "true".into(),
                    None => {
                        lossy_text(words.next().ok_or_else(|| format!("flag needs an argument: {text}"))?)
                    }
                };
                parsed.set(flag, &value)?;
            }
        }
        Ok(parsed)
    }

    /// Returns the flag that `word` names, and the value if it is part of the word.
    pub fn find_flag<'a>(&self, word: &'a str) -> Result<(&'static Flag, Option<&'a str>), String> {
        if let Some(long) = word.strip_prefix("--") {
            let (name, value) =
                long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
            let flag = self.known.iter().find(|flag| flag.name == name);
            return Ok((flag.ok_or_else(|| format!("unknown flag: --{name}"))?, value));
        }
        let mut letters = word.chars();
        let letter = letters.nth(1).unwrap_or('-');
        let flag = self.known.iter().find(|flag| flag.short == Some(letter));
        let value = Some(letters.as_str()).filter(|rest| !rest.is_empty());
        let flag = flag.ok_or_else(|| format!("unknown shorthand flag: '{letter}' in {word}"))?;
        Ok((flag, value.map(|value| value.strip_prefix('=').unwrap_or(value))))
    }

    pub fn set(&mut self, flag: &'static Flag, value: &str) -> Result<(), String> {
        let checked = match flag.kind {
            FlagType::Boolean => go_text::parse_bool(value).map(drop),
            FlagType::Integer => go_text::parse_int(value, 10).map(drop),
            FlagType::Duration => humantime::parse_duration(value)
                .map(drop)
                .map_err(|_| format!("time: invalid duration {value:?}")),
            FlagType::Text(_) => Ok(()),
        };
        checked
            .map_err(|reason| format!("invalid argument {value:?} for \"--{}\" flag: {reason}", flag.name))?;
        let value = match self.given.get(flag.name) {
            Some(earlier) if flag.name == "endpoints" => format!("{earlier},{value}"),
            _ => value.into(),
        };
        self.given.insert(flag.name, value);
        Ok(())
    }

    pub fn given_flag_names(&self) -> impl Iterator<Item = &'static str> {
        self.given.keys().copied()
    }

    pub fn has_flag(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    /// Returns a flag's value or its default.
    pub fn string_flag_value(&self, name: &str) -> &str {
        let default = || self.known.iter().find(|flag| flag.name == name).map_or("", |flag| flag.default);
        self.given.get(name).map_or_else(default, String::as_str)
    }

    pub fn is_flag_enabled(&self, name: &str) -> bool {
        go_text::parse_bool(self.string_flag_value(name)) == Ok(true)
    }

    pub(super) fn consent(&self) -> Consent {
        Consent { yes: self.is_flag_enabled("yes") }
    }

    pub fn integer_flag_value(&self, name: &str) -> i64 {
        self.string_flag_value(name).parse().unwrap_or(0)
    }

    pub fn unsigned_flag_value<T: TryFrom<i64>>(&self, name: &str) -> Result<T, Failure> {
        T::try_from(self.integer_flag_value(name))
            .map_err(|_| bad_arguments(format!("--{name} must not be negative")))
    }

    pub fn duration_flag_value(&self, name: &str) -> Duration {
        humantime::parse_duration(self.string_flag_value(name)).unwrap_or_default()
    }

    /// Fails with `message` unless the number of operands is in `count`.
    pub(crate) fn require_operands(
        &self,
        count: impl RangeBounds<usize>,
        message: &str,
    ) -> Result<(), Failure> {
        if count.contains(&self.operands.len()) { Ok(()) } else { Err(bad_arguments(message)) }
    }

    /// Returns the only operand, or fails with `message`.
    pub(crate) fn single_operand(&self, message: &str) -> Result<String, Failure> {
        self.require_operands(1..=1, message).map(|()| self.operand_text(0))
    }

    /// Returns an operand; empty if it is missing.
    pub(crate) fn operand(&self, position: usize) -> Bytes {
        self.operands.get(position).cloned().unwrap_or_default()
    }

    pub fn operand_text(&self, position: usize) -> String {
        lossy_text(&self.operand(position))
    }
}

pub fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn os_string_to_bytes(word: OsString) -> Bytes {
    word.into_vec().into()
}

pub(super) fn bytes_to_os_string(bytes: &[u8]) -> OsString {
    OsString::from_vec(bytes.to_vec())
}

#[cfg(test)]
mod tests {
    use super::super::commands::{OUTPUT_FLAGS, find_command};
    use super::*;

    fn parse(line: &'static str) -> Result<V3CommandArgs, String> {
        let words: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
        V3CommandArgs::parse(&[find_command("get").unwrap().flags, OUTPUT_FLAGS], &words)
    }

    #[test]
    fn flags_and_operands_mix_until_the_separator() {
        let parsed = parse("a --limit 3 -wjson --prefix=false --hex -- --rev").unwrap();
        assert_eq!(
            (&parsed.operands[..], parsed.separator),
            (&["a".into(), Bytes::from("--rev")][..], Some(1))
        );
        assert_eq!(
            (
                parsed.integer_flag_value("limit"),
                parsed.string_flag_value("write-out"),
                parsed.string_flag_value("consistency")
            ),
            (3, "json", "l")
        );
        assert!(parsed.is_flag_enabled("hex") && !parsed.is_flag_enabled("prefix"));
        assert_eq!(parse("a -x").unwrap_err(), "unknown shorthand flag: 'x' in -x");
        assert!(parse("a --prefix=maybe").is_err() && parse("a --rev").is_err());
    }
}
