//! Secrets on a member. Values are encrypted before they are proposed, so the log, snapshots and journal never hold one.
//!
//! - `keys` loads the member's keys, and encrypts the stored values again after a restore or CA rotation.
//! - `values` sets, reads and removes secrets.
//! - `cleanup` removes the versions that no unit needs.
//!
//! A version's ciphertext is written before the record lists it, and deleted after the record has dropped it. A request
//! can therefore end at any point. All functions read the local state; the caller waits for consistency.

pub(crate) mod cleanup;
mod error;
mod keys;
mod values;

pub(crate) use error::SecretError;
pub(crate) use keys::key_id_of_ciphertext;
