//! Finds the data that units miss once a restore has brought back their files. Does no I/O.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::groups::{link_units, resolve_instance_names};
use muster_model::homes::pending::PendingMoves;
use muster_model::homes::transfer::{TransferProgress, parse_progress_key};
use muster_model::homes::verdict::{PlannedStart, RecordedCopy, UNNAMED_LOCATION, judge_data};
use muster_model::homes::{Home, MoveRequest, parse_move_key};
use muster_model::records::unit::UnitRecord;
use muster_model::replicas;
use muster_model::tree::StoredNodes;

use super::classes::KeyClass;
use super::records::{files, record_in_effect, records};

/// A unit, one of its locations, and the host name of another machine that has that data.
type MissedData = (UnitName, String, String);

/// Returns what the copies of `owner` miss at their present homes with the record `restored`. `removed` are the units that
/// may be `owner` under a later name.
pub(super) fn missed_at_homes(
    homes: &BTreeMap<UnitName, Home>,
    (owner, restored): (&UnitName, &UnitRecord),
    removed: &[&UnitName],
) -> Vec<MissedData> {
    let mut rows = Vec::new();
    for unit in replicas::copies(owner, Some(restored), |_| false) {
        let mut own = homes.iter().filter(|(sticky, home)| **sticky == unit || home.has_had_member(&unit));
        let required = own
            .clone()
            .find(|(sticky, _)| **sticky == unit || restored.options.ties.requires.contains(*sticky));
        let machine = required.or_else(|| own.next()).map(|(_, home)| &home.machine);
        let start = PlannedStart { unit: &unit, group: &[], removed, machine };
        let missed = restored.options.data.iter().filter_map(|named| judge_data(homes, start, named).missed);
        rows.extend(missed.map(|copy| row(&unit, copy)));
    }
    rows
}

/// Returns what the units of `backup` miss if the moves that are under way in `live` succeed.
pub(super) fn missed_after_moves(
    homes: &BTreeMap<UnitName, Home>,
    backup: &StoredNodes,
    live: &StoredNodes,
) -> Vec<MissedData> {
    let requests = records::<MoveRequest>(live, parse_move_key).filter(|(_, request)| !request.forget);
    let requests = requests.map(|(unit, request)| (unit, request.machine)).collect_map();
    let transfers = records::<TransferProgress>(live, parse_progress_key);
    let transfers = transfers.filter(|(_, transfer)| transfer.phase.is_active()).collect_map();
    let [before, after] = [live, backup].map(linked_units);
    let missed =
        PendingMoves { requests: &requests, transfers: &transfers }.missed_copies(homes, &before, &after);
    missed.into_iter().map(|missed| row(missed.unit, missed.copy)).collect()
}

fn row(unit: &UnitName, copy: RecordedCopy<'_>) -> MissedData {
    let location = if copy.location == UNNAMED_LOCATION { "the data".into() } else { copy.location };
    (unit.clone(), location, copy.place.hostname.clone())
}

/// Returns the units with their replicas and groups.
fn linked_units(nodes: &StoredNodes) -> BTreeMap<UnitName, UnitRecord> {
    let unit = |key: &String| match KeyClass::of(key) {
        KeyClass::Unit(unit) => record_in_effect(nodes, &unit).map(|record| (unit, record)),
        _ => None,
    };
    let mut units = files(nodes).filter_map(unit).collect_map();
    replicas::expand_templates(&mut units);
    resolve_instance_names(&mut units);
    link_units(&mut units);
    units
}
