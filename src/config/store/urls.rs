//! Parsing, comparison and display of URLs in settings.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use url::Url;

use crate::ConfigError;

/// Builds an error for an invalid value of a `[store]` key.
pub(super) fn setting_error(key: &str, message: impl std::fmt::Display) -> ConfigError {
    ConfigError::for_key("store", key, message)
}

/// Fails if two settings have a listen URL with the same host and port. The node finds less obvious collisions when it
/// binds its addresses.
pub(super) fn check_distinct_addresses(settings: &[(&str, &[Url])]) -> Result<(), ConfigError> {
    let mut owners = BTreeMap::new();
    for (key, url) in settings.iter().flat_map(|(key, urls)| urls.iter().map(move |url| (*key, url))) {
        let owner = *owners.entry((url.host_str(), url.port_or_known_default())).or_insert(key);
        if owner != key && url.port() != Some(0) {
            return Err(setting_error(
                key,
                format!("{owner} also listens on {url}; change one of the two ports"),
            ));
        }
    }
    Ok(())
}

/// Parses a non-empty list of `http://host:port` or `https://host:port` URLs without paths.
pub(super) fn parse_urls(key: &str, given: Vec<String>) -> Result<Vec<Url>, ConfigError> {
    let parse = |text: &String| {
        let redacted = redact_userinfo(text);
        let url = parse_url(text).map_err(|e| {
            setting_error(key, format!("invalid URL \"{redacted}\": {e} (example: http://10.0.0.1:2379)"))
        })?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(setting_error(key, format!("\"{redacted}\" must start with http:// or https://")));
        }
        if url.host().is_none() || url.port_or_known_default().is_none() {
            return Err(setting_error(key, format!("\"{redacted}\" must name a host and a port")));
        }
        if !matches!(url.path(), "" | "/") {
            return Err(setting_error(key, format!("\"{redacted}\" must not contain a path")));
        }
        Ok(url)
    };
    let urls = given.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    if urls.is_empty() { Err(setting_error(key, "at least one URL is needed")) } else { Ok(urls) }
}

/// Parses a URL that a user typed.
///
/// # Errors
/// The URL is invalid. The message gives the reason and omits any password in the URL.
pub fn parse_url(text: &str) -> Result<Url, String> {
    Url::parse(text).map_err(|error| ipv6_syntax_hint(text).unwrap_or_else(|| error.to_string()))
}

/// Returns a hint for the user if `text` contains an IPv6 address that lacks brackets or has a zone.
///
/// Missing brackets cannot be added automatically. In `fd00::1:2379`, the `2379` could be a port or part of the address.
pub fn ipv6_syntax_hint(text: &str) -> Option<String> {
    let authority = host_and_port(text);
    let is_address = |host: &str| host.parse::<Ipv6Addr>().is_ok();
    if authority.split_once('%').is_some_and(|(host, _)| is_address(host.trim_start_matches('['))) {
        return Some(
            "IPv6 zones (%INTERFACE) are not supported; use an address that is not link-local".into(),
        );
    }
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

/// Returns the `host:port` part of a URL. Unlike [`Url`], it keeps an explicit default port such as `:80`.
pub(crate) fn host_and_port(text: &str) -> &str {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    authority.rsplit_once('@').map_or(authority, |(_, host)| host)
}

/// Formats URLs as etcd does, without a trailing slash.
pub(super) fn format_urls(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().trim_end_matches('/').to_string()).collect()
}

/// Replaces the user name and password in a URL with `…`. Also works on invalid URLs.
pub(crate) fn redact_userinfo(text: &str) -> String {
    match text.rsplit_once('@') {
        None => text.into(),
        Some((before, after)) => {
            let scheme = before.split_once("://").map_or(String::new(), |(scheme, _)| format!("{scheme}://"));
            format!("{scheme}…@{after}")
        }
    }
}

/// Compares two URL lists, ignoring order and trailing slashes.
pub(super) fn url_lists_match(one: &[String], other: &[String]) -> bool {
    let sorted = |urls: &[String]| {
        let mut urls: Vec<String> = urls.iter().map(|url| url.trim_end_matches('/').to_string()).collect();
        urls.sort();
        urls
    };
    sorted(one) == sorted(other)
}
