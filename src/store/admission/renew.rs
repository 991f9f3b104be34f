//! Renews and revokes certificates at their holder's request. The presented certificate determines the name and
//! admission id.

use super::AdmissionError;
use crate::clock::wall_time;
use crate::ids::AdmissionId;
use crate::model::certificate::{
    self, ADMISSION_TTL_SECONDS, AUTHORITY, AdmissionRecord, AuthorityRecord, HeldAuthorities, RenewRequest,
    RenewResponse, RevocationRecord,
};
use crate::model::{RecordTime, builtin_roles};
use crate::store::{Consistency, Store};
use crate::trust::Certificate;
use crate::trust::authority::{CERTIFICATE_LIFETIME, CertificateSubject, SigningRequest, TrustedAuthorities};

impl Store {
    /// Issues a new certificate to the holder of `shown`, which may have expired if the listener accepted it.
    pub async fn renew(
        &self,
        shown: &Certificate,
        asked: &RenewRequest,
    ) -> Result<RenewResponse, AdmissionError> {
        self.wait_for(Consistency::Linearizable).await?;
        let (name, admission) = self.verify_issued(shown)?;
        if self.record::<RevocationRecord>(&certificate::revocation_key(&admission))?.is_some() {
            return Err(AdmissionError::Revoked);
        }
        self.require_user(name)?;
        let signer = self.signer().await?;
        let request = SigningRequest::read(&asked.request).map_err(AdmissionError::Request)?;
        let (hostname, addresses) = (asked.hostname.clone(), request.addresses().to_vec());
        let subject = CertificateSubject::from_common_name(name, hostname, addresses)
            .map_err(AdmissionError::Request)?;
        let now = wall_time();
        // Record the key before issuing the certificate, because only recorded keys are accepted.
        let (signed_by, cluster) = (signer.authority.fingerprint().to_string(), self.cluster_id_hex());
        let renewed = |admitted: &mut AdmissionRecord| {
            admitted.until = RecordTime::new(now + CERTIFICATE_LIFETIME);
            admitted.record_issued_key(&cluster, name, &shown.key_id, &request.key_id());
            // Machines hold several certificates and report their issuers themselves.
            if admitted.machine.is_none() {
                admitted.holds.signed_by = Some(vec![signed_by.clone()]);
            }
        };
        self.ensure_recorded(name, &admission, &asked.hostname).await?;
        self.update_record(
            &certificate::admission_record_key(&admission),
            Some(ADMISSION_TTL_SECONDS),
            renewed,
        )
        .await?;
        let signed = signer.authority.sign(&request, &subject, &admission, now);
        let certificate = signed.map_err(AdmissionError::Authority)?;
        tracing::info!(name, %admission, "certificate renewed");
        Ok(RenewResponse { certificate, authority: signer.trusted })
    }

    /// Records a machine's report of which CAs it trusts and which signed its certificates. `shown` identifies the
    /// machine.
    pub async fn record_ca_status(
        &self,
        shown: &Certificate,
        holds: &HeldAuthorities,
    ) -> Result<(), AdmissionError> {
        self.wait_for(Consistency::Linearizable).await?;
        let (name, admission) = self.verify_issued(shown)?;
        require_unexpired(shown)?;
        self.require_user(name)?;
        self.ensure_recorded(name, &admission, "").await?;
        let cluster = self.cluster_id_hex();
        let noted = |admitted: &mut AdmissionRecord| {
            admitted.holds.merge(holds);
            admitted.record_used_key(&cluster, name, &shown.key_id);
        };
        self.update_record(&certificate::admission_record_key(&admission), None, noted).await
    }

