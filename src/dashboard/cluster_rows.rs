//! Computes the rows of units and machines that a change of the cluster affects.

use std::collections::{BTreeMap, BTreeSet};

use super::rows::{DashboardProblem, MachineRow, Table, UnitTableRow, machine_row, unit_row};
use crate::cluster::RecordKey;
use crate::ids::{MachineId, UnitName};
use crate::model::options::resources::ResourceAmounts;
use crate::model::records::heartbeat::parse_heartbeat_key;
use crate::status::invalid_records::invalid_record_problems;
use crate::status::machines::claimed_amounts;
use crate::status::{self, ClusterView, ViewUpdate, problems};

/// The rows that may have changed, and all problems. `None` removes a row.
pub struct ClusterRows {
    pub machines: Table<Option<MachineRow>>,
    pub units: Table<Option<UnitTableRow>>,
    pub problems: Vec<DashboardProblem>,
}

/// The share of one unit row in the machine rows and the problems.
struct RowSummary {
    machine: Option<MachineId>,
    needs_attention: bool,
    is_only_stored: bool,
}

/// Remembers enough of the rows already computed to leave the unchanged ones alone.
#[derive(Default)]
pub struct ClusterRowBuilder {
    units: BTreeMap<UnitName, Vec<RowSummary>>,
    machines: BTreeSet<MachineId>,
    claimed: BTreeMap<MachineId, ResourceAmounts>,
}

impl ClusterRowBuilder {
    /// Returns `None` if only heartbeats have changed. `is_timer_due` adds the rows that depend on the time: those of
    /// jobs, and of units whose wait for a condition may have become too long.
    pub fn changed_rows(&mut self, update: ViewUpdate, is_timer_due: bool) -> Option<ClusterRows> {
        let ViewUpdate { view, changes, affected_units: mut units } = update;
        if !changes.has_reloaded
            && !is_timer_due
            && changes.keys.iter().all(|key| parse_heartbeat_key(key).is_some())
        {
            return None;
        }
        let mut machines = BTreeSet::new();
        if changes.concern_machines() {
            let listed = view.machines.keys().chain(view.absent_machines.keys()).cloned().collect();
            machines = &std::mem::replace(&mut self.machines, listed) | &self.machines;
            units.extend(view.adopted.iter().map(|adopted| adopted.unit.clone()));
        }
        // The note of any unit can name a machine or a timer, and that of a replica describes its template's update.
        if changes.concern_machines() || changes.definitions.iter().any(|unit| unit.suffix() == "timer") {
            units.extend(self.units.keys().cloned());
        }
        for template in changes.definitions.union(&changes.updates).filter(|unit| unit.is_template()) {
            let prefix = template.stem();
            units.extend(self.units.keys().filter(|unit| unit.as_str().starts_with(prefix)).cloned());
        }
        if is_timer_due {
            units.extend(
                view.units
                    .iter()
                    .filter(|(_, it)| it.options.conditions.is_some())
                    .map(|(unit, _)| unit.clone()),
            );
            units.extend(
                view.placements.iter().filter(|(_, it)| it.job.is_some()).map(|(unit, _)| unit.clone()),
            );
        }
        let units = self.unit_rows(&view, &units, &mut machines);
        Some(ClusterRows {
            units,
            machines: self.machine_rows(&view, machines),
            problems: self.problems(&view),
        })
    }

    /// Adds the machines of the old and new rows to `machines`.
    fn unit_rows(
        &mut self,
        view: &ClusterView,
        units: &BTreeSet<UnitName>,
        machines: &mut BTreeSet<MachineId>,
    ) -> Table<Option<UnitTableRow>> {
        let mut row_id = |unit: &UnitName, machine: &Option<MachineId>| {
            machines.extend(machine.clone());
            format!("{unit}/{}", machine.as_ref().map_or("", MachineId::as_str))
        };
        let mut rows = Table::new();
        for unit in units {
            rows.extend(
                self.units.remove(unit).into_iter().flatten().map(|old| (row_id(unit, &old.machine), None)),
            );
        }
        for row in status::rows_of_units(view, units, true) {
            let (id, needs_attention) = (row_id(&row.unit, &row.machine), row.needs_attention(view));
            let summary = RowSummary {
                machine: row.machine.clone(),
                needs_attention,
                is_only_stored: row.is_only_stored(),
            };
            self.units.entry(row.unit.clone()).or_default().push(summary);
            rows.insert(id.clone(), Some(unit_row(view, id, row, needs_attention)));
        }
        rows
    }

    fn machine_rows(
        &mut self,
        view: &ClusterView,
        mut machines: BTreeSet<MachineId>,
    ) -> Table<Option<MachineRow>> {
        let before = std::mem::replace(&mut self.claimed, claimed_amounts(view));
        machines.extend(
            self.claimed.iter().filter(|(id, now)| before.get(*id) != Some(*now)).map(|(id, _)| id.clone()),
        );
        let mut failing = BTreeMap::<&MachineId, usize>::new();
        for id in self.units.values().flatten().filter(|row| row.needs_attention).flat_map(|row| &row.machine)
        {
            *failing.entry(id).or_default() += 1;
        }
        let row = |id: &MachineId| {
            machine_row(view, id, failing.get(id).copied().unwrap_or_default(), self.claimed.get(id).copied())
        };
        machines.iter().map(|id| (id.to_string(), self.machines.contains(id).then(|| row(id)))).collect()
    }

    fn problems(&self, view: &ClusterView) -> Vec<DashboardProblem> {
        let (mut not_running, mut total) = (Vec::new(), 0);
        for (unit, rows) in &self.units {
            not_running.extend(rows.iter().filter(|row| row.needs_attention).map(|_| unit.to_string()));
            total += rows.iter().filter(|row| row.needs_attention || !row.is_only_stored).count();
        }
        let problem =
            |kind, advice, text: Option<String>| Some(DashboardProblem { kind, text: text?, advice });
        let others = [
            problem(
                "unit",
                "Restore a newer backup, or submit the units again.",
                problems::unknown_units_problem(view),
            ),
            problem(
                "machine",
                "Check the machine and its `muster-agent.service`. If it is gone for good, run `muster machine remove`.",
                problems::unavailable_machines_problem(view),
            ),
            problem(
                "unit",
                "Open the unit to see the reason and its logs.",
                problems::format_units_not_running(not_running, total),
            ),
        ];
        let invalid = invalid_record_problems(&view.snapshot).into_iter();
        invalid
            .map(|(record, text)| problem(problem_kind(record), "", Some(text)))
            .chain(others)
            .flatten()
            .collect()
    }
}

/// Returns the kind of problem for an invalid record, which selects the page that the problem links to.
fn problem_kind(record: Option<RecordKey>) -> &'static str {
    use RecordKey::*;
    match record {
        Some(Machine(_) | Settings(_) | RefusedMachine(_)) => "machine",
        Some(
            Unit(_) | Placement(_) | Update(_) | State(_) | Assignment(_) | Adoption(_) | AdoptionReport(_),
        ) => "unit",
        Some(Reboot(_) | RebootRequest | RebootPause | RebootShare | RebootdInfo | HandledTriggers) => {
            "reboot"
        }
        Some(RebootPolicy | PatchOrder | PatchSchedule | PatchProgress | PatchReport | PatchPackages) => {
            "reboot"
        }
        _ => "store",
    }
}
