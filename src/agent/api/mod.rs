//! What an agent answers over HTTP: fleet's API, by which fleet's own clients and programs written for it drive the cluster's units, and
//! what only this machine knows: its journal and what its systemd says of units.

mod barring;
mod clients;
pub mod fleet;
mod host;
mod journal;

pub use host::Host;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use hyper::{Request, Response, StatusCode};
use tokio::sync::Semaphore;

use crate::agent::Metrics;
use crate::client::{Client, ClientError};
use crate::config::ClientSettings;
use crate::serve::{self, Content, Door};

use clients::Clients;
use fleet::Pages;

/// What answers need.
pub struct Api {
    clients: Arc<Clients>,
    pages: Pages,
    /// So many read the journal at a time.
    readers: Arc<Semaphore>,
    metrics: Option<Arc<Metrics>>,
}

impl Api {
    /// Answers by what the store says to `machine`, and changes it as whoever `person` names: those who use the commands here. Whoever comes
    /// over a network has a certificate of one of the `authorities`, a file.
    ///
    /// # Errors
    /// `Setup`.
    pub fn new(
        machine: Client,
        person: ClientSettings,
        authorities: Option<PathBuf>,
    ) -> Result<Self, ClientError> {
        let readers = Arc::new(Semaphore::new(journal::READERS));
        Ok(Self {
            clients: Arc::new(Clients::new(machine, person, authorities)?),
            pages: Pages::default(),
            readers,
            metrics: None,
        })
    }

    /// Answers `/metrics` with these as well.
    pub fn with_metrics(self, metrics: Arc<Metrics>) -> Self {
        Self { metrics: Some(metrics), ..self }
    }

    /// Answers one request of fleet's API.
    pub async fn answer(&self, request: &Request<Bytes>) -> Response<String> {
        fleet::answer(self, request).await
    }

    /// Answers what comes in until it is dropped.
    pub async fn serve(self: Arc<Self>, door: Door) {
        let never = door.for_large_bodies().serve(move |request| {
            let api = self.clone();
            async move {
                if let Some(metrics) = api.metrics.as_ref().filter(|_| request.uri().path() == "/metrics") {
                    return api.figures(metrics, &request).await.map(Content::from);
                }
                match journal::answer(&api, &request).await {
                    Some(answer) => answer,
                    None => api.answer(&request).await.map(Content::from),
                }
            }
        });
        match never.await {}
    }

    /// What Prometheus asks for, also when the store is away.
    async fn figures(&self, metrics: &Metrics, request: &Request<Bytes>) -> Response<String> {
        if let Some(shown) = clients::shown(request) {
            let outcome = self.clients.barring.expect_good(shown).await;
            if let Err(problem) = outcome
                && problem.status == StatusCode::FORBIDDEN
            {
                return problem.answer();
            }
        }
        match metrics.text() {
            Ok(text) => serve::page(StatusCode::OK, text),
            Err(error) => serve::page(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }
}
