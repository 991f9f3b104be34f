//! The Muster that a machine gets: this binary, or a package.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::facts::{GlibcVersion, PackageFormat, required_glibc, values};
use super::shell::RootShell;
use crate::{SetupError, usage};

const OWN_BINARY: &str = "/proc/self/exe";

/// By default, rpm 6 refuses a package without a signature. The user has named this file, as for `dnf install FILE`.
const RPM_UPGRADE: &str = "rpm --define '_pkgverify_level digest' --upgrade --replacepkgs";

/// Size of the part of a binary that is searched for the versions of the C library.
const ELF_HEAD_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub(super) enum Software {
    OwnBinary { glibc: Option<GlibcVersion> },
    Package(PackageFormat, PathBuf),
}

impl Software {
    pub(super) fn select(package: Option<&Path>) -> Result<Self, SetupError> {
        let Some(path) = package else {
            return Ok(Self::OwnBinary { glibc: required_glibc(&read_head(Path::new(OWN_BINARY))?) });
        };
        let invalid = |reason: String| usage(format!("--package: {}: {reason}", path.display()));
        match read_head(path).map_err(|error| invalid(error.to_string()))? {
            head if head.starts_with(b"!<arch>\ndebian-binary") => {
                Ok(Self::Package(PackageFormat::Deb, path.into()))
            }
            head if head.starts_with(b"\xed\xab\xee\xdb") => {
                Ok(Self::Package(PackageFormat::Rpm, path.into()))
            }
            _ => Err(invalid("expected a Debian or RPM package".into())),
        }
    }

    pub(super) fn description(&self) -> String {
        match self {
            Self::OwnBinary { .. } => format!("Muster {}", env!("CARGO_PKG_VERSION")),
            Self::Package(_, path) => path.display().to_string(),
        }
    }

    /// Asks the machine's package manager whether it would install the package. Returns the version of Muster in it.
    pub(super) fn try_package(&self, shell: &RootShell) -> Result<Option<String>, SetupError> {
        let script = match self {
            Self::OwnBinary { .. } => return Ok(None),
            // apt explains a refusal on its standard output. With --yes, it also refuses a held package and a downgrade.
            Self::Package(PackageFormat::Deb, _) => {
                r#"name=$(dpkg-deb -f "$file" Package) && { [ "$name" = muster ] || { echo "it is the package $name" >&2; exit 1; }; } && apt-get -q --yes --simulate --no-remove --no-install-recommends install "$file" >&2 && echo && echo "muster.version=$(dpkg-deb -f "$file" Version)""#
            }
            Self::Package(PackageFormat::Rpm, _) => &format!(
                r#"{RPM_UPGRADE} --test "$file" && rpm -qp --queryformat '\nmuster.version=%{{VERSION}}\n' "$file""#
            ),
        };
        // Packages write a pre-release with a tilde.
        Ok(values(&self.upload_and_run(shell, script)?, "version")
            .next()
            .map(|version| version.replace('~', "-")))
    }

    /// Installs Muster, or completes an interrupted installation.
    pub(super) fn install(&self, shell: &RootShell) -> Result<(), SetupError> {
        let command = match self {
            Self::OwnBinary { .. } => r#"chmod 700 "$file" && "$file" install"#,
            // needrestart would restart the host's services.
            Self::Package(PackageFormat::Deb, _) => {
                r#"DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get -qq -o DPkg::Lock::Timeout=300 --reinstall --no-remove --no-install-recommends install "$file""#
            }
            Self::Package(PackageFormat::Rpm, _) => &format!(r#"{RPM_UPGRADE} "$file""#),
        };
        // The output goes to a file, because a write to a lost connection would end the installation halfway.
        self.upload_and_run(
            shell,
            &format!(r#"{{ {command}; }} >"$dir/log" 2>&1 || {{ cat "$dir/log" >&2; exit 1; }}"#),
        )
        .map(drop)
    }

    /// Copies the software to the temporary file `$file` in `$dir`, and runs `command` if all of it has arrived.
    fn upload_and_run(&self, shell: &RootShell, command: &str) -> Result<String, SetupError> {
        let (source, parent, name) = match self {
            // Hardened systems forbid programs in /tmp and /var/tmp.
            Self::OwnBinary { .. } => (Path::new(OWN_BINARY), "/usr/lib", "muster"),
            Self::Package(PackageFormat::Deb, path) => (path.as_path(), "/var/tmp", "muster.deb"),
            Self::Package(PackageFormat::Rpm, path) => (path.as_path(), "/var/tmp", "muster.rpm"),
        };
        let file = File::open(source)?;
        let bytes = file.metadata()?.len();
        let script = format!(
            r#"dir=$(mktemp -d {parent}/muster-upload.XXXXXX) && trap 'rm -rf "$dir"' EXIT && trap 'exit 1' HUP PIPE TERM && file=$dir/{name} && cat >"$file" && {{ [ "$(wc -c <"$file")" -eq {bytes} ] || {{ echo "the upload is incomplete" >&2; exit 1; }}; }} && {command}"#
        );
        shell.run_step(&script, file)
    }
}

fn read_head(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::new();
    File::open(path)?.take(ELF_HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}
