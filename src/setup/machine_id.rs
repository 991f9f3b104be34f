//! Detects that `/etc/machine-id` no longer matches the certificate that `muster init` or `muster join` obtained.

use muster_agent::presence::facts;
use muster_base::ids::MachineId;
use muster_config::ClientSettings;
use muster_daemon::instance::certificate_path;
use muster_enrollment::{EnrollmentDir, EnrollmentFile};
use muster_model::builtin_roles;
use muster_trust::Certificate;

use super::{SetupError, usage};

/// A mismatch between `/etc/machine-id` and the ID in this machine's certificate. The certificate grants write access
/// to the store keys of the old ID, not to those of the new ID.
#[derive(Debug)]
pub struct MachineIdChange {
    certificate_id: MachineId,
    current_id: MachineId,
}

impl MachineIdChange {
    /// Compares `/etc/machine-id` with the ID in this machine's certificate and returns the mismatch. Returns `None` if
    /// the IDs match or if either file cannot be read.
    pub fn detect() -> Option<Self> {
        let pem = EnrollmentDir::system().ok()?.read(EnrollmentFile::Machine).ok()??;
        let name = Certificate::from_pem(&pem).ok()?.common_name?;
        let enrolled: MachineId = name.strip_prefix(builtin_roles::MACHINE_USER_PREFIX)?.parse().ok()?;
        let current = facts::machine_id().ok()?;
        (enrolled != current).then_some(Self { certificate_id: enrolled, current_id: current })
    }

    pub fn description(&self) -> String {
        format!(
            "/etc/machine-id has changed from {} to {} since this machine joined its cluster",
            self.certificate_id, self.current_id
        )
    }

    pub const RECOVERY_HINT: &str = "restore the old ID and reboot; or run muster leave (on a clone: muster leave --force, which keeps the \
                                original in the cluster), then muster join with a new token";

    fn to_error(&self) -> SetupError {
        usage(format!("{}: {}", self.description(), Self::RECOVERY_HINT))
    }
}

/// Fails if `/etc/machine-id` has changed since this machine joined its cluster.
pub fn require_unchanged_machine_id() -> Result<(), SetupError> {
    MachineIdChange::detect().map_or(Ok(()), |change| Err(change.to_error()))
}

/// Fails if the machine ID has changed to `id` but `settings` still authenticates with the certificate for the old ID.
pub fn require_matching_certificate(id: &MachineId, settings: &ClientSettings) -> Result<(), SetupError> {
    let is_enrolled = |path: &std::path::Path| {
        EnrollmentDir::system()
            .is_ok_and(|directory| directory.path(EnrollmentFile::Machine).as_path() == path)
    };
    if settings.credentials.is_some() || !certificate_path(settings).is_some_and(is_enrolled) {
        return Ok(());
    }
    let change = MachineIdChange::detect().filter(|change| change.current_id == *id);
    change.map_or(Ok(()), |change| Err(change.to_error()))
}
