//! What machines' agents tell of their machines over HTTP.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use nix::unistd::{AccessFlags, access};
use reqwest::{ClientBuilder, Response};
use serde::Deserialize;
use url::Url;

use crate::client::ClientError;
use crate::client::request::Problem;
use crate::config::{ClientSettings, ClientTls};
use crate::ids::MachineId;
use crate::model::machine::MachineInfo;
use crate::trust;
use crate::trust::authority::{STORE_NAME, is_own, machine_host};

/// The socket of this machine's agent (`muster-fleet.socket`).
const SOCKET: &str = "/run/muster/fleet.sock";

/// How long a connection to an agent may take to be made, its handshake included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an agent may say nothing: it gives signs of life more often.
const SILENCE: Duration = Duration::from_secs(15);

/// Longest line of an answer, in bytes. Agents leave out longer ones.
const LONGEST_LINE: usize = 2 << 20;

/// The agents of some machines.
#[derive(Clone, Debug)]
pub struct Agents {
    http: reqwest::Client,
    /// The same through the socket of this machine's.
    here: Option<(MachineId, reqwest::Client)>,
    urls: BTreeMap<MachineId, Url>,
}

/// An answer, line by line.
#[derive(Debug)]
pub struct Lines {
    response: Response,
    /// What has come and was not taken yet.
    waiting: BytesMut,
}

/// How agents refuse.
#[derive(Deserialize)]
struct Refusal {
    error: Reason,
}

#[derive(Deserialize)]
struct Reason {
    message: String,
}

impl Agents {
    /// Prepares to ask the agents of `machines` with the certificate that the store is shown; that of the machine `here` through its socket, if
    /// that may be opened. They hear no password: each machine says itself where it is asked, and may be a thief's.
    ///
    /// # Errors
    /// `Setup`.
    pub fn new<'a>(
        settings: &ClientSettings,
        machines: impl IntoIterator<Item = (&'a MachineId, &'a MachineInfo)>,
        here: Option<MachineId>,
    ) -> Result<Self, ClientError> {
        let setup = |problem: String| ClientError::Setup { problem };
        // The name of the store is none of theirs.
        let tls = ClientTls { server_name: None, ..settings.tls.clone() };
        let tls = trust::Client::new(&tls).map_err(|error| setup(error.to_string()))?;
        let builder = || -> Result<ClientBuilder, ClientError> {
            let http = crate::client::http::builder(&tls, true);
            let http = http.connect_timeout(CONNECT_TIMEOUT).read_timeout(SILENCE);
            Ok(http)
        };
        let build = |builder: ClientBuilder| {
            builder.build().map_err(|error| ClientError::Setup { problem: error.to_string() })
        };
        let trusted = settings.tls.trusted_ca_file.as_ref();
        let is_own = settings.tls.server_name.as_deref() == Some(STORE_NAME)
            || trusted.is_some_and(|file| std::fs::read_to_string(file).is_ok_and(|text| is_own(&text)));
        let (mut http, mut urls) = (builder()?, BTreeMap::new());
        for (id, info) in machines {
            let Some(mut url) = info.api.as_deref().and_then(|text| Url::parse(text).ok()) else { continue };
            // Certificates of the cluster's own authority name a machine by its id.
            let address =
                url.host_str().and_then(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
            if let Some(address) = address.filter(|_| is_own && url.scheme() == "https") {
                let host = machine_host(id);
                http = http.resolve(&host, SocketAddr::new(address, 0));
                url.set_host(Some(&host)).map_err(|error| setup(error.to_string()))?;
            }
            urls.insert(id.clone(), url);
        }
        let may_open = access(SOCKET, AccessFlags::R_OK | AccessFlags::W_OK);
        let here = match here.filter(|_| may_open.is_ok()) {
            Some(id) => Some((id, build(builder()?.unix_socket(Path::new(SOCKET)))?)),
            None => None,
        };
        Ok(Self { http: build(http)?, here, urls })
    }

    /// Whether a machine's agent can be asked from here at all.
    pub fn can_ask(&self, machine: &MachineId) -> bool {
        self.is_here(machine) || self.urls.contains_key(machine)
    }

    fn is_here(&self, machine: &MachineId) -> bool {
        self.here.as_ref().is_some_and(|(here, _)| here == machine)
    }

    /// Asks a machine's agent for a page, such as `journal`, with these parameters.
    ///
    /// # Errors
    /// It cannot be asked, or refuses; for people.
    pub async fn get(
        &self,
        machine: &MachineId,
        page: &str,
        parameters: &[(&str, String)],
    ) -> Result<Lines, String> {
        let (http, mut url) = match (&self.here, self.urls.get(machine)) {
            (Some((here, http)), _) if here == machine => {
                (http, Url::parse("http://agent").map_err(|error| error.to_string())?)
            }
            (_, Some(url)) => (&self.http, url.clone()),
            (_, None) => {
                return Err(
                    "its agent does not answer over the network: see [agent] listen in muster-agent(8)"
                        .into(),
                );
            }
        };
        url.set_path(&format!("/muster/v1/{page}"));
        url.query_pairs_mut().extend_pairs(parameters);
        let failed = |error: reqwest::Error| {
            let is_shut_out = trust::is_shut_out(&error);
            let advice = ": machines are told no password, and muster user cert makes a certificate";
            Problem::from_http(error).text + if is_shut_out { advice } else { "" }
        };
        let response = http.get(url).send().await.map_err(failed)?;
        if response.status().is_success() {
            return Ok(Lines { response, waiting: BytesMut::new() });
        }
        let status = response.status();
        let text = response.text().await.unwrap_or_default();
        Err(serde_json::from_str::<Refusal>(&text)
            .map_or_else(|_| format!("status {status}"), |refusal| refusal.error.message))
    }
}

impl Lines {
    /// The next line, without its end; `None` when the answer is over. Empty lines are signs of life. May be dropped and called again at any
    /// time.
    ///
    /// # Errors
    /// The connection broke off, for people.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        let mut looked = 0;
        loop {
            if let Some(end) = self.waiting[looked..].iter().position(|byte| *byte == b'\n') {
                let line = self.waiting.split_to(looked + end).freeze();
                self.waiting.advance(1);
                return Ok(Some(line));
            }
            looked = self.waiting.len();
            if looked > LONGEST_LINE {
                return Err(format!("it sends a line of more than {LONGEST_LINE} bytes"));
            }
            match self.response.chunk().await.map_err(|error| Problem::from_http(error).text)? {
                Some(bytes) => self.waiting.extend_from_slice(&bytes),
                None if self.waiting.is_empty() => return Ok(None),
                None => return Ok(Some(self.waiting.split().freeze())),
            }
        }
    }

    /// Everything that is left of the answer.
    ///
    /// # Errors
    /// As [`Lines::next`].
    pub async fn rest(mut self) -> Result<String, String> {
        let mut text = Vec::new();
        while let Some(line) = self.next().await? {
            text.extend_from_slice(&line);
            text.push(b'\n');
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}
