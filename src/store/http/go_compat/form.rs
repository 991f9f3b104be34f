//! Parses forms as Go does: body fields precede query fields, the first occurrence wins, and error messages match.

use std::borrow::Cow;

use warp::http::{HeaderMap, Method, header::CONTENT_TYPE};

use super::media;
use super::path::percent_decode;
use crate::http::response::KeysApiError;

const SEMICOLON_ERROR: &str = "invalid semicolon separator in query";

/// Name of a form field that the API supports. Handlers can look up only these fields. The parser checks the syntax of
/// other fields and then discards them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormField(&'static str);

/// Declares a `FormField` constant for each listed field, and the constant `FormField::ALL` that lists them.
macro_rules! fields {
    ($($field:ident = $name:literal, $words:literal;)*) => {
        impl FormField {
            $(#[doc = $words] pub const $field: Self = Self($name);)*

            const ALL: &[Self] = &[$(Self::$field),*];
        }
    };
}

fields! {
    VALUE = "value", "The new value.";
    DIR = "dir", "Whether the key is a directory.";
    TTL = "ttl", "The TTL, in seconds.";
    PREV_EXIST = "prevExist", "Whether the key must exist.";
    PREV_VALUE = "prevValue", "Value that the key must have.";
    PREV_INDEX = "prevIndex", "Modified index that the key must have.";
    REFRESH = "refresh", "Keeps the value and notifies no watcher.";
    NO_VALUE = "noValueOnSuccess", "Omits the nodes from the response.";
    RECURSIVE = "recursive", "Includes all descendants.";
    SORTED = "sorted", "Has no effect: listings are always sorted.";
    QUORUM = "quorum", "Whether the read is linearizable.";
    WAIT = "wait", "Wait for a change.";
    WAIT_INDEX = "waitIndex", "First index to watch.";
    STREAM = "stream", "Keeps the watch open after the first event.";
    BURST = "burst", "Muster extension: the watch also returns all queued events.";
    IDLE_TIMEOUT = "idleTimeout", "Muster extension: seconds without an event after which a long poll ends.";
    CONTAINS = "contains", "Muster extension: a listing has only the files with one of these words in key or value.";
    TO = "to", "Target of a leadership transfer.";
    FORCE = "force", "Removes a member even if the quorum is lost.";
    SIZE = "size", "How many members a cluster will have.";
    CHUNKS = "chunks", "How many chunks a backup has.";
    CHAIN = "chain", "Checksum of all chunks of a backup.";
    VERSION = "version", "Version needed to read a backup.";
}

impl FormField {
    pub fn name(self) -> &'static str {
        self.0
    }

    fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL.iter().copied().find(|field| field.0.as_bytes() == name)
    }
}

/// Form fields parsed from a request's body and query string. If a field occurs more than once, the first value wins,
/// and the body comes before the query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestForm(Vec<(FormField, Vec<u8>)>);

impl RequestForm {
    /// Parses the body and the query. Pass `None` if the body is not a form.
    ///
    /// # Errors
    /// etcd error 210 with Go's message.
    pub fn parse(body: Option<&[u8]>, query: &str) -> Result<Self, KeysApiError> {
        let mut fields = Vec::new();
        let in_body = body.map_or(Ok(()), |body| parse_fields(body, &mut fields));
        let in_query = parse_fields(query.as_bytes(), &mut fields);
        in_body.and(in_query).map_err(|cause| KeysApiError::new(210, cause))?;
        Ok(Self(fields))
    }

    /// The first value of a field.
    pub fn get(&self, field: FormField) -> Option<&[u8]> {
        self.0.iter().find(|(known, _)| *known == field).map(|(_, value)| value.as_slice())
    }
}

/// Returns a pair: whether the request body is a URL-encoded form, and the result of validating `Content-Type`. A
/// malformed content type gives etcd error 210.
pub(crate) fn has_form_body(method: &Method, headers: &HeaderMap) -> (bool, Result<(), KeysApiError>) {
    if !matches!(*method, Method::PUT | Method::POST | Method::PATCH) {
        return (false, Ok(()));
    }
    let Some(value) = headers.get(CONTENT_TYPE) else { return (false, Ok(())) };
    let (form, checked) = media::is_form(value.as_bytes());
    (form, checked.map_err(|reason| KeysApiError::new(210, reason)))
}

