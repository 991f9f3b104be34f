//! Joins this machine to a cluster.

use std::time::{Duration, Instant};

use url::Url;

use muster_base::clock::wall_time;
use muster_client::{Client, ClientError};
use muster_cluster::{EnrolledMachines, Snapshot};
use muster_config::Config;
use muster_enrollment::certificates::{MACHINE_REMOVED_MESSAGE, indicates_machine_removed};
use muster_enrollment::{
    EnrollmentDir, EnrollmentFile, GeneratedConfig, JoiningMemberConfig, MachineRole, has_unedited_config,
    insecure_client_settings, update_endpoints,
};
use muster_model::records::certificate::{CertificateRequests, JoinRequest, JoinResponse};
use muster_model::{MACHINES_DIR, RecordTime};
use muster_trust::authority::PrivateKey;
use muster_trust::fingerprint::Fingerprint;
use muster_trust::token::ParsedJoinToken;

use super::services::{LocalServices, STORE_UNIT};
use super::{MachineSetup, SetupError, failed, parse_urls, promotion};
use crate::resolver;

/// Time for which a failed join request is retried. It must outlast a brief cluster outage. It must also outlast the
/// old registration of a machine that has just rebooted, which blocks the join for up to 10 seconds.
const JOIN_RETRY_TIMEOUT: Duration = Duration::from_secs(20);

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct JoinOutcome {
    /// Whether the machine has only now obtained its certificates.
    pub is_new: bool,
    pub has_store: bool,
    pub is_read_replica: bool,
}

/// Enables the DNS names if `dns` says so, or else if this machine is new and another one has them.
pub async fn join_cluster(
    setup: &MachineSetup,
    token: &ParsedJoinToken,
    dns: Option<bool>,
) -> Result<JoinOutcome, SetupError> {
    let MachineSetup { directory, host, advertised_host, .. } = setup;
    let configured = has_unedited_config(directory)?;

    let services = LocalServices::connect(setup.progress).await?;
    let is_new = obtain_certificates(setup, token).await?;
    if !is_new {
        refresh_saved_endpoints(directory, token).await?;
    }
    let has_store = directory.read(EnrollmentFile::Store)?.is_some();
    if is_new || !configured {
        write_config(setup, token, has_store).await?;
    }
    if is_new {
        report_namesakes(setup, token).await;
    }
    let mut is_read_replica = false;
    if has_store {
        services.start(STORE_UNIT, is_new).await?;
        let endpoint = parse_urls(&[GeneratedConfig::client_url(advertised_host)])?;
        let client = Client::new(&directory.client_settings(endpoint, Some(EnrollmentFile::Root)))?;
        is_read_replica = !promotion::promote_read_replicas(&client, &host.hostname, setup.progress).await?;
        let members = client.members().await?;
        update_endpoints(directory, &members)?;
    }
    // A container that the agent installs keeps its name servers, so the names come first.
    if dns.unwrap_or_else(|| is_new || resolver::require_agent().is_err()) {
        enable_dns(setup, token, dns.is_some()).await?;
    }
    services.start_daemons(is_new).await?;
    Ok(JoinOutcome { is_new, has_store, is_read_replica })
}

async fn enable_dns(
    setup: &MachineSetup,
    token: &ParsedJoinToken,
    is_requested: bool,
) -> Result<(), SetupError> {
    let settings = setup.directory.client_settings(token_endpoints(token)?, Some(EnrollmentFile::Machine));
    let snapshot = Snapshot::load(&Client::new(&settings)?, &[MACHINES_DIR]).await?;
    if !is_requested && !snapshot.machines.all_valid().any(|(id, info)| info.dns && *id != setup.host.id) {
        return Ok(());
    }
    let line = resolver::enable(&Config::load_default()?).map_err(|error| {
        failed(format!("cannot enable the cluster's DNS names: {error}; --no-dns joins without them"))
    })?;
    (setup.progress)(&line);
    Ok(())
}

