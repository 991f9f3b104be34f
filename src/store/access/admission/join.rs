//! Admits a machine that presents a join token: records the token use and issues the certificates for the machine's
//! roles.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;

use muster_base::clock::wall_time;
use muster_base::ids::{AdmissionId, MachineId};
use muster_base::util::collect::CollectMap;
use muster_model::duplicate_id::{MachineIdOwner, machine_id_owner};
use muster_model::records::certificate::{
    self, ADMISSION_TTL_SECONDS, AdmissionRecord, CaFingerprints, CertificateRequests, CertifiedPublicKeys,
    JoinRequest, JoinResponse, RevocationRecord, StoreCertificates,
};
use muster_model::records::machine::MachineInfo;
use muster_model::records::store_nodes::{STORE_NODES_KEY, StoreNodeEntry, StoreNodeExists, StoreNodes};
use muster_model::records::token::{
    self, JoinRole, JoinToken, MAX_JOIN_CLOCK_SKEW, TOKEN_RETENTION_SECONDS, TokenUse,
};
use muster_model::{self as model, RecordTime};
use muster_trust::authority::{CERTIFICATE_LIFETIME, CertificateSubject, SigningRequest, new_admission_id};
use muster_trust::token::JoinSecret;

use super::AdmissionError;
use super::files::CertificateSigner;
use super::records::{MAX_CAS_ATTEMPTS, StoredRecord};
use crate::{Consistency, Store};

/// Delays the response to a wrong token, to slow down guessing. Other requests are not delayed.
const WRONG_TOKEN_DELAY: Duration = Duration::from_secs(1);

/// Time after its admission for which a node counts although it is no member yet, so that machines can join together.
const MAX_NODE_START_SECONDS: u64 = 120;

