//! The cluster of `muster demo`: real store nodes and simulated machines on one computer.

pub mod machines;
pub mod nodes;
