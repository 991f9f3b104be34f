//! The `ExecCondition=` that asks the store before each start of an `OnPartition=stop` service.
//!
//! The `+` prefix lifts only part of the service's sandbox (systemd.service(5)). Network isolation, the root directory,
//! temporary file systems and bind mounts still apply to the check.

use std::path::Path;

use super::{UnitFileEntry, UnitFileError};
use crate::unitfile;

pub const MUSTER_BINARY_PATH: &str = "/usr/bin/muster";

/// Command prefix that runs a command in a transient unit, outside the calling service's sandbox, and waits for the
/// result. The output appears in the journal of the calling service.
const SYSTEMD_RUN_PREFIX: &str = "systemd-run --quiet --collect --service-type=oneshot \
    \"--description=Muster start check of %n\" -p DefaultDependencies=no -p PartOf=%n \
    -p LogExtraFields=OBJECT_SYSTEMD_UNIT=%n \
    -E MUSTER_GENERATION=${MUSTER_GENERATION} -E MUSTER_ENDPOINTS=${MUSTER_ENDPOINTS} -- ";

/// systemd options that can block a service's network access to the store. The list includes `Slice=`, because a slice
/// can have its own IP filter.
const NETWORK_OPTIONS: [&str; 8] = [
    "IPAddressDeny",
    "IPIngressFilterPath",
    "IPEgressFilterPath",
    "BPFProgram",
    "NetworkNamespacePath",
    "RestrictNetworkInterfaces",
    "BindNetworkInterface",
    "Slice",
];
const ROOT_DIR_OPTIONS: [&str; 2] = ["RootDirectory", "RootImage"];
const BIND_MOUNT_OPTIONS: [&str; 2] = ["BindPaths", "BindReadOnlyPaths"];
const MOUNT_OPTIONS: [&str; 2] = ["TemporaryFileSystem", "MountImages"];

/// The `Exec…=` options whose commands ignore `RootDirectory=` if `RootDirectoryStartOnly=yes` is set.
const NON_MAIN_EXEC_OPTIONS: [&str; 7] = [
    "ExecCondition",
    "ExecStartPre",
    "ExecStartPost",
    "ExecReload",
    "ExecReloadPost",
    "ExecStop",
    "ExecStopPost",
];

/// Returns the `[Service]` lines that make a service ask the store for permission before each start, through
/// `ExecCondition=`.
pub fn drop_in_directives(entries: &[UnitFileEntry]) -> String {
    let sandbox = SandboxOptions(entries);
    let leaves_root = sandbox.root_dir_option().is_some() && sandbox.option_needing_root_dir().is_none();
    let can_reach_systemd = (leaves_root || sandbox.root_dir_option().is_none())
        && sandbox.find_tmpfs_that_hides("/run/systemd").is_none();
    let is_isolated = sandbox.restricts_network()
        || sandbox.find_remapping_bind_mount().is_some()
        || sandbox.first_effective_entry(&MOUNT_OPTIONS).is_some();
    let root = if leaves_root { "RootDirectoryStartOnly=yes\n" } else { "" };
    let wrapper = if is_isolated && can_reach_systemd { SYSTEMD_RUN_PREFIX } else { "" };
    format!("{root}ExecCondition=+{wrapper}{MUSTER_BINARY_PATH} guard --check %n\n")
}

/// Checks that the sandbox options of an `OnPartition=stop` service do not block its start check. The start check is an
/// `ExecCondition=` command that asks the store whether the service may start.
pub(crate) fn validate_sandbox_options(entries: &[UnitFileEntry]) -> Result<(), UnitFileError> {
    let sandbox = SandboxOptions(entries);
    if let (Some(root), Some(other)) = (sandbox.root_dir_option(), sandbox.option_needing_root_dir()) {
        return Err(root.error(format!(
            "the start check of OnPartition=stop cannot run in this root directory; add RootDirectoryStartOnly=yes, \
             which makes {}= apply to the host's root",
            other.key
        )));
    }
    let needs_systemd = sandbox.restricts_network() || sandbox.find_tmpfs_that_hides("/etc/muster").is_some();
    for path in ["/usr/bin"].into_iter().chain(needs_systemd.then_some("/run/systemd")) {
        if let Some(entry) = sandbox.find_tmpfs_that_hides(path) {
            return Err(entry.error(format!(
                "hides {path}, which the start check of OnPartition=stop needs; add BindReadOnlyPaths={path}"
            )));
        }
    }
    Ok(())
}

struct SandboxOptions<'a>(&'a [UnitFileEntry]);

