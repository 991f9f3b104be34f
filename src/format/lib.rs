//! Versioned encoding of the log, snapshots, backups, the data directory and peer messages. Does no I/O.
//!
//! - A [`Version`] is a release series such as `0.1` and determines which variants and fields exist. The cluster version
//!   is the newest that all members support. Nothing newer is written.
//! - A file starts with a [`FileHeader`].
//! - A [`record`] is a length, a kind and the fields of that kind. The kind is the enum variant's index, so new variants
//!   must be appended. Unknown kinds are reported as such.
//! - Fields use postcard encoding. Append new fields with `#[serde(default, skip_serializing_if = …)]`: the default
//!   reads older records, and a condition based on [`is_encoding_older_than`] omits the field for older readers. Unknown
//!   trailing fields are an error.
//! - Only the outermost struct or variant can grow, because nested ones have no length. `extendable!` adds a length
//!   prefix to a nested type. All other nested types must never change.

pub mod byte_string;
mod fields;
mod file_header;
mod nested;
mod next_version;
pub mod record;
mod version;

pub use fields::{DecodeError, decode, encode, encode_after};
pub use file_header::{FileFormatError, FileHeader};
pub use nested::{deserialize_length_prefixed, serialize_length_prefixed};
pub use next_version::max_supported_version;
#[cfg(feature = "test-hooks")]
pub use next_version::{SIMULATED_NEXT_VERSION, is_encoding_before_next_version, upgrade_test_field_value};
pub use version::{
    CURRENT_VERSION, MIN_DATA_VERSION, MIN_PEER_VERSION, VERSION_0_2, VERSION_0_3, VERSION_0_4, Version,
    is_encoding_older_than, with_encoding_version,
};
