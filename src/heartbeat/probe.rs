//! Looks again and again whether a service is well, beside systemd's word.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::client::probe;
use crate::ids::UnitName;
use crate::model::beating::Check;
use crate::systemd::transient::{self, Outcome};
use crate::systemd::{Bus, Systemd, plain};

/// How long one look may take at most.
const PATIENCE: Duration = Duration::from_secs(5);

/// How many looks in a row have to say the same before it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// For a service to be well.
    pub rise: u32,
    /// For it not to be.
    pub fall: u32,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self { rise: 1, fall: 1 }
    }
}

/// How a service has done in its last checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streak {
    /// What counts; `None` before the first look.
    well: Option<bool>,
    /// How many looks in a row have said otherwise.
    against: u32,
}

impl Streak {
    /// Takes in a look. Says what counts now.
    pub fn saw(&mut self, well: bool, thresholds: Thresholds) -> bool {
        let counts = *self.well.get_or_insert(well);
        if well == counts {
            self.against = 0;
            return counts;
        }
        self.against += 1;
        if self.against >= if well { thresholds.rise } else { thresholds.fall } {
            *self = Self { well: Some(well), against: 0 };
        }
        self.well == Some(true)
    }
}

/// Who looks, and with what.
#[derive(Clone)]
pub struct Prober {
    /// Asked for the watchdog of the unit.
    pub systemd: Option<(Systemd, UnitName)>,
    /// Commands run as units of their own; without it as children of this process.
    pub bus: Option<Bus>,
    /// What has to be well: all of it.
    pub checks: Vec<Check>,
    /// How often it is looked.
    pub every: Duration,
    /// When it counts.
    pub thresholds: Thresholds,
}

/// What the looks have come to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct State {
    is_well: bool,
    /// When the last look began that found it well.
    seen: Option<Instant>,
}

/// A service that is looked after, until this is dropped.
pub struct Health {
    state: watch::Receiver<State>,
    _looking: AbortOnDropHandle<()>,
}

impl Health {
    /// Begins to look.
    pub fn watch_over(prober: Prober) -> Self {
        let (sender, state) = watch::channel(State::default());
        let looking = tokio::spawn(async move {
            let mut streak = Streak::default();
            let mut is_first = true;
            let mut ticks = tokio::time::interval(prober.every);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let began = ticks.tick().await;
                let outcome = prober.look().await;
                let is_well = streak.saw(outcome.is_ok(), prober.thresholds);
                let changed = sender.send_if_modified(|state| {
                    if outcome.is_ok() {
                        state.seen = Some(began);
                    }
                    std::mem::replace(&mut state.is_well, is_well) != is_well
                });
                if let (true, Err(why)) = (std::mem::take(&mut is_first) || changed, outcome) {
                    tracing::warn!("not well: {why}");
                }
            }
        });
        Self { state, _looking: AbortOnDropHandle::new(looking) }
    }

    /// Whether it is well; not before that has been seen.
    pub fn is_well(&self) -> bool {
        self.state.borrow().is_well
    }

    /// For how long nobody has found it well.
    pub fn silent_for(&self) -> Duration {
        self.state.borrow().seen.map_or(Duration::ZERO, |seen| seen.elapsed())
    }

    /// Waits until that may have changed; may be dropped at any time.
    pub async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Prober {
    /// Looks at everything at once.
    ///
    /// # Errors
    /// What is not well, for people.
    pub async fn look(&self) -> Result<(), String> {
        // A third of the TTL: who hangs is known to do so before that is over.
        let patience = self.every.min(PATIENCE);
        let looks = self.checks.iter().map(|check| async move {
            // An uncaught panic would end the probing task and freeze its last result.
            let look = AssertUnwindSafe(self.one(check)).catch_unwind();
            let look = look.map(|result| result.unwrap_or_else(|_| Err("the check panicked".into())));
            let look = timeout(patience, look).await;
            look.unwrap_or_else(|_| Err(format!("no answer in {patience:?}")))
                .map_err(|why| format!("{check}: {why}"))
        });
        join_all(looks).await.into_iter().collect()
    }

    async fn one(&self, check: &Check) -> Result<(), String> {
        match check {
            Check::Watchdog => self.watchdog().await,
            Check::Tcp(host, port) => {
                let stream = tokio::net::TcpStream::connect((host.as_str(), *port)).await;
                stream.map(drop).map_err(|error| error.to_string())
            }
            Check::Http(url) => probe::get(url.clone()).await,
            Check::Command(words) => self.command(words).await,
        }
    }

    async fn watchdog(&self) -> Result<(), String> {
        let Some((systemd, unit)) = &self.systemd else { return Err("that is for units".into()) };
        let told = systemd.self_report(unit).await.map_err(|error| error.to_string())?;
        if told.watchdog_limit_us == 0 {
            return Err(format!("{unit} has no WatchdogSec="));
        }
        let silent = plain::now_us().saturating_sub(told.watchdog_us);
        if told.watchdog_us > 0 && silent <= told.watchdog_limit_us {
            return Ok(());
        }
        Err(format!("silent for {} ms", silent / 1000))
    }

    async fn command(&self, words: &[String]) -> Result<(), String> {
        let Some((program, arguments)) = words.split_first() else { return Err("there is none".into()) };
        let Some(bus) = &self.bus else {
            let mut command = tokio::process::Command::new(program);
            let status = command.args(arguments).kill_on_drop(true).status().await;
            let status = status.map_err(|error| error.to_string())?;
            return if status.success() { Ok(()) } else { Err(format!("ended with {status}")) };
        };
        let command = transient::Command {
            purpose: "check",
            words: words.to_vec(),
            environment: Default::default(),
            user: None,
            folder: None,
            limit: self.every.min(PATIENCE),
        };
        match transient::run(bus, &command).await {
            Ok(Outcome::Exited(0)) => Ok(()),
            Ok(ended) => Err(format!("it {ended}")),
            Err(error) => Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_takes_so_many_looks_to_change_ones_mind() {
        let thresholds = Thresholds { rise: 2, fall: 3 };
        let mut streak = Streak::default();
        let looks = [true, false, false, true, false, false, false, true, false, true, true];
        let seen = looks.map(|well| streak.saw(well, thresholds));
        assert_eq!(seen, [true, true, true, true, true, true, false, false, false, false, true]);
    }

    #[tokio::test]
    async fn a_check_that_panics_counts_as_failed() {
        let fake = crate::systemd::fake::Fake::default();
        fake.panic_once("self_report");
        let prober = Prober {
            systemd: Some((Systemd::new(fake), "a.service".parse().unwrap())),
            bus: None,
            checks: vec![Check::Watchdog],
            every: PATIENCE,
            thresholds: Thresholds::default(),
        };
        assert!(prober.look().await.unwrap_err().contains("panicked"));
    }
}
