//! Request parsers that match the behavior and error messages of Go's standard library, for etcd compatibility.

pub mod form;
pub mod json;
pub mod media;
pub mod path;
