//! Keyspace errors and their etcd error codes.

use super::{CompareMismatch, Key, MemberError, RestoreError};

/// Reason for rejecting a command. A rejected command changes neither the keys nor the store index.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("key not found: {missing:?}")]
    NotFound {
        /// Shortest prefix of the key that does not exist.
        missing: Key,
    },
    #[error("compare failed: {:?}", .0.key())]
    CompareFailed(Box<CompareMismatch>),
    #[error("not a file: {key:?}")]
    NotFile { key: Key },
    /// An ancestor in the key's path holds a value instead of being a directory.
    #[error("not a directory: {file:?}")]
    NotDirectory { file: Key },
    #[error("key already exists: {key:?}")]
    Exists { key: Key },
    #[error("root is read only")]
    RootReadOnly,
    /// The directory has children, hidden ones included.
    #[error("directory not empty: {key:?}")]
    DirectoryNotEmpty { key: Key },
    #[error("events since {asked} have been cleared, the oldest kept is {oldest}")]
    HistoryCleared {
        /// Oldest index in the history.
        oldest: u64,
        /// Store index at which the watch asked to start.
        asked: u64,
    },
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
}

impl KeyError {
    /// Returns etcd's error code (etcd `error/error.go`).
    pub fn code(&self) -> u16 {
        match self {
            Self::NotFound { .. } => 100,
            Self::CompareFailed { .. } => 101,
            Self::NotFile { .. } => 102,
            Self::NotDirectory { .. } => 104,
            Self::Exists { .. } => 105,
            Self::RootReadOnly => 107,
            Self::DirectoryNotEmpty { .. } => 108,
            Self::HistoryCleared { .. } => 401,
            // etcd's members API has messages but no error codes.
            Self::Member(_) => 300,
            // Key requests never produce this error.
            Self::Restore(_) => 300,
        }
    }

    /// Builds the `cause` field of etcd's error response. It is usually the affected key. For a failed comparison it
    /// contains the expected and actual values, which can be large.
    pub fn cause(&self) -> Vec<u8> {
        match self {
            Self::NotFound { missing: key }
            | Self::NotFile { key }
            | Self::NotDirectory { file: key }
            | Self::Exists { key }
            | Self::DirectoryNotEmpty { key } => key.as_bytes().to_vec(),
            Self::CompareFailed(mismatch) => mismatch.cause(),
            Self::RootReadOnly => b"/".to_vec(),
            Self::Member(error) => error.to_string().into_bytes(),
            Self::HistoryCleared { oldest, asked } => {
                format!("the requested history has been cleared [{oldest}/{asked}]").into_bytes()
            }
            Self::Restore(error) => error.to_string().into_bytes(),
        }
    }
}

/// A [`KeyError`] with the store index at which it occurred, as etcd's error response needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandError {
    pub error: KeyError,
    pub index: u64,
}
