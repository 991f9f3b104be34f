//! Tracks moved units, which keep running here until they are active on their new machine.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::JoinSet;

use crate::client::{Backoff, Client, ClientError, GetOptions};
use crate::ids::UnitName;
use crate::model;
use crate::model::unit::UnitState;

use super::assignments::UnitMove;

const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) struct PendingMoves {
    client: Client,
    in_progress: BTreeMap<UnitName, (UnitMove, tokio::task::AbortHandle)>,
    complete: BTreeMap<UnitName, UnitMove>,
    wait_tasks: JoinSet<(UnitName, UnitMove)>,
}

impl PendingMoves {
    pub fn new(client: Client) -> Self {
        Self { client, in_progress: BTreeMap::new(), complete: BTreeMap::new(), wait_tasks: JoinSet::new() }
    }

    /// Replaces the set of tracked unit moves with `wanted`. Returns the units that are not active on their new machine
    /// yet.
    pub fn update(&mut self, wanted: &BTreeMap<UnitName, UnitMove>) -> Vec<UnitName> {
        self.complete.retain(|unit, handover| wanted.get(unit) == Some(handover));
        self.in_progress.retain(|unit, (handover, wait)| {
            let is_wanted = wanted.get(unit) == Some(handover);
            if !is_wanted {
                wait.abort();
            }
            is_wanted
        });
        for (unit, handover) in wanted {
            if !self.complete.contains_key(unit) && !self.in_progress.contains_key(unit) {
                tracing::info!(
                    %unit, machine = %handover.to,
                    "unit reassigned to another machine; the local instance stops once the new one is active"
                );
                let (client, name, wait) = (self.client.clone(), unit.clone(), handover.clone());
                let wait = self.wait_tasks.spawn(async move {
                    while AssertUnwindSafe(wait_until_active_on_destination(&client, &name, &wait))
                        .catch_unwind()
                        .await
                        .is_err()
                    {
                        tracing::error!(unit = %name, "panic while waiting for a moved unit to start on its new machine; waiting again");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    (name, wait)
                });
                self.in_progress.insert(unit.clone(), (handover.clone(), wait));
            }
        }
        self.in_progress.keys().cloned().collect()
    }

    /// Waits until a unit that is moving away has become active on its new machine. Waits forever if no unit is moving.
    pub async fn wait_for_completed_move(&mut self) {
        loop {
            match self.wait_tasks.join_next().await {
                Some(Ok((unit, handover))) => {
                    self.in_progress.remove(&unit);
                    self.complete.insert(unit, handover);
                    return;
                }
                // The move was cancelled.
                Some(Err(_)) => {}
                None => std::future::pending().await,
            }
        }
    }
}

/// Waits until a moved unit is active on its destination machine. Ignores state reports from before the move.
async fn wait_until_active_on_destination(client: &Client, unit: &UnitName, handover: &UnitMove) {
    let key = model::unit_state_key(&handover.to, unit);
    let is_active = |value: Option<&str>| {
        let state = value.and_then(|value| serde_json::from_str::<UnitState>(value).ok());
        state.is_some_and(|state| state.active == "active" && state.generation >= handover.generation)
    };
    let mut backoff = Backoff::new(RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        let index = match client.get(&key, &GetOptions::linearizable()).await {
            Ok(response) if is_active(response.node.value.as_deref()) => return,
            Ok(response) => Some(response.index),
            Err(error) if error.is_not_found() => error.etcd_error().map(|api| api.index),
            Err(_) => None,
        };
        if let Some(index) = index {
            let mut watch = client.watch(&key, false, Some(index));
            let error: ClientError = loop {
                match watch.next().await {
                    Ok(event) if is_active(event.node.value.as_deref()) => return,
                    Ok(_) => {}
                    Err(error) => break error,
                }
            };
            tracing::debug!(key, %error, "watch of a moved unit failed; reading its state again");
        }
        backoff.wait().await;
    }
}
