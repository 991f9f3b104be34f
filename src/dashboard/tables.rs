//! The tables that the dashboard streams to open pages, and the deltas between their versions.

use std::collections::BTreeSet;

use serde::Serialize;

use muster_base::util::collect::CollectMap;
use muster_cluster::set_entry;
use muster_status::members::MemberRow;

use super::cluster_rows::ClusterRows;
use super::rows::{EventRow, MachineCondition, MachineRow, RebootGroupRow, Table, UnitTableRow};
use super::summary::HealthSummary;

/// Maximum number of timeline events in one snapshot or delta that is sent to a page.
pub(crate) const MAX_RECENT_EVENTS: usize = 50;

/// New data for the dashboard's tables, from one of the tasks that watch or poll the store.
pub(crate) enum TableUpdate {
    Cluster(Option<ClusterRows>, HealthSummary),
    Members(Table<MemberRow>),
    Reboots(Table<RebootGroupRow>),
    Events(Vec<EventRow>),
}

/// The dashboard's current tables. A page receives them as a JSON snapshot when it opens the event stream.
#[derive(Default, Serialize)]
pub(crate) struct DashboardTables {
    summary: HealthSummary,
    members: Table<MemberRow>,
    machines: Table<MachineRow>,
    units: Table<UnitTableRow>,
    reboots: Table<RebootGroupRow>,
    events: Vec<EventRow>,
    /// Machine rows before the reboot state is merged in.
    #[serde(skip)]
    plain_machines: Table<MachineRow>,
}

#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct TablesDelta {
    #[serde(skip_serializing_if = "Option::is_none")]
    summary: Option<HealthSummary>,
    #[serde(skip_serializing_if = "Table::is_empty")]
    members: Table<Option<MemberRow>>,
    #[serde(skip_serializing_if = "Table::is_empty")]
    machines: Table<Option<MachineRow>>,
    #[serde(skip_serializing_if = "Table::is_empty")]
    units: Table<Option<UnitTableRow>>,
    #[serde(skip_serializing_if = "Table::is_empty")]
    reboots: Table<Option<RebootGroupRow>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    events: Vec<EventRow>,
}

/// Replaces `table` and returns the rows that differ; `None` marks a removed row.
fn replace_and_diff<T: Clone + PartialEq>(table: &mut Table<T>, new: Table<T>) -> Table<Option<T>> {
    let mut old = std::mem::replace(table, new);
    let changed = table.iter().filter(|(id, row)| old.remove(*id).as_ref() != Some(*row));
    let mut delta: Table<Option<T>> = changed.map(|(id, row)| (id.clone(), Some(row.clone()))).collect_map();
    delta.extend(old.into_keys().map(|id| (id, None)));
    delta
}

/// Writes `rows` to `table` and returns those that differ.
fn patch<T: Clone + PartialEq>(table: &mut Table<T>, mut rows: Table<Option<T>>) -> Table<Option<T>> {
    rows.retain(|id, row| table.get(id) != row.as_ref());
    for (id, row) in &rows {
        set_entry(table, id, row.clone());
    }
    rows
}

impl DashboardTables {
    /// Applies `update` and returns the delta to send to open pages, or `None` if nothing visible has changed.
    pub(crate) fn apply(&mut self, update: TableUpdate) -> Option<TablesDelta> {
        let mut delta = TablesDelta::default();
        match update {
            TableUpdate::Cluster(rows, summary) => {
                if let Some(ClusterRows { machines, units }) = rows {
                    delta.units = patch(&mut self.units, units);
                    let machines = patch(&mut self.plain_machines, machines);
                    delta.machines = self.patch_machines(machines);
                }
                if summary != self.summary {
                    self.summary = summary.clone();
                    delta.summary = Some(summary);
                }
            }
            TableUpdate::Members(members) => delta.members = replace_and_diff(&mut self.members, members),
            TableUpdate::Reboots(groups) => {
                delta.reboots = replace_and_diff(&mut self.reboots, groups);
                if !delta.reboots.is_empty() {
                    let all = self.plain_machines.iter().map(|(id, row)| (id.clone(), Some(row.clone())));
                    delta.machines = self.patch_machines(all.collect_map());
                }
            }
            TableUpdate::Events(mut events) => {
                delta.events = events.split_off(events.len().saturating_sub(MAX_RECENT_EVENTS));
                self.events.extend_from_slice(&delta.events);
                self.events.drain(..self.events.len().saturating_sub(MAX_RECENT_EVENTS));
            }
        }
        (delta != TablesDelta::default()).then_some(delta)
    }

    /// Returns whether the first snapshot can be sent.
    pub(crate) fn is_ready(&self) -> bool {
        self.summary.is_complete
    }

