//! What keeps a machine that has its lock from going down: the time, people, other machines, commands.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Driver, Way};
use tokio::time::Instant;

use crate::client::{GetOptions, prometheus};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::run::{Run, call_key};
use crate::model::{assignments, window};
use crate::reboot::RebootError;
use crate::reboot::host::Host;
use crate::reboot::lifecycle::Event;
use crate::reboot::lock::Lock;
use crate::reboot::records::Records;
use crate::systemd::transient::Outcome;

/// The longest that nothing is looked at because it is too early.
const LONG: Duration = Duration::from_secs(60 * 60);

impl<H: Host> Driver<H> {
    /// Whether this machine may reboot at this time; if not, why, and for how long that is certain.
    pub(super) async fn allowed(&self, way: &Way) -> Result<Result<(), (String, Duration)>, RebootError> {
        if let Some(pause) = self.records.pause(&self.id).await? {
            return Ok(Err((format!("reboots are paused: {}", pause.reason), LONG)));
        }
        if way.holder.now {
            return Ok(Ok(()));
        }
        Ok(self.in_window())
    }

    /// Whether it is the time for reboots by this machine's settings; if not, as [`Driver::allowed`].
    pub(super) fn in_window(&self) -> Result<(), (String, Duration)> {
        let now = wall_time();
        let blackouts = &self.settings.blackout_dates;
        let today = blackouts.iter().find(|dates| dates.end_of_matching_day(now).is_some());
        let blackout = today.map(|dates| format!("today is a blackout date ({dates}); ")).unwrap_or_default();
        match window::next_allowed(&self.settings.windows, blackouts, now) {
            Some(opens) if opens == now => Ok(()),
            Some(opens) => {
                let time = Duration::try_from(opens.duration_since(now)).unwrap_or_default();
                Err((format!("{blackout}the window for reboots opens at {opens:.0}"), time))
            }
            None => Err((format!("{blackout}no window for reboots will open any more"), LONG)),
        }
    }

    /// Asks those that people have set to be asked before a reboot.
    ///
    /// # Errors
    /// What they have against it.
    pub(super) async fn blocked(&self, reason: &str) -> Result<(), String> {
        if let Some((server, query)) = &self.settings.prometheus {
            // Whoever does not answer may have something to say.
            match prometheus::series(server, query).await {
                Ok(0) => {}
                Ok(count) => return Err(format!("{query} returns {count} series")),
                Err(error) => return Err(format!("{server} cannot be asked: {error}")),
            }
        }
        match &self.settings.block_command {
            Some(words) => self.succeeds("block", words, reason).await,
            None => Ok(()),
        }
    }

    /// What ends the way of a machine that has the lock, if anything does: it has lost that, nobody wants its reboot any longer, its
    /// time is over, or the roll-out has stopped elsewhere. The lock has been given back then. `asked`: the machine may be going down
    /// already.
    pub(super) async fn called_off(&self, way: &mut Way, asked: bool) -> Result<Option<Event>, RebootError> {
        if self.needs_lock() && !self.lock.read().await?.semaphore.holds(&self.id) {
            return Ok(Some(Event::LockLost));
        }
        if asked || !self.stays_up().await {
            return Ok(None);
        }
        let (request, _) = self.records.request(&self.id).await?;
        if request.is_none() && self.sign_asks().await?.is_none() {
            return Ok(Some(Event::Withdrawn));
        }
        // Who wanted it at any time may have thought better of it, while a sign asks for it still.
        way.holder.now = request.is_some_and(|(request, _)| request.now);
        let event = if self.allowed(way).await?.is_err() {
            Event::Closed
        } else if let Some(why) = self.commanded().await? {
            return self.give_way(way, why, self.settings.check_interval).await.map(Some);
        } else if let Some(why) = stopped_by(&self.records, &self.lock, &self.id).await? {
            return self.give_way(way, why, self.settings.check_interval).await.map(Some);
        } else {
            return Ok(None);
        };
        self.give_back(way).await?;
        Ok(Some(event))
    }

