//! fleet's API as fleetctl asks it: this program answers itself, by the store, unless another server is named.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request};
use serde::Deserialize;
use serde_json::Value;
use url::Url;

use super::line::Line;
use crate::agent::api::Api;
use crate::agent::api::fleet::entity::Unit;
use crate::cli::Failure;
use crate::cli::terminal::this_machine;
use crate::client::{Agents, Client, GetOptions, exchange};
use crate::config::{ClientFragment, ClientSettings, ClientTls, ClientTlsFragment, Config};
use crate::ids::{MachineId, UnitName};
use crate::model::machine::MachineInfo;
use crate::model::unit::ScheduleRecord;
use crate::model::{self, MACHINES, MachineKey};
use crate::serve::Peer;

/// Where fleet's own daemon listens, and Muster's agent: what is there is known here as well.
const HERE: [&str; 3] = ["/var/run/fleet.sock", "/run/fleet.sock", "/run/muster/fleet.sock"];

/// Who answers.
pub(super) enum Fleet {
    /// This process.
    Here(Box<Here>),
    /// A server, at a URL or behind a socket.
    There(Box<Server>),
}

/// What this process answers by.
pub(super) struct Here {
    api: Api,
    client: Client,
    settings: ClientSettings,
}

/// A server of fleet's API.
pub(super) struct Server {
    url: Url,
    /// The socket that it is behind.
    socket: Option<PathBuf>,
    tls: ClientTls,
}

/// What a machine's systemd says of a unit.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct State {
    pub name: String,
    #[serde(default)]
    pub hash: String,
    #[serde(rename = "machineID", default)]
    pub machine: String,
    #[serde(rename = "systemdLoadState", default)]
    pub load: String,
    #[serde(rename = "systemdActiveState", default)]
    pub active: String,
    #[serde(rename = "systemdSubState", default)]
    pub sub: String,
}

/// A machine.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Machine {
    pub id: String,
    #[serde(rename = "primaryIP", default)]
    pub address: String,
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
}

impl Fleet {
    /// Who answers, by the flags.
    pub(super) fn open(line: &Line) -> Result<Self, Failure> {
        if let Some(host) = line.flag("tunnel") {
            return Err(Failure::new(format!(
                "--tunnel is not there: run it on that machine: ssh {host} fleetctl …"
            )));
        }
        let endpoint = line.flag("endpoint");
        let by_store = line.flag("driver").is_some_and(|driver| driver.eq_ignore_ascii_case("etcd"));
        if let Some(endpoint) = endpoint.as_deref().filter(|_| !by_store) {
            let path =
                endpoint.strip_prefix("unix://").or_else(|| endpoint.starts_with('/').then_some(endpoint));
            if let Some(path) = path.filter(|path| !HERE.contains(path)) {
                let url = Url::parse("http://fleet/").map_err(Failure::new)?;
                let (socket, tls) = (Some(path.into()), ClientTls::default());
                return Ok(Self::There(Box::new(Server { url, socket, tls })));
            }
            if path.is_none() {
                let whole =
                    if endpoint.contains("://") { endpoint.into() } else { format!("http://{endpoint}") };
                let url = crate::config::parse_url(&whole)
                    .map_err(|error| Failure::new(format!("{endpoint}: {error}")))?;
                let tls = tls(line).unwrap_or_default().try_into()?;
                return Ok(Self::There(Box::new(Server { url, socket: None, tls })));
            }
        }
        let settings = settings(line, endpoint.filter(|_| by_store))?;
        let client = Client::new(&settings).map_err(Failure::new)?;
        let api = Api::new(client.clone(), settings.clone(), None).map_err(Failure::new)?;
        Ok(Self::Here(Box::new(Here { api, client, settings })))
    }

