//! What clients of FleetLock ask for: the same lock, behind the same windows, pauses and gates. A machine that asks its own coordinator
//! goes the whole way, and only the last step is another program's.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::obstacles::stopped_by;
use super::{Driver, Way};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::budget::Slot;
use crate::model::machine::{MachineInfo, zincati_id};
use crate::model::reboot::{Holder, Phase, Request, holder_key, member_key};
use crate::model::{MACHINES, MachineKey, Moment, REBOOT, machine_key};
use crate::reboot::fleetlock::{Caller, Refusal};
use crate::reboot::host::Host;
use crate::reboot::lock::Lock;
use crate::reboot::overview::Overview;
use crate::reboot::records::Records;
use crate::reboot::{RebootError, metrics};
use crate::schedule::budget;

/// How long it is remembered which machine calls itself how.
const REMEMBERED: Duration = Duration::from_secs(2);
/// How long this machine's own coordinator may take to begin with a request.
const BEGINS: Duration = Duration::from_secs(10);
/// Between two looks at how far it has come.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Why such a machine reboots, as far as anybody says.
const REASON: &str = "asked for through FleetLock";

/// The machines that are known.
#[derive(Clone, Debug, Default)]
pub(super) struct Callers {
    /// By every id that they may call themselves.
    names: BTreeMap<MachineId, MachineId>,
    /// What those that are there say of themselves.
    pub infos: Vec<MachineInfo>,
}

impl Callers {
    fn add(&mut self, id: &MachineId) {
        self.names.insert(id.clone(), id.clone());
        if let Some(called) = zincati_id(id) {
            self.names.insert(called, id.clone());
        }
    }
}

/// Takes the request of a client back that has gone away before it was answered.
struct Waiting {
    records: Records,
    id: MachineId,
    is_answered: bool,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        let (records, id) = (self.records.clone(), self.id.clone());
        tokio::spawn(async move {
            tracing::info!("nobody waits for the answer of FleetLock any longer");
            if let Err(error) = withdraw(&records, &id).await {
                tracing::warn!("its request stays: {error}");
            }
        });
    }
}

impl<H: Host> Driver<H> {
    /// Grants a reboot, or says why not. What runs on this machine itself is moved away first, which may take its time.
    ///
    /// # Errors
    /// The slot is another's, it is not the time, or the store does not answer.
    pub async fn grant(&self, caller: &Caller) -> Result<(), Refusal> {
        let outcome = self.try_grant(caller).await;
        if outcome.as_ref().is_err_and(|refusal| refusal.status.is_server_error()) {
            self.reset_absences().await;
        }
        outcome
    }

    async fn try_grant(&self, caller: &Caller) -> Result<(), Refusal> {
        let lock = self.lock_of(caller).await?;
        let id = self.who(caller, &lock).await?;
        if id == self.id {
            return self.grant_this().await;
        }
        // First what is cheap: thousands may ask for one slot.
        self.expect_room(&lock, &id).await?;
        // One after the other: what the first has taken, the others see.
        let _turn = self.turn.lock().await;
        self.expect_room(&lock, &id).await?;
        // A slot of the machine's own rebootd is not the client's to lose.
        if let Some(holder) = self.record_in_any_group(&id).await.map_err(Refusal::failed)? {
            return Err(Refusal::held(format!("its own coordinator is at it: {}", holder.reason)));
        }
        if let Err(refusal) = self.acquire_for(caller, &lock, &id).await {
            // A refused client does not reboot, so it would never release a slot from this or an earlier request.
            lock.release(&id).await.map_err(Refusal::failed)?;
            return Err(refusal);
        }
        tracing::info!("{id} may reboot: {REASON}");
        Ok(())
    }

    /// Takes a slot for a remote client and checks every condition. The caller releases the slot after an error.
    async fn acquire_for(&self, caller: &Caller, lock: &Lock, id: &MachineId) -> Result<(), Refusal> {
        if let Some(why) = self.not_now(caller, id).await.map_err(Refusal::failed)? {
            return Err(Refusal::held(why));
        }
        lock.acquire(id).await.map_err(|error| match error {
            RebootError::Semaphore(full) => Refusal::held(full.to_string()),
            error => Refusal::failed(error),
        })?;
        // Others may have taken theirs at the same moment: now each sees all.
        self.quorum_stays_without(id).await.map_err(Refusal::failed)?.map_err(Refusal::held)?;
        let slot = Slot { machine: Some(id.clone()), ..self.slot(id.to_string(), REASON) };
        budget::take(&self.client, &[slot]).await.map_err(|error| Refusal::held(error.to_string()))?;
        Ok(())
    }

