//! Cargo sets `CARGO_BIN_EXE_muster` only for the tests of the program's own package, with which the harness shares code.
//! `MUSTER_BIN` overrides the value at run time.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=CARGO_BIN_EXE_muster=muster");
}
