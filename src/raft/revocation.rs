//! Certificate revocations recorded in the keyspace. Listeners check each new connection against them, and open
//! connections are notified of changes. A certificate is rejected if it was revoked or its CA was removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::peer::dial::Dialer;
use super::state::machine::StateMachine;
use crate::ids::AdmissionId;
use crate::keyspace::Key;
use crate::model::certificate::{AUTHORITY, AuthorityRecord, REVOCATIONS, parse_admission_key};
use crate::trust::Certificate;
use crate::trust::authority::TrustedAuthorities;

const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default, PartialEq, Eq)]
struct RevocationState {
    revoked: BTreeSet<AdmissionId>,
    /// The cluster's own CAs; empty with external certificates.
    authorities: TrustedAuthorities,
    /// This node's own certificate is from a CA missing in `authorities`. The node has not applied a CA change yet, so
    /// it cannot distinguish newer CAs from removed ones.
    is_behind: bool,
}

/// Shared, watchable view of the revoked certificates and trusted CAs.
#[derive(Clone, Debug, Default)]
pub struct CertificateRevocations(Arc<watch::Sender<Arc<RevocationState>>>);

/// Keeps `barred` in sync with the keyspace until the state machine stops. `dialer` supplies this node's own
/// certificate.
pub async fn watch_revocations(state: StateMachine, dialer: Dialer, barred: CertificateRevocations) {
    let mut applied = state.applied();
    loop {
        let now = Arc::new(read(&state, &dialer).await);
        barred.0.send_if_modified(|known| {
            let changed = *known != now;
            *known = now;
            changed
        });
        if applied.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(MIN_REFRESH_INTERVAL).await;
    }
}

async fn read(state: &StateMachine, dialer: &Dialer) -> RevocationState {
    let (barred, trusted) = {
        let replica = state.read();
        let keys = replica.keyspace.below(REVOCATIONS.as_bytes());
        let barred: BTreeSet<AdmissionId> = keys
            .filter_map(|node| parse_admission_key(std::str::from_utf8(node.key.as_bytes()).ok()?))
            .collect();
        let trusted = Key::parse(AUTHORITY.as_bytes()).and_then(|key| replica.keyspace.find(&key).ok());
        (barred, trusted.map(|node| node.value().to_vec()))
    };
    let trusted = trusted.and_then(|value| serde_json::from_slice::<AuthorityRecord>(&value).ok());
    let lineage =
        trusted.map(|trusted| TrustedAuthorities::from_pem(&trusted.certificates)).unwrap_or_default();
    // A node whose certificate was revoked is not behind: it was excluded from the CA rotation.
    let is_left_out = |own: &Certificate| admission(own).is_some_and(|admission| barred.contains(&admission));
    let own = if lineage.is_empty() { None } else { dialer.client_certificate().await };
    let is_behind = own.is_some_and(|own| lineage.is_from_removed_ca(&own) && !is_left_out(&own));
    RevocationState { revoked: barred, authorities: lineage, is_behind }
}

/// Parses the admission id from the certificate's organizational unit.
fn admission(certificate: &Certificate) -> Option<AdmissionId> {
    certificate.organizational_unit.as_ref()?.parse().ok()
}

impl RevocationState {
    /// Whether `certificate` is from the cluster's CA and its admission id is revoked.
    fn is_revoked(&self, certificate: &Certificate) -> bool {
        admission(certificate).is_some_and(|admission| self.revoked.contains(&admission))
            && self.authorities.may_have_issued(certificate)
    }

    fn is_from_removed_ca(&self, certificate: &Certificate) -> bool {
        !self.is_behind && self.authorities.is_from_removed_ca(certificate)
    }
}

impl CertificateRevocations {
    /// Whether `certificate` is revoked or from a removed CA, according to the locally applied state.
    pub fn rejects(&self, certificate: Option<&Certificate>) -> bool {
        let Some(shown) = certificate else { return false };
        let known = self.0.borrow();
        known.is_revoked(shown) || known.is_from_removed_ca(shown)
    }

    pub fn is_revoked(&self, certificate: Option<&Certificate>) -> bool {
        certificate.is_some_and(|shown| self.0.borrow().is_revoked(shown))
    }

    /// Whether the cluster has its own CA, so that all its machines and users have certificates.
    pub fn expects_certificates(&self) -> bool {
        !self.0.borrow().authorities.is_empty()
    }

    /// Whether `certificate` is from a cluster CA that no longer signs, so its holder has or will get a new one.
    pub fn is_from_previous_ca(&self, certificate: Option<&Certificate>) -> bool {
        certificate.is_some_and(|shown| self.0.borrow().authorities.is_from_previous_ca(shown))
    }

    /// Never returns if `certificate` is `None` or from an external CA.
    pub async fn wait_until_revoked(&self, certificate: Option<&Certificate>) {
        self.wait_until(certificate, RevocationState::is_revoked).await;
    }

    /// Waits until the cluster stops trusting the CA that signed `certificate`.
    pub async fn wait_until_ca_removed(&self, certificate: Option<&Certificate>) {
        self.wait_until(certificate, RevocationState::is_from_removed_ca).await;
    }

    async fn wait_until(
        &self,
        certificate: Option<&Certificate>,
        holds: impl Fn(&RevocationState, &Certificate) -> bool,
    ) {
        // Most connections have no certificate and need no subscription.
        let Some(certificate) = certificate else { return std::future::pending().await };
        let mut barred = self.0.subscribe();
        if barred.wait_for(|known| holds(known, certificate)).await.is_err() {
            // The node has stopped, which closes the connection anyway.
            std::future::pending().await
        }
    }
}
