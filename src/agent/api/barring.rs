//! Which certificates are good here. The store bars some on its own listeners, and tells of them.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::StatusCode;

use super::fleet::Problem;
use crate::client::{Client, Mirror};
use crate::clock::wall_time;
use crate::ids::Admission;
use crate::model::certificate::{BARRED, barred};
use crate::trust::Certificate;
use crate::trust::authority::Lineage;

/// How long the store may take to say who is barred, when that is asked for the first time.
const FIRST_ANSWER: Duration = Duration::from_secs(3);

/// How often it is looked whether a certificate is still good, while its owner hears of what comes.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// What is known of certificates.
pub(super) struct Barring {
    machine: Client,
    /// Those that are barred, from the first certificate on that is shown: many agents are shown none.
    barred: OnceLock<Mirror>,
    /// Where the certificates of those lie that the listener trusts.
    authorities: Option<PathBuf>,
}

impl Barring {
    /// `machine` asks the store.
    pub(super) fn new(machine: Client, authorities: Option<PathBuf>) -> Self {
        Self { machine, barred: OnceLock::new(), authorities }
    }

    /// Lets a certificate through that is good.
    ///
    /// # Errors
    /// It is not, or the store has not said yet who is barred.
    pub(super) async fn expect_good(&self, shown: &Certificate) -> Result<(), Problem> {
        if admission(shown).is_some() {
            let mut barred = self.barred().clone();
            let known = async {
                while barred.read(|_| ()).is_none() {
                    barred.changed().await;
                }
            };
            // Otherwise nothing is known, and the look says so.
            let _ = tokio::time::timeout(FIRST_ANSWER, known).await;
        }
        self.look(shown)
    }

    /// Resolves once a certificate is no good any more that was.
    pub(super) async fn until_bad(self: Arc<Self>, shown: Option<Arc<Certificate>>) -> Problem {
        let Some(shown) = shown else { return std::future::pending().await };
        loop {
            if let Err(problem) = self.look(&shown) {
                return problem;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    fn barred(&self) -> &Mirror {
        self.barred.get_or_init(|| Mirror::open(&self.machine, BARRED))
    }

    fn look(&self, shown: &Certificate) -> Result<(), Problem> {
        let refuse = |why: &str| Err(Problem::new(StatusCode::FORBIDDEN, why));
        if shown.has_ended(wall_time().as_second()) {
            return refuse("the certificate has ended");
        }
        // Whoever has copied the key of an authority that was replaced may have connected before.
        let authorities = self.authorities.as_ref().map(std::fs::read).transpose().map_err(|error| {
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot read the trusted CA file: {error}"))
        })?;
        if authorities.is_some_and(|pem| Lineage::of(&String::from_utf8_lossy(&pem)).has_forgotten(shown)) {
            return refuse("the authority of the certificate was replaced");
        }
        let Some(admission) = admission(shown) else { return Ok(()) };
        match self.barred().read(|tree| tree.files.contains_key(&barred(&admission))) {
            Some(false) => Ok(()),
            Some(true) => refuse("the certificate was revoked"),
            None => Err(Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "this machine has not heard from the store which certificates are revoked: that cannot be reached, or does not let it \
                 read them (muster role setup)",
            )),
        }
    }
}

/// Under what the cluster's own authority has given a certificate; others' have none.
fn admission(shown: &Certificate) -> Option<Admission> {
    shown.unit.as_ref()?.parse().ok()
}
