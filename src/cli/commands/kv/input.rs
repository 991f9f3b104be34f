//! Parses TTL arguments and reads values from standard input.

use std::time::Duration;

use super::output::report_invalid_argument;
use crate::Failure;
use muster_base::util::limited_read;

/// Parses a TTL into whole seconds. Accepts a number of seconds or a duration such as `5s` or `1m30s`.
pub(super) fn parse_ttl(text: &str) -> Result<u64, String> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) && !text.is_empty() {
        return text.parse().map_err(|_| "too large".to_string());
    }
    let duration: Duration = humantime::parse_duration(text)
        .map_err(|error| format!("expected seconds or a duration such as 5s or 1m30s: {error}"))?;
    if duration.subsec_nanos() != 0 {
        return Err("a TTL must be in whole seconds".into());
    }
    Ok(duration.as_secs())
}

/// Treats a TTL of 0 as no TTL, as etcdctl does.
pub(super) fn nonzero_ttl(ttl: Option<u64>) -> Option<u64> {
    ttl.filter(|seconds| *seconds > 0)
}

/// Returns the value given on the command line. If there is none, reads the value from standard input and fails if that
/// is empty.
pub fn value_or_stdin(given: Option<String>) -> Result<String, Failure> {
    if let Some(value) = given {
        return Ok(value);
    }
    // The limit of the store and of etcd on a request.
    const MAX_VALUE_BYTES: usize = 10 << 20;
    let value = limited_read::text(std::io::stdin(), MAX_VALUE_BYTES).map_err(|error| {
        report_invalid_argument(format!("cannot read the value from standard input: {error}"))
    })?;
    if value.is_empty() {
        return Err(report_invalid_argument("value required"));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_parses_from_seconds_or_a_duration() {
        assert_eq!(parse_ttl("90"), Ok(90));
        assert_eq!(parse_ttl("5s"), Ok(5));
        assert_eq!(parse_ttl("1m30s"), Ok(90));
        assert_eq!(parse_ttl("0"), Ok(0));
    }

    #[test]
    fn invalid_ttl_is_rejected() {
        for text in ["", "-1", "soon", "1.5", "500ms", "99999999999999999999"] {
            assert!(parse_ttl(text).is_err(), "{text:?} was accepted");
        }
    }
}
