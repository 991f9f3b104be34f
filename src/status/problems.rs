//! Sentences that say what is wrong with the cluster's machines, units and reboots.

use super::machines::machine_needs_attention;
use super::unit_rows::UnitRow;
use super::view::ClusterView;
use crate::client::{MemberStatus, MemberStatuses};
use crate::model::records::reboot::group_flag;
use crate::reboot::overview::RebootGroupStatus;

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

pub fn units_not_running_problem(view: &ClusterView, rows: &[UnitRow]) -> Option<String> {
    let not_running = rows.iter().filter(|row| row.needs_attention(view)).map(|row| row.unit.to_string());
    let total = rows.iter().filter(|row| !row.is_only_stored() || row.needs_attention(view)).count();
    format_units_not_running(not_running.collect(), total)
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

/// The command line that requests a reboot of `machine`.
pub fn reboot_request_command_line(group: &str, machine: &str) -> String {
    let group = group_flag(group);
    format!("muster reboot request{group} --machine {machine}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_name_lists_are_abbreviated() {
        let of = |count: usize, total| {
            format_affected_summary(
                (1..=count).map(|number| format!("m{number}")).collect(),
                total,
                "machine",
                "is unavailable",
                "are unavailable",
            )
        };
        assert_eq!(of(0, 3), None);
        assert_eq!(of(1, 1).as_deref(), Some("1 of 1 machine is unavailable: m1"));
        assert_eq!(of(5, 300).as_deref(), Some("5 of 300 machines are unavailable: m1, m2, m3 and 2 more"));
    }
}
