//! Settings of etcd 0.4, such as `ETCD_ADDR`, which cloud-init writes into a drop-in.

use std::net::IpAddr;

use url::{Host, Url};

use super::StoreFragment;
use super::urls::{setting_error, url_lists_match};
use crate::{ConfigError, ListenerTlsFragment};

/// Default client port of etcd before version 2.0.
const LEGACY_CLIENT_PORT: u16 = 4001;
const LEGACY_PEER_PORT: u16 = 7001;

/// Translates etcd 0.4 settings, such as `addr`, into current settings.
///
/// If the node has no name and uses etcd 0.4 settings or discovery, this function also names it after the host name or
/// machine id.
///
/// # Errors
/// An address is invalid or contradicts a current setting.
pub(super) fn translate_legacy_settings(mut f: StoreFragment) -> Result<StoreFragment, ConfigError> {
    let has_tls =
        |tls: &Option<ListenerTlsFragment>| tls.as_ref().is_some_and(ListenerTlsFragment::has_certificate);
    let scheme = |tls| if has_tls(tls) && f.insecure != Some(true) { "https" } else { "http" };
    let (client_scheme, peer_scheme) = (scheme(&f.tls), scheme(&f.peer_tls));
    let uses_legacy = f.addr.is_some() || f.peer_addr.is_some();
    // Cloud machines share one configuration template but need distinct names.
    if f.name.is_none() && (uses_legacy || f.discovery.is_some() || f.discovery_srv.is_some()) {
        f.name = default_member_name();
    }
    translate_address(
        ("addr", f.addr.take()),
        ("bind_addr", f.bind_addr.take()),
        ("advertise_client_urls", &mut f.advertise_client_urls),
        ("listen_client_urls", &mut f.listen_client_urls),
        client_scheme,
    )?;
    translate_address(
        ("peer_addr", f.peer_addr.take()),
        ("peer_bind_addr", f.peer_bind_addr.take()),
        ("initial_advertise_peer_urls", &mut f.initial_advertise_peer_urls),
        ("listen_peer_urls", &mut f.listen_peer_urls),
        peer_scheme,
    )?;
    Ok(f)
}

type LegacySetting = (&'static str, Option<String>);
type UrlListSetting<'a> = (&'static str, &'a mut Option<Vec<String>>);

/// Converts etcd 0.4 addresses to URLs: `addr` becomes the advertised URL, and `bind_addr` becomes the listen URL. If no
/// listen address is configured, the node listens on all interfaces, on the port of `addr`.
fn translate_address(
    addr: LegacySetting,
    bind_addr: LegacySetting,
    advertised: UrlListSetting<'_>,
    listening: UrlListSetting<'_>,
    scheme: &str,
) -> Result<(), ConfigError> {
    let listens = listening.1.is_some();
    let advertised_address = addr.1.map(|text| parse_host_and_port(addr.0, &text)).transpose()?;
    if let Some((host, port)) = &advertised_address {
        set_url_from_legacy_setting(addr.0, advertised, format!("{scheme}://{host}:{port}"))?;
    }
    let listen_address = match (bind_addr.1, &advertised_address) {
        (Some(text), advertised_address) => {
            let port = advertised_address.as_ref().map(|(_, port)| *port);
            Some((bind_addr.0, parse_bind_address(bind_addr.0, &text, port, addr.0)?))
        }
        // An explicit listen URL takes precedence over one derived from the advertised address.
        (None, Some(_)) if listens => None,
        (None, Some((host, port))) => {
            let wildcard = if host.starts_with('[') { "[::]" } else { "0.0.0.0" };
            Some((addr.0, (wildcard.to_string(), *port)))
        }
        (None, None) => None,
    };
    match listen_address {
        Some((key, (host, port))) => {
            set_url_from_legacy_setting(key, listening, format!("{scheme}://{host}:{port}"))
        }
        None => Ok(()),
    }
}

fn set_url_from_legacy_setting(
    legacy_key: &str,
    (key, current): UrlListSetting<'_>,
    url: String,
) -> Result<(), ConfigError> {
    let url = vec![url];
    match current {
        Some(existing) if !url_lists_match(existing, &url) => {
            let (existing, url) = (existing.join(","), url.join(","));
            Err(setting_error(
                legacy_key,
                format!("implies {url}, but store.{key} is {existing}; set only one of them"),
            ))
        }
        current => {
            *current = Some(url);
            Ok(())
        }
    }
}

fn parse_host_and_port(key: &str, text: &str) -> Result<(String, u16), ConfigError> {
    if let Some(advice) = super::urls::ipv6_syntax_hint(text) {
        return Err(setting_error(key, advice));
    }
    let syntax_error = || {
        setting_error(
            key,
            format!("invalid address \"{text}\": expected HOST:PORT, such as 10.0.0.1:{LEGACY_CLIENT_PORT}"),
        )
    };
    let bare = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://")).unwrap_or(text);
    let bare = bare.trim_end_matches('/');
    let (host, port) = bare.rsplit_once(':').ok_or_else(syntax_error)?;
    let port = port.parse().map_err(|_| syntax_error())?;
    let host = Host::parse(host).map_err(|_| syntax_error())?;
    Ok((host.to_string(), port))
}

/// Parses a bind address. Its port defaults to the advertised `port`.
fn parse_bind_address(
    key: &str,
    text: &str,
    port: Option<u16>,
    addr_key: &str,
) -> Result<(String, u16), ConfigError> {
    let host = match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) => format!("[{address}]"),
        Ok(IpAddr::V4(_)) => text.to_string(),
        Err(_) if text.contains(':') => return parse_host_and_port(key, text),
        Err(_) => text.to_string(),
    };
    let Some(port) = port else {
        return Err(setting_error(key, format!("\"{text}\" has no port; add one, or set store.{addr_key}")));
    };
    Ok((host, port))
}

