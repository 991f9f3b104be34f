# shellcheck shell=bash
# Builds and runs tests/bench. "cargo bench" would first compile Muster and all its dependencies, so this generates a
# manifest with only the libraries that the harness uses. Cargo.lock pins their versions.

harness_manifest() {
    cat <<'TOML'
[package]
name = "harness"
edition = "2024"
autotests = false

[[bin]]
name = "harness"
path = "tests/bench/store.rs"

# The sources test for this feature. It stays off, because ring builds much faster.
[features]
aws-lc = []

[dependencies]
futures-util = { version = "*", default-features = false, features = ["alloc"] }
h2 = "*"
hyper = "*"
nix = { version = "*", features = ["event", "feature", "resource", "sched", "signal", "user"] }
rcgen = { version = "*", default-features = false, features = ["pem", "ring"] }
rustls = { version = "*", default-features = false, features = ["ring", "std", "tls12"] }
serde_json = "*"
tempfile = "*"
tokio = { version = "*", features = ["io-util", "macros", "net", "rt", "sync", "time"] }
tokio-rustls = { version = "*", default-features = false }
tokio-util = "*"

# These libraries only prepare a measurement.
[profile.release.package]
rcgen.opt-level = 0
rustix.opt-level = 0
serde_core.opt-level = 0
serde_json.opt-level = 0
tempfile.opt-level = 0
time.opt-level = 0

# rustls deprecates ring for its lack of post-quantum key exchange.
[lints.rust]
deprecated = "allow"

[workspace]
TOML
}

# Replaces this shell by the harness. The working directory must be the root of the repository.
run_harness() {
    local directory=${CARGO_TARGET_DIR:-target}/harness
    mkdir -p "$directory"
    harness_manifest >"$directory/Cargo.toml"
    cp Cargo.lock "$directory"
    ln -sfn "$PWD/tests" "$directory/tests"
    [ -x "$directory/release/harness" ] || echo "bench: building the harness" >&2
    # The sources need this variable to compile; MUSTER_BIN overrides it at run time.
    CARGO_BIN_EXE_muster=muster cargo build --release --quiet --manifest-path "$directory/Cargo.toml" --target-dir "$directory"
    exec "$directory/release/harness" "$@"
}
