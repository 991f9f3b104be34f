//! Warns about units that read the volume of a sticky group without moving with it, such as a backup job.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_model::options::local_data::{DataLocation, read_only_locations};
use muster_model::records::unit::UnitRecord;
use muster_model::unitfile::{self, specifiers::expand_location};

pub(crate) fn read_volumes(unit: &UnitName, text: &str) -> impl Iterator<Item = String> {
    let locations = read_only_locations(unit, &unitfile::parse(text).unwrap_or_default()).into_iter();
    locations
        .filter(|location| matches!(location, DataLocation::Volume(_)))
        .map(|volume| expand_location(unit, &volume.to_string()))
}

pub(crate) fn stray_reader_warning(
    units: &BTreeMap<UnitName, UnitRecord>,
    reader: &UnitName,
    volume: &str,
) -> Option<String> {
    units.get(reader).filter(|record| {
        !reader.is_template() && !record.options.global && !record.options.stays_with_data()
    })?;
    let (owner, _) = units.iter().find(|(unit, UnitRecord { options, .. })| {
        !unit.is_template()
            && options.stays_with_data()
            && options.data.iter().any(|location| expand_location(unit, location) == volume)
    })?;
    Some(format!(
        "{reader} reads {volume} of {owner}, but does not follow it, and so may read an old copy; give it MachineOf={owner}"
    ))
}

#[cfg(test)]
mod tests {
    use muster_model::records::unit::DesiredUnitState;

    use super::*;

    #[test]
    fn a_reader_must_be_in_the_group_of_its_volume() {
        for (option, is_stray) in [("MachineID=m2", true), ("MachineOf=db.service", false)] {
            let job = format!("[Container]\nImage=a\nVolume=db:/d:ro\n[X-Fleet]\n{option}");
            let files = [
                ("db.service", "[Container]\nImage=a\nVolume=db:/d\n[X-Muster]\nSticky=yes"),
                ("job.service", &job),
            ];
            let mut units = BTreeMap::from(files.map(|(name, text)| {
                let unit = name.parse().unwrap();
                let record = crate::parse_unit(&unit, text.into()).unwrap().record;
                (unit, UnitRecord { desired: DesiredUnitState::Launched, ..record })
            }));
            muster_model::groups::link_units(&mut units);
            let reader = "job.service".parse().unwrap();
            assert_eq!(
                read_volumes(&reader, &job)
                    .any(|volume| stray_reader_warning(&units, &reader, &volume).is_some()),
                is_stray
            );
        }
    }
}
