//! Chooses the copies that restart next after a key of `RestartOn=` has changed.

use std::time::Duration;

use muster_cluster::{CopyStatus, PortState};
use muster_model::options::update_policy::DEFAULT_HEALTHY_TIME;
use muster_model::records::conditions::ConditionState;
use muster_model::records::unit::DesiredUnitState;

use super::copy::UnitCopy;
use super::facts::{ConditionFacts, ReportTrust, is_healthy, is_working};
use super::step::ConditionStep;
use super::timers::ConditionTimers;
use crate::disruption::{Availability, pace::Pace};

/// One in this many copies of a global unit restarts at a time.
const GLOBAL_COPIES_PER_RESTART: usize = 10;

pub(super) fn is_restart_pending(copy: &UnitCopy<'_>) -> bool {
    copy.state.is_some_and(|state| state.restart_pending)
}

/// Returns the restarts that may begin among the copies of one unit or template, and when to check again. Copies that are
/// down restart at once, so a corrected value repairs what a bad one has broken.
pub(super) fn plan_restarts(
    facts: &ConditionFacts<'_>,
    timers: &mut ConditionTimers,
    group: &[UnitCopy<'_>],
    now: Duration,
) -> (Vec<ConditionStep>, Option<Duration>) {
    let should_run = |it: &&UnitCopy<'_>| {
        it.record.desired == DesiredUnitState::Launched
            && !it.is_stopped()
            && (it.machine.is_some() || it.is_finished)
    };
    if facts.trust != ReportTrust::Complete && group.len() > 1 {
        return (Vec::new(), None);
    }
    let status_of = |copy: &UnitCopy<'_>| copy.machine_id.map(|id| facts.cluster.copy(copy.unit, id));
    let has_open_port =
        |copy: &UnitCopy<'_>| status_of(copy).is_none_or(|status| status.port == PortState::Open);
    // Beside a single open port, the closed ones may be standbys, which must take turns. The gate protects that last copy.
    let has_no_standbys = group.iter().filter_map(status_of).filter(CopyStatus::accepts_clients).count() > 1;
    let refuses_clients = |copy: &UnitCopy<'_>| has_no_standbys && !has_open_port(copy);
    let mut copies: Vec<_> = group
        .iter()
        .filter(should_run)
        .map(|copy| (copy, available_at(facts, timers, copy, now).filter(|_| !refuses_clients(copy))))
        .collect();
    // After those with a closed port, the copy that started longest ago goes first, so that frequent changes starve none.
    copies.sort_by_key(|(copy, _)| (has_open_port(copy), timers.with_copy(copy, |it| it.started_at)));
    let available = copies.iter().filter(|(_, at)| at.is_some_and(|at| at <= now)).count();
    let (mut pace, mut steps) = (Pace { free_turns: usize::MAX, available, min_available: 0 }, Vec::new());
    for (copy, available_at) in copies.iter().filter(|(copy, _)| is_restart_pending(copy)) {
        let availability = match available_at {
            Some(at) if *at <= now => Availability::Available,
            // A copy can be serving before its machine has confirmed the latest placement.
            None if refuses_clients(copy) || !status_of(copy).is_some_and(is_working) => Availability::Down,
            _ => Availability::Unconfirmed,
        };
        pace.min_available = copies.len() - max_unavailable(copy, copies.len());
        steps.extend(restart_step(facts, copy).filter(|_| pace.take_turn(availability)));
    }
    (steps, copies.iter().filter_map(|(_, at)| at.filter(|at| *at > now)).min())
}

fn max_unavailable(copy: &UnitCopy<'_>, count: usize) -> usize {
    let options = &copy.record.options;
    let limit = match options.update.as_ref().filter(|policy| policy.sets_pace()) {
        Some(policy) => policy.max_unavailable(count.try_into().unwrap_or(u32::MAX)) as usize,
        None if options.global => count / GLOBAL_COPIES_PER_RESTART,
        None => 1,
    };
    limit.min(count - 1).max(1)
}

