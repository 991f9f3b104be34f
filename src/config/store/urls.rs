//! URLs in `[store]`: read, compared and shown.

use std::net::Ipv6Addr;

use url::Url;

use crate::config::ConfigError;

/// A key of `[store]` whose value cannot be used, and why.
pub(super) fn bad(key: &str, message: impl std::fmt::Display) -> ConfigError {
    ConfigError::key("store", key, message)
}

/// Reads URLs on which one listens or is reached: `http://host:port` or `https://…`, nothing behind it, at least one.
pub(super) fn parse_urls(key: &str, given: Vec<String>) -> Result<Vec<Url>, ConfigError> {
    let parse = |text: &String| {
        let shown = presentable(text);
        let url = parse_url(text)
            .map_err(|e| bad(key, format!("\"{shown}\" is not a URL such as http://10.0.0.1:2379: {e}")))?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(bad(key, format!("\"{shown}\" must start with http:// or https://")));
        }
        if url.host().is_none() || url.port_or_known_default().is_none() {
            return Err(bad(key, format!("\"{shown}\" must name a host and a port")));
        }
        if !matches!(url.path(), "" | "/") {
            return Err(bad(key, format!("\"{shown}\" must not contain a path")));
        }
        Ok(url)
    };
    let urls = given.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    if urls.is_empty() { Err(bad(key, "at least one URL is needed")) } else { Ok(urls) }
}

/// Parses a URL that a user typed.
///
/// # Errors
/// Says why the URL is invalid, without repeating a password in it.
pub fn parse_url(text: &str) -> Result<Url, String> {
    Url::parse(text).map_err(|error| missing_brackets(text).unwrap_or_else(|| error.to_string()))
}

/// Returns advice if the host in `text` is an IPv6 address without brackets. They are not added automatically, because
/// `fd00::1:2379` is valid both as an address and as an address with a port.
pub fn missing_brackets(text: &str) -> Option<String> {
    let authority = host_and_port(text);
    let is_address = |host: &str| host.parse::<Ipv6Addr>().is_ok();
    let corrected = match authority.rsplit_once(':') {
        Some((host, port)) if is_address(host) && port.parse::<u16>().is_ok() => {
            let alternative =
                if is_address(authority) { format!(" or [{authority}]:PORT") } else { String::new() };
            format!("[{host}]:{port}{alternative}")
        }
        _ if is_address(authority) => format!("[{authority}]:PORT"),
        _ => return None,
    };
    Some(format!("an IPv6 address needs brackets, as in {corrected}"))
}

/// Strips scheme, credentials and path. Unlike [`Url`], this keeps a port that is the scheme's default.
pub fn host_and_port(text: &str) -> &str {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    authority.rsplit_once('@').map_or(authority, |(_, host)| host)
}

/// URLs as etcd writes them: without the slash that an empty path is.
pub(super) fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().trim_end_matches('/').to_string()).collect()
}

/// A URL as it may be shown, though it cannot be read: nothing of what stands in front of an `@`.
pub fn presentable(text: &str) -> String {
    match text.rsplit_once('@') {
        None => text.into(),
        Some((before, after)) => {
            let scheme = before.split_once("://").map_or(String::new(), |(scheme, _)| format!("{scheme}://"));
            format!("{scheme}…@{after}")
        }
    }
}

/// Whether two lists hold the same URLs, in whatever order and with or without a slash at the end.
pub(super) fn same_urls(one: &[String], other: &[String]) -> bool {
    let sorted = |urls: &[String]| {
        let mut urls: Vec<String> = urls.iter().map(|url| url.trim_end_matches('/').to_string()).collect();
        urls.sort();
        urls
    };
    sorted(one) == sorted(other)
}
