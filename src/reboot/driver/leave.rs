//! Going down.

use std::time::Duration;

use tokio::time::Instant;

use super::fleetlock::withdraw;
use super::{Driver, Way};
use crate::ids::MachineId;
use crate::model::reboot::{Holder, Method, Phase};
use crate::reboot::RebootError;
use crate::reboot::host::Host;
use crate::reboot::lifecycle::Event;
use crate::reboot::method::{self, Need};

/// How long a shutdown may take before it counts as stuck and logind is asked again. systemd gives each unit 90 s to
/// stop.
const SHUTDOWN_MAX: Duration = Duration::from_secs(600);
/// How long another program may take to reboot the machine once it has been told that it may.
const OTHERS_MAX: Duration = Duration::from_secs(30 * 60);

impl<H: Host> Driver<H> {
    /// Looks at everything once more and has the machine go down. Returns only if the lock is lost or nobody wants the reboot
    /// any longer meanwhile, or if somebody or something keeps the machine from going down: then the lock goes back, for others may
    /// use it. Otherwise the machine goes down, and this process with it.
    pub(super) async fn leave(&self, way: &mut Way) -> Result<Event, RebootError> {
        loop {
            let asked = way.is_shutdown_requested;
            if way.holder.fleetlock
                && way.holder.ready
                && let Some(event) = self.let_go(way).await?
            {
                return Ok(event);
            }
            if let Some(event) = self.called_off(way, asked).await? {
                return Ok(event);
            }
            if !asked {
                let before = way.holder.clone();
                self.take_up(way).await?;
                way.holder.leaving_index.get_or_insert(way.index);
                if way.holder != before || way.is_unwritten {
                    self.write(way).await?;
                }
                if let Some(inhibitor) = self.inhibitor().await?
                    && self.stays_up().await
                {
                    return self.give_way(way, inhibitor, self.settings.check_interval).await;
                }
            }
            // Before the quorum is looked at: for older versions, each write changes who came first.
            let method = match self.decide(way).await? {
                Ok(method) => method,
                Err(why) => {
                    return self.give_way(way, why.into(), super::BLOCKED).await;
                }
            };
            let members = self.survey().await?;
            // Two that leave at once must not both rely on the other to stay. Each has announced itself before it
            // looks, so the one that came later sees the one that came first, and lets it go.
            let came_first = |_: &MachineId, other: &Holder, index| leaves_first(other, index, way);
            if let Err(obstacle) = self.quorum_stays(&members, came_first).await? {
                self.note(way, &obstacle).await?;
                tokio::time::sleep(self.settings.check_interval).await;
                continue;
            }
            if way.holder.fleetlock {
                self.queue(way, "for the program that asked through FleetLock to reboot it").await?;
                continue;
            }
            self.assert_ours().await?;
            // Asking all those takes its time, and what logind has begun is not undone.
            if let Some(event) = self.called_off(way, asked).await? {
                return Ok(event);
            }
            tracing::info!(%method, "going down: {}", way.holder.reason);
            if let Err(refusal) = self.go(method, way).await {
                // An answer may be lost with the bus, when the machine goes down already.
                tokio::time::sleep(self.settings.check_interval).await;
                if self.stays_up().await {
                    // Inhibitors are polled before the lock is taken again, so they need no backoff.
                    let is_inhibited = matches!(self.inhibitor().await, Ok(Some(_)));
                    let delay = if is_inhibited { self.settings.check_interval } else { super::BLOCKED };
                    return self.give_way(way, refusal, delay).await;
                }
            }
            way.is_shutdown_requested = true;
            tokio::time::sleep(SHUTDOWN_MAX).await;
            let minutes = SHUTDOWN_MAX.as_secs() / 60;
            self.note(way, &format!("the machine was to go down {minutes} min ago and still runs")).await?;
        }
    }

    /// Waits for the program that asked through FleetLock and has been told that it may. `None`: by now something else is asked for.
    async fn let_go(&self, way: &mut Way) -> Result<Option<Event>, RebootError> {
        let until = Instant::now() + OTHERS_MAX;
        loop {
            if self.needs_lock() && !self.lock.read().await?.semaphore.holds(&self.id) {
                return Ok(Some(Event::LockLost));
            }
            let (request, index) = self.records.request(&self.id).await?;
            if self.stays_up().await {
                if request.map(|(_, index)| index) != way.holder.request_index {
                    (way.holder.ready, way.holder.waits_for) = (false, None);
                    return Ok(None);
                }
                if Instant::now() >= until {
                    tracing::warn!("nobody has rebooted this machine in {OTHERS_MAX:?}: others may go");
                    withdraw(&self.records, &self.id).await?;
                    continue;
                }
            }
            let request = self.records.group().request(&self.id);
            tokio::select! {
                () = self.changes(self.client.watch(&request, false, Some(index))) => {}
                () = self.changes(self.client.watch(self.lock.key(), false, Some(index))) => {}
                () = tokio::time::sleep(self.settings.check_interval) => {}
            }
        }
    }

    /// By which way the machine goes down, written down before it does.
    async fn decide(&self, way: &mut Way) -> Result<Result<Method, &'static str>, RebootError> {
        // A person who asks does not say what has changed.
        let need = match way.holder.request_index {
            Some(_) => Need::All,
            None => self.signs().await.iter().map(|sign| sign.need).max().unwrap_or_default(),
        };
        let (method, why) = match method::choose(self.settings.method, need, self.host.able().await) {
            Ok(chosen) => chosen,
            Err(why) => return Ok(Err(why)),
        };
        if way.holder.method != Some(method) || way.holder.userspace.is_none() || way.is_unwritten {
            tracing::info!("by {method}: {why}");
            way.holder.method = Some(method);
            // Recorded for every method: a command or a FleetLock client may soft-reboot too, which keeps the boot id.
            way.holder.userspace = Some(self.host.userspace().await?);
            self.write(way).await?;
        }
        Ok(Ok(method))
    }

    async fn go(&self, method: Method, way: &Way) -> Result<(), String> {
        match method {
            Method::Command => {
                self.succeeds("method", &self.settings.method_command, &way.holder.reason).await
            }
            _ => self.host.leave(method).await.map_err(|refusal| refusal.to_string()),
        }
    }
}

/// Whether the machine with the record `other`, last modified at `other_index`, leaves before this one.
fn leaves_first(other: &Holder, other_index: u64, own: &Way) -> bool {
    let is_earlier = match (other.leaving_index, own.holder.leaving_index) {
        (Some(other), Some(own)) => other < own,
        // An older version compares modified indexes, and both sides must agree on the order.
        _ => other_index < own.index,
    };
    other.phase == Phase::Leaving && (is_earlier || other.fleetlock && other.ready)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Moment;

    fn leaving(leaving_index: Option<u64>, modified_index: u64) -> Way {
        let holder = Holder::new(Moment::new(jiff::Timestamp::UNIX_EPOCH), "boot".into(), "test".into());
        Way::new(Holder { phase: Phase::Leaving, leaving_index, ..holder }, modified_index)
    }

    #[test]
    fn two_machines_agree_on_the_order_in_any_mix_of_versions() {
        for (first, second) in [
            (leaving(Some(5), 9), leaving(Some(7), 8)),
            (leaving(None, 7), leaving(Some(5), 9)),
            (leaving(Some(5), 6), leaving(None, 7)),
        ] {
            assert!(leaves_first(&first.holder, first.index, &second));
            assert!(!leaves_first(&second.holder, second.index, &first));
        }
    }
}
