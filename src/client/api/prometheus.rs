//! Instant queries to Prometheus (`/api/v1/query`).

use std::time::Duration;

use serde::Deserialize;
use url::Url;

use muster_config::ClientTls;
use muster_trust as trust;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
struct PrometheusResponse {
    status: String,
    #[serde(default)]
    error: String,
    #[serde(default)]
    data: PrometheusData,
}

#[derive(Default, Deserialize)]
struct PrometheusData {
    #[serde(default)]
    result: Vec<serde_json::Value>,
}

/// Returns the number of series that `query` currently yields. Errors are human-readable.
pub async fn count_matching_series(server: &Url, query: &str) -> Result<usize, String> {
    let tls = trust::TlsClient::new(&ClientTls::default()).map_err(|error| error.to_string())?;
    let http = crate::http::builder(&tls, server.scheme() == "https").timeout(QUERY_TIMEOUT);
    let http = http.build().map_err(|error| error.to_string())?;
    let mut url = server.clone();
    url.set_path(&format!("{}/api/v1/query", server.path().trim_end_matches('/')));
    url.query_pairs_mut().clear().append_pair("query", query);
    let failed = |error: reqwest::Error| error.without_url().to_string();
    let body = http.get(url).send().await.map_err(failed)?.bytes().await.map_err(failed)?;
    let response: PrometheusResponse = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
    if response.status == "success" { Ok(response.data.result.len()) } else { Err(response.error) }
}
