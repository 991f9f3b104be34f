//! Tests on real systemd machines. Each test boots its own lab with `contrib/lab`.

#![allow(unreachable_pub)] // a program exports nothing
#![allow(clippy::disallowed_methods)] // tests read the real clock, and report after a panic

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

/// Calls a function as a step of a test, named after the function.
macro_rules! step {
    ($function:ident($($argument:expr),*)) => {
        crate::common::lab::step(stringify!($function), || $function($($argument),*))
    };
}

mod adopt_apply;
mod applications;
mod availability;
mod budgets;
mod churn;
mod cloudinit;
mod commands;
mod conditions;
mod containers;
mod contract;
mod credentials;
mod dashboard;
mod data_directories;
mod defaults;
mod discovery;
mod doctor;
mod documentation;
mod end_to_end;
mod etcd;
mod failure_reports;
mod faults;
mod fleet;
mod guard;
mod hardening;
mod harness;
mod heartbeats;
mod host_behavior;
mod host_state;
mod images;
mod install;
mod jobs;
mod locks;
mod logs;
mod maintenance;
mod monitoring;
mod notify;
mod package;
mod patch_drivers;
mod patch_history_scripts;
mod patch_schedules;
mod patching;
mod placement;
mod problems;
mod reboot_waits;
mod reboots;
mod remote_setup;
mod resources;
mod restore;
mod returning_services;
mod roles;
mod rollout;
mod runs;
mod safe_commands;
mod safety;
mod secrets;
mod soft_reboot;
mod systemd;
mod timeline;
mod transfers;
mod trust;
mod units;
mod updates;
mod upgrade;
mod watchdog;
mod watched_jobs;
mod workstation;
