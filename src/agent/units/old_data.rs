//! Remembers on this machine's disk where its sticky units have their newest data: here, or on the machine to which they have
//! moved. A unit does not start on the copy that it has left, even if the store returns to an earlier state. A new cluster learns
//! the homes from these reports.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, RecordError, Swap};
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::homes::{
    NewerHome, OldDataNotice, OldDataReport, old_data_notice_key, old_data_report_key,
};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::tree::{DirectoryTree, VersionedValue};

use super::state_file;
use crate::assignments::valid_records;

const FILE_NAME: &str = "old-data.json";
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct OldData {
    state_directory: PathBuf,
    me: MachineId,
    hostname: String,
    remembered: OldDataReport,
    /// The report as saved on disk. It is `None` on a machine that has never had a sticky unit.
    saved: watch::Sender<Option<OldDataReport>>,
    /// The units whose assignments predate their move away.
    refused: BTreeSet<UnitName>,
    /// Why the file cannot be read. Neither it nor the report in the store changes meanwhile.
    pub(crate) read_error: Option<String>,
}

impl OldData {
    pub(crate) fn load(state_directory: &Path, me: &MachineId, hostname: &str) -> Self {
        let mut old_data = Self {
            state_directory: state_directory.into(),
            me: me.clone(),
            hostname: hostname.into(),
            remembered: OldDataReport::new(),
            saved: watch::Sender::new(None),
            refused: BTreeSet::new(),
            read_error: None,
        };
        old_data.read_file();
        old_data
    }

    fn read_file(&mut self) {
        match state_file::try_load(&self.state_directory, FILE_NAME) {
            Err(error) => self.read_error = Some(error),
            Ok(saved) => {
                // An empty report makes the scheduler repeat the notices that a deleted file had.
                let saved = saved.or(self.read_error.take().map(|_| OldDataReport::new()));
                self.remembered = saved.clone().unwrap_or_default();
                self.saved.send_replace(saved);
            }
        }
    }

    /// Follows this machine's `assignments`, and returns the units that must be left as they are. The scheduler corrects their
    /// assignments once it has this machine's report.
    pub(crate) fn update(&mut self, assignments: &DirectoryTree) -> BTreeSet<UnitName> {
        if self.read_error.is_some() {
            self.read_file();
        }
        let notice = assignments.files.get(&old_data_notice_key(&self.me));
        let notice: OldDataNotice =
            notice.and_then(|file| serde_json::from_str(&file.value).ok()).unwrap_or_default();
        if self.read_error.is_some() {
            return BTreeSet::new();
        }
        let is_placed_here =
            |(_, record): &(UnitName, AssignmentRecord)| record.desired > DesiredUnitState::Inactive;
        let assigned: BTreeMap<_, _> = valid_records(assignments).filter(is_placed_here).collect_map();
        let refused = self.follow(notice, &assigned);
        if !self.is_saved() {
            match state_file::save(&self.state_directory, FILE_NAME, &self.remembered) {
                Ok(()) => drop(self.saved.send_replace(Some(self.remembered.clone()))),
                Err(error) => log_save_error(&error),
            }
        }
        if refused != self.refused {
            for unit in refused.difference(&self.refused) {
                tracing::warn!(%unit, "this machine's copy of the unit's data is old; the unit does not start here");
            }
            // A store that has lost the move may have lost the report too.
            self.saved.send_modify(|_| {});
            self.refused = refused;
        }
        // The other units of a sticky group may have old data too.
        let groups = assigned.into_iter().filter(|(_, record)| record.sticky && !self.refused.is_empty());
        groups.map(|(unit, _)| unit).collect()
    }

    /// Brings `remembered` up to date, and returns the `assigned` units whose data is old.
    fn follow(
        &mut self,
        notice: OldDataNotice,
        assigned: &BTreeMap<UnitName, AssignmentRecord>,
    ) -> BTreeSet<UnitName> {
        let Self { remembered, me, hostname, .. } = self;
        for (unit, newer) in notice {
            match newer {
                Some(newer) => drop(remembered.insert(unit, newer)),
                None => drop(remembered.remove(&unit)),
            }
        }
        // An operator has moved the unit back, or it is no longer sticky.
        remembered.retain(|unit, newer| {
            newer.machine == *me
                || assigned
                    .get(unit)
                    .is_none_or(|record| record.moves.is_some_and(|moves| moves < newer.moves))
        });
        for (unit, record) in
            assigned.iter().filter(|(_, record)| record.is_home && record.moved_to.is_none())
        {
            let Some(moves) = record.moves else { continue };
            let here = || NewerHome { machine: me.clone(), hostname: hostname.clone(), moves };
            let home = remembered.entry(unit.clone()).or_insert_with(here);
            home.moves = home.moves.max(moves);
        }
        let is_old = |unit: &&UnitName| remembered.get(*unit).is_some_and(|home| home.machine != *me);
        assigned.keys().filter(is_old).cloned().collect()
    }

