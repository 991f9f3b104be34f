//! The syntax of Go's `flag` package, shared by the emulations of etcd, etcdctl, fleetctl and locksmithctl.
//!
//! A flag has one or two dashes. Its value follows `=`, or is the next argument unless the flag is boolean. The flags
//! end at the first positional argument or after `--`.

/// Syntax errors, with Go's messages.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GoFlagError {
    #[error("bad flag syntax: {0}")]
    Malformed(String),
    #[error("flag provided but not defined: -{0}")]
    Unknown(String),
    #[error("flag needs an argument: -{0}")]
    MissingValue(String),
}

impl GoFlagError {
    /// Returns whether this error was caused by `-h` or `-help`. Go treats these flags as a request for help even if the
    /// program does not define them.
    pub(crate) fn is_help_request(&self) -> bool {
        matches!(self, Self::Unknown(name) if name == "h" || name == "help")
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GoFlag<'a, D> {
    pub definition: D,
    /// The flag's name as typed, without dashes.
    pub name: &'a str,
    /// The flag's value, or `true` for a boolean flag given without one.
    pub value: &'a str,
}

/// Parses the first flag in `arguments` and removes it from the slice. Returns `None` if no flag is left. A terminating
/// `--` is also removed.
///
/// `find` looks up a flag's definition by name. `is_boolean` returns whether the defined flag is boolean.
pub(crate) fn take_flag<'a, D>(
    arguments: &mut &'a [String],
    find: impl Fn(&'a str) -> Option<D>,
    is_boolean: impl Fn(&D) -> bool,
) -> Result<Option<GoFlag<'a, D>>, GoFlagError> {
    let Some((argument, rest)) = arguments.split_first() else { return Ok(None) };
    let Some(text) = argument.strip_prefix('-').filter(|text| !text.is_empty()) else { return Ok(None) };
    *arguments = rest;
    let text = text.strip_prefix('-').unwrap_or(text);
    if text.is_empty() {
        return Ok(None);
    }
    if text.starts_with(['-', '=']) {
        return Err(GoFlagError::Malformed(argument.clone()));
    }
    let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    let definition = find(name).ok_or_else(|| GoFlagError::Unknown(name.into()))?;
    let value = match value {
        Some(value) => value,
        None if is_boolean(&definition) => "true",
        None => arguments.split_off_first().ok_or_else(|| GoFlagError::MissingValue(name.into()))?,
    };
    Ok(Some(GoFlag { definition, name, value }))
}
