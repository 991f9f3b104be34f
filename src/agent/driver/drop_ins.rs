//! Writes a unit's drop-in with the lines that depend on this machine's state: the links to its data, and a timer's first run.

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_model::unitfile::trigger::timer_intervals;

use super::DriverContext;
use crate::units::files::ManagedUnit;

fn intervals(context: &DriverContext, unit: &UnitName) -> Vec<String> {
    if unit.suffix() != "timer" {
        return Vec::new();
    }
    timer_intervals(&context.files.read_unit_source(unit).unwrap_or_default())
}

pub(super) async fn write_drop_in(
    context: &DriverContext,
    unit: &UnitName,
    installed: &ManagedUnit,
    generation: u64,
) -> Result<(), String> {
    let mut lines =
        context.known_data.write_links(&context.files, unit).map_err(|error| format_error_chain(&error))?;
    for interval in intervals(context, unit) {
        // `OnActiveSec=` would count anew from each daemon-reload. systemd adds up the two spans. With the stamp of
        // `Persistent=`, which is otherwise only for calendars, it would drop a time that has passed.
        let uptime = context.systemd.uptime().await.map_err(|error| format_error_chain(&error))?;
        lines += &format!("[Timer]\nOnStartupSec={}ms {interval}\nPersistent=false\n", uptime.as_millis());
    }
    context
        .files
        .write_drop_in(unit, &installed.hash, generation, installed.stop_within, &lines)
        .map_err(|error| format_error_chain(&error))
}

/// Makes the first run of a timer that is about to start count from now.
pub(super) async fn reset_first_run(
    context: &DriverContext,
    unit: &UnitName,
    installed: &ManagedUnit,
) -> Result<(), String> {
    // Without a completed request, the drop-in is new or this start is a retry.
    let is_outdated = installed.completed.is_some() && !intervals(context, unit).is_empty();
    let Some(generation) = installed.generation.filter(|_| is_outdated) else {
        return Ok(());
    };
    write_drop_in(context, unit, installed, generation).await?;
    context.systemd.reload().await.map_err(|error| format_error_chain(&error))
}

/// Adds the links to a unit's data to a drop-in that an earlier release has written.
pub(super) async fn upgrade_drop_in(context: &DriverContext, unit: &UnitName, installed: &ManagedUnit) {
    let lacks_links = !context.files.data_links.directory(unit).exists()
        && context.known_data.write_links(&context.files, unit).is_ok_and(|lines| !lines.is_empty());
    if let Some(generation) = installed.generation.filter(|_| lacks_links)
        && let Err(error) = write_drop_in(context, unit, installed, generation).await
    {
        tracing::warn!(%unit, error, "cannot update the drop-in of an earlier release; the unit could start without its data");
    }
}
