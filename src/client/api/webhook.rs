//! Posts to the receivers of notifications. Errors leave out the response's body, because error pages often quote the path.

use jiff::Timestamp;
use reqwest::header::{CONTENT_LENGTH, RETRY_AFTER};
use reqwest::{StatusCode, redirect};

use muster_base::clock::wall_time;
use muster_config::ClientTls;
use muster_model::records::notify::ChannelUrl;
use muster_trust as trust;

use super::channel::{CONNECT_TIMEOUT, ChannelError, DELIVERY_TIMEOUT};
use crate::request::RequestFailure;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebhookRequest {
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
    /// A query parameter, which replaces that of the same name in the URL.
    pub parameter: Option<(&'static str, &'static str)>,
}

/// Sends one POST. Trusts the system's CAs, presents no certificate and follows no redirect.
pub async fn post(url: &ChannelUrl, request: WebhookRequest) -> Result<(), ChannelError> {
    let host = url.host();
    let describe = |error: reqwest::Error| {
        let may_have_arrived = error.is_timeout() && !error.is_connect();
        let text = match may_have_arrived {
            true => format!("{host} did not answer within {DELIVERY_TIMEOUT:?}"),
            false => format!("{host}: {}", RequestFailure::from_http(error).text),
        };
        ChannelError { may_have_arrived, ..ChannelError::temporary(text) }
    };
    let tls = trust::TlsClient::new(&ClientTls::default())
        .map_err(|error| ChannelError::permanent(error.to_string()))?;
    let http = crate::http::builder(&tls, url.expose().scheme() == "https")
        .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
        .redirect(redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(DELIVERY_TIMEOUT);
    let mut target = url.expose().clone();
    if let Some((name, value)) = request.parameter {
        let others = url.expose().query_pairs().filter(|(other, _)| other != name);
        target.query_pairs_mut().clear().extend_pairs(others).append_pair(name, value);
    }
    // Some servers refuse an empty POST that does not state its length.
    let mut post = http.build().map_err(describe)?.post(target).header(CONTENT_LENGTH, request.body.len());
    for (name, value) in request.headers {
        // As a string, a value would have to be ASCII.
        post = post.header(name, value.into_bytes());
    }
    let response = post.body(request.body).send().await.map_err(describe)?;
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let advice = if status.is_redirection() { ", and redirects are not followed" } else { "" };
    let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    Err(ChannelError {
        text: format!("{host} answered {status}{advice}"),
        is_permanent: !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS,
        may_have_arrived: false,
        retry_after_seconds: retry_after.and_then(|text| parse_retry_after(text, wall_time())),
    })
}

/// Parses seconds or a date (RFC 9110, section 10.2.3). Fractions of a second are rounded up.
fn parse_retry_after(text: &str, now: Timestamp) -> Option<u64> {
    match text.parse::<f64>() {
        Ok(seconds) => Some(seconds.ceil() as u64),
        Err(_) => {
            (jiff::fmt::rfc2822::parse(text).ok()?.timestamp().as_second() - now.as_second()).try_into().ok()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = "2026-01-31T12:00:00Z".parse().unwrap();
        let texts = ["120", "0.3", "Sat, 31 Jan 2026 12:01:30 GMT", "Sat, 31 Jan 2026 11:00:00 GMT", "soon"];
        assert_eq!(
            texts.map(|text| parse_retry_after(text, now)),
            [Some(120), Some(1), Some(90), None, None]
        );
    }
}
