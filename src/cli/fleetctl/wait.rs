//! Waiting until machines have done what is wanted.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::fleet::{Fleet, Machine, State};
use super::line::Line;
use super::lists::place;
use crate::cli::Failure;
use crate::ids::UnitName;

/// Between two looks, and how long an attempt of `--block-attempts` takes.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const ATTEMPT: Duration = Duration::from_secs(2);

/// How long a unit may be on its way up: `DefaultTimeoutStartSec=` of systemd-system.conf(5).
const STARTING: Duration = Duration::from_secs(90);

/// How a command waits.
pub(super) struct Waiter<'a> {
    fleet: &'a Fleet,
    machines: Vec<Machine>,
    verb: &'a str,
    /// How long in all; `None` for ever, as fleetctl does when nobody says otherwise.
    patience: Option<Duration>,
    no_block: bool,
}

impl<'a> Waiter<'a> {
    pub(super) async fn new(fleet: &'a Fleet, line: &Line, verb: &'a str) -> Result<Self, Failure> {
        let attempts = line.number("block-attempts", 0)?;
        let patience = (attempts > 0).then(|| ATTEMPT * attempts);
        let machines = fleet.machines().await?;
        Ok(Self { fleet, machines, verb, patience, no_block: line.is_on("no-block") })
    }

    /// Waits until the machines of `units` say `desired`, and says so of each.
    pub(super) async fn wait(&self, units: &[UnitName], desired: &str) -> Result<(), Failure> {
        for name in units {
            if self.no_block {
                outln!("Triggered unit {name} {}", self.verb);
            } else {
                self.wait_one(name, desired).await?;
            }
        }
        Ok(())
    }

    async fn wait_one(&self, name: &UnitName, desired: &str) -> Result<(), Failure> {
        let (began, mut said) = (Instant::now(), None);
        loop {
            let unit = self.fleet.unit(name).await?;
            let unit = unit.ok_or_else(|| Failure::new(format!("Unit {name} has been destroyed")))?;
            if unit.current_state.as_deref() == Some(desired) {
                match unit.machine_id.filter(|_| desired != "inactive") {
                    Some(id) => {
                        outln!("Unit {name} {desired} on {}", place(id.as_str(), &self.machines, false));
                    }
                    None => outln!("Unit {name} {desired}"),
                }
                return Ok(());
            }
            if self.patience.is_some_and(|patience| began.elapsed() >= patience) {
                let why = format!("timed out waiting for unit {name} to report state {desired}");
                return Err(Failure::new(why));
            }
            // fleetctl is silent for ever.
            if began.elapsed() >= ATTEMPT / 2
                && let Some(reason) = self.fleet.reason(name).await
                && said.as_ref() != Some(&reason)
            {
                errln!("Unit {name} waits: {reason}");
                said = Some(reason);
            }
            sleep(LOOK_EVERY).await;
        }
    }
}

/// What is said of a unit, or of all that a template stands for.
async fn states(fleet: &Fleet, name: &UnitName) -> Result<Vec<State>, Failure> {
    if !name.is_template() {
        return Ok(fleet.state(name).await?.into_iter().collect());
    }
    let is_one = |state: &State| {
        state.name.parse::<UnitName>().ok().and_then(|unit| unit.template()).as_ref() == Some(name)
    };
    Ok(fleet.states().await?.into_iter().filter(is_one).collect())
}

/// Waits until systemd says that units are active.
pub(super) async fn wait_active(fleet: &Fleet, units: &[UnitName]) -> Result<(), Failure> {
    for name in units {
        let began = Instant::now();
        loop {
            let states = states(fleet, name).await?;
            if !states.is_empty() && states.iter().all(|state| state.active == "active") {
                break;
            }
            let is_starting = states.iter().any(|state| state.active == "activating");
            let patience = if is_starting { STARTING } else { ATTEMPT };
            if began.elapsed() >= patience {
                let seconds = patience.as_secs();
                return Err(Failure::new(format!("Failed to find an active unit {name} within {seconds}s")));
            }
            sleep(LOOK_EVERY).await;
        }
    }
    Ok(())
}
