//! Settings that determine how a node without data finds its cluster.

use std::net::SocketAddr;

use url::Url;

use super::StoreFragment;
use super::urls::setting_error;
use crate::ConfigError;

/// Source from which a node without data learns the initial members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMethod {
    /// The initial members are those listed in `initial_cluster`. Without that setting, this node is the only member.
    Static,
    /// A directory in an etcd v2 store where the initial members register.
    DiscoveryUrl(UrlDiscovery),
    /// The SRV records of a domain.
    Srv(SrvDiscovery),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlDiscovery {
    /// Discovery URL without a trailing slash, such as `http://host:2379/v2/keys/_etcd/registry/TOKEN`.
    pub url: Url,
    pub fallback: DiscoveryFallback,
    /// HTTP proxy for requests to the discovery URL.
    pub proxy: Option<Url>,
}

/// Action that a node takes if discovery finds that the cluster already has all its initial members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscoveryFallback {
    /// Join as a read replica.
    Learner,
    /// Exit with an error.
    Exit,
}

/// A domain whose SRV records list the initial members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvDiscovery {
    pub domain: String,
    /// Suffix of the service name, as in `_etcd-server-SUFFIX._tcp`.
    pub suffix: Option<String>,
    /// Name server; defaults to those in `/etc/resolv.conf`.
    pub resolver: Option<SocketAddr>,
}

pub(super) fn parse_bootstrap_method(f: &StoreFragment) -> Result<BootstrapMethod, ConfigError> {
    let given: Vec<&str> = [
        ("discovery", f.discovery.is_some()),
        ("discovery_srv", f.discovery_srv.is_some()),
        ("initial_cluster", f.initial_cluster.is_some()),
    ]
    .iter()
    .filter_map(|(key, given)| given.then_some(*key))
    .collect();
    if let [first, second, ..] = given[..] {
        return Err(setting_error(
            first,
            format!("cannot be combined with store.{second}; set only one of them"),
        ));
    }
    let existing = f.initial_cluster_state.as_deref() == Some("existing");
    if let [key @ ("discovery" | "discovery_srv")] = given[..]
        && existing
    {
        return Err(setting_error(
            key,
            "cannot be combined with store.initial_cluster_state = \"existing\": discovery only bootstraps new \
             clusters",
        ));
    }
    for (key, set, needs) in [
        ("discovery_fallback", f.discovery_fallback.is_some(), "discovery"),
        ("discovery_proxy", f.discovery_proxy.is_some(), "discovery"),
        ("discovery_srv_name", f.discovery_srv_name.is_some(), "discovery_srv"),
        ("discovery_srv_resolver", f.discovery_srv_resolver.is_some(), "discovery_srv"),
    ] {
        // Accept `discovery_fallback = "proxy"` even without a discovery URL, because that value is etcd's default.
        let harmless = key == "discovery_fallback" && f.discovery_fallback.as_deref() == Some("proxy");
        if set && !harmless && !given.contains(&needs) {
            return Err(setting_error(key, format!("requires store.{needs}")));
        }
    }
    let registry = f.discovery.as_ref().map(|url| parse_url_discovery(f, url)).transpose()?;
    if f.join.is_some() {
        // `join` overrides discovery, so that a machine that was bootstrapped by discovery can rejoin.
        return Ok(BootstrapMethod::Static);
    }
    if let Some(registry) = registry {
        return Ok(BootstrapMethod::DiscoveryUrl(registry));
    }
    match &f.discovery_srv {
        Some(domain) => Ok(BootstrapMethod::Srv(parse_srv_discovery(f, domain)?)),
        None => Ok(BootstrapMethod::Static),
    }
}

fn parse_url_discovery(f: &StoreFragment, text: &str) -> Result<UrlDiscovery, ConfigError> {
    let mut url = parse_http_url("discovery", text, "http://host:2379/v2/keys/_etcd/registry/TOKEN")?;
    let path = url.path().trim_end_matches('/').to_string();
    if path.is_empty() {
        return Err(setting_error(
            "discovery",
            format!("invalid URL \"{text}\": expected a directory path after the host"),
        ));
    }
    url.set_path(&path);
    url.set_query(None);
    url.set_fragment(None);
    let fallback = match f.discovery_fallback.as_deref() {
        None | Some("learner" | "proxy") => DiscoveryFallback::Learner,
        Some("exit") => DiscoveryFallback::Exit,
        Some(other) => {
            let message =
                format!("\"{other}\" must be \"learner\" (etcd's \"proxy\" means the same) or \"exit\"");
            return Err(setting_error("discovery_fallback", message));
        }
    };
    let proxy = f.discovery_proxy.as_deref();
    let proxy = proxy.map(|text| parse_http_url("discovery_proxy", text, "http://proxy:3128")).transpose()?;
    Ok(UrlDiscovery { url, fallback, proxy })
}

