//! Utilities shared by commands: printing, tables, durations, password prompts, signals, machine name lookup and
//! recursive reads.

#[macro_use]
pub mod say;

pub mod foreground;
pub mod password;
pub mod screen;
pub mod signals;
pub mod status_lines;
pub mod table;
pub mod this_machine;
pub mod tree;
