//! `muster install`.

use std::path::Path;

use muster_enrollment::{EnrollmentDir, EnrollmentFile};
use muster_setup::install::{self, BINARY_PATH};

use crate::Failure;
use crate::terminal::consent::{Consent, has_terminal};
use crate::terminal::password::read_line;

/// Install this binary and its systemd units without a package
///
/// Copies the binary to /usr/bin/muster, writes the units and creates the user muster. Starts nothing: run `muster init` or `muster
/// join` next. Run it from a newer binary to upgrade. It never replaces the files of a package.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Stop and disable the services and remove the installed files; keep configuration, data and the user
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    if !nix::unistd::geteuid().is_root() {
        let flag = if args.remove { " --remove" } else { "" };
        return Err(Failure::usage(format!("run this command as root: sudo {}{flag}", install_command())));
    }
    if args.remove {
        let is_member = EnrollmentDir::system()?.has_file(EnrollmentFile::Store)?;
        args.consent.confirm(is_member.then_some(
            "This machine is a store member, and the store may lose its quorum; `muster leave` would prevent that. Remove Muster?",
        ))?;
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
pub(crate) fn offer_install_if_missing() -> Result<(), Failure> {
    let has_units = |prefix| Path::new(prefix).join("systemd/system/muster-agent.service").exists();
    if ["/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib"].into_iter().any(has_units) {
        return Ok(());
    }
    if has_terminal() {
        err!(
            "Muster's services are not installed. Install /usr/bin/muster, its units and its user now? [y/N] "
        );
        let answer = read_line()?;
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
    install::install()?;
    errln!(
        "installed /{} {}, its units and the user muster (undo: muster install --remove)",
        BINARY_PATH,
        env!("CARGO_PKG_VERSION")
    );
    Ok(())
}

fn uninstall() -> Result<(), Failure> {
    install::uninstall()?;
    errln!("removed /{} and its units; kept /etc/muster, /var/lib/muster and the user muster", BINARY_PATH);
    Ok(())
}
