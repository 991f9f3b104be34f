//! Computes the rows of units and machines that a change of the cluster affects.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::set_entry;
use muster_cluster::{ClusterView, ViewUpdate};
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::heartbeat::parse_heartbeat_key;
use muster_status as status;
use muster_status::machines::claimed_amounts;
use muster_status::problems::{Problem, ProblemKind, unit_problems};

use super::rows::{MachineRow, Table, UnitTableRow, machine_row, unit_row};

/// The rows that may have changed. `None` removes a row.
pub(crate) struct ClusterRows {
    pub machines: Table<Option<MachineRow>>,
    pub units: Table<Option<UnitTableRow>>,
}

/// The share of one unit row in the machine rows.
struct RowSummary {
    machine: Option<MachineId>,
    needs_attention: bool,
}

/// Remembers enough of the rows already computed to leave the unchanged ones alone.
#[derive(Default)]
pub(crate) struct ClusterRowBuilder {
    units: BTreeMap<UnitName, Vec<RowSummary>>,
    problems: BTreeMap<UnitName, Vec<Problem>>,
    machines: BTreeSet<MachineId>,
    claimed: BTreeMap<MachineId, ResourceAmounts>,
}

impl ClusterRowBuilder {
    /// Returns `None` if no row can have changed. `is_timer_due` adds the rows that depend on the time: those of
    /// jobs, and of units that wait for a condition or a heartbeat, or have a problem.
    pub(crate) fn changed_rows(&mut self, update: ViewUpdate, is_timer_due: bool) -> Option<ClusterRows> {
        let ViewUpdate { view, changes, affected_units: mut units } = update;
        units
            .extend(changes.heartbeats.iter().filter_map(|(name, _)| name.as_str().parse::<UnitName>().ok()));
        if !changes.has_reloaded
            && !is_timer_due
            && units.is_empty()
            && changes.keys.iter().all(|key| parse_heartbeat_key(key).is_some())
        {
            return None;
        }
        let concerns_all = changes.has_reloaded || changes.concern_machines();
        let mut machines = &changes.reboots & &self.machines;
        if concerns_all {
            let listed = view.machines.keys().chain(view.absent_machines.keys()).cloned().collect();
            machines = &std::mem::replace(&mut self.machines, listed) | &self.machines;
            units.extend(view.adopted.iter().map(|adopted| adopted.unit.clone()));
        }
        // The note of any unit can name a machine or a timer, and that of a replica describes its template's update.
        if concerns_all || changes.definitions.iter().any(|unit| unit.suffix() == "timer") {
            units.extend(self.units.keys().cloned());
        }
        for template in changes.definitions.iter().filter(|unit| unit.is_template()).chain(&changes.updates) {
            let prefix = template.stem();
            units.extend(self.units.keys().filter(|unit| unit.as_str().starts_with(prefix)).cloned());
        }
        if is_timer_due {
            let with_conditions = view.units.iter().filter(|(_, it)| it.options.conditions.is_some());
            units.extend(with_conditions.map(|(unit, _)| unit.clone()));
            units.extend(
                view.placements.iter().filter(|(_, it)| it.job.is_some()).map(|(unit, _)| unit.clone()),
            );
        }
        // A reboot decides whether a unit that runs without a placement has a problem.
        if !changes.reboots.is_empty() {
            let unplaced = view.placements.iter().filter(|(unit, placement)| {
                placement.machine.is_none() && view.reported_by.contains_key(*unit)
            });
            units.extend(unplaced.map(|(unit, _)| unit.clone()));
        }
        // A reboot makes problems planned, and a waiting unit takes its cause from another unit.
        for (unit, problems) in &self.problems {
            if is_timer_due
                || !changes.reboots.is_empty()
                || problems.iter().any(|it| it.kind == ProblemKind::UnitWaiting)
            {
                units.insert(unit.clone());
            }
        }
        // A template's row counts its updated replicas.
        units.extend(Vec::from_iter(units.iter().filter_map(UnitName::template)));
        let now = wall_time();
        for unit in &units {
            set_entry(
                &mut self.problems,
                unit,
                Some(unit_problems(&view, unit, now)).filter(|it| !it.is_empty()),
            );
        }
        let units = self.unit_rows(&view, &units, &mut machines);
        Some(ClusterRows { units, machines: self.machine_rows(&view, machines) })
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
            let summary = RowSummary { machine: row.machine.clone(), needs_attention };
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
        machines.iter().map(|id| (id.to_string(), self.machines.contains(id).then(|| row(id)))).collect_map()
    }

    pub(crate) fn unit_problems(&self) -> impl Iterator<Item = &Problem> {
        self.problems.values().flatten()
    }
}
