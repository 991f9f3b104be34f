//! Problems of the store: its quorum, members, alarms and links.

use jiff::Timestamp;

use muster_base::ids::MachineId;
use muster_client::{MemberStatus, MemberStatuses, ReportedMemberRole};
use muster_cluster::ClusterView;

use super::machines::{command_on, host_name, is_rebooting};
use super::problem::{Problem, ProblemKind, ProblemSeverity, ProblemSubject};
use crate::members::{MemberRow, describe_address_change};

const LIST_MEMBERS_COMMAND: &str = "muster member ls";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreHealth {
    /// Set if the store serves no linearizable read. It becomes the text of the problem.
    pub quorum_error: Option<String>,
    pub members: Vec<MemberHealth>,
    /// Names of the raised v3 alarms.
    pub alarms: Vec<String>,
    /// See [`MemberStatuses::hears_excluded_member`].
    pub hears_excluded_member: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberHealth {
    pub id: String,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_voter: bool,
    pub is_reachable: bool,
    /// The round trip to the member, if it exceeds the election timeout.
    pub slow_round_trip_ms: Option<u64>,
    /// Start and end of the validity of the member's TLS certificate, in seconds since the Unix epoch.
    pub certificate_validity: Option<(i64, i64)>,
}

impl StoreHealth {
    pub fn from_statuses(statuses: &MemberStatuses) -> Self {
        let member = |status: &MemberStatus| {
            let MemberRow { id, name, peer_urls, healthy, .. } = status.into();
            let is_slow =
                |round_trip: &u64| statuses.election_timeout_ms.is_some_and(|limit| *round_trip > limit);
            MemberHealth {
                id,
                name,
                peer_urls,
                is_voter: status.role == ReportedMemberRole::Voter,
                is_reachable: healthy,
                slow_round_trip_ms: status.round_trip_ms.filter(is_slow),
                certificate_validity: None,
            }
        };
        Self {
            quorum_error: None,
            members: statuses.members.iter().map(member).collect(),
            alarms: statuses.alarms.clone(),
            hears_excluded_member: statuses.hears_excluded_member,
        }
    }
}

pub(super) fn store_problems(store: &StoreHealth, view: &ClusterView, now: Timestamp) -> Vec<Problem> {
    let unreachable = store.members.iter().filter(|member| !member.is_reachable);
    let mut problems: Vec<_> = unreachable.map(|member| member_problem(member, view, now)).collect();
    match &store.quorum_error {
        Some(error) => {
            problems.iter_mut().for_each(|problem| problem.cause = Some(ProblemSubject::Store));
            problems.push(Problem::new(
                "quorum",
                ProblemKind::NoQuorum,
                ProblemSubject::Store,
                error,
                LIST_MEMBERS_COMMAND,
            ));
        }
        None => problems.extend(quorum_risk_problem(store, view, now)),
    }
    problems.extend(store.alarms.iter().map(|alarm| {
        let text = format!(
            "the alarm {alarm} is raised and v3 writes fail; remove its cause as in `muster help etcd-v3`"
        );
        Problem::new(
            format!("alarm/{alarm}"),
            ProblemKind::Alarm,
            ProblemSubject::Store,
            text,
            "muster kv --api 3 alarm disarm",
        )
    }));
    problems.extend(store.hears_excluded_member.then(|| {
let text = "a member that --force-new-cluster has excluded still runs, perhaps in a second cluster that accepts \
                    writes; stop and wipe the old members";
Problem::new("split", ProblemKind::SplitCluster, ProblemSubject::Store, text, "muster help members")
}));
    problems.extend(store.members.iter().filter_map(slow_link_problem));
    problems.extend(store.members.iter().filter_map(|member| certificate_problem(member, view, now)));
    problems
}

/// Finds a member's machine by name, or else through its reboot record. A machine can claim both, so one that is not
/// rebooting goes first: no claim then excuses the loss of another machine's member.
fn machine_of<'a>(member: &MemberHealth, view: &'a ClusterView, now: Timestamp) -> Option<&'a MachineId> {
    let machines = view.absent_machines.keys().chain(view.machines.keys());
    let named = machines.filter(|id| host_name(view, id) == member.name || id.as_str() == member.name);
    named.min_by_key(|id| is_rebooting(view, id, now)).or_else(|| {
        let mut reboots = view.snapshot.reboots.all_valid();
        reboots.find(|(_, it)| it.store_member_id.as_ref() == Some(&member.id)).map(|((id, _), _)| id)
    })
}

