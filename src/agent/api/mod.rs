//! The agent's HTTP API: fleet's API for cluster units, and this machine's journal, unit status, resource usage, metrics, patch history and the data of its units.

mod certificate_check;
mod clients;
mod config;
mod data;
pub mod fleet;
mod journal;
mod patch_history;
mod problem_metrics;
mod server;
mod unit_status;

pub use server::AgentApiServer;

use std::path::PathBuf;
use std::sync::Arc;

use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::Semaphore;
use tokio_util::bytes::Bytes;

use muster_base::ids::MachineId;
use muster_client::{Client, ClientError};
use muster_config::ClientSettings;
use muster_daemon::http::{self, HttpBody, HttpServer};
use muster_model::MACHINES_DIR;
use muster_model::package_history::PATCH_HISTORY_ROUTE;
use muster_model::records::run::{MAX_RUN_INPUT_BYTES, RUN_INPUT_ROUTE};

use crate::AgentMetrics;
use crate::presence::facts;
use crate::units::files::AgentFiles;
use clients::{ReadScope, StoreClients};
use fleet::ListCache;
use problem_metrics::ProblemMetrics;

/// State shared by the request handlers.
pub struct AgentApi {
    clients: Arc<StoreClients>,
    list_cache: ListCache,
    journal_permits: Arc<Semaphore>,
    metrics: Option<Arc<AgentMetrics>>,
    problem_metrics: ProblemMetrics,
    /// Whether commands on this machine use a user's certificate, as on the store members of `muster init`.
    has_user_certificate: bool,
    /// `None` if the API runs in a command.
    machine_id: Option<MachineId>,
    state_directory: PathBuf,
    files: Option<AgentFiles>,
}

impl AgentApi {
    /// Creates the API. The client `machine` has this machine's identity, and `cli_settings` has the credentials of the local
    /// `muster` CLI. `ca_file` is the path of the CA file that verifies network clients.
    ///
    /// # Errors
    /// No client can be built from `cli_settings`.
    pub fn new(
        machine: Client,
        cli_settings: ClientSettings,
        ca_file: Option<PathBuf>,
    ) -> Result<Self, ClientError> {
        let readers = Arc::new(Semaphore::new(journal::MAX_JOURNAL_READERS));
        Ok(Self {
            clients: Arc::new(StoreClients::new(machine, cli_settings, ca_file)?),
            list_cache: ListCache::default(),
            journal_permits: readers,
            metrics: None,
            problem_metrics: ProblemMetrics::default(),
            has_user_certificate: false,
            machine_id: None,
            state_directory: PathBuf::new(),
            files: None,
        })
    }

    /// Enables the `/metrics` route.
    pub fn with_metrics(self, metrics: Arc<AgentMetrics>, has_user_certificate: bool) -> Self {
        Self { metrics: Some(metrics), has_user_certificate, ..self }
    }

    /// Enables the routes for the data of this machine's units.
    pub fn with_machine(self, id: MachineId, files: AgentFiles, state_directory: PathBuf) -> Self {
        Self { state_directory, machine_id: Some(id), files: Some(files), ..self }
    }

    /// Handles one request to fleet's API.
    pub async fn handle_fleet_request(&self, request: &Request<Bytes>) -> Response<String> {
        fleet::handle_request(self, request).await
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(self: Arc<Self>, server: HttpServer) {
        let never = server.allow_large_bodies().serve(move |request| {
            let api = self.clone();
            async move {
                if let Some(metrics) = api.metrics.as_ref().filter(|_| request.uri().path() == "/metrics") {
                    return api.metrics_response(metrics, &request).await.map(HttpBody::from);
                }
                if request.method() == Method::GET && request.uri().path() == "/muster/v1/usage" {
                    return api.usage_response(&request).await.map(HttpBody::from);
                }
                if request.method() == Method::GET && request.uri().path() == "/muster/v1/config" {
                    let response = config::config_response(&api.clients, &request).await;
                    return response.unwrap_or_else(|error| error.response()).map(HttpBody::from);
                }
                let route = request.uri().path().strip_prefix("/muster/v1/").unwrap_or_default();
                if request.method() == Method::GET && route == PATCH_HISTORY_ROUTE {
                    let response = patch_history::history_response(&api.clients, &request).await;
                    return response.unwrap_or_else(|error| error.response()).map(HttpBody::from);
                }
                if let Some(run) =
                    route.strip_prefix(RUN_INPUT_ROUTE).filter(|_| request.method() == Method::PUT)
                {
                    let response = api.accept_run_input(run, &request).await;
                    return response.unwrap_or_else(|error| error.response()).map(HttpBody::from);
                }
                if let Some(me) = &api.machine_id
                    && let Some(response) =
                        data::handle_request(&api.clients, me, &api.state_directory, route, &request).await
                {
                    return response;
                }
                match journal::handle_request(&api, &request).await {
                    Some(response) => response,
                    None => api.handle_fleet_request(&request).await.map(HttpBody::from),
                }
            }
        });
        never.await
    }

    async fn accept_run_input(
        &self,
        run: &str,
        request: &Request<Bytes>,
    ) -> Result<Response<String>, fleet::AgentApiError> {
        self.clients.authorize_operator(request, "sending input to a command").await?;
        let run = run.parse().map_err(|error| fleet::AgentApiError::bad_request(format!("{error}")))?;
        if request.body().len() > MAX_RUN_INPUT_BYTES {
            let problem = format!("the input exceeds {MAX_RUN_INPUT_BYTES} bytes");
            return Err(fleet::AgentApiError::new(StatusCode::PAYLOAD_TOO_LARGE, problem));
        }
        super::run_inputs::hold(run, request.body().clone());
        Ok(http::text_response(StatusCode::OK, String::new()))
    }

    /// Returns an error response if the caller's certificate is known to be invalid. Returns `None` if the certificate
    /// cannot be checked, for example because the store is unreachable.
    async fn reject_invalid_certificate(&self, request: &Request<Bytes>) -> Option<Response<String>> {
        let outcome = self.clients.certificate_checker.verify(clients::client_certificate(request)?).await;
        outcome.err().filter(|api_error| api_error.status == StatusCode::FORBIDDEN).map(|it| it.response())
    }

    /// Responds with this machine's current CPU and memory use.
    async fn usage_response(&self, request: &Request<Bytes>) -> Response<String> {
        if let Some(rejection) = self.reject_invalid_certificate(request).await {
            return rejection;
        }
        if let Err(error) = self.clients.authorize_read(request, ReadScope::Directory(MACHINES_DIR)).await {
            return error.response();
        }
        match facts::measure_usage().await {
            Some(usage) => http::json_response(StatusCode::OK, &serde_json::json!(usage)),
            None => fleet::AgentApiError::internal("cannot read /proc/stat or /proc/meminfo").response(),
        }
    }

    /// Serves `/metrics`, even while the store is unreachable.
    async fn metrics_response(&self, metrics: &AgentMetrics, request: &Request<Bytes>) -> Response<String> {
        if let Some(rejection) = self.reject_invalid_certificate(request).await {
            return rejection;
        }
        // Only a few agents export the problems, because each reads the whole cluster for them.
        let problems = match self.has_user_certificate || metrics.scheduler.is_active() {
            true => self.problem_metrics.text(&self.clients.cli_client).await,
            false => Ok(String::new()),
        };
        match problems.and_then(|problems| Ok(metrics.encode_text()? + &problems)) {
            Ok(text) => http::text_response(StatusCode::OK, text),
            Err(error) => http::text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }
}
