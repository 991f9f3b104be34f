//! Records of the reboot coordinator: who wants to reboot, and how far each machine that may go has come.

mod member;

pub use member::{Member, MemberWindow, RequiredReboot, Schedule};

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Moment, REBOOT, REBOOT_LOCK};
use crate::ids::MachineId;

/// Machines that share one reboot lock.
///
/// Invariant: 1 to 128 bytes, not `.` or `..`. The group `default` is locksmith's nameless one and the one that
/// FleetLock's clients name `default`; every other group has a semaphore of its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group(Box<str>);

/// Why a text is no [`Group`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a group name: 1 to {GROUP_MAX} bytes, not \".\" or \"..\"")]
pub struct BadGroup(String);

const GROUP_MAX: usize = 128;
const DEFAULT_GROUP: &str = "default";

/// Where a machine stands on its way through a reboot. The order is that of the way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Nothing is asked for. Never written: it is the absence of a record.
    #[default]
    Idle,
    /// A reboot is wanted, its time has not come.
    WaitingForWindow,
    /// A reboot is wanted, the lock is not held yet.
    WaitingForLock,
    /// The lock is held, the machine's work is being moved away.
    Draining,
    /// The machine is going down; logind has been asked or is about to be.
    Leaving,
    /// The machine has booted again.
    Back,
    /// The machine waits for its own health.
    Checking,
    /// The machine is well again and gives back the lock.
    Releasing,
}

/// `/muster/reboot/GROUP/holders/ID`: a machine on its way through a reboot. Written before the lock is taken and
/// removed after it was given back, so that a coordinator that starts anew, before or after the reboot, knows what
/// it was doing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// When the reboot was first wanted.
    pub since: Moment,
    /// The kernel's boot id at the time of writing; another one now means that the machine has rebooted.
    pub boot_id: String,
    /// Why the machine reboots, for people.
    pub reason: String,
    /// How far it has come.
    pub phase: Phase,
    /// What systemd said of the whole system before the reboot: `running`, `degraded`, …
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_before: Option<String>,
    /// Id of the store's member on this machine, if it runs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Index of the request that this reboot answers: a later one asks for another reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_index: Option<u64>,
    /// Triggers, such as sentinel files, that were set when the machine left. This reboot answers those that are unchanged afterwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signs: Vec<Fingerprint>,
    /// The machine's host name: it is not present for a part of its way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The machine's coordinator has taken the lock, or is about to: it gives back only that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub took_lock: bool,
    /// What the machine waits for, for people; absent while it gets on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// How the machine goes down, once that is decided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<Method>,
    /// When systemd began to start user space, at the time of writing: a soft-reboot changes that and keeps the boot id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub userspace: Option<u64>,
    /// When it was about to go down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left: Option<Moment>,
    /// Store index of the write that entered `leaving`; the lowest leaves first. Absent in that write and in records of older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving_index: Option<u64>,
    /// Another program reboots the machine, which has asked through FleetLock: it may once the machine is `ready`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fleetlock: bool,
    /// It need not wait for a window.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
    /// What runs here is to run elsewhere before the machine goes down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drains: bool,
    /// The machine has not become well in time: nobody else of the group goes before it is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stuck: bool,
    /// Nothing but the lock is waited for, or, while `leaving`, nothing but the program that reboots the machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ready: bool,
    /// `pre-reboot.d` has started in this boot, so `post-reboot.d` must run even if the reboot is aborted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pre_hooks_started: bool,
}

impl Holder {
    /// A machine at the beginning of its way.
    pub fn new(since: Moment, boot_id: String, reason: String) -> Self {
        Self {
            since,
            boot_id,
            reason,
            phase: Phase::Idle,
            system_before: None,
            member: None,
            request_index: None,
            signs: Vec::new(),
            hostname: None,
            took_lock: false,
            waits_for: None,
            method: None,
            userspace: None,
            left: None,
            leaving_index: None,
            fleetlock: false,
            now: false,
            drains: false,
            stuck: false,
            ready: false,
            pre_hooks_started: false,
        }
    }

    /// Whether units leave the machine now because it is about to go down.
    pub fn empties(&self) -> bool {
        self.drains && matches!(self.phase, Phase::Draining | Phase::Leaving)
    }
}

/// How a machine goes down, and comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    /// As a whole.
    Reboot,
    /// User space alone; the kernel goes on (systemd 254 and later).
    SoftReboot,
    /// Into the kernel that is loaded, past the firmware.
    Kexec,
    /// It stays down.
    PowerOff,
    /// By a command of the user's.
    Command,
}

