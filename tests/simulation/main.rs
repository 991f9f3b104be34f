//! A deterministic simulation: the real agent, scheduler, lease guard, start check, reboot coordinator and client of
//! several machines, on one thread and in virtual time. See `contrib/doc/development/simulation.md`.

#![allow(unreachable_pub)] // a program exports nothing

/// Ends the run with a finding unless the condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            crate::world::fail(format!($($message)+));
        }
    };
}

mod availability;
mod availability_scenarios;
mod command_line;
mod condition_scenarios;
mod conditions;
mod contracts;
mod data;
mod data_scenarios;
mod default_scenarios;
mod faults;
mod fixed_seeds;
mod group_scenarios;
mod groups;
mod host_scenarios;
mod known_fault_lists;
mod known_faults;
mod known_faults_of_data;
mod known_faults_of_steps;
mod last_copy;
mod leftovers;
mod liveness;
mod machine;
mod network;
mod operations;
mod packages;
mod patch_schedules;
mod patching;
mod process;
mod random;
mod restore;
mod restore_scenarios;
mod safety;
mod scenarios;
mod script;
#[path = "../common/seeded_rng.rs"]
mod seeded_rng;
mod services;
mod stop_model;
mod stop_scenarios;
mod store;
mod sweeps;
mod systemd;
mod timeline;
mod timeline_scenarios;
mod transfer_scenarios;
mod unit_commands;
mod update_scenarios;
mod workloads;
mod world;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
