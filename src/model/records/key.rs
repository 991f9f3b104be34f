//! Keys that know the type of their record.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;

use crate::tree::VersionedValue;

/// The path of a key whose value is a `T` in JSON.
#[derive(Clone, Debug)]
pub struct Key<T> {
    path: String,
    record: PhantomData<fn() -> T>,
}

/// A record with the store index of its last write, for compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored<T> {
    pub record: T,
    pub index: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot parse {key}: {cause}")]
pub struct ParseRecordError {
    pub key: String,
    pub cause: serde_json::Error,
}

impl<T: DeserializeOwned> Key<T> {
    pub fn new(path: impl Into<String>) -> Self {
        Self { path: path.into(), record: PhantomData }
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn parse(&self, file: &VersionedValue) -> Result<Stored<T>, ParseRecordError> {
        match serde_json::from_str(&file.value) {
            Ok(record) => Ok(Stored { record, index: file.modified_index }),
            Err(cause) => Err(ParseRecordError { key: self.path.clone(), cause }),
        }
    }
}
