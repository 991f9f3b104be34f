//! Creates a cluster with this machine as its first member.

use std::time::{Duration, Instant};

use jiff::Timestamp;

use muster_base::clock::wall_time;
use muster_base::ids::AdmissionId;
use muster_client::{Client, ClientError, PutOptions};
use muster_enrollment::certificates::put_certificate_record;
use muster_enrollment::{
    EnrollmentDir, EnrollmentFile, FirstMemberConfig, GeneratedConfig, LocalCertificate, MachineRole,
    has_unedited_config, is_store_loopback_only,
};
use muster_model::records::certificate::{
    self, AdmissionRecord, AuthorityRecord, CA_RECORD_KEY, CaFingerprints,
};
use muster_model::records::store_nodes::{STORE_NODES_KEY, StoreNodeEntry, StoreNodes};
use muster_model::records::token::JoinRole;
use muster_model::{RecordTime, builtin_roles};
use muster_trust::authority::{
    CERTIFICATE_LIFETIME, CertificateAuthority, CertificateSubject, PrivateKey, SigningRequest,
    new_admission_id,
};
use muster_trust::fingerprint::Fingerprint;

use super::services::{LocalServices, STORE_UNIT};
use super::tokens::{NewToken, TokenSpec, create_token};
use super::{MachineSetup, SetupError, failed, parse_urls};

/// Time allowed for the store to respond after systemd has started `muster-store.service`.
const STORE_START_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Number of machines that may join with the token that `muster init` prints. The resulting cluster of three tolerates
/// one failure.
const INITIAL_JOIN_TOKEN_MAX_USES: u32 = 2;

const INITIAL_JOIN_TOKEN_TTL: Duration = Duration::from_secs(60 * 60);

/// Creates the cluster, or resumes its creation. Returns a join token, and whether any file had to be written.
pub async fn create_cluster(setup: &MachineSetup) -> Result<(NewToken, bool), SetupError> {
    let MachineSetup { directory, advertised_host, .. } = setup;
    let changed = create_missing_files(setup, wall_time())?;
    let services = LocalServices::connect(setup.progress).await?;
    services.start(STORE_UNIT, changed).await?;
    let client = local_root_client(directory)?;
    wait_for_store(&client).await?;
    enable_access_control(&client, setup).await?;
    write_initial_certificate_records(&client, setup, wall_time()).await?;
    // Update the peer URL only if `advertised_host` matches the existing configuration. Without --listen, a
    // repeated `muster init` may detect a different address.
    if require_unchanged_address(directory, advertised_host).is_ok() {
        update_peer_url(&client, setup).await?;
    }
    if is_store_loopback_only(directory)? {
        write_config(setup, false)?;
        services.start(STORE_UNIT, true).await?;
        wait_for_store(&client).await?;
    }
    services.start_daemons(changed).await?;
    let spec = TokenSpec {
        role: JoinRole::Auto,
        max_machines: Some(INITIAL_JOIN_TOKEN_MAX_USES),
        lifetime: Some(INITIAL_JOIN_TOKEN_TTL),
    };
    let new_token = create_token(&client, directory, &spec).await?;
    Ok((new_token, changed))
}

/// The store always listens on loopback, even while it does not yet accept connections from other machines.
pub fn local_root_client(directory: &EnrollmentDir) -> Result<Client, SetupError> {
    let endpoint = parse_urls(&[GeneratedConfig::client_url("127.0.0.1")])?;
    Ok(Client::new(&directory.client_settings(endpoint, Some(EnrollmentFile::Root)))?)
}

/// Fails if this machine is already configured with an address other than `advertised_host`.
pub fn require_unchanged_address(directory: &EnrollmentDir, advertised_host: &str) -> Result<(), SetupError> {
    let config = directory.read(EnrollmentFile::Config)?;
    if config.is_none_or(|text| text.contains(&GeneratedConfig::client_url(advertised_host))) {
        return Ok(());
    }
    Err(failed(format!(
        "this machine is configured with an address other than {advertised_host} (see {}): run `muster member \
         update-address --listen {advertised_host}`",
        directory.path(EnrollmentFile::Config).display()
    )))
}

