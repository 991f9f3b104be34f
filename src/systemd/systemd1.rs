//! The real manager: `org.freedesktop.systemd1` over the system bus.
//!
//! A task of its own listens to systemd's signals for as long as the handle lives, over as many connections as it
//! takes. It must never wait: a stalled listener would hold up every answer on the connection.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::sync::{broadcast, watch};
use tokio_util::task::AbortOnDropHandle;
use zbus::{Connection, DynamicType, MatchRule, MessageStream, OwnedObjectPath, wire::DynamicDeserialize};

use super::aliases::Aliases;
use super::bus::{CALL_TIMEOUT, Object, call_on};
use super::jobs::Jobs;
use super::links::{self, RUNTIME_DIRECTORY};
use super::{
    Bus, BusError, CHANGE_QUEUE, JobResult, Manager, Origin, Queued, SelfReport, Systemd, UnitChange,
    UnitStatus, path,
};
use crate::ids::UnitName;

/// One row of `ListUnitsByNames`: name, description, load, active and sub state, the unit it follows, path, job id,
/// job type, job path.
pub(super) type Row =
    (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

pub(super) const SERVICE: &str = "org.freedesktop.systemd1";
pub(super) const MANAGER: Object<'static> = Object {
    service: SERVICE,
    path: "/org/freedesktop/systemd1",
    interface: "org.freedesktop.systemd1.Manager",
};
pub(super) const UNIT: &str = "org.freedesktop.systemd1.Unit";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";

/// Pauses between attempts to reach the bus again.
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MOST: Duration = Duration::from_secs(5);

pub(super) struct Systemd1 {
    pub(super) bus: Bus,
    pub(super) aliases: Aliases,
    jobs: Jobs,
    /// The connection whose signals are listened to; jobs are asked for over no other.
    heard: watch::Receiver<Option<Connection>>,
    changes: broadcast::Sender<UnitChange>,
    /// Units that systemd keeps in memory for us, with how their last run went: by itself it forgets those that have ended.
    kept: Mutex<BTreeSet<UnitName>>,
    _listener: AbortOnDropHandle<()>,
}

/// Connects to systemd over `bus` and listens to it from now on. Must be called inside a tokio runtime.
///
/// # Errors
/// The bus or systemd cannot be reached. Once connected, the handle repairs its connection by itself.
pub async fn connect(bus: Bus) -> Result<Systemd, BusError> {
    let jobs = Jobs::default();
    let (changes, _) = broadcast::channel(CHANGE_QUEUE);
    let first = Signals::subscribe(&bus).await?;
    let (hear, heard) = watch::channel(Some(first.connection.clone()));
    let aliases = Aliases::default();
    let listener = listen(bus.clone(), first, hear, jobs.clone(), aliases.clone(), changes.clone());
    let listener = AbortOnDropHandle::new(tokio::spawn(listener));
    let kept = Mutex::default();
    Ok(Systemd::new(Systemd1 { bus, aliases, jobs, heard, changes, kept, _listener: listener }))
}

/// The system's state, for those who want to know nothing else: see [`Manager::system_state`].
///
/// # Errors
/// The bus or systemd cannot be reached.
pub async fn system_state(bus: &Bus) -> Result<String, BusError> {
    bus.property(MANAGER, "SystemState").await
}

/// systemd's version.
///
/// # Errors
/// The bus or systemd cannot be reached.
pub async fn version(bus: &Bus) -> Result<u32, BusError> {
    let text: String = bus.property(MANAGER, "Version").await?;
    // Such as `252.39-1~deb12u2`, or `v257`.
    let digits = text.trim_start_matches('v').split(|digit: char| !digit.is_ascii_digit()).next();
    Ok(digits.and_then(|digits| digits.parse().ok()).unwrap_or_default())
}

/// Returns the names in `units` that are active. The names must be valid and may be aliases.
///
/// # Errors
/// The bus or systemd cannot be reached.
pub async fn active(bus: &Bus, units: &[&str]) -> Result<BTreeSet<String>, BusError> {
    let rows: Vec<Row> = bus.call(MANAGER, "ListUnitsByNames", &units).await?;
    let active = units.iter().zip(rows).filter(|(_, (_, _, _, state, ..))| state == "active");
    Ok(active.map(|(name, _)| name.to_string()).collect())
}

/// What one connection says, subscribed to before it is asked for anything.
struct Signals {
    connection: Connection,
    stream: stream::SelectAll<MessageStream>,
}

