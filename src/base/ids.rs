//! Validated identifiers. A value of one of these types is always well formed.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A machine's identity, normally the 32 lower-case hex digits of its `/etc/machine-id`.
///
/// Any other string of 1 to 64 letters, digits, `.`, `_` and `-` is accepted too. This is for compatibility with CoreOS
/// locksmith, where an operator can take the reboot lock under an arbitrary id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MachineId(SortKey);

/// Name of a systemd unit, template or instance.
///
/// Invariant: at most 253 bytes, only `A-Z a-z 0-9 : - _ . \ @`, does not start with `@` or `.`, and ends in a
/// suffix that systemd knows (systemd.unit(5)).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UnitName(SortKey);

/// Id shared by all certificates of one machine or user: 16 lower-case hex digits. It is assigned with the first
/// certificate and kept on renewal, so revoking the id revokes all those certificates.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AdmissionId(Box<str>);

/// Name of a secret: 1 to 255 letters, digits, `.`, `_` and `-`, of which the first is a letter or digit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SecretName(Arc<str>);

/// A shared text without NUL that is quick to compare. The model of a large cluster spends much of its time searching maps
/// by name, and most names differ in their first bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    /// The first 16 bytes, padded with zeros, as big-endian numbers. They sort as the text does.
    start: (u64, u64),
    text: Arc<str>,
}

impl From<&str> for SortKey {
    fn from(text: &str) -> Self {
        let (mut bytes, length) = ([0; 16], text.len().min(16));
        bytes[..length].copy_from_slice(&text.as_bytes()[..length]);
        let start = u128::from_be_bytes(bytes);
        Self { start: ((start >> 64) as u64, start as u64), text: text.into() }
    }
}

impl Deref for SortKey {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl Hash for SortKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl fmt::Debug for SortKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text is empty or longer than systemd allows.
    #[error("{kind} \"{text}\" must be 1 to {max} bytes long")]
    Length {
        /// Kind of identifier, such as "unit name".
        kind: &'static str,
        text: String,
        max: usize,
    },
    #[error("{kind} \"{text}\" must not contain '{bad}'")]
    Character { kind: &'static str, text: String, bad: char },
    #[error("{kind} \"{text}\" must not begin with '{bad}'")]
    Beginning { kind: &'static str, text: String, bad: char },
    /// A unit name without one of systemd's suffixes.
    #[error("unit name \"{text}\" must end in one of {}", UNIT_SUFFIXES.join(", "))]
    Suffix { text: String },
}

/// Unit name suffixes that systemd knows (systemd.unit(5)).
pub const UNIT_SUFFIXES: [&str; 11] = [
    ".service",
    ".socket",
    ".device",
    ".mount",
    ".automount",
    ".swap",
    ".target",
    ".path",
    ".timer",
    ".slice",
    ".scope",
];

const ADMISSION_ID_HEX_DIGITS: usize = 16;
const MAX_MACHINE_ID_BYTES: usize = 64;
/// systemd's limit for the name of a credential.
const MAX_SECRET_NAME_BYTES: usize = 255;
/// Maximum length of a unit name. File names are limited to 255 bytes, and systemd appends `.d` for the drop-in
/// directory.
const MAX_UNIT_NAME_BYTES: usize = 253;

impl MachineId {
    /// Returns a value that sorts before every valid id, to begin a range of a map.
    pub fn lower_bound() -> Self {
        Self("".into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the first eight characters of the id, for display in tables.
    pub fn short(&self) -> &str {
        self.0.get(..8).unwrap_or(&self.0)
    }
}

impl AdmissionId {
    pub fn new(number: u64) -> Self {
        Self(format!("{number:016x}").into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl SecretName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl UnitName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the unit type without the dot, such as `service` or `timer`.
    pub fn suffix(&self) -> &str {
        self.0.rsplit('.').next().unwrap_or_default()
    }

    /// The part before the last dot: systemd's `%N`.
    pub fn stem(&self) -> &str {
        self.0.rsplit_once('.').map_or(&self.0, |(stem, _)| stem)
    }

    /// The part before `@`, or the whole stem: systemd's `%p`.
    pub fn prefix(&self) -> &str {
        self.stem().split('@').next().unwrap_or_default()
    }

    /// The part between `@` and the suffix: systemd's `%i`. Empty for a template, `None` for a plain unit.
    pub fn instance(&self) -> Option<&str> {
        self.stem().split_once('@').map(|(_, instance)| instance)
    }

    /// Whether this names a template such as `web@.service`, which cannot run itself.
    pub fn is_template(&self) -> bool {
        self.instance() == Some("")
    }

    /// The template of an instance: `web@.service` for `web@1.service`. `None` for templates and plain units.
    pub fn template(&self) -> Option<UnitName> {
        match self.instance() {
            Some(instance) if !instance.is_empty() => {
                Some(UnitName(format!("{}@.{}", self.prefix(), self.suffix()).as_str().into()))
            }
            _ => None,
        }
    }
}

impl FromStr for MachineId {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let kind = "machine id";
        validate_identifier(kind, text, MAX_MACHINE_ID_BYTES, |c| {
            c.is_ascii_alphanumeric() || "._-".contains(c)
        })?;
        // As path segments, `.` and `..` would address a different key.
        if [".", ".."].contains(&text) {
            return Err(NameError::Beginning { kind, text: text.into(), bad: '.' });
        }
        Ok(Self(text.into()))
    }
}

impl FromStr for AdmissionId {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let kind = "admission";
        validate_identifier(kind, text, ADMISSION_ID_HEX_DIGITS, |c| matches!(c, '0'..='9' | 'a'..='f'))?;
        if text.len() < ADMISSION_ID_HEX_DIGITS {
            return Err(NameError::Length { kind, text: text.into(), max: ADMISSION_ID_HEX_DIGITS });
        }
        Ok(Self(text.into()))
    }
}

impl FromStr for SecretName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let kind = "secret name";
        validate_identifier(kind, text, MAX_SECRET_NAME_BYTES, |c| {
            c.is_ascii_alphanumeric() || "._-".contains(c)
        })?;
        match text.chars().next().filter(|c| !c.is_ascii_alphanumeric()) {
            Some(bad) => Err(NameError::Beginning { kind, text: text.into(), bad }),
            None => Ok(Self(text.into())),
        }
    }
}

impl FromStr for UnitName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let kind = "unit name";
        validate_identifier(kind, text, MAX_UNIT_NAME_BYTES, |c| {
            c.is_ascii_alphanumeric() || ":-_.\\@".contains(c)
        })?;
        if let Some(bad) = text.chars().next().filter(|c| "@.".contains(*c)) {
            return Err(NameError::Beginning { kind, text: text.into(), bad });
        }
        if !UNIT_SUFFIXES.iter().any(|suffix| text.len() > suffix.len() && text.ends_with(suffix)) {
            return Err(NameError::Suffix { text: text.into() });
        }
        Ok(Self(text.into()))
    }
}