    /// Asks; the answer's document, `Null` if it has none, or `None` for 404.
    pub(super) async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, Failure> {
        // A backslash, which units' names may have, is no part of a path as it stands.
        let path = format!("/fleet/v1/{path}").replace('\\', "%5C");
        let text = body.map(Value::to_string).unwrap_or_default();
        let (status, text) = match self {
            Self::Here(here) => {
                let request =
                    Request::builder().method(method).uri(path).header(CONTENT_TYPE, "application/json");
                let mut request = request.body(Bytes::from(text)).map_err(Failure::new)?;
                request.extensions_mut().insert(Peer::Socket);
                let answer = here.api.answer(&request).await;
                (answer.status().as_u16(), answer.into_body())
            }
            Self::There(server) => {
                let url = server.url.join(&path).map_err(Failure::new)?;
                exchange(method, &url, server.socket.as_deref(), &server.tls, text)
                    .await
                    .map_err(Failure::new)?
            }
        };
        let document: Value =
            if text.is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap_or_default() };
        match status {
            200..300 => Ok(Some(document)),
            404 => Ok(None),
            // The words of the library that fleetctl asks with.
            _ => {
                let message = document["error"]["message"].as_str().unwrap_or(text.trim());
                Err(Failure::new(format!("googleapi: Error {status}: {message}")))
            }
        }
    }

    /// All things of a list.
    async fn all<T: for<'a> Deserialize<'a>>(&self, list: &str) -> Result<Vec<T>, Failure> {
        let (mut all, mut path) = (Vec::new(), list.to_string());
        loop {
            let mut page = self.ask(Method::GET, &path, None).await?.unwrap_or_default();
            let things = if list == "state" { "states" } else { list };
            if let Value::Array(things) = page[things].take() {
                for thing in things {
                    all.push(serde_json::from_value(thing).map_err(Failure::new)?);
                }
            }
            match page["nextPageToken"].as_str() {
                Some(token) if !token.is_empty() => path = format!("{list}?nextPageToken={token}"),
                _ => return Ok(all),
            }
        }
    }

    pub(super) async fn units(&self) -> Result<Vec<Unit>, Failure> {
        self.all("units").await
    }

    pub(super) async fn states(&self) -> Result<Vec<State>, Failure> {
        self.all("state").await
    }

    pub(super) async fn machines(&self) -> Result<Vec<Machine>, Failure> {
        self.all("machines").await
    }

    pub(super) async fn unit(&self, name: &UnitName) -> Result<Option<Unit>, Failure> {
        self.one(&format!("units/{name}")).await
    }

    pub(super) async fn state(&self, name: &UnitName) -> Result<Option<State>, Failure> {
        self.one(&format!("state/{name}")).await
    }

    async fn one<T: for<'a> Deserialize<'a>>(&self, path: &str) -> Result<Option<T>, Failure> {
        let found = self.ask(Method::GET, path, None).await?;
        found.map(|thing| serde_json::from_value(thing).map_err(Failure::new)).transpose()
    }

    /// Changes a unit.
    pub(super) async fn put(&self, name: &UnitName, wish: &Value) -> Result<(), Failure> {
        match self.ask(Method::PUT, &format!("units/{name}"), Some(wish)).await? {
            Some(_) => Ok(()),
            None => Err(Failure::new(format!("{name} has gone"))),
        }
    }

    /// Why a unit has no machine, as far as that can be known here: fleet's API has no words for it.
    pub(super) async fn reason(&self, name: &UnitName) -> Option<String> {
        let Self::Here(here) = self else { return None };
        let answer = here.client.get(&model::schedule(name), &GetOptions::linearizable()).await.ok()?;
        let record: ScheduleRecord = serde_json::from_str(&answer.node.value?).ok()?;
        record.machine.is_none().then_some(record.reason)
    }
}

impl Fleet {
    /// Those who tell what their machines know, if they can be found by the store.
    pub(super) async fn agents(&self) -> Option<Agents> {
        let Self::Here(here) = self else { return None };
        let machines = here.client.tree(MACHINES).await.ok()?;
        let infos = machines.files.iter().filter_map(|(key, file)| match model::machine_key(key) {
            Some((id, MachineKey::Info)) => {
                Some((id, serde_json::from_str::<MachineInfo>(&file.value).ok()?))
            }
            _ => None,
        });
        let infos: BTreeMap<MachineId, MachineInfo> = infos.collect();
        Agents::new(&here.settings, &infos, this_machine::or_this(None).ok()).ok()
    }
}

/// How the store is reached: as the machine's configuration says, but for what the flags name.
fn settings(line: &Line, endpoint: Option<String>) -> Result<ClientSettings, Failure> {
    let mut fragment: ClientFragment = Config::usual()?.section()?;
    if let Some(endpoint) = endpoint {
        fragment.endpoints = Some(endpoint.split(',').map(str::to_string).collect());
    }
    fragment.tls = tls(line).or(fragment.tls);
    Ok(fragment.try_into()?)
}

/// What the flags say of TLS, if anything.
fn tls(line: &Line) -> Option<ClientTlsFragment> {
    let file = |name: &str, old: &str| line.flag(name).or_else(|| line.flag(old)).map(PathBuf::from);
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
