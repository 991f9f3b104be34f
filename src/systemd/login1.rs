//! Client of logind, for reboots, inhibitors and sessions (org.freedesktop.login1(5)).

use std::collections::BTreeSet;
use std::fmt;

use zbus::OwnedObjectPath;

use muster_model::records::reboot::RebootMethod;

use super::BusError;
use super::bus::{Bus, BusObject};

const LOGIND_MANAGER: BusObject<'static> = BusObject {
    service: "org.freedesktop.login1",
    path: "/org/freedesktop/login1",
    interface: "org.freedesktop.login1.Manager",
};

/// `SD_LOGIND_ROOT_CHECK_INHIBITORS`: makes block inhibitors apply to root too.
const ROOT_CHECK_INHIBITORS_FLAG: u64 = 1;
/// `SD_LOGIND_KEXEC_REBOOT`: reboots into the loaded kexec kernel.
const KEXEC_REBOOT: u64 = 1 << 1;
/// `SD_LOGIND_SOFT_REBOOT`: restarts only user space.
const SOFT_REBOOT: u64 = 1 << 2;
const UNKNOWN_METHOD_ERROR: &str = "org.freedesktop.DBus.Error.UnknownMethod";

/// A lock that blocks shutdown (systemd-inhibit(1)).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inhibitor {
    /// Human-readable name of the lock's holder.
    pub holder: String,
    /// Human-readable reason for the lock.
    pub reason: String,
    pub uid: u32,
    pub pid: u32,
}

impl fmt::Display for Inhibitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { holder, reason, uid, pid } = self;
        write!(f, "shutdown is inhibited by {holder}: {reason} (PID {pid}, UID {uid})")
    }
}

/// Reply of logind's `ListInhibitors`. Each row has the inhibited operations (separated by `:`), the holder's name, the
/// reason, the mode, the UID and the PID.
type InhibitorRows = Vec<(String, String, String, String, u32, u32)>;

/// Returns the inhibitors that block shutdown. logind handles delay inhibitors itself.
pub async fn shutdown_inhibitors(bus: &Bus) -> Result<Vec<Inhibitor>, BusError> {
    let rows: InhibitorRows = bus.call(LOGIND_MANAGER, "ListInhibitors", &()).await?;
    let blocking = rows.into_iter().filter(|(what, _, _, mode, ..)| blocks_shutdown(what, mode));
    Ok(blocking.map(|(_, holder, reason, _, uid, pid)| Inhibitor { holder, reason, uid, pid }).collect())
}

/// Returns whether an inhibitor blocks shutdown. Both the mode `block` and the mode `block-weak`, added in systemd 257,
/// count as blocking.
fn blocks_shutdown(what: &str, mode: &str) -> bool {
    matches!(mode, "block" | "block-weak") && what.split(':').any(|what| what == "shutdown")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownMethod {
    Reboot,
    /// Restarts only user space (systemd 254 and later).
    SoftReboot,
    /// Reboots into the loaded kexec kernel.
    Kexec,
    PowerOff,
}

impl From<RebootMethod> for ShutdownMethod {
    fn from(method: RebootMethod) -> Self {
        match method {
            RebootMethod::SoftReboot => Self::SoftReboot,
            RebootMethod::Kexec => Self::Kexec,
            RebootMethod::PowerOff => Self::PowerOff,
            // `Command` never goes through logind.
            RebootMethod::Reboot | RebootMethod::Command => Self::Reboot,
        }
    }
}

/// Asks logind to reboot or power off, non-interactively. Needs root or a polkit rule for
/// `org.freedesktop.login1.reboot`.
///
/// This function checks the shutdown inhibitors itself, because logind may ignore them. Before systemd 257, logind
/// ignores inhibitors held by the calling user, and package managers also run as root. Before systemd 248, it ignores
/// all inhibitors if root calls.
///
/// # Errors
/// Returns [`BusError::Refused`] if permission is denied, an inhibitor blocks the shutdown, or a shutdown is already in
/// progress.
pub async fn shut_down(bus: &Bus, kind: ShutdownMethod) -> Result<(), BusError> {
    if let Some(inhibitor) = shutdown_inhibitors(bus).await?.first() {
        return Err(BusError::Refused {
            what: "a reboot".into(),
            name: "org.freedesktop.login1.BlockedByInhibitorLock".into(),
            message: inhibitor.to_string(),
        });
    }
    let (method, flags, legacy_method) = match kind {
        ShutdownMethod::Reboot => ("RebootWithFlags", ROOT_CHECK_INHIBITORS_FLAG, Some("Reboot")),
        ShutdownMethod::SoftReboot => ("RebootWithFlags", ROOT_CHECK_INHIBITORS_FLAG | SOFT_REBOOT, None),
        ShutdownMethod::Kexec => ("RebootWithFlags", ROOT_CHECK_INHIBITORS_FLAG | KEXEC_REBOOT, None),
        ShutdownMethod::PowerOff => ("PowerOffWithFlags", ROOT_CHECK_INHIBITORS_FLAG, Some("PowerOff")),
    };
    match (bus.call(LOGIND_MANAGER, method, &(flags,)).await, legacy_method) {
        (Err(BusError::Refused { name, .. }), Some(legacy_method)) if name == UNKNOWN_METHOD_ERROR => {
            let interactive = false;
            bus.call(LOGIND_MANAGER, legacy_method, &(interactive,)).await
        }
        (outcome, _) => outcome,
    }
}

/// Reply of `ListSessions`: id, UID, user name, seat, path.
type SessionRows = Vec<(String, u32, String, String, OwnedObjectPath)>;

/// Returns whether a shutdown has been requested. Inhibitors may still be delaying it.
pub async fn is_shutting_down(bus: &Bus) -> Result<bool, BusError> {
    bus.property(LOGIND_MANAGER, "PreparingForShutdown").await
}

/// Returns the logged-in users. Ignores background, greeter and closing sessions.
pub async fn logged_in_users(bus: &Bus) -> Result<BTreeSet<String>, BusError> {
    let sessions: SessionRows = bus.call(LOGIND_MANAGER, "ListSessions", &()).await?;
    let mut users = BTreeSet::new();
    for (.., user, _, path) in sessions {
        let session =
            BusObject { path: path.as_str(), interface: "org.freedesktop.login1.Session", ..LOGIND_MANAGER };
        // A session that has just ended has no properties.
        let class: String = bus.property(session, "Class").await.unwrap_or_default();
        let state: String = bus.property(session, "State").await.unwrap_or_default();
        if class.starts_with("user") && state != "closing" {
            users.insert(user);
        }
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocking_shutdown_inhibitors_count() {
        assert!(blocks_shutdown("shutdown", "block"));
        assert!(blocks_shutdown("sleep:shutdown:idle", "block"));
        assert!(blocks_shutdown("shutdown", "block-weak"));
        assert!(!blocks_shutdown("shutdown", "delay"));
        assert!(!blocks_shutdown("sleep:idle", "block"));
        assert!(!blocks_shutdown("handle-power-key", "block"));
    }

    #[test]
    fn inhibitor_displays_owner_and_reason() {
        let apt = Inhibitor { holder: "apt".into(), reason: "upgrade".into(), uid: 0, pid: 7 };
        assert_eq!(apt.to_string(), "shutdown is inhibited by apt: upgrade (PID 7, UID 0)");
    }
}
