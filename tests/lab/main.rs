//! Real systemd machines: each file is a story of its own, on a lab of its own (`contrib/lab`).

#[path = "../common/mod.rs"]
mod common;

/// Calls a function as a step of a test, named after the function.
macro_rules! step {
    ($function:ident($($argument:expr),*)) => {
        crate::common::lab::step(stringify!($function), || $function($($argument),*))
    };
}

mod budgets;
mod cloudinit;
mod discovery;
mod doctor;
mod etcd;
mod faults;
mod fleet;
mod folders;
mod guard;
mod hardening;
mod heartbeats;
mod install;
mod itself;
mod locks;
mod logs;
mod monitoring;
mod package;
mod pages;
mod placement;
mod reboots;
mod restore;
mod rollout;
mod runs;
mod safety;
mod soft_reboot;
mod story;
mod systemd;
mod trust;
mod units;
mod verbs;
mod watchdog;