/// Parses URL-encoded `text` into `fields`, and continues after malformed pairs. If there are several errors, an invalid
/// `;` separator takes precedence; otherwise the first error is returned.
fn parse_fields(text: &[u8], fields: &mut Vec<(FormField, Vec<u8>)>) -> Result<(), String> {
    let mut result = Ok(());
    for pair in text.split(|b| *b == b'&').filter(|pair| !pair.is_empty()) {
        match parse_pair(pair) {
            Ok((name, value)) => {
                if let Some(field) =
                    FormField::from_name(&name).filter(|field| fields.iter().all(|(f, _)| f != field))
                {
                    fields.push((field, value));
                }
            }
            Err(reason) if reason == SEMICOLON_ERROR => result = Err(reason),
            Err(reason) => result = result.and(Err(reason)),
        }
    }
    result
}

fn parse_pair(pair: &[u8]) -> Result<(Vec<u8>, Vec<u8>), String> {
    if pair.contains(&b';') {
        return Err(SEMICOLON_ERROR.into());
    }
    let mut parts = pair.splitn(2, |b| *b == b'=');
    let name = parts.next().unwrap_or_default();
    let value = parts.next().unwrap_or_default();
    Ok((unescape(name)?, unescape(value)?))
}

fn unescape(text: &[u8]) -> Result<Vec<u8>, String> {
    let spaced: Cow<'_, [u8]> = match text.contains(&b'+') {
        true => text.iter().map(|b| if *b == b'+' { b' ' } else { *b }).collect(),
        false => text.into(),
    };
    percent_decode(&spaced).ok_or_else(|| {
        let invalid_at = (0..text.len())
            .filter(|i| text[*i] == b'%')
            .find(|i| percent_decode(&text[*i..(*i + 3).min(text.len())]).is_none())
            .unwrap_or_default();
        let excerpt =
            String::from_utf8_lossy(&text[invalid_at..(invalid_at + 3).min(text.len())]).into_owned();
        format!("invalid URL escape \"{excerpt}\"")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_takes_precedence_over_query() {
        let form = RequestForm::parse(Some(b"value=a+b%21&ttl=5"), "value=q&dir&x=1&ttl=6").unwrap();
        assert_eq!(form.get(FormField::VALUE), Some(&b"a b!"[..]));
        assert_eq!(form.get(FormField::DIR), Some(&b""[..]));
        assert_eq!(form.get(FormField::TTL), Some(&b"5"[..]));
        assert_eq!(form.0.len(), 3, "unknown fields are dropped");
        assert_eq!(
            RequestForm::parse(None, "Value=x").unwrap(),
            RequestForm::default(),
            "names are told apart by case"
        );
    }

    #[test]
    fn every_known_field_is_kept() {
        for (at, field) in FormField::ALL.iter().enumerate() {
            let form = RequestForm::parse(None, &format!("x=&{}={at}", field.name())).unwrap();
            assert_eq!(form.get(*field), Some(at.to_string().as_bytes()), "{field:?}");
        }
    }

    #[test]
    fn malformed_forms_give_go_errors() {
        let refused = |body: &str, query: &str| RequestForm::parse(Some(body.as_bytes()), query).unwrap_err();
        assert_eq!(refused("a=%zz", ""), KeysApiError::new(210, "invalid URL escape \"%zz\""));
        assert_eq!(refused("a=%2", ""), KeysApiError::new(210, "invalid URL escape \"%2\""));
        assert_eq!(refused("", "a=1;b=2"), KeysApiError::new(210, SEMICOLON_ERROR));
        assert_eq!(refused("a=%zz&b=1;2", ""), KeysApiError::new(210, SEMICOLON_ERROR));
        assert_eq!(refused("a=%zz", "b=1;2"), KeysApiError::new(210, "invalid URL escape \"%zz\""));
    }

    #[test]
    fn only_a_form_body_is_read() {
        let with = |text: &str| HeaderMap::from_iter([(CONTENT_TYPE, text.parse().unwrap())]);
        let form = "application/x-www-form-urlencoded; charset=utf-8";
        assert_eq!(has_form_body(&Method::PUT, &with(form)), (true, Ok(())));
        assert_eq!(has_form_body(&Method::DELETE, &with(form)), (false, Ok(())));
        assert_eq!(has_form_body(&Method::PUT, &with("application/json")), (false, Ok(())));
        assert_eq!(has_form_body(&Method::PUT, &HeaderMap::new()), (false, Ok(())));
        assert!(has_form_body(&Method::PUT, &with("a b/c")).1.is_err());
    }
}
