//! The dashboard's server: the page's files and its API below `/ui/`. `contrib/ui/src/api.ts` defines that API.
//!
//! A store node and `muster ui` both serve it. It is a client of the store and acts with the signed-in user's rights.
//!
//! - `request_check` refuses cross-site requests; `sign_in` and `sessions` find the user's `account`.
//! - `live` mirrors the cluster once for all open pages. `rows` turns that state into rows and `summary` into
//!   problems. `tables` computes the deltas that `stream` sends. The mirror runs only while a page is open.
//! - `polling` serves a stream in short requests to a browser that has no connection to spare.
//! - `details`, `usage`, `keys`, `history`, `logs` and `actions` answer single requests.

mod account;
mod actions;
mod cluster_rows;
mod details;
mod error;
mod files;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
mod history;
mod keys;
mod live;
mod logs;
mod polling;
mod request_check;
mod rows;
mod sessions;
mod sign_in;
mod stream;
mod summary;
mod tables;
mod usage;

pub use sessions::SIGN_IN_LINK_LIFETIME;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper::{Request, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio_util::bytes::Bytes;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{AgentClient, Client};
use muster_config::ClientSettings;
use muster_daemon::dashboard::{DashboardCaller, DashboardHandler};
use muster_daemon::http::{self, HttpBody};
use muster_model::records::machine::MachineInfo;

use account::{Account, DashboardBackend};
use error::ApiError;
use live::LiveClusterState;
use polling::PolledStreams;
use sessions::{FailedSignIns, Sessions};

/// Limit on requests that use the store at once. Further ones wait.
const MAX_CONCURRENT_REQUESTS: usize = 16;
const MAX_EVENT_STREAMS: usize = 512;
const MAX_LOG_STREAMS: usize = 64;
/// Timeout for answering an API request. For a stream, it applies only until the response begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub struct DashboardOptions {
    /// Name of the member or machine that serves the page.
    pub node_name: String,
    /// Reverse proxies whose `X-Forwarded-For` names the browser.
    pub trusted_proxies: Vec<IpAddr>,
    /// Client settings for requests to agents. The dashboard authenticates with the client certificate in these
    /// settings.
    pub agent_settings: ClientSettings,
    /// Id of the local machine, whose agent may be reachable through its Unix socket.
    pub local_machine: Option<MachineId>,
}

pub struct Dashboard {
    options: DashboardOptions,
    sessions: Mutex<Sessions<Account>>,
    /// Failed sign-ins by address. Locked during a password check, so that parallel guesses cannot exceed the limit.
    failed_sign_ins: tokio::sync::Mutex<FailedSignIns>,
    /// Mirrored cluster state that all open event streams share. The reference is weak, so that mirroring stops when
    /// the last stream closes.
    live: tokio::sync::Mutex<Weak<LiveClusterState>>,
    polled_streams: PolledStreams,
    request_permits: Semaphore,
    compute_permit: Arc<Semaphore>,
    event_stream_permits: Arc<Semaphore>,
    log_stream_permits: Arc<Semaphore>,
}

/// A request to the dashboard's API.
struct ApiCall {
    dashboard: Arc<Dashboard>,
    backend: DashboardBackend,
    request: Request<Bytes>,
    parameters: BTreeMap<String, String>,
}

type ApiResult = Result<Response<HttpBody>, ApiError>;

impl Dashboard {
    pub fn new(options: DashboardOptions) -> Arc<Self> {
        Arc::new(Self {
            options,
            sessions: Mutex::new(Sessions::default()),
            failed_sign_ins: Default::default(),
            live: Default::default(),
            polled_streams: PolledStreams::default(),
            request_permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            compute_permit: Arc::new(Semaphore::new(1)),
            event_stream_permits: Arc::new(Semaphore::new(MAX_EVENT_STREAMS)),
            log_stream_permits: Arc::new(Semaphore::new(MAX_LOG_STREAMS)),
        })
    }

    /// Returns a one-time sign-in token, valid for [`SIGN_IN_LINK_LIFETIME`]. Signing in with the token creates a session that
    /// sends its store requests through `client`. The page shows `user` as the session's user name.
    pub fn create_sign_in_token(&self, client: Client, user: Option<String>) -> std::io::Result<String> {
        let token = sign_in::random_token()?;
        self.sessions().add_sign_in_link(&token, Account::Configured { client, user }, Instant::now());
        Ok(token)
    }

