//! Decodes structs and variants whose trailing fields may be missing because an older version wrote them.
//!
//! postcard alone cannot do this: it always reads every field that the type declares.

use std::marker::PhantomData;
use std::{fmt, io};

use postcard::{DeserializerError, UnexpectedEnd};
use serde::de::value::U32Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, IntoDeserializer, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The enum variant was added by a newer version.
    #[error("unknown kind {kind}")]
    UnknownKind { kind: u32 },
    /// A newer version appended fields.
    #[error("{bytes} bytes of unknown fields")]
    UnknownFields {
        /// Number of unread trailing bytes.
        bytes: usize,
    },
    /// The data is corrupt: no version of Muster could have written it.
    #[error("{0}")]
    Malformed(String),
}

impl serde::de::Error for DecodeError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Malformed(message.to_string())
    }
}

impl From<DeserializerError<UnexpectedEnd, !>> for DecodeError {
    fn from(error: DeserializerError<UnexpectedEnd, !>) -> Self {
        // postcard's own messages are only the names of its variants.
        Self::Malformed(match error {
            DeserializerError::Decode(postcard::DecodeError::Pop(_)) => "unexpected end of data".to_owned(),
            DeserializerError::Custom(_) => "invalid value".to_owned(),
            error => format!("invalid encoding ({error})"),
        })
    }
}

/// Encodes `value` with postcard: the variant index if it is an enum, then the fields.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> io::Result<Vec<u8>> {
    encode_after(Vec::new(), value)
}

/// Like [`encode`], but appends to `prefix`.
pub fn encode_after<T: Serialize + ?Sized>(prefix: Vec<u8>, value: &T) -> io::Result<Vec<u8>> {
    postcard::serialize_with_flavor(value, prefix).map_err(io::Error::other)
}

/// Decodes all of `bytes`. Missing trailing fields take their `#[serde(default)]` value.
pub fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, DecodeError> {
    decode_with(bytes, |fields| T::deserialize(fields))
}

/// Decodes all of `bytes` with the function `read`. Fails if `read` leaves bytes unread.
pub(crate) fn decode_with<'de, T>(
    bytes: &'de [u8],
    read: impl FnOnce(FieldDeserializer<'_, 'de>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut rest = bytes;
    let value = read(FieldDeserializer { rest: &mut rest })?;
    match rest.len() {
        0 => Ok(value),
        bytes => Err(DecodeError::UnknownFields { bytes }),
    }
}

/// Deserializer for the outermost struct or variant. Delegates each field's value to postcard.
pub struct FieldDeserializer<'a, 'de> {
    rest: &'a mut &'de [u8],
}

impl<'de> FieldDeserializer<'_, 'de> {
    /// Decodes one value with postcard.
    fn decode_field<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, DecodeError> {
        let mut postcard = postcard::Deserializer::from_bytes(self.rest);
        let value = seed.deserialize(&mut postcard)?;
        *self.rest = postcard.finalize()?;
        Ok(value)
    }
}

/// Yields the fields of a struct or variant, and stops early if the input ends.
struct FieldSequence<'a, 'de> {
    fields: FieldDeserializer<'a, 'de>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for FieldSequence<'_, 'de> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        if self.remaining == 0 || self.fields.rest.is_empty() {
            return Ok(None);
        }
        self.remaining -= 1;
        self.fields.decode_field(seed).map(Some)
    }
}

/// Deserializer for an enum. It reads the variant index, rejects an unknown index, and then reads the variant's fields.
struct VariantDeserializer<'a, 'de> {
    fields: FieldDeserializer<'a, 'de>,
    variant_count: usize,
}

impl<'a, 'de> EnumAccess<'de> for VariantDeserializer<'a, 'de> {
    type Error = DecodeError;
    type Variant = FieldDeserializer<'a, 'de>;

    fn variant_seed<T: DeserializeSeed<'de>>(
        mut self,
        seed: T,
    ) -> Result<(T::Value, Self::Variant), DecodeError> {
        let kind: u32 = self.fields.decode_field(PhantomData)?;
        if kind as usize >= self.variant_count {
            return Err(DecodeError::UnknownKind { kind });
        }
        let kind: U32Deserializer<DecodeError> = kind.into_deserializer();
        Ok((seed.deserialize(kind)?, self.fields))
    }
}

impl<'de> VariantAccess<'de> for FieldDeserializer<'_, 'de> {
    type Error = DecodeError;

    fn unit_variant(self) -> Result<(), DecodeError> {
        Ok(())
    }

