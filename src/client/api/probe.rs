//! HTTP health check.

use std::error::Error;
use std::path::PathBuf;

use reqwest::redirect::Policy;
use url::Url;

use muster_base::util::error_chain::format_error_chain;
use muster_config::ClientTls;
use muster_trust as trust;

/// Requests `url` and succeeds on a 2xx or 3xx status. Does not follow redirects. Errors are human-readable.
pub async fn check_http_health(url: Url, trusted_ca_file: Option<PathBuf>) -> Result<(), String> {
    let tls = trust::TlsClient::new(&ClientTls { trusted_ca_file, ..ClientTls::default() })
        .map_err(|error| format_error_chain(&error))?;
    let http = crate::http::builder(&tls, url.scheme() == "https");
    let http = http.redirect(Policy::none()).build().map_err(|error| error.to_string())?;
    let response = http.get(url).send().await.map_err(|error| root_cause(&error.without_url()))?;
    let status = response.status();
    if status.is_success() || status.is_redirection() { Ok(()) } else { Err(format!("status {status}")) }
}

/// Skips the outer errors of a request, which only say that it was not sent.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
