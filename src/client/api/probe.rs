//! Whether a service answers over HTTP.

use reqwest::redirect::Policy;
use url::Url;

use crate::config::ClientTls;
use crate::trust;

/// Asks for `url`, and takes a redirection for an answer.
///
/// # Errors
/// It does not answer, or says that something is wrong; for people.
pub async fn get(url: Url) -> Result<(), String> {
    let tls = trust::Client::new(&ClientTls::default()).map_err(|error| error.to_string())?;
    let http = crate::client::http::builder(&tls, url.scheme() == "https");
    let http = http.redirect(Policy::none()).build().map_err(|error| error.to_string())?;
    let answer = http.get(url).send().await.map_err(|error| error.without_url().to_string())?;
    let status = answer.status();
    if status.is_success() || status.is_redirection() { Ok(()) } else { Err(format!("status {status}")) }
}
