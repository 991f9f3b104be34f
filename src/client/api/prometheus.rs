//! A question to Prometheus (its HTTP API, `/api/v1/query`).

use std::time::Duration;

use serde::Deserialize;
use url::Url;

use crate::config::ClientTls;
use crate::trust;

/// How long it may take.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
struct Answer {
    status: String,
    #[serde(default)]
    error: String,
    #[serde(default)]
    data: Data,
}

#[derive(Default, Deserialize)]
struct Data {
    #[serde(default)]
    result: Vec<serde_json::Value>,
}

/// How many series a query returns now.
///
/// # Errors
/// It cannot be asked, or does not understand; for people.
pub async fn series(server: &Url, query: &str) -> Result<usize, String> {
    let tls = trust::Client::new(&ClientTls::default()).map_err(|error| error.to_string())?;
    let http = crate::client::http::builder(&tls, server.scheme() == "https").timeout(TIMEOUT);
    let http = http.build().map_err(|error| error.to_string())?;
    let mut url = server.clone();
    url.set_path(&format!("{}/api/v1/query", server.path().trim_end_matches('/')));
    url.query_pairs_mut().clear().append_pair("query", query);
    let failed = |error: reqwest::Error| error.without_url().to_string();
    let body = http.get(url).send().await.map_err(failed)?.bytes().await.map_err(failed)?;
    let answer: Answer = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
    if answer.status == "success" { Ok(answer.data.result.len()) } else { Err(answer.error) }
}
