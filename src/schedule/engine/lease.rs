//! The scheduler lease, which ensures that at most one machine schedules at a time.
//!
//! The holder creates a key with a TTL, refreshes the key by compare-and-swap and deletes it on exit. Other machines
//! watch the key. The holder counts the TTL on its monotonic clock from the moment when it sent the request. It
//! therefore stops scheduling before the key can expire.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use muster_base::clock::{until_next_refresh, wall_time};
use muster_base::ids::MachineId;
use muster_base::util::backoff::Backoff;
use muster_client::{Client, ClientError, DeleteOptions, GetOptions, KeyNode, PutOptions};
use muster_model::SCHEDULER_LEASE_KEY;
use muster_model::records::machine::SchedulerLease;

/// Delay before a failed lease renewal is retried. A fixed delay cannot overload the store, because only the lease
/// holder retries, and only until the lease expires.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(250);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLease {
    /// Time at which the lease expires unless renewed.
    pub expires_at: Instant,
    /// Store index at which the lease was last acquired or renewed. All writes by previous lease holders have lower
    /// indexes.
    pub index: u64,
    /// Store index at which the lease was acquired. It does not change when the lease is renewed.
    pub term: u64,
    /// See [`SchedulerLease::term`], which must be written before the index is known.
    pub permit_term: u64,
}

/// The current lease; `None` while this machine does not hold it.
pub(crate) type LeaseReceiver = watch::Receiver<Option<HeldLease>>;

/// Acquires the lease whenever it is free, renews it and reports it through `lease_sender`. Releases it on `stop`.
pub(crate) async fn maintain_lease(
    client: Client,
    machine_id: MachineId,
    ttl: Duration,
    lease_sender: watch::Sender<Option<HeldLease>>,
    stop: CancellationToken,
) {
    let mut lease = LeaseClient { client, machine_id, ttl, value: String::new(), index: 0, permit_term: 0 };
    loop {
        let acquired = tokio::select! {
            () = stop.cancelled() => return,
            acquired = lease.acquire() => acquired,
        };
        lease_sender.send_replace(Some(acquired));
        tracing::info!("acquired the scheduler lease; this machine schedules units");
        let ended = tokio::select! {
            () = stop.cancelled() => true,
            () = lease.renew_until_lost(&lease_sender, acquired) => false,
        };
        lease_sender.send_replace(None);
        if ended {
            lease.release().await;
            return;
        }
        tracing::info!("lost the scheduler lease; another machine may schedule units");
    }
}

/// Waits until this machine loses the scheduler lease that it acquired at store index `term`. A loss is detected even if
/// the machine has since acquired the lease again.
pub(crate) async fn wait_for_lease_loss(lease_watch: &mut LeaseReceiver, term: u64) {
    // An error means that the lease task has ended.
    let _ =
        lease_watch.wait_for(|held_lease| held_lease.is_none_or(|held_lease| held_lease.term != term)).await;
}

struct LeaseClient {
    client: Client,
    machine_id: MachineId,
    ttl: Duration,
    /// The value that this machine wrote to the lease key. It is used to check that this machine still holds the lease.
    value: String,
    /// Store index of this machine's last write to the lease key.
    index: u64,
    permit_term: u64,
}

