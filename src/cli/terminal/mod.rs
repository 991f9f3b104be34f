//! Utilities shared by commands: printing, tables, times, password prompts and signals.

#[macro_use]
pub mod say;

pub mod foreground;
pub mod password;
pub mod screen;
pub mod signals;
pub mod status_lines;
pub mod table;
pub mod this_machine;