impl Signals {
    async fn subscribe(bus: &Bus) -> Result<Self, BusError> {
        let connection = bus.connection().await?;
        let signal = || MatchRule::builder().msg_type(zbus::message::Type::Signal);
        let rules = [
            signal().sender(SERVICE).interface(MANAGER.interface).path(MANAGER.path).build(),
            signal().sender(SERVICE).interface(PROPERTIES).path_namespace(path::UNIT_PREFIX).build(),
            signal()
                .sender("org.freedesktop.DBus")
                .interface("org.freedesktop.DBus")
                .member("NameOwnerChanged")
                .add_arg(SERVICE)
                .build(),
        ];
        let what = "subscribing to systemd's signals";
        let failed = |cause| BusError::Call { what: what.into(), cause };
        let mut all = stream::SelectAll::new();
        for rule in rules {
            let rule = rule.map_err(failed)?;
            let queue = std::num::NonZeroUsize::new(CHANGE_QUEUE);
            all.push(MessageStream::for_match_rule(rule, &connection, queue).await.map_err(failed)?);
        }
        subscribe(&connection).await?;
        Ok(Self { connection, stream: all })
    }
}

/// Asks systemd to send signals to this connection at all.
pub(super) async fn subscribe(connection: &Connection) -> Result<(), BusError> {
    match call_on(connection, MANAGER, "Subscribe", "Subscribe", &()).await {
        Err(BusError::Refused { name, .. }) if name == "org.freedesktop.systemd1.AlreadySubscribed" => Ok(()),
        other => other,
    }
}

/// Hands signals on, over one connection after the other, for ever.
async fn listen(
    bus: Bus,
    first: Signals,
    hear: watch::Sender<Option<Connection>>,
    jobs: Jobs,
    aliases: Aliases,
    changes: broadcast::Sender<UnitChange>,
) {
    let mut signals = first;
    loop {
        let closed = signals.connection.clone();
        tokio::select! {
            ended = AssertUnwindSafe(relay(&mut signals, &jobs, &aliases, &changes)).catch_unwind() => if ended.is_err() {
                tracing::error!("the listener for systemd's signals panicked; subscribing again");
            },
            () = closed.closed() => {}
        }
        tracing::warn!("lost the connection to the system bus");
        hear.send_replace(None);
        jobs.lose_all();
        let mut pause = RETRY_FIRST;
        signals = loop {
            match Signals::subscribe(&bus).await {
                Ok(signals) => break signals,
                Err(error) => tracing::debug!(%error, "no connection to systemd yet"),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MOST);
        };
        tracing::info!("connected to the system bus again");
        hear.send_replace(Some(signals.connection.clone()));
        let _ = changes.send(UnitChange::Everything);
    }
}

/// Hands one connection's signals on until its stream ends.
async fn relay(
    signals: &mut Signals,
    jobs: &Jobs,
    aliases: &Aliases,
    changes: &broadcast::Sender<UnitChange>,
) {
    while let Some(Ok(message)) = signals.stream.next().await {
        let header = message.header();
        let member = header.member().map(|m| m.as_str().to_string()).unwrap_or_default();
        let change = match member.as_str() {
            "JobRemoved" => job_removed(&message, jobs),
            "PropertiesChanged" => {
                header.path().and_then(|p| path::unit_of(p.as_str())).map(UnitChange::Unit)
            }
            // Sent with true before and with false after all unit files are read again.
            "Reloading" => {
                matches!(message.body().deserialize(), Ok(false)).then_some(UnitChange::Everything)
            }
            "NameOwnerChanged" => owner_changed(&message, signals.connection.clone(), jobs),
            // UnitNew and UnitRemoved come of our own questions too: heeding them would never end.
            _ => None,
        };
        if let Some(UnitChange::Unit(unit)) = &change {
            aliases.of(unit).into_iter().for_each(|alias| drop(changes.send(UnitChange::Unit(alias))));
        }
        if let Some(change) = change {
            // Nobody may be listening at the moment.
            let _ = changes.send(change);
        }
    }
}

fn job_removed(message: &zbus::Message, jobs: &Jobs) -> Option<UnitChange> {
    let body = message.body();
    let (_, job, unit, result): (u32, OwnedObjectPath, String, String) = body.deserialize().ok()?;
    jobs.ended(job.as_str(), JobResult::parse(&result));
    unit.parse().ok().map(UnitChange::Unit)
}

