//! Adds the moves that no constraint demands: rebalancing, and the returns after reboots and patches.

use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::records::patch::ReturnRequest;
use muster_model::{REBALANCE_REQUEST_KEY, REBOOT_DIR};

use super::{ActiveScheduler, RETRY_DELAY};
use crate::balance;
use crate::placement::PlacementAction;

impl ActiveScheduler<'_> {
    /// Adds moves if `actions` is empty. Returns the time at which to check again.
    pub(super) async fn add_rebalancing(
        &mut self,
        cluster: &ClusterView,
        actions: &mut Vec<PlacementAction>,
    ) -> Option<Instant> {
        let knows_machines = cluster.may_declare_dead && cluster.snapshot.has_loaded(REBOOT_DIR);
        // A patch rollout returns the units of its waves itself, to see whether they work there.
        if actions.is_empty() && knows_machines && !self.cache.is_rebalance_requested() {
            *actions = balance::returns_after_reboots(cluster);
        }
        if !actions.is_empty() {
            return None;
        }
        let (action, check_at) = self.next_rebalance_move(cluster).await;
        actions.extend(action);
        check_at
    }

    pub(super) fn wants_balance(&self) -> bool {
        self.scheduler.rebalance_interval.is_some() || self.cache.is_rebalance_requested()
    }

    /// Returns the next rebalancing move, if any, and the time at which to check again. There is a move only if
    /// rebalancing is requested or due, and no unit is currently starting or moving.
    async fn next_rebalance_move(
        &mut self,
        cluster: &ClusterView,
    ) -> (Option<PlacementAction>, Option<Instant>) {
        let is_requested = self.cache.is_rebalance_requested();
        let delay = if is_requested { Some(Duration::ZERO) } else { self.scheduler.rebalance_interval };
        let returns = match self.cache.return_request() {
            Some((request, _)) if request.failed.is_some() => return (None, None),
            Some((request, index)) => match balance::failed_return(cluster, &request.returns, index) {
                None => Some(request.returns),
                failed => {
                    let value = serde_json::to_string(&ReturnRequest { failed, ..request }).ok();
                    return (None, self.answer_rebalance_request(value).await);
                }
            },
            None => None,
        };
        // A machine can pass its health checks before its agent has registered again.
        let is_unready =
            |id: &MachineId| cluster.machines.get(id).is_none_or(|it| it.agent_stopped || it.will_shut_down);
        if returns.iter().flat_map(|returns| returns.values()).any(is_unready) {
            return (None, None);
        }
        let must_settle = |unit: &UnitName| {
            returns
                .as_ref()
                .is_none_or(|returns| returns.contains_key(unit) && !cluster.job_states.contains_key(unit))
        };
        let Some(delay) = delay.filter(|_| {
            cluster.may_declare_dead && !balance::starting_or_moving_units(cluster).iter().any(must_settle)
        }) else {
            return (None, None);
        };
        let action =
            returns.map_or_else(|| balance::next_move(cluster), |it| balance::next_return(cluster, &it));
        let Some(action) = action else {
            if is_requested {
                return (None, self.answer_rebalance_request(None).await);
            }
            return (None, None);
        };
        let due = self.last_rebalance.map(|moved| moved + delay).filter(|due| *due > Instant::now());
        if due.is_some() {
            return (None, due);
        }
        self.last_rebalance = Some(Instant::now());
        (Some(action), None)
    }

    /// Replaces the request, or deletes it, which tells the waiting client that rebalancing has ended. Returns the time at which
    /// to try again, if the write has failed.
    async fn answer_rebalance_request(&mut self, value: Option<String>) -> Option<Instant> {
        (!self.write_all(vec![(REBALANCE_REQUEST_KEY.into(), value)]).await)
            .then(|| Instant::now() + RETRY_DELAY)
    }
}
