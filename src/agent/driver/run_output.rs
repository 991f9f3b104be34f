//! Reads the output of a scheduled job's run once it has ended. The unit's state carries the lines to the scheduler,
//! which records them with the result.

use std::os::unix::fs::MetadataExt;

use super::UnitDriver;
use crate::ids::UnitName;
use crate::model::{job, unitfile};
use crate::systemd::journal::process_output_since;

impl UnitDriver {
    /// Returns a number that identifies how `unit` last ended, if its state may need output lines. This is the time of a
    /// failure, or the placement generation of a started service that has exited.
    pub(super) fn output_id(&self, unit: &UnitName) -> Option<u64> {
        let (status, installed) = (self.statuses.get(unit)?, self.managed.get(unit)?);
        let started =
            installed.completed.as_ref().map(|completed| completed.request).filter(|it| it.launched);
        match status.active.as_str() {
            "failed" => Some(status.since_us),
            "inactive" if !self.stale_statuses.contains(unit) => started.map(|request| request.generation),
            _ => None,
        }
    }

    /// Returns a future that reads the last output lines of the latest run of `unit`. Returns `None` if the unit is not a
    /// scheduled job.
    pub(super) fn run_output_reader(
        &self,
        unit: &UnitName,
    ) -> Option<impl Future<Output = Vec<String>> + use<>> {
        let path = self.context.files.unit_path(unit);
        let entries = unitfile::parse(&std::fs::read_to_string(&path).ok()?).ok()?;
        let file = std::fs::metadata(&path).ok().filter(|_| !job::schedule_entries(&entries).is_empty())?;
        // Each run has a new placement generation, so the agent writes the file just before the run.
        let since_us = file.mtime() * 1_000_000 + file.mtime_nsec() / 1000;
        // podman logs its own events, and each line of the container a second time.
        let is_container = entries.iter().any(|entry| &*entry.section == "X-Container");
        let unit = unit.clone();
        Some(async move { process_output_since(&unit, since_us, is_container).await })
    }
}
