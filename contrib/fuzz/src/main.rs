//! Runs the fuzz target named by `MUSTER_FUZZ` under libFuzzer; see `contrib/fuzz/run`.

#![no_main]

#[path = "../../../tests/fuzz/targets.rs"]
mod targets;

use std::sync::LazyLock;

use targets::{FuzzTarget, TARGETS};

static TARGET: LazyLock<FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("MUSTER_FUZZ").unwrap_or_default();
    let known = TARGETS.iter().find(|(known, ..)| *known == name);
    known.map(|(_, target, _)| *target).unwrap_or_else(|| panic!("MUSTER_FUZZ={name}: unknown fuzz target"))
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET(input));
