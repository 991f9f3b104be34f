//! Certificate revocations recorded in the keyspace. Listeners check each new connection against them, and open
//! connections are notified of changes. A certificate is rejected if it was revoked or its CA was removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use muster_base::ids::AdmissionId;
use muster_keyspace::Key;
use muster_model::records::certificate::{
    AuthorityRecord, CA_RECORD_KEY, REVOCATIONS_DIR, parse_admission_key,
};
use muster_trust::Certificate;
use muster_trust::authority::TrustedAuthorities;

use super::leader::ticker::HousekeepingTimer;
use super::peer::dial::Dialer;
use super::state::machine::StateMachine;

const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default, PartialEq, Eq)]
struct RevocationState {
    revoked: BTreeSet<AdmissionId>,
    /// CAs that the cluster manages itself. The list is empty if the cluster uses externally issued certificates.
    authorities: TrustedAuthorities,
    /// Whether the list of trusted CAs is outdated, because it lacks the issuer of this node's own certificate. While
    /// this is set, certificates from unlisted CAs are not rejected, since those CAs may be new.
    is_ca_list_outdated: bool,
}

/// Shared, watchable view of the revoked certificates and trusted CAs.
#[derive(Clone, Debug, Default)]
pub struct CertificateRevocations(Arc<watch::Sender<RevocationState>>);

async fn read_revocation_state(state: &StateMachine, dialer: &Dialer) -> RevocationState {
    let (revoked, trusted) = {
        let replica = state.read();
        let keys = replica.keyspace.descendants(REVOCATIONS_DIR.as_bytes());
        let revoked: BTreeSet<AdmissionId> = keys
            .filter_map(|node| parse_admission_key(std::str::from_utf8(node.key.as_bytes()).ok()?))
            .collect();
        let trusted = Key::parse(CA_RECORD_KEY.as_bytes()).and_then(|key| replica.keyspace.find(&key).ok());
        (revoked, trusted.map(|node| node.value().to_vec()))
    };
    let trusted = trusted.and_then(|value| serde_json::from_slice::<AuthorityRecord>(&value).ok());
    let authorities =
        trusted.map(|trusted| TrustedAuthorities::from_pem(&trusted.certificates)).unwrap_or_default();
    let own = if authorities.is_empty() { None } else { dialer.client_certificate().await };
    let latest = RevocationState { revoked, authorities, is_ca_list_outdated: false };
    RevocationState { is_ca_list_outdated: own.is_some_and(|own| latest.is_missing_own_ca(&own)), ..latest }
}

impl RevocationState {
    /// Returns whether the local list of trusted CAs lacks the issuer of `own`, this node's certificate. That shows
    /// that the list is outdated.
    fn is_missing_own_ca(&self, own: &Certificate) -> bool {
        // A revoked node does not take part in a CA rotation. Its CA is then missing from the list because the CA was
        // removed, not because the list is outdated.
        let is_revoked = own.admission_id().is_some_and(|admission| self.revoked.contains(&admission));
        self.authorities.is_from_removed_ca(own) && !is_revoked
    }

    /// Whether the cluster's CA issued `certificate` and the cluster has since revoked it.
    fn is_revoked(&self, certificate: &Certificate) -> bool {
        certificate.admission_id().is_some_and(|admission| self.revoked.contains(&admission))
            && self.authorities.may_have_issued(certificate)
    }

    fn is_from_removed_ca(&self, certificate: &Certificate) -> bool {
        !self.is_ca_list_outdated && self.authorities.is_from_removed_ca(certificate)
    }
}

impl CertificateRevocations {
    /// Keeps the revoked certificates and trusted CAs up to date with the keyspace. `dialer` supplies this node's own
    /// certificate.
    pub(super) async fn sync_with_keyspace(
        self,
        state: StateMachine,
        dialer: Dialer,
        timer: HousekeepingTimer,
    ) {
        let mut cluster = state.signals().watch_cluster_changes();
        loop {
            let latest = read_revocation_state(&state, &dialer).await;
            self.0.send_if_modified(|current| std::mem::replace(current, latest) != *current);
            tokio::time::sleep(MIN_REFRESH_INTERVAL).await;
            tokio::select! {
                // Cannot fail: `state` holds the sender.
                _ = cluster.changed() => {}
                () = self.wait_for_own_issuer_change(&state, &dialer, &timer), if self.has_cluster_ca() => {}
            }
        }
    }

    /// Waits until this node's certificate is replaced in a way that changes `is_ca_list_outdated`. The certificate
    /// file is reread only after new log entries have been applied.
    async fn wait_for_own_issuer_change(
        &self,
        state: &StateMachine,
        dialer: &Dialer,
        timer: &HousekeepingTimer,
    ) {
        let mut applied = state.watch_applied();
        applied.mark_changed();
        while applied.changed().await.is_ok() {
            timer.tick().await;
            let own = dialer.client_certificate().await;
            let current = self.0.borrow();
            if own.is_some_and(|own| current.is_missing_own_ca(&own)) != current.is_ca_list_outdated {
                return;
            }
        }
    }

    /// Whether `certificate` is revoked or from a removed CA, according to the locally applied state.
    pub fn is_rejected(&self, certificate: Option<&Certificate>) -> bool {
        let Some(presented) = certificate else { return false };
        let current = self.0.borrow();
        current.is_revoked(presented) || current.is_from_removed_ca(presented)
    }

    pub fn is_revoked(&self, certificate: Option<&Certificate>) -> bool {
        certificate.is_some_and(|presented| self.0.borrow().is_revoked(presented))
    }

    /// Whether the cluster has its own CA, so that all its machines and users have certificates.
    pub fn has_cluster_ca(&self) -> bool {
        !self.0.borrow().authorities.is_empty()
    }

    /// Whether `certificate` was issued by a cluster CA other than the current signing CA. Such a certificate is due to
    /// be replaced.
    pub fn is_from_previous_ca(&self, certificate: Option<&Certificate>) -> bool {
        certificate.is_some_and(|presented| self.0.borrow().authorities.is_from_previous_ca(presented))
    }

    /// Waits until `certificate` is revoked. Waits forever if `certificate` is `None` or was issued by an external CA.
    pub async fn wait_until_revoked(&self, certificate: Option<&Certificate>) {
        self.wait_until_certificate_matches(certificate, RevocationState::is_revoked).await;
    }

    /// Waits until the cluster stops trusting the CA that signed `certificate`.
    pub async fn wait_until_ca_removed(&self, certificate: Option<&Certificate>) {
        self.wait_until_certificate_matches(certificate, RevocationState::is_from_removed_ca).await;
    }

    async fn wait_until_certificate_matches(
        &self,
        certificate: Option<&Certificate>,
        predicate: impl Fn(&RevocationState, &Certificate) -> bool,
    ) {
        // Most connections have no certificate and need no subscription.
        let Some(certificate) = certificate else { return std::future::pending().await };
        let mut revocations = self.0.subscribe();
        if revocations.wait_for(|current| predicate(current, certificate)).await.is_err() {
            // The node has stopped, which closes the connection anyway.
            std::future::pending().await
        }
    }
}
