//! The history of client operations, with their times and outcomes.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use serde::Serialize;

/// An operation on one key. Every written value is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Operation {
    Get,
    Set(u64),
    /// Writes only if the key does not exist.
    Create(u64),
    /// Writes only if the current value is `from`.
    Swap {
        from: u64,
        to: u64,
    },
    /// Writes only if the modified index is `at`.
    SwapAt {
        at: u64,
        to: u64,
    },
    Delete,
}

/// A value with the index at which it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct VersionedValue {
    pub value: u64,
    pub index: u64,
}

/// The store's response to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Outcome {
    Found(VersionedValue),
    /// There is no such key.
    Absent,
    /// The write was applied at `index`, replacing `before`.
    Done {
        index: u64,
        before: Option<VersionedValue>,
    },
    /// The key already exists.
    Exists,
    /// The comparison failed.
    Differs,
    /// The write was rejected and will never be applied.
    Untouched,
}

/// One operation. Times are nanoseconds since the history began.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    pub client: usize,
    pub node: usize,
    pub key: u64,
    pub act: Operation,
    pub began: u64,
    /// Time of the response, or `None` if the outcome is unknown.
    pub ended: Option<u64>,
    pub told: Option<Outcome>,
    /// `X-Etcd-Index` of the answer.
    pub index: Option<u64>,
}

/// All records, and the file that keeps them.
pub struct History {
    start: Instant,
    inner: Mutex<Inner>,
}

struct Inner {
    records: Vec<Record>,
    file: Option<BufWriter<File>>,
}

impl History {
    /// Creates an empty history that is also written to `file` as JSON lines, if given.
    pub fn new(file: Option<&Path>) -> Self {
        let file = file.map(|path| BufWriter::new(File::create(path).expect("a file for the history")));
        Self { start: Instant::now(), inner: Mutex::new(Inner { records: Vec::new(), file }) }
    }

    /// Returns the nanoseconds since the history began.
    pub fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).expect("less than 500 years")
    }

    pub fn add(&self, record: Record) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.write_line(&record);
        inner.records.push(record);
    }

    /// Writes an annotation to the history file.
    pub fn annotate(&self, entry: &str) {
        let line = serde_json::json!({ "at": self.now(), "remark": entry });
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).write_line(&line);
    }

    pub fn count(&self) -> usize {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).records.len()
    }

    /// Flushes the file and takes all records.
    pub fn take(&self) -> Vec<Record> {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = &mut inner.file {
            file.flush().expect("write the history file");
        }
        std::mem::take(&mut inner.records)
    }
}

impl Inner {
    fn write_line(&mut self, entry: &impl Serialize) {
        if let Some(file) = &mut self.file {
            serde_json::to_writer(&mut *file, entry).expect("write the history file");
            file.write_all(b"\n").expect("write the history file");
        }
    }
}
