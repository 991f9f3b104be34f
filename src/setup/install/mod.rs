//! Installs Muster without a package, using the same files and maintainer scripts as the packages.

mod examples;
mod files;

pub use files::BINARY_PATH;

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::stat::{Mode, umask};

use crate::{SetupError, failed};

pub(crate) const POSTINST: &str = include_str!("../../../packaging/control/postinst");
const PRERM: &str = include_str!("../../../packaging/control/prerm");
const POSTRM: &str = include_str!("../../../packaging/control/postrm");

/// Commands that check whether a file belongs to an installed package, as pairs of program and flag. Each command exits
/// with status 0 if it does.
const PACKAGE_OWNER_QUERIES: [(&str, &str); 3] = [("dpkg", "-S"), ("rpm", "-qf"), ("pacman", "-Qo")];

pub fn install() -> Result<(), SetupError> {
    refuse_package_owned_binary()?;
    if let Err(error) = Command::new("systemd-sysusers").arg("--version").output() {
        return Err(failed(format!("Muster's services need systemd; cannot run systemd-sysusers: {error}")));
    }
    let binary = std::fs::read("/proc/self/exe")
        .map_err(|error| failed(format!("cannot read the running binary: {error}")))?;
    // Set the umask so that the `muster` user can enter the directories that are created.
    let previous = umask(Mode::from_bits_truncate(0o022));
    let changed = files::install(Path::new("/"), &binary);
    umask(previous);
    // If files have changed, pass a placeholder for the previous version. The postinst script then treats the call as
    // an upgrade and restarts running services.
    run_maintainer_script(POSTINST, &["configure", if changed? { "earlier" } else { "" }])?;
    Ok(())
}

pub fn uninstall() -> Result<(), SetupError> {
    refuse_package_owned_binary()?;
    let root = Path::new("/");
    if files::read_manifest(root)?.is_empty() {
        return Err(failed("nothing to remove: `muster install` has installed no files on this machine"));
    }
    run_maintainer_script(PRERM, &["remove"])?;
    files::remove(root)?;
    run_maintainer_script(POSTRM, &["remove"])?;
    Ok(())
}

/// Fails if dpkg, rpm or pacman reports that `/usr/bin/muster` belongs to a package. The check is needed even after an
/// earlier `muster install`, because a package may have replaced the binary since.
fn refuse_package_owned_binary() -> Result<(), SetupError> {
    let binary = format!("/{}", files::BINARY_PATH);
    for (manager, flag) in PACKAGE_OWNER_QUERIES {
        match Command::new(manager).args([flag, &binary]).output() {
            Ok(output) if output.status.success() => {
                return Err(failed(format!(
                    "{binary} belongs to a package ({manager} {flag} {binary}): upgrade or remove it with the package manager"
                )));
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(failed(format!("cannot ask {manager} whether a package owns {binary}: {error}")));
            }
            _ => {}
        }
    }
    Ok(())
}

fn run_maintainer_script(script: &str, arguments: &[&str]) -> Result<(), SetupError> {
    let status =
        Command::new("/bin/sh").args(["-c", script, "muster"]).args(arguments).stdin(Stdio::null()).status();
    match status.map_err(|error| failed(format!("cannot run /bin/sh: {error}")))? {
        status if status.success() => Ok(()),
        status => Err(failed(format!(
            "the setup script failed ({status}): fix the error above and repeat this command"
        ))),
    }
}
