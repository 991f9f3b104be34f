//! Turns systemd's D-Bus signals into job results and unit changes.
//!
//! A background task receives systemd's signals and reconnects as needed. It must never block, because that would stall
//! all replies on the connection.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};

use futures_util::{FutureExt, StreamExt, stream};
use tokio::sync::{broadcast, watch};
use zbus::{Connection, MatchRule, MessageStream, OwnedObjectPath};

use muster_base::ids::UnitName;
use muster_base::process;
use muster_base::util::backoff::Backoff;

use super::aliases::UnitAliases;
use super::jobs::JobTracker;
use super::last_exits::LastExits;
use super::path;
use crate::bus::{MANAGER, SYSTEMD_BUS_NAME, call_on_connection};
use crate::{Bus, BusError, JobResult, UNIT_CHANGE_CHANNEL_CAPACITY, UnitChange};

const PROPERTIES_INTERFACE: &str = "org.freedesktop.DBus.Properties";

/// A D-Bus connection with its streams of systemd signals. The streams are opened before any request is sent, so that no
/// signal is missed.
pub(super) struct SystemdSignals {
    pub(super) connection: Connection,
    stream: stream::SelectAll<MessageStream>,
    last_exits: LastExits,
}

impl SystemdSignals {
    pub(super) async fn subscribe(bus: &Bus, last_exits: LastExits) -> Result<Self, BusError> {
        let connection = bus.connection().await?;
        let signal = || MatchRule::builder().msg_type(zbus::message::Type::Signal);
        let rules = [
            signal().sender(SYSTEMD_BUS_NAME).interface(MANAGER.interface).path(MANAGER.path).build(),
            signal()
                .sender(SYSTEMD_BUS_NAME)
                .interface(PROPERTIES_INTERFACE)
                .path_namespace(path::UNIT_OBJECT_PATH_PREFIX)
                .build(),
            signal()
                .sender("org.freedesktop.DBus")
                .interface("org.freedesktop.DBus")
                .member("NameOwnerChanged")
                .add_arg(SYSTEMD_BUS_NAME)
                .build(),
        ];
        let what = "subscribing to systemd's signals";
        let failed = |cause| BusError::Call { what: what.into(), cause };
        let mut all = stream::SelectAll::new();
        for rule in rules {
            let rule = rule.map_err(failed)?;
            let queue = std::num::NonZeroUsize::new(UNIT_CHANGE_CHANNEL_CAPACITY);
            all.push(MessageStream::for_match_rule(rule, &connection, queue).await.map_err(failed)?);
        }
        subscribe(&connection).await?;
        Ok(Self { connection, stream: all, last_exits })
    }
}

/// Calls `Subscribe`, without which systemd sends no signals.
pub(crate) async fn subscribe(connection: &Connection) -> Result<(), BusError> {
    match call_on_connection(connection, MANAGER, "Subscribe", "Subscribe", &()).await {
        Err(BusError::Refused { name, .. }) if name == "org.freedesktop.systemd1.AlreadySubscribed" => Ok(()),
        other => other,
    }
}

/// Receives systemd's D-Bus signals and passes them on as job results and unit changes. Runs forever and reconnects as
/// needed.
pub(super) async fn listen_for_signals(
    bus: Bus,
    first: SystemdSignals,
    connection_sender: watch::Sender<Option<Connection>>,
    jobs: JobTracker,
    aliases: UnitAliases,
    changes: broadcast::Sender<UnitChange>,
    referenced: Arc<Mutex<BTreeSet<UnitName>>>,
) {
    let mut signals = first;
    loop {
        let closed = signals.connection.clone();
        tokio::select! {
            ended = AssertUnwindSafe(forward_signals(&mut signals, &jobs, &aliases, &changes)).catch_unwind() => if ended.is_err() {
                tracing::error!("the listener for systemd's signals panicked; subscribing again");
            },
            () = closed.closed() => {}
        }
        tracing::warn!("lost the connection to the system bus; reconnecting");
        connection_sender.send_replace(None);
        jobs.handle_connection_loss();
        // systemd releases all `RefUnit` references of a client when that client disconnects.
        referenced.lock().expect("unit references lock poisoned").clear();
        let mut backoff = Backoff::default();
        signals = loop {
            match SystemdSignals::subscribe(&bus, signals.last_exits.clone()).await {
                Ok(signals) => break signals,
                Err(error) => tracing::debug!(%error, "cannot reconnect to systemd; retrying"),
            }
            backoff.wait().await;
        };
        tracing::info!("connected to the system bus again");
        connection_sender.send_replace(Some(signals.connection.clone()));
        let _ = changes.send(UnitChange::Everything);
    }
}

/// Passes systemd's signals on as job results and unit changes, until the D-Bus connection closes.
async fn forward_signals(
    signals: &mut SystemdSignals,
    jobs: &JobTracker,
    aliases: &UnitAliases,
    changes: &broadcast::Sender<UnitChange>,
) {
    while let Some(Ok(message)) = signals.stream.next().await {
        let header = message.header();
        let member = header.member().map(|m| m.as_str().to_string()).unwrap_or_default();
        let change = match member.as_str() {
            "JobRemoved" => handle_job_removed(&message, jobs),
            "PropertiesChanged" => {
                let unit = header.path().and_then(|p| path::parse_unit_path(p.as_str()));
                unit.inspect(|unit| signals.last_exits.handle_properties_changed(unit, &message))
                    .map(UnitChange::Unit)
            }
            // The argument is true before a daemon-reload and false after it.
            "Reloading" => {
                matches!(message.body().deserialize(), Ok(false)).then_some(UnitChange::Everything)
            }
            "NameOwnerChanged" => handle_name_owner_changed(&message, signals.connection.clone(), jobs),
            // Our own queries cause UnitNew and UnitRemoved, so reacting to them would loop.
            _ => None,
        };
        if let Some(UnitChange::Unit(unit)) = &change {
            for alias in aliases.aliases_of(unit) {
                let _ = changes.send(UnitChange::Unit(alias));
            }
        }
        if let Some(change) = change {
            // There may be no receivers.
            let _ = changes.send(change);
        }
    }
}

fn handle_job_removed(message: &zbus::Message, jobs: &JobTracker) -> Option<UnitChange> {
    let body = message.body();
    let (_, job, unit, result): (u32, OwnedObjectPath, String, String) = body.deserialize().ok()?;
    jobs.record_result(job.as_str(), JobResult::parse(&result));
    unit.parse().ok().map(UnitChange::Unit)
}

/// Handles systemd leaving or rejoining the bus, as it does when it re-executes.
fn handle_name_owner_changed(
    message: &zbus::Message,
    connection: Connection,
    jobs: &JobTracker,
) -> Option<UnitChange> {
    let body = message.body();
    let (_, _, new): (String, String, String) = body.deserialize().ok()?;
    if new.is_empty() {
        jobs.handle_connection_loss();
        return None;
    }
    // Spawn a task: blocking the signal listener would keep the reply from arriving.
    process::spawn(async move {
        if let Err(error) = subscribe(&connection).await {
            tracing::warn!(%error, "cannot resubscribe to systemd's D-Bus signals after systemd restarted; unit changes may be missed");
        }
    });
    Some(UnitChange::Everything)
}
