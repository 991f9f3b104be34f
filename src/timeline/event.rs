//! The events of the timeline, and the causes that `muster why` derives from them.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use muster_model::journal::JournalPosition;
use muster_model::records::unit::PlacementCause;
use muster_model::time::rfc3339;

/// One line of the timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineEvent {
    /// Store index of the change. Several events can share one index.
    pub index: u64,
    /// The leader's wall clock when it accepted the change.
    #[serde(with = "rfc3339")]
    pub time: Timestamp,
    pub kind: EventKind,
    pub severity: Severity,
    /// Full unit name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// Machine id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Host name of `machine`, if the cluster has ever known it. For `MemberDown` and `MemberUp`, the member's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Id of the machine that a moved, preempted or pending unit has left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_machine: Option<String>,
    /// User who made the change. `None` if one of Muster's services made it or access control is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// New state of `unit` on `machine`, or of `machine` itself if the event names no unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<State>,
    /// Reason given by a user or the scheduler, or the cause of a unit's failure. It is also part of `text`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(skip)]
    pub placement: Option<PlacementDetails>,
    /// A template's replica counts before and after it was submitted or scaled.
    #[serde(skip)]
    pub replicas: Option<(u64, u64)>,
    /// The condition that the unit waits or has waited for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Human-readable one-line description, without the time and the user.
    pub text: String,
    /// Time at which the event happened, if the machine could report it only later. `text` then ends with the delay.
    #[serde(default, with = "rfc3339::optional", skip_serializing_if = "Option::is_none")]
    pub occurred: Option<Timestamp>,
    /// Set if this event is the newest of a folded series.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeats: Option<Repeats>,
}

impl TimelineEvent {
    pub(super) fn true_time(&self) -> Timestamp {
        self.occurred.unwrap_or(self.time)
    }
}

/// The cause of a placement, as the scheduler has recorded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementDetails {
    pub cause: PlacementCause,
    /// Ids or host names of the cordoned or drained machines that keep the unit pending.
    pub cordoned: Vec<String>,
}

/// The length of a series of equal events, and the time of its first one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeats {
    pub count: usize,
    #[serde(with = "rfc3339")]
    pub since: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    UnitSubmitted,
    UnitChanged,
    StartRequested,
    RestartRequested,
    StopRequested,
    UnitRemoved,
    UnitPlaced,
    UnitMoved,
    UnitPending,
    UnitPreempted,
    UnitWaiting,
    ConditionMet,
    /// A key of `ReloadOn=` has changed.
    ReloadRequested,
    UnitStarting,
    UnitStarted,
    UnitStopped,
    UnitFinished,
    UnitFailed,
    /// The unit's machine became unreachable, so the unit's state is unknown.
    UnitLost,
    /// A machine reports a state whose beginning it has not just seen, such as "still runs".
    UnitReported,
    /// An error of the agent or an unmet `Condition…=` keeps the unit from running.
    UnitBlocked,
    /// The unit has kept running on an unreachable machine while its replacement ran.
    UnitDuplicated,
    UnitUnhealthy,
    UnitHealthy,
    /// The unit is in a crash loop.
    UnitRestarting,
    CrashLoopEnded,
    /// The scheduler has ordered a run of a job because of its schedule, or as a retry.
    JobTriggered,
    UpdateStarted,
    UpdateProgress,
    UpdateDone,
    UpdateFailed,
    UpdateRolledBack,
    MachineUp,
    MachineLost,
    AgentStopped,
    MachineCordoned,
    MachineDrained,
    MachineUncordoned,
    MachineChanged,
    RebootRequested,
    RebootCancelled,
    RebootLock,
    RebootProgress,
    RebootStarted,
    RebootDone,
    RebootStuck,
    RebootsPaused,
    RebootsResumed,
    PatchRequested,
    PatchProgress,
    PatchStopped,
    PatchDone,
    HeartbeatUp,
    HeartbeatLost,
    HeartbeatStopped,
    /// The job of an expected heartbeat has reported a status other than 0.
    HeartbeatFailed,
    HeartbeatOverdue,
    /// An expected heartbeat has succeeded after a failure, or is no longer overdue.
    HeartbeatRecovered,
    SchedulerElected,
    LeaderElected,
    MemberChanged,
    MemberDown,
    MemberUp,
    QuorumLost,
    QuorumRestored,
    AccessChanged,
    /// A problem has begun that no other kind describes, such as a failed reload or a full disk.
    ProblemBegan,
    ProblemEnded,
    /// A change to any other record below `/muster`, for example to a budget.
    RecordChanged,
    /// A gap in the journal: some changes were not recorded.
    Gap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Info,
    Warning,
    Error,
}

impl std::str::FromStr for Severity {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.to_ascii_lowercase().as_str() {
            "info" => Ok(Self::Info),
            "warning" => Ok(Self::Warning),
            "error" => Ok(Self::Error),
            _ => Err("expected info, warning or error"),
        }
    }
}

/// State of a unit or a machine, as shown in the dashboard's timeline bars.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Pending,
    Starting,
    Running,
    Stopped,
    Finished,
    Failed,
    /// The unit's machine is unreachable.
    Unknown,
    /// The unit no longer exists.
    Removed,
    Up,
    Cordoned,
    Draining,
    Rebooting,
    Unreachable,
}

/// Selects events. The default selects the newest events of the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineQuery {
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// Full unit name. A template such as `web@.service` also selects its instances.
    pub unit: Option<String>,
    /// Full machine id.
    pub machine: Option<String>,
    /// Lowest severity to select. Gaps are always selected.
    pub severity: Option<Severity>,
    /// Whether to fold repeated events before `limit` applies. A `TimelineFeed` never folds.
    pub fold: bool,
    /// Maximum number of events to return; the newest are kept. `None` means [`MAX_EVENTS`].
    pub limit: Option<usize>,
}

/// Maximum number of events in one [`Timeline`].
pub const MAX_EVENTS: usize = 20_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// Oldest first.
    pub events: Vec<TimelineEvent>,
    /// Whether older events were omitted because the query's limit was reached.
    pub truncated: bool,
    /// Time of the journal's oldest change; nothing is known about earlier times.
    #[serde(default, with = "rfc3339::optional")]
    pub journal_since: Option<Timestamp>,
    /// Store index up to which the journal was read. Pass it to `TimelineFeed::new` to continue.
    pub index: u64,
    /// Journal position up to which events were read. Unlike `index`, it also tells apart leader elections, which share
    /// the store index of the preceding change.
    #[serde(skip)]
    pub position: JournalPosition,
}

/// The unit or machine that `muster why` explains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExplanationSubject {
    /// Full unit name.
    Unit(String),
    /// Full machine id.
    Machine(String),
    /// Name of an expected heartbeat. Its present state needs the cluster's records, so the journal alone explains nothing.
    Heartbeat(String),
}

/// The present state of a unit or machine, and the events that led to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    pub subject: ExplanationSubject,
    /// Current state of the unit or machine; `None` if the journal has no events for it.
    pub state: Option<State>,
    #[serde(default, with = "rfc3339::optional")]
    pub since: Option<Timestamp>,
    /// The present state without its time, such as `web@2.service runs on m3`.
    pub summary: String,
    /// Chain of events that led to the current state, from the direct cause back to the root cause.
    pub causes: Vec<Cause>,
    /// Caveats to show with the explanation, such as a gap in the journal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    pub index: u64,
    #[serde(with = "rfc3339")]
    pub time: Timestamp,
    pub kind: EventKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Human-readable description of the cause, with the requesting user if known and without the time.
    pub text: String,
}
