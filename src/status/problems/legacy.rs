//! Sentences that say what is wrong with the cluster's machines, units and reboots.

use crate::client::{MemberStatus, MemberStatuses};
use crate::model::records::reboot::group_flag;
use crate::reboot::overview::RebootGroupStatus;
use crate::status::machines::machine_needs_attention;
use crate::status::view::ClusterView;

/// Maximum number of machines, units or members named in one problem message. The rest appear as "and N more".
const MAX_LISTED_NAMES: usize = 3;

pub fn unavailable_machines_problem(view: &ClusterView) -> Option<String> {
    let present = view.machines.iter().map(|(id, info)| (info.hostname.as_str(), id));
    let absent = view.absent_machines.iter().map(|(id, name)| (name.as_deref().unwrap_or_default(), id));
    let mut unavailable: Vec<_> =
        present.chain(absent).filter(|(_, id)| machine_needs_attention(view, id)).collect();
    unavailable.sort();
    format_affected_summary(
        unavailable.into_iter().map(|(name, id)| format!("{name}/{}", id.short())).collect(),
        view.machines.len() + view.absent_machines.len(),
        "machine",
        "is unavailable or has no agent",
        "are unavailable or have no agent",
    )
}

pub fn format_units_not_running(names: Vec<String>, total: usize) -> Option<String> {
    format_affected_summary(names, total, "unit", "is not running", "are not running")
}

pub fn unknown_units_problem(view: &ClusterView) -> Option<String> {
    (view.units.is_empty() && !view.states.is_empty()).then(|| {
        format!(
            "machines report {} units that are not in the store, possibly because an older backup was restored; \
             these units keep running until any unit is submitted, and then stop",
            view.states.len()
        )
    })
}

pub fn stopped_patch_problem(group: &RebootGroupStatus) -> Option<String> {
    let patch = group.patch.as_ref().filter(|patch| patch.stopped)?;
    Some(format!("{}; see `muster patch status{}`", patch.text, group_flag(&group.group)))
}

pub fn stuck_reboot_problems(group: &RebootGroupStatus) -> impl Iterator<Item = String> {
    let stuck = group.machines.iter().filter(|line| line.stuck);
    let names = stuck.map(|line| line.hostname.clone().unwrap_or_else(|| line.machine.short().into()));
    names.map(|name| format!("{name} is unhealthy after its reboot and blocks the rollout"))
}

/// Formats a sentence such as `2 of 300 machines are unavailable: m7, m9`. Returns `None` if `affected` is empty.
pub fn format_affected_summary(
    affected: Vec<String>,
    total: usize,
    noun: &str,
    singular_verb: &str,
    plural_verb: &str,
) -> Option<String> {
    let (count, plural) = (affected.len(), if total == 1 { "" } else { "s" });
    if count == 0 {
        return None;
    }
    let names = match count {
        ..=MAX_LISTED_NAMES => affected.join(", "),
        _ => format!("{} and {} more", affected[..MAX_LISTED_NAMES].join(", "), count - MAX_LISTED_NAMES),
    };
    Some(format!(
        "{count} of {total} {noun}{plural} {}: {names}",
        if count == 1 { singular_verb } else { plural_verb }
    ))
}

/// Returns the store's raised alarms and slow links, each with what to do.
pub fn store_warnings(statuses: &MemberStatuses) -> Vec<String> {
    let alarms = statuses.alarms.iter().map(|alarm| {
        format!("the alarm {alarm} is raised and v3 writes fail: see `muster help etcd-v3`, then run `muster kv --api 3 alarm disarm`")
    });
    alarms.chain(slow_link_warnings(statuses)).collect()
}

/// Returns a warning for each member whose network round-trip time exceeds the election timeout. Each warning suggests a
/// new timeout.
fn slow_link_warnings(statuses: &MemberStatuses) -> Vec<String> {
    let describe = |status: &MemberStatus| {
        let (round_trip, name) = (status.round_trip_ms?, &status.member.name);
        let advised = round_trip.saturating_mul(2).div_ceil(1000).saturating_mul(1000);
        (round_trip > statuses.election_timeout_ms?).then(|| {
            format!("the round trip to member {name} is {round_trip} ms: set store.election_timeout = {advised} on all members")
        })
    };
    statuses.members.iter().filter_map(describe).collect()
}

/// Sums up the unhealthy members, given each member's name and whether it is healthy.
pub fn unhealthy_members_problem(members: impl ExactSizeIterator<Item = (String, bool)>) -> Option<String> {
    let total = members.len();
    let unhealthy = members.filter(|(_, is_healthy)| !is_healthy).map(|(name, _)| name);
    format_affected_summary(unhealthy.collect(), total, "member", "is unhealthy", "are unhealthy")
}
