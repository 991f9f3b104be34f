//! Answers from the homes whether a unit will find its data. Does no I/O; the callers word the answer.
//!
//! A machine itself refuses a unit that has moved away or whose data has vanished. It cannot tell a first start from one away
//! from the data, and could refuse only after the running copy has stopped.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};

use super::Home;
use crate::options::local_data::overlaps;
use crate::unitfile::quadlet::data_volume_prefix;
use crate::unitfile::specifiers::expand_location;

/// Stands for the data of a sticky unit whose file names no location.
pub const UNNAMED_LOCATION: &str = "";

/// A start that a command is about to cause.
#[derive(Clone, Copy, Debug)]
pub struct PlannedStart<'a, 'group> {
    pub unit: &'a UnitName,
    /// The units of its group.
    pub group: &'group [&'a UnitName],
    /// The units that the plan removes, if `unit` is new and so may be one of them under another name.
    pub removed: &'a [&'a UnitName],
    /// `None` if the unit may get any of several machines.
    pub machine: Option<&'a MachineId>,
}

/// A copy of data is a machine and a location. Replicas and unrelated units may use one location on different machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedCopy<'a> {
    pub owner: &'a UnitName,
    pub place: &'a Home,
    pub location: String,
}

/// Both fields are empty if the unit finds its newest data, or if nothing is recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataVerdict<'a> {
    /// The unit's newest copy, if the unit may start without it. After a rename, the owner is the former name.
    pub missed: Option<RecordedCopy<'a>>,
    /// The copies on the machine that units outside the group have or had in the location.
    pub foreign: Vec<RecordedCopy<'a>>,
}

/// Judges one location of `start`, as the unit's file names it.
pub fn judge_data<'a>(
    homes: &'a BTreeMap<UnitName, Home>,
    start: PlannedStart<'a, '_>,
    named: &str,
) -> DataVerdict<'a> {
    let (PlannedStart { unit, group, removed, machine }, location) =
        (start, expand_location(start.unit, named));
    let is_found =
        |copy: &RecordedCopy<'_>| Some(&copy.place.machine) == machine && copy.location == location;
    let newest_copy = |owner: &'a UnitName, group: &[&UnitName], location: &str| {
        let own = homes.iter().filter(|(sticky, home)| {
            *sticky == owner || group.contains(sticky) || home.has_had_member(owner)
        });
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            own.map(|(_, home)| home).partition(|home| Some(&home.machine) == machine);
        let present = [here, elsewhere].concat();
        let mut places =
            present.iter().copied().chain(present.iter().flat_map(|home| home.earlier.iter().rev()));
        let place = places.find(|place| {
            // A move with data also records the locations of the other units under the sticky one.
            let is_of_member = |known: &String| place.group_data.values().any(|data| data.contains(known));
            place.has_current(location) || location == UNNAMED_LOCATION && place.data.iter().all(is_of_member)
        })?;
        Some(RecordedCopy { owner, place, location: location.into() })
    };
    let is_other_replica =
        |old: &UnitName| old.instance().zip(unit.instance()).is_some_and(|(theirs, own)| theirs != own);
    let of_former_names =
        removed.iter().filter(|old| **old != unit && !is_other_replica(old)).filter_map(|old| {
            let copy = newest_copy(old, &[], &location).or_else(|| {
                locations_before_rename(old, unit, named).iter().find_map(|it| newest_copy(old, &[], it))
            })?;
            // The home of a group also has the locations of its other units.
            copy.place.group_data.get(*old).is_none_or(|own| own.contains(&copy.location)).then_some(copy)
        });
    let newest =
        of_former_names.min_by_key(|copy| !is_found(copy)).or_else(|| newest_copy(unit, group, &location));
    let others = homes.iter().filter(|(other, _)| *other != unit && !group.contains(other));
    let foreign = others.flat_map(|(owner, home)| {
        let places = home.left_behind(false).filter(|place| Some(&place.machine) == machine);
        places.flat_map(move |place| {
            place.all_data().map(move |theirs| RecordedCopy { owner, place, location: theirs.clone() })
        })
    });
    DataVerdict {
        missed: newest.filter(|copy| !is_found(copy)),
        foreign: foreign
            .filter(|copy| location != UNNAMED_LOCATION && overlaps(&copy.location, &location))
            .collect(),
    }
}

