//! One thing that is wrong with the cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};
use muster_model::RecordTime;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Stays the same while the problem lasts, even if its kind changes or its unit moves.
    pub id: String,
    pub kind: ProblemKind,
    pub severity: ProblemSeverity,
    pub subject: ProblemSubject,
    /// The machine on which the problem occurs, or which causes it.
    pub machine: Option<MachineId>,
    /// The first cause, unless that is the subject itself.
    pub cause: Option<ProblemSubject>,
    /// One line that names the subject. It has no output of a unit, because notifications send it elsewhere.
    pub text: String,
    /// `None` if no record has the time, as for a machine whose presence has expired.
    pub since: Option<RecordTime>,
    /// The command to run next; empty if `text` says what to do.
    pub command: String,
    /// Rises when the problem with this id gets worse, or a further attempt fails. Notifications then report it again.
    #[serde(skip)]
    pub escalation: u64,
}

/// Severities, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemSeverity {
    /// The cluster as a whole does not work.
    Critical,
    Error,
    /// Nothing has failed yet.
    Warning,
    /// The problem is the expected effect of a reboot or drain, and needs no operator.
    Planned,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", content = "name", rename_all = "snake_case")]
pub enum ProblemSubject {
    Cluster,
    Store,
    /// A store member, by name.
    Member(String),
    Machine(MachineId),
    Unit(UnitName),
    RebootGroup(String),
    Heartbeat(String),
    /// A notification channel.
    Channel(String),
    Key(String),
}

/// Kinds of problems, with causes before their effects. `contrib/doc/details/problems.md` defines each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    NoQuorum,
    ReadFailed,
    Alarm,
    SplitCluster,
    NoMachines,
    MachineUnreachable,
    MachineRebooting,
    AgentStopped,
    DuplicateMachineId,
    MemberUnreachable,
    QuorumAtRisk,
    SlowLink,
    CertificateOverdue,
    DiskFilling,
    InvalidRecord,
    UnknownUnits,
    UpdateFailed,
    UnitFailed,
    UnitRestarting,
    UnitUnhealthy,
    AddressRefused,
    UnitPending,
    UnitWaiting,
    JobFailed,
    DataLeftBehind,
    MoveFailed,
    StepBlocked,
    RebootStuck,
    RebootRequestIgnored,
    PatchStopped,
    PatchOverdue,
    SourceFailed,
    HeartbeatOverdue,
    HeartbeatFailed,
    ChannelFailing,
    /// Only in notifications, because the records show no history.
    Flapping,
}

fn json_name(variant: impl Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or_default().into()
}

impl ProblemSeverity {
    pub const ALL: [Self; 4] = [Self::Critical, Self::Error, Self::Warning, Self::Planned];

    pub fn name(self) -> String {
        json_name(self)
    }
}

impl ProblemKind {
    /// Returns the kind as JSON and metrics spell it.
    pub fn name(self) -> String {
        json_name(self)
    }

    /// Ranks the kinds that share an id: 2 if the subject is down, 1 if it is impaired.
    fn escalation(self) -> u64 {
        match self {
            Self::UnitFailed
            | Self::UnitPending
            | Self::UnitWaiting
            | Self::MachineUnreachable
            | Self::RebootStuck => 2,
            Self::UnitRestarting
            | Self::UnitUnhealthy
            | Self::AddressRefused
            | Self::JobFailed
            | Self::StepBlocked => 1,
            _ => 0,
        }
    }

    fn severity(self) -> ProblemSeverity {
        match self {
            Self::NoQuorum | Self::Alarm | Self::SplitCluster | Self::NoMachines => ProblemSeverity::Critical,
            Self::QuorumAtRisk
            | Self::SlowLink
            | Self::CertificateOverdue
            | Self::DiskFilling
            | Self::RebootRequestIgnored => ProblemSeverity::Warning,
            Self::MachineRebooting => ProblemSeverity::Planned,
            _ => ProblemSeverity::Error,
        }
    }
}

impl Problem {
    /// Creates a problem with the usual severity of its kind.
    pub fn new(
        id: impl Into<String>,
        kind: ProblemKind,
        subject: ProblemSubject,
        text: impl Into<String>,
        command: impl Into<String>,
    ) -> Self {
        let machine = if let ProblemSubject::Machine(id) = &subject { Some(id.clone()) } else { None };
        let [text, command] =
            [text.into(), command.into()].map(|it: String| it.replace(char::is_control, " "));
        Self {
            id: id.into(),
            kind,
            severity: kind.severity(),
            subject,
            machine,
            cause: None,
            text,
            since: None,
            command,
            escalation: kind.escalation(),
        }
    }

    /// Returns the value that all problems with the same cause share.
    pub fn first_cause(&self) -> &ProblemSubject {
        self.cause.as_ref().unwrap_or(&self.subject)
    }

    pub fn is_planned(&self) -> bool {
        self.severity == ProblemSeverity::Planned
    }

    pub fn unit(&self) -> Option<&UnitName> {
        if let ProblemSubject::Unit(unit) = &self.subject { Some(unit) } else { None }
    }

    pub fn text_with_time(&self) -> String {
        self.since.map_or_else(|| self.text.clone(), |since| format!("{} (since {since})", self.text))
    }

    pub(super) fn caused_by_machine(self, id: &MachineId, is_planned: bool) -> Self {
        let severity = if is_planned { ProblemSeverity::Planned } else { self.severity };
        let cause = Some(ProblemSubject::Machine(id.clone())).filter(|cause| *cause != self.subject);
        Self { severity, cause, machine: Some(id.clone()), ..self }
    }

    pub(super) fn caused_by(self, other: &Self) -> Self {
        let severity = if other.is_planned() { other.severity } else { self.severity };
        let machine = self.machine.or_else(|| other.machine.clone());
        Self { severity, machine, cause: Some(other.first_cause().clone()), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = if self.is_planned() { " (planned)" } else { "" };
        write!(f, "{}{label}", self.text_with_time())?;
        if self.command.is_empty() { Ok(()) } else { write!(f, "; run `{}`", self.command) }
    }
}
