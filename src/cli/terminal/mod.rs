//! Utilities shared by commands: printing, tables, times, password prompts and signals.

#[macro_use]
pub(crate) mod say;

pub(crate) mod blockers;
pub(crate) mod brief;
pub(crate) mod password;
pub(crate) mod screen;
pub(crate) mod signals;
pub(crate) mod status_lines;
pub(crate) mod table;
pub(crate) mod this_machine;