    /// Serves a request to `muster ui`, which listens on loopback and reaches the store through `client`.
    pub fn handle_standalone_request(
        self: Arc<Self>,
        request: Request<Bytes>,
        client: Client,
    ) -> BoxFuture<'static, Response<HttpBody>> {
        Box::pin(self.respond(request, DashboardBackend::Remote(client)))
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Bytes>,
        backend: DashboardBackend,
    ) -> Response<HttpBody> {
        let result = match request_check::reject_cross_site(&request, backend.is_plain_http_on_loopback()) {
            Err(refusal) => Err(refusal),
            Ok(()) if !request.uri().path().starts_with("/ui/api/") => files::serve(&request),
            Ok(()) => {
                let query = request.uri().query().unwrap_or_default().as_bytes();
                let parameters = url::form_urlencoded::parse(query).into_owned().collect_map();
                let call = ApiCall { dashboard: self, backend, request, parameters };
                let timed_out = "the store did not answer in time; a requested change may still take effect";
                let result = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(route(&call))).await;
                result.unwrap_or_else(|_| Err(ApiError::unavailable(timed_out)))
            }
        };
        files::with_security_headers(result.unwrap_or_else(|error| error.response()))
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions<Account>> {
        self.sessions.lock().expect("sessions lock poisoned")
    }

    /// Runs CPU-heavy `work`, such as a scheduling dry run, on a blocking thread. Only one job runs at a time; a job
    /// keeps running, and delays the next one, even if its request is canceled.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = self.compute_permit.clone().acquire_owned().await;
        let work = move || {
            let _permit = permit;
            work()
        };
        tokio::task::spawn_blocking(work).await.map_err(ApiError::unavailable)
    }

    fn agent_client(&self, machines: &BTreeMap<MachineId, MachineInfo>) -> Result<AgentClient, ApiError> {
        let DashboardOptions { agent_settings, local_machine, .. } = &self.options;
        Ok(AgentClient::new(agent_settings, machines, local_machine.clone())?)
    }
}

impl DashboardHandler for Dashboard {
    fn handle(
        self: Arc<Self>,
        request: Request<Bytes>,
        caller: Arc<dyn DashboardCaller>,
    ) -> BoxFuture<'static, Response<HttpBody>> {
        let browser =
            request_check::forwarded_address(&request, caller.address().ip(), &self.options.trusted_proxies);
        Box::pin(self.respond(request, DashboardBackend::Node(caller.with_forwarded_address(browser))))
    }
}

async fn route(call: &ApiCall) -> ApiResult {
    let path = call.request.uri().path().strip_prefix("/ui/api/").unwrap_or_default();
    let route = (call.request.method().as_str(), path);
    match route {
        ("GET", "session") => return sign_in::show_session(call).await,
        ("POST", "session") => return sign_in::sign_in(call).await,
        ("DELETE", "session") => return sign_in::sign_out(call).await,
        _ => {}
    }
    let session = sign_in::require_session(call)?;
    match route {
        ("GET", "poll") => return polling::poll(call, &session).await,
        ("GET", "stream") => {
            return polling::keep_if_polled(
                call,
                &session,
                stream::open_cluster_stream(call, session.clone()).await?,
            );
        }
        _ => {}
    }
    let _permit = call.dashboard.request_permits.acquire().await;
    let connection = call.backend.connect(&session.account).await?;
    let (client, account) = (connection.client(), &session.account);
    match route {
        ("GET", "unit") => Box::pin(details::show_unit(call, client, account)).await,
        ("GET", "unit-text") => details::show_unit_text(call, client).await,
        ("GET", "machine") => Box::pin(details::show_machine(call, client)).await,
        ("GET", "machine-usage") => Box::pin(usage::show_machine_usage(call, client)).await,
        ("GET", "unit-usage") => Box::pin(usage::show_unit_usage(call, client, &session)).await,
        ("GET", "cluster") => Box::pin(details::show_cluster_name(call)).await,
        ("GET", "patch") => Box::pin(details::show_patch_rollout(call, client)).await,
        ("GET", "reboot-plan") => Box::pin(details::show_reboot_plan(call, client)).await,
        ("GET", "secrets") => Box::pin(details::list_secrets(client)).await,
        ("GET", "heartbeats") => Box::pin(details::show_heartbeats(client)).await,
        ("GET", "store") => keys::show_store_status(client).await,
        ("GET", "keys") => keys::list_keys(call, client, account).await,
        ("GET", "key-search") => Box::pin(keys::search_keys(call, client, account)).await,
        ("GET", "key-history") => Box::pin(keys::show_key_history(call, client, account)).await,
        ("GET", "timeline") => Box::pin(history::show_timeline(call, client)).await,
        ("GET", "why") => Box::pin(history::explain_unit_or_machine(call, client)).await,
        ("GET", "logs") => {
            let response = Box::pin(logs::open_log_stream(call, client, session.clone())).await?;
            polling::keep_if_polled(call, &session, response)
        }
        ("GET", "update-log") => Box::pin(logs::show_failed_update_log(call, client, &session)).await,
        ("GET", "log-file") => Box::pin(logs::download_log(call, client, session.clone())).await,
        ("POST", "action") => Box::pin(actions::handle_action(call, client, account)).await,
        (method, _) => {
            Err(ApiError::not_found(format!("the dashboard has no route {method} /ui/api/{path}")))
        }
    }
}

impl ApiCall {
    fn optional_param<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>, ApiError> {
        let text = self.parameters.get(name).filter(|text| !text.is_empty());
        let invalid = |error| ApiError::bad_request(format!("invalid parameter {name}: {error}"));
        text.map(|text| text.parse().map_err(invalid)).transpose()
    }

    fn required_param<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T, ApiError> {
        self.optional_param(name)?
            .ok_or_else(|| ApiError::bad_request(format!("the parameter {name} is missing")))
    }

    fn json_body<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        serde_json::from_slice(self.request.body())
            .map_err(|error| ApiError::bad_request(format!("invalid request body: {error}")))
    }
}

fn json_response(document: impl Serialize) -> ApiResult {
    Ok(http::json_response(StatusCode::OK, &serde_json::json!(document)).map(HttpBody::from))
}
