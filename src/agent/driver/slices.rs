//! Stops the slice of a template with its last instance. systemd starts `system-NAME.slice` with the first one, and keeps
//! it until the next boot (systemd.service(5), "Default Dependencies").

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_systemd::{BusError, Systemd, UnitStatus};

use super::DriverContext;
use super::problems::ProblemKind;
use super::unit_table::UnitTable;

/// Stops the slices that only the stopped units `leaving` have used. Returns those of them whose removal may go on.
pub(super) async fn stop_unused_slices(
    context: &DriverContext,
    units: &mut UnitTable,
    mut leaving: Vec<UnitName>,
) -> Vec<UnitName> {
    let mut slices: BTreeSet<UnitName> = leaving.iter().filter_map(implicit_slice).collect();
    if !slices.is_empty() {
        let leaving = BTreeSet::from_iter(&leaving);
        let staying = units.managed_names().filter(|unit| !leaving.contains(unit));
        slices = &slices - &staying.filter_map(implicit_slice).collect();
    }
    for slice in slices {
        let Err(error) = stop_if_unused(&context.systemd, &slice).await else { continue };
        let problem = format_error_chain(&error);
        if ProblemKind::from_bus_error(&error) == ProblemKind::Refusal {
            tracing::warn!(%slice, error = %problem, "cannot stop an unused slice; it stays until the next boot");
            continue;
        }
        for unit in leaving.extract_if(.., |unit| implicit_slice(unit).as_ref() == Some(&slice)) {
            units.retry_after_transient_error(unit, problem.clone());
        }
    }
    leaving
}

/// Leaves alone a slice that has a unit file, and one that a running unit needs: stopping it would stop that unit.
async fn stop_if_unused(systemd: &Systemd, slice: &UnitName) -> Result<(), BusError> {
    let found = systemd.look_up_units(std::slice::from_ref(slice)).await?;
    if !found.iter().any(|slice| slice.fragment_path.is_empty() && slice.active.is_running()) {
        return Ok(());
    }
    let members = systemd.brief_status(&systemd.dependents(slice).await?).await?;
    if !members.iter().any(UnitStatus::is_alive) {
        systemd.stop(slice).await?;
    }
    Ok(())
}

/// Returns the slice in which systemd runs an instance by default. It escapes the template's name as systemd-escape(1) does.
fn implicit_slice(unit: &UnitName) -> Option<UnitName> {
    unit.instance().filter(|instance| !instance.is_empty())?;
    format!("system-{}.slice", unit.prefix().replace('\\', r"\x5c").replace('-', r"\x2d")).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_instances_have_an_implicit_slice() {
        let slice = |unit: &str| implicit_slice(&unit.parse().unwrap()).map(|slice| slice.to_string());
        assert_eq!(slice("my-web@1.service").unwrap(), r"system-my\x2dweb.slice");
        assert_eq!((slice("web.service"), slice("web@.service")), (None, None));
    }
}