/// Returns the time from which a copy has been healthy for long enough, or `None` if it is not healthy.
fn available_at(
    facts: &ConditionFacts<'_>,
    timers: &mut ConditionTimers,
    copy: &UnitCopy<'_>,
    now: Duration,
) -> Option<Duration> {
    let id = copy.machine_id?;
    let status = facts.cluster.copy(copy.unit, id);
    // A machine refuses a restart whose keys have changed again. The old process serves until the next one.
    let awaits_next_restart = is_restart_pending(copy) && status.has_error && is_working(status);
    let is_healthy = copy.is_finished || is_healthy(status) || awaits_next_restart;
    let main_pid = facts.state(copy.unit, id).and_then(|state| state.main_pid);
    let policy = copy.record.options.update.as_ref();
    let healthy_time = policy.map_or(DEFAULT_HEALTHY_TIME, |policy| policy.later_healthy_time());
    timers.with_copy(copy, |timers| {
        let since = now - timers.health.observe(is_healthy, main_pid, now)?;
        Some(match is_restart_pending(copy) {
            true => timers.started_at.map_or(now, |started_at| started_at + healthy_time),
            false => since + healthy_time,
        })
    })
}

fn restart_step(facts: &ConditionFacts<'_>, copy: &UnitCopy<'_>) -> Option<ConditionStep> {
    let (options, state) = (copy.record.options.conditions.as_deref()?, copy.state?);
    let may_start =
        (copy.has_agent() || copy.is_finished) && facts.start_blocker(options, &copy.specifiers()).is_none();
    let digests = facts.digests(options, &copy.specifiers()).filter(|_| may_start)?;
    let generation = copy.generation.saturating_add(1);
    let state = ConditionState {
        permit: copy.new_permit(generation),
        restart_pending: false,
        digests,
        ..state.clone()
    };
    copy.step(generation, Some(state), Vec::new())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use muster_cluster::{ClusterView, Snapshot};
    use muster_model::tree::DirectoryTree;

    use super::*;
    use crate::conditions::{copy::copies_with_conditions, keys::KeyValues};

    /// Returns the instances of `db@` that restart first. All four run, and the first `open_ports` of them accept clients.
    fn first_restarts(open_ports: usize) -> Vec<String> {
        let snapshot = Snapshot::from_values((1..=4).flat_map(|number| {
            let (id, unit) = (format!("m{number}"), format!("db@{number}.service"));
            let options = json!({"heartbeat": true, "conditions": {"restart_on": ["/config"]}});
            let record = json!({"hash": "h", "desired": "launched", "generation": 1, "options": options});
            let conditions = json!({"restart_pending": true});
            let placement = json!({"machine": id, "generation": 7, "reason": "", "since": "", "conditions": conditions});
            let assignment = json!({"hash": "h", "desired": "launched", "generation": 7, "request": 1});
            let state = json!({"hash": "h", "generation": 7, "load": "loaded", "active": "active", "sub": "", "request": 1});
            let heartbeat = json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent", "port_closed": number > open_ports});
            [
                (format!("/muster/units/{unit}"), record),
                (format!("/muster/schedule/{unit}"), placement),
                (format!("/muster/assignments/{id}/{unit}"), assignment),
                (format!("/muster/machines/{id}/info"), json!({"id": id, "hostname": id, "boot_id": "b"})),
                (format!("/muster/machines/{id}/units/{unit}"), state),
                (format!("/muster/machines/{id}/beats/{unit}"), heartbeat),
            ]
        }));
        let (cluster, config) = (ClusterView::new(snapshot), DirectoryTree::default());
        let keys = KeyValues([("/config", Some(&config))].into());
        let facts = ConditionFacts::new(&cluster, ReportTrust::Complete, keys);
        let group = copies_with_conditions(&cluster, |_, _| true);
        let (steps, _) = plan_restarts(&facts, &mut ConditionTimers::default(), &group, Duration::ZERO);
        steps.iter().map(|step| step.unit.to_string()).collect()
    }

    #[test]
    fn standbys_restart_in_turn_and_before_their_leader() {
        assert_eq!(first_restarts(1), ["db@2.service"]);
    }

    #[test]
    fn closed_ports_beside_several_open_ones_restart_at_once() {
        assert_eq!(first_restarts(2), ["db@3.service", "db@4.service"]);
    }
}
