//! Tests the rustc wrapper `packaging/profile/rustc`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// Cargo's arguments for a library and for the program in a `dist` build.
const DIST_ARGS: [&str; 2] =
    ["-C linker-plugin-lto --out-dir /t/dist/deps", "-C lto=fat --out-dir /t/dist/deps"];

/// A checkout with the wrapper, a current profile for rustc 9.9.9 and a fake compiler that prints its arguments.
struct WrapperFixture(TempDir);

impl WrapperFixture {
    fn new(version: &str) -> Self {
        let fixture = Self(TempDir::new().expect("create a directory"));
        fs::create_dir_all(fixture.path("packaging/profile")).expect("create a directory");
        let compiler = format!(
            "#!/bin/sh\n[ \"$1\" != -V ] || exec echo 'rustc {version} (abc 2026-01-31)'\necho \"$@\"\n"
        );
        let checksum_of_empty_file = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855  -\n";
        for (name, text) in [
            ("packaging/profile/rustc", include_str!("../../packaging/profile/rustc")),
            ("packaging/profile/9.9.9.profdata", ""),
            ("packaging/profile/Cargo.lock.sha256", checksum_of_empty_file),
            ("Cargo.lock", ""),
            ("compiler", &compiler),
        ] {
            fs::write(fixture.path(name), text).expect(name);
        }
        fs::set_permissions(fixture.path("compiler"), Permissions::from_mode(0o755)).expect("a program");
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns the arguments that the wrapper adds, and its standard error.
    fn run(&self, args: &str) -> (String, String) {
        let programs = ["packaging/profile/rustc", "compiler"].map(|name| self.path(name));
        let output = Command::new("sh").args(programs).args(args.split(' ')).output().expect("a shell");
        assert!(output.status.success(), "{output:?}");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        (
            text(output.stdout).strip_prefix(args).expect("cargo's arguments").trim().into(),
            text(output.stderr),
        )
    }
}

#[test]
fn dist_build_uses_matching_profile() {
    let fixture = WrapperFixture::new("9.9.9");
    let profile = fixture.path("packaging/profile/9.9.9.profdata");
    let added = format!("-C profile-use={} -C llvm-args=-no-pgo-warn-mismatch", profile.display());
    for args in DIST_ARGS {
        assert_eq!(fixture.run(args), (added.clone(), String::new()));
    }
}

#[test]
fn debug_builds_optimize_no_test_program_and_link_programs_at_a_fixed_address() {
    let fixture = WrapperFixture::new("9.9.9");
    for (args, added) in [
        ("--crate-type lib -C opt-level=1 -C lto=off", ""),
        ("--crate-type bin -C opt-level=1 -C lto=off", "-C relocation-model=static"),
        ("-C opt-level=1 -C lto=off --test", "-C opt-level=0 -C relocation-model=static"),
    ] {
        assert_eq!(fixture.run(&format!("{args} --out-dir /t/debug/deps")).0, added);
    }
}

#[test]
fn release_builds_are_unchanged_whatever_their_settings() {
    let fixture = WrapperFixture::new("9.9.9");
    for args in ["-C opt-level=3", "--crate-type bin -C opt-level=1", "-C linker-plugin-lto", "-C lto=fat"] {
        assert_eq!(fixture.run(&format!("{args} --out-dir /t/release/deps")), Default::default());
    }
}

#[test]
fn missing_profile_warns_once() {
    let fixture = WrapperFixture::new("9.9.10");
    let [library, (added, warning)] = DIST_ARGS.map(|args| fixture.run(args));
    assert_eq!((library, added), Default::default());
    assert!(warning.contains("no profile for rustc 9.9.10") && warning.contains("packaging/profile/record"));
}

#[test]
fn stale_profile_warns_once_and_is_still_used() {
    let fixture = WrapperFixture::new("9.9.9");
    fs::write(fixture.path("Cargo.lock"), "changed").unwrap();
    let [library, (added, warning)] = DIST_ARGS.map(|args| fixture.run(args));
    assert!(added.contains("profile-use") && warning.contains("the profile is stale"), "{added} {warning}");
    assert_eq!(library, (added, String::new()));
}

#[test]
fn wrapper_is_configured_and_one_profile_exists() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR"));
    let settings = fs::read_to_string(checkout.join(".cargo/config.toml")).expect("cargo's settings");
    let settings: toml::Table = settings.parse().expect("TOML");
    assert_eq!(settings["build"]["rustc-wrapper"].as_str(), Some("packaging/profile/rustc"));
    let files = fs::read_dir(checkout.join("packaging/profile")).expect("create a directory");
    let profiles = files.filter(|file| {
        file.as_ref().expect("a file").path().extension().is_some_and(|extension| extension == "profdata")
    });
    assert_eq!(profiles.count(), 1);
}
