//! Serves the API on its own thread, so that requests and listener failures delay neither presence refreshes nor units.

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::AgentApi;
use crate::agent::AgentMetrics;
use crate::chain::format_error_chain;
use crate::client::{Client, ClientError};
use crate::config::{ClientSettings, ListenAddress, ListenerKind};
use crate::serve::{HttpServer, HttpServerError};

const RETRY_DELAY: Duration = Duration::from_secs(10);

pub struct AgentApiServer {
    /// Unix sockets that are already listening.
    pub sockets: Vec<UnixListener>,
    /// Network address to listen on, with its TLS settings.
    pub listen: Option<ListenAddress>,
    /// Store client settings with this machine's identity.
    pub machine: ClientSettings,
    /// Store client settings that the `muster` CLI uses on this machine.
    pub cli: ClientSettings,
    pub metrics: Arc<AgentMetrics>,
}

impl AgentApiServer {
    /// Starts the API thread, which runs until the process exits.
    pub fn spawn(self) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = move || runtime.block_on(self.serve());
        std::thread::Builder::new().name("api".into()).spawn(serve).map(drop)
    }

    async fn serve(self) {
        let Self { sockets, listen, machine, cli, metrics } = self;
        if sockets.is_empty() && listen.is_none() {
            return;
        }
        let tls = listen.as_ref().and_then(|(_, tls)| tls.as_ref());
        let authorities = tls.and_then(|tls| tls.trusted_ca_file.clone());
        let open = async || AgentApi::new(Client::new(&machine)?, cli.clone(), authorities.clone());
        let api = Arc::new(retry_until_ok::<_, ClientError>(open).await.with_metrics(metrics));
        let mut serving = JoinSet::new();
        for socket in sockets {
            match HttpServer::from_unix_listener(socket) {
                Ok(server) => drop(serving.spawn(api.clone().serve(server))),
                Err(error) => tracing::error!(%error, "cannot serve the agent API on a Unix socket"),
            }
        }
        if let Some((url, tls)) = listen {
            let open = async || HttpServer::bind(&url, tls.as_ref(), ListenerKind::Agent).await;
            let server = retry_until_ok::<_, HttpServerError>(open).await;
            tracing::info!(%url, "agent API is listening");
            serving.spawn(api.clone().serve(server));
        }
        while serving.join_next().await.is_some() {}
    }
}

/// Retries `attempt` until it succeeds. Logs an error only if it differs from the previous one.
async fn retry_until_ok<T, E: std::error::Error>(attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let mut last_logged = String::new();
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => {
                let reason = format_error_chain(&error);
                if last_logged != reason {
                    tracing::error!(error = %reason, "cannot start the agent API; retrying");
                    last_logged = reason;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
