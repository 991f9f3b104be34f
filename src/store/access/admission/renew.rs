//! Renews and revokes certificates at their holder's request.
//!
//! The holder is identified by two fields of the client certificate: the common name and the admission id. The admission
//! id is assigned when a machine joins, and is the same in all of that machine's certificates.

use muster_base::clock::wall_time;
use muster_base::ids::AdmissionId;
use muster_model::records::certificate::{
    self, ADMISSION_TTL_SECONDS, AdmissionRecord, AuthorityRecord, CA_RECORD_KEY, CaFingerprints,
    RenewRequest, RenewResponse, RevocationRecord,
};
use muster_model::{RecordTime, builtin_roles};
use muster_trust::Certificate;
use muster_trust::authority::{CERTIFICATE_LIFETIME, CertificateSubject, SigningRequest, TrustedAuthorities};

use super::AdmissionError;
use crate::{Consistency, Store};

impl Store {
    /// Issues a new certificate to the holder of the client certificate `presented`. An expired certificate can be renewed
    /// too, provided that the TLS listener accepted it.
    pub async fn renew_certificate(
        &self,
        presented: &Certificate,
        renewal: &RenewRequest,
    ) -> Result<RenewResponse, AdmissionError> {
        self.wait_for_consistency(Consistency::Linearizable).await?;
        let (name, admission) = self.verify_issued_by_cluster(presented)?;
        if self.read_record::<RevocationRecord>(&certificate::revocation_key(&admission))?.is_some() {
            return Err(AdmissionError::Revoked);
        }
        self.require_existing_user(name)?;
        let signer = self.load_signer().await?;
        let request = SigningRequest::from_pem(&renewal.request).map_err(AdmissionError::Request)?;
        let (hostname, addresses) = (renewal.hostname.clone(), request.addresses().to_vec());
        let subject = CertificateSubject::from_common_name(name, hostname, addresses)
            .map_err(AdmissionError::Request)?;
        let now = wall_time();
        // Record the public key before issuing the certificate: the cluster rejects certificates with unrecorded keys.
        let (signed_by, cluster) = (signer.authority.fingerprint().to_string(), self.cluster_id_hex());
        let update = |holder: &mut AdmissionRecord| {
            holder.expires_at = RecordTime::new(now + CERTIFICATE_LIFETIME);
            holder.record_issued_key(&cluster, name, &presented.key_id, &request.key_id());
            // Record the signing CA only for users. A machine holds several certificates and reports their CAs itself.
            if holder.machine.is_none() {
                holder.ca_state.signed_by = Some(vec![signed_by.clone()]);
            }
        };
        self.ensure_admission_record(name, &admission, &renewal.hostname).await?;
        self.update_record(
            &certificate::admission_record_key(&admission),
            Some(ADMISSION_TTL_SECONDS),
            update,
        )
        .await?;
        let signed = signer.authority.sign(&request, &subject, &admission, now);
        let certificate = signed.map_err(AdmissionError::Authority)?;
        tracing::info!(name, admission_id = %admission, "certificate renewed");
        Ok(RenewResponse { certificate, authority: signer.trusted_ca_pem })
    }

    /// Records which CAs a machine trusts and which CAs signed its certificates, as reported by that machine. The
    /// client certificate `presented` identifies the machine.
    pub async fn record_ca_status(
        &self,
        presented: &Certificate,
        reported: &CaFingerprints,
    ) -> Result<(), AdmissionError> {
        self.wait_for_consistency(Consistency::Linearizable).await?;
        let (name, admission) = self.verify_issued_by_cluster(presented)?;
        require_unexpired_certificate(presented)?;
        self.require_existing_user(name)?;
        self.ensure_admission_record(name, &admission, "").await?;
        let cluster = self.cluster_id_hex();
        let update = |holder: &mut AdmissionRecord| {
            holder.ca_state.merge(reported);
            holder.record_certificate_key_use(&cluster, name, &presented.key_id);
        };
        self.update_record(&certificate::admission_record_key(&admission), None, update).await
    }

