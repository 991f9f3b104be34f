//! Issues certificates from the cluster's own CA, for joins and renewals. The state lives in keyspace records that are
//! updated by compare-and-swap, so any node can serve a request.

mod error;
mod files;
mod join;
mod late_use;
pub(super) mod records;
mod renew;
mod users;

pub(crate) use error::AdmissionError;
pub(super) use records::{MAX_CAS_ATTEMPTS, StoredRecord, decode_record, parse_record_key};
