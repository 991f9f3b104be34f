//! Tests how `packaging/binary` passes the optimization profile to the compiler, and what `packaging/release` makes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

/// The SHA-256 of an empty file, as sha256sum prints it.
const EMPTY_FILE_SUM: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855  -\n";

/// Records the compiler's flags, and makes a binary that consists of cargo's arguments.
const CARGO: &str = r#"#!/bin/sh
printf %s "$CARGO_ENCODED_RUSTFLAGS" >flags
mkdir -p target/package/dist target/package/release
echo "$*" | tee target/package/release/muster >target/package/dist/muster
"#;

/// Makes a package that has the script's name, and the binary as its content.
const PACKER: &str = "#!/bin/sh\ncp \"$1\" \"$2/${0##*/}\"\n";

/// The programs that `packaging/release` looks for, but leaves to the packaging scripts.
const RELEASE_TOOLS: [&str; 7] = [
    "bin/dpkg-deb",
    "bin/readelf",
    "bin/rpmbuild",
    "bin/xz",
    "bin/mksquashfs",
    "bin/setfattr",
    "bin/fakeroot",
];

/// A checkout with the script and a current profile for rustc 9.9.9. Its other programs are stand-ins.
struct Checkout(TempDir);

impl Checkout {
    fn new(rustc_version: &str) -> Self {
        let checkout = Self(tempfile::tempdir().expect("a directory"));
        for (name, text) in [
            ("packaging/binary", include_str!("../../packaging/binary")),
            ("packaging/release", include_str!("../../packaging/release")),
            ("packaging/lib.sh", include_str!("../../packaging/lib.sh")),
            ("packaging/names.c", ""),
            ("packaging/deb", PACKER),
            ("packaging/rpm", PACKER),
            ("packaging/tarball", PACKER),
            ("packaging/sysext", "#!/bin/sh\ncp \"$1\" \"$2/muster.raw\"\n"),
            ("Cargo.toml", "version = \"1.2.3\"\nrepository = \"https://a.test/m\" # a comment\n"),
            (
                "CHANGELOG.md",
                "## Unreleased\n\nLater.\n\n## 1.2.3\n\nSee [it](a/b.md#c).\n\n## 1.2.2\n\nEarlier.\n",
            ),
            ("bin/strip", "#!/bin/sh\ncp \"$5\" \"$4\"\n"),
            ("bin/cc", "#!/bin/sh\n"),
            ("packaging/profile/9.9.9.profdata", ""),
            ("packaging/profile/Cargo.lock.sha256", EMPTY_FILE_SUM),
            ("Cargo.lock", ""),
            ("bin/rustc", &format!("#!/bin/sh\necho rustc {rustc_version} today\n")),
            ("bin/cargo", CARGO),
        ]
        .into_iter()
        .chain(RELEASE_TOOLS.map(|tool| (tool, "")))
        {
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

    fn run(&self, script: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new("bash");
        command
            .arg(self.path(script))
            .args(arguments)
            .env("SOURCE_DATE_EPOCH", "1")
            .current_dir(self.0.path());
        command
            .env("PATH", format!("{}:/usr/bin:/bin", self.path("bin").display()))
            .env("CARGO_HOME", self.0.path());
        command.output().expect("bash starts")
    }

    /// Returns whether the build uses the profile, and the script's standard error.
    fn build(&self, arguments: &[&str]) -> (bool, String) {
        let output = self.run("packaging/binary", arguments);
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
fn a_release_builds_nothing_without_a_fitting_profile() {
    for (compiler, lock_file, cause) in
        [("9.9.10", "", "no profile for rustc"), ("9.9.9", "changed", "is stale")]
    {
        let checkout = Checkout::new(compiler);
        fs::write(checkout.path("Cargo.lock"), lock_file).unwrap();
        let output = checkout.run("packaging/release", &["out"]);
        assert!(
            output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains(cause),
            "{output:?}"
        );
        assert!(!checkout.path("flags").exists() && !checkout.path("out").exists());
    }
}

#[test]
fn a_release_has_each_file_with_its_binary_and_checksum() {
    let checkout = Checkout::new("9.9.9");
    let output = checkout.run("packaging/release", &["out"]);
    assert!(output.status.success(), "{output:?}");
    let read = |name: &str| fs::read_to_string(checkout.path("out").join(name)).unwrap();
    let binary = format!("muster-linux-{}", std::env::consts::ARCH);
    for (name, is_static) in
        [("deb", false), ("rpm", false), ("tarball", true), (&binary, true), (&format!("{binary}.raw"), true)]
    {
        assert_eq!(read(name).contains("crt-static"), is_static, "{name}");
        assert!(read("SHA256SUMS").contains(&format!("  {name}\n")), "{name}");
    }
    assert_eq!(read("NOTES.md"), "See [it](https://a.test/m/blob/v1.2.3/a/b.md#c).\n");
    let check =
        Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(checkout.path("out")).output();
    assert!(check.unwrap().status.success());
    assert_eq!(checkout.run("packaging/release", &["out"]).status.code(), Some(64));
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