    async fn record_in_any_group(&self, id: &MachineId) -> Result<Option<Holder>, RebootError> {
        let all =
            self.client.tree(REBOOT).await.map_err(RebootError::store("list the records of reboots"))?;
        let own = all.files.iter().find(|(key, _)| holder_key(key).as_ref() == Some(id));
        Ok(own.and_then(|(_, file)| serde_json::from_str(&file.value).ok()))
    }

    /// Whether there is a slot for a machine, or one whose holder has been lost.
    async fn expect_room(&self, lock: &Lock, id: &MachineId) -> Result<(), Refusal> {
        let semaphore = lock.read().await.map_err(Refusal::failed)?.semaphore;
        let Err(full) = semaphore.clone().acquire(id) else { return Ok(()) };
        let is_ours = lock.key() == self.lock.key();
        if is_ours && self.release_lost(&semaphore).await.map_err(Refusal::failed)? {
            return Ok(());
        }
        Err(Refusal::held(full.to_string()))
    }

    /// Takes back what was granted. What the machine's own coordinator holds stays with that.
    ///
    /// # Errors
    /// The store does not answer, or knows no such group.
    pub async fn take_back(&self, caller: &Caller) -> Result<(), Refusal> {
        let lock = self.lock_of(caller).await?;
        let id = self.who(caller, &lock).await?;
        if id == self.id {
            return self.take_back_this().await;
        }
        let records = Records::new(self.client.clone(), caller.group.clone());
        match records.holder(&id).await.map_err(Refusal::failed)? {
            // What it has found taken it does not give back: that is still to be done when its own way is over.
            Some((holder, _)) if !holder.took_lock => {
                Err(Refusal::held(format!("its own coordinator is at it: {}", holder.reason)))
            }
            Some(_) => Ok(()),
            None => lock.release(&id).await.map(drop).map_err(Refusal::failed),
        }
    }

