//! Waits for units to reach their desired state.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use muster_base::ids::UnitName;
use muster_cli::Failure;

use super::args::FleetctlArgs;
use super::fleet::{FleetClient, ListedMachine, ListedUnitState};
use super::lists::machine_label;

/// Interval between polls of a unit's state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time that one attempt of `--block-attempts` stands for. With N attempts, the timeout is N times this value.
const TIMEOUT_PER_BLOCK_ATTEMPT: Duration = Duration::from_secs(2);

/// Maximum time to wait for a unit in the state `activating`. Equals systemd's default start timeout
/// (`DefaultTimeoutStartSec=`).
const START_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct UnitStateWaiter<'a> {
    fleet: &'a FleetClient,
    machines: Vec<ListedMachine>,
    command_name: &'a str,
    /// Timeout per unit. `None` waits forever, which is fleetctl's default.
    timeout: Option<Duration>,
    no_block: bool,
}

impl<'a> UnitStateWaiter<'a> {
    pub(super) async fn new(
        fleet: &'a FleetClient,
        args: &FleetctlArgs,
        verb: &'a str,
    ) -> Result<Self, Failure> {
        let attempts = args.number_flag("block-attempts", 0)?;
        let timeout = (attempts > 0).then(|| TIMEOUT_PER_BLOCK_ATTEMPT * attempts);
        let machines = fleet.fetch_machines().await?;
        Ok(Self { fleet, machines, command_name: verb, timeout, no_block: args.is_flag_set("no-block") })
    }

    /// Waits until `units` report the state `desired`, and prints a line for each.
    pub(super) async fn wait(&self, units: &[UnitName], desired: &str) -> Result<(), Failure> {
        for name in units {
            if self.no_block {
                outln!("Triggered unit {name} {}", self.command_name);
            } else {
                self.wait_for_unit(name, desired).await?;
            }
        }
        Ok(())
    }

    async fn wait_for_unit(&self, name: &UnitName, desired: &str) -> Result<(), Failure> {
        let (started_at, mut last_reason) = (Instant::now(), None);
        loop {
            let unit = self.fleet.fetch_unit(name).await?;
            let unit = unit.ok_or_else(|| Failure::new(format!("Unit {name} has been destroyed")))?;
            if unit.current_state.as_deref() == Some(desired) {
                match unit.machine_id.filter(|_| desired != "inactive") {
                    Some(id) => {
                        outln!(
                            "Unit {name} {desired} on {}",
                            machine_label(id.as_str(), &self.machines, false)
                        );
                    }
                    None => outln!("Unit {name} {desired}"),
                }
                return Ok(());
            }
            // Unlike fleetctl, explain why the unit is waiting.
            if started_at.elapsed() >= TIMEOUT_PER_BLOCK_ATTEMPT / 2
                && let Some(reason) = self.fleet.unplaced_reason(name).await
                && last_reason.as_ref() != Some(&reason)
            {
                errln!("Unit {name} is pending: {reason}");
                last_reason = Some(reason);
            }
            if self.timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
                let message = format!("timed out waiting for unit {name} to report state {desired}");
                return Err(Failure::new(message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the state of a unit, or of all instances of a template.
async fn fetch_unit_states(fleet: &FleetClient, name: &UnitName) -> Result<Vec<ListedUnitState>, Failure> {
    if !name.is_template() {
        return Ok(fleet.fetch_unit_state(name).await?.into_iter().collect());
    }
    let is_instance = |state: &ListedUnitState| {
        state.name.parse::<UnitName>().ok().and_then(|unit| unit.template()).as_ref() == Some(name)
    };
    Ok(fleet.fetch_all_unit_states().await?.into_iter().filter(is_instance).collect())
}

/// Waits until systemd reports the units as active.
pub(super) async fn wait_until_units_active(fleet: &FleetClient, units: &[UnitName]) -> Result<(), Failure> {
    for name in units {
        let started_at = Instant::now();
        loop {
            let states = fetch_unit_states(fleet, name).await?;
            if !states.is_empty() && states.iter().all(|state| state.active.is_running()) {
                break;
            }
            let is_starting = states.iter().any(|state| state.active.is_starting());
            let timeout = if is_starting { START_TIMEOUT } else { TIMEOUT_PER_BLOCK_ATTEMPT };
            if started_at.elapsed() >= timeout {
                let seconds = timeout.as_secs();
                return Err(Failure::new(format!("Failed to find an active unit {name} within {seconds}s")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
