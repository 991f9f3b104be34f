//! Rejects cross-site requests (CSRF and DNS rebinding), and finds the browser behind a proxy.

use std::net::{IpAddr, SocketAddr};

use hyper::{Method, Request};
use url::{Host, Url};

use super::error::ApiError;

/// Header that every request other than `GET` and `HEAD` must carry, to prevent CSRF. Another site could set it only
/// after a CORS preflight, which the dashboard never approves.
const CSRF_HEADER: &str = "muster-dashboard";

fn header<'a, B>(request: &'a Request<B>, name: &str) -> Option<&'a str> {
    request.headers().get(name).map(|value| value.to_str().unwrap_or("invalid"))
}

/// Rejects a cross-site request. Set `is_plain_http_on_loopback` if the request came over loopback without TLS. Its `Host` must
/// then be `localhost` or an IP address, to prevent DNS rebinding.
pub(crate) fn reject_cross_site<B>(
    request: &Request<B>,
    is_plain_http_on_loopback: bool,
) -> Result<(), ApiError> {
    let host =
        header(request, "host").or(request.uri().authority().map(|it| it.as_str())).unwrap_or_default();
    // Another site can point its own name at 127.0.0.1 (DNS rebinding), and then counts as the same origin.
    let is_fixed_name = |url: Url| !matches!(url.host(), Some(Host::Domain(name)) if name != "localhost");
    // Browsers send `Sec-Fetch-Site` only over HTTPS or to loopback names, and scripts cannot set it. With another name,
    // the header therefore shows that a proxy has terminated TLS.
    let site = header(request, "sec-fetch-site");
    if is_plain_http_on_loopback
        && site.is_none()
        && !Url::parse(&format!("http://{host}")).is_ok_and(is_fixed_name)
    {
        return Err(ApiError::forbidden(
            "without TLS, open the dashboard on this machine as localhost or by IP address",
        ));
    }
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if is_read && !request.uri().path().starts_with("/ui/api/") {
        return Ok(());
    }
    let is_same_origin = match (site, header(request, "origin")) {
        // The browser's verdict also holds if a proxy has replaced `Host`.
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (_, Some(origin)) => {
            origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(host))
        }
        (_, None) => true,
    };
    if !is_same_origin {
        return Err(ApiError::forbidden(
            "the request comes from another site, or a proxy without TLS has changed its Host header",
        ));
    }
    if !is_read && header(request, CSRF_HEADER) != Some("1") {
        return Err(ApiError::forbidden("a change needs the header Muster-Dashboard: 1"));
    }
    Ok(())
}

/// Returns whether the request's `Origin` is a non-loopback `http://` URL. Browsers discard the `Secure` session cookie
/// for such origins.
pub(crate) fn is_insecure_origin<B>(request: &Request<B>) -> bool {
    let origin = header(request, "origin").and_then(|origin| Url::parse(origin).ok());
    origin.filter(|url| url.scheme() == "http").is_some_and(|url| match url.host() {
        Some(Host::Ipv4(address)) => !address.is_loopback(),
        Some(Host::Ipv6(address)) => !address.is_loopback(),
        name => name != Some(Host::Domain("localhost")),
    })
}

/// Returns the browser's address if `peer` is a trusted proxy. Each proxy appends its own peer to `X-Forwarded-For`, so
/// the entries before the last untrusted address are the browser's own claims.
pub(crate) fn forwarded_address<B>(request: &Request<B>, peer: IpAddr, proxies: &[IpAddr]) -> Option<IpAddr> {
    let peer = Some(peer.to_canonical()).filter(|peer| proxies.contains(peer))?;
    let values = request.headers().get_all("x-forwarded-for").iter().rev();
    // Split the bytes, so that an entry that is not text cannot hide the proxy's own.
    let entries = values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    let mut addresses = entries.map_while(|entry| {
        let text = str::from_utf8(entry).ok()?.trim();
        let address = text.parse().or_else(|_| text.parse().map(|it: SocketAddr| it.ip()));
        address.ok().map(|address: IpAddr| address.to_canonical())
    });
    addresses.find(|address| !proxies.contains(address)).or(Some(peer))
}

/// Returns the name of the session cookie. It includes the port, because browsers share cookies among a host's ports.
pub(crate) fn cookie_name<B>(request: &Request<B>) -> String {
    let port = header(request, "host").and_then(|host| host.rsplit_once(':')?.1.parse::<u16>().ok());
    format!("muster_session_{}", port.unwrap_or_default())
}