    /// Revokes all certificates of a machine that is leaving the cluster. The client certificate `presented` identifies
    /// the machine.
    pub async fn revoke_own_certificates(&self, presented: &Certificate) -> Result<(), AdmissionError> {
        self.wait_for_consistency(Consistency::Linearizable).await?;
        let (name, admission) = self.verify_issued_by_cluster(presented)?;
        require_unexpired_certificate(presented)?;
        let holder = self.read_record::<AdmissionRecord>(&certificate::admission_record_key(&admission))?;
        let (names, hostname) = match holder {
            Some(record) => (record.value.common_names, record.value.hostname),
            None => (vec![name.to_string()], String::new()),
        };
        let revocation = RevocationRecord {
            common_names: names,
            hostname,
            reason: "it has left".into(),
            since: RecordTime::new(wall_time()),
        };
        self.write_record(&certificate::revocation_key(&admission), &revocation, ADMISSION_TTL_SECONDS)
            .await?;
        tracing::info!(name, admission_id = %admission, "certificates revoked at their holder's request");
        Ok(())
    }

    /// Fails if auth is enabled and the user does not exist, so that deleted users cannot renew.
    fn require_existing_user(&self, name: &str) -> Result<(), AdmissionError> {
        let auth = self.auth();
        let auth = auth.borrow();
        if auth.is_enabled() && auth.user(name.as_bytes()).is_none() {
            return Err(AdmissionError::NoUser { name: name.into() });
        }
        Ok(())
    }

    /// Creates the record that tracks the certificates of a machine or user, if that record is missing. The record has a
    /// TTL, so it can expire during a long cluster outage.
    async fn ensure_admission_record(
        &self,
        name: &str,
        admission: &AdmissionId,
        hostname: &str,
    ) -> Result<(), AdmissionError> {
        let key = certificate::admission_record_key(admission);
        if self.read_record::<AdmissionRecord>(&key)?.is_some() {
            return Ok(());
        }
        let now = wall_time();
        let holder = AdmissionRecord {
            used: None,
            common_names: vec![name.into()],
            keys: None,
            machine: builtin_roles::parse_machine_or_store_user(name),
            hostname: hostname.into(),
            since: RecordTime::new(now),
            expires_at: RecordTime::new(now + CERTIFICATE_LIFETIME),
            ca_state: CaFingerprints::default(),
        };
        Ok(self.write_record(&key, &holder, ADMISSION_TTL_SECONDS).await?)
    }

    /// Verifies that this cluster issued `presented` and returns its common name.
    pub async fn verified_common_name<'a>(
        &self,
        presented: &'a Certificate,
    ) -> Result<&'a str, AdmissionError> {
        self.wait_for_consistency(Consistency::Linearizable).await?;
        self.verify_issued_by_cluster(presented).map(|(name, _)| name)
    }

    pub(super) fn cluster_id_hex(&self) -> String {
        format!("{:x}", self.node().identity().cluster)
    }

    /// Verifies that this cluster issued the client certificate `presented`. Returns the certificate's common name and
    /// the id of its owner's [`AdmissionRecord`].
    ///
    /// The certificate's public key must be listed in that record. If no keys are on record, a valid CA signature is
    /// enough. During a CA rotation the signature is not enough, because the old CA key may have leaked.
    ///
    /// # Errors
    /// `ForeignCa` if another CA signed the certificate. `NotIssuedHere` if its public key is not listed.
    fn verify_issued_by_cluster<'a>(
        &self,
        presented: &'a Certificate,
    ) -> Result<(&'a str, AdmissionId), AdmissionError> {
        let trusted = self.read_record::<AuthorityRecord>(CA_RECORD_KEY)?.map(|record| record.value);
        let authorities = trusted
            .as_ref()
            .map(|trusted| TrustedAuthorities::from_pem(&trusted.certificates))
            .unwrap_or_default();
        let admission = presented.admission_id();
        let owner = presented.common_name.as_deref().zip(admission);
        let (name, admission) =
            owner.filter(|_| authorities.may_have_issued(presented)).ok_or(AdmissionError::ForeignCa)?;
        let holder = self.read_record::<AdmissionRecord>(&certificate::admission_record_key(&admission))?;
        let is_issued = holder
            .and_then(|record| record.value.has_issued_key(&self.cluster_id_hex(), name, &presented.key_id));
        let is_rotating = trusted.is_some_and(|trusted| trusted.rotation.is_some());
        if is_issued.unwrap_or(!is_rotating) {
            Ok((name, admission))
        } else {
            Err(AdmissionError::NotIssuedHere)
        }
    }
}

/// Fails if the client certificate has expired. This check is needed because the TLS listener accepts expired
/// certificates, so that clients can renew them.
fn require_unexpired_certificate(presented: &Certificate) -> Result<(), AdmissionError> {
    if presented.is_expired(wall_time().as_second()) {
        Err(AdmissionError::CertificateExpired)
    } else {
        Ok(())
    }
}
