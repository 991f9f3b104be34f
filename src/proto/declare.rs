//! Macros that generate a message's protobuf and JSON forms from one declaration.

/// Declares messages. A field is `NUMBER name: Type [prost's attributes]`, optionally followed by `as "JSON name"` and by
/// `in Enum`. A oneof follows the fields, after a semicolon.
macro_rules! messages {
    ($(
        $(#[$doc:meta])*
        $name:ident {
            $($tag:literal $field:ident: $type:ty [$($kind:tt)*] $(as $json:literal)? $(in $names:ident)?,)*
            $(; oneof $union:ident: $union_type:ident [$($union_kind:tt)*])?
        }
    )*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        pub struct $name {
            $(#[prost($($kind)*, tag = $tag)] pub $field: $type,)*
            $(#[prost($($union_kind)*)] pub $union: Option<$union_type>,)?
        }

        impl super::HeapSize for $name {
            fn heap_bytes(&self) -> usize {
                0 $(+ self.$field.heap_bytes())* $(+ self.$union.heap_bytes())?
            }
        }

        #[allow(unused_variables, reason = "some messages have no fields")]
        impl super::json::JsonMessage for $name {
            fn write_fields(&self, object: &mut super::json::ObjectWriter<'_>) {
                $(object.field(first!($($json,)? stringify!($field)), &self.$field, first!($($names::NAMES,)? &[]));)*
                $(if let Some(choice) = &self.$union { choice.write_json(object); })?
            }

            fn read_fields(&mut self, object: &super::json::ObjectReader<'_>) -> Result<(), super::JsonError> {
                $(object.field(first!($($json,)? stringify!($field)), &mut self.$field, first!($($names::NAMES,)? &[]))?;)*
                $(self.$union = $union_type::read_json(object)?;)?
                Ok(())
            }
        }
    )*};
}

/// Declares a oneof. A variant is `NUMBER json_name: Variant(Type) [prost's attributes]`.
macro_rules! oneof {
    ($name:ident { $($tag:tt $json:ident: $variant:ident($type:ty) [$($kind:tt)*],)* }) => {
        #[derive(Clone, PartialEq, Eq, prost::Oneof)]
        pub enum $name {
            $(#[prost($($kind)*, tag = $tag)] $variant($type),)*
        }

        impl super::HeapSize for $name {
            fn heap_bytes(&self) -> usize {
                match self {
                    $(Self::$variant(value) => value.heap_bytes(),)*
                }
            }
        }

        impl $name {
            fn write_json(&self, object: &mut super::json::ObjectWriter<'_>) {
                match self {
                    $(Self::$variant(value) => object.write_field_always(stringify!($json), value, &[]),)*
                }
            }

            fn read_json(object: &super::json::ObjectReader<'_>) -> Result<Option<Self>, super::JsonError> {
                $(if let Some(value) = object.optional_field(stringify!($json), &[])? {
                    return Ok(Some(Self::$variant(value)));
                })*
                Ok(None)
            }
        }
    };
}

/// Declares an enumeration. Its values must be 0, 1, 2 and so on, because they index `NAMES`.
macro_rules! enumeration {
    ($name:ident { $($variant:ident = $number:tt as $json:literal,)* }) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
        #[repr(i32)]
        pub enum $name {
            $($variant = $number,)*
        }

        impl $name {
            /// etcd's names of the values, in order.
            pub const NAMES: &'static [&'static str] = &[$($json),*];

            pub fn name(self) -> &'static str {
                Self::NAMES[self as usize]
            }
        }
    };
}

/// Declares the methods of a gRPC service as `Method(Request) -> Response`.
macro_rules! service {
    ($service:literal { $($method:ident($request:ident) -> $response:ident,)* }) => {$(
        impl super::Rpc for $request {
            type Response = $response;
            const PATH: &'static str = concat!("/", $service, "/", stringify!($method));
        }
    )*};
}

/// Expands to its first argument.
macro_rules! first {
    ($first:expr $(, $rest:expr)*) => {
        $first
    };
}
