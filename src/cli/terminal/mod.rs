//! Utilities shared by commands: printing, tables, times, password prompts and signals.

#[macro_use]
pub mod say;

pub(crate) mod blockers;
pub(crate) mod brief;
pub(crate) mod consent;
pub(crate) mod csv;
pub(crate) mod host_problems;
pub mod password;
pub(crate) mod screen;
pub(crate) mod signals;
pub(crate) mod status_lines;
pub(crate) mod table;
pub mod this_machine;