/// Points out the other machines of this name, which are most likely this one before it was reinstalled. Only a store member
/// may read the certificates; any other machine knows them by their rebootd.
async fn report_namesakes(setup: &MachineSetup, token: &ParsedJoinToken) {
    let MachineSetup { directory, host, progress, .. } = setup;
    let read = async {
        let is_member = directory.read(EnrollmentFile::Root)?.is_some();
        let certificate = if is_member { EnrollmentFile::Root } else { EnrollmentFile::Machine };
        let client = Client::new(&directory.client_settings(token_endpoints(token)?, Some(certificate)))?;
        Ok::<_, SetupError>(EnrolledMachines::load_with_fallback(&client).await?.unrevoked)
    };
    match read.await {
        Ok(machines) => {
            for (id, name) in machines.iter().filter(|(id, name)| **name == host.hostname && **id != host.id)
            {
                let id = id.short();
                progress(&format!(
                    "the cluster has another machine named {name}, {name}/{id}; if this one replaces it, run `muster machine remove {id}`"
                ));
            }
        }
        Err(error) => progress(&format!("cannot look for other machines of this name: {error}")),
    }
}

/// Obtains this machine's certificates from the cluster and saves them. Returns `false` if the machine already has them.
async fn obtain_certificates(setup: &MachineSetup, token: &ParsedJoinToken) -> Result<bool, SetupError> {
    let MachineSetup { directory, progress, .. } = setup;
    let saved_ca = directory.read(EnrollmentFile::Authority)?;
    // Ignore a CA certificate left by a join attempt that obtained no machine certificate.
    let is_free_for_enrollment = directory.is_free_for_enrollment()?;
    if let Some(saved_ca) = saved_ca.filter(|_| !is_free_for_enrollment)
        && token.ca_fingerprint.find_certificate(&saved_ca).is_none()
    {
        return Err(failed(format!(
            "this machine already belongs to another cluster ({} exists): run `muster leave` first",
            directory.path(EnrollmentFile::Authority).display()
        )));
    }
    // The machine certificate is written last, so all other credentials exist if it does.
    if directory.read(EnrollmentFile::Machine)?.is_some() {
        progress("this machine already has its certificates");
        return Ok(false);
    }
    let endpoints = verify_cluster_ca(setup, token).await?;
    let response = request_certificates(setup, token, &endpoints).await?;
    if let Some(store) = &response.store {
        directory.write(EnrollmentFile::Root, &store.root)?;
        directory.write(EnrollmentFile::Store, &store.store)?;
        let key = Client::new(&directory.client_settings(endpoints, Some(EnrollmentFile::Store)))?
            .fetch_ca_private_key()
            .await;
        let key = key.map_err(|error| failed(format!("cannot fetch the CA key: {error}")))?;
        let keys = PrivateKey::all_from_pem(&key)?;
        directory.save_ca_keys(&keys)?;
    }
    directory.write(EnrollmentFile::Authority, &response.authority)?;
    directory.write(EnrollmentFile::Machine, &response.machine)?;
    progress("obtained this machine's certificates");
    Ok(true)
}

/// Saves the current store members as the endpoints of a machine that has already joined. Fails if the machine has been
/// removed from the cluster.
async fn refresh_saved_endpoints(
    directory: &EnrollmentDir,
    token: &ParsedJoinToken,
) -> Result<(), SetupError> {
    let members =
        Client::new(&directory.client_settings(token_endpoints(token)?, Some(EnrollmentFile::Machine)))?
            .members()
            .await;
    if indicates_machine_removed(&members) {
        return Err(failed(MACHINE_REMOVED_MESSAGE));
    }
    update_endpoints(directory, &members?)?;
    Ok(())
}

fn token_endpoints(token: &ParsedJoinToken) -> Result<Vec<Url>, SetupError> {
    let texts: Vec<String> = token.addresses().iter().map(|address| format!("https://{address}")).collect();
    parse_urls(&texts)
}

