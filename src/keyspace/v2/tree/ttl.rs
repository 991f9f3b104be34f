//! Key TTLs as given in requests.

use serde::{Deserialize, Serialize};

use muster_base::clock::NANOS_PER_SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ttl {
    /// Time until expiry, counted from the log entry's timestamp. May be zero or negative, as in etcd.
    pub nanos: i64,
}

impl Ttl {
    /// Creates a TTL from a number of seconds. The conversion to nanoseconds wraps around on overflow, as in etcd.
    pub fn from_secs(secs: u64) -> Self {
        Self { nanos: secs.cast_signed().wrapping_mul(NANOS_PER_SECOND) }
    }
}