/// Creates the CA, certificates and configuration if they are missing. Returns whether a certificate or the
/// configuration was written.
fn create_missing_files(setup: &MachineSetup, now: Timestamp) -> Result<bool, SetupError> {
    let MachineSetup { directory, host, progress, .. } = setup;

    let has_config = has_unedited_config(directory)?;
    if has_config && directory.read(EnrollmentFile::Authority)?.is_none() {
        return Err(failed(format!(
            "{} is left over from another cluster: run `muster leave --force` to clean up",
            directory.path(EnrollmentFile::Config).display()
        )));
    }
    let (authority, is_new) = load_or_create_ca(directory, now)?;
    if is_new {
        progress(&format!("created the cluster's CA, SHA-256 {}", authority.fingerprint()));
    }
    let installed = LocalCertificate::load_all(directory)?;
    let known = find_admission(&installed);
    let admission = match known {
        Some(admission) => admission,
        None => new_admission_id()?,
    };
    let addresses = host.addresses.clone();
    let subjects = [
        (
            EnrollmentFile::Store,
            CertificateSubject::Store { id: host.id.clone(), hostname: host.hostname.clone(), addresses },
        ),
        (EnrollmentFile::Root, CertificateSubject::Root),
        (EnrollmentFile::Machine, CertificateSubject::Machine(host.id.clone())),
    ];
    let mut changed = false;
    for (file, subject) in subjects {
        let existing = installed.iter().find(|installed| installed.file == file);
        if existing.is_some_and(|installed| installed.renewal_reason(now, &host.addresses).is_none()) {
            continue;
        }
        let key = directory.load_or_create_key(file.key_file())?;
        let request = key.signing_request(&[]).and_then(|request| SigningRequest::from_pem(&request))?;
        let signed = authority.sign(&request, &subject, &admission, now)?;
        directory.write(file, &signed)?;
        changed = true;
    }
    if !has_config {
        write_config(setup, true)?;
        progress(&format!("wrote {}", directory.path(EnrollmentFile::Config).display()));
        changed = true;
    }
    Ok(changed)
}

/// Writes the configuration of the cluster's first machine. If `is_local_only` is set, only this machine can reach the store.
fn write_config(setup: &MachineSetup, is_local_only: bool) -> Result<(), SetupError> {
    let MachineSetup { directory, host, advertised_host, .. } = setup;
    let authority = directory.read(EnrollmentFile::Authority)?.unwrap_or_default();
    let token = Fingerprint::first_in_pem(&authority).map(|known| known.to_string()).unwrap_or_default();
    let first_member = FirstMemberConfig {
        name: host.hostname.clone(),
        host: advertised_host.into(),
        cluster_token: token,
        is_local_only,
    };
    let endpoints = vec![GeneratedConfig::client_url(advertised_host)];
    GeneratedConfig { role: MachineRole::FirstMember(first_member), endpoints }
        .write(directory)
        .map(drop)
        .map_err(failed)
}

/// Returns the CA and whether it was newly created.
fn load_or_create_ca(
    directory: &EnrollmentDir,
    now: Timestamp,
) -> Result<(CertificateAuthority, bool), SetupError> {
    let read = |file| directory.read(file).map_err(failed);
    // Ignore a CA certificate left by a join attempt that obtained no machine certificate.
    let is_free_for_enrollment = directory.is_free_for_enrollment()?;
    let certificates = read(EnrollmentFile::Authority)?.filter(|_| !is_free_for_enrollment);
    match (certificates, directory.load_signing_ca()?) {
        (Some(_), Some(known)) => Ok((known, false)),
        (Some(_), None) => Err(failed(format!(
            "this machine already belongs to a cluster ({} exists): run `muster leave` first",
            directory.path(EnrollmentFile::Authority).display()
        ))),
        // A key without its certificate is left over from a crash and can be replaced.
        (None, _) => {
            let new = CertificateAuthority::create(now)?;
            let key = PrivateKey::from_pem(&new.key_pem())?;
            directory.save_ca_keys([&key])?;
            directory.write(EnrollmentFile::Authority, new.pem())?;
            Ok((new, true))
        }
    }
}

