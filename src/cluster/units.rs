//! Derives the unit records that take effect from those that are stored.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::records::unit::{PlacementRecord, UnitRecord};
use muster_model::records::update::{self, ReplicaCounts, UpdateProgress};
use muster_model::{groups, replicas, timer_services};

use super::snapshot::{Changes, Snapshot};
use super::table::set_entry;

/// Adds the replicas of templates to `units`, each in the version that it should run, links timers to their services,
/// and finds the groups. The results must not be stored. Returns the records of timers and their services without the links.
pub fn expand_units(
    units: &mut BTreeMap<UnitName, UnitRecord>,
    placements: &BTreeMap<UnitName, PlacementRecord>,
    updates: &BTreeMap<UnitName, UpdateProgress>,
) -> BTreeMap<UnitName, UnitRecord> {
    replicas::count_sidecars(units, |template, record| {
        let during_update = ReplicaCounts::new(template, record, updates.get(template));
        during_update.map(ReplicaCounts::total).or(replicas::count(template, record))
    });
    replicas::expand_templates(units);
    update::select_replica_versions(units, placements, updates);
    groups::resolve_instance_names(units);
    let unlinked = timer_services::colocate_with_timers(units);
    groups::link_units(units);
    unlinked
}

impl Snapshot {
    /// Applies `changes` to a reader's expanded `units` and to its valid `placements` and `updates`. Returns the units of
    /// which anything may have changed, including a state or an assignment.
    pub fn refresh_units(
        &self,
        changes: &Changes,
        units: &mut BTreeMap<UnitName, UnitRecord>,
        placements: &mut BTreeMap<UnitName, PlacementRecord>,
        updates: &mut BTreeMap<UnitName, UpdateProgress>,
    ) -> BTreeSet<UnitName> {
        let changed = &changes.definitions;
        for unit in changed {
            set_entry(placements, unit, self.placements.valid(unit).cloned());
        }
        for template in &changes.updates {
            set_entry(updates, template, self.updates.valid(template).cloned());
        }
        let mut affected: BTreeSet<_> =
            changes.copies.iter().map(|(unit, _)| unit).chain(changed).cloned().collect();
        if changed.is_empty() {
            return affected;
        }
        if units.is_empty() || self.may_affect_other_units(changed, units) {
            let before = std::mem::replace(units, self.units.to_map());
            expand_units(units, placements, updates);
            let different = units.iter().filter(|(unit, record)| before.get(*unit) != Some(*record));
            let removed = before.keys().filter(|unit| !units.contains_key(*unit));
            // A placed instance without a record depends on whether its template is invalid or missing.
            let instances =
                placements.keys().filter(|unit| unit.template().is_some_and(|it| changed.contains(&it)));
            affected.extend(different.map(|(unit, _)| unit).chain(removed).chain(instances).cloned());
        } else {
            let sources = changed.iter().cloned().chain(changed.iter().filter_map(UnitName::template));
            let mut derived = sources
                .filter_map(|unit| Some((unit.clone(), self.units.valid(&unit)?.clone())))
                .collect_map();
            expand_units(&mut derived, placements, updates);
            for unit in changed {
                set_entry(units, unit, derived.remove(unit));
            }
        }
        affected
    }

    /// Returns whether a `changed` unit has replicas, or may take part in a link between units.
    fn may_affect_other_units(
        &self,
        changed: &BTreeSet<UnitName>,
        before: &BTreeMap<UnitName, UnitRecord>,
    ) -> bool {
        let services: BTreeSet<_> =
            timer_services::timers_with_services(before).map(|(_, service)| service).collect();
        let is_stored = |unit: &UnitName| {
            self.units.row(unit).is_some() || unit.template().is_some_and(|it| self.units.row(&it).is_some())
        };
        let may_link = |record: &UnitRecord| {
            let versions = record.update.iter().flat_map(|update| &update.previous).map(|it| &it.options);
            versions
                .chain([&record.options])
                .any(|it| it.job.service.is_some() || it.group.is_some() || it.linked_units().any(is_stored))
                || record.service_template.is_some()
        };
        if before.values().flat_map(|record| record.options.linked_units()).any(|unit| changed.contains(unit))
        {
            return true;
        }
        changed.iter().any(|unit| {
            let template = unit.template().and_then(|template| self.units.valid(&template));
            unit.is_template()
                || services.contains(unit)
                || [before.get(unit), self.units.valid(unit), template].into_iter().flatten().any(may_link)
        })
    }
}
