//! Records of the reboot coordinator: requests, pauses, and the progress of each reboot.

mod blocker;
mod group;
mod rebootd_info;

pub use blocker::{BlockerKind, RebootBlocker};
pub use group::{
    RebootGroup, group_flag, is_queue_outline_key, parse_group_from_key, parse_reboot_record_key,
    parse_reboot_request_key, parse_rebootd_info_key,
};
pub use rebootd_info::{PendingManualReboot, PolicyStatus, RebootSchedule, RebootdInfo};

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use crate::RecordTime;
use crate::bounded::{self, bounded_records};

/// Phases of a reboot, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RebootPhase {
    /// No reboot is pending. Stored as the absence of a record.
    #[default]
    Idle,
    WaitingForWindow,
    WaitingForLock,
    /// The machine holds the lock, and its units are moving to other machines.
    Draining,
    /// The machine is shutting down, or is about to ask logind to do so.
    Leaving,
    /// The machine has booted again.
    Back,
    /// The machine is waiting for its health checks to pass.
    Checking,
    /// The machine is healthy and is releasing the lock.
    Releasing,
}

/// `/muster/reboot/GROUP/holders/ID`: a reboot in progress. Written before the lock is acquired and removed after its
/// release, so that a restarted rebootd can resume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RebootRecord {
    /// Time at which the reboot was first requested.
    pub since: RecordTime,
    /// Kernel boot id when the record was written. A different current id means that the machine has rebooted.
    pub boot_id: String,
    /// Human-readable reason.
    pub reason: String,
    pub phase: RebootPhase,
    /// systemd's system state before the reboot, such as `running` or `degraded`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "system_before")]
    pub system_state_before: Option<String>,
    /// Id of the store's member on this machine, if it runs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "member")]
    pub store_member_id: Option<String>,
    /// Store index of the reboot request that this reboot handles. A request with a higher index causes another reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_index: Option<u64>,
    /// The reboot triggers, such as `/run/reboot-required`, that were active at shutdown. A trigger that is unchanged
    /// after the reboot does not cause another reboot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "signs")]
    pub triggers: Vec<TriggerFingerprint>,
    /// Host name of the machine. It is stored here because the machine's info record expires while the machine is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::bounded::optional_hostname")]
    pub hostname: Option<String>,
    /// Whether rebootd itself acquired the reboot lock, or is about to. rebootd never releases a lock that a user or
    /// another client took for this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub took_lock: bool,
    /// Whether the reboot began with a slot that a user or another client took for this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub external_lock: bool,
    /// Human-readable description of what blocks the reboot, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "waits_for")]
    pub blocked_by: Option<String>,
    /// Kind of `blocked_by`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker_kind: Option<BlockerKind>,
    /// Method used to reboot the machine; `None` until it is chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<RebootMethod>,
    /// systemd's userspace start time when this record was written. If systemd now reports another value, the machine
    /// has rebooted. Unlike the boot id, this value also changes with a soft-reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "userspace")]
    pub userspace_started_at: Option<u64>,
    /// Time at which the shutdown began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "left")]
    pub shutdown_started_at: Option<RecordTime>,
    /// Store index at which this record entered the `leaving` phase. Among machines in that phase, the lowest index
    /// shuts down first.
    ///
    /// The index is known only after that write, so the next write fills it in.
    /// The index is kept for the health check, which ignores the reports of an agent that registered earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving_index: Option<u64>,
    /// Whether an update agent requested this reboot through the FleetLock protocol. That agent then reboots the machine
    /// itself, once `checks_passed` is set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "fleetlock")]
    pub via_fleetlock: bool,
    /// Whether the reboot may start outside the reboot windows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "now")]
    pub ignore_windows: bool,
    /// Units move to other machines before the shutdown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "drains")]
    pub drains_units: bool,
    /// The copies that are still on the machine must leave service discovery; see [`crate::withdrawal`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaves_discovery: bool,
    /// Units that were serving on the machine when its drain began, and have not served elsewhere since. The reboot ends
    /// only when they serve again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub interrupted_units: BTreeSet<UnitName>,
    /// Services of the host that ran after the drain and the hooks, although nothing starts them at boot.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unenabled_services: BTreeSet<UnitName>,
    /// Services and containers of the host that ran after the drain and the hooks, and must run after the reboot.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub host_services: BTreeSet<UnitName>,
    /// Whether the machine failed to become healthy in time. No other machine in the group reboots until this one
    /// recovers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "stuck")]
    pub health_timed_out: bool,
    /// Whether all checks before the reboot have passed. The machine may still be waiting for the reboot lock, or for a
    /// FleetLock client to perform the reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "ready")]
    pub checks_passed: bool,
    /// Whether the hooks in `pre-reboot.d` were started during this boot. If so, the hooks in `post-reboot.d` must run
    /// even if the reboot is aborted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pre_hooks_started: bool,
    /// Time at which `pre-reboot.d` or the installation last began. Both may stop services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation_started_at: Option<RecordTime>,
    /// Why `pre-reboot.d` failed when it last ran. Unlike `blocked_by`, it lasts through the next attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_hook_failure: Option<String>,
    /// Whether the machine has rebooted since this record was created, with or without the reboot lock. Version 0.1 never
    /// sets it, so use [`Self::has_rebooted`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebooted: bool,
    /// Set if a patch rollout has requested this reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub patch: Option<PatchStep>,
}

