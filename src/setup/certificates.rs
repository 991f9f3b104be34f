//! Procedures that need the CA key of a store member: user certificates, key exchange and CA rotation.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::ids::AdmissionId;
use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_client::Client;
use muster_config::KeyPairFiles;
use muster_enrollment::certificates::put_certificate_record;
use muster_enrollment::{
    CaRotation, CertificateHolder, EnrollmentDir, EnrollmentError, EnrollmentFile, RotationProgress,
    RotationStatus, fetch_ca_keys, fingerprint_strings,
};
use muster_model::lookup::{self, KnownMachine};
use muster_model::records::certificate::{self, AdmissionRecord, CaFingerprints};
use muster_model::{RecordTime, builtin_roles};
use muster_trust::Certificate;
use muster_trust::authority::{
    CERTIFICATE_LIFETIME, CertificateSubject, PrivateKey, SigningRequest, is_cluster_ca, new_admission_id,
};

use super::tokens::revoke_all_tokens;
use super::{Progress, SetupError, failed, require_root, usage};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Number of consecutive polls without progress after which `muster cert rotate-ca` prints troubleshooting advice.
const POLLS_BEFORE_STALL_HINT: u32 = 20;

const CA_FILE_NAME: &str = "ca.crt";

/// A user's key and certificate with the cluster's CAs, all as PEM.
pub(crate) struct Credentials {
    pub key: String,
    pub cert: String,
    pub ca: String,
}

impl Credentials {
    /// Writes the certificate last, so that an interrupted renewal is repeated.
    pub(crate) fn write(&self, ca_file: &Path, identity: &KeyPairFiles) -> Result<(), SetupError> {
        let files = [
            (ca_file, &self.ca, 0o644),
            (&identity.key, &self.key, 0o600),
            (&identity.cert, &self.cert, 0o644),
        ];
        files.into_iter().try_for_each(|(path, pem, mode)| {
            Ok(EnrollmentDir::write_outside_enrollment_dir(path, pem, mode)?)
        })
    }
}

pub struct UserCertificate {
    pub admission: AdmissionId,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub ca_file: PathBuf,
}

impl UserCertificate {
    /// Writes the files of the user `name` into the directory `out`.
    pub(crate) fn write(credentials: &Credentials, name: &str, out: &Path) -> Result<Self, SetupError> {
        let admission = Certificate::from_pem(&credentials.cert)
            .ok()
            .and_then(|certificate| certificate.organizational_unit?.parse().ok());
        let admission =
            admission.ok_or_else(|| failed("the new certificate is not from the cluster's CA"))?;
        let identity =
            KeyPairFiles { cert: out.join(format!("{name}.crt")), key: out.join(format!("{name}.key")) };
        let ca_file = out.join(CA_FILE_NAME);
        credentials.write(&ca_file, &identity)?;
        Ok(Self { admission, cert_file: identity.cert, key_file: identity.key, ca_file })
    }
}

/// Signs a user certificate with the local copy of the CA key. Writes the certificate, its private key and the CA
/// certificate to the directory `out`.
pub async fn issue_user_certificate(
    client: &Client,
    name: &str,
    out: &Path,
) -> Result<UserCertificate, SetupError> {
    let subject = CertificateSubject::user(name).map_err(usage)?;
    let folder = EnrollmentDir::system()?;
    let no_key = || failed("CA key not found on this machine: run this command as root on a store member");
    if folder.load_ca_keys()?.is_empty() {
        return Err(no_key());
    }
    check_certificate_directory(name, out)?;
    let (authority, ca) =
        match CaRotation::new(client.clone(), folder.clone()).new_ca_for_users(wall_time()).await? {
            Some(new) => new,
            None => (
                folder.load_signing_ca()?.ok_or_else(no_key)?,
                folder.read(EnrollmentFile::Authority)?.unwrap_or_default(),
            ),
        };
    let (now, admission) = (wall_time(), new_admission_id()?);
    let key = PrivateKey::generate()?;
    let request = key.signing_request(&[]).and_then(|request| SigningRequest::from_pem(&request))?;
    let signed = authority.sign(&request, &subject, &admission, now)?;
    let admitted = AdmissionRecord {
        used: None,
        common_names: vec![name.into()],
        keys: None,
        machine: None,
        hostname: String::new(),
        since: RecordTime::new(now),
        expires_at: RecordTime::new(now + CERTIFICATE_LIFETIME),
        ca_state: CaFingerprints {
            signed_by: Some(vec![authority.fingerprint().to_string()]),
            ..CaFingerprints::default()
        },
    };
    put_certificate_record(client, &certificate::admission_record_key(&admission), &admitted).await?;
    client.ensure_user(name, &[]).await?;
    UserCertificate::write(&Credentials { key: key.to_pem(), cert: signed, ca }, name, out)
}

