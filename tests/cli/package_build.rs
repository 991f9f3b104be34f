//! Tests how `packaging/binary` passes the optimization profile to the compiler.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// The SHA-256 of an empty file, as sha256sum prints it.
const EMPTY_FILE_SUM: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855  -\n";

/// A checkout with the script and a current profile for rustc 9.9.9. Its `cargo` records the compiler's flags.
struct Checkout(TempDir);

impl Checkout {
    fn new(rustc_version: &str) -> Self {
        let checkout = Self(tempfile::tempdir().expect("a directory"));
        for (name, text) in [
            ("packaging/binary", include_str!("../../packaging/binary")),
            ("packaging/profile/9.9.9.profdata", ""),
            ("packaging/profile/Cargo.lock.sha256", EMPTY_FILE_SUM),
            ("Cargo.lock", ""),
            ("bin/rustc", &format!("#!/bin/sh\necho rustc {rustc_version} today\n")),
            ("bin/cargo", "#!/bin/sh\nprintf %s \"$CARGO_ENCODED_RUSTFLAGS\" >flags\n"),
        ] {
            let path = checkout.path(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("create a directory");
            fs::write(&path, text).expect("write a file");
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("set the mode");
        }
        checkout
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().expect("the directory exists").join(name)
    }

    /// Returns whether the build uses the profile, and the script's standard error.
    fn build(&self, arguments: &[&str]) -> (bool, String) {
        let mut command = Command::new("bash");
        command.arg(self.path("packaging/binary")).args(arguments).env("SOURCE_DATE_EPOCH", "1");
        command
            .env("PATH", format!("{}:/usr/bin:/bin", self.path("bin").display()))
            .env("CARGO_HOME", self.0.path());
        let output = command.output().expect("bash starts");
        assert!(output.status.success(), "{output:?}");
        let flag = format!("-Cprofile-use={}", self.path("packaging/profile/9.9.9.profdata").display());
        let flags = fs::read_to_string(self.path("flags")).expect("cargo has run");
        (flags.split('\x1f').any(|given| given == flag), String::from_utf8_lossy(&output.stderr).into())
    }
}

#[test]
fn dist_build_uses_matching_profile() {
    assert_eq!(Checkout::new("9.9.9").build(&[]), (true, String::new()));
}

#[test]
fn other_builds_use_no_profile() {
    assert_eq!(Checkout::new("9.9.9").build(&["--profile", "release"]), (false, String::new()));
}

#[test]
fn missing_profile_warns() {
    let (uses_profile, warning) = Checkout::new("9.9.10").build(&[]);
    assert!(!uses_profile);
    assert!(warning.contains("no profile for rustc 9.9.10") && warning.contains("packaging/profile/record"));
}

#[test]
fn stale_profile_warns_and_is_still_used() {
    let checkout = Checkout::new("9.9.9");
    fs::write(checkout.path("Cargo.lock"), "changed").unwrap();
    let (uses_profile, warning) = checkout.build(&[]);
    assert!(uses_profile && warning.contains("the profile is stale"), "{warning}");
}

#[test]
fn one_profile_exists() {
    let files =
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/profile")).expect("the directory");
    let profiles = files.filter(|file| {
        file.as_ref().expect("a file").path().extension().is_some_and(|extension| extension == "profdata")
    });
    assert_eq!(profiles.count(), 1);
}