bounded_records!(RebootRecord);

/// Progress of an installation within a reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PatchStep {
    Requested,
    /// The installation has begun. It lasts until the phase `draining` ends.
    Installing,
    /// The machine goes to its health checks without a reboot.
    RebootSkipped,
}

impl RebootRecord {
    pub fn new(since: RecordTime, boot_id: String, reason: String) -> Self {
        Self {
            since,
            boot_id,
            reason,
            phase: RebootPhase::Idle,
            system_state_before: None,
            store_member_id: None,
            request_index: None,
            triggers: Vec::new(),
            hostname: None,
            took_lock: false,
            external_lock: false,
            blocked_by: None,
            blocker_kind: None,
            method: None,
            userspace_started_at: None,
            shutdown_started_at: None,
            leaving_index: None,
            via_fleetlock: false,
            ignore_windows: false,
            drains_units: false,
            leaves_discovery: false,
            interrupted_units: BTreeSet::new(),
            unenabled_services: BTreeSet::new(),
            host_services: BTreeSet::new(),
            health_timed_out: false,
            checks_passed: false,
            pre_hooks_started: false,
            preparation_started_at: None,
            pre_hook_failure: None,
            rebooted: false,
            patch: None,
        }
    }

    pub fn is_installing(&self) -> bool {
        self.phase == RebootPhase::Draining && self.patch == Some(PatchStep::Installing)
    }

    /// Returns the phase as users see it.
    pub fn phase_name(&self) -> String {
        if self.is_installing() { "installing".into() } else { self.phase.to_string() }
    }

    pub fn blocker(&self) -> Option<RebootBlocker> {
        let text = self.blocked_by.clone()?;
        let kind = self.blocker_kind.unwrap_or(BlockerKind::Other);
        Some(RebootBlocker { kind, text })
    }

    pub fn set_blocker(&mut self, blocker: Option<RebootBlocker>) {
        (self.blocker_kind, self.blocked_by) = blocker.map(|it| (it.kind, it.text)).unzip();
    }

    /// Returns whether the reboot has happened. The phase `releasing` follows both a reboot and a cancellation.
    pub fn has_rebooted(&self) -> bool {
        match self.phase {
            RebootPhase::Back | RebootPhase::Checking => {
                self.rebooted || self.patch != Some(PatchStep::RebootSkipped)
            }
            RebootPhase::Releasing => self.rebooted || self.shutdown_started_at.is_some(),
            _ => false,
        }
    }