    fn is_saved(&self) -> bool {
        self.saved.borrow().as_ref().map_or(self.remembered.is_empty(), |saved| *saved == self.remembered)
    }

    /// Returns the task that keeps the report in the store current.
    pub(crate) fn report(
        &self,
        client: Client,
        mut id_claim: MachineIdClaim,
    ) -> impl Future<Output = !> + use<> {
        let (mut saved, key) = (self.saved.subscribe(), old_data_report_key(&self.me));
        async move {
            loop {
                let report = saved.borrow_and_update().clone();
                if let Some(report) = report {
                    // A claim that has lapsed becomes valid again without a notification.
                    if !id_claim.is_valid() {
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                    let write = |stored| ready(Ok::<_, RecordError>((swap_to(&report, stored), ())));
                    if let Err(error) = client.compare_and_swap(key.path(), write).await {
                        log_report_error(&error);
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                }
                tokio::select! {
                    Ok(()) = saved.changed() => {}
                    () = id_claim.changed() => {}
                }
            }
        }
    }
}

fn swap_to(report: &OldDataReport, stored: Option<VersionedValue>) -> Swap {
    match stored {
        None if report.is_empty() => Swap::Keep,
        Some(_) if report.is_empty() => Swap::Delete,
        Some(file) if serde_json::from_str(&file.value).ok().as_ref() == Some(report) => Swap::Keep,
        _ => Swap::record(report),
    }
}

fn log_save_error(error: &std::io::Error) {
    static LOG_THROTTLE: LogThrottle = LogThrottle::new();
    if LOG_THROTTLE.should_log(&()).is_some() {
        tracing::warn!(%error, "cannot save the list of old copies; after a restore a unit could start on one");
    }
}

fn log_report_error(error: &RecordError) {
    static LOG_THROTTLE: LogThrottle = LogThrottle::new();
    if LOG_THROTTLE.should_log(&()).is_some() {
        tracing::warn!(%error, "cannot report this machine's old copies; retrying");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn assignments(values: &[(&str, Value)]) -> DirectoryTree {
        let file = |(name, value): &(&str, Value)| {
            (
                format!("/muster/assignments/m1/{name}"),
                VersionedValue { value: value.to_string(), modified_index: 1 },
            )
        };
        DirectoryTree { exists: true, files: values.iter().map(file).collect(), index: 1 }
    }

    fn assigned(moves: Option<u64>) -> Value {
        json!({"hash": "h", "desired": "launched", "generation": 1, "request": 1, "sticky": true, "moves": moves})
    }

    #[test]
    fn only_a_later_move_or_an_order_to_forget_lets_a_unit_start_on_its_old_copy() {
        let notice = ("old-data", json!({"db.service": {"machine": "m2", "hostname": "m2", "moves": 3}}));
        let group = |moves| vec![("db.service", assigned(Some(moves))), ("app.service", assigned(None))];
        for release in [group(3), vec![("old-data", json!({"db.service": null}))]] {
            let directory = tempfile::tempdir().unwrap();
            let restarted = || OldData::load(directory.path(), &"m1".parse().unwrap(), "m1");
            restarted().update(&assignments(std::slice::from_ref(&notice)));
            assert_eq!(restarted().update(&assignments(&group(2))).len(), 2);
            assert!(restarted().update(&assignments(&release)).is_empty());
            assert!(restarted().update(&assignments(&group(0))).is_empty());
        }
    }

    #[test]
    fn a_home_remembers_its_units_after_their_assignments_have_gone() {
        let directory = tempfile::tempdir().unwrap();
        let restarted = || OldData::load(directory.path(), &"m1".parse().unwrap(), "one");
        let mut at_home = assigned(Some(2));
        at_home["home"] = true.into();
        assert!(restarted().update(&assignments(&[("db.service", at_home)])).is_empty());
        let mut old_data = restarted();
        assert!(old_data.update(&assignments(&[("db.service", assigned(Some(0)))])).is_empty());
        assert_eq!(
            json!(old_data.remembered),
            json!({"db.service": {"machine": "m1", "hostname": "one", "moves": 2}})
        );
    }
}
