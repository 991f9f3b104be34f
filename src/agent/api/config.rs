//! `GET /muster/v1/config`: this machine's settings, for `muster config show`.

use hyper::{Request, Response, StatusCode};
use serde_json::json;
use tokio_util::bytes::Bytes;

use muster_config::Config;
use muster_daemon::http;
use muster_ops::reboot_policy::list_settings;

use super::clients::StoreClients;
use super::fleet::AgentApiError;

/// Responds with the settings that the files hold now. Configured commands may be confidential, so the caller needs the
/// same permission as for the agent's log.
pub(super) async fn config_response(
    clients: &StoreClients,
    request: &Request<Bytes>,
) -> Result<Response<String>, AgentApiError> {
    clients.authorize_operator(request, "reading settings").await?;
    let config = Config::load_default().map_err(|error| AgentApiError::internal(error.to_string()))?;
    let listing = list_settings(&config, Ok(&clients.for_request(request).await?)).await;
    Ok(http::json_response(StatusCode::OK, &json!(listing)))
}
