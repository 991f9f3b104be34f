//! Records requests to the ping URLs of expected heartbeats.

use std::time::Duration;

use tokio::sync::Mutex;

use muster_base::clock::{NANOS_PER_SECOND, wall_time};
use muster_keyspace::Ttl;
use muster_model::records::expectation::{
    Expectation, Ping, PingRefusal, PingSignal, Receipt, ReceiptSource,
};
use muster_model::records::heartbeat::HeartbeatName;

use super::admission::AdmissionError;
use super::admission::records::StoredRecord;
use crate::{Consistency, Store};

/// A ping with a new status waits for the second after the last write, in this many steps of [`RETRY_DELAY`].
const MAX_ATTEMPTS: usize = 12;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Keeps concurrent pings from each proposing a write.
static WRITE_LOCK: Mutex<()> = Mutex::const_new(());

impl Store {
    /// Records a ping, unless it repeats one that is less than a second old.
    pub(crate) async fn record_ping(&self, ping: &Ping) -> Result<Result<(), PingRefusal>, AdmissionError> {
        for _ in 0..MAX_ATTEMPTS {
            self.wait_for_consistency(Consistency::Linearizable).await?;
            let stored = self.read_record::<Expectation>(Expectation::key(&ping.name).path()).ok().flatten();
            let Some(stored) = stored.filter(|it| it.value.token_hash.as_ref() == Some(&ping.token_hash))
            else {
                return Ok(Err(PingRefusal::UnknownToken));
            };
            if self.try_record_ping(ping, &stored.value).await? {
                return Ok(Ok(()));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(Err(PingRefusal::TooFrequent))
    }

    /// Returns false if the ping must be tried again.
    async fn try_record_ping(&self, ping: &Ping, expectation: &Expectation) -> Result<bool, AdmissionError> {
        let Ok(_guard) = tokio::time::timeout(RETRY_DELAY * 4, WRITE_LOCK.lock()).await else {
            return Ok(false);
        };
        match ping.signal {
            PingSignal::End { status } => self.try_write_receipt(&ping.name, expectation, status).await,
            PingSignal::Start => self.try_limit_run(&ping.name, expectation).await,
            PingSignal::Log => Ok(true),
        }
    }

    /// Returns whether the store now has a current receipt with this status.
    async fn try_write_receipt(
        &self,
        name: &HeartbeatName,
        expectation: &Expectation,
        status: u8,
    ) -> Result<bool, AdmissionError> {
        let (key, receipt) =
            (ReceiptSource::Url.key(name), Receipt::new(wall_time(), status).written_at(wall_time()));
        let ttl_seconds = expectation.receipt_ttl_seconds(receipt.at, receipt.at.into());
        let Ok(Some(mut stored)) = self.read_record::<Receipt>(&key) else {
            self.write_record(&key, &receipt, ttl_seconds).await?;
            return Ok(true);
        };
        if is_fresh(&stored, expectation) {
            return Ok(stored.value.status == status);
        }
        // The members' clocks may differ, so the ping that arrives last counts as the later one.
        (stored.value, stored.remaining_ttl) =
            (receipt.replacing(&stored.value), Some(Ttl::from_secs(ttl_seconds)));
        Ok(self.replace_record(&key, &stored).await?)
    }

    /// Lets what stands for the URL's last success expire within the grace period, so that a run which hangs is overdue then.
    async fn try_limit_run(
        &self,
        name: &HeartbeatName,
        expectation: &Expectation,
    ) -> Result<bool, AdmissionError> {
        let grace = Ttl::from_secs(expectation.grace_seconds.max(1).into());
        let is_only_instance = expectation.min == 1 && expectation.machines.is_empty();
        for source in [ReceiptSource::Url].into_iter().chain(is_only_instance.then_some(ReceiptSource::Timer))
        {
            let key = source.key(name);
            let Ok(Some(mut stored)) = self.read_record::<Receipt>(&key) else { continue };
            if stored.value.status != 0 || stored.remaining_ttl.is_some_and(|left| left.nanos <= grace.nanos)
            {
                continue;
            }
            if is_fresh(&stored, expectation) {
                return Ok(false);
            }
            stored.remaining_ttl = Some(grace);
            if !self.replace_record(&key, &stored).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns whether a receipt is less than a second old. Its remaining TTL gives its age on the cluster clock, whichever member
/// wrote it.
fn is_fresh(stored: &StoredRecord<Receipt>, expectation: &Expectation) -> bool {
    let ttl = Ttl::from_secs(expectation.receipt_ttl_seconds(stored.value.at, stored.value.at.into()));
    stored.remaining_ttl.is_some_and(|left| (ttl.nanos - left.nanos).abs() < NANOS_PER_SECOND)
}
