//! Admits a machine that presents a join token: records the token use and issues the certificates for the machine's
//! roles.

use std::time::Duration;

use jiff::Timestamp;

use super::AdmissionError;
use super::files::CertificateSigner;
use super::records::{MAX_CAS_ATTEMPTS, StoredRecord};
use crate::clock::wall_time;
use crate::ids::{AdmissionId, MachineId};
use crate::model::certificate::{
    self, ADMISSION_TTL_SECONDS, AdmissionRecord, CertificateRequests, HeldAuthorities, IssuedKeys,
    JoinRequest, JoinResponse, RevocationRecord, StoreCertificates,
};
use crate::model::duplicate_id::{PresenceOwner, presence_owner};
use crate::model::machine::MachineInfo;
use crate::model::store_nodes::{STORE_NODES, StoreNodeEntry, StoreNodeExists, StoreNodes};
use crate::model::token::{self, JoinRole, JoinToken, TOKEN_RETENTION_SECONDS, TokenUse};
use crate::model::{self, RecordTime};
use crate::store::{Consistency, Store};
use crate::trust::authority::{CERTIFICATE_LIFETIME, CertificateSubject, SigningRequest, new_admission_id};
use crate::trust::token::JoinSecret;

/// Delays the response to a wrong token, to slow down guessing. Other requests are not delayed.
const WRONG_TOKEN_DELAY: Duration = Duration::from_secs(1);

/// Half of the time by which certificates are backdated.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(150);

/// Matches no real boot id.
const NO_BOOT_ID: &str = "";

struct JoinSigningRequests {
    machine: SigningRequest,
    store: SigningRequest,
    root: SigningRequest,
}

impl Store {
    /// Admits a machine that knows a join token's secret. A machine that lost the response may retry with the same keys.
    ///
    /// # Errors
    /// See [`AdmissionError`]. A wrong secret fails after a delay of one second.
    pub async fn join(&self, asked: &JoinRequest) -> Result<JoinResponse, AdmissionError> {
        self.wait_for(Consistency::Linearizable).await?;
        let Some(key) = JoinSecret::read(&asked.secret).map(|secret| token::key(&secret.hash())) else {
            return self.reject_unknown_token().await;
        };
        let Some(token) = self.record::<JoinToken>(&key)? else { return self.reject_unknown_token().await };
        let signer = self.signer().await?;
        let now = wall_time();
        let wanted = JoinSigningRequests::read(&asked.requests).map_err(AdmissionError::Request)?;
        check_clock(asked.time, now)?;
        let key_hash = wanted.machine.key_id();
        if !token.value.has_admitted(&asked.machine, &key_hash) {
            self.require_unused_id(&asked.machine)?;
        }
        let (admission, token) = self.use_token(&key, asked, key_hash, now).await?;
        if self.record::<RevocationRecord>(&certificate::revocation_key(&admission))?.is_some() {
            return Err(AdmissionError::Revoked);
        }
        let members = self.assign_store_node(asked, &admission, token.part).await?;
        let has_store = members.is_some();
        let answer = self.sign(&signer, asked, &wanted, &admission, members, now)?;
        self.record_admission(asked, &wanted, &admission, has_store, now).await?;
        self.ensure_users(&asked.machine, has_store).await?;
        tracing::info!(
            machine = %asked.machine, hostname = asked.hostname, %admission, store = has_store,
            "a machine has joined"
        );
        Ok(answer)
    }

    async fn reject_unknown_token(&self) -> Result<JoinResponse, AdmissionError> {
        tokio::time::sleep(WRONG_TOKEN_DELAY).await;
        Err(AdmissionError::UnknownToken)
    }

    /// Records one use of a token by compare-and-swap, so that concurrent joins cannot exceed its limit.
    async fn use_token(
        &self,
        key: &str,
        asked: &JoinRequest,
        key_hash: String,
        now: Timestamp,
    ) -> Result<(AdmissionId, JoinToken), AdmissionError> {
        let user = TokenUse {
            machine: asked.machine.clone(),
            hostname: asked.hostname.clone(),
            key: key_hash,
            admission: new_admission_id().map_err(AdmissionError::Authority)?,
            at: RecordTime::new(now),
        };
        for _ in 0..MAX_CAS_ATTEMPTS {
            let Some(mut record) = self.record::<JoinToken>(key)? else {
                return Err(AdmissionError::UnknownToken);
            };
            let has_ended = record.seconds_left().is_some_and(|left| left < TOKEN_RETENTION_SECONDS);
            let admission = record.value.admit(user.clone(), has_ended)?;
            // An id other than the one just generated means that this is a retry, which needs no write.
            let known = admission != user.admission;
            if known || self.replace_record(key, &record).await? {
                return Ok((admission, record.value));
            }
            self.wait_for(Consistency::Linearizable).await?;
        }
        Err(AdmissionError::Contended)
    }

    /// Fails if a machine that may be alive already has this id. A matching boot id proves nothing, because all machines
    /// can read it; only the key identifies a machine.
    fn require_unused_id(&self, id: &MachineId) -> Result<(), AdmissionError> {
        let info: Option<StoredRecord<MachineInfo>> = self.record(&model::machine_info_key(id))?;
        // The machine record expires with its directory, which holds the TTL.
        match presence_owner(info.map(|record| record.value), true, NO_BOOT_ID) {
            PresenceOwner::Unowned | PresenceOwner::ThisBoot => Ok(()),
            PresenceOwner::OtherBoot(other) => {
                Err(AdmissionError::MachineIdInUse { id: id.clone(), hostname: other.hostname })
            }
        }
    }

