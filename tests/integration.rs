//! The tests that run the built program on loopback, and the replay of the fuzz corpus. They form one program, so that
//! their helpers are compiled and linked once.

#![allow(unreachable_pub)] // a program exports nothing
#![allow(clippy::disallowed_methods)] // tests read the real clock, and report after a panic

#[macro_use]
mod common;

mod cli;
mod etcd;
mod fuzz;
mod store;
mod v3;
