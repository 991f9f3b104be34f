//! Reads the last output lines of a scheduled job after each run. The agent publishes them in the unit's state, and the
//! scheduler stores them with the run's result.

use std::os::unix::fs::MetadataExt;

use super::UnitDriver;
use crate::ids::UnitName;
use crate::model::ActiveState;
use crate::model::records::job;
use crate::model::unitfile;

impl UnitDriver {
    /// Returns an id for the latest exit of `unit`, used to read the output of each exit only once. For a failed unit,
    /// the id is the time of the failure. For a unit that was started and is now inactive, it is the placement
    /// generation. Returns `None` in all other states.
    pub(super) fn last_exit_id(&self, unit: &UnitName) -> Option<u64> {
        let (status, installed) = (self.statuses.get(unit)?, self.managed.get(unit)?);
        let started =
            installed.completed.as_ref().map(|completed| completed.request).filter(|it| it.launched);
        match status.active {
            ActiveState::Failed => Some(status.since_us),
            ActiveState::Inactive if !self.stale_statuses.contains(unit) => {
                started.map(|request| request.generation)
            }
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
        // The agent rewrites the unit file just before each run, so the file's mtime marks the start of the run.
        let since_us = file.mtime() * 1_000_000 + file.mtime_nsec() / 1000;
        // A container's journal needs filtering, because podman adds its own events and duplicates each output line.
        let is_container = entries.iter().any(|entry| &*entry.section == "X-Container");
        let (unit, systemd) = (unit.clone(), self.context.systemd.clone());
        Some(async move { systemd.output_since(&unit, since_us, is_container).await })
    }
}
