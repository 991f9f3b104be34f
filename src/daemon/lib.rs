//! Infrastructure that the daemons share.

pub mod http;
pub mod instance;
pub mod logging;
pub mod signals;