    /// Returns whether the reboot had a slot of the lock that has since been released, as by `muster reboot unlock`.
    /// Other machines then no longer wait for this one's health checks.
    pub fn is_unlocked(&self, holds_lock: bool) -> bool {
        (self.took_lock || self.external_lock) && !holds_lock
    }

    /// Returns whether units must currently move off the machine for this reboot.
    pub fn evicts_units(&self) -> bool {
        self.drains_units && matches!(self.phase, RebootPhase::Draining | RebootPhase::Leaving)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RebootMethod {
    Reboot,
    /// Restarts only userspace (systemd 254 and later).
    SoftReboot,
    /// Boots the loaded kernel directly, skipping the firmware.
    Kexec,
    PowerOff,
    /// Runs the configured `method_command`.
    Command,
}

impl fmt::Display for RebootMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Reboot => "reboot",
            Self::SoftReboot => "soft-reboot",
            Self::Kexec => "kexec",
            Self::PowerOff => "power-off",
            Self::Command => "command",
        })
    }
}

/// Suspends reboots for a group (`/muster/reboot/GROUP/pause`) or one machine (`/muster/reboot/GROUP/pauses/ID`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootPause {
    pub since: RecordTime,
    /// Human-readable reason.
    pub reason: String,
    /// Time at which the pause ends, or `None` for an indefinite pause. The store key has a matching TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<RecordTime>,
}

/// `/muster/reboot/GROUP/requests/ID`: a request to reboot one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RebootRequest {
    /// Time of the request, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<RecordTime>,
    /// Human-readable reason.
    pub reason: String,
    /// Whether the reboot may start outside the reboot windows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "now")]
    pub ignore_windows: bool,
    /// The request comes from a FleetLock client, which performs the reboot itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "fleetlock")]
    pub via_fleetlock: bool,
    /// The machine installs a patch rollout's updates after its drain, and reboots only if they need it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub patch: bool,
    /// The host's services that the user has agreed to lose.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_losses: BTreeSet<UnitName>,
}

bounded_records!(RebootRequest);

/// Number of seconds for which it is normal that rebootd has not picked up a request.
pub const REQUEST_PICKUP_GRACE_SECONDS: u64 = 10;

/// Record of a machine's last automatic reboot, stored at `/muster/reboot/GROUP/answered/ID`. It prevents a reboot loop
/// if a trigger, such as the file `/run/reboot-required`, still exists after the reboot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct HandledTriggers {
    /// Kernel boot id that the machine had after its last automatic reboot.
    pub boot_id: String,
    /// Time at which the machine became healthy after its last automatic reboot.
    pub since: RecordTime,
    /// Reboot triggers, such as the file `/run/reboot-required`, that the reboot did not clear.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "left")]
    pub still_active: Vec<TriggerFingerprint>,
    /// Human-readable reason why rebootd is ignoring a reboot trigger, such as the file `/run/reboot-required`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "says")]
    pub ignore_reason: Option<String>,
    /// Times of the automatic reboots that a trigger file or command caused in the last 24 hours.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "times")]
    pub recent_reboot_times: Vec<RecordTime>,
}

bounded_records!(HandledTriggers);

/// Identifies one occurrence of a reboot trigger, so that it causes only one reboot. A trigger is a file such as
/// `/run/reboot-required`, a check command or a scheduled time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TriggerFingerprint {
    /// Hex SHA-1 of the trigger's command line, its calendar expression, or its file's path and first bytes.
    #[serde(rename = "content")]
    pub content_hash: String,
    /// Modification time of a trigger file, or due time of a scheduled reboot, in nanoseconds since 1970. It is 0 for a
    /// trigger command.
    #[serde(rename = "modified")]
    pub mtime_nanos: i64,
}

