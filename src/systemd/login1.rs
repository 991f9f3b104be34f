//! Client of logind, for reboots, inhibitors and sessions (org.freedesktop.login1(5)).

use std::collections::BTreeSet;
use std::fmt;

use zbus::OwnedObjectPath;

use super::BusError;
use super::bus::{Bus, BusObject};

const MANAGER: BusObject<'static> = BusObject {
    service: "org.freedesktop.login1",
    path: "/org/freedesktop/login1",
    interface: "org.freedesktop.login1.Manager",
};

/// `SD_LOGIND_ROOT_CHECK_INHIBITORS`: makes block inhibitors apply to root too.
const ROOT_CHECK_INHIBITORS: u64 = 1;
/// `SD_LOGIND_KEXEC_REBOOT`: reboots into the loaded kexec kernel.
const KEXEC_REBOOT: u64 = 1 << 1;
/// `SD_LOGIND_SOFT_REBOOT`: restarts only user space.
const SOFT_REBOOT: u64 = 1 << 2;
const UNKNOWN_METHOD: &str = "org.freedesktop.DBus.Error.UnknownMethod";

/// A lock that blocks shutdown (systemd-inhibit(1)).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inhibitor {
    /// Human-readable name of the lock's holder.
    pub who: String,
    /// Human-readable reason for the lock.
    pub why: String,
    pub uid: u32,
    pub pid: u32,
}

impl fmt::Display for Inhibitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { who, why, uid, pid } = self;
        write!(f, "shutdown is inhibited by {who}: {why} (PID {pid}, UID {uid})")
    }
}

/// Reply of `ListInhibitors`: what (joined by `:`), who, why, mode, UID, PID.
type InhibitorRows = Vec<(String, String, String, String, u32, u32)>;

/// Returns the inhibitors that block shutdown. logind handles delay inhibitors itself.
pub async fn shutdown_inhibitors(bus: &Bus) -> Result<Vec<Inhibitor>, BusError> {
    let rows: InhibitorRows = bus.call(MANAGER, "ListInhibitors", &()).await?;
    let blocking = rows.into_iter().filter(|(what, _, _, mode, ..)| blocks_shutdown(what, mode));
    Ok(blocking.map(|(_, who, why, _, uid, pid)| Inhibitor { who, why, uid, pid }).collect())
}

/// Returns whether an inhibitor blocks shutdown. `block-weak` (systemd 257) behaves like the earlier `block`.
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

/// Asks logind to reboot or power off, non-interactively. Needs root or a polkit rule for
/// `org.freedesktop.login1.reboot`.
///
/// Inhibitors are also checked here. Before systemd 257, logind ignores those of the calling user, which is usually
/// root, as for package managers. Before 248 it ignores all inhibitors for root.
///
/// # Errors
/// [`BusError::Refused`]: not permitted, blocked by an inhibitor, or already shutting down.
pub async fn shut_down(bus: &Bus, kind: ShutdownMethod) -> Result<(), BusError> {
    if let Some(inhibitor) = shutdown_inhibitors(bus).await?.first() {
        return Err(BusError::Refused {
            what: "a reboot".into(),
            name: "org.freedesktop.login1.BlockedByInhibitorLock".into(),
            message: inhibitor.to_string(),
        });
    }
    let (method, flags, legacy_method) = match kind {
        ShutdownMethod::Reboot => ("RebootWithFlags", ROOT_CHECK_INHIBITORS, Some("Reboot")),
        ShutdownMethod::SoftReboot => ("RebootWithFlags", ROOT_CHECK_INHIBITORS | SOFT_REBOOT, None),
        ShutdownMethod::Kexec => ("RebootWithFlags", ROOT_CHECK_INHIBITORS | KEXEC_REBOOT, None),
        ShutdownMethod::PowerOff => ("PowerOffWithFlags", ROOT_CHECK_INHIBITORS, Some("PowerOff")),
    };
    match (bus.call(MANAGER, method, &(flags,)).await, legacy_method) {
        (Err(BusError::Refused { name, .. }), Some(legacy_method)) if name == UNKNOWN_METHOD => {
            let interactive = false;
            bus.call(MANAGER, legacy_method, &(interactive,)).await
        }
        (outcome, _) => outcome,
    }
}

/// Reply of `ListSessions`: id, UID, user name, seat, path.
type SessionRows = Vec<(String, u32, String, String, OwnedObjectPath)>;

/// Returns whether a shutdown has been requested. Inhibitors may still be delaying it.
pub async fn is_shutting_down(bus: &Bus) -> Result<bool, BusError> {
    bus.property(MANAGER, "PreparingForShutdown").await
}

/// Returns the logged-in users. Ignores background, greeter and closing sessions.
pub async fn logged_in_users(bus: &Bus) -> Result<BTreeSet<String>, BusError> {
    let sessions: SessionRows = bus.call(MANAGER, "ListSessions", &()).await?;
    let mut users = BTreeSet::new();
    for (.., user, _, path) in sessions {
        let session =
            BusObject { path: path.as_str(), interface: "org.freedesktop.login1.Session", ..MANAGER };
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
    fn only_who_blocks_a_shutdown_holds_a_reboot() {
        assert!(blocks_shutdown("shutdown", "block"));
        assert!(blocks_shutdown("sleep:shutdown:idle", "block"));
        assert!(blocks_shutdown("shutdown", "block-weak"));
        assert!(!blocks_shutdown("shutdown", "delay"));
        assert!(!blocks_shutdown("sleep:idle", "block"));
        assert!(!blocks_shutdown("handle-power-key", "block"));
    }

    #[test]
    fn an_inhibitor_is_told_with_who_and_why() {
        let apt = Inhibitor { who: "apt".into(), why: "upgrade".into(), uid: 0, pid: 7 };
        assert_eq!(apt.to_string(), "shutdown is inhibited by apt: upgrade (PID 7, UID 0)");
    }
}
