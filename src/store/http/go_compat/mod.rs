//! Request parsers that match the behavior and error messages of Go's standard library, for etcd compatibility.

pub(crate) mod form;
pub(crate) mod json;
pub(crate) mod media;
pub(crate) mod path;
