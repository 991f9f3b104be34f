//! Checks that enabling a cluster unit through its `[Install]` section does not interfere with local, non-cluster units.

use std::fs::{canonicalize, read_to_string};

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_model::unitfile;
use muster_model::unitfile::reserved_units::reserved_name_reason;
use muster_model::unitfile::specifiers::install_section_units;
use muster_systemd::BusError;

use super::DriverContext;
use super::problems::ProblemKind;
use super::unit_table::UnitTable;
use crate::units::host_specifiers::read_host_specifiers;
use crate::units::host_units;

/// Validates the `[Install]` section and returns whether `unit` must be enabled. The error explains why this machine
/// cannot enable the unit.
pub(super) async fn should_enable_unit(
    context: &DriverContext,
    units: &UnitTable,
    unit: &UnitName,
    text: &str,
) -> Result<bool, (ProblemKind, String)> {
    let entries = unitfile::parse(text).unwrap_or_default();
    // timers.target would keep a stopped timer loaded, which then counts from its previous start and elapses at once.
    let needs_link = |entry: &unitfile::UnitFileEntry| {
        is_install_entry(entry)
            && (unit.suffix(), entry.key.as_str(), entry.value.as_str())
                != ("timer", "WantedBy", "timers.target")
    };
    if unit.is_template() || !entries.iter().any(needs_link) {
        return Ok(false);
    }
    let refusal = |text: String| (ProblemKind::Refusal, text);
    let bus_fault = |error: BusError| (ProblemKind::MachineFault, format_error_chain(&error));
    let (files, systemd, values) = (&context.files, &context.systemd, read_host_specifiers(text));
    let directories = systemd.unit_search_path().await.map_err(bus_fault)?;
    // A cluster unit must not become a requirement of a local unit. Stopping the cluster unit would then stop the
    // local unit too.
    for key in ["RequiredBy", "UpheldBy"] {
        let names = install_section_units(&entries, key, unit, &values).map_err(refusal)?;
        for (name, origin) in names.iter().zip(systemd.look_up_units(&names).await.map_err(bus_fault)?) {
            let is_managed = origin.id.parse::<UnitName>().is_ok_and(|id| units[&id].managed.is_some());
            let host_files = files.find_local_unit_files(name, &directories);
            if !is_managed
                && host_units::describe_name_conflict(name, &origin, &host_files, &files.fragment_paths(name))
                    .is_some()
            {
                return Err(refusal(format!("{key}={name}: a local unit must not depend on a cluster unit")));
            }
        }
    }
    let own_file = canonicalize(files.unit_path(unit)).ok();
    for alias in install_section_units(&entries, "Alias", unit, &values).map_err(refusal)? {
        // Resolve symlinks fully, to recognize an alias that was created when this same unit was enabled earlier.
        let is_foreign = |path: &String| own_file.is_none() || canonicalize(path).ok() != own_file;
        let host_file = files.find_local_unit_files(&alias, &directories).into_iter().find(is_foreign);
        if let Some(reason) = reserved_name_reason(&alias).or(host_file) {
            return Err(refusal(format!("Alias={alias}: the name belongs to a local unit ({reason})")));
        }
    }
    Ok(true)
}

/// Returns whether writing `text` would change an installed unit file that has an `[Install]` section.
pub(super) fn would_change_enabled_unit(context: &DriverContext, unit: &UnitName, text: &str) -> bool {
    read_to_string(context.files.unit_path(unit)).is_ok_and(|old| {
        old != text && unitfile::parse(&old).unwrap_or_default().iter().any(is_install_entry)
    })
}

fn is_install_entry(entry: &unitfile::UnitFileEntry) -> bool {
    &*entry.section == "Install" && !entry.value.is_empty()
}
