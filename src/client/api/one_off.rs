//! One-off requests without failover or store credentials, such as to fleet's API.

use std::path::Path;
use std::time::Duration;

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use url::Url;

use muster_config::ClientTls;
use muster_trust as trust;

use crate::request::RequestFailure;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends one request with a JSON body, through the Unix `socket` if given. Returns the status and body, or a
/// human-readable error.
pub async fn send_json_request(
    method: Method,
    url: &Url,
    socket: Option<&Path>,
    tls: &ClientTls,
    body: String,
) -> Result<(u16, String), String> {
    let tls = trust::TlsClient::new(tls).map_err(|error| error.to_string())?;
    let mut client = crate::http::builder(&tls, url.scheme() == "https").timeout(REQUEST_TIMEOUT);
    if let Some(socket) = socket {
        client = client.unix_socket(socket);
    }
    let describe_error = |error: reqwest::Error| {
        let address = socket.map_or(url.to_string(), |socket| socket.display().to_string());
        format!("{address}: {}", RequestFailure::from_http(error).text)
    };
    let mut request = client.build().map_err(describe_error)?.request(method, url.clone());
    if !body.is_empty() {
        request = request.header(CONTENT_TYPE, "application/json").body(body);
    }
    let response = request.send().await.map_err(describe_error)?;
    Ok((response.status().as_u16(), response.text().await.map_err(describe_error)?))
}