fn parse_http_url(key: &str, text: &str, example: &str) -> Result<Url, ConfigError> {
    let url = super::urls::parse_url(text)
        .map_err(|e| setting_error(key, format!("invalid URL \"{text}\": {e} (example: {example})")))?;
    match url.scheme() {
        "http" | "https" if url.host().is_some() => Ok(url),
        "http" | "https" => Err(setting_error(key, format!("invalid URL \"{text}\": missing host"))),
        _ => Err(setting_error(key, format!("\"{text}\" must start with http:// or https://"))),
    }
}

fn parse_srv_discovery(f: &StoreFragment, domain: &str) -> Result<SrvDiscovery, ConfigError> {
    let is_invalid = domain.is_empty() || domain.contains(|c: char| c.is_whitespace() || ":/".contains(c));
    if is_invalid {
        return Err(setting_error(
            "discovery_srv",
            format!("invalid domain \"{domain}\": expected a name such as example.org"),
        ));
    }
    let resolver = f.discovery_srv_resolver.as_deref().map(|text| {
        let address = text.parse::<SocketAddr>();
        address.map_err(|_| {
            setting_error(
                "discovery_srv_resolver",
                format!("invalid address \"{text}\": expected ADDRESS:PORT, such as 10.0.0.1:53"),
            )
        })
    });
    Ok(SrvDiscovery {
        domain: domain.into(),
        suffix: f.discovery_srv_name.clone(),
        resolver: resolver.transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn method_with(change: impl FnOnce(&mut StoreFragment)) -> Result<BootstrapMethod, String> {
        let mut fragment = StoreFragment::default();
        change(&mut fragment);
        parse_bootstrap_method(&fragment).map_err(|e| e.to_string())
    }

    #[test]
    fn discovery_url_loses_only_its_trailing_slash() {
        let found = method_with(|f| f.discovery = Some("http://h:1/v2/keys/a%20b/".into())).unwrap();
        let BootstrapMethod::DiscoveryUrl(registry) = found else { panic!("{found:?}") };
        assert_eq!(registry.url.as_str(), "http://h:1/v2/keys/a%20b");
        assert_eq!(registry.fallback, DiscoveryFallback::Learner);
    }

    #[test]
    fn invalid_discovery_url_is_rejected() {
        for (url, word) in
            [("ftp://discovery.etcd.io/x", "https://"), ("http://h:1", "directory"), ("h:1/x", "http://")]
        {
            let error = method_with(|f| f.discovery = Some(url.into())).unwrap_err();
            assert!(error.starts_with("store.discovery:") && error.contains(word), "{error}");
        }
    }

    #[test]
    fn contradictions_name_both_keys() {
        let error = method_with(|f| {
            f.discovery = Some("http://h:1/x".into());
            f.initial_cluster = Some("a=http://a:1".into());
        });
        let error = error.unwrap_err();
        assert!(error.contains("store.discovery:") && error.contains("store.initial_cluster"), "{error}");
        let error = method_with(|f| {
            f.discovery_srv = Some("example.org".into());
            f.initial_cluster_state = Some("existing".into());
        });
        let error = error.unwrap_err();
        assert!(error.contains("discovery_srv") && error.contains("initial_cluster_state"), "{error}");
        let error = method_with(|f| f.discovery_fallback = Some("exit".into())).unwrap_err();
        assert!(
            error.contains("discovery_fallback") && error.contains("requires store.discovery"),
            "{error}"
        );
    }

    #[test]
    fn proxy_fallback_is_an_alias_for_learner() {
        let with = |word: &str| {
            method_with(|f| {
                f.discovery = Some("http://h:1/x".into());
                f.discovery_fallback = Some(word.into());
            })
        };
        assert!(
            matches!(with("proxy"), Ok(BootstrapMethod::DiscoveryUrl(r)) if r.fallback == DiscoveryFallback::Learner)
        );
        assert!(
            matches!(with("exit"), Ok(BootstrapMethod::DiscoveryUrl(r)) if r.fallback == DiscoveryFallback::Exit)
        );
        assert!(with("stay").unwrap_err().contains("learner"));
    }

    #[test]
    fn srv_discovery_accepts_a_custom_resolver() {
        let found = method_with(|f| {
            f.discovery_srv = Some("example.org".into());
            f.discovery_srv_resolver = Some("127.0.0.1:5300".into());
        });
        assert!(matches!(found, Ok(BootstrapMethod::Srv(srv)) if srv.resolver.is_some()));
        assert!(method_with(|f| f.discovery_srv = Some("http://example.org".into())).is_err());
    }
}
