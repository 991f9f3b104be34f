//! Entry point of the `muster` binary.

use std::process::ExitCode;

/// mimalloc is faster than the system allocator when memory is allocated on one thread and freed on another.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    muster::cli::main()
}
