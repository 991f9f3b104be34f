//! Keeps a service's credentials readable for the commands that follow `ExecStart=`.
//!
//! If a service has a mount namespace, systemd 252 and 257 make /run/credentials inaccessible to those commands. A bind
//! mount at another path still works, and keeps the permissions that systemd has set.

use crate::unitfile::{self, UnitFileEntry};

/// Mount point of the credentials in the service's own namespace. The directory is empty on the machine.
pub(super) const SANDBOX_CREDENTIALS_DIR: &str = "/run/muster-credentials";

const LATER_COMMANDS: [&str; 4] = ["ExecStartPost", "ExecReload", "ExecStop", "ExecStopPost"];

/// Options that give a service a mount namespace; see systemd.exec(5).
const NAMESPACE_OPTIONS: &str = "BindPaths BindReadOnlyPaths DynamicUser ExecPaths InaccessiblePaths LogNamespace \
    MountImages NoExecPaths PrivateDevices PrivateIPC PrivateMounts PrivateNetwork PrivateTmp ProcSubset \
    ProtectControlGroups ProtectHome ProtectKernelLogs ProtectKernelModules ProtectKernelTunables ProtectProc \
    ProtectSystem ReadOnlyPaths ReadWritePaths RootImage TemporaryFileSystem";

/// Returns the commands from which systemd would hide `%d`.
pub(super) fn commands_without_credentials(entries: &[UnitFileEntry]) -> Vec<&UnitFileEntry> {
    let service = || entries.iter().filter(|entry| &*entry.section == "Service");
    let mut settings =
        NAMESPACE_OPTIONS.split(' ').filter_map(|key| service().rfind(|entry| entry.key == key));
    let has_namespace = settings.any(|it| {
        !["", "default", "all"].contains(&&*it.value) && unitfile::parse_bool(&it.value) != Some(false)
    });
    service().filter(|entry| has_namespace && LATER_COMMANDS.contains(&&*entry.key)).collect()
}

/// Replaces the specifier `%d` in a command line with [`SANDBOX_CREDENTIALS_DIR`].
pub(super) fn redirect_specifier(command: &str) -> String {
    let parts: Vec<String> =
        command.split("%%").map(|part| part.replace("%d", SANDBOX_CREDENTIALS_DIR)).collect();
    parts.join("%%")
}
