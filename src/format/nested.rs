//! Length-prefixed encoding for nested types that may gain fields.

use std::fmt;

use serde::de::Visitor;
use serde::{Deserializer, Serialize, Serializer};

use super::fields::{DecodeError, FieldDeserializer, decode_with};

/// Implements `Serialize` and `Deserialize` for a type so that its encoding has a length prefix. The prefix allows
/// adding fields later, even if the type is nested in another. The type must derive both traits with
/// `#[serde(remote = "Self")]`, and added fields need `#[serde(default)]`.
#[macro_export]
macro_rules! extendable {
    ($type:ty) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                struct Inner<'a>(&'a $type);
                impl serde::Serialize for Inner<'_> {
                    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                        <$type>::serialize(self.0, serializer)
                    }
                }
                $crate::serialize_length_prefixed(&Inner(self), serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $crate::deserialize_length_prefixed(deserializer, |fields| <$type>::deserialize(fields))
            }
        }
    };
}

/// Serializes `value` with a length prefix.
pub fn serialize_length_prefixed<S: Serializer>(
    value: &impl Serialize,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let bytes = postcard::to_vec(value).map_err(serde::ser::Error::custom)?;
    serializer.serialize_bytes(&bytes)
}

/// Deserializes a length-prefixed value written by [`serialize_length_prefixed`]. `read` decodes the value's fields.
///
/// # Errors
/// The value is truncated or has unknown fields.
pub fn deserialize_length_prefixed<'de, T, D, R>(deserializer: D, read: R) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    R: FnOnce(FieldDeserializer<'_, 'de>) -> Result<T, DecodeError>,
{
    struct LengthPrefixedVisitor<R>(R);

    impl<'de, T, R: FnOnce(FieldDeserializer<'_, 'de>) -> Result<T, DecodeError>> Visitor<'de>
        for LengthPrefixedVisitor<R>
    {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an encoded record")
        }

        fn visit_borrowed_bytes<E: serde::de::Error>(self, bytes: &'de [u8]) -> Result<T, E> {
            decode_with(bytes, self.0).map_err(E::custom)
        }
    }

    deserializer.deserialize_bytes(LengthPrefixedVisitor(read))
}
