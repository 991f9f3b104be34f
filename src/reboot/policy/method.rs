//! Chooses the reboot method: the configured one, or the fastest that applies the pending updates.

use muster_model::records::reboot::RebootMethod;

/// The part of the system that must restart to apply an update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebootScope {
    /// Only programs and libraries.
    Userspace,
    /// The kernel and userspace.
    Kernel,
    /// Firmware, kernel and userspace, which takes a full reboot. Also used if it is unknown what an update affects.
    #[default]
    All,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RebootCapabilities {
    /// systemd supports soft-reboot.
    pub soft_reboot: bool,
    /// A kernel is loaded for kexec(8).
    pub kexec: bool,
}

/// Chooses the reboot method, and returns it with the reason for the choice. Uses `configured` if it is set. Otherwise
/// uses the fastest method that restarts everything in `scope`.
///
/// # Errors
/// The machine does not support the configured method.
pub fn choose_reboot_method(
    configured: Option<RebootMethod>,
    scope: RebootScope,
    capabilities: RebootCapabilities,
) -> Result<(RebootMethod, &'static str), &'static str> {
    match configured {
        Some(RebootMethod::SoftReboot) if !capabilities.soft_reboot => {
            Err("this machine's systemd does not support soft-reboot")
        }
        Some(RebootMethod::Kexec) if !capabilities.kexec => Err("no kernel is loaded for kexec"),
        Some(method) => Ok((method, "set in the configuration")),
        None => Ok(match scope {
            RebootScope::Userspace if capabilities.soft_reboot => {
                (RebootMethod::SoftReboot, "only programs and libraries have changed")
            }
            RebootScope::Userspace | RebootScope::Kernel if capabilities.kexec => {
                (RebootMethod::Kexec, "a kernel is loaded for kexec")
            }
            RebootScope::Userspace => (RebootMethod::Reboot, "neither soft-reboot nor kexec is available"),
            RebootScope::Kernel => (RebootMethod::Reboot, "the kernel has changed"),
            RebootScope::All => (RebootMethod::Reboot, "the changes are unknown or need a full reboot"),
        }),
    }
}

/// Determines which part of the system must restart. `content` is that of a sentinel file, in which SUSE names a method.
/// `packages` is Debian's `/run/reboot-required.pkgs`.
pub fn parse_reboot_scope(content: &str, packages: &str) -> RebootScope {
    packages.split_whitespace().map(reboot_scope_for_package).max().unwrap_or(match content.trim() {
        "soft-reboot" => RebootScope::Userspace,
        "kexec" => RebootScope::Kernel,
        _ => RebootScope::All,
    })
}

fn reboot_scope_for_package(package: &str) -> RebootScope {
    const FIRMWARE_PACKAGE_KEYWORDS: [&str; 6] = ["microcode", "firmware", "grub", "shim", "fwupd", "xen-"];
    if FIRMWARE_PACKAGE_KEYWORDS.iter().any(|part| package.contains(part)) {
        RebootScope::All
    } else if package.starts_with("linux-") || package.contains("kernel") {
        RebootScope::Kernel
    } else {
        RebootScope::Userspace
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: RebootCapabilities = RebootCapabilities { soft_reboot: true, kexec: true };

    #[test]
    fn scope_is_parsed_from_the_trigger_file() {
        assert_eq!(parse_reboot_scope("soft-reboot\n", ""), RebootScope::Userspace);
        assert_eq!(parse_reboot_scope("kexec", ""), RebootScope::Kernel);
        assert_eq!(parse_reboot_scope("restart required", "libc6\ndbus\n"), RebootScope::Userspace);
        assert_eq!(
            parse_reboot_scope("restart required", "libc6\nlinux-image-6.1.0-40-amd64"),
            RebootScope::Kernel
        );
        assert_eq!(
            parse_reboot_scope("restart required", "proxmox-kernel-6.8.12-4-pve-signed"),
            RebootScope::Kernel
        );
        assert_eq!(parse_reboot_scope("restart required", "linux-base intel-microcode"), RebootScope::All);
        assert_eq!(parse_reboot_scope("bootc: Reboot required for image: quay.io/os", ""), RebootScope::All);
        assert_eq!(parse_reboot_scope("", ""), RebootScope::All);
    }

    #[test]
    fn auto_chooses_the_cheapest_sufficient_method() {
        let method = |scope, capabilities| choose_reboot_method(None, scope, capabilities).unwrap().0;
        let none = RebootCapabilities::default();
        assert_eq!(method(RebootScope::Userspace, ALL), RebootMethod::SoftReboot);
        assert_eq!(
            method(RebootScope::Userspace, RebootCapabilities { soft_reboot: false, ..ALL }),
            RebootMethod::Kexec
        );
        assert_eq!(method(RebootScope::Userspace, none), RebootMethod::Reboot);
        assert_eq!(
            (method(RebootScope::Kernel, ALL), method(RebootScope::Kernel, none)),
            (RebootMethod::Kexec, RebootMethod::Reboot)
        );
        assert_eq!(method(RebootScope::All, ALL), RebootMethod::Reboot);
    }

    #[test]
    fn unsupported_method_is_rejected() {
        assert!(
            choose_reboot_method(
                Some(RebootMethod::SoftReboot),
                RebootScope::All,
                RebootCapabilities::default()
            )
            .is_err()
        );
        assert!(
            choose_reboot_method(Some(RebootMethod::Kexec), RebootScope::All, RebootCapabilities::default())
                .is_err()
        );
        assert_eq!(
            choose_reboot_method(
                Some(RebootMethod::PowerOff),
                RebootScope::All,
                RebootCapabilities::default()
            )
            .unwrap()
            .0,
            RebootMethod::PowerOff
        );
    }
}
