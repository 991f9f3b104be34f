//! Installs a patch rollout's updates between the drain and the shutdown.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_model::RecordTime;
use muster_model::records::reboot::PatchStep;

use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::lifecycle::RebootEvent;

/// Delay before a patch request that the rollout does not allow is tried again. The request is usually gone by then.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(5);

impl<H: RebootHost> RebootCoordinator<H> {
    /// Returns the event that postpones a patch request, unless the rollout allows the installation now.
    pub(super) async fn check_patch_request(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let reason = match &self.installer {
            _ if reboot.record.patch.is_none() => return Ok(None),
            Some(installer) if installer.prepare().await? => return Ok(None),
            Some(_) => "the patch rollout allows no installation",
            None => {
                self.context.records.remove_request(&self.context.id, reboot.record.request_index).await?;
                "this machine has no patch driver"
            }
        };
        self.postpone_reboot(reboot, reason, REFUSAL_RETRY_DELAY).await.map(Some)
    }

    /// Runs the installation, which nothing aborts. A reboot follows only if it is needed and still allowed; the
    /// health checks follow in any case. `withdrawn` has the units that have already left service discovery.
    pub(super) async fn install(
        &self,
        reboot: &mut ActiveReboot,
        mut withdrawn: BTreeSet<UnitName>,
    ) -> Result<RebootEvent, RebootError> {
        if !reboot.record.is_installing() || reboot.needs_write {
            reboot.record.patch = Some(PatchStep::Installing);
            reboot.record.preparation_started_at = Some(RecordTime::new(wall_time()));
            reboot.record.set_blocker(None);
            self.write_record(reboot).await?;
        }
        if let Some(installer) = &self.installer
            && installer.install().await?
            && Box::pin(self.wait_for_late_withdrawals(reboot, &mut withdrawn)).await?.is_none()
            && self.context.check_pause_and_window(&reboot.record).await?.is_ok()
        {
            return Ok(RebootEvent::Drained);
        }
        Ok(RebootEvent::RebootSkipped)
    }
}
