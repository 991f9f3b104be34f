//! Detects a changed machine ID or an unfinished `muster init` or `muster join`. Either would also make the cluster
//! checks fail, with misleading errors.

use super::Finding;
use crate::cli::Context;
use crate::cli::machine_id::MachineIdChange;
use crate::config::AgentFragment;
use crate::enrollment::{EnrollmentDir, EnrollmentFile};
use crate::systemd::systemctl::read_properties;

pub(super) async fn check_machine_id_and_setup(context: &Context) -> Option<Finding> {
    let overrides_id = context.section::<AgentFragment>().is_ok_and(|agent| agent.machine_id.is_some());
    if let Some(change) = MachineIdChange::detect().filter(|_| !overrides_id) {
        return Some(Finding::failed("machine-id", change.description(), MachineIdChange::RECOVERY_HINT));
    }
    if !EnrollmentDir::system().ok()?.has_file(EnrollmentFile::Machine).ok()? {
        return None;
    }
    // Enabling these two services is the last step of `muster init` and `muster join`.
    for unit in ["muster-agent.service", "muster-rebootd.service"] {
        let state = read_properties(unit, &["UnitFileState", "ActiveState"]).await?;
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