fn validate_identifier(
    kind: &'static str,
    text: &str,
    max: usize,
    allowed: impl Fn(char) -> bool,
) -> Result<(), NameError> {
    if text.is_empty() || text.len() > max {
        return Err(NameError::Length { kind, text: text.into(), max });
    }
    match text.chars().find(|c| !allowed(*c)) {
        Some(bad) => Err(NameError::Character { kind, text: text.into(), bad }),
        None => Ok(()),
    }
}

macro_rules! text_conversions {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;

            fn try_from(text: String) -> Result<Self, NameError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().into()
            }
        }
    };
}

text_conversions!(AdmissionId);
text_conversions!(MachineId);
text_conversions!(SecretName);
text_conversions!(UnitName);

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(text: &str) -> UnitName {
        text.parse().unwrap()
    }

    #[test]
    fn parts_of_an_instance() {
        let name = unit("web@1.service");
        assert_eq!(name.stem(), "web@1");
        assert_eq!(name.prefix(), "web");
        assert_eq!(name.instance(), Some("1"));
        assert_eq!(name.suffix(), "service");
        assert_eq!(name.template(), Some(unit("web@.service")));
        assert!(!name.is_template());
    }

    #[test]
    fn parts_of_a_template_and_of_a_plain_unit() {
        assert!(unit("web@.service").is_template());
        assert_eq!(unit("web@.service").template(), None);
        assert_eq!(unit("a.b.timer").stem(), "a.b");
        assert_eq!(unit("a.timer").instance(), None);
    }

    #[test]
    fn bad_unit_names_are_refused() {
        for bad in ["", "web", "web.", ".service", "@x.service", "a/b.service", "a b.service", "web.exe"] {
            assert!(bad.parse::<UnitName>().is_err(), "{bad:?} was accepted");
        }
        assert!(format!("{}.service", "x".repeat(300)).parse::<UnitName>().is_err());
    }

    #[test]
    fn admission_id_has_sixteen_hex_digits() {
        assert_eq!("00000000000000ff".parse(), Ok(AdmissionId::new(255)));
        for bad in ["", "ff", "00000000000000FF", "00000000000000ff0", "../0000000000000"] {
            assert!(bad.parse::<AdmissionId>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn machine_ids_keep_out_path_separators() {
        assert!("0123456789abcdef0123456789abcdef".parse::<MachineId>().is_ok());
        for bad in ["", "a/b", "a b", "ä"] {
            assert!(bad.parse::<MachineId>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn names_sort_as_their_texts_do() {
        let long = "a".repeat(20);
        let stems = (1..=long.len())
            .flat_map(|length| ["", "-", "@", "@1", "b", "\\"].map(|end| long[..length].to_string() + end));
        let names = Vec::from_iter(
            stems.flat_map(|stem| [".path", ".service"].map(|suffix| unit(&(stem.clone() + suffix)))),
        );
        for (a, b) in names.iter().flat_map(|a| names.iter().map(move |b| (a, b))) {
            assert_eq!(a.cmp(b), a.as_str().cmp(b.as_str()), "{a} and {b}");
        }
    }
}
