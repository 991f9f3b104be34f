//! What cargo runs in the place of the compiler: `packaging/profile/rustc`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A copy of it in a folder of its own, with a profile by the compiler 9.9.9, and a compiler that prints its arguments.
struct Folder(TempDir);

impl Folder {
    fn new(version: &str) -> Self {
        let folder = Self(TempDir::new().expect("a folder"));
        let checkout = Path::new(env!("CARGO_MANIFEST_DIR"));
        fs::copy(checkout.join("packaging/profile/rustc"), folder.path("rustc")).expect("the script");
        fs::write(folder.path("9.9.9.profdata"), "").expect("a profile");
        let compiler = format!(
            "#!/bin/sh\n[ \"$1\" != -V ] || exec echo 'rustc {version} (abc 2026-01-31)'\necho \"$@\"\n"
        );
        fs::write(folder.path("compiler"), compiler).expect("a compiler");
        fs::set_permissions(folder.path("compiler"), Permissions::from_mode(0o755)).expect("a program");
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// What the compiler is called with when cargo calls it with these.
    fn arguments(&self, words: &[&str], into: Option<&str>) -> String {
        self.output(words, into).0
    }

    /// That, and what a person reads.
    fn output(&self, words: &[&str], into: Option<&str>) -> (String, String) {
        let mut command = Command::new("sh");
        command
            .arg(self.path("rustc"))
            .arg(self.path("compiler"))
            .args(words)
            .env_remove("MUSTER_PROFILE_INTO");
        command.envs(into.map(|folder| ("MUSTER_PROFILE_INTO", folder)));
        let output = command.output().expect("a shell");
        assert!(output.status.success(), "{output:?}");
        let text = |bytes| String::from_utf8(bytes).expect("text").trim_end().to_string();
        (text(output.stdout), text(output.stderr))
    }
}

/// As cargo calls it for a library and for the program of a release.
const RELEASE: [&[&str]; 2] = [&["-C", "linker-plugin-lto", "a b.rs"], &["-C", "lto=fat", "a b.rs"]];

#[test]
fn a_release_is_optimized_by_the_profile_of_its_compiler() {
    let folder = Folder::new("9.9.9");
    let profile = folder.path("9.9.9.profdata");
    for words in RELEASE {
        let expected = format!(
            "{} -C profile-use={} -C llvm-args=-no-pgo-warn-mismatch",
            words.join(" "),
            profile.display()
        );
        assert_eq!(folder.arguments(words, None), expected);
    }
}

#[test]
fn other_builds_are_left_alone() {
    let other = ["-C", "embed-bitcode=no", "-C", "opt-level=3"];
    assert_eq!(Folder::new("9.9.9").arguments(&other, Some("/counts")), other.join(" "));
}

#[test]
fn another_compiler_works_without_and_says_so_once() {
    let folder = Folder::new("9.9.10");
    let [library, program] = RELEASE.map(|words| folder.output(words, None));
    assert_eq!(library, (RELEASE[0].join(" "), String::new()));
    assert_eq!(program.0, RELEASE[1].join(" "));
    assert!(
        program.1.contains("no profile for rustc 9.9.10") && program.1.contains("packaging/profile/record")
    );
}

#[test]
fn recording_takes_the_place_of_using() {
    let arguments = Folder::new("9.9.9").arguments(RELEASE[1], Some("/counts"));
    assert_eq!(arguments, "-C lto=fat a b.rs -C profile-generate=/counts");
}

#[test]
fn cargo_runs_it_and_one_profile_is_there() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR"));
    let settings = fs::read_to_string(checkout.join(".cargo/config.toml")).expect("cargo's settings");
    let settings: toml::Table = settings.parse().expect("TOML");
    assert_eq!(settings["build"]["rustc-wrapper"].as_str(), Some("packaging/profile/rustc"));
    let files = fs::read_dir(checkout.join("packaging/profile")).expect("a folder");
    let profiles = files.filter(|file| {
        file.as_ref().expect("a file").path().extension().is_some_and(|extension| extension == "profdata")
    });
    assert_eq!(profiles.count(), 1);
}
