//! Linearizable reads of single records, and the compare-and-swap loop that changes them.

use std::future::ready;

use serde::Serialize;
use serde::de::DeserializeOwned;

use muster_model::tree::VersionedValue;
use muster_model::{Key, ParseRecordError, Stored};

use crate::{Client, ClientError, DeleteOptions, GetOptions, PutOptions, WriteOp};

const MAX_CAS_ATTEMPTS: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Store(#[from] ClientError),
    #[error(transparent)]
    Invalid(#[from] ParseRecordError),
    #[error("cannot update {0}: too many concurrent changes; nothing was changed")]
    Contended(String),
}

/// The write that one attempt of [`Client::compare_and_swap`] makes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swap {
    Keep,
    Put { value: String, ttl: Option<u64> },
    Delete,
}

impl Swap {
    pub fn record(record: &impl Serialize) -> Self {
        Self::Put { value: serde_json::to_string(record).expect("records have string keys"), ttl: None }
    }

    /// Returns the write on the condition that `key` was last written at `prev_index`, or is missing if that is `None`.
    pub fn conditional(&self, key: &str, prev_index: Option<u64>) -> Option<WriteOp> {
        match self {
            Self::Put { value, ttl } => {
                let (value, prev_exist) = (Some(value.clone()), prev_index.is_none().then_some(false));
                let options = PutOptions { value, ttl: *ttl, prev_index, prev_exist, ..Default::default() };
                Some(WriteOp::Put(key.into(), options))
            }
            Self::Delete if prev_index.is_some() => {
                Some(WriteOp::Delete(key.into(), DeleteOptions { prev_index, ..Default::default() }))
            }
            Self::Keep | Self::Delete => None,
        }
    }

    fn has_led_to(&self, current: Option<&VersionedValue>) -> bool {
        match self {
            Self::Keep => false,
            Self::Put { value, .. } => current.is_some_and(|current| current.value == *value),
            Self::Delete => current.is_none(),
        }
    }
}

impl Client {
    /// Reads a key, or returns `None` if it is missing.
    pub async fn read_value(&self, key: &str) -> Result<Option<VersionedValue>, ClientError> {
        let node = match self.get(key, &GetOptions::linearizable()).await {
            Err(error) if error.is_not_found() => return Ok(None),
            response => response?.node,
        };
        Ok(Some(VersionedValue {
            value: node.value.unwrap_or_default(),
            modified_index: node.modified_index,
        }))
    }

    pub async fn read_record<T: DeserializeOwned>(
        &self,
        key: &Key<T>,
    ) -> Result<Option<Stored<T>>, RecordError> {
        Ok(self.read_value(key.path()).await?.map(|file| key.parse(&file)).transpose()?)
    }

    /// Writes a record unconditionally, with a TTL in seconds.
    pub async fn put_record<T: Serialize + DeserializeOwned>(
        &self,
        key: &Key<T>,
        record: &T,
        ttl: Option<u64>,
    ) -> Result<(), ClientError> {
        let value = Some(serde_json::to_string(record).expect("records have string keys"));
        self.put(key.path(), &PutOptions { value, ttl, ..PutOptions::default() }).await.map(drop)
    }

    /// Deletes a key, or with `recursive` a directory. Returns whether it existed.
    pub async fn delete_if_present(&self, key: &str, recursive: bool) -> Result<bool, ClientError> {
        match self.delete(key, &DeleteOptions { recursive, ..DeleteOptions::default() }).await {
            Err(error) if error.is_not_found() => Ok(false),
            deleted => deleted.map(|_| true),
        }
    }

    /// Replaces a record with the result of `update`, unless that is `None`. Returns whether the record was written.
    pub async fn update_record<T: Serialize + DeserializeOwned, E: From<RecordError>>(
        &self,
        key: &Key<T>,
        mut update: impl FnMut(Option<T>) -> Result<Option<T>, E>,
    ) -> Result<bool, E> {
        let mut decide = |file: Option<VersionedValue>| {
            let stored = file.map(|file| key.parse(&file)).transpose().map_err(RecordError::from)?;
            Ok(update(stored.map(|it| it.record))?
                .map_or((Swap::Keep, false), |new| (Swap::record(&new), true)))
        };
        self.compare_and_swap(key.path(), |file| ready(decide(file))).await
    }

    /// Reads `key`, lets `decide` choose a write and a result, and writes unless the key has changed since. Starts over
    /// after a conflict. Returns the result of the attempt that took effect.
    ///
    /// A write whose outcome is unknown counts as made if the next read finds its value, or if `decide` then has nothing
    /// left to do. Otherwise `decide` may see the effect of its own earlier write below another client's.
    pub async fn compare_and_swap<R, E: From<RecordError>, F: Future<Output = Result<(Swap, R), E>>>(
        &self,
        key: &str,
        decide: impl FnMut(Option<VersionedValue>) -> F,
    ) -> Result<R, E> {
        self.resume_compare_and_swap(key, Vec::new(), decide).await
    }

    /// Like [`Self::compare_and_swap`], after the attempts `maybe_written` of the caller, whose outcome is unknown.
    pub async fn resume_compare_and_swap<
        R,
        E: From<RecordError>,
        F: Future<Output = Result<(Swap, R), E>>,
    >(
        &self,
        key: &str,
        mut maybe_written: Vec<(Swap, R)>,
        mut decide: impl FnMut(Option<VersionedValue>) -> F,
    ) -> Result<R, E> {
        let mut failure = RecordError::Contended(key.into());
        for _ in 0..MAX_CAS_ATTEMPTS {
            let current = self.read_value(key).await.map_err(RecordError::from)?;
            // A second write would be a new request, which restarts a unit or runs a job again.
            if let Some(made) = maybe_written.iter().position(|(swap, _)| swap.has_led_to(current.as_ref())) {
                return Ok(maybe_written.swap_remove(made).1);
            }
            let index = current.as_ref().map(|file| file.modified_index);
            let (swap, result) = decide(current).await?;
            let outcome = match swap.conditional(key, index) {
                None => return Ok(maybe_written.pop().map_or(result, |(_, earlier)| earlier)),
                Some(WriteOp::Put(_, options)) => self.put(key, &options).await,
                Some(WriteOp::Delete(_, options)) => self.delete(key, &options).await,
            };
            match outcome {
                Ok(_) => return Ok(result),
                Err(error) if error.is_conflict() => {}
                Err(error @ ClientError::UnknownOutcome { .. }) => {
                    maybe_written.push((swap, result));
                    failure = error.into();
                }
                Err(error) => return Err(RecordError::from(error).into()),
            }
        }
        Err(failure.into())
    }
}
