//! Client of fleet's API. Requests are served in-process from the store unless the flags name another server.

use std::collections::BTreeMap;
use std::path::PathBuf;

use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request};
use serde::Deserialize;
use serde_json::Value;
use tokio_util::bytes::Bytes;
use url::Url;

use muster_agent::api::AgentApi;
use muster_agent::api::fleet::entity::FleetApiUnit;
use muster_base::ids::UnitName;
use muster_cli::Failure;
use muster_cli::terminal::this_machine;
use muster_client::{AgentClient, Client, GetOptions, send_json_request};
use muster_cluster::machine_infos;
use muster_cluster::read_machine_infos;
use muster_config::{ClientFragment, ClientSettings, ClientTls, ClientTlsFragment, Config};
use muster_daemon::http::HttpPeer;
use muster_model::ActiveState;
use muster_model::records::unit::PlacementRecord;
use muster_model::{self as model};

use super::args::FleetctlArgs;

/// Well-known socket paths of the local fleet API. If `--endpoint` names one of them, the `fleetctl` emulation bypasses
/// the socket and connects to the store.
const LOCAL_SOCKETS: [&str; 3] = ["/var/run/fleet.sock", "/run/fleet.sock", "/run/muster/fleet.sock"];

pub(super) enum FleetClient {
    Local(Box<LocalFleetApi>),
    /// Sends requests to a fleet API server at a URL or Unix socket.
    Remote(Box<RemoteFleetApi>),
}

pub(super) struct LocalFleetApi {
    api: AgentApi,
    client: Client,
    settings: ClientSettings,
}

pub(super) struct RemoteFleetApi {
    url: Url,
    /// Unix socket to connect to instead of the URL's host.
    socket: Option<PathBuf>,
    tls: ClientTls,
}

/// A unit's systemd state on one machine.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct ListedUnitState {
    pub name: String,
    #[serde(default)]
    pub hash: String,
    #[serde(rename = "machineID", default)]
    pub machine: String,
    #[serde(rename = "systemdLoadState", default)]
    pub load: String,
    #[serde(rename = "systemdActiveState", default = "ActiveState::unknown")]
    pub active: ActiveState,
    #[serde(rename = "systemdSubState", default)]
    pub sub: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct ListedMachine {
    pub id: String,
    #[serde(rename = "primaryIP", default)]
    pub address: String,
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
}

impl FleetClient {
    /// Creates a client that either accesses the store directly or calls a fleet API server, depending on `--endpoint`
    /// and `--driver`.
    pub(super) fn open(args: &FleetctlArgs) -> Result<Self, Failure> {
        if let Some(host) = args.flag("tunnel") {
            return Err(Failure::new(format!(
                "--tunnel is not supported; run `ssh {host} fleetctl …` instead"
            )));
        }
        let endpoint = args.flag("endpoint");
        let uses_etcd_driver = args.flag("driver").is_some_and(|driver| driver.eq_ignore_ascii_case("etcd"));
        if let Some(endpoint) = endpoint.as_deref().filter(|_| !uses_etcd_driver) {
            let path =
                endpoint.strip_prefix("unix://").or_else(|| endpoint.starts_with('/').then_some(endpoint));
            if let Some(path) = path.filter(|path| !LOCAL_SOCKETS.contains(path)) {
                let url = Url::parse("http://fleet/")?;
                let (socket, tls) = (Some(path.into()), ClientTls::default());
                return Ok(Self::Remote(Box::new(RemoteFleetApi { url, socket, tls })));
            }
            if path.is_none() {
                let full_url =
                    if endpoint.contains("://") { endpoint.into() } else { format!("http://{endpoint}") };
                let url = muster_config::parse_url(&full_url)
                    .map_err(|error| Failure::new(format!("{endpoint}: {error}")))?;
                let tls = tls_from_flags(args).unwrap_or_default().try_into()?;
                return Ok(Self::Remote(Box::new(RemoteFleetApi { url, socket: None, tls })));
            }
        }
        let settings = build_client_settings(args, endpoint.filter(|_| uses_etcd_driver))?;
        let client = Client::new(&settings)?;
        let api = AgentApi::new(client.clone(), settings.clone(), None)?;
        Ok(Self::Local(Box::new(LocalFleetApi { api, client, settings })))
    }

