//! Data format versions, and the thread-local setting that selects which version to encode for.

use std::cell::Cell;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A release series, such as `0.1`, whose releases share all data formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version(u16);

/// Oldest version whose data this build reads, and that of a new cluster. The data of every release must stay readable.
pub const MIN_DATA_VERSION: Version = Version::new(0, 1);

/// Oldest version that can run in one cluster with this build: that of the last release. It limits the peer's binary,
/// and not the cluster version, which is lower until all members have started with a newer binary.
pub const MIN_PEER_VERSION: Version = VERSION_0_4;

/// First data format version that supports the v3 keyspace and records in the Raft log which user made a change.
pub const VERSION_0_2: Version = Version::new(0, 2);

/// Adds no command or field. It shows that all members keep the key of the secrets in their backups.
pub const VERSION_0_3: Version = Version::new(0, 3);

/// Adds the commands that raise the store index and the v3 revision, and a record of the former.
pub const VERSION_0_4: Version = Version::new(0, 4);

pub const CURRENT_VERSION: Version = VERSION_0_4;

impl Version {
    pub const fn new(major: u8, minor: u8) -> Self {
        Self((major as u16) << 8 | minor as u16)
    }

    /// Returns the version as an integer with the same ordering.
    pub const fn number(self) -> u16 {
        self.0
    }

    /// Converts an integer returned by [`Self::number`] back into a version.
    pub const fn from_number(number: u16) -> Self {
        Self(number)
    }

    /// Parses `major.minor`.
    pub fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        let number =
            |text: &str| text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok()).flatten();
        Some(Self::new(number(major)?, number(minor)?))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> 8, self.0 & 0xff)
    }
}

thread_local! {
    /// Data format version in which this thread serializes values. Defaults to the oldest supported version.
    static ENCODING_VERSION: Cell<Version> = const { Cell::new(MIN_DATA_VERSION) };
}

/// Runs `work` so that everything it serializes on this thread uses the data format of `version`.
pub fn with_encoding_version<T>(version: Version, work: impl FnOnce() -> T) -> T {
    struct EncodingVersionGuard(Version);
    impl Drop for EncodingVersionGuard {
        fn drop(&mut self) {
            ENCODING_VERSION.set(self.0);
        }
    }
    let _back = EncodingVersionGuard(ENCODING_VERSION.replace(version));
    work()
}

/// Returns whether this thread is encoding data for a version older than `version`. If so, the fields added in `version`
/// must be omitted.
pub fn is_encoding_older_than(version: Version) -> bool {
    ENCODING_VERSION.get() < version
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::max_supported_version;

    #[test]
    fn versions_round_trip_and_sort_numerically() {
        for text in ["0.1", "0.10", "1.0", "255.255"] {
            let version = Version::parse(text).unwrap();
            assert_eq!(version.to_string(), text);
            assert_eq!(Version::from_number(version.number()), version);
        }
        assert!(Version::new(0, 2) < Version::new(0, 10) && Version::new(0, 10) < Version::new(1, 0));
        for text in ["", "1", "0.256", "0.1.2", "+0.1", "0.", ".1", "a.b"] {
            assert_eq!(Version::parse(text), None, "{text}");
        }
    }

    #[test]
    fn current_version_is_no_later_than_the_crate_version() {
        let series = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
        assert!(Some(CURRENT_VERSION) <= Version::parse(series), "{CURRENT_VERSION} is later than {series}");
        assert!([MIN_DATA_VERSION, MIN_PEER_VERSION, CURRENT_VERSION, max_supported_version()].is_sorted());
    }

    #[test]
    fn encoding_version_is_restored_after_its_scope() {
        let next = Version::new(9, 9);
        assert!(is_encoding_older_than(next));
        with_encoding_version(next, || {
            assert!(!is_encoding_older_than(next));
            with_encoding_version(MIN_DATA_VERSION, || assert!(is_encoding_older_than(next)));
            assert!(!is_encoding_older_than(next));
        });
        assert!(is_encoding_older_than(next));
    }
}