    /// Ends this machine's way if it has led to no reboot yet; after one it looks after itself. Without a record it is a person who has
    /// locked for this machine.
    async fn take_back_this(&self) -> Result<(), Refusal> {
        let boot_id = self.host.boot_id().map_err(Refusal::failed)?;
        withdraw(&self.records, &self.id).await.map_err(Refusal::failed)?;
        let began = Instant::now();
        while began.elapsed() < BEGINS {
            let holder = self.records.holder(&self.id).await.map_err(Refusal::failed)?;
            let ends = |holder: &Holder| {
                holder.fleetlock && holder.boot_id == boot_id && holder.phase <= Phase::Leaving
            };
            if !holder.is_some_and(|(holder, _)| ends(&holder)) {
                return Ok(());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Err(Refusal::failed("this machine's coordinator does not give the lock back"))
    }

    /// What Prometheus is told, if that is wanted.
    ///
    /// # Errors
    /// The store does not answer.
    pub async fn metrics(&self) -> Option<Result<String, RebootError>> {
        if !self.settings.metrics {
            return None;
        }
        let now = wall_time();
        let is_open = self.in_window().is_ok();
        let overview = Overview::read(&self.client, self.records.group()).await;
        Some(overview.map(|overview| metrics::text(&overview, &self.id, is_open, now)))
    }

    /// All machines that are known. Thousands may ask at a time, so they are remembered for a moment.
    pub(super) async fn callers(&self) -> Result<Callers, RebootError> {
        let mut known = self.callers.lock().await;
        if let Some((_, callers)) = known.as_ref().filter(|(read, _)| read.elapsed() < REMEMBERED) {
            return Ok(callers.clone());
        }
        let mut callers = Callers::default();
        callers.add(&self.id);
        let failed = RebootError::store("read which machines there are");
        let (machines, reboots) =
            tokio::try_join!(self.client.tree(MACHINES), self.client.tree(REBOOT)).map_err(failed)?;
        // Also those whose agents are yet to start, or have stopped.
        reboots.files.keys().filter_map(|key| member_key(key)).for_each(|id| callers.add(&id));
        for (key, file) in &machines.files {
            if let Some((_, MachineKey::Info)) = machine_key(key)
                && let Ok(info) = serde_json::from_str::<MachineInfo>(&file.value)
            {
                callers.add(&info.id);
                callers.infos.push(info);
            }
        }
        *known = Some((Instant::now(), callers.clone()));
        Ok(callers)
    }

    /// The machine that asks: itself by its id, or by the one that Zincati makes of that.
    async fn who(&self, caller: &Caller, lock: &Lock) -> Result<MachineId, Refusal> {
        let known = self.callers().await.map_err(Refusal::failed)?.names.get(&caller.id).cloned();
        if let Some(id) = known {
            return Ok(id);
        }
        // One that has nothing but a slot.
        let semaphore = lock.read().await.map_err(Refusal::failed)?.semaphore;
        let holder = semaphore.holders().find(|holder| zincati_id(holder).as_ref() == Some(&caller.id));
        Ok(holder.unwrap_or(&caller.id).clone())
    }

    /// The lock that a caller means, which has to be there.
    async fn lock_of(&self, caller: &Caller) -> Result<Lock, Refusal> {
        let lock = Lock::new(self.client.clone(), &caller.group);
        lock.expect().await.map_err(|error| match error {
            RebootError::NoGroup(_) => Refusal {
                status: hyper::StatusCode::BAD_REQUEST,
                kind: "unknown_group",
                value: error.to_string(),
            },
            error => Refusal::failed(error),
        })?;
        Ok(lock)
    }

    /// Has this machine go its way until nothing is left but to reboot it.
    async fn grant_this(&self) -> Result<(), Refusal> {
        let boot_id = self.host.boot_id().map_err(Refusal::failed)?;
        let (request, _) = self.records.request(&self.id).await.map_err(Refusal::failed)?;
        match request {
            Some((request, _)) if !request.fleetlock => {
                return Err(Refusal::held(format!("this machine reboots by itself: {}", request.reason)));
            }
            Some(_) => {}
            None => {
                let since = Some(Moment::new(wall_time()));
                let request = Request { since, reason: REASON.into(), fleetlock: true, now: false };
                self.records.put_request(&self.id, &request).await.map_err(Refusal::failed)?;
            }
        }
        let mut waiting = Waiting { records: self.records.clone(), id: self.id.clone(), is_answered: false };
        let outcome = self.wait_for_leave(&boot_id).await;
        if outcome.is_err() {
            withdraw(&self.records, &self.id).await.map_err(Refusal::failed)?;
        }
        waiting.is_answered = true;
        outcome
    }

    /// Waits until nothing is left but to reboot this machine.
    async fn wait_for_leave(&self, boot_id: &str) -> Result<(), Refusal> {
        let began = Instant::now();
        loop {
            let (request, _) = self.records.request(&self.id).await.map_err(Refusal::failed)?;
            let Some((_, index)) = request.filter(|(request, _)| request.fleetlock) else {
                return Err(Refusal::held("it was taken back, or this machine reboots by itself"));
            };
            let holder = self.records.holder(&self.id).await.map_err(Refusal::failed)?;
            let why = match holder.map(|(holder, _)| holder) {
                Some(holder)
                    if holder.phase == Phase::Leaving && holder.boot_id == boot_id && holder.ready =>
                {
                    if holder.request_index == Some(index) {
                        // It may have been told so a while ago.
                        let allowed =
                            self.allowed(&Way::new(holder, index)).await.map_err(Refusal::failed)?;
                        return allowed.map_err(|(why, _)| Refusal::held(why));
                    }
                    // It has yet to hear that it was asked anew.
                    None
                }
                Some(holder) if holder.phase == Phase::Draining => None,
                Some(holder) => holder.waits_for,
                None => (began.elapsed() >= BEGINS).then(|| "its coordinator does not take it up".into()),
            };
            if let Some(why) = why {
                return Err(Refusal::held(why));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Why another machine must not reboot at this time, if that is so.
    async fn not_now(&self, caller: &Caller, id: &MachineId) -> Result<Option<String>, RebootError> {
        let records = Records::new(self.client.clone(), caller.group.clone());
        if let Some(pause) = records.pause(id).await? {
            return Ok(Some(format!("reboots are paused: {}", pause.reason)));
        }
        if let Err((why, _)) = self.in_window() {
            return Ok(Some(why));
        }
        let lock = Lock::new(self.client.clone(), &caller.group);
        if let Some(why) = stopped_by(&records, &lock, id).await? {
            return Ok(Some(why));
        }
        Ok(self.blocked(REASON).await.err())
    }
}

/// Takes the request of a client of FleetLock back, if there is one: the machine's coordinator does the rest.
pub(super) async fn withdraw(records: &Records, id: &MachineId) -> Result<(), RebootError> {
    let (request, _) = records.request(id).await?;
    if let Some((_, index)) = request.filter(|(request, _)| request.fleetlock) {
        records.remove_request(id, Some(index)).await?;
    }
    Ok(())
}