/// Checks that the files of a user's certificate can go into `out` without replacing those of another CA.
pub(crate) fn check_certificate_directory(name: &str, out: &Path) -> Result<(), SetupError> {
    if out.exists() && !out.is_dir() {
        return Err(usage(format!("--out: {} is not a directory", out.display())));
    }
    let (key, certificate) = (out.join(format!("{name}.key")), out.join(format!("{name}.crt")));
    let text = limited_read::text_file(&certificate, MAX_SMALL_FILE_BYTES).unwrap_or_default();
    if key.exists() && !Certificate::from_pem(&text).is_ok_and(|it| it.admission_id().is_some()) {
        return Err(failed(format!(
            "{} belongs to no certificate of the cluster and would be overwritten: choose another directory with --out",
            key.display()
        )));
    }
    let ca_file = out.join(CA_FILE_NAME);
    if limited_read::text_file(&ca_file, MAX_SMALL_FILE_BYTES).is_ok_and(|text| !is_cluster_ca(&text)) {
        return Err(failed(format!(
            "{} belongs to another CA and would be overwritten: choose another directory with --out",
            ca_file.display()
        )));
    }
    Ok(())
}

/// Fetches missing CA private keys from the other store members. Then records in the store which CA keys this member
/// has.
pub async fn sync_ca_keys(client: &Client) -> Result<(), SetupError> {
    require_root()?;
    let directory = EnrollmentDir::system()?;
    let _key_lock = directory.lock_ca_keys()?;
    let trusted = client.trusted_certificates().await?;
    let members = client.members().await?;
    let (local_keys, missing) = fetch_ca_keys(&directory, &trusted, &members).await?;
    let report =
        CaFingerprints { held_ca_keys: Some(fingerprint_strings(&local_keys)), ..CaFingerprints::default() };
    let node = Client::new(&directory.client_settings(client.endpoints(), Some(EnrollmentFile::Store)))?;
    node.report_ca_status(&report).await?;
    missing.map_or(Ok(()), |error| Err(failed(error)))
}

/// Replaces the CA, or resumes its replacement, without waiting for the machines and users in `without`.
/// `own_user` installs its new certificate at once.
pub async fn rotate_ca(
    client: &Client,
    without: &[String],
    own_user: Option<&str>,
    progress: Progress,
) -> Result<RotationStatus, SetupError> {
    require_root()?;
    let directory = EnrollmentDir::system()?;
    if directory.read(EnrollmentFile::Store)?.is_none() {
        return Err(failed("run this command on a store member: only members have the CA key"));
    }
    let rotation = CaRotation::new(client.clone(), directory);

    let rotation_status = rotation.status(wall_time()).await?;
    let skipped = resolve_common_names(&rotation_status, without)?;
    if rotation_status.ca_record.rotation.is_some() {
        progress("resuming an unfinished CA rotation");
    }
    rotation.begin(&skipped, wall_time()).await?;
    complete_rotation(&rotation, own_user, progress).await?;
    let rotation_status = rotation.status(wall_time()).await?;
    revoke_all_tokens(client).await?;
    Ok(rotation_status)
}

