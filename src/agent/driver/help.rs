//! Programs that are to help units whose heartbeats are lost.

use std::time::Duration;

use crate::agent::files::Done;
use crate::agent::steps::Ticket;
use crate::chain::chain;
use crate::ids::UnitName;
use crate::model::failure::OnLost;
use crate::systemd::Bus;
use crate::systemd::transient::{self, Command, Outcome as Ended};

use super::Driver;
use super::jobs::{Outcome, PANICKED};

/// How long such a program may take.
const LIMIT: Duration = Duration::from_secs(300);

impl Driver {
    /// Runs what `OnHeartbeatLost=` says. What comes of it is shown with the unit.
    pub(super) fn call(&mut self, unit: UnitName, ticket: Ticket) {
        // It is done once the one before has ended.
        if self.helping.contains(&unit) {
            return;
        }
        let on_lost = self.parts.lost.borrow().get(&unit).map(|loss| loss.on_lost.clone());
        let words = match on_lost {
            Some(OnLost::Exec(words)) => words,
            Some(OnLost::Reboot) => reboot(&unit),
            // It beats again.
            _ => return,
        };
        tracing::warn!("{unit} has lost its heartbeat: running {}", words.join(" "));
        let environment = [("MUSTER_HEARTBEAT_NAME", unit.as_str()), ("MUSTER_HEARTBEAT_EVENT", "lost")]
            .map(|(name, value)| (name.to_string(), value.to_string()));
        let command = Command {
            purpose: "lost",
            words,
            environment: environment.into(),
            user: None,
            folder: None,
            limit: LIMIT,
        };
        // Once, whatever becomes of this agent; and nobody waits for it.
        self.done(&unit, Done { ticket, problem: String::new(), failed: false, refused: false });
        self.helping.insert(unit.clone());
        let on_panic = move |unit| Outcome::Called { unit, ticket, problem: PANICKED.into() };
        self.spawn(unit.clone(), on_panic, async move {
            let problem = match transient::run(&Bus::system(), &command).await {
                Ok(Ended::Exited(0)) => String::new(),
                Ok(ended) => format!("what was to help it {ended}: {}", command.words.join(" ")),
                Err(error) => format!("what was to help it could not be run: {}", chain(&error)),
            };
            if !problem.is_empty() {
                tracing::warn!("{unit}: {problem}");
            }
            Outcome::Called { unit, ticket, problem }
        });
    }
}

/// Asks for this machine's reboot as a person would: it waits for windows, others and budgets.
fn reboot(unit: &UnitName) -> Vec<String> {
    let muster = std::env::current_exe().map_or("/usr/bin/muster".into(), |path| path.display().to_string());
    let reason = format!("the heartbeat of {unit} was lost");
    [&muster, "reboot", "request", "--reason", &reason].map(Into::into).into()
}