    /// The command that somebody runs here with care, if there is one, for people.
    pub(super) async fn commanded(&self) -> Result<Option<String>, RebootError> {
        let failed = RebootError::store("look for commands that run here");
        let calls = self.client.tree(&assignments(&self.id)).await.map_err(failed)?;
        for (_, run) in calls.files.keys().filter_map(|key| call_key(key)) {
            let found = match self.client.get(&run.key(), &GetOptions::linearizable()).await {
                Err(error) if error.is_not_found() => continue,
                found => found.map_err(RebootError::store("read what runs here"))?,
            };
            let record = found.node.value.and_then(|text| serde_json::from_str::<Run>(&text).ok());
            if record.is_some_and(|record| record.careful) {
                return Ok(Some(format!("a command runs here: muster run attach {run}")));
            }
        }
        Ok(None)
    }

    /// Whether the machine is certainly not on its way down: a coordinator before this one may have asked logind.
    pub(super) async fn stays_up(&self) -> bool {
        self.host.system_state().await.is_ok_and(|state| state != "stopping")
    }

    /// Gives the lock back for `why`, and leaves it to others for a while.
    pub(super) async fn give_way(
        &self,
        way: &mut Way,
        why: String,
        time: Duration,
    ) -> Result<Event, RebootError> {
        self.give_back(way).await?;
        way.rest = Some((Instant::now() + time, why));
        Ok(Event::Inhibited)
    }

    /// Gives the lock back, unless somebody else has taken it for this machine.
    /// If hooks must be undone first, [`Driver::undo_pre_hooks_if_aborted`] releases it later.
    pub(super) async fn give_back(&self, way: &Way) -> Result<(), RebootError> {
        if way.holder.took_lock && !way.holder.pre_hooks_started {
            self.lock.release(&self.id).await?;
        }
        Ok(())
    }

    /// Lets time pass before something is tried again; less if nobody wants the reboot any longer.
    pub(super) async fn rest(&self, until: Instant) {
        while Instant::now() < until && self.still_wanted().await.unwrap_or(true) {
            tokio::time::sleep(self.settings.check_interval).await;
        }
    }

    /// Runs somebody's command, which is told why.
    ///
    /// # Errors
    /// It does not succeed, and how it ended.
    pub(super) async fn succeeds(
        &self,
        purpose: &'static str,
        words: &[String],
        reason: &str,
    ) -> Result<(), String> {
        self.run_command(purpose, words, self.command_environment(reason)).await
    }

    pub(super) fn command_environment(&self, reason: &str) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("MUSTER_REASON".to_string(), reason.to_string()),
            ("MUSTER_GROUP".to_string(), self.records.group().to_string()),
            ("MUSTER_MACHINE".to_string(), self.id.to_string()),
        ])
    }

    /// Like [`Driver::succeeds`], with an explicit environment.
    pub(super) async fn run_command(
        &self,
        purpose: &'static str,
        words: &[String],
        environment: BTreeMap<String, String>,
    ) -> Result<(), String> {
        let command = words.join(" ");
        match self.host.run(purpose, words, environment).await {
            Ok(Outcome::Exited(0)) => Ok(()),
            Ok(ended) => Err(format!("{command} {ended}")),
            Err(error) => Err(format!("{command} cannot be run: {error}")),
        }
    }
}

/// Another machine of the group than `id` that has not become well after its reboot, if there is one, for people.
pub(super) async fn stopped_by(
    records: &Records,
    lock: &Lock,
    id: &MachineId,
) -> Result<Option<String>, RebootError> {
    let mut stuck = records.holders().await?;
    stuck.retain(|other, (holder, _)| other != id && holder.stuck);
    if stuck.is_empty() {
        return Ok(None);
    }
    // One that was lost has had to leave its slot to others.
    let semaphore = lock.read().await?.semaphore;
    stuck.retain(|id, (holder, _)| !holder.took_lock || semaphore.holds(id));
    Ok(stuck.first_key_value().map(|(id, (holder, _))| {
        let why = holder.waits_for.as_deref().unwrap_or("it is not well");
        format!("the roll-out has stopped at {id}: {why}")
    }))
}