/// Returns what `named` in the file of `unit` may have been under the name `old`: through a specifier or `./data`, or because
/// the old name was replaced throughout, as in `StateDirectory=` or the name of a `.volume` file.
fn locations_before_rename(old: &UnitName, unit: &UnitName, named: &str) -> [String; 2] {
    let location = expand_location(old, named);
    let fixed =
        ["/var/lib/", "systemd-"].into_iter().find(|start| location.starts_with(start)).unwrap_or_default();
    let replaced = format!("{fixed}{}", location[fixed.len()..].replace(unit.prefix(), old.prefix()));
    [location.replacen(&data_volume_prefix(unit), &data_volume_prefix(old), 1), replaced]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::homes::NewerHome;

    fn home(machine: &str, data: &[&str]) -> Value {
        json!({"machine": machine, "hostname": machine, "data": data})
    }

    /// Returns the missed copy as "OWNER MACHINE LOCATION", and the owners of the foreign ones.
    fn judge(
        homes: &Value,
        unit: &str,
        removed: &[&str],
        machine: Option<&str>,
        named: &str,
    ) -> (Option<String>, Vec<String>) {
        let name = |unit: &str| format!("{unit}.service").parse::<UnitName>().unwrap();
        let homes = homes
            .as_object()
            .unwrap()
            .iter()
            .map(|(unit, home)| (name(unit), serde_json::from_value(home.clone()).unwrap()));
        let (homes, unit, machine) = (homes.collect(), name(unit), machine.map(|id| id.parse().unwrap()));
        let removed = Vec::from_iter(removed.iter().map(|unit| name(unit)));
        let start = PlannedStart {
            unit: &unit,
            group: &[],
            removed: &Vec::from_iter(&removed),
            machine: machine.as_ref(),
        };
        let DataVerdict { missed, foreign } = judge_data(&homes, start, named);
        let missed =
            missed.map(|copy| format!("{} {} {}", copy.owner.stem(), copy.place.hostname, copy.location));
        (missed, foreign.iter().map(|copy| copy.owner.stem().into()).collect())
    }

    #[test]
    fn a_copy_is_a_machine_and_a_location() {
        let homes = json!({"db": home("m1", &["a"]), "other": home("m2", &["a/inner"])});
        assert_eq!(judge(&homes, "db", &[], Some("m1"), "a"), (None, vec![]));
        assert_eq!(judge(&homes, "db", &[], Some("m1"), "b"), (None, vec![]));
        assert_eq!(judge(&homes, "db", &[], Some("m2"), "a"), (Some("db m1 a".into()), vec!["other".into()]));
        assert_eq!(judge(&homes, "new", &[], Some("m1"), "a"), (None, vec!["db".into()]));
        assert_eq!(judge(&homes, "new", &[], Some("m3"), "a"), (None, vec![]));
    }

    #[test]
    fn a_renamed_unit_needs_the_same_location_and_no_choice_of_machines() {
        for (recorded, named, may_find_it) in [
            (&["/var/lib/db"][..], "/var/lib/db", true),
            (&["/var/lib/db"], "/var/lib/%N", false),
            (&["muster-db_data"], "muster-db_data", true),
            (&["muster-db_data"], "muster-main_data", false),
            (&["systemd-db"], "systemd-main", false),
            (&["/var/lib/db"], "/var/lib/main", false),
            (&["/srv/db/files"], "/srv/main/files", false),
            (&[], UNNAMED_LOCATION, true),
        ] {
            // The new name has had an older copy.
            let homes = json!({"db": home("m1", recorded), "main": home("m2", recorded)});
            let finds_it = |machine| judge(&homes, "main", &["db"], machine, named).0.is_none();
            assert_eq!([Some("m1"), Some("m2"), None].map(finds_it), [may_find_it, false, false], "{named}");
        }
    }

    #[test]
    fn a_renamed_replica_is_compared_with_the_one_of_its_number() {
        let homes = json!({"old@1": home("m1", &["old-1"]), "old@2": home("m2", &["old-2"])});
        let missed = |unit| judge(&homes, unit, &["old@1", "old@2"], None, "%p-%i").0;
        assert_eq!(["new@2", "new@3"].map(missed), [Some("old@2 m2 old-2".into()), None]);
    }

    #[test]
    fn a_copy_from_an_earlier_stay_is_old_if_any_later_home_has_used_the_location() {
        let mut record: Home = serde_json::from_value(home("m1", &["a", "b"])).unwrap();
        for (machine, used) in [("m2", "a"), ("m3", "c"), ("m1", "c")] {
            record = record.moved_to(NewerHome {
                machine: machine.parse().unwrap(),
                hostname: machine.into(),
                moves: 1,
            });
            record.data.insert(used.into());
        }
        let missed = |location| judge(&json!({"db": record}), "db", &[], Some("m1"), location).0;
        assert_eq!(["a", "b"].map(missed), [Some("db m2 a".into()), None]);
    }
}