/// systemd left the bus or came (back) to it, as it does when it re-executes itself.
fn owner_changed(message: &zbus::Message, connection: Connection, jobs: &Jobs) -> Option<UnitChange> {
    let body = message.body();
    let (_, _, new): (String, String, String) = body.deserialize().ok()?;
    if new.is_empty() {
        jobs.lose_all();
        return None;
    }
    // In a task: waiting for the answer here would keep it from arriving.
    tokio::spawn(async move {
        if let Err(error) = subscribe(&connection).await {
            tracing::warn!(%error, "systemd is back on the bus but does not take the subscription");
        }
    });
    Some(UnitChange::Everything)
}

impl Systemd1 {
    pub(super) async fn ask<B, R>(&self, method: &str, about: &str, body: &B) -> Result<R, BusError>
    where
        B: serde::Serialize + DynamicType,
        R: for<'d> DynamicDeserialize<'d>,
    {
        let what = format!("{method} {about}");
        let connection = self.connection().await.ok_or_else(|| BusError::Lost { what: what.clone() })?;
        call_on(&connection, MANAGER, method, what.trim_end(), body).await
    }

    /// A connection that is listened to; waits a while for one.
    async fn connection(&self) -> Option<Connection> {
        let mut heard = self.heard.clone();
        let ready = tokio::time::timeout(CALL_TIMEOUT, heard.wait_for(Option::is_some)).await;
        ready.ok()?.ok()?.clone()
    }

    async fn job(&self, method: &str, unit: &UnitName, queued: Queued<'_>) -> Result<JobResult, BusError> {
        let era = self.jobs.era();
        let body = (unit.as_str(), "replace");
        let job: OwnedObjectPath = self.ask(method, unit.as_str(), &body).await?;
        queued();
        let ended = self.jobs.result_of(job.as_str(), era);
        ended.await.ok_or_else(|| BusError::Lost { what: format!("{method} {unit}") })
    }

    /// Has systemd remember how a unit fares, as long as this connection lives. Without that only less is known of it.
    async fn keep(&self, unit: &UnitName) {
        if self.kept.lock().expect("kept units lock poisoned").insert(unit.clone())
            && let Err(error) = self.ask::<_, ()>("RefUnit", unit.as_str(), &unit.as_str()).await
        {
            tracing::debug!(%unit, %error, "systemd may forget it");
            self.kept.lock().expect("kept units lock poisoned").remove(unit);
        }
    }

    /// The reverse.
    async fn let_go(&self, unit: &UnitName) {
        if self.kept.lock().expect("kept units lock poisoned").remove(unit) {
            // Another connection may have had it, which is gone.
            let _ = self.ask::<_, ()>("UnrefUnit", unit.as_str(), &unit.as_str()).await;
        }
    }

    /// Loads a unit and reads properties that all kinds of units have.
    async fn loaded(&self, unit: &UnitName) -> Result<OwnedObjectPath, BusError> {
        self.ask("LoadUnit", unit.as_str(), &unit.as_str()).await
    }

    async fn origin(&self, unit: &UnitName) -> Result<Origin, BusError> {
        let nothing = || {
            let (id, load, active) = (unit.to_string(), "not-found".into(), "inactive".into());
            Ok(Origin { id, load, fragment: String::new(), active })
        };
        if unit.is_template() {
            return nothing();
        }
        let path = match self.loaded(unit).await {
            Ok(path) => path,
            Err(error) if error.is_no_such_unit() => return nothing(),
            Err(error) => return Err(error),
        };
        let object = Object { service: SERVICE, path: path.as_str(), interface: UNIT };
        let (id, load, fragment, active) = tokio::try_join!(
            self.bus.property(object, "Id"),
            self.bus.property(object, "LoadState"),
            self.bus.property(object, "FragmentPath"),
            self.bus.property(object, "ActiveState"),
        )?;
        Ok(Origin { id, load, fragment, active })
    }
}

pub(super) fn names(units: &[UnitName]) -> Vec<&str> {
    units.iter().map(UnitName::as_str).collect()
}

/// Reply of `EnableUnitFiles`: kind of change, file, link target.
type FileChanges = Vec<(String, String, String)>;

impl Manager for Systemd1 {
    fn start<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: Queued<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>> {
        async move {
            self.keep(unit).await;
            self.job("StartUnit", unit, queued).await
        }
        .boxed()
    }

    fn restart<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: Queued<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>> {
        self.job("RestartUnit", unit, queued).boxed()
    }

    fn reload_unit<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>> {
        self.job("ReloadUnit", unit, &|| {}).boxed()
    }

