//! Beats for somebody who does not beat: a systemd unit, or a command.

use std::time::Duration;

use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::probe::Health;
use super::pulse::{Beaten, Pulse};
use super::tally::Tally;
use crate::ids::UnitName;
use crate::systemd::{BusError, Systemd, UnitChange, UnitStatus};

/// How long the last request may take when somebody waits for the process to end. A first beat takes two requests.
pub const FAREWELL: Duration = Duration::from_secs(4);

/// What a unit's state says of its heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is well.
    Beat,
    /// It ended on purpose.
    Stop,
    /// It is neither: whether it is lost shows when its time has run out.
    Wait,
}

/// Judges a unit by systemd's active state (systemd(1)). A unit that has failed did not end on purpose.
pub fn verdict(active: &str) -> Verdict {
    match active {
        "active" | "reloading" | "refreshing" => Verdict::Beat,
        "inactive" => Verdict::Stop,
        _ => Verdict::Wait,
    }
}

/// Beats and reports to the log what changes.
#[derive(Debug)]
pub struct Beater {
    pulse: Pulse,
    in_trouble: bool,
    has_begun: bool,
    /// It was found not to be well since its last beat.
    is_fading: bool,
}

impl Beater {
    /// Beats by `pulse`.
    pub fn new(pulse: Pulse) -> Self {
        Self { pulse, in_trouble: false, has_begun: false, is_fading: false }
    }

    /// Whether the store has heard of any beat.
    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// One beat. A store that does not answer is worth one line for each outage: the next beat tries again.
    pub async fn beat(&mut self) {
        self.is_fading = false;
        match self.pulse.beat().await {
            Ok(beaten) => {
                self.has_begun = true;
                if std::mem::take(&mut self.in_trouble) {
                    tracing::info!("the heartbeat reaches the store again");
                }
                if beaten == Beaten::Began {
                    tracing::info!("the heartbeat begins");
                }
            }
            Err(error) => self.complain(&error.to_string()),
        }
    }

    /// Says once that it was not well for so long already: its time began then.
    pub async fn fade(&mut self, silent: Duration) {
        if self.has_begun && !self.is_fading {
            match self.pulse.fade(silent).await {
                Ok(()) => self.is_fading = true,
                Err(error) => self.complain(&error.to_string()),
            }
        }
    }

    /// Ends the heartbeat; returns whether the store knows.
    pub async fn stop(&mut self) -> bool {
        match self.pulse.stop().await {
            Ok(()) => true,
            Err(error) => {
                self.complain(&error.to_string());
                false
            }
        }
    }

    /// How often to beat.
    pub fn interval(&self) -> Duration {
        self.pulse.interval()
    }

    fn complain(&mut self, trouble: &str) {
        if !std::mem::replace(&mut self.in_trouble, true) {
            tracing::warn!("{trouble}; trying again at every beat");
        }
    }
}

/// Beats while systemd calls `unit` active and its checks find it well, until it is dropped; see [`verdict`]. Looks at the unit before
/// every beat and whenever systemd says that it changed.
pub async fn unit(beater: &mut Beater, systemd: &Systemd, unit: &UnitName, mut health: Option<Health>) {
    let mut changes = systemd.changes();
    let (mut tally, epoch) = (Tally::default(), Instant::now());
    let ttl = 3 * beater.interval();
    let mut last = None;
    let mut ended = false;
    loop {
        let status = status(systemd, unit).await;
        let process = status.as_ref().ok().and_then(|status| status.main_pid);
        if status.is_ok() {
            beater.pulse.set_process(process);
        }
        let now = status.map(|status| status.active);
        if last.as_ref() != Some(&now) {
            match &now {
                Ok(active) => tracing::info!("{unit} is {active}"),
                Err(error) => tracing::warn!("{error}"),
            }
        }
        // When systemd does not answer, nobody knows: the heartbeat may run out.
        let is_well = health.as_ref().is_none_or(Health::is_well);
        let judged = match now.as_deref().map_or(Verdict::Wait, verdict) {
            Verdict::Beat if !is_well => Verdict::Wait,
            judged => judged,
        };
        let time = epoch.elapsed();
        tally.saw(judged == Verdict::Beat, process, ttl, time);
        let says = if tally.is_due(time) { says(systemd, unit).await } else { None };
        let (counts, says) = tally.tell(says, time);
        beater.pulse.tell(counts, says);
        match judged {
            Verdict::Beat => beater.beat().await,
            Verdict::Stop if !ended => ended = beater.stop().await,
            Verdict::Wait if !is_well => beater.fade(silent_for(&health)).await,
            Verdict::Stop | Verdict::Wait => {}
        }
        ended &= judged == Verdict::Stop;
        last = Some(now);
        let next = tokio::time::sleep_until(epoch + time + beater.interval());
        tokio::pin!(next);
        loop {
            tokio::select! {
                () = &mut next => break,
                () = changed(&mut health) => break,
                change = changes.recv() => match change {
                    Ok(UnitChange::Unit(name)) if name != *unit => {}
                    Ok(_) | Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => next.as_mut().await,
                },
            }
        }
    }
}

/// For how long no check has found it well.
pub fn silent_for(health: &Option<Health>) -> Duration {
    health.as_ref().map_or(Duration::ZERO, Health::silent_for)
}

/// What a service says of its state, if it does.
pub async fn says(systemd: &Systemd, unit: &UnitName) -> Option<String> {
    if unit.suffix() != "service" {
        return None;
    }
    let report = systemd.self_report(unit).await.ok()?;
    Some(report.status).filter(|says| !says.is_empty())
}

/// Returns when the checks may say something else; never without any.
pub async fn changed(health: &mut Option<Health>) {
    match health {
        Some(health) => health.changed().await,
        None => std::future::pending().await,
    }
}

/// What systemd says of the unit, or why nothing is known.
async fn status(systemd: &Systemd, unit: &UnitName) -> Result<UnitStatus, String> {
    let told = systemd.status(std::slice::from_ref(unit)).await;
    let text = |error: BusError| format!("{unit}: {error}");
    let status = told.map_err(text)?.into_iter().find(|status| status.name == *unit);
    status.ok_or_else(|| format!("{unit}: systemd says nothing of it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_unit_that_ended_on_purpose_stops_its_heartbeat() {
        assert_eq!(verdict("active"), Verdict::Beat);
        assert_eq!(verdict("reloading"), Verdict::Beat);
        assert_eq!(verdict("inactive"), Verdict::Stop);
        for between in ["failed", "activating", "deactivating", "maintenance"] {
            assert_eq!(verdict(between), Verdict::Wait, "{between}");
        }
    }
}
