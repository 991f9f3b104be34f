//! Notes that a user's certificate is still in use in its last week, which makes its expiry a problem.

use std::sync::Arc;
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::ids::AdmissionId;
use muster_model::RecordTime;
use muster_model::records::certificate::{AdmissionRecord, MIN_VALIDITY_SECONDS, admission_record_key};
use muster_trust::Certificate;

use crate::Store;

/// Time between two notes about one certificate.
const NOTE_INTERVAL: Duration = Duration::from_secs(60);

impl Store {
    /// Writes the note in the background, if one is due.
    pub(crate) fn note_late_use(self: &Arc<Self>, admission: AdmissionId) {
        let (store, key, now) = (self.clone(), admission_record_key(&admission), wall_time());
        let is_due = move |record: &AdmissionRecord| {
            record.is_overdue_for_user(RecordTime::new(now))
                && record.used.is_none_or(|used| used.age_seconds(now) >= NOTE_INTERVAL.as_secs())
        };
        if self.read_record(&key).is_ok_and(|stored| stored.is_some_and(|stored| is_due(&stored.value))) {
            tokio::spawn(async move {
                let note = |record: &mut AdmissionRecord| {
                    if is_due(record) {
                        record.used = Some(RecordTime::new(now));
                    }
                };
                if let Err(error) = store.update_record(&key, None, note).await {
                    tracing::debug!(%error, "cannot note the use of a certificate that is about to expire");
                }
            });
        }
    }

    /// Makes the notes for as long as a connection with `certificate` lasts.
    pub(crate) async fn note_late_uses(self: &Arc<Self>, certificate: &Certificate) -> ! {
        if let Some(admission) = certificate.admission_id() {
            let remaining =
                certificate.not_after.saturating_sub(wall_time().as_second()).max(0).unsigned_abs();
            if let Some(early @ 1..) = remaining.checked_sub(MIN_VALIDITY_SECONDS) {
                tokio::time::sleep(Duration::from_secs(early)).await;
            }
            loop {
                self.note_late_use(admission.clone());
                tokio::time::sleep(NOTE_INTERVAL).await;
            }
        }
        std::future::pending().await
    }
}