    fn stop<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>> {
        async move {
            match self.job("StopUnit", unit, &|| {}).await {
                Err(error) if error.is_no_such_unit() => Ok(JobResult::Done),
                other => other,
            }
        }
        .boxed()
    }

    fn last_lines<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Vec<String>> {
        super::journal::last_lines(unit).boxed()
    }

    fn enable<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            let paths: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
            let about = paths.join(" ");
            // Over nothing that is there.
            let (_, changes): (bool, FileChanges) =
                self.ask("EnableUnitFiles", &about, &(&paths, true, false)).await?;
            changes.iter().filter(|(kind, ..)| kind == "symlink").try_for_each(|(_, link, target)| {
                links::correct(Path::new(RUNTIME_DIRECTORY), files, Path::new(link), Path::new(target))
            })
        }
        .boxed()
    }

    fn link<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>> {
        async move { files.iter().try_for_each(|file| links::create(Path::new(RUNTIME_DIRECTORY), file)) }
            .boxed()
    }

    fn unlink<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            links::remove(Path::new(RUNTIME_DIRECTORY), units)?;
            futures_util::future::join_all(units.iter().map(|unit| self.let_go(unit))).await;
            Ok(())
        }
        .boxed()
    }

    fn reload(&self) -> BoxFuture<'_, Result<(), BusError>> {
        self.ask("Reload", "", &()).boxed()
    }

    fn reset_failed<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            if unit.is_template() {
                return Ok(());
            }
            match self.ask("ResetFailedUnit", unit.as_str(), &unit.as_str()).await {
                Err(error) if error.is_no_such_unit() => Ok(()),
                other => other,
            }
        }
        .boxed()
    }

    fn status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>> {
        async move {
            let (mut all, rows) = self.rows(units).await?;
            let details = rows.into_iter().map(|row| self.detailed(row));
            all.extend(futures_util::future::try_join_all(details).await?.into_iter().flatten());
            Ok(all)
        }
        .boxed()
    }

    fn self_report<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<SelfReport, BusError>> {
        async move {
            let path = self.loaded(unit).await?;
            let interface = "org.freedesktop.systemd1.Service";
            let service = Object { service: SERVICE, path: path.as_str(), interface };
            let (watchdog_us, watchdog_limit_us, status) = tokio::try_join!(
                self.bus.property(service, "WatchdogTimestampMonotonic"),
                self.bus.property(service, "WatchdogUSec"),
                self.bus.property(service, "StatusText"),
            )?;
            // Later versions say so of one that has none.
            let watchdog_limit_us = if watchdog_limit_us == u64::MAX { 0 } else { watchdog_limit_us };
            Ok(SelfReport { watchdog_us, watchdog_limit_us, status })
        }
        .boxed()
    }

    fn brief_status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>> {
        async move {
            let (mut all, rows) = self.rows(units).await?;
            all.extend(rows.into_iter().filter_map(|(name, _, load, active, sub, ..)| {
                Some(UnitStatus { load, active, sub, ..UnitStatus::nothing(name.parse().ok()?) })
            }));
            Ok(all)
        }
        .boxed()
    }

    fn origins<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<Origin>, BusError>> {
        futures_util::future::try_join_all(units.iter().map(|unit| self.origin(unit))).boxed()
    }

    fn unit_path(&self) -> BoxFuture<'_, Result<Vec<PathBuf>, BusError>> {
        async move {
            let folders: Vec<String> = self.bus.property(MANAGER, "UnitPath").await?;
            Ok(folders.into_iter().map(PathBuf::from).collect())
        }
        .boxed()
    }

    fn unread<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitName>, BusError>> {
        async move {
            // Of most of those that have gone nothing is left to ask about.
            let (_, rows) = self.rows(units).await?;
            let there = rows.into_iter().filter(|(_, _, load, ..)| load != "not-found");
            let told = there.map(|(name, .., path, _, _, _)| async move {
                let object = Object { service: SERVICE, path: path.as_str(), interface: UNIT };
                let unread: bool = self.bus.property(object, "NeedDaemonReload").await?;
                Ok::<_, BusError>(name.parse().ok().filter(|_| unread))
            });
            Ok(futures_util::future::try_join_all(told).await?.into_iter().flatten().collect())
        }
        .boxed()
    }

    fn system_state(&self) -> BoxFuture<'_, Result<String, BusError>> {
        system_state(&self.bus).boxed()
    }

    fn changes(&self) -> broadcast::Receiver<UnitChange> {
        self.changes.subscribe()
    }
}