    /// Sends a request to the fleet API and returns the JSON response body. An empty body yields `Some(Value::Null)`.
    /// HTTP status 404 yields `None`.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, Failure> {
        // Unit names may contain backslashes, which a URL path must escape.
        let path = format!("/fleet/v1/{path}").replace('\\', "%5C");
        let text = body.map(Value::to_string).unwrap_or_default();
        let (status, text) = match self {
            Self::Local(local) => {
                let request =
                    Request::builder().method(method).uri(path).header(CONTENT_TYPE, "application/json");
                let mut request = request.body(Bytes::from(text))?;
                request.extensions_mut().insert(HttpPeer::Socket);
                let response = local.api.handle_fleet_request(&request).await;
                (response.status().as_u16(), response.into_body())
            }
            Self::Remote(server) => {
                let url = server.url.join(&path)?;
                send_json_request(method, &url, server.socket.as_deref(), &server.tls, text).await?
            }
        };
        let document: Value =
            if text.is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap_or_default() };
        match status {
            200..300 => Ok(Some(document)),
            404 => Ok(None),
            // Imitates the error text of fleetctl's HTTP library.
            _ => {
                let message = document["error"]["message"].as_str().unwrap_or(text.trim());
                Err(Failure::new(format!("googleapi: Error {status}: {message}")))
            }
        }
    }

    /// Fetches all items of a paginated fleet API collection, such as `units` or `machines`.
    async fn fetch_collection<T: for<'a> Deserialize<'a>>(&self, list: &str) -> Result<Vec<T>, Failure> {
        let (mut all, mut path) = (Vec::new(), list.to_string());
        loop {
            let mut page = self.request(Method::GET, &path, None).await?.unwrap_or_default();
            let items = if list == "state" { "states" } else { list };
            if let Value::Array(items) = page[items].take() {
                for item in items {
                    all.push(serde_json::from_value(item)?);
                }
            }
            match page["nextPageToken"].as_str() {
                Some(token) if !token.is_empty() => path = format!("{list}?nextPageToken={token}"),
                _ => return Ok(all),
            }
        }
    }

    pub(super) async fn fetch_units(&self) -> Result<Vec<FleetApiUnit>, Failure> {
        self.fetch_collection("units").await
    }

    pub(super) async fn fetch_all_unit_states(&self) -> Result<Vec<ListedUnitState>, Failure> {
        self.fetch_collection("state").await
    }

    pub(super) async fn fetch_machines(&self) -> Result<Vec<ListedMachine>, Failure> {
        self.fetch_collection("machines").await
    }

    pub(super) async fn fetch_unit(&self, name: &UnitName) -> Result<Option<FleetApiUnit>, Failure> {
        self.fetch_resource(&format!("units/{name}")).await
    }

    pub(super) async fn fetch_unit_state(&self, name: &UnitName) -> Result<Option<ListedUnitState>, Failure> {
        self.fetch_resource(&format!("state/{name}")).await
    }

    async fn fetch_resource<T: for<'a> Deserialize<'a>>(&self, path: &str) -> Result<Option<T>, Failure> {
        let found = self.request(Method::GET, path, None).await?;
        found.map(|item| serde_json::from_value(item).map_err(Failure::new)).transpose()
    }

    pub(super) async fn put_unit(&self, name: &UnitName, body: &Value) -> Result<(), Failure> {
        match self.request(Method::PUT, &format!("units/{name}"), Some(body)).await? {
            Some(_) => Ok(()),
            None => Err(Failure::new(format!("unit {name} no longer exists"))),
        }
    }

    /// Returns the scheduler's reason for not placing a unit on any machine. Returns `None` when talking to a remote
    /// server, because fleet's API does not expose the reason.
    pub(super) async fn unplaced_reason(&self, name: &UnitName) -> Option<String> {
        let Self::Local(local) = self else { return None };
        let response =
            local.client.get(&model::placement_key(name), &GetOptions::linearizable()).await.ok()?;
        let record: PlacementRecord = serde_json::from_str(&response.node.value?).ok()?;
        record.machine.is_none().then_some(record.reason)
    }
}

impl FleetClient {
    /// Returns a client for the HTTP APIs of the machines' agents. Returns `None` if this command talks to a remote
    /// fleet server instead of the store.
    pub(super) async fn agent_client(&self) -> Option<AgentClient> {
        let Self::Local(local) = self else { return None };
        let machines = read_machine_infos(&local.client).await.ok()?;
        let infos = machine_infos(&machines.files).to_map();
        AgentClient::new(&local.settings, &infos, this_machine::machine_id_or_local(None).ok()).ok()
    }
}

/// Returns the machine's client settings, overridden by the flags.
fn build_client_settings(args: &FleetctlArgs, endpoint: Option<String>) -> Result<ClientSettings, Failure> {
    let mut fragment: ClientFragment = Config::load_default()?.section()?;
    if let Some(endpoint) = endpoint {
        fragment.endpoints = Some(endpoint.split(',').map(str::to_string).collect());
    }
    fragment.tls = tls_from_flags(args).or(fragment.tls);
    Ok(fragment.try_into()?)
}

/// Returns the TLS settings from the flags, if any.
fn tls_from_flags(args: &FleetctlArgs) -> Option<ClientTlsFragment> {
    let file =
        |name: &str, legacy_name: &str| args.flag(name).or_else(|| args.flag(legacy_name)).map(PathBuf::from);
    let (authority, cert, key) = (
        file("ca-file", "etcd-cafile"),
        file("cert-file", "etcd-certfile"),
        file("key-file", "etcd-keyfile"),
    );
    (authority.is_some() || cert.is_some()).then(|| ClientTlsFragment {
        trusted_ca_file: authority,
        cert_file: cert,
        key_file: key,
        ..ClientTlsFragment::default()
    })
}
