//! Between the lock and the way down: units run elsewhere, people have logged out, hooks have been run.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::{Driver, Way};
use crate::client::GetOptions;
use crate::clock::wall_time;
use crate::ids::{MachineId, UnitName};
use crate::model::budget::{Cause, Slot};
use crate::model::reboot::{Holder, Phase};
use crate::model::unit::{AssignmentRecord, Desired, ScheduleRecord};
use crate::model::{self, Moment};
use crate::reboot::RebootError;
use crate::reboot::host::Host;
use crate::reboot::lifecycle::Event;
use crate::schedule::budget;

/// How long others may have the lock after a budget had no room.
const PATIENCE: Duration = Duration::from_secs(5);
/// Between two looks at what is still on its way from here.
const LOOK_EVERY: Duration = Duration::from_millis(250);

impl<H: Host> Driver<H> {
    /// Moves the machine's work away. After a crash all of it is done again.
    pub(super) async fn drain(&self, way: &mut Way) -> Result<Event, RebootError> {
        if let Some(event) = self.called_off(way, false).await? {
            return Ok(event);
        }
        // Of two that have taken their slots at once the store may spare one: the other's slot is for those that can go.
        let since = way.holder.since;
        let goes_first = |id: &MachineId, holder: &Holder, _| {
            holder.phase == Phase::Leaving || (holder.since, id) < (since, &self.id)
        };
        if let Err(why) = self.quorum_stays(&self.survey().await?, goes_first).await? {
            return self.give_way(way, why, self.settings.check_interval).await;
        }
        self.take_up(way).await?;
        // The machine itself before anything leaves it, and then what stays and stops with it.
        if let Some(event) = self.pay(way, vec![self.id.to_string()]).await? {
            return Ok(event);
        }
        if let Some(patience) = self.settings.drain {
            way.holder.drains = true;
            self.write(way).await?;
            if let Some(event) = self.move_away(way, patience).await? {
                return Ok(event);
            }
        }
        let staying = self.staying().await?;
        if let Some(event) = self.pay(way, staying).await? {
            return Ok(event);
        }
        if let Some(event) = self.see_people_off(way).await? {
            return Ok(event);
        }
        if let Err(failure) = self.run_pre_hooks(way).await? {
            return self.give_way(way, failure, super::BLOCKED).await;
        }
        match self.called_off(way, false).await? {
            Some(event) => Ok(event),
            None => {
                // All that may have taken its time.
                self.take_up(way).await?;
                Ok(Event::Drained)
            }
        }
    }

    /// Notes what has asked for the reboot up to here: it is answered by it.
    pub(super) async fn take_up(&self, way: &mut Way) -> Result<(), RebootError> {
        let (request, _) = self.records.request(&self.id).await?;
        way.holder.request_index = request.as_ref().map(|(_, index)| *index);
        way.holder.fleetlock = request.as_ref().is_some_and(|(request, _)| request.fleetlock);
        if let Some((request, _)) = request {
            way.holder.reason = request.reason;
        }
        way.holder.signs = self.signs().await.into_iter().map(|sign| sign.state).collect();
        Ok(())
    }

