//! Serves the agent's API on its own thread. Requests and listener failures therefore cannot delay unit management or
//! the TTL refreshes that keep this machine registered.

use std::io;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use muster_base::ids::MachineId;
use muster_base::util::backoff::Backoff;
use muster_base::util::error_chain::format_error_chain;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError};
use muster_config::{ClientSettings, ListenUrlWithTls, ListenerKind};
use muster_daemon::http::{HttpServer, HttpServerError};

use super::AgentApi;
use crate::AgentMetrics;
use crate::units::files::AgentFiles;

const START_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

pub struct AgentApiServer {
    /// Unix sockets that are already listening.
    pub sockets: Vec<UnixListener>,
    /// Network address to listen on, with its TLS settings.
    pub listen: Option<ListenUrlWithTls>,
    /// Store client settings with this machine's identity.
    pub machine_settings: ClientSettings,
    /// Store client settings that the `muster` CLI uses on this machine.
    pub cli_settings: ClientSettings,
    pub metrics: Arc<AgentMetrics>,
    pub machine_id: MachineId,
    pub files: AgentFiles,
    pub state_directory: PathBuf,
}

impl AgentApiServer {
    /// Starts the API thread, which runs until the process exits.
    pub fn spawn(self) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = move || runtime.block_on(self.serve());
        std::thread::Builder::new().name("api".into()).spawn(serve).map(drop)
    }

    async fn serve(self) {
        let Self {
            sockets,
            listen,
            machine_settings,
            cli_settings,
            metrics,
            machine_id,
            files,
            state_directory,
        } = self;
        if sockets.is_empty() && listen.is_none() {
            return;
        }
        let tls = listen.as_ref().and_then(|(_, tls)| tls.as_ref());
        let ca_file = tls.and_then(|tls| tls.trusted_ca_file.clone());
        let open =
            async || AgentApi::new(Client::new(&machine_settings)?, cli_settings.clone(), ca_file.clone());
        let Ok(api) = START_BACKOFF.retry(open, start_error_logger::<ClientError>()).await;
        let identity = &cli_settings.tls.identity;
        let api = Arc::new(
            api.with_machine(machine_id, files, state_directory)
                .with_metrics(metrics, identity.is_some() && *identity != machine_settings.tls.identity),
        );
        let mut serving = JoinSet::new();
        for socket in sockets {
            match HttpServer::from_unix_listener(socket) {
                Ok(server) => drop(serving.spawn(api.clone().serve(server))),
                Err(error) => tracing::error!(%error, "cannot serve the agent API on a Unix socket"),
            }
        }
        if let Some((url, tls)) = listen {
            let open = async || HttpServer::bind(&url, tls.as_ref(), ListenerKind::Agent).await;
            let Ok(server) = START_BACKOFF.retry(open, start_error_logger::<HttpServerError>()).await;
            tracing::info!(%url, "agent API is listening");
            serving.spawn(api.clone().serve(server));
        }
        while serving.join_next().await.is_some() {}
    }
}

/// Returns the error callback for the retry loop that starts the API server. The callback logs each distinct error once
/// and always requests another attempt.
fn start_error_logger<E: std::error::Error>() -> impl Fn(E) -> Result<(), !> {
    let error_log = LogThrottle::log_once_until_reset();
    move |error| {
        let reason = format_error_chain(&error);
        if error_log.should_log(&reason).is_some() {
            tracing::error!(error = %reason, "cannot start the agent API; retrying");
        }
        Ok(())
    }
}