    /// Decodes the content of a newtype variant. The content may lack trailing fields, like a top-level struct.
    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, DecodeError> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(FieldSequence { fields: self, remaining: len })
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(FieldSequence { fields: self, remaining: fields.len() })
    }
}

/// Implements the named `Deserializer` methods by delegating to postcard.
macro_rules! delegate_to_postcard {
    ($($name:ident)*) => {
        $(fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            let mut postcard = postcard::Deserializer::from_bytes(self.rest);
            let value = postcard.$name(visitor)?;
            *self.rest = postcard.finalize()?;
            Ok(value)
        })*
    };
}

impl<'de> Deserializer<'de> for FieldDeserializer<'_, 'de> {
    type Error = DecodeError;

    delegate_to_postcard! {
        deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_bytes
        deserialize_byte_buf deserialize_option deserialize_unit deserialize_seq deserialize_map
        deserialize_identifier deserialize_ignored_any
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(FieldSequence { fields: self, remaining: len })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(FieldSequence { fields: self, remaining: len })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(FieldSequence { fields: self, remaining: fields.len() })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_enum(VariantDeserializer { fields: self, variant_count: variants.len() })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MIN_DATA_VERSION, Version, is_encoding_older_than, with_encoding_version};

    const NEXT: Version = Version::new(9, 9);

    fn before_next<T>(_: &T) -> bool {
        is_encoding_older_than(NEXT)
    }

    /// A type as the older version declares it.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Old {
        Put { key: String, seat: OldNested },
        Get(OldPayload),
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct OldPayload {
        number: u64,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self")]
    struct OldNested {
        url: String,
    }
    crate::extendable!(OldNested);

    /// `Old` as the next version declares it.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        Put {
            key: String,
            seat: NewNested,
            #[serde(default, skip_serializing_if = "before_next")]
            more: Option<String>,
        },
        Get(NewPayload),
        Drop,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewPayload {
        number: u64,
        #[serde(default, skip_serializing_if = "before_next")]
        more: u8,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self")]
    struct NewNested {
        url: String,
        #[serde(default, skip_serializing_if = "before_next")]
        weight: u32,
    }
    crate::extendable!(NewNested);

    fn old() -> Old {
        Old::Put { key: "k".into(), seat: OldNested { url: "u".into() } }
    }

    fn new(more: Option<&str>, weight: u32) -> New {
        New::Put { key: "k".into(), seat: NewNested { url: "u".into(), weight }, more: more.map(Into::into) }
    }

    #[test]
    fn older_encoding_decodes_with_defaults() {
        assert_eq!(decode(&encode(&old()).unwrap()), Ok(new(None, 0)));
        let get = Old::Get(OldPayload { number: 5 });
        assert_eq!(decode(&encode(&get).unwrap()), Ok(New::Get(NewPayload { number: 5, more: 0 })));
    }

    #[test]
    fn older_version_decodes_data_encoded_for_it() {
        let bytes = with_encoding_version(MIN_DATA_VERSION, || encode(&new(Some("more"), 7)).unwrap());
        assert_eq!(decode(&bytes), Ok(old()));
        let bytes = with_encoding_version(NEXT, || encode(&new(Some("more"), 7)).unwrap());
        assert_eq!(decode(&bytes), Ok(new(Some("more"), 7)));
    }

    #[test]
    fn unknown_fields_and_variants_are_rejected() {
        let bytes =
            with_encoding_version(NEXT, || encode(&New::Get(NewPayload { number: 5, more: 1 })).unwrap());
        assert_eq!(decode::<Old>(&bytes), Err(DecodeError::UnknownFields { bytes: 1 }));
        assert_eq!(decode::<Old>(&encode(&New::Drop).unwrap()), Err(DecodeError::UnknownKind { kind: 2 }));
        let bytes = with_encoding_version(NEXT, || encode(&new(None, 7)).unwrap());
        assert!(decode::<Old>(&bytes).is_err(), "unknown field in a nested struct");
    }

    #[test]
    fn truncated_input_is_malformed() {
        let bytes = encode(&old()).unwrap();
        for length in 0..bytes.len() {
            let short = decode::<New>(&bytes[..length]);
            assert!(matches!(short, Err(DecodeError::Malformed(_))), "{length} bytes: {short:?}");
        }
    }

    #[test]
    fn plain_values_round_trip_and_reject_trailing_bytes() {
        assert_eq!(decode(&encode(&77u64).unwrap()), Ok(77u64));
        assert_eq!(decode(&encode(&Some(vec![1u8, 2])).unwrap()), Ok(Some(vec![1u8, 2])));
        assert_eq!(decode::<bool>(&[1, 1]), Err(DecodeError::UnknownFields { bytes: 1 }));
    }
}