impl LeaseClient {
    async fn acquire(&mut self) -> HeldLease {
        // Scheduling resumes at most half a TTL after the store returns.
        let mut backoff = Backoff::with_max_delay(self.ttl / 2);
        loop {
            match self.try_acquire().await {
                Ok(Some(acquired)) => return acquired,
                Ok(None) => backoff.reset(),
                Err(error) => {
                    tracing::debug!(%error, "cannot acquire the scheduler lease; retrying");
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Tries once to acquire the lease. An existing key is taken over if it names this machine or has no TTL. If another
    /// machine holds the lease, waits until it is free and returns `None`.
    async fn try_acquire(&mut self) -> Result<Option<HeldLease>, ClientError> {
        // 53 bits are an exact number in every JSON reader.
        self.permit_term = muster_base::process::random_u64() >> 11;
        let (holder, since) = (self.machine_id.clone(), format!("{:.0}", wall_time()));
        let record = SchedulerLease { holder, since, term: self.permit_term };
        self.value = serde_json::to_string(&record).unwrap_or_default();
        let sent_at = Instant::now();
        let put = PutOptions {
            value: Some(self.value.clone()),
            ttl: Some(self.ttl.as_secs()),
            ..Default::default()
        };
        let create = PutOptions { prev_exist: Some(false), ..put.clone() };
        match self.client.put(SCHEDULER_LEASE_KEY, &create).await {
            Ok(response) => return Ok(Some(self.record_write(sent_at, response.node.modified_index))),
            Err(error) if error.is_already_exists() => {}
            Err(error) => return Err(error),
        }
        let (node, index) = match self.read_lease().await {
            Ok(found) => found,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error),
        };
        if node.dir {
            tracing::warn!(key = SCHEDULER_LEASE_KEY, "the scheduler lease key is a directory; removing it");
            self.client
                .delete(SCHEDULER_LEASE_KEY, &DeleteOptions { dir: true, ..Default::default() })
                .await?;
            return Ok(None);
        }
        let has_no_ttl = node.ttl.is_none();
        if has_no_ttl {
            tracing::warn!(holder = node.value, "the scheduler lease has no TTL; taking it over");
        }
        if has_no_ttl || parse_holder(&node).as_ref() == Some(&self.machine_id) {
            let sent_at = Instant::now();
            let swap = PutOptions { prev_index: Some(node.modified_index), ..put };
            let response = self.client.put(SCHEDULER_LEASE_KEY, &swap).await?;
            return Ok(Some(self.record_write(sent_at, response.node.modified_index)));
        }
        self.wait_for_release(index).await?;
        Ok(None)
    }

    async fn read_lease(&self) -> Result<(KeyNode, u64), ClientError> {
        let response = self.client.get(SCHEDULER_LEASE_KEY, &GetOptions::linearizable()).await?;
        Ok((response.node, response.index))
    }

    async fn wait_for_release(&self, after: u64) -> Result<(), ClientError> {
        let mut watch = self.client.watch(SCHEDULER_LEASE_KEY, false, Some(after));
        loop {
            let event = watch.next().await?;
            if matches!(event.action.as_str(), "expire" | "delete" | "compareAndDelete") {
                return Ok(());
            }
        }
    }

    fn record_write(&mut self, sent_at: Instant, index: u64) -> HeldLease {
        self.index = index;
        HeldLease { expires_at: sent_at + self.ttl, index, term: index, permit_term: self.permit_term }
    }

    /// Renews the lease until it is lost.
    async fn renew_until_lost(
        &mut self,
        lease_sender: &watch::Sender<Option<HeldLease>>,
        acquired: HeldLease,
    ) {
        let mut until = acquired.expires_at;
        // Count the interval from when the last renewal was sent, so that latency is not added to it.
        let mut next = until - (self.ttl - self.ttl / 3);
        loop {
            tokio::time::sleep_until(next.min(until)).await;
            if Instant::now() >= until {
                tracing::warn!("the scheduler lease expired before it was renewed");
                return;
            }
            let next_renewal = Instant::now() + until_next_refresh(self.ttl);
            next = match timeout(until - Instant::now(), self.renew_once()).await {
                Ok(Ok(Some(renewed))) => {
                    until = renewed.expires_at;
                    lease_sender.send_replace(Some(HeldLease { term: acquired.term, ..renewed }));
                    next_renewal
                }
                Ok(Ok(None)) => return,
                Ok(Err(error)) => {
                    tracing::debug!(%error, "cannot renew the scheduler lease; retrying");
                    Instant::now() + RENEWAL_RETRY_DELAY
                }
                Err(_) => until,
            };
        }
    }

    /// Refreshes the lease's TTL. Returns `None` if the lease is lost.
    async fn renew_once(&mut self) -> Result<Option<HeldLease>, ClientError> {
        let sent_at = Instant::now();
        let refresh = PutOptions {
            refresh: true,
            ttl: Some(self.ttl.as_secs()),
            prev_index: Some(self.index),
            ..Default::default()
        };
        match self.client.put(SCHEDULER_LEASE_KEY, &refresh).await {
            Ok(response) => Ok(Some(self.record_write(sent_at, response.node.modified_index))),
            Err(error) if error.is_not_found() => Ok(None),
            // A renewal whose response was lost changes the index but keeps our value.
            Err(error) if error.is_compare_failed() => {
                let (node, _) = self.read_lease().await?;
                let ours = node.value.as_deref() == Some(&self.value) && node.modified_index != self.index;
                self.index = node.modified_index;
                if ours { Box::pin(self.renew_once()).await } else { Ok(None) }
            }
            Err(error) => Err(error),
        }
    }

    async fn release(&self) {
        // A renewal that was cancelled in flight may have changed the index.
        let options = DeleteOptions { prev_value: Some(self.value.clone()), ..Default::default() };
        match timeout(RELEASE_TIMEOUT, self.client.delete(SCHEDULER_LEASE_KEY, &options)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot release the scheduler lease; it will expire"),
            Err(_) => tracing::debug!("releasing the scheduler lease timed out; it will expire"),
        }
    }
}

/// Returns the machine that holds the lease, or `None` if the record is invalid.
fn parse_holder(node: &KeyNode) -> Option<MachineId> {
    let lease: SchedulerLease = serde_json::from_str(node.value.as_deref()?).ok()?;
    Some(lease.holder)
}
