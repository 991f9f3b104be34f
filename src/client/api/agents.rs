//! Client for the agents' HTTP API.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use nix::unistd::{AccessFlags, access};
use reqwest::{ClientBuilder, Response};
use serde::Deserialize;
use tokio_util::bytes::{Buf, Bytes, BytesMut};
use url::Url;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_config::{ClientSettings, ClientTls};
use muster_model::records::machine::MachineInfo;
use muster_trust as trust;
use muster_trust::authority::{STORE_DNS_NAME, is_cluster_ca, machine_dns_name};

use crate::ClientError;
use crate::request::RequestFailure;

/// The socket of this machine's agent (`muster-fleet.socket`).
const LOCAL_AGENT_SOCKET: &str = "/run/muster/fleet.sock";

/// Timeout for connecting to an agent, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time to wait for more data in an agent's response. Agents send keep-alive lines at a shorter interval, so an
/// idle stream does not time out.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum length of one line in an agent's response. Agents never send longer lines.
const MAX_LINE_BYTES: usize = 2 << 20;

/// Limit on the units in one request to the route `statuses`.
pub const MAX_UNITS_PER_STATUS_REQUEST: usize = 500;

/// Approximate limit on the length of their names together, well within that of a request's head.
const MAX_STATUS_QUERY_BYTES: usize = 12 << 10;

/// HTTP client for the agents of a set of machines.
#[derive(Clone, Debug)]
pub struct AgentClient {
    http: reqwest::Client,
    /// The local machine's id and a client for its agent's Unix socket.
    local_agent: Option<(MachineId, reqwest::Client)>,
    urls: BTreeMap<MachineId, Url>,
}

/// A response body that is read line by line.
#[derive(Debug)]
pub struct ResponseLineReader {
    response: Response,
    /// Received bytes that have not been returned yet.
    buffer: BytesMut,
}

/// An agent's answer about one unit.
#[derive(Deserialize)]
struct UnitStatusText {
    unit: UnitName,
    #[serde(default)]
    text: String,
    error: Option<String>,
}

#[derive(Deserialize)]
struct AgentErrorBody {
    error: AgentErrorMessage,
}

#[derive(Deserialize)]
struct AgentErrorMessage {
    message: String,
}

