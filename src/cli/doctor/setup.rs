//! Faults of this machine's enrollment. They make the cluster checks fail too, with misleading causes.

use super::Finding;
use crate::cli::Context;
use crate::cli::machine_id::MachineIdChange;
use crate::config::AgentFragment;
use crate::enrollment::{EnrollmentDir, EnrollmentFile};
use crate::systemd::systemctl::properties;

pub(super) async fn check(context: &Context) -> Option<Finding> {
    let overrides_id = context.section::<AgentFragment>().is_ok_and(|agent| agent.machine_id.is_some());
    if let Some(change) = MachineIdChange::detect().filter(|_| !overrides_id) {
        return Some(Finding::failed("machine-id", change.description(), MachineIdChange::RECOVERY));
    }
    if !EnrollmentDir::system().ok()?.has(EnrollmentFile::Machine).ok()? {
        return None;
    }
    // Enabling these two is the last step of `muster init` and `muster join`.
    for unit in ["muster-agent.service", "muster-rebootd.service"] {
        let state = properties(unit, &["UnitFileState", "ActiveState"]).await?;
        if state.get("UnitFileState")? != "disabled" || state.get("ActiveState")? != "inactive" {
            return None;
        }
    }
    Some(Finding::failed(
        "setup",
        "muster init or muster join did not finish (this machine has certificates, but its services are not enabled)",
        "run the same command again",
    ))
}