impl SandboxOptions<'_> {
    /// Returns the `[Service]` assignments to `keys` that are in effect. An empty assignment cancels all earlier ones
    /// for the same key.
    fn effective_entries(&self, keys: &[&str]) -> Vec<&UnitFileEntry> {
        let assignments = |key: &str| {
            let all = self.0.iter().rev().filter(|entry| &*entry.section == "Service" && entry.key == key);
            all.take_while(|entry| !entry.value.is_empty()).collect::<Vec<_>>()
        };
        keys.iter().copied().flat_map(assignments).collect()
    }

    fn first_effective_entry(&self, keys: &[&str]) -> Option<&UnitFileEntry> {
        self.effective_entries(keys).first().copied()
    }

    fn restricts_network(&self) -> bool {
        unitfile::is_option_true(self.0, "Service", "PrivateNetwork")
            || self.first_effective_entry(&NETWORK_OPTIONS).is_some()
    }

    /// Returns the `RootDirectory=` or `RootImage=` entry, if it applies to all of the service's commands and not only
    /// to `ExecStart=`.
    fn root_dir_option(&self) -> Option<&UnitFileEntry> {
        let is_start_only = unitfile::is_option_true(self.0, "Service", "RootDirectoryStartOnly");
        self.first_effective_entry(&ROOT_DIR_OPTIONS).filter(|entry| !is_start_only && entry.value != "/")
    }

    /// Returns the first option, such as `ExecStartPre=` or a mount option, that is meant to act inside
    /// `RootDirectory=`. With `RootDirectoryStartOnly=yes`, that option would act on the host's file system instead.
    fn option_needing_root_dir(&self) -> Option<&UnitFileEntry> {
        self.first_effective_entry(&NON_MAIN_EXEC_OPTIONS)
            .or(self.first_effective_entry(&MOUNT_OPTIONS))
            .or(self.find_remapping_bind_mount())
    }

    /// Returns the first bind mount option of the form `SOURCE:DESTINATION`, if there is one.
    fn find_remapping_bind_mount(&self) -> Option<&UnitFileEntry> {
        self.effective_entries(&BIND_MOUNT_OPTIONS).into_iter().find(|entry| entry.value.contains(':'))
    }

    /// Returns the `TemporaryFileSystem=` entry that hides `path` from the service. Returns `None` if there is none, or
    /// if a bind mount makes the path visible again.
    fn find_tmpfs_that_hides(&self, path: &str) -> Option<&UnitFileEntry> {
        let covers = |entry: &&UnitFileEntry| {
            let mut mounts = entry.value.split_whitespace().filter_map(|word| word.split(':').next());
            mounts.any(|mount| Path::new(path).starts_with(mount.trim_matches(['"', '\'', '-'])))
        };
        let is_restored = self.effective_entries(&BIND_MOUNT_OPTIONS).iter().any(covers);
        self.effective_entries(&["TemporaryFileSystem"]).into_iter().find(covers).filter(|_| !is_restored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(lines: &str) -> Vec<UnitFileEntry> {
        unitfile::parse(&format!("[Service]\n{lines}")).unwrap()
    }

    #[test]
    fn the_check_leaves_the_sandbox_only_if_needed() {
        for (lines, is_transient, leaves_root) in [
            ("PrivateNetwork=off", false, false),
            ("PrivateNetwork=On\nPrivateNetwork=nope", true, false),
            ("IPAddressDeny=any", true, false),
            ("IPAddressDeny=any\nIPAddressDeny=", false, false),
            ("NetworkNamespacePath=/run/netns/a", true, false),
            ("TemporaryFileSystem=/run", false, false),
            ("TemporaryFileSystem=/:ro\nBindReadOnlyPaths=/usr /run/systemd", true, false),
            ("RootDirectory=/srv", false, true),
            ("RootImage=/a.raw\nPrivateNetwork=1", true, true),
            ("RootDirectory=/srv\nExecStop=/a\nRootDirectoryStartOnly=y", false, false),
        ] {
            assert_eq!(validate_sandbox_options(&service(lines)), Ok(()), "{lines}");
            let text = drop_in_directives(&service(lines));
            assert_eq!(
                (text.contains("systemd-run"), text.contains("StartOnly")),
                (is_transient, leaves_root),
                "{lines}"
            );
        }
    }

    #[test]
    fn an_unusable_sandbox_is_rejected_and_never_weakened() {
        for (lines, advice) in [
            ("RootDirectory=/srv\nExecStartPre=/a", "add RootDirectoryStartOnly=yes"),
            ("RootDirectory=/srv\nBindPaths=/a:/b", "add RootDirectoryStartOnly=yes"),
            ("TemporaryFileSystem=/:ro", "add BindReadOnlyPaths=/usr/bin"),
            ("TemporaryFileSystem=/run\nIPAddressDeny=any", "add BindReadOnlyPaths=/run/systemd"),
        ] {
            let error = validate_sandbox_options(&service(lines)).unwrap_err().to_string();
            assert!(error.starts_with("line 2") && error.contains(advice), "{error}");
            assert_eq!(
                drop_in_directives(&service(lines)),
                "ExecCondition=+/usr/bin/muster guard --check %n\n"
            );
        }
    }
}
