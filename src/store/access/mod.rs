//! Passwords, the audit log, secrets and the issuing of certificates.

pub(super) mod admission;
pub(crate) mod audit;
pub(super) mod passwords;
mod ping;
pub(super) mod secrets;

use hyper::HeaderMap;

/// Returns whether the `Sec-Fetch-Site` header marks the request as cross-site. Browsers attach the client certificate
/// to cross-site requests too, so trusting the certificate there would allow request forgery (CSRF).
pub(crate) fn is_cross_site(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-site").is_some_and(|site| !matches!(site.as_bytes(), b"same-origin" | b"none"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_browser_marks_a_request_as_cross_site() {
        let mut headers = HeaderMap::new();
        assert!(!is_cross_site(&headers));
        for (site, expected) in
            [("none", false), ("same-origin", false), ("same-site", true), ("cross-site", true)]
        {
            headers.insert("sec-fetch-site", site.parse().unwrap());
            assert_eq!(is_cross_site(&headers), expected, "{site}");
        }
    }
}
