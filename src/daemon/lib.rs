//! Infrastructure that the daemons share.

pub mod dashboard;
pub mod http;
pub mod instance;
pub mod logging;
pub mod signals;
