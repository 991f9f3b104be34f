//! Summarizes patching for a reboot group's status. Reads no machine's report, since the reports are large.

use std::collections::BTreeMap;

use serde::Serialize;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::patch::{PatchRecordError, PatchRecords};
use muster_model::records::patch::{PatchSchedules, RolloutProgress, RolloutStage};
use muster_model::records::reboot::{RebootGroup, RebootdInfo};

use crate::RebootError;
use crate::records::WithStoreIndex;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PatchSummary {
    pub text: String,
    pub stopped: bool,
    /// The machine whose failure has stopped the rollout.
    #[serde(skip)]
    pub stopped_by: Option<MachineId>,
    /// Rises with each rollout, and each time that one is resumed after a stop. 0 if no rollout is active.
    #[serde(skip)]
    pub attempt_rank: u64,
}

/// The records that tell which machines lack the updates of a scheduled time. Empty without a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScheduledPatching {
    pub schedules: PatchSchedules,
    pub progress: Option<RolloutProgress>,
    /// The machines of the group.
    pub hostnames: BTreeMap<MachineId, String>,
}

pub(crate) async fn read_patch_summary(
    client: &Client,
    group: &RebootGroup,
    infos: &BTreeMap<MachineId, WithStoreIndex<RebootdInfo>>,
) -> Result<(Option<PatchSummary>, ScheduledPatching), RebootError> {
    let records = PatchRecords::new(client, group);
    let keys = (records.progress_key(), records.schedule_key());
    match tokio::try_join!(records.read::<RolloutProgress>(&keys.0), records.read::<PatchSchedules>(&keys.1))
    {
        Ok((progress, schedules)) => {
            let progress = progress.map(|(progress, _)| progress);
            let summary = progress.as_ref().and_then(|progress| summarize(progress, schedules.is_some()));
            let scheduled = schedules.map(|(schedules, _)| {
                let hostnames = infos.iter().map(|(id, (info, _))| (id.clone(), info.hostname.clone()));
                ScheduledPatching { schedules, progress, hostnames: hostnames.collect_map() }
            });
            Ok((summary, scheduled.unwrap_or_default()))
        }
        // A narrowed role may allow no rollouts.
        Err(error) if error.is_denied() => Ok(Default::default()),
        Err(PatchRecordError::Store(cause)) => {
            Err(RebootError::Store { doing: "read the patch rollout", cause })
        }
        Err(invalid) => {
            let summary =
                PatchSummary { text: invalid.to_string(), stopped: true, stopped_by: None, attempt_rank: 0 };
            Ok((Some(summary), ScheduledPatching::default()))
        }
    }
}

fn summarize(rollout: &RolloutProgress, has_schedule: bool) -> Option<PatchSummary> {
    // A freeze does not show yet whether the hold has ended.
    let is_held = has_schedule && rollout.holds_updates_back();
    if rollout.is_active() && !(is_held && rollout.stage == RolloutStage::Freezing && rollout.stop.is_none())
    {
        let stopped_by = rollout.stop.as_ref().and_then(|stop| stop.machine.clone());
        let attempt_rank = (rollout.order.number << u32::BITS) | u64::from(rollout.order.attempt);
        return Some(PatchSummary {
            text: rollout.describe(),
            stopped: rollout.stop.is_some(),
            stopped_by,
            attempt_rank,
        });
    }
    if !is_held {
        return None;
    }
    let cause = rollout.open_stop().map_or("a rollout has stopped", String::as_str);
    let flag = if rollout.order.options.updates.is_all() { "" } else { " --security" };
    let text = format!(
        "the patch schedule holds back updates, because {cause}; `muster patch start{flag}` installs them"
    );
    Some(PatchSummary { text, stopped: true, stopped_by: None, attempt_rank: 0 })
}
