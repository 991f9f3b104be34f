//! Renews this machine's certificates and follows CA rotations. The agent does this because it runs on every machine and
//! may write the files.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use muster_base::clock::wall_time;
use muster_base::util::backoff::Backoff;
use muster_base::util::error_chain::format_error_chain;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, KeyWatch};
use muster_enrollment::{
    EnrollmentDir, EnrollmentError, EnrollmentFile, LocalCertificate, sync_certificates,
};
use muster_model::records::certificate::CA_RECORD_KEY;
use muster_systemd::Bus;
use muster_systemd::transient::{self, TransientCommand, TransientUnitOutcome};

use super::facts;

/// Interval at which the agent checks whether this machine's certificates need renewal, for example because its IP
/// addresses have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// First delay after a failed certificate check. The delay doubles after each failure, up to [`CHECK_INTERVAL`].
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);

const MAX_WATCH_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Command that fetches the CA's private key on a store member. The command runs outside the agent, because the agent
/// cannot access the TPM or host key that encrypts the CA key.
const FETCH_CA_KEY_COMMAND: [&str; 3] = ["/usr/bin/muster", "cert", "key"];

/// Interval at which a store member fetches the CA's private key again, in case the member lost the key in a restart.
const CA_KEY_FETCH_INTERVAL: Duration = Duration::from_secs(60 * 60);

const CA_KEY_FETCH_TIMEOUT: Duration = Duration::from_secs(60);

struct CertificateRenewer {
    directory: EnrollmentDir,
    client: Client,
    hostname: String,
    /// PEM certificates of the CAs whose keys were last fetched, and the time of that fetch.
    ca_keys_fetched: Option<(String, Instant)>,
    error_log: LogThrottle<String>,
    backoff: Backoff,
}

/// Renews this machine's certificates when they are due, until `stop` is cancelled. Does nothing if the machine has no
/// certificates from the cluster's CA.
pub async fn renew_until_stopped(client: Client, hostname: String, stop: CancellationToken) {
    let Ok(directory) = EnrollmentDir::system() else { return };
    let mut renewer = CertificateRenewer {
        directory,
        client,
        hostname,
        ca_keys_fetched: None,
        error_log: LogThrottle::log_once_until_reset(),
        backoff: Backoff::new(MIN_RETRY_DELAY, CHECK_INTERVAL),
    };
    while stop.run_until_cancelled(renewer.renew_and_wait()).await.is_some() {}
}

pub async fn watch_ca_record(client: &Client) -> Result<KeyWatch, ClientError> {
    let mut ca_watch = client.watch(CA_RECORD_KEY, false, None);
    ca_watch.start().await.map(|()| ca_watch)
}

/// Waits until the CA may have changed. A watch that has failed, as after a restore, may have missed a change, so the
/// wait then ends as soon as a new one can be opened.
async fn wait_for_ca_change(client: &Client, ca_watch: Result<KeyWatch, ClientError>) {
    let Err(error) = async { ca_watch?.next().await }.await else { return };
    if error.is_denied() {
        tracing::warn!(%error, "cannot watch for CA changes; polling every 5 minutes");
    }
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_WATCH_RETRY_DELAY);
    loop {
        backoff.wait().await;
        if watch_ca_record(client).await.is_ok() {
            return;
        }
    }
}

impl CertificateRenewer {
    /// Checks the certificates once, then waits until the CA changes or the next check is due.
    async fn renew_and_wait(&mut self) {
        if matches!(LocalCertificate::load_all(&self.directory), Ok(certificates) if certificates.is_empty())
        {
            return tokio::time::sleep(CHECK_INTERVAL).await;
        }
        // Start the watch before the check, so that no change is missed.
        let ca_watch = watch_ca_record(&self.client).await;
        let delay = match self.update_certificates().await {
            Ok(()) => {
                self.error_log.reset();
                self.backoff.reset();
                CHECK_INTERVAL
            }
            Err(error) => {
                let message = format_error_chain(&error);
                if self.error_log.should_log(&message).is_some() {
                    tracing::warn!(error = message, "cannot update this machine's certificates; retrying");
                }
                self.backoff.next_delay()
            }
        };
        if tokio::time::timeout(delay, wait_for_ca_change(&self.client, ca_watch)).await.is_ok() {
            self.backoff.reset();
        }
    }

    async fn update_certificates(&mut self) -> Result<(), EnrollmentError> {
        let addresses: Vec<IpAddr> =
            facts::routable_addresses().iter().filter_map(|address| address.parse().ok()).collect();
        let endpoints = self.client.endpoints();
        let trusted =
            sync_certificates(&self.directory, &endpoints, &self.hostname, &addresses, wall_time()).await?;
        if self.directory.read(EnrollmentFile::Store)?.is_some() {
            self.fetch_ca_keys(trusted).await
        } else {
            Ok(())
        }
    }

    /// Ensures that this store member has the private key of each CA in `trusted` (PEM certificates), and no other CA
    /// keys.
    async fn fetch_ca_keys(&mut self, trusted: String) -> Result<(), EnrollmentError> {
        let is_known =
            |(known, since): &(String, Instant)| *known == trusted && since.elapsed() < CA_KEY_FETCH_INTERVAL;
        if self.ca_keys_fetched.as_ref().is_some_and(is_known) {
            return Ok(());
        }
        let command = TransientCommand::new(
            "certificates",
            FETCH_CA_KEY_COMMAND.map(String::from).into(),
            CA_KEY_FETCH_TIMEOUT,
        );
        match transient::run(&Bus::system(), &command).await {
            Ok(TransientUnitOutcome::Exited(0)) => {
                self.ca_keys_fetched = Some((trusted, Instant::now()));
                Ok(())
            }
            Ok(outcome) => {
                Err(EnrollmentError::KeyCommand(format!("the command that fetches the key {outcome}")))
            }
            Err(error) => Err(EnrollmentError::KeyCommand(format_error_chain(&error))),
        }
    }
}
