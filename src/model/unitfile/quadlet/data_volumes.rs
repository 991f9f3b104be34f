//! Names the podman volumes that stand in for writable directories such as `./data`.
//!
//! The replicas of a template that an earlier release has stored share one name, and must keep it. A new template gets this
//! section, which later revisions inherit:
//!
//! ```ini
//! [X-Muster-Volumes]
//! PerReplica=yes
//! ```

use muster_base::ids::UnitName;

use crate::unitfile::UnitFileEntry;
use crate::unitfile::sections::append_section;

pub(crate) const REPLICA_VOLUMES_SECTION: &str = "X-Muster-Volumes";

pub(crate) fn has_replica_volumes(entries: &[UnitFileEntry]) -> bool {
    entries.iter().any(|entry| &*entry.section == REPLICA_VOLUMES_SECTION)
}

pub fn with_replica_volumes(text: &str) -> String {
    let mut text = text.to_string();
    append_section(&mut text, REPLICA_VOLUMES_SECTION, "PerReplica=yes\n");
    text
}

/// Returns the start of the names of a unit's volumes.
pub fn data_volume_prefix(unit: &UnitName) -> String {
    sanitize(&format!("muster-{}_", unit.prefix()))
}

/// Returns the name of the volume for `path` in the unit file with these `entries`. For a template it may have `%i`.
pub fn data_volume_name(unit: &UnitName, path: &str, entries: &[UnitFileEntry]) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let name = data_volume_prefix(unit) + &sanitize(&parts.join("_"));
    match unit.instance().filter(|_| has_replica_volumes(entries)) {
        None => name,
        Some("") => name + ".%i",
        Some(instance) => format!("{name}.{}", sanitize(instance)),
    }
}

fn sanitize(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_template_has_a_volume_for_each_replica() {
        let name = |unit: &str, text: &str| {
            data_volume_name(&unit.parse().unwrap(), "./a/b c", &crate::unitfile::parse(text).unwrap())
        };
        let (stored, new) = ("[Container]\n", with_replica_volumes("[Container]\n"));
        assert_eq!(name("db@2.service", stored), "muster-db_a_b_c");
        assert_eq!(name("db@2.service", &new), "muster-db_a_b_c.2");
        assert_eq!(name("db@.service", &new), "muster-db_a_b_c.%i");
    }
}