/// Boot id that stands for a joining machine in the check for duplicate machine ids. It matches no real boot id, so the
/// check treats every registered machine with the same machine id as a duplicate.
const PLACEHOLDER_BOOT_ID: &str = "";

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
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinResponse, AdmissionError> {
        self.wait_for_consistency(Consistency::Linearizable).await?;
        let Some(key) = JoinSecret::from_base32(&request.secret).map(|secret| token::key(&secret.hash()))
        else {
            return self.reject_unknown_token().await;
        };
        let Some(token) = self.read_record::<JoinToken>(&key)? else {
            return self.reject_unknown_token().await;
        };
        let signer = self.load_signer().await?;
        let now = wall_time();
        let signing_requests =
            JoinSigningRequests::from_pem(&request.requests).map_err(AdmissionError::Request)?;
        check_clock_skew(request.time, now)?;
        let key_hash = signing_requests.machine.key_id();
        if !token.value.has_admitted(&request.machine, &key_hash) {
            self.require_unused_machine_id(&request.machine)?;
        }
        let (admission, token) = self.record_token_use(&key, request, key_hash, now).await?;
        if self.read_record::<RevocationRecord>(&certificate::revocation_key(&admission))?.is_some() {
            return Err(AdmissionError::Revoked);
        }
        let members = self.assign_store_role(request, &admission, token.role).await?;
        let has_store = members.is_some();
        let response =
            self.sign_certificates(&signer, request, &signing_requests, &admission, members, now)?;
        self.record_admission(request, &signing_requests, &admission, has_store, now).await?;
        self.ensure_machine_users(&request.machine, has_store).await?;
        tracing::info!(
            machine = %request.machine, hostname = request.hostname, admission_id = %admission, runs_store = has_store,
            "a machine has joined"
        );
        Ok(response)
    }

    async fn reject_unknown_token(&self) -> Result<JoinResponse, AdmissionError> {
        tokio::time::sleep(WRONG_TOKEN_DELAY).await;
        Err(AdmissionError::UnknownToken)
    }

    /// Records one use of a token by compare-and-swap, so that concurrent joins cannot exceed its limit.
    async fn record_token_use(
        &self,
        key: &str,
        request: &JoinRequest,
        key_hash: String,
        now: Timestamp,
    ) -> Result<(AdmissionId, JoinToken), AdmissionError> {
        let token_use = TokenUse {
            machine: request.machine.clone(),
            hostname: request.hostname.clone(),
            public_key_hash: key_hash,
            admission: new_admission_id().map_err(AdmissionError::Authority)?,
            used_at: RecordTime::new(now),
        };
        for _ in 0..MAX_CAS_ATTEMPTS {
            let Some(mut record) = self.read_record::<JoinToken>(key)? else {
                return Err(AdmissionError::UnknownToken);
            };
            let is_expired =
                record.remaining_ttl_seconds().is_some_and(|left| left < TOKEN_RETENTION_SECONDS);
            let admission = record.value.admit_machine(token_use.clone(), is_expired)?;
            // If this machine has already used the token, `admit_machine` returns the admission id from that first use.
            // The request is then a retry and needs no write.
            let is_retry = admission != token_use.admission;
            if is_retry || self.replace_record(key, &record).await? {
                return Ok((admission, record.value));
            }
            self.wait_for_consistency(Consistency::Linearizable).await?;
        }
        Err(AdmissionError::Contended)
    }

    /// Fails if a machine with this id is already registered in the cluster.
    ///
    /// A matching kernel boot id is not accepted as proof that the joining machine is the registered one, because boot
    /// ids are easy to copy.
    fn require_unused_machine_id(&self, id: &MachineId) -> Result<(), AdmissionError> {
        let info: Option<StoredRecord<MachineInfo>> = self.read_record(&model::machine_info_key(id))?;
        // Pass `true` for "has a TTL". The machine record has no TTL of its own, but its parent directory does.
        match machine_id_owner(info.map(|record| record.value), true, PLACEHOLDER_BOOT_ID) {
            MachineIdOwner::Unowned | MachineIdOwner::ThisBoot => Ok(()),
            MachineIdOwner::OtherBoot(other) => {
                Err(AdmissionError::MachineIdInUse { id: id.clone(), hostname: other.hostname })
            }
        }
    }

    /// Decides whether a joining machine will run a store node. Returns the number of other store nodes if it will, and
    /// `None` otherwise. The decision is recorded by compare-and-swap, so concurrent joins are safe.
    async fn assign_store_role(
        &self,
        request: &JoinRequest,
        admission: &AdmissionId,
        role: JoinRole,
    ) -> Result<Option<usize>, AdmissionError> {
        let entry = StoreNodeEntry { admission: admission.clone(), peer_url: request.peer_url.clone() };
        for _ in 0..MAX_CAS_ATTEMPTS {
            let revoked = self.read_records_recursively::<RevocationRecord>(certificate::REVOCATIONS_DIR);
            let revoked =
                revoked.iter().filter_map(|(key, _)| certificate::parse_admission_key(key)).collect();
            let stored = self.read_record::<StoreNodes>(STORE_NODES_KEY)?;
            let mut nodes = stored.as_ref().map(|record| record.value.clone()).unwrap_or_default();
            let departed = self.departed_store_nodes(&nodes);
            let others =
                nodes.add_joining_machine(role, &request.machine, entry.clone(), &revoked, &departed);
            let others = others
                .map_err(|StoreNodeExists| AdmissionError::StoreNodeExists { id: request.machine.clone() })?;
            let written = match stored {
                Some(record) if record.value == nodes => true,
                Some(record) => {
                    self.replace_record(STORE_NODES_KEY, &StoredRecord { value: nodes, ..record }).await?
                }
                None => self.create_record(STORE_NODES_KEY, &nodes).await?,
            };
            if written {
                return Ok(others);
            }
            self.wait_for_consistency(Consistency::Linearizable).await?;
        }
        Err(AdmissionError::Contended)
    }

    /// Returns the admissions of the nodes that have been removed from the store, as by `--force-new-cluster`, or that
    /// a reinstalled machine has replaced.
    fn departed_store_nodes(&self, nodes: &StoreNodes) -> BTreeSet<AdmissionId> {
        let (members, now) = (self.members(), wall_time());
        let admitted_at = |node: &StoreNodeEntry| {
            let key = certificate::admission_record_key(&node.admission);
            Some(self.read_record::<AdmissionRecord>(&key).ok()??.value.since)
        };
        let has_departed = |node: &&StoreNodeEntry| {
            let is_successor = |other: &StoreNodeEntry| {
                other.peer_url == node.peer_url && admitted_at(other) > admitted_at(node)
            };
            nodes.0.values().any(is_successor)
                || !members.iter().any(|member| member.peer_urls.contains(&node.peer_url))
                    && admitted_at(node).is_some_and(|at| at.age_seconds(now) > MAX_NODE_START_SECONDS)
        };
        nodes.0.values().filter(has_departed).map(|node| node.admission.clone()).collect()
    }

    /// Signs the machine's certificates. `members` is the number of other store nodes, or `None` if the machine runs no
    /// store node.
    fn sign_certificates(
        &self,
        signer: &CertificateSigner,
        join_request: &JoinRequest,
        signing_requests: &JoinSigningRequests,
        admission: &AdmissionId,
        members: Option<usize>,
        now: Timestamp,
    ) -> Result<JoinResponse, AdmissionError> {
        let sign = |request: &SigningRequest, subject: &CertificateSubject| {
            signer.authority.sign(request, subject, admission, now).map_err(AdmissionError::Authority)
        };
        let machine =
            sign(&signing_requests.machine, &CertificateSubject::Machine(join_request.machine.clone()))?;
        let store = match members {
            None => None,
            Some(members) => {
                let (id, hostname) = (join_request.machine.clone(), join_request.hostname.clone());
                let node = CertificateSubject::Store {
                    id,
                    hostname,
                    addresses: signing_requests.store.addresses().to_vec(),
                };
                let (store, root) = (
                    sign(&signing_requests.store, &node)?,
                    sign(&signing_requests.root, &CertificateSubject::Root)?,
                );
                Some(StoreCertificates { store, root, member_count: members })
            }
        };
        let endpoints = self.members().into_iter().flat_map(|member| member.client_urls).collect();
        let authority = signer.trusted_ca_pem.clone();
        Ok(JoinResponse { admission: admission.clone(), machine, store, authority, endpoints })
    }

    /// Stores the common names and public key ids of the certificates issued to a joining machine.
    async fn record_admission(
        &self,
        join_request: &JoinRequest,
        signing_requests: &JoinSigningRequests,
        admission: &AdmissionId,
        has_store: bool,
        now: Timestamp,
    ) -> Result<(), AdmissionError> {
        let id = &join_request.machine;
        let mut issued = vec![(model::builtin_roles::machine_user_name(id), &signing_requests.machine)];
        if has_store {
            issued.push((model::builtin_roles::store_user_name(id), &signing_requests.store));
            issued.push((model::builtin_roles::ROOT.into(), &signing_requests.root));
        }
        let record = AdmissionRecord {
            used: None,
            common_names: issued.iter().map(|(name, _)| name.clone()).collect(),
            keys: Some(CertifiedPublicKeys {
                cluster_id: self.cluster_id_hex(),
                by_common_name: issued
                    .into_iter()
                    .map(|(name, request)| (name, vec![request.key_id()]))
                    .collect_map(),
            }),
            machine: Some(id.clone()),
            hostname: join_request.hostname.clone(),
            since: RecordTime::new(now),
            expires_at: RecordTime::new(now + CERTIFICATE_LIFETIME),
            // Empty for now. The machine's agent reports the CAs that it uses after it starts.
            ca_state: CaFingerprints::default(),
        };
        self.write_record(&certificate::admission_record_key(admission), &record, ADMISSION_TTL_SECONDS)
            .await?;
        Ok(())
    }
}

impl JoinSigningRequests {
    fn from_pem(requests: &CertificateRequests) -> Result<Self, muster_trust::authority::AuthorityError> {
        Ok(Self {
            machine: SigningRequest::from_pem(&requests.machine)?,
            store: SigningRequest::from_pem(&requests.store)?,
            root: SigningRequest::from_pem(&requests.root)?,
        })
    }
}

fn check_clock_skew(theirs: RecordTime, now: Timestamp) -> Result<(), AdmissionError> {
    let ours = RecordTime::new(now);
    let skew = theirs.age_seconds(now).max(ours.age_seconds(theirs.into()));
    if skew > MAX_JOIN_CLOCK_SKEW.as_secs() {
        Err(AdmissionError::ClockSkew { theirs, ours })
    } else {
        Ok(())
    }
}
