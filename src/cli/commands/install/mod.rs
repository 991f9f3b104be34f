//! `muster install`: installs Muster without a package, using the same files and maintainer scripts as the packages.

mod files;

use std::io::{ErrorKind, IsTerminal};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::stat::{Mode, umask};

use crate::cli::Failure;

const POSTINST: &str = include_str!("../../../../packaging/control/postinst");
const PRERM: &str = include_str!("../../../../packaging/control/prerm");
const POSTRM: &str = include_str!("../../../../packaging/control/postrm");

/// Commands that check whether a file belongs to an installed package, as pairs of program and flag. Each command exits
/// with status 0 if it does.
const PACKAGE_OWNER_QUERIES: [(&str, &str); 3] = [("dpkg", "-S"), ("rpm", "-qf"), ("pacman", "-Qo")];

/// Install this binary and its systemd units without a package
///
/// Copies the binary to /usr/bin/muster, writes the units and creates the user muster. Starts nothing: run `muster init` or `muster
/// join` next. Run it from a newer binary to upgrade. It never replaces the files of a package.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Stop and disable the services and remove the installed files; keep configuration, data and the user
    #[arg(long)]
    remove: bool,
}

pub(in crate::cli) fn run(args: &Args) -> Result<(), Failure> {
    if !nix::unistd::geteuid().is_root() {
        let flag = if args.remove { " --remove" } else { "" };
        return Err(Failure::usage(format!("run this command as root: sudo {}{flag}", install_command())));
    }
    if args.remove {
        return uninstall();
    }
    install()?;
    if !Path::new("/etc/muster/muster.toml").exists() {
        errln!("Next: run `muster init` on the first machine, then `muster join` on the others");
    }
    Ok(())
}

/// Checks that Muster's systemd units are installed. If they are missing, asks an interactive user whether to install
/// them. Fails with the install command as a hint if the user declines or there is no terminal.
pub(in crate::cli) fn offer_install_if_missing() -> Result<(), Failure> {
    let has_units = |prefix| Path::new(prefix).join("systemd/system/muster-agent.service").exists();
    if ["/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib"].into_iter().any(has_units) {
        return Ok(());
    }
    if std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        err!(
            "Muster's services are not installed. Install /usr/bin/muster, its units and its user now? [y/N] "
        );
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
            return install();
        }
    }
    Err(Failure::new(format!(
        "Muster's services are not installed: run `{}`, then repeat this command",
        install_command()
    )))
}

/// Returns the `muster install` command line to suggest in messages. It uses the binary's full path, because `sudo`
/// would not find a binary in `~/.cargo/bin`.
fn install_command() -> String {
    format!("{} install", std::env::current_exe().unwrap_or_else(|_| "muster".into()).display())
}

fn install() -> Result<(), Failure> {
    refuse_package_owned_binary()?;
    if let Err(error) = Command::new("systemd-sysusers").arg("--version").output() {
        return Err(Failure::new(format!(
            "Muster's services need systemd; cannot run systemd-sysusers: {error}"
        )));
    }
    let binary = std::fs::read("/proc/self/exe")
        .map_err(|error| Failure::new(format!("cannot read the running binary: {error}")))?;
    // Set the umask so that the `muster` user can enter the directories that are created.
    let previous = umask(Mode::from_bits_truncate(0o022));
    let changed = files::install(Path::new("/"), &binary);
    umask(previous);
    // If files have changed, pass a placeholder for the previous version. The postinst script then treats the call as
    // an upgrade and restarts running services.
    run_maintainer_script(POSTINST, &["configure", if changed? { "earlier" } else { "" }])?;
    errln!(
        "installed /{} {}, its units and the user muster (undo: muster install --remove)",
        files::BINARY_PATH,
        env!("CARGO_PKG_VERSION")
    );
    Ok(())
}

fn uninstall() -> Result<(), Failure> {
    refuse_package_owned_binary()?;
    let root = Path::new("/");
    if files::read_manifest(root)?.is_empty() {
        return Err(Failure::new(
            "nothing to remove: `muster install` has installed no files on this machine",
        ));
    }
    run_maintainer_script(PRERM, &["remove"])?;
    files::remove(root)?;
    run_maintainer_script(POSTRM, &["remove"])?;
    errln!(
        "removed /{} and its units; kept /etc/muster, /var/lib/muster and the user muster",
        files::BINARY_PATH
    );
    Ok(())
}

/// Fails if dpkg, rpm or pacman reports that `/usr/bin/muster` belongs to a package. The check is needed even after an
/// earlier `muster install`, because a package may have replaced the binary since.
fn refuse_package_owned_binary() -> Result<(), Failure> {
    let binary = format!("/{}", files::BINARY_PATH);
    for (manager, flag) in PACKAGE_OWNER_QUERIES {
        match Command::new(manager).args([flag, &binary]).output() {
            Ok(output) if output.status.success() => {
                return Err(Failure::new(format!(
                    "{binary} belongs to a package ({manager} {flag} {binary}): upgrade or remove it with the package manager"
                )));
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(Failure::new(format!(
                    "cannot ask {manager} whether a package owns {binary}: {error}"
                )));
            }
            _ => {}
        }
    }
    Ok(())
}

fn run_maintainer_script(script: &str, arguments: &[&str]) -> Result<(), Failure> {
    let status =
        Command::new("/bin/sh").args(["-c", script, "muster"]).args(arguments).stdin(Stdio::null()).status();
    match status.map_err(|error| Failure::new(format!("cannot run /bin/sh: {error}")))? {
        status if status.success() => Ok(()),
        status => Err(Failure::new(format!(
            "the setup script failed ({status}): fix the error above and repeat this command"
        ))),
    }
}
