//! Carries one machine through its reboots. What it does in a phase depends on nothing but the record in the store,
//! so it may be stopped at any point and goes on where it was, in this boot or the next.

mod drain;
mod fleetlock;
mod groups;
mod hooks;
mod leave;
mod lost;
mod obstacles;
mod quorum;
mod settle;
mod signs;
mod wait;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::RebootError;
use super::host::Host;
use super::lifecycle::{self, Event};
use super::lock::Lock;
use super::records::Records;
use super::survey::survey;
use crate::claim;
use crate::client::{Client, ClientError, Watch};
use crate::clock::wall_time;
use crate::config::{RebootdSettings, Strategy};
use crate::ids::MachineId;
use crate::model::Moment;
use crate::model::calendar::Calendar;
use crate::model::claim::Owner;
use crate::model::machine::Refusal;
use crate::model::reboot::{Holder, Member, Phase, RequiredReboot, Schedule};
use crate::systemd::notify;

/// How long nothing is tried again that a command of people's has refused.
const BLOCKED: Duration = Duration::from_secs(30);

/// The longest pause after a step that went wrong.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// How often it looks what else reboots the machine.
const LOOK_AROUND: Duration = Duration::from_secs(10 * 60);

/// The coordinator of one machine.
pub struct Driver<H> {
    client: Client,
    lock: Lock,
    records: Records,
    host: H,
    id: MachineId,
    settings: RebootdSettings,
    /// When this coordinator began: its boot is at least as old.
    since: Instant,
    /// What commands said that tell whether a reboot is due, and when.
    asked: Mutex<BTreeMap<&'static str, (Instant, Option<i32>)>>,
    /// When the machine reboots by the calendar.
    schedule: Mutex<Option<Schedule>>,
    /// Who calls itself how to FleetLock, and when that was read.
    callers: Mutex<Option<(Instant, fleetlock::Callers)>>,
    /// Reboots of other machines are granted one after the other.
    turn: Mutex<()>,
    /// Holders of the lock that are absent.
    absent: Mutex<BTreeMap<MachineId, lost::Absence>>,
    /// The member record as last written; `None` before the first write.
    published: Mutex<Option<Member>>,
}

/// A machine on its way: its record and the index under which the store has it.
struct Way {
    holder: Holder,
    index: u64,
    /// Until when others may have the lock that was given back, and why it was.
    rest: Option<(Instant, String)>,
    /// The store may not have the record as it is here.
    is_unwritten: bool,
    /// This process has requested the shutdown. Kept here so that it survives a step that fails and is retried.
    is_shutdown_requested: bool,
}

impl Way {
    /// The way that the store has under `index`, or does not have yet.
    fn new(holder: Holder, index: u64) -> Self {
        Self { holder, index, rest: None, is_unwritten: false, is_shutdown_requested: false }
    }
}

impl<H: Host> Driver<H> {
    /// The coordinator of the machine `id`.
    pub fn new(client: Client, host: H, id: MachineId, settings: RebootdSettings) -> Self {
        let lock = Lock::new(client.clone(), &settings.group);
        let records = Records::new(client.clone(), settings.group.clone());
        let since = Instant::now();
        Self {
            client,
            lock,
            records,
            host,
            id,
            settings,
            since,
            asked: Mutex::default(),
            schedule: Mutex::default(),
            callers: Mutex::default(),
            turn: Mutex::default(),
            absent: Mutex::default(),
            published: Mutex::default(),
        }
    }

    /// Runs until it is dropped. What the store, systemd or logind do not do now is tried again later.
    ///
    /// # Errors
    /// `Duplicate`, which the store then tells to whoever looks at the other machine; nothing was touched. `Unfinished`: a coordinator of
    /// that group has to [`finish`](Self::finish) first. Or a fault of this machine or of the coordinator itself, after which it makes no
    /// sense to go on.
    pub async fn run(&self) -> Result<Infallible, RebootError> {
        let outcome = tokio::select! {
            ended = async { loop { if let Err(error) = self.coordinate(true).await { break Err(error) } } } => ended,
            never = self.look_around() => match never {},
        };
        if let Err(RebootError::Duplicate(_)) = &outcome {
            let addresses = self.host.addresses()?;
            let addresses = addresses.iter().filter(|address| !address.is_loopback());
            let addresses = addresses.map(ToString::to_string).collect();
            let (hostname, boot_id) = (self.host.hostname(), self.host.boot_id()?);
            let note = Refusal { hostname, addresses, boot_id, since: Moment::new(wall_time()) };
            claim::leave_note(&self.client, &self.id, &note).await;
        }
        outcome
    }