    /// Waits until everything that may run elsewhere does, or for so long.
    async fn move_away(&self, way: &mut Way, patience: Duration) -> Result<Option<Event>, RebootError> {
        let until = Instant::now() + patience;
        let mut looked = Instant::now();
        loop {
            let left = self.on_their_way().await?;
            if left.is_empty() {
                return Ok(None);
            }
            let names = left.iter().map(UnitName::as_str).collect::<Vec<_>>().join(", ");
            if Instant::now() >= until {
                tracing::warn!("still here after {patience:?}, and stopped with the machine: {names}");
                return Ok(None);
            }
            self.note(way, &format!("until these run elsewhere: {names}")).await?;
            if looked.elapsed() >= self.settings.check_interval {
                looked = Instant::now();
                if let Some(event) = self.called_off(way, false).await? {
                    return Ok(Some(event));
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Takes slots in the budgets for what goes with the machine. Without them the lock goes back.
    async fn pay(&self, way: &mut Way, what: Vec<String>) -> Result<Option<Event>, RebootError> {
        let slots = self.slots(what, &way.holder.reason);
        let Err(why) = budget::take(&self.client, &slots).await else { return Ok(None) };
        self.give_way(way, why.to_string(), PATIENCE).await.map(Some)
    }

    /// The slots that this machine needs for what goes with it.
    pub(super) fn slots(&self, what: Vec<String>, reason: &str) -> Vec<Slot> {
        what.into_iter().map(|what| self.slot(what, reason)).collect()
    }

    /// A slot for something that goes with this machine.
    pub(super) fn slot(&self, what: String, reason: &str) -> Slot {
        let (since, machine) = (Moment::new(wall_time()), Some(self.id.clone()));
        Slot { what, by: Cause::Reboot, machine, since, reason: reason.into() }
    }

    /// The units that run here and have no other place.
    pub(super) async fn staying(&self) -> Result<Vec<String>, RebootError> {
        let told = self.client.tree(&model::assignments(&self.id)).await;
        let told = told.map_err(RebootError::store("read what this machine has to do"))?;
        let stays = told.files.iter().filter_map(|(key, file)| {
            let (_, unit) = model::assignment_key(key)?;
            // A unit with an unreadable record may be running, so it needs a budget slot.
            let record = serde_json::from_str::<AssignmentRecord>(&file.value).ok();
            record.is_none_or(|record| record.desired == Desired::Launched).then(|| unit.to_string())
        });
        Ok(stays.collect())
    }

    /// The units that are here and are to run elsewhere, as far as there is room for them. The engine sees from our record that they
    /// have to go.
    async fn on_their_way(&self) -> Result<BTreeSet<UnitName>, RebootError> {
        let told = self.client.tree(&model::assignments(&self.id)).await;
        let told = told.map_err(RebootError::store("read what this machine has to do"))?;
        let mut left = BTreeSet::new();
        for (key, file) in &told.files {
            let Some((_, unit)) = model::assignment_key(key) else { continue };
            let Ok(record) = serde_json::from_str::<AssignmentRecord>(&file.value) else { continue };
            let leaves = record.moved_to.is_some() || record.desired == Desired::Inactive;
            if leaves || record.desired == Desired::Launched && self.is_placed(&unit).await? {
                left.insert(unit);
            }
        }
        Ok(left)
    }

    /// Whether a unit that runs here is yet to leave: the engine has to find another place for it, or has found one, and this machine is
    /// about to hear of that. One that fits nowhere else is placed nowhere, and one for all machines never is.
    async fn is_placed(&self, unit: &UnitName) -> Result<bool, RebootError> {
        let found = self.client.get(&model::schedule(unit), &GetOptions::linearizable()).await;
        let found = match found {
            Err(error) if error.is_not_found() => return Ok(false),
            found => found.map_err(RebootError::store("read where a unit runs"))?,
        };
        let placement: Option<ScheduleRecord> =
            found.node.value.and_then(|text| serde_json::from_str(&text).ok());
        Ok(placement.is_some_and(|it| it.machine.is_some() && it.finished.is_none()))
    }

    /// Tells people who are logged in that the machine goes down, and waits for them as long as it is set.
    async fn see_people_off(&self, way: &mut Way) -> Result<Option<Event>, RebootError> {
        let patience = self.settings.users_wait;
        let until = Instant::now() + patience;
        let mut told = false;
        while Instant::now() < until {
            let users = self.host.users().await?;
            if users.is_empty() {
                return Ok(None);
            }
            let users = users.into_iter().collect::<Vec<_>>().join(", ");
            if !std::mem::replace(&mut told, true) {
                let text = format!(
                    "This machine reboots in {} at the latest, or when nobody is logged in: {}",
                    humantime::format_duration(patience),
                    way.holder.reason
                );
                let words = ["/usr/bin/wall".to_string(), text];
                if let Err(error) = self.host.run("wall", &words, Default::default()).await {
                    tracing::warn!("people who are logged in were not told: {error}");
                }
            }
            self.note(way, &format!("until these have logged out, or time is up: {users}")).await?;
            if let Some(event) = self.called_off(way, false).await? {
                return Ok(Some(event));
            }
            tokio::time::sleep(self.settings.check_interval).await;
        }
        Ok(None)
    }
}