impl fmt::Display for Method {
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

/// `/muster/reboot/GROUP/pause` and `/muster/reboot/GROUP/pauses/ID`: nobody of the group, or not this machine, goes down for now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// Since when.
    pub since: Moment,
    /// Why, for people.
    pub reason: String,
    /// Planned end. The TTL of the key ends the pause, so older versions honor it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Moment>,
}

/// `/muster/reboot/GROUP/requests/ID`: somebody wants the machine ID to reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// When it was asked for, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Moment>,
    /// Why, for people.
    pub reason: String,
    /// Outside of windows as well.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
    /// Another program asks through FleetLock, and reboots the machine itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fleetlock: bool,
}

/// `/muster/reboot/GROUP/answered/ID`: the last reboot for a sign of the machine itself, such as a file. What is still there afterwards
/// does not reboot the machine again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    /// The boot that it ended in.
    pub boot_id: String,
    /// When that boot was found well.
    pub since: Moment,
    /// The signs that were there when the machine left, and have been since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<Fingerprint>,
    /// What the sign is not obeyed for, for people; absent while there is none, or it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub says: Option<String>,
    /// When there were such reboots in the last day.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub times: Vec<Moment>,
}

/// What tells one sign that asks for a reboot from another: a file, in one of its states, or a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// SHA-1 of its name and its content, or of the beginning of a long one, in hex.
    pub content: String,
    /// When it was changed last, in nanoseconds since 1970; 0 for a command.
    pub modified: i64,
}

impl Request {
    /// Reads a value. Anything but a JSON object is a reason that somebody wrote by hand.
    ///
    /// # Errors
    /// A JSON object that is no request.
    pub fn parse(text: &str) -> Result<Self, serde_json::Error> {
        if text.trim_start().starts_with('{') {
            serde_json::from_str(text)
        } else {
            Ok(Self { reason: text.trim().into(), ..Self::default() })
        }
    }
}

impl Group {
    /// The name, as given.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is locksmith's nameless group, which is always there.
    pub fn is_default(&self) -> bool {
        &*self.0 == DEFAULT_GROUP
    }

    /// Key of the group's semaphore document, as locksmith names it.
    pub fn semaphore(&self) -> String {
        if self.is_default() {
            format!("{REBOOT_LOCK}/semaphore")
        } else {
            format!("{REBOOT_LOCK}/groups/{}/semaphore", query_escaped(&self.0))
        }
    }

    /// Folder of the machines on their way through a reboot.
    pub fn holders(&self) -> String {
        format!("{REBOOT}/{}/holders", query_escaped(&self.0))
    }

    /// Key of a [`Holder`].
    pub fn holder(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.holders())
    }

    /// Folder of the reboots for files.
    pub fn answered_all(&self) -> String {
        format!("{REBOOT}/{}/answered", query_escaped(&self.0))
    }

    /// Key of an [`Answered`].
    pub fn answered(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.answered_all())
    }

    /// Key of how many of the group may be away, where that is a part of it in percent.
    pub fn share(&self) -> String {
        format!("{REBOOT}/{}/share", query_escaped(&self.0))
    }

    /// Folder of what coordinators say of themselves.
    pub fn members(&self) -> String {
        format!("{REBOOT}/{}/members", query_escaped(&self.0))
    }

    /// Key of a [`Member`].
    pub fn member(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.members())
    }

    /// Key of the [`Pause`] of the whole group.
    pub fn pause(&self) -> String {
        format!("{REBOOT}/{}/pause", query_escaped(&self.0))
    }

    /// Key of the [`Pause`] of one machine.
    pub fn pause_of(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.pauses())
    }

    /// Folder of the pauses of machines.
    pub fn pauses(&self) -> String {
        format!("{REBOOT}/{}/pauses", query_escaped(&self.0))
    }

    /// Folder of the requests.
    pub fn requests(&self) -> String {
        format!("{REBOOT}/{}/requests", query_escaped(&self.0))
    }

    /// Key of a [`Request`].
    pub fn request(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.requests())
    }
}

impl Default for Group {
    fn default() -> Self {
        Self(DEFAULT_GROUP.into())
    }
}

impl FromStr for Group {
    type Err = BadGroup;