    /// Carries the machine to the end of the way that it is on, in a group that it is no longer of.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn finish(&self) -> Result<(), RebootError> {
        self.coordinate(false).await
    }

    /// Goes from phase to phase; without `stays` until the machine is on no way.
    async fn coordinate(&self, stays: bool) -> Result<(), RebootError> {
        let boot_id = self.host.boot_id()?;
        // What is in the store may be another machine's, or the last boot of this one may still count as present.
        claim::settle(&self.client, &self.id, &boot_id, false).await?;
        let mut pause = self.settings.check_interval;
        let mut begun = false;
        let mut way = None;
        loop {
            let step =
                if begun { self.step(&mut way, &boot_id).await } else { self.begin(&boot_id, stays).await };
            match step {
                Ok(next) => {
                    way = next;
                    begun = true;
                    pause = self.settings.check_interval;
                    if way.is_none() && !stays {
                        return Ok(());
                    }
                }
                Err(
                    error @ (RebootError::Illegal(_)
                    | RebootError::Machine { .. }
                    | RebootError::Unfinished(_)
                    | RebootError::Duplicate(_)),
                ) => return Err(error),
                Err(error) => {
                    if matches!(error, RebootError::Store { .. }) {
                        self.reset_absences().await;
                    }
                    tracing::warn!("{error}; trying again in {pause:?}");
                    notify::status(&format!("trying again in {pause:?}: {error}"));
                    tokio::time::sleep(pause).await;
                    pause = (2 * pause).min(PAUSE_MAX);
                }
            }
        }
    }

    /// Makes sure that this machine's id is not another's by now. To be asked before anything is done in its name.
    async fn assert_ours(&self) -> Result<(), RebootError> {
        let boot_id = self.host.boot_id()?;
        let found = claim::find(&self.client, &self.id, &boot_id, false).await;
        let found = found.map_err(RebootError::store("read whose this machine's id is"))?;
        if found.is_some_and(|found| matches!(found.owner, Owner::Other(_))) {
            claim::settle(&self.client, &self.id, &boot_id, false).await?;
        }
        Ok(())
    }

    /// Makes sure that the group exists, and finds out what the record says and whether the machine has rebooted since it
    /// was written.
    async fn begin(&self, boot_id: &str, stays: bool) -> Result<Option<Way>, RebootError> {
        self.lock.create().await?;
        if stays {
            self.leave_other_groups().await?;
        }
        let known = self.introduce(None).await?;
        if !known.rivals.is_empty() {
            tracing::warn!(
                "this machine is rebooted by {} as well: disable one of the two",
                known.rivals.join(", ")
            );
        }
        *self.schedule.lock().await = known.schedule;
        let Some((holder, index)) = self.records.holder(&self.id).await? else { return Ok(None) };
        tracing::info!(phase = %holder.phase, "found the record of a reboot: {} ({})", holder.phase, holder.reason);
        let mut way = Way::new(holder, index);
        let userspace = match way.holder.userspace {
            Some(_) => Some(self.host.userspace().await?),
            None => None,
        };
        if way.holder.boot_id != boot_id || way.holder.userspace != userspace {
            way.holder.boot_id = boot_id.to_string();
            way = self.advance(way, Event::Booted).await?;
        }
        Ok(Some(way))
    }

    /// Does what the phase asks for and moves on. After an error `way` is still right.
    async fn step(&self, way: &mut Option<Way>, boot_id: &str) -> Result<Option<Way>, RebootError> {
        let Some(present) = way else {
            notify::status("no reboot is wanted");
            return Ok(Some(self.wanted(boot_id).await?));
        };
        notify::status(&format!("{}: {}", present.holder.phase, present.holder.reason));
        self.undo_pre_hooks_if_aborted(present).await?;
        let event = match present.holder.phase {
            Phase::Idle => Event::Requested,
            Phase::WaitingForWindow => self.wait_for_window(present).await?,
            Phase::WaitingForLock => self.wait_for_lock(present).await?,
            Phase::Draining => self.drain(present).await?,
            Phase::Leaving => self.leave(present).await?,
            Phase::Back => self.return_home(present).await?,
            Phase::Checking => self.check(present).await?,
            Phase::Releasing => {
                self.release(present).await?;
                lifecycle::on(present.holder.phase, Event::Released)?;
                return Ok(None);
            }
        };
        let next = Way { rest: present.rest.take(), ..Way::new(present.holder.clone(), present.index) };
        Ok(Some(self.advance(next, event).await?))
    }

    /// Moves on to the phase that follows on `event`; returns once the store has it.
    async fn advance(&self, mut way: Way, event: Event) -> Result<Way, RebootError> {
        let from = way.holder.phase;
        let to = lifecycle::on(from, event)?;
        way.holder.phase = to;
        way.holder.leaving_index = None;
        way.holder.waits_for = way.rest.as_ref().map(|(_, why)| why.clone());
        way.holder.pre_hooks_started &= event != Event::Booted;
        // A waiting machine has no slot, except while it undoes its hooks.
        way.holder.took_lock &= to >= Phase::Draining || way.holder.pre_hooks_started;
        (way.holder.ready, way.holder.stuck) = (false, false);
        way.holder.drains &= to == Phase::Leaving;
        if to < Phase::Draining || event == Event::Withdrawn {
            // No reboot has answered them.
            way.holder.signs.clear();
            way.holder.left = None;
        }
        if to == Phase::Leaving {
            way.holder.left = Some(Moment::new(wall_time()));
        } else {
            way.holder.userspace = None;
        }
        self.write(&mut way).await?;
        tracing::info!(%from, to = %way.holder.phase, "reboot: {from} -> {} ({})", way.holder.phase, way.holder.reason);
        Ok(way)
    }

    /// Refreshes the member record periodically, and as soon as the need for a manual reboot changes.
    async fn look_around(&self) -> Infallible {
        let mut refreshed = Instant::now();
        loop {
            tokio::time::sleep(self.settings.check_interval).await;
            let Some(published) = self.published.lock().await.clone() else { continue };
            let is_current =
                published.required.map(|required| required.reason) == self.manual_reboot_reason().await;
            if is_current && refreshed.elapsed() < LOOK_AROUND {
                continue;
            }
            refreshed = Instant::now();
            let refresh = async {
                self.assert_ours().await?;
                self.introduce(None).await
            };
            if let Err(error) = refresh.await {
                tracing::warn!(%error, "cannot update the member record; reboot status may be stale");
                tokio::time::sleep(PAUSE_MAX).await;
            }
        }
    }

    /// Says what this coordinator is like, and of how many seconds the last reboot took.
    async fn introduce(&self, took: Option<u64>) -> Result<Member, RebootError> {
        let strategy = match self.settings.strategy {
            Strategy::Off => "off",
            Strategy::Lock => "lock",
            Strategy::Reboot => "reboot",
        };
        let mut published = self.published.lock().await;
        let now = Moment::new(wall_time());
        let member = Member {
            hostname: self.host.hostname(),
            strategy: strategy.into(),
            windows: self.settings.windows.iter().map(Into::into).collect(),
            schedule: self.settings.schedule.as_ref().map(|calendar| Schedule::new(calendar, now)),
            rivals: self.host.rivals().await,
            took,
            blackout_dates: self.settings.blackout_dates.iter().map(Calendar::to_zoned_string).collect(),
            keep_quorum: self.settings.keep_quorum,
            required: self.manual_reboot_reason().await.map(|reason| RequiredReboot { since: now, reason }),
        };
        Ok(published.insert(self.records.put_member(&self.id, &member).await?).clone())
    }

    /// Says what the machine waits for, once for each reason.
    async fn note(&self, way: &mut Way, waits_for: &str) -> Result<(), RebootError> {
        self.say(way, waits_for, false).await
    }

    /// Says that the machine waits for nothing but the lock, and why it does not have that.
    async fn queue(&self, way: &mut Way, waits_for: &str) -> Result<(), RebootError> {
        self.say(way, waits_for, true).await
    }

    async fn say(&self, way: &mut Way, waits_for: &str, ready: bool) -> Result<(), RebootError> {
        let is_said = way.holder.waits_for.as_deref() == Some(waits_for) && way.holder.ready == ready;
        if is_said && !way.is_unwritten {
            return Ok(());
        }
        tracing::info!(phase = %way.holder.phase, "reboot: {} waits: {waits_for}", way.holder.phase);
        notify::status(&format!("{}: {waits_for}", way.holder.phase));
        way.holder.waits_for = Some(waits_for.to_string());
        way.holder.ready = ready;
        self.write(way).await
    }

    /// Writes the record.
    async fn write(&self, way: &mut Way) -> Result<(), RebootError> {
        way.is_unwritten = true;
        self.assert_ours().await?;
        way.index = self.records.put_holder(&self.id, &way.holder).await?;
        way.is_unwritten = false;
        Ok(())
    }

    /// The store's members, seen from here.
    async fn survey(&self) -> Result<Vec<super::gate::Seen>, RebootError> {
        let addresses = self.host.addresses()?;
        survey(&self.client, &addresses).await.map_err(RebootError::store("ask the store's members"))
    }

    /// Returns when something happens to the watched key. What, is read from the store.
    async fn changes(&self, mut watch: Watch) {
        match watch.next().await {
            Ok(_) => {}
            // What was missed is read; a history that is too short for any watch must not be asked for without pause.
            Err(ClientError::Cleared { .. }) => tokio::time::sleep(self.settings.check_interval).await,
            Err(error) => {
                tracing::warn!("cannot watch: {error}");
                tokio::time::sleep(self.settings.check_interval).await;
            }
        }
    }

    /// Whether somebody still wants this machine to reboot.
    async fn still_wanted(&self) -> Result<bool, RebootError> {
        Ok(self.records.request(&self.id).await?.0.is_some() || self.sign_asks().await?.is_some())
    }
}