/// Waits until the store reports a leader.
async fn wait_for_store(client: &Client) -> Result<(), SetupError> {
    let deadline = Instant::now() + STORE_START_TIMEOUT;
    loop {
        match client.leader().await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= deadline => {
                return Err(failed(format!("the store is running but does not respond: {error}")));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Creates Muster's roles and users, then enables access control. Unauthenticated clients have no permissions
/// afterwards.
async fn enable_access_control(client: &Client, setup: &MachineSetup) -> Result<(), SetupError> {
    let MachineSetup { host, progress, .. } = setup;
    let enable = async || {
        client.ensure_cluster_wide_roles().await?;
        // Create the guest role first. If it were missing, enabling access control would create it with full access.
        client.ensure_role(&builtin_roles::guest_role()).await?;
        client.ensure_user(builtin_roles::ROOT, &[builtin_roles::ROOT.into()]).await?;
        client.ensure_machine_account(&host.id).await?;
        client.ensure_store_node_user(&host.id).await?;
        match client.set_auth_enabled(true).await {
            // Access control is already enabled.
            Err(ClientError::Http { status: 409, .. }) => Ok(()),
            other => other,
        }
    };
    enable().await.map_err(|error| failed(format!("cannot enable access control: {error}")))?;
    progress("access control is enabled");
    Ok(())
}

/// Writes three records to the store: the certificates issued to this machine, its store membership, and the trusted CA.
async fn write_initial_certificate_records(
    client: &Client,
    setup: &MachineSetup,
    now: Timestamp,
) -> Result<(), SetupError> {
    let MachineSetup { directory, host, advertised_host, .. } = setup;
    let installed = LocalCertificate::load_all(directory)?;
    let admission = find_admission(&installed);
    let Some(admission) = admission else { return Ok(()) };
    let record = AdmissionRecord {
        used: None,
        common_names: installed
            .iter()
            .filter_map(|installed| installed.certificate.common_name.clone())
            .collect(),
        // The agent fills in `keys` and `ca_state` after it starts.
        keys: None,
        machine: Some(host.id.clone()),
        hostname: host.hostname.clone(),
        since: RecordTime::new(now),
        expires_at: RecordTime::new(now + CERTIFICATE_LIFETIME),
        ca_state: CaFingerprints::default(),
    };
    put_certificate_record(client, &certificate::admission_record_key(&admission), &record).await?;
    let node_entry = StoreNodeEntry { admission, peer_url: GeneratedConfig::peer_url(advertised_host) };
    put_if_absent(client, STORE_NODES_KEY, &StoreNodes([(host.id.clone(), node_entry)].into())).await?;
    let certificates = directory.read(EnrollmentFile::Authority)?.unwrap_or_default();
    let trusted = AuthorityRecord { certificates, since: RecordTime::new(now), rotation: None };
    // Keep an existing record: it may describe a CA rotation in progress.
    put_if_absent(client, CA_RECORD_KEY, &trusted).await
}

/// Sets the peer URL of a single-member store to `advertised_host`. This matters if the store was started before
/// `muster init`, because the member then advertises localhost by default.
async fn update_peer_url(client: &Client, setup: &MachineSetup) -> Result<(), SetupError> {
    let MachineSetup { advertised_host, progress, .. } = setup;
    let (members, url) = (client.members().await?, GeneratedConfig::peer_url(advertised_host));
    let [member] = members.as_slice() else { return Ok(()) };
    if member.peer_urls == [url.as_str()] {
        return Ok(());
    }
    client.update_member(&member.id, std::slice::from_ref(&url)).await?;
    progress(&format!("changed the store node's peer URL to {url} (was {})", member.peer_urls.join(", ")));
    Ok(())
}

async fn put_if_absent(client: &Client, key: &str, value: &impl serde::Serialize) -> Result<(), SetupError> {
    let value = Some(serde_json::to_string(value)?);
    let options = PutOptions { value, prev_exist: Some(false), ..PutOptions::default() };
    match client.put(key, &options).await {
        Err(error) if !error.is_already_exists() => Err(failed(error)),
        _ => Ok(()),
    }
}

fn find_admission(installed: &[LocalCertificate]) -> Option<AdmissionId> {
    installed.iter().find_map(|installed| installed.certificate.admission_id())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::LocalMachine;

    fn setup(directory: &EnrollmentDir, address: &str) -> MachineSetup {
        MachineSetup {
            directory: directory.clone(),
            host: host(),
            advertised_host: address.into(),
            progress: |_| {},
        }
    }

    fn host() -> LocalMachine {
        let id = "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap();
        LocalMachine { id, hostname: "m1".into(), addresses: vec!["10.0.0.1".parse().unwrap()] }
    }

    #[test]
    fn init_is_idempotent() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (directory, now) = (EnrollmentDir::at(temp_dir.path()), "2026-12-17T12:00:00Z".parse().unwrap());
        assert!(create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap());
        let all = || EnrollmentFile::ALL.map(|file| directory.read(file).unwrap());
        let before = all();
        assert_eq!(before.iter().filter(|text| text.is_none()).count(), 1, "only systemd seals a key");
        assert!(!create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap());
        assert_eq!(all(), before);
        // Simulates a crash between writing any two files.
        for file in [EnrollmentFile::Machine, EnrollmentFile::Root, EnrollmentFile::Config] {
            directory.remove(file).unwrap();
            assert!(create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap(), "{file:?}");
        }
        let units: Vec<_> = LocalCertificate::load_all(&directory)
            .unwrap()
            .into_iter()
            .map(|installed| installed.certificate.organizational_unit)
            .collect();
        assert!(units.len() == 3 && units.iter().all(|unit| *unit == units[0]), "{units:?}");
    }

    #[test]
    fn init_tolerates_a_failed_join_but_rejects_old_cluster_files() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (directory, now) = (EnrollmentDir::at(temp_dir.path()), "2026-12-17T12:00:00Z".parse().unwrap());
        directory.write(EnrollmentFile::Authority, CertificateAuthority::create(now).unwrap().pem()).unwrap();
        directory.load_or_create_key(EnrollmentFile::MachineKey).unwrap();
        assert!(create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap());
        assert_eq!(
            directory.load_signing_ca().unwrap().unwrap().pem(),
            directory.read(EnrollmentFile::Authority).unwrap().unwrap()
        );
        directory.remove(EnrollmentFile::Authority).unwrap();
        let failure = create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap_err();
        assert!(failure.to_string().contains("muster leave --force"), "{failure}");
    }

    #[test]
    fn init_is_rejected_on_a_configured_machine() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (directory, now) = (EnrollmentDir::at(temp_dir.path()), "2026-12-17T12:00:00Z".parse().unwrap());
        create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap();
        directory.remove(EnrollmentFile::AuthorityKey).unwrap();
        let failure = create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap_err();
        assert!(failure.to_string().contains("muster leave"), "{failure}");
        let other = tempfile::tempdir().unwrap();
        let directory = EnrollmentDir::at(other.path());
        directory.write(EnrollmentFile::Config, "[store]\n").unwrap();
        let failure = create_missing_files(&setup(&directory, "10.0.0.1"), now).unwrap_err();
        assert!(failure.to_string().contains("muster.toml"), "{failure}");
        assert_eq!(directory.read(EnrollmentFile::Authority).unwrap(), None);
    }
}