fn member_problem(member: &MemberHealth, view: &ClusterView, now: Timestamp) -> Problem {
    let MemberHealth { id, name, .. } = member;
    let machine = machine_of(member, view, now);
    let change = machine.and_then(|id| describe_address_change(&member.peer_urls, view.machine_info(id)?));
    let (text, command) = match change {
        Some(change) => (
            format!("store member {name} is unreachable: {change}"),
            command_on(name, "muster member update-address"),
        ),
        None => (format!("store member {name} is unreachable"), LIST_MEMBERS_COMMAND.into()),
    };
    let subject = ProblemSubject::Member(name.clone());
    let problem =
        Problem::new(format!("member/{id}"), ProblemKind::MemberUnreachable, subject, text, command);
    match machine {
        Some(machine) => problem.caused_by_machine(machine, is_rebooting(view, machine, now)),
        None => problem,
    }
}

/// A store with a single voter is exempt, because nobody expects it to survive a loss.
fn quorum_risk_problem(store: &StoreHealth, view: &ClusterView, now: Timestamp) -> Option<Problem> {
    let (healthy, lost): (Vec<_>, Vec<_>) =
        store.members.iter().filter(|member| member.is_voter).partition(|member| member.is_reachable);
    let (healthy, voters) = (healthy.len(), healthy.len() + lost.len());
    if voters < 2 || healthy != voters / 2 + 1 {
        return None;
    }
    let problem = |text: String, command: &str| {
        Problem::new("quorum-risk", ProblemKind::QuorumAtRisk, ProblemSubject::Store, text, command)
    };
    let cause = lost.into_iter().map(|member| member_problem(member, view, now)).min_by_key(|it| it.severity);
    let risk = "one more loss would cost the store its quorum";
    Some(match cause {
        Some(cause) => {
            problem(format!("{risk}: {healthy} of {voters} voters are healthy"), LIST_MEMBERS_COMMAND)
                .caused_by(&cause)
        }
        None => problem(format!("{risk}: it has two voters and needs a third"), "muster help members"),
    })
}

fn slow_link_problem(member: &MemberHealth) -> Option<Problem> {
    let (round_trip, name) = (member.slow_round_trip_ms?, &member.name);
    let advised = round_trip.saturating_mul(2).div_ceil(1000).saturating_mul(1000);
    let text = format!(
        "the round trip to member {name} is {round_trip} ms: set store.election_timeout = {advised} on all members"
    );
    Some(Problem::new(
        format!("link/{}", member.id),
        ProblemKind::SlowLink,
        ProblemSubject::Member(name.clone()),
        text,
        "",
    ))
}

/// Time before its expiry from which a member's certificate is overdue, unless a quarter of its lifetime is shorter.
const MEMBER_CERTIFICATE_WARNING_SECONDS: i64 = 7 * 24 * 60 * 60;

/// Judges the certificate that a member presents, which may come from the user's own CA.
fn certificate_problem(member: &MemberHealth, view: &ClusterView, now: Timestamp) -> Option<Problem> {
    let ((start, end), name) = (member.certificate_validity?, &member.name);
    let (text, severity) = match end - now.as_second() {
        ..=0 => (format!("the certificate of {name} has expired"), ProblemSeverity::Error),
        left if left < MEMBER_CERTIFICATE_WARNING_SECONDS.min((end - start) / 4) => {
            let expiry = Timestamp::from_second(end).ok()?;
            (
                format!(
                    "the certificate of store member {name} is overdue for renewal and expires at {expiry}"
                ),
                ProblemSeverity::Warning,
            )
        }
        _ => return None,
    };
    let (id, subject) = (format!("member-certificate/{}", member.id), ProblemSubject::Member(name.clone()));
    let problem = Problem {
        severity,
        ..Problem::new(id, ProblemKind::CertificateOverdue, subject, text, "muster help certificates")
    };
    Some(match machine_of(member, view, now) {
        Some(machine) => problem.caused_by_machine(machine, false),
        None => problem,
    })
}
