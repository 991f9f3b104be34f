//! Selects and parses endpoints as etcdctl does. Performs no I/O.

use super::flags::EtcdctlArgs;
use url::Url;

const DEFAULT_ENDPOINTS: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";

/// Pairs of a flag and an environment variable that can set the endpoints, in order of precedence.
const ENDPOINT_FLAGS_AND_ENV_VARS: [(&str, &str); 3] =
    [("endpoints", "ETCDCTL_ENDPOINTS"), ("endpoint", "ETCDCTL_ENDPOINT"), ("peers", "ETCDCTL_PEERS")];

/// Returns the unparsed endpoint list from flags, variables or the default.
pub(super) fn configured_endpoints(
    global: &EtcdctlArgs,
    variable: impl Fn(&str) -> Option<String>,
) -> String {
    ENDPOINT_FLAGS_AND_ENV_VARS
        .iter()
        .flat_map(|(flag, name)| [Some(global.string_flag(flag).to_string()), variable(name)])
        .flatten()
        .find(|text| !text.is_empty())
        .unwrap_or_else(|| DEFAULT_ENDPOINTS.into())
}

/// Parses comma-separated endpoints. Error messages imitate Go's.
pub(super) fn parse_endpoints(text: &str) -> Result<Vec<Url>, String> {
    text.split(',').map(parse_endpoint).collect()
}

fn parse_endpoint(text: &str) -> Result<Url, String> {
    let parse_error = |reason: &str| format!("parse {text:?}: {reason}");
    if let Some(advice) = muster_config::ipv6_syntax_hint(text) {
        return Err(parse_error(&advice));
    }
    let full = match has_scheme(text) {
        Ok(true) => text.to_string(),
        Ok(false) => {
            let first = text.split('/').next().unwrap_or_default();
            if first.contains(':') {
                return Err(parse_error("first path segment in URL cannot contain colon"));
            }
            let rest = text.trim_start_matches('/');
            let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
            // Add the default port unless the URL has one, as `//host:port` does.
            let port = if host.contains(':') { "" } else { ":2379" };
            format!("http://{host}{port}/{path}")
        }
        Err(reason) => return Err(parse_error(reason)),
    };
    Url::parse(&full).map_err(|error| parse_error(&error.to_string()))
}

/// Returns whether Go's URL parser would find a scheme in `text`. For example, Go treats `localhost` as the scheme of
/// `localhost:2379`.
fn has_scheme(text: &str) -> Result<bool, &'static str> {
    for (index, c) in text.char_indices() {
        match c {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if index > 0 => {}
            ':' if index == 0 => return Err("missing protocol scheme"),
            ':' => return Ok(true),
            _ => return Ok(false),
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::super::commands::GLOBAL_FLAGS;
    use super::super::flags;
    use super::*;

    fn endpoints_for(line: &str, variables: &[(&str, &str)]) -> String {
        let words: Vec<String> = line.split_whitespace().map(str::to_string).collect();
        let global = flags::parse_flags(&[GLOBAL_FLAGS], &words).expect("flags");
        configured_endpoints(&global, |name| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.to_string())
        })
    }

    #[test]
    fn a_flag_wins_over_its_variable_and_the_newest_name_over_older_ones() {
        assert_eq!(endpoints_for("", &[]), DEFAULT_ENDPOINTS);
        assert_eq!(endpoints_for("--endpoints a -C b", &[("ETCDCTL_ENDPOINTS", "c")]), "a");
        assert_eq!(endpoints_for("-C b", &[("ETCDCTL_ENDPOINT", "c"), ("ETCDCTL_PEERS", "d")]), "c");
        assert_eq!(endpoints_for("-C b", &[("ETCDCTL_PEERS", "d")]), "b");
        assert_eq!(endpoints_for("--endpoints=", &[("ETCDCTL_PEERS", "d")]), "d");
    }

    #[test]
    fn an_endpoint_needs_a_scheme_when_it_has_a_port() {
        assert_eq!(parse_endpoints("http://a:1,http://b:2").expect("two").len(), 2);
        assert_eq!(
            parse_endpoints("127.0.0.1:2379").expect_err("refused"),
            "parse \"127.0.0.1:2379\": first path segment in URL cannot contain colon"
        );
        assert_eq!(parse_endpoints(":1").expect_err("refused"), "parse \":1\": missing protocol scheme");
        // As in Go, the host is parsed as a scheme, which makes the URL unusable.
        assert_eq!(parse_endpoints("localhost:2379").expect("a URL")[0].scheme(), "localhost");
        assert_eq!(parse_endpoints("localhost").expect("a URL")[0].as_str(), "http://localhost:2379/");
        assert_eq!(parse_endpoints("//a:1").expect("a URL")[0].as_str(), "http://a:1/");
    }
}
