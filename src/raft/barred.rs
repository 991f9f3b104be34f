//! Whose certificates are not taken any more, as the keyspace has it: looked at on every listener with each connection, and
//! told to those that are open. Some are barred one by one; others have been signed by an authority that was replaced.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::peer::dial::Dialer;
use super::state::machine::StateMachine;
use crate::ids::Admission;
use crate::keyspace::Key;
use crate::model::certificate::{AUTHORITY, BARRED, Trusted, admission_key};
use crate::trust::Certificate;
use crate::trust::authority::Lineage;

/// The least time between two looks, however much is written.
const PAUSE: Duration = Duration::from_millis(100);

/// What is known of certificates, as applied here.
#[derive(Debug, Default, PartialEq, Eq)]
struct Known {
    /// The admissions that are barred.
    barred: BTreeSet<Admission>,
    /// The cluster's own authorities, if it has any.
    lineage: Lineage,
    /// This node has a certificate of an authority that is not among them: it has still to hear of a change, and cannot tell those that came
    /// later from those that were replaced.
    is_behind: bool,
}

/// Tells of changes. Clones share what is known.
#[derive(Clone, Debug, Default)]
pub struct Barred(Arc<watch::Sender<Arc<Known>>>);

/// Follows the keyspace for as long as there is one. `dialer`: with which certificate this node calls others.
pub async fn follow(state: StateMachine, dialer: Dialer, barred: Barred) {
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
        tokio::time::sleep(PAUSE).await;
    }
}

async fn read(state: &StateMachine, dialer: &Dialer) -> Known {
    let (barred, trusted) = {
        let replica = state.read();
        let keys = replica.keyspace.below(BARRED.as_bytes());
        let barred: BTreeSet<Admission> =
            keys.filter_map(|node| admission_key(std::str::from_utf8(node.key.as_bytes()).ok()?)).collect();
        let trusted = Key::parse(AUTHORITY.as_bytes()).and_then(|key| replica.keyspace.find(&key).ok());
        (barred, trusted.map(|node| node.value().to_vec()))
    };
    let trusted = trusted.and_then(|value| serde_json::from_slice::<Trusted>(&value).ok());
    let lineage = trusted.map(|trusted| Lineage::of(&trusted.certificates)).unwrap_or_default();
    // Or it was left out of the change, and is barred for that.
    let is_left_out = |own: &Certificate| admission(own).is_some_and(|admission| barred.contains(&admission));
    let own = if lineage.is_empty() { None } else { dialer.shown().await };
    let is_behind = own.is_some_and(|own| lineage.has_forgotten(&own) && !is_left_out(&own));
    Known { barred, lineage, is_behind }
}

/// Under which a certificate of the cluster's own authority was given.
fn admission(certificate: &Certificate) -> Option<Admission> {
    certificate.unit.as_ref()?.parse().ok()
}

impl Known {
    /// By the admission under which a certificate of the cluster's own authority was given.
    fn bars(&self, certificate: &Certificate) -> bool {
        admission(certificate).is_some_and(|admission| self.barred.contains(&admission))
            && self.lineage.is_of_it(certificate)
    }

    fn has_forgotten(&self, certificate: &Certificate) -> bool {
        !self.is_behind && self.lineage.has_forgotten(certificate)
    }
}

impl Barred {
    /// Whether `certificate` is barred or was signed by an authority that was replaced, as far as it is known here.
    pub fn holds(&self, certificate: Option<&Certificate>) -> bool {
        let Some(shown) = certificate else { return false };
        let known = self.0.borrow();
        known.bars(shown) || known.has_forgotten(shown)
    }

    /// Whether `certificate` itself is barred.
    pub fn bars(&self, certificate: Option<&Certificate>) -> bool {
        certificate.is_some_and(|shown| self.0.borrow().bars(shown))
    }

    /// Whether the cluster has an authority of its own, from which everybody who belongs to it has a certificate.
    pub fn expects_certificates(&self) -> bool {
        !self.0.borrow().lineage.is_empty()
    }

    /// Whether another authority than that of `certificate` signs now: whoever has shown it has another one, or soon will.
    pub fn is_outdated(&self, certificate: Option<&Certificate>) -> bool {
        certificate.is_some_and(|shown| self.0.borrow().lineage.has_replaced(shown))
    }

    /// Resolves once `certificate` is barred; never for whoever has none, or one of another authority.
    pub async fn until_barred(&self, certificate: Option<&Certificate>) {
        self.until(certificate, Known::bars).await;
    }

    /// Resolves once the authority that has signed `certificate` was replaced, and is not trusted any more.
    pub async fn until_forgotten(&self, certificate: Option<&Certificate>) {
        self.until(certificate, Known::has_forgotten).await;
    }

    async fn until(&self, certificate: Option<&Certificate>, holds: impl Fn(&Known, &Certificate) -> bool) {
        // Most connections have none, and nothing is kept for them.
        let Some(certificate) = certificate else { return std::future::pending().await };
        let mut barred = self.0.subscribe();
        if barred.wait_for(|known| holds(known, certificate)).await.is_err() {
            // The node is gone, and the connection ends for that reason.
            std::future::pending().await
        }
    }
}
