//! Decides from a machine's facts how it gets this binary's version. Does no I/O.

use semver::Version;

use muster_format::MIN_PEER_VERSION;

use super::super::facts::{GlibcVersion, MachineFacts, PackageFormat};
use super::super::preflight::{check_own_binary, is_before_last_release};

/// Software that `muster upgrade` can install.
#[derive(Clone)]
pub(super) struct Offer {
    pub version: Version,
    pub glibc: Option<GlibcVersion>,
    pub package_format: Option<PackageFormat>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    CopyBinary,
    InstallPackage,
}

/// Fails if Muster `version` cannot run beside this binary, as it must during the upgrade.
pub(super) fn require_last_release(version: &str) -> Result<(), String> {
    if !is_before_last_release(version) {
        return Ok(());
    }
    Err(format!(
        "it has Muster {version}, and a rolling upgrade needs {MIN_PEER_VERSION} or later; upgrade to {MIN_PEER_VERSION} \
         first, or stop all members and upgrade by hand (muster help install)"
    ))
}

/// Returns how to upgrade a machine, `None` if it is up to date, or why it cannot be upgraded. A machine keeps the way
/// in which it was installed.
pub(super) fn choose_method(facts: &MachineFacts, offer: &Offer) -> Result<Option<Method>, String> {
    let installed = facts.muster_version.as_deref().ok_or("Muster is not installed completely")?;
    let version =
        Version::parse(installed).map_err(|_| format!("its Muster has the unknown version {installed}"))?;
    require_last_release(installed)?;
    if version > offer.version {
        return Err(format!(
            "it has Muster {version}, which is newer than this binary; upgrade this computer first"
        ));
    }
    // A machine with the new files, whose services do not all run them, was interrupted or has failed.
    if version == offer.version && unfinished_service(facts).is_none() {
        return Ok(None);
    }
    if let Some(service) = facts.down_services.first().filter(|_| version < offer.version) {
        return Err(format!("{service} is not running even now; mend or stop it first"));
    }
    if !facts.is_usr_writable {
        return Err("/usr is read-only; replace its system extension (muster help install)".into());
    }
    match facts.package_format {
        Some(format) if offer.package_format == Some(format) => Ok(Some(Method::InstallPackage)),
        Some(PackageFormat::Deb) => {
            Err("a package owns its Muster; pass --package with the new .deb file".into())
        }
        Some(PackageFormat::Rpm) => {
            Err("a package owns its Muster; pass --package with the new .rpm file".into())
        }
        None => match check_own_binary(facts, offer.glibc).first() {
            Some(reason) => Err(format!("{reason}; run `muster install` there from a binary that fits")),
            None => Ok(Some(Method::CopyBinary)),
        },
    }
}

/// Returns why not all of a machine's services run the installed binary, or `None` if they do.
pub(super) fn unfinished_service(facts: &MachineFacts) -> Option<String> {
    let down = facts
        .down_services
        .first()
        .map(|service| format!("{service} is not running; see `journalctl -u {service}` there"));
    let outdated = facts.outdated_services.first().map(|service| format!("{service} has not restarted"));
    down.or(outdated)
        .or((!facts.are_daemons_running).then(|| "muster-agent or muster-rebootd is stopped".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn method(version: &str, package: Option<PackageFormat>, change: impl Fn(&mut MachineFacts)) -> String {
        let offer = Offer { version: Version::new(0, 10, 0), glibc: Some((2, 34)), package_format: package };
        let mut facts = MachineFacts {
            architecture: std::env::consts::ARCH.into(),
            glibc: Some((2, 36)),
            is_usr_writable: true,
            are_daemons_running: true,
            muster_version: Some(version.into()),
            ..MachineFacts::default()
        };
        change(&mut facts);
        choose_method(&facts, &offer).map_or_else(|reason| reason, |method| format!("{method:?}"))
    }

    #[test]
    fn only_an_older_or_interrupted_machine_is_upgraded() {
        for (version, expected) in [
            ("0.3.1", "upgrade to 0.4 first"),
            ("0.4.0-rc.1", "CopyBinary"),
            ("0.9.1", "CopyBinary"),
            ("0.10.0-rc.1", "CopyBinary"),
            ("0.10.0", "None"),
            ("0.10.1", "newer"),
            ("x", "unknown"),
        ] {
            assert!(method(version, None, |_| {}).contains(expected), "{version}");
        }
        let interrupt =
            |facts: &mut MachineFacts| facts.outdated_services = ["muster-store.service".into()].into();
        assert!(method("0.10.0", None, interrupt).contains("CopyBinary"));
        assert!(method("0.11.0", None, interrupt).contains("newer"));
        let fail = |facts: &mut MachineFacts| facts.down_services = ["muster-dns.service".into()].into();
        assert!(method("0.10.0", None, fail).contains("CopyBinary"));
        assert!(method("0.9.0", None, fail).contains("muster-dns.service is not running"));
    }

    #[test]
    fn a_machine_keeps_the_way_in_which_it_was_installed() {
        let (deb, rpm) = (Some(PackageFormat::Deb), Some(PackageFormat::Rpm));
        for (installed, given, expected) in [
            (deb, deb, "InstallPackage"),
            (deb, None, ".deb file"),
            (rpm, deb, ".rpm file"),
            (None, deb, "CopyBinary"),
        ] {
            assert!(
                method("0.9.0", given, |facts| facts.package_format = installed).contains(expected),
                "{expected}"
            );
        }
        assert!(method("0.9.0", None, |facts| facts.is_usr_writable = false).contains("read-only"));
        let other_architecture = |facts: &mut MachineFacts| facts.architecture = "riscv64".into();
        assert!(method("0.9.0", None, other_architecture).contains("riscv64"));
        assert_eq!(method("0.10.0", None, other_architecture), "None");
    }
}
