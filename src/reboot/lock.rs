//! Stores the reboot semaphore. Quorum reads and compare-and-swap ensure that no slot is granted twice.

use muster_base::ids::MachineId;
use muster_client::{Client, GetOptions, PutOptions, Swap};
use muster_model::records::reboot::RebootGroup;
use muster_model::tree::VersionedValue;

use super::RebootError;
use super::policy::semaphore::{RebootSemaphore, SemaphoreChange};
use super::records::RebootRecords;

/// A group's reboot lock; cheap to clone.
#[derive(Clone, Debug)]
pub struct RebootLock {
    client: Client,
    group: RebootGroup,
    key: String,
}

#[derive(Clone, Debug)]
pub struct LockSnapshot {
    pub semaphore: RebootSemaphore,
    /// Store index at the time of the read, for starting a watch.
    pub index: u64,
    /// Store index at which the lock's key was last modified; `None` if the key does not exist.
    pub(super) modified_index: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct LockChange {
    pub outcome: SemaphoreChange,
    pub before: RebootSemaphore,
    pub after: RebootSemaphore,
}

impl RebootLock {
    pub fn new(client: Client, group: &RebootGroup) -> Self {
        Self { client, group: group.clone(), key: group.semaphore_key() }
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    /// Reads the reboot lock from the store. If its key does not exist, returns an unheld lock with one slot.
    pub async fn read(&self) -> Result<LockSnapshot, RebootError> {
        match self.client.get(&self.key, &GetOptions::linearizable()).await {
            Ok(response) => {
                let semaphore = RebootSemaphore::parse(response.node.value.as_deref().unwrap_or_default())?;
                let modified_index = Some(response.node.modified_index);
                Ok(LockSnapshot { semaphore, index: response.index, modified_index })
            }
            Err(error) if error.is_not_found() => {
                let index = error.etcd_error().map_or(0, |api| api.index);
                Ok(LockSnapshot { semaphore: RebootSemaphore::default(), index, modified_index: None })
            }
            Err(cause) => Err(RebootError::store("read the reboot lock")(cause)),
        }
    }

    /// Creates the reboot lock's key if it is missing, as locksmith clients do at startup. A reboot group exists once
    /// this key exists.
    ///
    /// # Errors
    /// `Store` if the write fails or its outcome is unknown.
    pub async fn create(&self) -> Result<(), RebootError> {
        let value = Some(RebootSemaphore::default().to_json());
        let options = PutOptions { value, prev_exist: Some(false), ..PutOptions::default() };
        match self.client.put(&self.key, &options).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_already_exists() => Ok(()),
            Err(cause) => Err(RebootError::store("create the reboot lock")(cause)),
        }
    }

    /// Fails with `NoGroup` if the reboot group does not exist, that is, if its lock has no key in the store. The
    /// default group always exists.
    pub async fn require_group_exists(&self) -> Result<(), RebootError> {
        if !self.group.is_default() && self.read().await?.modified_index.is_none() {
            return Err(RebootError::NoGroup(self.group.to_string()));
        }
        Ok(())
    }

    /// Acquires a slot for `id`. Idempotent.
    ///
    /// # Errors
    /// `SemaphoreError::Full` if no slot is free.
    pub async fn acquire(&self, id: &MachineId) -> Result<LockChange, RebootError> {
        self.update_semaphore(|semaphore| Ok(semaphore.acquire(id)?)).await
    }

    /// Releases the slot of `id`. Idempotent.
    pub async fn release(&self, id: &MachineId) -> Result<LockChange, RebootError> {
        self.update_semaphore(|semaphore| Ok(semaphore.release(id))).await
    }

    /// Releases the slot of `id`, and writes the key even if `id` has none. An [`Self::acquire`] that has timed out may
    /// still be on its way; the write makes its compare-and-swap fail.
    pub async fn release_and_fence(&self, id: &MachineId) -> Result<(), RebootError> {
        let release = |semaphore: &mut RebootSemaphore| {
            semaphore.release(id);
            Ok(SemaphoreChange::Changed)
        };
        self.update_semaphore(release).await.map(drop)
    }

    /// Sets the number of slots, which must be at least 1.
    pub async fn set_max(&self, max: i64) -> Result<LockChange, RebootError> {
        self.update_semaphore(|semaphore| Ok(semaphore.set_max(max)?)).await
    }

    /// Updates the number of lock slots if the limit on concurrent reboots is set as a percentage of the group. Returns
    /// the number of machines in the group, or `None` if no percentage is set.
    pub async fn apply_percentage_limit(
        &self,
        records: &RebootRecords,
    ) -> Result<Option<usize>, RebootError> {
        let Some(percentage) = records.read_percentage_limit().await? else { return Ok(None) };
        let group_size = records.list_rebootd_infos().await?.len();
        self.set_max(i64::try_from(percentage.to_count(group_size)).unwrap_or(i64::MAX).max(1)).await?;
        Ok(Some(group_size))
    }

    /// Applies `operation` to the stored semaphore in a compare-and-swap loop. `operation` must be idempotent, because
    /// it is repeated if the outcome of a write is unknown.
    async fn update_semaphore(
        &self,
        operation: impl Fn(&mut RebootSemaphore) -> Result<SemaphoreChange, RebootError>,
    ) -> Result<LockChange, RebootError> {
        let decide = |file: Option<VersionedValue>| {
            let before =
                file.map(|file| RebootSemaphore::parse(&file.value)).transpose()?.unwrap_or_default();
            let mut after = before.clone();
            let outcome = operation(&mut after)?;
            let is_unchanged = outcome == SemaphoreChange::Unchanged;
            let swap =
                if is_unchanged { Swap::Keep } else { Swap::Put { value: after.to_json(), ttl: None } };
            Ok((swap, LockChange { outcome, before, after }))
        };
        self.client.compare_and_swap(&self.key, |file| std::future::ready(decide(file))).await
    }
}