impl AgentClient {
    /// Creates a client for the agents of `machines`. It authenticates with the client certificate in `settings`. The
    /// agent of the local machine, `local_id`, is reached through its Unix socket if that is accessible.
    ///
    /// Passwords are never sent to agents, because a compromised machine could collect them.
    pub fn new<'a>(
        settings: &ClientSettings,
        machines: impl IntoIterator<Item = (&'a MachineId, &'a MachineInfo)>,
        local_id: Option<MachineId>,
    ) -> Result<Self, ClientError> {
        Self::with_read_timeout(settings, machines, local_id, READ_TIMEOUT)
    }

    /// Like [`Self::new`], for responses that have no keep-alive lines.
    pub fn with_read_timeout<'a>(
        settings: &ClientSettings,
        machines: impl IntoIterator<Item = (&'a MachineId, &'a MachineInfo)>,
        local_id: Option<MachineId>,
        read_timeout: Duration,
    ) -> Result<Self, ClientError> {
        let setup_error = |problem: String| ClientError::Setup { problem };
        // The store's server name does not apply to agents.
        let tls = ClientTls { server_name: None, ..settings.tls.clone() };
        let tls = trust::TlsClient::new(&tls).map_err(|error| setup_error(error.to_string()))?;
        // With this scheme the client resolves the names below itself, and gives the proxy an address.
        let proxy =
            settings.proxy.clone().and_then(|mut proxy| proxy.set_scheme("socks5").ok().map(|()| proxy));
        let builder = || -> Result<ClientBuilder, ClientError> {
            let http = crate::http::with_proxy(crate::http::builder(&tls, true), proxy.clone());
            let http = http.connect_timeout(CONNECT_TIMEOUT).read_timeout(read_timeout);
            Ok(http)
        };
        let build = |builder: ClientBuilder| {
            builder.build().map_err(|error| ClientError::Setup { problem: error.to_string() })
        };
        let ca_file = settings.tls.trusted_ca_file.as_ref();
        let uses_builtin_ca = settings.tls.server_name.as_deref() == Some(STORE_DNS_NAME)
            || ca_file.is_some_and(|file| {
                limited_read::text_file(file, MAX_SMALL_FILE_BYTES).is_ok_and(|text| is_cluster_ca(&text))
            });
        let (mut http, mut urls) = (builder()?, BTreeMap::new());
        for (id, info) in machines {
            let Some(mut url) = info.api_url.as_deref().and_then(|text| Url::parse(text).ok()) else {
                continue;
            };
            // A certificate from the built-in CA contains a host name derived from the machine id. Connect under that
            // name, and resolve the name to the agent's IP address.
            let address =
                url.host_str().and_then(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
            if let Some(address) = address.filter(|_| uses_builtin_ca && url.scheme() == "https") {
                let host = machine_dns_name(id);
                http = http.resolve(&host, SocketAddr::new(address, 0));
                url.set_host(Some(&host)).map_err(|error| setup_error(error.to_string()))?;
            }
            urls.insert(id.clone(), url);
        }
        let may_open = access(LOCAL_AGENT_SOCKET, AccessFlags::R_OK | AccessFlags::W_OK);
        let local_id = match local_id.filter(|_| may_open.is_ok()) {
            Some(id) => Some((id, build(builder()?.unix_socket(Path::new(LOCAL_AGENT_SOCKET)))?)),
            None => None,
        };
        Ok(Self { http: build(http)?, local_agent: local_id, urls })
    }

    /// Returns whether a URL or a local socket is known for the machine's agent.
    pub fn has_address(&self, machine: &MachineId) -> bool {
        self.is_local(machine) || self.urls.contains_key(machine)
    }

    fn is_local(&self, machine: &MachineId) -> bool {
        self.local_agent.as_ref().is_some_and(|(local_id, _)| local_id == machine)
    }

    /// Sends a GET request to a machine's agent for a path below `/muster/v1/`, such as `journal`. Errors are
    /// human-readable.
    pub async fn get(
        &self,
        machine: &MachineId,
        route: &str,
        parameters: &[(&str, String)],
    ) -> Result<ResponseLineReader, String> {
        let (http, mut url) = self.route_url(machine, route)?;
        url.query_pairs_mut().extend_pairs(parameters);
        Self::send(http.get(url)).await
    }

    /// Returns the output of `systemctl status` for each of `units`, or why it is missing.
    pub async fn status_texts(
        &self,
        machine: &MachineId,
        units: &[UnitName],
    ) -> BTreeMap<UnitName, Result<String, String>> {
        let longest = units.iter().map(|unit| unit.as_str().len()).max().unwrap_or_default();
        let mut texts = BTreeMap::new();
        for units in units.chunks(
            (MAX_STATUS_QUERY_BYTES / (longest + "&unit=%40".len())).min(MAX_UNITS_PER_STATUS_REQUEST),
        ) {
            let outcome = self.read_status_texts(machine, units, &mut texts).await;
            for unit in units {
                texts
                    .entry(unit.clone())
                    .or_insert_with(|| outcome.clone().and(Err("its answer ended early".into())));
            }
        }
        texts
    }

    async fn read_status_texts(
        &self,
        machine: &MachineId,
        units: &[UnitName],
        texts: &mut BTreeMap<UnitName, Result<String, String>>,
    ) -> Result<(), String> {
        let parameters = Vec::from_iter(units.iter().map(|unit| ("unit", unit.to_string())));
        let mut lines = self.get(machine, "statuses", &parameters).await?;
        for _ in units {
            let Some(line) = lines.next().await? else { break };
            let status: UnitStatusText = serde_json::from_slice(&line).map_err(|error| error.to_string())?;
            if units.contains(&status.unit) {
                texts.insert(status.unit, status.error.map_or(Ok(status.text), Err));
            }
        }
        Ok(())
    }

    /// Like [`Self::get`], over TLS or the local socket only.
    pub async fn get_confidential(
        &self,
        machine: &MachineId,
        route: &str,
        parameters: &[(&str, String)],
    ) -> Result<ResponseLineReader, String> {
        self.confidential_url(machine, route)?;
        self.get(machine, route, parameters).await
    }

    /// Sends confidential data to a machine's agent, over TLS or the local socket only.
    pub async fn put(&self, machine: &MachineId, route: &str, body: Bytes) -> Result<(), String> {
        let (http, url) = self.confidential_url(machine, route)?;
        Self::send(http.put(url).body(body)).await.map(drop)
    }

    fn confidential_url(&self, machine: &MachineId, route: &str) -> Result<(&reqwest::Client, Url), String> {
        let (http, url) = self.route_url(machine, route)?;
        if url.scheme() != "https" && !self.is_local(machine) {
            return Err("its agent listens without TLS".into());
        }
        Ok((http, url))
    }

    fn route_url(&self, machine: &MachineId, route: &str) -> Result<(&reqwest::Client, Url), String> {
        let (http, mut url) = match (&self.local_agent, self.urls.get(machine)) {
            (Some((local_id, http)), _) if local_id == machine => {
                (http, Url::parse("http://agent").map_err(|error| error.to_string())?)
            }
            (_, Some(url)) => (&self.http, url.clone()),
            (_, None) => {
                return Err(
                    "its agent does not listen on the network; see [agent] listen in muster-agent(8)".into(),
                );
            }
        };
        url.set_path(&format!("/muster/v1/{route}"));
        Ok((http, url))
    }

    async fn send(request: reqwest::RequestBuilder) -> Result<ResponseLineReader, String> {
        let describe_error = |error: reqwest::Error| {
            let is_certificate_rejected = trust::is_client_certificate_rejected(&error);
            let advice =
                "; passwords are never sent to agents, so create a certificate with `muster user cert`";
            RequestFailure::from_http(error).text + if is_certificate_rejected { advice } else { "" }
        };
        let response = request.send().await.map_err(describe_error)?;
        if response.status().is_success() {
            return Ok(ResponseLineReader { response, buffer: BytesMut::new() });
        }
        let status = response.status();
        let text = response.text().await.unwrap_or_default();
        Err(serde_json::from_str::<AgentErrorBody>(&text)
            .map_or_else(|_| format!("status {status}"), |body| body.error.message))
    }
}

