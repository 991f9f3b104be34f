//! Fuzz target for the header by which a proxy names the browser.

use std::net::IpAddr;

use hyper::Request;
use hyper::header::HeaderValue;

use super::request_check::forwarded_address;

/// Each line of `input` is an `X-Forwarded-For` header from the browser. None may hide the address that a proxy adds.
pub fn forwarded_for(input: &[u8]) {
    let [proxy, inner_proxy, browser] = [[10, 0, 0, 1], [10, 0, 0, 2], [192, 0, 2, 7]].map(IpAddr::from);
    let find = |headers: &[u8], peer| {
        let mut request = Request::new(());
        for line in headers.split(|byte| *byte == b'\n') {
            request.headers_mut().append("x-forwarded-for", HeaderValue::from_bytes(line).ok()?);
        }
        Some(forwarded_address(&request, peer, &[proxy, inner_proxy]))
    };
    // The HTTP server refuses a request with an invalid header.
    let Some(found) = find(input, inner_proxy) else { return };
    assert!(found.is_some_and(|address| address != proxy && address == address.to_canonical()));
    assert_eq!(find(input, browser), Some(None));
    for added in [", 192.0.2.7", "\n192.0.2.7", ",[::ffff:192.0.2.7]:80, 10.0.0.1"] {
        assert_eq!(find(&[input, added.as_bytes()].concat(), inner_proxy), Some(Some(browser)), "{added}");
    }
}