    /// Decides whether the machine runs a store node. If so, returns the number of other store nodes. Safe against
    /// concurrent joins.
    async fn assign_store_node(
        &self,
        asked: &JoinRequest,
        admission: &AdmissionId,
        part: JoinRole,
    ) -> Result<Option<usize>, AdmissionError> {
        let seat = StoreNodeEntry { admission: admission.clone(), peer_url: asked.peer_url.clone() };
        for _ in 0..MAX_CAS_ATTEMPTS {
            let barred = self.records_below::<RevocationRecord>(certificate::REVOCATIONS);
            let barred = barred.iter().filter_map(|(key, _)| certificate::parse_admission_key(key)).collect();
            let known = self.record::<StoreNodes>(STORE_NODES)?;
            let mut seats = known.as_ref().map(|record| record.value.clone()).unwrap_or_default();
            let others = seats.assign_node(part, &asked.machine, seat.clone(), &barred);
            let others = others
                .map_err(|StoreNodeExists| AdmissionError::StoreNodeExists { id: asked.machine.clone() })?;
            let written = match known {
                Some(record) if record.value == seats => true,
                Some(record) => {
                    self.replace_record(STORE_NODES, &StoredRecord { value: seats, ..record }).await?
                }
                None => self.create_record(STORE_NODES, &seats).await?,
            };
            if written {
                return Ok(others);
            }
            self.wait_for(Consistency::Linearizable).await?;
        }
        Err(AdmissionError::Contended)
    }

    /// Signs the machine's certificates. `members` is the number of other store nodes, or `None` if the machine runs no
    /// store node.
    fn sign(
        &self,
        signer: &CertificateSigner,
        asked: &JoinRequest,
        wanted: &JoinSigningRequests,
        admission: &AdmissionId,
        members: Option<usize>,
        now: Timestamp,
    ) -> Result<JoinResponse, AdmissionError> {
        let sign = |request: &SigningRequest, subject: &CertificateSubject| {
            signer.authority.sign(request, subject, admission, now).map_err(AdmissionError::Authority)
        };
        let machine = sign(&wanted.machine, &CertificateSubject::Machine(asked.machine.clone()))?;
        let store = match members {
            None => None,
            Some(members) => {
                let (id, hostname) = (asked.machine.clone(), asked.hostname.clone());
                let node =
                    CertificateSubject::Store { id, hostname, addresses: wanted.store.addresses().to_vec() };
                let (store, root) =
                    (sign(&wanted.store, &node)?, sign(&wanted.root, &CertificateSubject::Root)?);
                Some(StoreCertificates { store, root, members })
            }
        };
        let endpoints = self.members().into_iter().flat_map(|member| member.client_urls).collect();
        let authority = signer.trusted.clone();
        Ok(JoinResponse { admission: admission.clone(), machine, store, authority, endpoints })
    }

    /// Records the names and public keys of the issued certificates.
    async fn record_admission(
        &self,
        asked: &JoinRequest,
        wanted: &JoinSigningRequests,
        admission: &AdmissionId,
        has_store: bool,
        now: Timestamp,
    ) -> Result<(), AdmissionError> {
        let id = &asked.machine;
        let mut given = vec![(model::builtin_roles::machine_user_name(id), &wanted.machine)];
        if has_store {
            given.push((model::builtin_roles::store_user_name(id), &wanted.store));
            given.push((model::builtin_roles::ROOT.into(), &wanted.root));
        }
        let admitted = AdmissionRecord {
            names: given.iter().map(|(name, _)| name.clone()).collect(),
            keys: Some(IssuedKeys {
                cluster: self.cluster_id_hex(),
                of: given.into_iter().map(|(name, request)| (name, vec![request.key_id()])).collect(),
            }),
            machine: Some(id.clone()),
            hostname: asked.hostname.clone(),
            since: RecordTime::new(now),
            until: RecordTime::new(now + CERTIFICATE_LIFETIME),
            // The machine's agent reports this once it runs.
            holds: HeldAuthorities::default(),
        };
        self.write_record(&certificate::admission_record_key(admission), &admitted, ADMISSION_TTL_SECONDS)
            .await?;
        Ok(())
    }
}

impl JoinSigningRequests {
    fn read(requests: &CertificateRequests) -> Result<Self, crate::trust::authority::AuthorityError> {
        Ok(Self {
            machine: SigningRequest::read(&requests.machine)?,
            store: SigningRequest::read(&requests.store)?,
            root: SigningRequest::read(&requests.root)?,
        })
    }
}

fn check_clock(theirs: RecordTime, now: Timestamp) -> Result<(), AdmissionError> {
    let ours = RecordTime::new(now);
    let skew = theirs.seconds_until(now).max(ours.seconds_until(theirs.into()));
    if skew > MAX_CLOCK_SKEW.as_secs() { Err(AdmissionError::ClockSkew { theirs, ours }) } else { Ok(()) }
}