    fn from_str(text: &str) -> Result<Self, BadGroup> {
        if text.is_empty() || text.len() > GROUP_MAX || text == "." || text == ".." {
            return Err(BadGroup(text.into()));
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Display for Phase {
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

/// The machine whose way through a reboot a key below [`REBOOT`] tells, in whatever group.
pub fn holder_key(key: &str) -> Option<MachineId> {
    key_of(key, "holders")
}

/// The machine whose [`Member`] a key below [`REBOOT`] is, in whatever group.
pub fn member_key(key: &str) -> Option<MachineId> {
    key_of(key, "members")
}

fn key_of(key: &str, kind: &str) -> Option<MachineId> {
    let mut parts = key.strip_prefix(REBOOT)?.strip_prefix('/')?.split('/');
    let (_, folder, id) = (parts.next()?, parts.next()?, parts.next()?);
    if folder != kind || parts.next().is_some() {
        return None;
    }
    id.parse().ok()
}

/// The group whose key below [`REBOOT`] this is.
pub fn group_of(key: &str) -> Option<Group> {
    let (name, _) = key.strip_prefix(REBOOT)?.strip_prefix('/')?.split_once('/')?;
    // As a field of a form without a value.
    url::form_urlencoded::parse(name.as_bytes()).next()?.0.parse().ok()
}

/// The machines that hold a lock by its document, which is locksmith's; nobody if that makes no sense.
pub fn lock_holders(document: &str) -> Vec<MachineId> {
    let document: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    let ids = document["holders"].as_array().into_iter().flatten().filter_map(serde_json::Value::as_str);
    ids.filter_map(|id| id.parse().ok()).collect()
}

/// Escapes as the query of a URL is escaped (HTML forms: a blank is `+`), which is how locksmith puts a group's
/// name into a key.
fn query_escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                escaped.push(char::from(byte));
            }
            b' ' => escaped.push('+'),
            other => escaped.push_str(&format!("%{other:02X}")),
        }
    }
    debug_assert!(!escaped.contains('/'), "{escaped} is no single component of a key");
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(text: &str) -> Group {
        text.parse().unwrap()
    }

    #[test]
    fn the_default_group_is_locksmiths_nameless_one() {
        assert_eq!(Group::default().semaphore(), "/coreos.com/updateengine/rebootlock/semaphore");
        assert_eq!(Group::default(), group("default"));
    }

    #[test]
    fn group_names_are_escaped_as_in_a_query() {
        assert_eq!(
            group("web servers/a~b").semaphore(),
            "/coreos.com/updateengine/rebootlock/groups/web+servers%2Fa~b/semaphore"
        );
        assert_eq!(group("a/b").requests(), "/muster/reboot/a%2Fb/requests");
        let id: MachineId = "m1".parse().unwrap();
        assert_eq!(holder_key(&group("a/b").holder(&id)), Some(id.clone()));
        assert_eq!(holder_key(&group("a/b").request(&id)), None);
        for name in ["default", "a/b c=d&e%f+g"] {
            assert_eq!(group_of(&group(name).holder(&id)), Some(group(name)));
        }
        assert_eq!(group_of("/muster/reboot"), None);
    }

    #[test]
    fn names_that_would_leave_the_folder_are_refused() {
        for bad in ["", ".", ".."] {
            assert!(bad.parse::<Group>().is_err(), "{bad:?} was taken");
        }
        assert!("x".repeat(129).parse::<Group>().is_err());
    }

    #[test]
    fn a_record_reads_back_and_leaves_out_what_is_unknown() {
        let text =
            r#"{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"kernel","phase":"waiting-for-lock"}"#;
        let holder: Holder = serde_json::from_str(text).unwrap();
        assert_eq!(holder.phase, Phase::WaitingForLock);
        assert!(!holder.took_lock);
        assert_eq!(serde_json::to_string(&holder).unwrap(), text);
    }

    #[test]
    fn a_request_may_be_a_plain_reason() {
        let request = Request::parse("new kernel\n").unwrap();
        assert_eq!(request, Request { reason: "new kernel".into(), ..Request::default() });
        let request = Request::parse(r#"{"since":"2026-01-31T12:00:00Z","reason":"r"}"#).unwrap();
        assert!(request.since.is_some());
        assert!(Request::parse(r#"{"why":"r"}"#).is_err());
    }

    #[test]
    fn phases_are_shown_as_they_are_written() {
        for phase in [Phase::WaitingForWindow, Phase::WaitingForLock, Phase::Leaving, Phase::Releasing] {
            assert_eq!(serde_json::to_string(&phase).unwrap(), format!("\"{phase}\""));
        }
    }
}
