//! Runs recovery programs for units that have lost their heartbeat.

use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_model::options::failure::OnHeartbeatLost;
use muster_systemd::transient::{TransientCommand, TransientUnitOutcome as Ended};

use super::DriverContext;
use super::jobs::{DriverTaskResult, DriverTasks, TASK_PANIC_MESSAGE};
use super::unit_table::UnitTable;
use crate::steps::UnitRequest;
use crate::units::files::CompletedRequest;

const RECOVERY_PROGRAM_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the `OnHeartbeatLost=` program in the background. A failure appears in the unit's state.
pub(super) fn run_recovery_program(
    context: &DriverContext,
    units: &mut UnitTable,
    tasks: &mut DriverTasks,
    unit: UnitName,
    request: UnitRequest,
) {
    // The unit's previous recovery program is still running. A later reconciliation tries again.
    if units[&unit].is_recovering {
        return;
    }
    let on_lost = context.health_reports.borrow().lost.get(&unit).map(|loss| loss.on_lost.clone());
    let argv = match on_lost {
        Some(OnHeartbeatLost::Exec(argv)) => argv,
        Some(OnHeartbeatLost::Reboot) => reboot_request_command(&unit),
        // The heartbeat has recovered.
        _ => return,
    };
    tracing::warn!(%unit, command = %argv.join(" "), "heartbeat lost; running the recovery program");
    let environment = [("MUSTER_HEARTBEAT_NAME", unit.as_str()), ("MUSTER_HEARTBEAT_EVENT", "lost")]
        .map(|(name, value)| (name.to_string(), value.to_string()));
    let command = TransientCommand {
        environment: environment.into(),
        ..TransientCommand::new("lost", argv, RECOVERY_PROGRAM_TIMEOUT)
    };
    // Record completion first, so that a restarted agent does not run the program again.
    units.mark_completed(&unit, CompletedRequest::from(request));
    units.slot(&unit).is_recovering = true;
    let on_panic =
        move |unit| DriverTaskResult::RecoveryEnded { unit, request, problem: TASK_PANIC_MESSAGE.into() };
    let systemd = context.systemd.clone();
    tasks.spawn_task(unit.clone(), on_panic, async move {
        let problem = match systemd.run_command(&command).await {
            Ok(Ended::Exited(0)) => String::new(),
            Ok(ended) => format!("recovery program {ended}: {}", command.argv.join(" ")),
            Err(error) => format!("cannot run the recovery program: {}", format_error_chain(&error)),
        };
        if !problem.is_empty() {
            tracing::warn!(%unit, error = %problem, "heartbeat recovery program failed");
        }
        DriverTaskResult::RecoveryEnded { unit, request, problem }
    });
}

/// Returns the `muster reboot request` command line for a unit that has lost its heartbeat. The requested reboot still
/// waits for the reboot window, the reboot lock and the disruption budgets.
fn reboot_request_command(unit: &UnitName) -> Vec<String> {
    let muster = std::env::current_exe().map_or("/usr/bin/muster".into(), |path| path.display().to_string());
    let reason = format!("the heartbeat of {unit} was lost");
    [&muster, "reboot", "request", "--reason", &reason].map(Into::into).into()
}
