//! Pure checks: quorum before a reboot, and system and store health after it.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::MachineId;
use muster_model::records::reboot::RebootRecord;

use super::semaphore::RebootSemaphore;

/// The ways to let a store with fewer than three voters reboot.
pub const SMALL_STORE_ADVICE: &str =
    "give the store three members, or set [rebootd] keep_quorum = false to reboot anyway";

/// Result of probing a store member from this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreMemberHealth {
    pub id: String,
    pub name: String,
    pub is_local: bool,
    /// Whether the member's host name failed to resolve. If so, the member may run on this machine even if `is_local` is
    /// false.
    pub is_host_unresolved: bool,
    /// The member's `/health` reported true.
    pub healthy: bool,
    /// Latest store index that the member has applied; `None` if the member did not respond.
    pub index: Option<u64>,
}

impl StoreMemberHealth {
    /// Returns whether the store member may be running on this machine, so that a reboot would stop it.
    pub fn may_be_local(&self) -> bool {
        self.is_local || self.is_host_unresolved
    }
}

/// Tells an operator how to restore the store's redundancy after losing the machine `name`.
pub fn member_replacement_hint(name: &str) -> String {
    format!(
        "if {name} will not return, run `muster machine remove {name}` and join a new member with `muster token create --store`"
    )
}

/// Checks that the store keeps its quorum without this machine. `members` must list only the voters. Members in
/// `rebooting` count as down even if they still respond. A single voter has no majority to keep.
pub fn check_quorum(members: &[StoreMemberHealth], rebooting: &BTreeSet<String>) -> Result<(), String> {
    if members.len() == 1 || !members.iter().any(StoreMemberHealth::may_be_local) {
        return Ok(());
    }
    let majority = members.len() / 2 + 1;
    let remaining =
        members.iter().filter(|m| !m.may_be_local() && m.healthy && !rebooting.contains(&m.id)).count();
    if remaining >= majority {
        return Ok(());
    }
    let missing: Vec<&str> = members
        .iter()
        .filter(|m| !m.is_local && (!m.healthy || rebooting.contains(&m.id)))
        .map(|m| m.name.as_str())
        .collect();
    let detail = match members.len() {
        2 => format!("; {SMALL_STORE_ADVICE}"),
        _ if missing.is_empty() => String::new(),
        _ => format!(" ({} unreachable)", missing.join(", ")),
    };
    let unresolved = members.iter().find(|m| m.is_host_unresolved);
    let down = members
        .iter()
        .find(|m| !m.is_local && !m.healthy && !m.name.is_empty() && !rebooting.contains(&m.id));
    let advice = match (unresolved, down) {
        (Some(member), _) => format!("; the host name of member {} does not resolve", member.name),
        (None, Some(member)) => format!("; {}", member_replacement_hint(&member.name)),
        (None, None) => String::new(),
    };
    Err(format!(
        "the store would lose its quorum: {remaining} of {} members would remain, {majority} are needed{detail}{advice}",
        members.len()
    ))
}

/// Checks that systemd's `SystemState` (org.freedesktop.systemd1(5)) is `running` or the same as before the reboot.
pub fn check_system_state(before: Option<&str>, current: &str) -> Result<(), String> {
    match before {
        _ if current == "running" => Ok(()),
        Some(before) if before == current && !is_starting_or_stopping(current) => Ok(()),
        Some(before) => Err(format!("the system state is {current}, but was {before} before the reboot")),
        None => Err(format!("the system state is {current}, expected running")),
    }
}

/// Whether the system is starting or stopping. Such a machine may neither reboot nor count as healthy.
pub fn is_starting_or_stopping(state: &str) -> bool {
    matches!(state, "initializing" | "starting" | "stopping")
}

/// Checks that the local store member, if any, is healthy and has caught up with the others.
pub fn check_local_member(members: &[StoreMemberHealth]) -> Result<(), String> {
    let Some(local) = members.iter().find(|member| member.is_local) else { return Ok(()) };
    if !local.healthy {
        return Err(format!("store member {} on this machine is unhealthy", local.name));
    }
    let others = members.iter().filter(|member| !member.is_local);
    let Some(target) = others.clone().filter_map(|member| member.index).max() else {
        return if others.count() == 0 {
            Ok(())
        } else {
            Err("no other store member reports its index".into())
        };
    };
    match local.index {
        Some(index) if index >= target => Ok(()),
        Some(index) => {
            Err(format!("store member {} is catching up: at index {index} of {target}", local.name))
        }
        None => Err(format!("store member {} does not report its index", local.name)),
    }
}

