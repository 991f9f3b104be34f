//! Infrastructure that the daemons share.

pub mod http;