/// Fetches the cluster's CA certificate and saves it as trusted if it matches the fingerprint in the join token. Returns
/// the store endpoints listed in the token.
async fn verify_cluster_ca(setup: &MachineSetup, token: &ParsedJoinToken) -> Result<Vec<Url>, SetupError> {
    let MachineSetup { directory, progress, .. } = setup;
    let all = token_endpoints(token)?;
    let deadline = Instant::now() + JOIN_RETRY_TIMEOUT;
    let mut last_reported = String::new();
    loop {
        let mut errors = Vec::new();
        for endpoint in &all {
            let response =
                Client::new(&insecure_client_settings(vec![endpoint.clone()]))?.trusted_certificates().await;
            match response {
                // The first certificate is the current CA. If the token matches any other certificate, the token
                // belongs to the old CA of a rotation in progress.
                Ok(certificates)
                    if Fingerprint::all_in_pem(&certificates)
                        .iter()
                        .skip(1)
                        .any(|old| *old == token.ca_fingerprint) =>
                {
                    return Err(failed(
                        "the cluster's CA is being rotated, and the token is for the old CA: run `muster token \
                         create` on a store member for a new token",
                    ));
                }
                Ok(certificates) => match token.ca_fingerprint.find_certificate(&certificates) {
                    Some(authority) => {
                        directory.write(EnrollmentFile::Authority, &authority)?;
                        progress(&format!("verified that the cluster at {endpoint} matches the token"));
                        return Ok(all);
                    }
                    None => {
                        return Err(failed(format!(
                            "the server at {endpoint} does not match the token (expected CA {}): the connection may \
                             be intercepted, or the CA was rotated after the token was created; no secret was sent",
                            token.ca_fingerprint
                        )));
                    }
                },
                Err(error) => errors.push(error.to_string()),
            }
        }
        if Instant::now() >= deadline {
            return Err(failed(format!(
                "cannot reach the cluster: {}. Check that muster-store is running there and that port 2379 is \
                 reachable (firewall, --listen address of the machine that created the token)",
                errors.join("; ")
            )));
        }
        let errors = errors.join("; ");
        if last_reported != errors {
            progress(&format!("waiting for the cluster to respond ({errors})"));
            last_reported = errors;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Sends the join token's secret to the cluster and returns the certificates that the cluster issues for this machine.
async fn request_certificates(
    setup: &MachineSetup,
    token: &ParsedJoinToken,
    endpoints: &[Url],
) -> Result<JoinResponse, SetupError> {
    let MachineSetup { directory, host, advertised_host, progress } = setup;
    let request = |file: EnrollmentFile, addresses| {
        let key = directory.load_or_create_key(file)?;
        key.signing_request(addresses).map_err(failed)
    };
    let requests = CertificateRequests {
        machine: request(EnrollmentFile::MachineKey, &[])?,
        store: request(EnrollmentFile::StoreKey, &host.addresses)?,
        root: request(EnrollmentFile::RootKey, &[])?,
    };
    let store = Client::new(&directory.client_settings(endpoints.to_vec(), None))?;
    let deadline = Instant::now() + JOIN_RETRY_TIMEOUT;
    let mut has_reported = false;
    loop {
        let join_request = JoinRequest {
            secret: token.secret.reveal(),
            machine: host.id.clone(),
            hostname: host.hostname.clone(),
            time: RecordTime::new(wall_time()),
            peer_url: GeneratedConfig::peer_url(advertised_host),
            requests: requests.clone(),
        };
        match store.join(&join_request).await {
            Ok(response) => return Ok(response),
            // Retry a conflict: this machine may still be registered from its previous boot, and that key expires soon.
            Err(ClientError::Http { status: 409, message }) if Instant::now() < deadline => {
                if !std::mem::replace(&mut has_reported, true) {
                    progress(&format!("retrying in case this conflict is temporary: {message}"));
                }
            }
            Err(error) if error.is_unavailable() && Instant::now() < deadline => {
                progress(&format!("the cluster cannot issue certificates yet; retrying ({error})"));
            }
            Err(error) => return Err(failed(error)),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Writes this machine's `muster.toml`, with the client URLs of the current store members as endpoints.
async fn write_config(
    setup: &MachineSetup,
    token: &ParsedJoinToken,
    has_store: bool,
) -> Result<(), SetupError> {
    let MachineSetup { directory, host, advertised_host, progress } = setup;
    let certificate_file = if has_store { EnrollmentFile::Root } else { EnrollmentFile::Machine };
    let listed = Client::new(&directory.client_settings(token_endpoints(token)?, Some(certificate_file)))?
        .members()
        .await;
    let listed = listed.map_err(|error| failed(format!("cannot list the store members: {error}")))?;
    let mut members: Vec<String> = listed.into_iter().flat_map(|member| member.client_urls).collect();
    let own_url = GeneratedConfig::client_url(advertised_host);
    members.retain(|member| *member != own_url);
    let (role, endpoints) = if has_store {
        let (name, host) = (host.hostname.clone(), advertised_host.into());
        let joining = JoiningMemberConfig { name, host, join_urls: members.clone(), is_read_replica: true };
        (MachineRole::Member(joining), [vec![own_url], members].concat())
    } else {
        (MachineRole::Helper, members)
    };
    GeneratedConfig { role, endpoints }.write(directory)?;
    progress(&format!("wrote {}", directory.path(EnrollmentFile::Config).display()));
    Ok(())
}