/// Runs the remaining stages of a CA rotation and reports its progress. Stops once the users that it has waited for have been
/// issued their certificates, because the next stage locks out those who have not installed them.
async fn complete_rotation(
    rotation: &CaRotation,
    own_user: Option<&str>,
    progress: Progress,
) -> Result<(), SetupError> {
    let (mut last_line, mut unchanged_polls, mut users) = (String::new(), 0, BTreeSet::<String>::new());
    loop {
        let step = match users.is_empty() {
            true => rotation.advance_stage(wall_time()).await,
            false => rotation.status(wall_time()).await.map(|status| RotationProgress::from_status(&status)),
        };
        let (line, change) = match step {
            Ok(None) => return Ok(()),
            Ok(Some(change)) => (change.to_string(), Some(change)),
            Err(EnrollmentError::Store(error)) if error.is_unavailable() => {
                (format!("waiting for the store: {error}"), None)
            }
            Err(error) => return Err(failed(error)),
        };
        unchanged_polls = if line == last_line { unchanged_polls + 1 } else { 0 };
        if unchanged_polls == 0 {
            progress(&line);
        }
        last_line = line;
        let pending =
            change.iter().flat_map(|change| &change.pending).filter(|holder| holder.machine.is_none());
        users
            .extend(pending.map(|holder| holder.name.clone()).filter(|name| Some(name.as_str()) != own_user));
        match change {
            Some(change) if change.pending.is_empty() && !users.is_empty() => {
                return Err(failed(format!(
                    "the rotation is paused: install the new certificates of {}, each with its ca.crt, and run this command again",
                    Vec::from_iter(users).join(", ")
                )));
            }
            Some(change) if change.pending.is_empty() => continue,
            Some(change) if unchanged_polls == POLLS_BEFORE_STALL_HINT => {
                progress(&stalled_rotation_hint(&change))
            }
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Resolves the machine and user names given to `--without` to certificate common names.
fn resolve_common_names(
    rotation_status: &RotationStatus,
    texts: &[String],
) -> Result<Vec<String>, SetupError> {
    let to_machine = |holder: &CertificateHolder| {
        let hostname = holder.display_name.rsplit_once('/').map(|(hostname, _)| hostname.to_string());
        Some(KnownMachine { id: holder.machine.clone()?, hostname })
    };
    let machines: Vec<KnownMachine> = rotation_status.holders.iter().filter_map(to_machine).collect();
    let find = |text: &String| {
        let is_user = |holder: &&CertificateHolder| holder.machine.is_none() && holder.name == *text;
        match rotation_status.holders.iter().find(is_user) {
            Some(user) => Ok(user.name.clone()),
            None => lookup::find(&machines, text).map(builtin_roles::machine_user_name).map_err(failed),
        }
    };
    texts.iter().map(find).collect()
}

/// Returns advice for the operator about the machines and users that a stalled CA rotation is waiting for.
fn stalled_rotation_hint(change: &RotationProgress) -> String {
    let mut lines: Vec<String> = Vec::new();
    if change.pending.iter().any(|holder| holder.machine.is_some()) {
        lines.push(
            "start any unreachable machines; on the other listed machines, run `journalctl -u muster-agent` to find \
             the cause"
                .into(),
        );
    }
    for user in change.pending.iter().filter(|holder| holder.machine.is_none()) {
        lines.push(format!("{0} needs a new certificate: run `muster cert renew` on its workstation, or interrupt this command until one from `muster user cert {0}` is installed", user.name));
    }
    let names: Vec<&str> = change.pending.iter().map(|holder| holder.display_name.as_str()).collect();
    lines.push(format!(
        "to lock them out instead, interrupt this command and run: muster cert rotate-ca --without {}",
        names.join(",")
    ));
    lines.join("\n")
}
