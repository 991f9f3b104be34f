//! The routes that measure the data of units for an operator, and hand it to the target of a move.

use std::collections::BTreeMap;
use std::path::Path;

use hyper::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_util::bytes::Bytes;

use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_base::util::collect::CollectMap;
use muster_daemon::http::HttpBody;
use muster_model::Key;
use muster_model::builtin_roles::parse_machine_user;
use muster_model::homes::describe_unreadable_file;
use muster_model::homes::transfer::{ARCHIVE_ROUTE, SURVEY_ROUTE, USAGE_ROUTE, order_key, report_key};
use muster_model::options::local_data::DataLocation;

use super::clients::{StoreClients, client_certificate};
use super::fleet::AgentApiError;
use crate::transfers::host::disk::DiskRequest;
use crate::transfers::host::needs::UnitNeeds;
use crate::transfers::host::stream_from_disk;
use crate::units::known_data::KnownData;
use crate::units::old_data::OldData;
use crate::units::unit_text::fetch_unit_file;

/// Limit on the measurements and archives in progress.
const MAX_DATA_READERS: usize = 8;
static DATA_READERS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(MAX_DATA_READERS);

/// Number of chunks of an archive that wait for the network.
const QUEUED_CHUNKS: usize = 4;

/// Returns `None` for other routes.
pub(super) async fn handle_request(
    clients: &StoreClients,
    me: &MachineId,
    state_directory: &Path,
    route: &str,
    request: &Request<Bytes>,
) -> Option<Response<HttpBody>> {
    let response = match route {
        _ if request.method() != Method::GET => return None,
        USAGE_ROUTE => usage_response(clients, me, state_directory, request).await,
        SURVEY_ROUTE => survey_response(clients, request).await,
        ARCHIVE_ROUTE => archive_response(clients, me, request).await,
        _ => return None,
    };
    Some(response.unwrap_or_else(|error| error.response().map(HttpBody::from)))
}

fn parameter<T>(
    request: &Request<Bytes>,
    name: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<T, AgentApiError> {
    let query = request.uri().query().unwrap_or_default().as_bytes();
    let parameters: BTreeMap<_, _> = url::form_urlencoded::parse(query).collect_map();
    let value = parameters.get(name).and_then(|text| parse(text));
    value.ok_or_else(|| AgentApiError::bad_request(format!("the parameter {name} is missing or invalid")))
}

fn reserve_reader() -> Result<tokio::sync::SemaphorePermit<'static>, AgentApiError> {
    let reason = format!("{MAX_DATA_READERS} requests are already reading the data of units");
    DATA_READERS.try_acquire().map_err(|_| AgentApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason))
}

async fn usage_response(
    clients: &StoreClients,
    me: &MachineId,
    state_directory: &Path,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    clients.authorize_operator(request, "measuring the data of units").await?;
    let location: DataLocation = parameter(request, "location", |text| serde_json::from_str(text).ok())?;
    let is_source = parameter(request, "source", |text| text.parse().ok()).unwrap_or(false);
    let known = KnownData::load(state_directory);
    let loss = (is_source && known.has_vanished(&location))
        .then(|| "it has vanished; restore it, or create it empty to do without".into());
    let read_error = known.read_error.or_else(|| OldData::load(state_directory, me, "").read_error);
    if let Some(reason) = read_error.as_deref().map(describe_unreadable_file).or(loss) {
        return Err(AgentApiError::new(StatusCode::CONFLICT, reason));
    }
    answer_from_disk(&DiskRequest::Measure(location)).await
}

async fn survey_response(
    clients: &StoreClients,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    clients.authorize_operator(request, "examining a unit for its move").await?;
    let unit: UnitName = parameter(request, "unit", |text| text.parse().ok())?;
    let hash: String = parameter(request, "hash", |text| {
        text.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| text.into())
    })?;
    let text =
        fetch_unit_file(&clients.machine_client, &unit, &hash).await.map_err(AgentApiError::internal)?;
    answer_from_disk(&DiskRequest::Survey(UnitNeeds::new(&unit, &text))).await
}

/// Runs a request whose output fits into the queue.
async fn answer_from_disk(request: &DiskRequest) -> Result<Response<HttpBody>, AgentApiError> {
    let (_permit, (sender, receiver)) = (reserve_reader()?, mpsc::channel(QUEUED_CHUNKS));
    stream_from_disk(request, &sender).await.map_err(AgentApiError::internal)?;
    Ok(Response::new(HttpBody::Stream(receiver)))
}

async fn archive_response(
    clients: &StoreClients,
    me: &MachineId,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    let (location, inode) = authorize_archive(clients, me, request).await?;
    let (permit, (sender, receiver)) = (reserve_reader()?, mpsc::channel(QUEUED_CHUNKS));
    let revoked =
        clients.certificate_checker.clone().wait_until_invalid(client_certificate(request).cloned());
    tracing::info!(%location, "sending data to the target of a move");
    process::spawn(async move {
        let request = DiskRequest::Export { location, inode };
        let outcome = tokio::select! {
            outcome = stream_from_disk(&request, &sender) => outcome,
            _ = revoked => Err("the target's certificate is no longer valid".into()),
        };
        if let Err(error) = outcome {
            tracing::warn!(%error, "cannot send data to the target of a move");
        }
        drop(permit);
    });
    Ok(Response::new(HttpBody::Stream(receiver)))
}

/// Trusts only the caller's certificate, the operator's order and this machine's own report. The scheduler can write
/// none of them.
async fn authorize_archive(
    clients: &StoreClients,
    me: &MachineId,
    request: &Request<Bytes>,
) -> Result<(DataLocation, Option<u64>), AgentApiError> {
    let denied = || AgentApiError::new(StatusCode::FORBIDDEN, "no open order moves this data to the caller");
    let certificate = client_certificate(request).ok_or_else(denied)?;
    clients.certificate_checker.verify(certificate).await?;
    let caller = certificate.common_name.as_deref().and_then(parse_machine_user).ok_or_else(denied)?;
    let unit: UnitName = parameter(request, "unit", |text| text.parse().ok())?;
    let id = parameter(request, "id", |text| text.parse().ok())?;
    let index: usize = parameter(request, "index", |text| text.parse().ok())?;
    let order = read(clients, &order_key(&unit)).await?;
    let order = order.filter(|it| it.id == id && it.to == caller && it.from == *me).ok_or_else(denied)?;
    let is_open =
        read(clients, &report_key(&unit, &order.from)).await?.is_some_and(|report| report.offers(id));
    let location = order.data.get(index).filter(|_| is_open).ok_or_else(denied)?;
    Ok((location.clone(), order.inodes.get(&location.to_string()).copied()))
}

async fn read<T: DeserializeOwned>(clients: &StoreClients, key: &Key<T>) -> Result<Option<T>, AgentApiError> {
    let stored = clients.machine_client.read_record(key).await;
    let unavailable = |error: muster_client::RecordError| {
        AgentApiError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    };
    Ok(stored.map_err(unavailable)?.map(|it| it.record))
}
