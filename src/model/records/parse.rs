//! Parsers of the records that the store itself reads.

use super::certificate::{AdmissionRecord, AuthorityRecord, RevocationRecord};
use super::expectation::{Expectation, Receipt};
use super::machine::{MachineInfo, MachineSettings};
use super::secret::{RemovedSecrets, SecretRecord};
use super::store_nodes::StoreNodes;
use super::token::JoinToken;
use super::unit::UnitRecord;

/// A record whose parser this crate compiles, once. A generic call would give the store a fully optimized copy of its own.
pub trait ParseRecord: Sized {
    fn parse_record(json: &[u8]) -> serde_json::Result<Self>;
}

macro_rules! parse_records {
    ($($record:ty),*) => {$(
        impl ParseRecord for $record {
            fn parse_record(json: &[u8]) -> serde_json::Result<Self> {
                // The services parse strings, and share this instance.
                serde_json::from_str(str::from_utf8(json).map_err(serde::de::Error::custom)?)
            }
        }
    )*};
}

parse_records!(
    AdmissionRecord,
    AuthorityRecord,
    Expectation,
    JoinToken,
    MachineInfo,
    MachineSettings,
    Receipt,
    RemovedSecrets,
    RevocationRecord,
    SecretRecord,
    StoreNodes,
    UnitRecord
);
