//! After the reboot: until the machine is well, then out of the way of the next.

use std::time::Duration;

use tokio::time::Instant;

use super::{Driver, Way};
use crate::clock::wall_time;
use crate::model;
use crate::model::reboot::Phase;
use crate::model::unit::{AssignmentRecord, Desired, UnitState};
use crate::reboot::host::Host;
use crate::reboot::lifecycle::Event;
use crate::reboot::{RebootError, gate};

/// What is wrong with a machine that is back.
struct Complaint {
    why: String,
    /// It will not pass by itself.
    lasts: bool,
}

impl From<String> for Complaint {
    fn from(why: String) -> Self {
        Self { why, lasts: false }
    }
}

impl<H: Host> Driver<H> {
    /// Runs what people want run once the machine is back.
    pub(super) async fn return_home(&self, way: &mut Way) -> Result<Event, RebootError> {
        self.run_post_hooks(way).await?;
        Ok(Event::Settled)
    }

    /// Waits until the machine is as well as it was, however long it takes: a machine that does not come back well
    /// keeps its slot, and so stops the roll-out.
    pub(super) async fn check(&self, way: &mut Way) -> Result<Event, RebootError> {
        let began = Instant::now();
        let mut well_since = None;
        loop {
            match self.complaint(way).await? {
                None => {
                    let well_for = well_since.get_or_insert_with(Instant::now).elapsed();
                    if well_for >= self.settings.settle {
                        return Ok(Event::Healthy);
                    }
                    let left = self.settings.settle - well_for;
                    self.note(way, "it is well, and has to be for a while yet").await?;
                    tokio::time::sleep(left.min(self.settings.check_interval)).await;
                }
                Some(Complaint { why, lasts }) => {
                    well_since = None;
                    if lasts || began.elapsed() >= self.settings.health_timeout {
                        self.stop_rollout(way, &why).await?;
                    } else {
                        self.note(way, &why).await?;
                    }
                    tokio::time::sleep(self.settings.check_interval).await;
                }
            }
        }
    }

    /// Says that nobody else of the group is to go, and tells people once.
    pub(super) async fn stop_rollout(&self, way: &mut Way, why: &str) -> Result<(), RebootError> {
        if way.holder.stuck {
            return self.note(way, why).await;
        }
        (way.holder.stuck, way.holder.waits_for) = (true, Some(why.into()));
        let written = self.write(way).await;
        // Until that is known nobody has been told.
        way.holder.stuck = written.is_ok();
        written?;
        tracing::error!("the roll-out stops here: {why}");
        if let Some(words) = &self.settings.notify_command
            && let Err(failure) = self.succeeds("notify", words, why).await
        {
            tracing::error!("nobody was told: {failure}");
        }
        Ok(())
    }

    async fn complaint(&self, way: &Way) -> Result<Option<Complaint>, RebootError> {
        let state = match self.host.system_state().await {
            Ok(state) => state,
            Err(error) => return Ok(Some(error.to_string().into())),
        };
        if let Err(why) = gate::system_is_well(way.holder.system_before.as_deref(), &state) {
            return Ok(Some(Complaint { why, lasts: !gate::in_transit(&state) }));
        }
        let mut members = self.survey().await?;
        for member in members.iter_mut().filter(|member| member.unresolved) {
            member.here = way.holder.member.as_ref() == Some(&member.id);
        }
        if let Err(why) = gate::store_is_well(&members) {
            return Ok(Some(why.into()));
        }
        if let Some(why) = self.missing_unit().await? {
            return Ok(Some(why.into()));
        }
        if let Some(words) = &self.settings.health_command
            && let Err(why) = self.succeeds("health", words, &way.holder.reason).await
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
            return Ok(Some(why.into()));
        }
        Ok(None)
    }

    /// A unit that is to run here and does not, if there is one.
    async fn missing_unit(&self) -> Result<Option<String>, RebootError> {
        let failed = RebootError::store;
        let told = self.client.tree(&model::assignments(&self.id)).await;
        let told = told.map_err(failed("read what this machine has to do"))?;
        let says = self.client.tree(&model::machine_units(&self.id)).await;
        let says = says.map_err(failed("read how this machine's units are"))?;
        for (key, file) in &told.files {
            let Some((_, unit)) = model::assignment_key(key) else { continue };
            let Ok(record) = serde_json::from_str::<AssignmentRecord>(&file.value) else { continue };
            if record.desired != Desired::Launched || record.moved_to.is_some() {
                continue;
            }
            let state = says.files.get(&model::machine_unit(&self.id, &unit));
            let state = state.and_then(|file| serde_json::from_str::<UnitState>(&file.value).ok());
            match state {
                // What has failed is told by systemd, and may have failed before.
                Some(state) if state.finished || matches!(state.active.as_str(), "active" | "failed") => {}
                Some(state) => return Ok(Some(format!("{unit} is {} yet", state.active))),
                None => return Ok(Some(format!("{unit} is yet to start"))),
            }
        }
        Ok(None)
    }

    /// Remembers what was answered, removes the request, gives back the lock, removes the record: in this order, so that
    /// a coordinator that is stopped in between finds the record and does the rest.
    pub(super) async fn release(&self, way: &mut Way) -> Result<(), RebootError> {
        self.assert_ours().await?;
        self.note_answered(way).await?;
        if way.holder.phase == Phase::Releasing
            && let Some(left) = way.holder.left
        {
            let took = Some(left.seconds_until(wall_time()));
            self.introduce(took).await?;
        }
        if let Some(index) = way.holder.request_index {
            self.records.remove_request(&self.id, Some(index)).await?;
        }
        self.give_back(way).await?;
        self.records.remove_holder(&self.id).await
    }
}