    fn patch_machines(&mut self, mut machines: Table<Option<MachineRow>>) -> Table<Option<MachineRow>> {
        let statuses = self.reboots.values().flat_map(|group| &group.machines);
        let rebooting = statuses.filter(|it| it.holds_lock && it.is_pending() && !it.stuck);
        let rebooting: BTreeSet<_> = rebooting.map(|status| &status.machine).collect();
        for row in machines.values_mut().flatten().filter(|row| rebooting.contains(&row.id)) {
            row.state = MachineCondition::Rebooting;
        }
        patch(&mut self.machines, machines)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::{Value, json};

    use muster_cluster::random_writes::{apply_writes, some_batches};
    use muster_cluster::{Changes, Snapshot};
    use muster_cluster::{ClusterView, ViewUpdate};

    use super::*;
    use crate::cluster_rows::ClusterRowBuilder;

    fn changed_rows(
        builder: &mut ClusterRowBuilder,
        view: &mut ClusterView,
        changes: Changes,
    ) -> ClusterRows {
        let update =
            ViewUpdate { affected_units: view.refresh(&changes).0, view: view.clone().into(), changes };
        // Heartbeats alone yield no rows, unless the timer is due.
        let is_timer_due = !update.changes.heartbeats.is_empty();
        builder.changed_rows(update, is_timer_due).unwrap()
    }

    fn all_rows(builder: &mut ClusterRowBuilder, snapshot: Snapshot) -> TableUpdate {
        let changes = snapshot.as_changes();
        let rows = changed_rows(
            builder,
            &mut ClusterView { snapshot: snapshot.into(), ..Default::default() },
            changes,
        );
        TableUpdate::Cluster(Some(rows), HealthSummary::default())
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn tables_that_follow_changes_equal_new_tables(batches in some_batches()) {
            let (mut files, mut builder) = Default::default();
            let (mut view, mut kept) = (ClusterView::default(), DashboardTables::default());
            for batch in batches {
                let changes = apply_writes(&batch, &mut files, std::sync::Arc::make_mut(&mut view.snapshot));
                kept.apply(TableUpdate::Cluster(Some(changed_rows(&mut builder, &mut view, changes)), Default::default()));
                let (mut new, mut new_builder) = (DashboardTables::default(), ClusterRowBuilder::default());
                new.apply(all_rows(&mut new_builder, Snapshot::from_files(&files)));
                prop_assert_eq!(json!(kept), json!(new));
                prop_assert_eq!(Vec::from_iter(builder.unit_problems()), Vec::from_iter(new_builder.unit_problems()));
            }
        }
    }

    #[test]
    fn a_changed_unit_computes_no_other_row() {
        let (mut builder, snapshot) = (Default::default(), unplaced(&[("a.service", ""), ("b.service", "")]));
        all_rows(&mut builder, snapshot.clone());
        let (mut view, mut changes) = (ClusterView::new(snapshot), Changes::default());
        std::sync::Arc::make_mut(&mut view.snapshot).apply("/muster/schedule/b.service", None, &mut changes);
        assert_eq!(
            Vec::from_iter(changed_rows(&mut builder, &mut view, changes).units.into_keys()),
            ["b.service/"]
        );
    }

    /// Builds a cluster of started units that cannot be placed, each with its reason. An empty reason is no problem.
    fn unplaced(units: &[(&str, &str)]) -> Snapshot {
        Snapshot::from_values(units.iter().flat_map(|(name, reason)| {
            let record = json!({"hash": "h", "options": {}, "desired": "launched", "generation": 1});
            let placement = json!({"machine": null, "generation": 1, "reason": reason, "since": ""});
            [(format!("/muster/units/{name}"), record), (format!("/muster/schedule/{name}"), placement)]
        }))
    }

    fn apply(tables: &mut DashboardTables, update: TableUpdate) -> Value {
        json!(tables.apply(update))
    }

    #[test]
    fn a_delta_holds_only_changed_and_removed_rows() {
        let mut tables = DashboardTables::default();
        let mut builder = ClusterRowBuilder::default();
        let mut cluster = |units: &[(&str, &str)]| all_rows(&mut builder, unplaced(units));
        tables.apply(cluster(&[("a.service", ""), ("b.service", ""), ("c.service", "")]));
        let mut changed = || cluster(&[("a.service", ""), ("b.service", "no machine fits")]);
        let delta = apply(&mut tables, changed());
        assert_eq!(
            delta["units"].as_object().unwrap().keys().collect::<Vec<_>>(),
            ["b.service/", "c.service/"]
        );
        assert_eq!(delta["units"]["b.service/"]["note"], "no machine fits");
        assert_eq!(delta["units"]["c.service/"], Value::Null);
        assert_eq!(apply(&mut tables, changed()), Value::Null);
    }
}
