//! Runs the fuzz target named by `MUSTER_FUZZ` under libFuzzer; see `contrib/fuzz/run`.

#![no_main]

use std::sync::LazyLock;

use muster::fuzzing::{DOORS, Door};

static DOOR: LazyLock<Door> = LazyLock::new(|| {
    let name = std::env::var("MUSTER_FUZZ").unwrap_or_default();
    let known = DOORS.iter().find(|(known, ..)| *known == name);
    known.map(|(_, door, _)| *door).unwrap_or_else(|| panic!("MUSTER_FUZZ={name}: unknown fuzz target"))
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| DOOR(input));