/// Returns the host name, or the machine-id(5) if the host name is generic or not a valid member name.
fn default_member_name() -> Option<String> {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let usable = |name: &String| {
        let short = name.split('.').next().unwrap_or_default();
        !matches!(short, "" | "localhost" | "(none)") && !name.contains(['=', ',', '/'])
    };
    host.filter(usable).or_else(|| {
        let id = std::fs::read_to_string("/etc/machine-id").ok()?;
        Some(id.trim().to_string()).filter(|id| !id.is_empty())
    })
}

/// For each listen URL, adds a copy with the port that etcd used before version 2.0: 4001 for clients, 7001 for peers.
pub(super) fn add_legacy_port_listeners(clients: &mut Vec<Url>, peers: &mut Vec<Url>) {
    for (urls, port) in [(clients, LEGACY_CLIENT_PORT), (peers, LEGACY_PEER_PORT)] {
        for mut url in urls.clone() {
            // Cannot fail: these URLs have a host.
            let _ = url.set_port(Some(port));
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(change: impl FnOnce(&mut StoreFragment)) -> Result<StoreFragment, String> {
        let mut fragment = StoreFragment::default();
        change(&mut fragment);
        translate_legacy_settings(fragment).map_err(|e| e.to_string())
    }

    #[test]
    fn addr_and_peer_addr_imply_all_urls() {
        let f = translated(|f| {
            f.addr = Some("10.0.0.1:4001".into());
            f.peer_addr = Some("10.0.0.1:7001".into());
        })
        .unwrap();
        assert_eq!(f.advertise_client_urls.unwrap(), ["http://10.0.0.1:4001"]);
        assert_eq!(f.listen_client_urls.unwrap(), ["http://0.0.0.0:4001"]);
        assert_eq!(f.initial_advertise_peer_urls.unwrap(), ["http://10.0.0.1:7001"]);
        assert_eq!(f.listen_peer_urls.unwrap(), ["http://0.0.0.0:7001"]);
        assert!(f.name.is_some_and(|name| name != "default"));
    }

    #[test]
    fn the_address_to_bind_to_may_leave_out_the_port() {
        let listening = |addr: &str, bind: &str| {
            let f = translated(|f| (f.addr, f.bind_addr) = (Some(addr.into()), Some(bind.into())))?;
            Ok::<_, String>(f.listen_client_urls.unwrap_or_default().join(","))
        };
        assert_eq!(listening("a:4001", "127.0.0.1").unwrap(), "http://127.0.0.1:4001");
        assert_eq!(listening("a:4001", "127.0.0.1:5").unwrap(), "http://127.0.0.1:5");
        assert_eq!(listening("[::2]:4001", "::1").unwrap(), "http://[::1]:4001");
        assert!(listening("a", "127.0.0.1").unwrap_err().contains("store.addr"));
        let error = translated(|f| f.bind_addr = Some("127.0.0.1".into())).unwrap_err();
        assert!(error.contains("store.bind_addr") && error.contains("store.addr"), "{error}");
    }

    #[test]
    fn old_and_new_names_must_agree() {
        let both = |url: &str| {
            translated(|f| {
                f.addr = Some("10.0.0.1:4001".into());
                f.advertise_client_urls = Some(vec![url.into()]);
            })
        };
        assert!(both("http://10.0.0.1:4001/").is_ok());
        let error = both("http://10.0.0.1:2379").unwrap_err();
        assert!(error.contains("store.addr") && error.contains("store.advertise_client_urls"), "{error}");
        let f = translated(|f| {
            f.addr = Some("10.0.0.1:4001".into());
            f.listen_client_urls = Some(vec!["http://10.0.0.1:2379".into()]);
        });
        assert_eq!(f.unwrap().listen_client_urls.unwrap(), ["http://10.0.0.1:2379"]);
    }

    #[test]
    fn the_old_ports_are_added_once_per_host() {
        let url = |text: &str| Url::parse(text).unwrap();
        let mut clients = vec![url("http://a:2379"), url("http://a:4001"), url("http://[::1]:2379")];
        let mut peers = vec![url("http://a:2380")];
        add_legacy_port_listeners(&mut clients, &mut peers);
        let texts: Vec<&str> = clients.iter().chain(&peers).map(Url::as_str).collect();
        let wanted = [
            "http://a:2379/",
            "http://a:4001/",
            "http://[::1]:2379/",
            "http://[::1]:4001/",
            "http://a:2380/",
        ];
        assert_eq!(texts[..5], wanted);
        assert_eq!(texts[5], "http://a:7001/");
    }
}