impl RebootRequest {
    /// Parses a stored request. Text that does not start with `{` is taken as a handwritten reason.
    pub fn parse(text: &str) -> Result<Self, serde_json::Error> {
        if text.trim_start().starts_with('{') {
            serde_json::from_str(text)
        } else {
            Ok(Self { reason: bounded::line(text.trim(), bounded::MAX_TEXT_BYTES).into(), ..Self::default() })
        }
    }
}

impl fmt::Display for RebootPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Idle => "idle",
            Self::WaitingForWindow => "waiting-for-window",
            Self::WaitingForLock => "waiting-for-lock",
            Self::Draining => "draining",
            Self::Leaving => "leaving",
            Self::Back => "back",
            Self::Checking => "checking",
            Self::Releasing => "releasing",
        })
    }
}

/// Parses the JSON value of a reboot lock and returns the machines that hold the lock. Returns an empty list if the JSON
/// is invalid.
pub fn lock_holders(document: &str) -> Vec<MachineId> {
    let document: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    let ids = document["holders"].as_array().into_iter().flatten().filter_map(serde_json::Value::as_str);
    ids.filter_map(|id| id.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(text: &str) -> RebootGroup {
        text.parse().unwrap()
    }

    #[test]
    fn default_group_uses_the_locksmith_key() {
        assert_eq!(RebootGroup::default().semaphore_key(), "/coreos.com/updateengine/rebootlock/semaphore");
        assert_eq!(RebootGroup::default(), group("default"));
    }

    #[test]
    fn group_names_are_escaped_as_in_a_query() {
        assert_eq!(
            group("web servers/a~b").semaphore_key(),
            "/coreos.com/updateengine/rebootlock/groups/web+servers%2Fa~b/semaphore"
        );
        assert_eq!(group("a/b").requests_dir(), "/muster/reboot/a%2Fb/requests");
        let id: MachineId = "m1".parse().unwrap();
        assert_eq!(parse_reboot_record_key(&group("a/b").record_key(&id)), Some(id.clone()));
        assert_eq!(parse_reboot_record_key(&group("a/b").request_key(&id)), None);
        for name in ["default", "a/b c=d&e%f+g"] {
            assert_eq!(parse_group_from_key(&group(name).record_key(&id)), Some(group(name)));
        }
        assert_eq!(parse_group_from_key("/muster/reboot"), None);
    }

    #[test]
    fn invalid_group_names_are_rejected() {
        for bad in ["", ".", ".."] {
            assert!(bad.parse::<RebootGroup>().is_err(), "{bad:?} was accepted");
        }
        assert!("x".repeat(129).parse::<RebootGroup>().is_err());
    }

    #[test]
    fn record_round_trips_without_unset_fields() {
        let text =
            r#"{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"kernel","phase":"waiting-for-lock"}"#;
        let holder: RebootRecord = serde_json::from_str(text).unwrap();
        assert_eq!(holder.phase, RebootPhase::WaitingForLock);
        assert!(!holder.took_lock);
        assert_eq!(serde_json::to_string(&holder).unwrap(), text);
    }

    #[test]
    fn a_request_may_be_a_plain_reason() {
        let request = RebootRequest::parse("new kernel\n").unwrap();
        assert_eq!(request, RebootRequest { reason: "new kernel".into(), ..RebootRequest::default() });
        let request = RebootRequest::parse(r#"{"since":"2026-01-31T12:00:00Z","reason":"r"}"#).unwrap();
        assert!(request.since.is_some());
        assert!(RebootRequest::parse(r#"{"why":"r"}"#).is_err());
    }

    #[test]
    fn phase_display_matches_serialization() {
        for phase in [
            RebootPhase::WaitingForWindow,
            RebootPhase::WaitingForLock,
            RebootPhase::Leaving,
            RebootPhase::Releasing,
        ] {
            assert_eq!(serde_json::to_string(&phase).unwrap(), format!("\"{phase}\""));
        }
    }
}
