//! Tests the rustc wrapper `packaging/profile/rustc`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A temporary copy of the wrapper, with a PGO profile for rustc 9.9.9 and a fake compiler that prints its arguments.
struct WrapperFixture(TempDir);

impl WrapperFixture {
    fn new(version: &str) -> Self {
        let directory = Self(TempDir::new().expect("create a directory"));
        let checkout = Path::new(env!("CARGO_MANIFEST_DIR"));
        fs::copy(checkout.join("packaging/profile/rustc"), directory.path("rustc")).expect("the script");
        fs::write(directory.path("9.9.9.profdata"), "").expect("a profile");
        let compiler = format!(
            "#!/bin/sh\n[ \"$1\" != -V ] || exec echo 'rustc {version} (abc 2026-01-31)'\necho \"$@\"\n"
        );
        fs::write(directory.path("compiler"), compiler).expect("a compiler");
        fs::set_permissions(directory.path("compiler"), Permissions::from_mode(0o755)).expect("a program");
        directory
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns the arguments that the wrapper passes to the compiler.
    fn arguments(&self, args: &[&str], profile_dir: Option<&str>) -> String {
        self.output(args, profile_dir).0
    }

    /// Returns the compiler's arguments and the wrapper's standard error.
    fn output(&self, args: &[&str], profile_dir: Option<&str>) -> (String, String) {
        let mut command = Command::new("sh");
        command
            .arg(self.path("rustc"))
            .arg(self.path("compiler"))
            .args(args)
            .env_remove("MUSTER_PROFILE_INTO");
        command.envs(profile_dir.map(|directory| ("MUSTER_PROFILE_INTO", directory)));
        let output = command.output().expect("a shell");
        assert!(output.status.success(), "{output:?}");
        let text = |bytes| String::from_utf8(bytes).expect("text").trim_end().to_string();
        (text(output.stdout), text(output.stderr))
    }
}

/// Cargo's arguments for a library and for the binary in a release build.
const RELEASE_ARGS: [&[&str]; 2] = [&["-C", "linker-plugin-lto", "a b.rs"], &["-C", "lto=fat", "a b.rs"]];

#[test]
fn release_build_uses_matching_profile() {
    let directory = WrapperFixture::new("9.9.9");
    let profile = directory.path("9.9.9.profdata");
    for args in RELEASE_ARGS {
        let expected = format!(
            "{} -C profile-use={} -C llvm-args=-no-pgo-warn-mismatch",
            args.join(" "),
            profile.display()
        );
        assert_eq!(directory.arguments(args, None), expected);
    }
}

#[test]
fn debug_builds_optimize_no_test_program_and_link_programs_at_a_fixed_address() {
    let directory = WrapperFixture::new("9.9.9");
    for (args, added) in [
        ("--crate-type lib -C opt-level=1 -C lto=off", ""),
        ("--crate-type bin -C opt-level=1 -C lto=off", " -C relocation-model=static"),
        ("-C opt-level=1 -C lto=off --test", " -C opt-level=0 -C relocation-model=static"),
    ] {
        assert_eq!(directory.arguments(&args.split(' ').collect::<Vec<_>>(), None), format!("{args}{added}"));
    }
}

#[test]
fn other_builds_are_unchanged() {
    let other = ["-C", "embed-bitcode=no", "-C", "opt-level=3"];
    assert_eq!(WrapperFixture::new("9.9.9").arguments(&other, Some("/counts")), other.join(" "));
}

#[test]
fn missing_profile_warns_once() {
    let directory = WrapperFixture::new("9.9.10");
    let [library, program] = RELEASE_ARGS.map(|args| directory.output(args, None));
    assert_eq!(library, (RELEASE_ARGS[0].join(" "), String::new()));
    assert_eq!(program.0, RELEASE_ARGS[1].join(" "));
    assert!(
        program.1.contains("no profile for rustc 9.9.10") && program.1.contains("packaging/profile/record")
    );
}

#[test]
fn profile_generate_replaces_profile_use() {
    let directory = WrapperFixture::new("9.9.9");
    let [library, program] = RELEASE_ARGS.map(|args| directory.arguments(args, Some("/counts")));
    assert_eq!(library, format!("{} -C profile-generate=/counts", RELEASE_ARGS[0].join(" ")));
    assert_eq!(program, "-C lto=fat a b.rs -C opt-level=0 -C profile-generate=/counts");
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
