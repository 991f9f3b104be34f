//! Parameters of `/v2/keys`. They are validated for every method, in etcd's order, and the first error is returned.

use std::time::Duration;

use warp::http::Method;

use muster_keyspace::Ttl;
use muster_model::tree::MAX_CONTAINS_BYTES;

use crate::WatchMode;
use crate::http::go_compat::form::{FormField, RequestForm};
use crate::http::response::KeysApiError;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRequestParams {
    pub value: Vec<u8>,
    pub dir: bool,
    /// TTL to set; `None` makes the key permanent.
    pub ttl: Option<Ttl>,
    /// Whether the key must exist.
    pub prev_exist: Option<bool>,
    /// Value that the key must have.
    pub prev_value: Option<Vec<u8>>,
    /// Modified index that the key must have; 0 means no condition.
    pub prev_index: u64,
    /// Whether the write only renews the key's TTL. A refresh keeps the value and does not notify watchers.
    pub refresh: bool,
    /// Whether to omit `node` and `prevNode` from the response (`noValueOnSuccess`).
    pub no_value_on_success: bool,
    pub recursive: bool,
    /// Whether the read is linearizable; `None` if unspecified.
    pub quorum: Option<bool>,
    /// Makes the request a watch.
    pub wait: bool,
    /// First index to watch; 0 means the next change.
    pub wait_index: u64,
    /// Keeps the watch open after the first event.
    pub stream: bool,
    /// Whether the watch returns all available events in one response, instead of only the first event.
    pub burst: bool,
    /// Time without an event after which a long poll ends with an `idle` event.
    pub idle_timeout: Option<Duration>,
    /// If not empty, a listing has only the files whose key or value contains one of these texts.
    pub contains: Vec<Vec<u8>>,
}

impl KeyRequestParams {
    /// Parses all parameters. Fails with etcd's error for the first invalid one.
    pub fn parse(form: &RequestForm, method: &Method) -> Result<Self, KeysApiError> {
        let invalid = |code, field: FormField| {
            KeysApiError::new(code, format!("invalid value for \"{}\"", field.name()))
        };
        let flag = |field| parse_bool_field(form, field).map_err(|()| invalid(209, field));
        let index = |field| {
            parse_u64_field(form, field).map(Option::unwrap_or_default).map_err(|()| invalid(203, field))
        };
        let prev_index = index(FormField::PREV_INDEX)?;
        let wait_index = index(FormField::WAIT_INDEX)?;
        let recursive = flag(FormField::RECURSIVE)?.unwrap_or_default();
        flag(FormField::SORTED)?;
        let wait = flag(FormField::WAIT)?.unwrap_or_default();
        let dir = flag(FormField::DIR)?.unwrap_or_default();
        let quorum = flag(FormField::QUORUM)?;
        let stream = flag(FormField::STREAM)?.unwrap_or_default();
        if wait && method != Method::GET {
            return Err(KeysApiError::new(209, "\"wait\" can only be used with GET requests"));
        }
        let prev_value = form.get(FormField::PREV_VALUE).map(<[u8]>::to_vec);
        if prev_value.as_ref().is_some_and(Vec::is_empty) {
            return Err(KeysApiError::new(201, "\"prevValue\" cannot be empty"));
        }
        let no_value = flag(FormField::NO_VALUE)?.unwrap_or_default();
        let ttl = match form.get(FormField::TTL) {
            None | Some(b"") => None,
            Some(_) => parse_u64_field(form, FormField::TTL).map_err(|()| invalid(202, FormField::TTL))?,
        };
        let prev_exist = parse_bool_field(form, FormField::PREV_EXIST)
            .map_err(|()| KeysApiError::new(209, "invalid value for prevExist"))?;
        let refresh = parse_bool_field(form, FormField::REFRESH)
            .map_err(|()| KeysApiError::new(209, "invalid value for refresh"))?
            .unwrap_or_default();
        let value = form.get(FormField::VALUE).unwrap_or_default().to_vec();
        if refresh && !value.is_empty() {
            return Err(KeysApiError::new(211, "A value was provided on a refresh"));
        }
        if refresh && ttl.is_none() {
            return Err(KeysApiError::new(212, "No TTL value set"));
        }
        let ttl = ttl.map(Ttl::from_secs);
        Ok(Self {
            value,
            dir,
            ttl,
            prev_exist,
            prev_value,
            prev_index,
            refresh,
            no_value_on_success: no_value,
            recursive,
            quorum,
            wait,
            wait_index,
            stream,
            // `burst` is a Muster extension. An invalid value is no error, because etcd ignores the parameter.
            burst: form.get(FormField::BURST) == Some(b"true"),
            idle_timeout: Some(index(FormField::IDLE_TIMEOUT)?)
                .filter(|seconds| *seconds > 0 && !stream)
                .map(Duration::from_secs),
            contains: parse_contains(form)?,
        })
    }