pub(crate) fn session_token<B>(request: &Request<B>) -> Option<&str> {
    let name = cookie_name(request);
    // Split the bytes, because other applications on the host may set cookies that are not text.
    let cookies =
        request.headers().get_all("cookie").iter().flat_map(|all| all.as_bytes().split(|byte| *byte == b';'));
    let mut pairs = cookies.filter_map(|pair| str::from_utf8(pair).ok()?.trim().split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, token)| token)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request<()> {
        let builder = Request::builder().method(method).uri(path);
        headers
            .iter()
            .fold(builder, |builder, (name, value)| builder.header(*name, value.as_bytes()))
            .body(())
            .unwrap()
    }

    #[test]
    fn a_change_needs_the_header_and_the_same_origin() {
        let is_allowed = |extra: &[(&str, &str)]| {
            let headers = [&[("host", "m1:2379")], extra].concat();
            reject_cross_site(&request("POST", "/ui/api/action", &headers), false).is_ok()
        };
        let marker = (CSRF_HEADER, "1");
        assert!(is_allowed(&[marker]));
        assert!(is_allowed(&[marker, ("origin", "https://m1:2379"), ("sec-fetch-site", "same-origin")]));
        assert!(!is_allowed(&[("origin", "https://m1:2379")]));
        for origin in ["https://m1:2380", "https://m1:2379.example.org", "null"] {
            assert!(!is_allowed(&[marker, ("origin", origin)]), "{origin}");
        }
        assert!(!is_allowed(&[marker, ("sec-fetch-site", "same-site")]));
    }

    #[test]
    fn another_site_may_link_to_the_page_but_not_read_the_api() {
        let headers = [("host", "m1"), ("sec-fetch-site", "cross-site")];
        assert!(reject_cross_site(&request("GET", "/ui/", &headers), false).is_ok());
        assert!(reject_cross_site(&request("GET", "/ui/api/stream", &headers), false).is_err());
    }

    #[test]
    fn plain_loopback_accepts_only_names_that_cannot_be_rebound() {
        let is_allowed = |host| reject_cross_site(&request("GET", "/ui/", &[("host", host)]), true).is_ok();
        assert!(["localhost:2379", "127.0.0.1:2379", "[::1]:2379"].into_iter().all(is_allowed));
        assert!(!["example.org:2379", "localhost.example.org", ""].into_iter().any(is_allowed));
    }

    #[test]
    fn a_proxy_with_tls_may_keep_or_replace_the_host() {
        for host in ["ops.example.org", "127.0.0.1:2379"] {
            let is_allowed = |site| {
                let headers = [
                    ("host", host),
                    ("origin", "https://ops.example.org"),
                    ("sec-fetch-site", site),
                    (CSRF_HEADER, "1"),
                ];
                reject_cross_site(&request("POST", "/ui/api/action", &headers), true).is_ok()
            };
            assert!(is_allowed("same-origin") && !is_allowed("cross-site"), "{host}");
        }
    }

    #[test]
    fn only_trusted_proxies_name_the_browser() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let find = |peer, value| {
            let proxies = ["10.0.0.1", "10.0.0.2"].map(address);
            forwarded_address(&request("GET", "/", &[("x-forwarded-for", value)]), address(peer), &proxies)
        };
        assert_eq!(find("10.0.0.9", "192.0.2.7"), None);
        for value in ["192.0.2.7", "192.0.2.1, 192.0.2.7", "\u{e4}, 192.0.2.7:80 ,10.0.0.2"] {
            assert_eq!(find("::ffff:10.0.0.1", value), Some(address("192.0.2.7")), "{value}");
        }
        assert_eq!(find("10.0.0.1", "192.0.2.1, unknown"), Some(address("10.0.0.1")));
    }

    #[test]
    fn plain_http_beyond_loopback_is_insecure() {
        let is_insecure = |origin| is_insecure_origin(&request("POST", "/", &[("origin", origin)]));
        assert!(["http://10.0.0.1:2379", "http://m1"].into_iter().all(is_insecure));
        assert!(!["https://m1", "http://localhost:1", "http://127.0.0.1:1"].into_iter().any(is_insecure));
    }

    #[test]
    fn each_port_has_its_own_cookie() {
        let cookies = ("cookie", "muster_session_1=a; city=Zürich; muster_session_2=b");
        assert_eq!(session_token(&request("GET", "/", &[("host", "[::1]:2"), cookies])), Some("b"));
        assert_eq!(session_token(&request("GET", "/", &[("host", "[::1]:3"), cookies])), None);
    }
}
