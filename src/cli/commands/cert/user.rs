//! `muster user cert`: issues user certificates.

use std::path::Path;

use super::list::put_certificate_record;
use crate::cli::Failure;
use crate::client::Client;
use crate::clock::wall_time;
use crate::enrollment::{EnrollmentDir, EnrollmentFile};
use crate::model::RecordTime;
use crate::model::records::certificate::{self, AdmissionRecord, CaFingerprints};
use crate::trust::authority::{
    CERTIFICATE_LIFETIME, CertificateSubject, PrivateKey, SigningRequest, is_cluster_ca, new_admission_id,
};

/// Signs a user certificate with the local copy of the CA key. Writes the certificate, its private key and the CA
/// certificate to the directory `out`.
pub(in crate::cli) async fn issue_user_certificate(
    client: &Client,
    name: &str,
    out: &Path,
) -> Result<(), Failure> {
    let subject = CertificateSubject::user(name).map_err(Failure::usage)?;
    let folder = EnrollmentDir::system()?;
    let authority = folder.load_signing_ca()?.ok_or_else(|| {
        Failure::new("CA key not found on this machine: run this command as root on a store member")
    })?;
    if out.exists() && !out.is_dir() {
        return Err(Failure::usage(format!("--out: {} is not a directory", out.display())));
    }
    let ca_file = out.join("ca.crt");
    if std::fs::read_to_string(&ca_file).is_ok_and(|text| !is_cluster_ca(&text)) {
        return Err(Failure::new(format!(
            "{} belongs to another CA and would be overwritten: choose another directory with --out",
            ca_file.display()
        )));
    }
    let (now, admission) = (wall_time(), new_admission_id()?);
    let key = PrivateKey::generate()?;
    let request = key.signing_request(&[]).and_then(|request| SigningRequest::from_pem(&request))?;
    let signed = authority.sign(&request, &subject, &admission, now)?;
    let admitted = AdmissionRecord {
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
    let (cert_file, key_file) = (out.join(format!("{name}.crt")), out.join(format!("{name}.key")));
    EnrollmentDir::write_outside_enrollment_dir(&key_file, &key.to_pem(), 0o600)?;
    EnrollmentDir::write_outside_enrollment_dir(&cert_file, &signed, 0o644)?;
    let trusted = folder.read(EnrollmentFile::Authority)?.unwrap_or_default();
    EnrollmentDir::write_outside_enrollment_dir(&ca_file, &trusted, 0o644)?;
    outln!(
        "wrote {} and {} for {name}, valid for 30 days; to revoke them, run: muster cert revoke {admission}",
        cert_file.display(),
        key_file.display()
    );
    outln!("wrote the CA certificate to {}", ca_file.display());
    Ok(())
}