    pub fn watch_mode(&self) -> WatchMode {
        match (self.stream, self.burst) {
            (true, _) => WatchMode::Stream,
            (false, true) => WatchMode::Burst,
            (false, false) => WatchMode::One,
        }
    }
}

fn parse_contains(form: &RequestForm) -> Result<Vec<Vec<u8>>, KeysApiError> {
    let texts = form.get(FormField::CONTAINS).unwrap_or_default();
    if texts.len() > MAX_CONTAINS_BYTES {
        return Err(KeysApiError::new(209, format!("\"contains\" has more than {MAX_CONTAINS_BYTES} bytes")));
    }
    Ok(texts.split(|byte| *byte == b' ').filter(|text| !text.is_empty()).map(Vec::from).collect())
}

/// Parses a field like Go's `strconv.ParseBool`. Returns `Ok(None)` if the field is absent.
fn parse_bool_field(form: &RequestForm, field: FormField) -> Result<Option<bool>, ()> {
    match form.get(field) {
        None => Ok(None),
        Some(b"1" | b"t" | b"T" | b"TRUE" | b"true" | b"True") => Ok(Some(true)),
        Some(b"0" | b"f" | b"F" | b"FALSE" | b"false" | b"False") => Ok(Some(false)),
        Some(_) => Err(()),
    }
}

/// Parses a field like Go's `strconv.ParseUint` in base 10, which allows only digits. Returns `Ok(None)` if the field is
/// absent.
fn parse_u64_field(form: &RequestForm, field: FormField) -> Result<Option<u64>, ()> {
    let Some(text) = form.get(field) else { return Ok(None) };
    if text.is_empty() || !text.iter().all(u8::is_ascii_digit) {
        return Err(());
    }
    std::str::from_utf8(text).ok().and_then(|t| t.parse().ok()).map(Some).ok_or(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str, method: &Method) -> Result<KeyRequestParams, KeysApiError> {
        KeyRequestParams::parse(&RequestForm::parse(None, query).unwrap(), method)
    }

    fn refused(query: &str) -> KeysApiError {
        parse(query, &Method::PUT).unwrap_err()
    }

    #[test]
    fn valid_parameters_are_parsed() {
        let p = parse("ttl=007&prevExist=T&prevIndex=3&recursive=1&quorum=f", &Method::PUT).unwrap();
        assert_eq!(p.ttl, Some(Ttl::from_secs(7)));
        assert_eq!((p.prev_exist, p.prev_index, p.recursive, p.quorum), (Some(true), 3, true, Some(false)));
        assert_eq!(parse("ttl=", &Method::PUT).unwrap().ttl, None);
    }

    #[test]
    fn invalid_parameters_give_etcd_errors() {
        assert_eq!(refused("ttl=-1"), KeysApiError::new(202, "invalid value for \"ttl\""));
        assert_eq!(refused("prevIndex=+1"), KeysApiError::new(203, "invalid value for \"prevIndex\""));
        assert_eq!(refused("dir"), KeysApiError::new(209, "invalid value for \"dir\""));
        assert_eq!(refused("prevExist=yes"), KeysApiError::new(209, "invalid value for prevExist"));
        assert_eq!(refused("prevValue="), KeysApiError::new(201, "\"prevValue\" cannot be empty"));
        assert_eq!(
            refused("wait=true"),
            KeysApiError::new(209, "\"wait\" can only be used with GET requests")
        );
        assert_eq!(
            refused("refresh=true&value=x"),
            KeysApiError::new(211, "A value was provided on a refresh")
        );
        assert_eq!(refused("refresh=true"), KeysApiError::new(212, "No TTL value set"));
    }

    #[test]
    fn parameters_are_validated_in_etcd_order() {
        assert_eq!(
            refused("ttl=x&dir=x&waitIndex=x"),
            KeysApiError::new(203, "invalid value for \"waitIndex\"")
        );
    }
}
