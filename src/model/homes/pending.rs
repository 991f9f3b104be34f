//! Finds the data that a change of units makes an ordered move leave behind. Does no I/O.
//!
//! The command of a move warns of the locations that the group has at that time. The move may then wait long for a budget,
//! while a new file or a restore gives the group other locations or other members.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};

use super::Home;
use super::transfer::TransferProgress;
use super::verdict::{PlannedStart, RecordedCopy, UNNAMED_LOCATION, judge_data};
use crate::groups::group_members;
use crate::options::local_data::dropped_locations;
use crate::records::unit::{DesiredUnitState, UnitRecord};
use crate::unitfile::specifiers::expand_location;

type Units = BTreeMap<UnitName, UnitRecord>;

/// The moves that users have ordered, and that the homes may not show yet.
#[derive(Clone, Copy, Debug)]
pub struct PendingMoves<'a> {
    /// The target of each move without data, by the unit that the user has named.
    pub requests: &'a BTreeMap<UnitName, MachineId>,
    /// The [active](super::transfer::TransferPhase::is_active) moves with data.
    pub transfers: &'a BTreeMap<UnitName, TransferProgress>,
}

/// A unit that will not find its newest `copy` if its group arrives on `target`.
#[derive(Clone, Debug)]
pub struct MissedOnTarget<'a> {
    pub unit: &'a UnitName,
    pub target: &'a MachineId,
    pub copy: RecordedCopy<'a>,
}

impl<'a> PendingMoves<'a> {
    /// Judges on each target the locations that its group has only `after` a change. Both sets of units must be
    /// [linked](crate::groups::link_units). A move may still fail, so the caller must also judge the present homes.
    pub fn missed_copies(
        self,
        homes: &'a BTreeMap<UnitName, Home>,
        before: &Units,
        after: &'a Units,
    ) -> Vec<MissedOnTarget<'a>> {
        let requests = self.requests.iter().map(|(unit, target)| (unit, target, &[][..]));
        let transfers = self
            .transfers
            .iter()
            .map(|(unit, TransferProgress { order, .. })| (unit, &order.to, &order.data[..]));
        let mut missed = Vec::new();
        for (moved, target, copied) in requests.chain(transfers) {
            let copied = BTreeSet::from_iter(copied.iter().map(ToString::to_string));
            let (former_group, group) = (group_members(before, moved), group_members(after, moved));
            for &unit in &group {
                let known =
                    if former_group.contains(&unit) { locations(before, unit) } else { BTreeSet::new() };
                let start = PlannedStart { unit, group: &group, removed: &[], machine: Some(target) };
                for location in dropped_locations(&(&locations(after, unit) - &known), &copied) {
                    let copy = judge_data(homes, start, &location).missed;
                    missed.extend(copy.map(|copy| MissedOnTarget { unit, target, copy }));
                }
            }
        }
        missed
    }
}

/// Returns the locations of a unit that has or wants a machine.
fn locations(units: &Units, unit: &UnitName) -> BTreeSet<String> {
    match units.get(unit).filter(|record| record.desired > DesiredUnitState::Inactive) {
        Some(UnitRecord { options, .. }) if options.is_sticky() && options.data.is_empty() => {
            [UNNAMED_LOCATION.into()].into()
        }
        record => {
            let named = record.into_iter().flat_map(|record| &record.options.data);
            named.map(|location| expand_location(unit, location)).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::groups::link_units;
    use crate::options::UnitOptions;

    const DB: (&str, &str) = ("db", "StateDirectory=b; [X-Muster]; Sticky=yes");
    const VAULT: (&str, &str) = ("vault", "StateDirectory=v; [X-Muster]; Sticky=yes");
    const CLERK: (&str, &str) = ("clerk", "StateDirectory=c; [Unit]; Requires=db.service");

    fn name(unit: &str) -> UnitName {
        format!("{unit}.service").parse().unwrap()
    }

    fn linked(files: &[(&str, &str)]) -> Units {
        let unit = |(unit, lines): &(&str, &str)| {
            let text = format!("[Service]; ExecStart=/a; {lines}").replace("; ", "\n");
            let options = UnitOptions::parse(&name(unit), &text).unwrap();
            let record = json!({"hash": "h", "options": {}, "desired": "launched", "generation": 1});
            (name(unit), UnitRecord { options, ..serde_json::from_value(record).unwrap() })
        };
        let mut units = files.iter().map(unit).collect();
        link_units(&mut units);
        units
    }

    /// Returns what a move of `db` from m1 to m2 misses, if it copies the state directories `copied`.
    fn missed(before: &Units, after: &[(&str, &str)], copied: Option<&[&str]>) -> Vec<String> {
        let homes = json!({
            "db.service": {
                "machine": "m1", "hostname": "m1", "data": ["/var/lib/a", "/var/lib/b", "/var/lib/b/inner"],
                "group_data": {"clerk.service": ["/var/lib/c"]},
            },
            "vault.service": {"machine": "m1", "hostname": "m1", "data": ["/var/lib/v"]},
        });
        let transfer = |copied: &[&str]| {
            let data = Vec::from_iter(copied.iter().map(|name| json!({"state-directory": name})));
            let order = json!({
                "id": 1, "units": {"db.service": "h"}, "from": "m1", "to": "m2", "data": data, "bytes": 0,
                "force": false, "drain": false, "since": "2026-01-01T00:00:00Z",
            });
            (name("db"), serde_json::from_value(json!({"order": order, "phase": "copying"})).unwrap())
        };
        let request = copied.is_none().then(|| (name("db"), "m2".parse().unwrap()));
        let (requests, transfers) = (BTreeMap::from_iter(request), BTreeMap::from_iter(copied.map(transfer)));
        let (homes, after) = (serde_json::from_value(homes).unwrap(), linked(after));
        let missed =
            PendingMoves { requests: &requests, transfers: &transfers }.missed_copies(&homes, before, &after);
        missed.into_iter().map(|missed| missed.copy.location).collect()
    }

    #[test]
    fn only_a_recorded_location_that_is_new_to_the_move_is_missed() {
        let before = linked(&[DB, CLERK, VAULT]);
        for (directories, copied, expected) in [
            ("b", None, None),
            ("b new", None, None),
            ("a", None, Some("/var/lib/a")),
            ("a b", Some(&["b"][..]), Some("/var/lib/a")),
            ("b b/inner", Some(&["b"]), None),
        ] {
            let file = DB.1.replace("=b", &format!("={directories}"));
            assert_eq!(
                missed(&before, &[("db", &file), CLERK, VAULT], copied),
                Vec::from_iter(expected),
                "{file}"
            );
        }
    }

    #[test]
    fn a_unit_that_joins_the_moving_group_misses_its_data() {
        let bridge = ("app", "[Unit]; Requires=db.service vault.service");
        assert_eq!(missed(&linked(&[DB, VAULT]), &[DB, VAULT, bridge], None), ["/var/lib/v"]);
        let mut unloaded = linked(&[DB, CLERK]);
        unloaded.get_mut(&name("clerk")).unwrap().desired = DesiredUnitState::Inactive;
        link_units(&mut unloaded);
        assert_eq!(missed(&unloaded, &[DB, CLERK], None), ["/var/lib/c"]);
    }
}