/// Finds a machine other than `id` that stayed unhealthy after its reboot and so blocks the group's reboots. Returns
/// that machine and a message for operators.
pub fn find_stuck_machine(
    records: &BTreeMap<MachineId, (RebootRecord, u64)>,
    semaphore: &RebootSemaphore,
    id: &MachineId,
) -> Option<(MachineId, String)> {
    // An unhealthy machine stops blocking the group once its slot of the reboot lock has been released.
    let (id, (record, _)) = records.iter().find(|(other, (record, _))| {
        *other != id && record.health_timed_out && !record.is_unlocked(semaphore.is_held_by(other))
    })?;
    let reason = record.blocked_by.as_deref().unwrap_or("the machine is unhealthy");
    Some((id.clone(), format!("the rollout has stopped at {id}: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds members: `a+` is healthy, `a-` is not. The first is local.
    fn members(texts: &[&str]) -> Vec<StoreMemberHealth> {
        let seen = |(at, text): (usize, &&str)| {
            let (name, sign) = text.split_at(text.len() - 1);
            StoreMemberHealth {
                id: name.into(),
                name: name.into(),
                is_local: at == 0,
                is_host_unresolved: false,
                healthy: sign == "+",
                index: (sign == "+").then_some(10),
            }
        };
        texts.iter().enumerate().map(seen).collect()
    }

    fn away(ids: &[&str]) -> BTreeSet<String> {
        ids.iter().map(|id| id.to_string()).collect()
    }

    #[test]
    fn one_of_three_may_leave_while_both_others_are_healthy() {
        assert_eq!(check_quorum(&members(&["a+", "b+", "c+"]), &away(&[])), Ok(()));
        let error = check_quorum(&members(&["a+", "b+", "c-"]), &away(&[])).unwrap_err();
        assert_eq!(
            error,
            "the store would lose its quorum: 1 of 3 members would remain, 2 are needed (c unreachable); \
             if c will not return, run `muster machine remove c` and join a new member with \
             `muster token create --store`"
        );
    }

    #[test]
    fn leaving_member_counts_as_unavailable() {
        assert!(check_quorum(&members(&["a+", "b+", "c+"]), &away(&["c"])).is_err());
        assert!(check_quorum(&members(&["a+", "b+", "c+", "d+", "e+"]), &away(&["c"])).is_ok());
    }

    #[test]
    fn unhealthy_local_member_may_reboot() {
        assert_eq!(check_quorum(&members(&["a-", "b+", "c+"]), &away(&[])), Ok(()));
    }

    #[test]
    fn one_voter_has_no_majority_to_keep_and_two_cannot_spare_one() {
        assert!(check_quorum(&members(&["a+"]), &away(&[])).is_ok());
        assert!(check_quorum(&members(&["a+", "b+"]), &away(&[])).is_err());
    }

    #[test]
    fn a_machine_without_a_member_may_always_leave() {
        let mut elsewhere = members(&["a-", "b-", "c+"]);
        elsewhere[0].is_local = false;
        assert_eq!(check_quorum(&elsewhere, &away(&["c"])), Ok(()));
        assert_eq!(check_quorum(&[], &away(&[])), Ok(()));
    }

    #[test]
    fn system_is_healthy_if_running_or_degraded_as_before() {
        assert!(check_system_state(Some("running"), "running").is_ok());
        assert!(check_system_state(Some("degraded"), "running").is_ok());
        assert!(check_system_state(Some("degraded"), "degraded").is_ok());
        assert!(check_system_state(Some("running"), "degraded").is_err());
        assert!(check_system_state(None, "degraded").is_err());
        assert!(check_system_state(Some("starting"), "starting").is_err());
    }

    #[test]
    fn local_member_is_healthy_once_caught_up() {
        let mut all = members(&["a+", "b+", "c-"]);
        assert_eq!(check_local_member(&all), Ok(()));
        all[0].index = Some(9);
        assert_eq!(check_local_member(&all).unwrap_err(), "store member a is catching up: at index 9 of 10");
        all[0].healthy = false;
        assert!(check_local_member(&all).unwrap_err().contains("is unhealthy"));
    }

    #[test]
    fn single_member_needs_no_catch_up() {
        assert_eq!(check_local_member(&members(&["a+"])), Ok(()));
        assert!(check_local_member(&members(&["a+", "b-"])).unwrap_err().contains("no other store member"));
        assert_eq!(check_local_member(&[]), Ok(()));
    }

    #[test]
    fn a_member_whose_name_does_not_resolve_may_be_on_this_machine() {
        let mut all = members(&["a+", "b+", "c-"]);
        (all[0].is_local, all[0].is_host_unresolved) = (false, true);
        assert!(check_quorum(&all, &away(&[])).unwrap_err().ends_with("member a does not resolve"));
        all[2].healthy = true;
        assert_eq!(check_quorum(&all, &away(&[])), Ok(()));
    }
}
