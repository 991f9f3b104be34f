//! HTTP health check.

use reqwest::redirect::Policy;
use url::Url;

use crate::config::ClientTls;
use crate::trust;

/// Requests `url` and succeeds on a 2xx or 3xx status. Does not follow redirects. Errors are human-readable.
pub async fn check_http_health(url: Url) -> Result<(), String> {
    let tls = trust::TlsClient::new(&ClientTls::default()).map_err(|error| error.to_string())?;
    let http = crate::client::http::builder(&tls, url.scheme() == "https");
    let http = http.redirect(Policy::none()).build().map_err(|error| error.to_string())?;
    let response = http.get(url).send().await.map_err(|error| error.without_url().to_string())?;
    let status = response.status();
    if status.is_success() || status.is_redirection() { Ok(()) } else { Err(format!("status {status}")) }
}