impl ResponseLineReader {
    /// Returns the next line without its newline, or `None` at the end of the body. Empty lines are keep-alives.
    /// Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        let mut scanned = 0;
        loop {
            if let Some(end) = self.buffer[scanned..].iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(scanned + end).freeze();
                self.buffer.advance(1);
                return Ok(Some(line));
            }
            scanned = self.buffer.len();
            if scanned > MAX_LINE_BYTES {
                return Err(format!("the agent sent a line longer than {MAX_LINE_BYTES} bytes"));
            }
            match self.next_chunk().await? {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Ok(Some(self.buffer.split().freeze())),
            }
        }
    }

    /// Returns the next bytes of a body that is not read by lines.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, String> {
        self.response.chunk().await.map_err(|error| RequestFailure::from_http(error).text)
    }

    pub async fn read_to_end(mut self) -> Result<String, String> {
        const MAX_ANSWER_BYTES: usize = 16 << 20;
        let mut text = Vec::new();
        while let Some(line) = self.next().await? {
            text.extend_from_slice(&line);
            text.push(b'\n');
            if text.len() > MAX_ANSWER_BYTES {
                return Err(format!(
                    "the agent's answer exceeds the limit of {} MiB",
                    MAX_ANSWER_BYTES >> 20
                ));
            }
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}
