//! This machine's unit files: fetching, converting, writing and saving them, and their conflicts with the host's.

pub(super) mod containers;
pub(super) mod crash_loop;
pub(crate) mod credentials;
mod data_links;
pub(super) mod drift;
pub mod files;
pub(crate) mod followed_keys;
pub(crate) mod host_specifiers;
pub(crate) mod host_units;
pub(super) mod image_digest;
pub(crate) mod known_data;
pub(super) mod name_check;
pub(crate) mod old_data;
pub mod saved_units;
pub(crate) mod state_file;
pub(super) mod unit_text;
