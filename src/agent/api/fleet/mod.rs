//! fleet's HTTP API v1 (`Documentation/api-v1.md` and `api/` in fleet), with fleet's paths, status codes and messages.
//!
//! Lists are snapshots and have no empty last page. All input is validated, and no request aborts the connection.

mod discovery;
pub mod entity;
mod error;
mod machines;
mod page;
mod read;
mod write;

pub(super) use error::AgentApiError;
pub(super) use page::ListCache;

use hyper::header::{CONTENT_TYPE, HeaderValue, SERVER};
use hyper::{Method, Request, Response, StatusCode};
use tokio_util::bytes::Bytes;
use url::form_urlencoded;

use muster_base::util::text::percent_decode;
use muster_client::Client;
use muster_daemon::http;
use muster_model::{MACHINES_DIR, UNITS_DIR};

use super::AgentApi;
use super::clients::ReadScope;
use page::FleetListKind;

/// The current and the legacy path prefix of the API.
const API_PATH_PREFIXES: [&str; 2] = ["/fleet/v1", "/v1-alpha"];

/// Value of the `Server` header: the fleet version whose API is implemented.
const SERVER_NAME: &str = "fleetd/1.0.0";

pub(super) async fn handle_request(api: &AgentApi, request: &Request<Bytes>) -> Response<String> {
    let mut response = match route_request(api, request).await {
        Ok(response) => response,
        Err(error) => error.response(),
    };
    response.headers_mut().insert(SERVER, HeaderValue::from_static(SERVER_NAME));
    response
}

async fn route_request(api: &AgentApi, request: &Request<Bytes>) -> Result<Response<String>, AgentApiError> {
    let path = request.uri().path();
    let inner = API_PATH_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix));
    let (method, client) = (request.method(), api.clients.for_request(request).await?);
    let Some(inner) = inner else {
        let status = if path == "/" { StatusCode::METHOD_NOT_ALLOWED } else { StatusCode::NOT_FOUND };
        return Err(AgentApiError::new(status, ""));
    };
    let Some(inner) = inner.strip_prefix('/').filter(|inner| !inner.is_empty()) else {
        return Err(AgentApiError::new(StatusCode::METHOD_NOT_ALLOWED, ""));
    };
    let decoded = percent_decode(inner);
    if matches!(*method, Method::GET | Method::HEAD) {
        let unit = decoded.split_once('/').and_then(|(_, name)| name.parse().ok());
        let scope = match (decoded.as_str(), &unit) {
            (_, Some(unit)) => Some(ReadScope::Unit(unit)),
            ("units" | "state", _) => Some(ReadScope::Directory(UNITS_DIR)),
            ("machines", _) => Some(ReadScope::Directory(MACHINES_DIR)),
            _ => None,
        };
        if let Some(scope) = scope {
            api.clients.authorize_read(request, scope).await?;
        }
    }
    match decoded.split_once('/') {
        None => handle_collection_request(api, &client, &decoded, method, request).await,
        Some(("units", name)) if is_single_path_segment(name) => {
            handle_unit_request(&client, name, method, request).await
        }
        Some(("state", name)) if is_single_path_segment(name) => {
            require_method(method, &[Method::GET])?;
            let found = match name.parse() {
                Ok(unit) => read::get_unit_state(&client, &unit).await?,
                Err(_) => None,
            };
            serialize_response(&found.ok_or_else(|| AgentApiError::not_found("unit state does not exist"))?)
        }
        Some(_) => Err(AgentApiError::not_found("")),
    }
}

fn is_single_path_segment(name: &str) -> bool {
    !name.is_empty() && !name.contains('/')
}

async fn handle_collection_request(
    api: &AgentApi,
    client: &Client,
    name: &str,
    method: &Method,
    request: &Request<Bytes>,
) -> Result<Response<String>, AgentApiError> {
    let query = request.uri().query().unwrap_or_default().as_bytes();
    let parameter = |name: &str| {
        let mut pairs = form_urlencoded::parse(query);
        pairs
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
            .filter(|value| !value.is_empty())
    };
    let token = parameter("nextPageToken");
    let token = token.as_deref();
    let page = match name {
        "units" => {
            require_method(method, &[Method::GET])?;
            api.list_cache
                .get_page(FleetListKind::Units, token, async || read::list_units(client).await)
                .await?
        }
        "state" => {
            require_method(method, &[Method::GET])?;
            let (unit, machine) = (parameter("unitName"), parameter("machineID"));
            let read = async || read::list_unit_states(client, unit.as_deref(), machine.as_deref()).await;
            api.list_cache.get_page(FleetListKind::States, token, read).await?
        }
        "machines" if method == Method::PATCH => {
            machines::patch_metadata(client, request.body()).await?;
            return Ok(empty_response(StatusCode::NO_CONTENT));
        }
        "machines" => {
            require_method(method, &[Method::GET, Method::PATCH])?;
            api.list_cache
                .get_page(FleetListKind::Machines, token, async || read::list_machines(client).await)
                .await?
        }
        "discovery" => {
            if method != Method::GET {
                return Err(AgentApiError::bad_request("only HTTP GET supported against this resource"));
            }
            return Ok(http::json_response(StatusCode::OK, &discovery::discovery_document()));
        }
        _ => return Err(AgentApiError::not_found("")),
    };
    Ok(raw_json_response(page))
}

async fn handle_unit_request(
    client: &Client,
    name: &str,
    method: &Method,
    request: &Request<Bytes>,
) -> Result<Response<String>, AgentApiError> {
    require_method(method, &[Method::GET, Method::PUT, Method::DELETE])?;
    let missing = || AgentApiError::not_found("unit does not exist");
    if method == Method::PUT {
        let content_type =
            request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if !content_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case("application/json")
        {
            let reason = "only acceptable Content-Type is application/json";
            return Err(AgentApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason));
        }
        let requested = serde_json::from_slice(request.body())
            .map_err(|error| AgentApiError::bad_request(format!("unable to decode body: {error}")))?;
        return Ok(empty_response(write::put_unit(client, name, requested).await?));
    }
    let unit = name.parse().map_err(|_| missing())?;
    if method == Method::DELETE {
        return Ok(empty_response(write::delete_unit(client, &unit).await?));
    }
    serialize_response(&read::get_unit(client, &unit).await?.ok_or_else(missing)?)
}

/// Fails with 405 unless `method` is one of `methods`.
fn require_method(method: &Method, methods: &[Method]) -> Result<(), AgentApiError> {
    if methods.contains(method) {
        return Ok(());
    }
    let names: Vec<&str> = methods.iter().map(Method::as_str).collect();
    let names = match names.split_last() {
        Some((last, [])) => last.to_string(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => String::new(),
    };
    let reason = format!("only {names} supported against this resource");
    Err(AgentApiError::new(StatusCode::METHOD_NOT_ALLOWED, reason))
}

fn serialize_response(value: &impl serde::Serialize) -> Result<Response<String>, AgentApiError> {
    serde_json::to_string(value)
        .map(raw_json_response)
        .map_err(|error| AgentApiError::internal(error.to_string()))
}

fn raw_json_response(text: String) -> Response<String> {
    let mut response = Response::new(text);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn empty_response(status: StatusCode) -> Response<String> {
    let mut response = Response::new(String::new());
    *response.status_mut() = status;
    response
}