    /// Revokes all certificates that share the admission id of `shown`. Called when a machine leaves.
    pub async fn revoke_own_certificates(&self, shown: &Certificate) -> Result<(), AdmissionError> {
        self.wait_for(Consistency::Linearizable).await?;
        let (name, admission) = self.verify_issued(shown)?;
        require_unexpired(shown)?;
        let admitted = self.record::<AdmissionRecord>(&certificate::admission_record_key(&admission))?;
        let (names, hostname) = match admitted {
            Some(record) => (record.value.names, record.value.hostname),
            None => (vec![name.to_string()], String::new()),
        };
        let barred = RevocationRecord {
            names,
            hostname,
            reason: "it has left".into(),
            since: RecordTime::new(wall_time()),
        };
        self.write_record(&certificate::revocation_key(&admission), &barred, ADMISSION_TTL_SECONDS).await?;
        tracing::info!(name, %admission, "certificates revoked at their holder's request");
        Ok(())
    }

    /// Fails if auth is enabled and the user does not exist, so that deleted users cannot renew.
    fn require_user(&self, name: &str) -> Result<(), AdmissionError> {
        let auth = self.auth();
        let auth = auth.borrow();
        if auth.is_enabled() && auth.user(name.as_bytes()).is_none() {
            return Err(AdmissionError::NoUser { name: name.into() });
        }
        Ok(())
    }

    /// Recreates a missing admission record, for example after a long cluster outage, so that every certificate holder
    /// is listed.
    async fn ensure_recorded(
        &self,
        name: &str,
        admission: &AdmissionId,
        hostname: &str,
    ) -> Result<(), AdmissionError> {
        let key = certificate::admission_record_key(admission);
        if self.record::<AdmissionRecord>(&key)?.is_some() {
            return Ok(());
        }
        let now = wall_time();
        let admitted = AdmissionRecord {
            names: vec![name.into()],
            keys: None,
            machine: builtin_roles::parse_machine_or_store_user(name),
            hostname: hostname.into(),
            since: RecordTime::new(now),
            until: RecordTime::new(now + CERTIFICATE_LIFETIME),
            holds: HeldAuthorities::default(),
        };
        Ok(self.write_record(&key, &admitted, ADMISSION_TTL_SECONDS).await?)
    }

    /// Verifies that this cluster issued `shown` and returns its common name.
    pub async fn issued_name<'a>(&self, shown: &'a Certificate) -> Result<&'a str, AdmissionError> {
        self.wait_for(Consistency::Linearizable).await?;
        self.verify_issued(shown).map(|(name, _)| name)
    }

    pub(super) fn cluster_id_hex(&self) -> String {
        format!("{:x}", self.node().identity().cluster)
    }

    /// Verifies that this cluster issued `shown` and returns its common name and admission id.
    ///
    /// If no keys are recorded for the holder, the certificate is accepted, except during a CA rotation, when the old CA
    /// key may have leaked.
    ///
    /// # Errors
    /// `ForeignCa` if another CA signed it; `NotIssuedHere` if its key is not on record.
    fn verify_issued<'a>(&self, shown: &'a Certificate) -> Result<(&'a str, AdmissionId), AdmissionError> {
        let trusted = self.record::<AuthorityRecord>(AUTHORITY)?.map(|record| record.value);
        let lineage = trusted
            .as_ref()
            .map(|trusted| TrustedAuthorities::from_pem(&trusted.certificates))
            .unwrap_or_default();
        let admission = shown.organizational_unit.as_ref().and_then(|unit| unit.parse().ok());
        let owner = shown.common_name.as_deref().zip(admission);
        let (name, admission) =
            owner.filter(|_| lineage.may_have_issued(shown)).ok_or(AdmissionError::ForeignCa)?;
        let admitted = self.record::<AdmissionRecord>(&certificate::admission_record_key(&admission))?;
        let is_given =
            admitted.and_then(|record| record.value.has_issued(&self.cluster_id_hex(), name, &shown.key_id));
        let is_changing = trusted.is_some_and(|trusted| trusted.change.is_some());
        if is_given.unwrap_or(!is_changing) {
            Ok((name, admission))
        } else {
            Err(AdmissionError::NotIssuedHere)
        }
    }
}

/// Rejects an expired certificate, which the listener accepts only for renewal.
fn require_unexpired(shown: &Certificate) -> Result<(), AdmissionError> {
    if shown.is_expired(wall_time().as_second()) { Err(AdmissionError::CertificateExpired) } else { Ok(()) }
}
