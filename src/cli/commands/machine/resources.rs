//! Reports the CPU and memory of machines for `muster machine ls` and `status`: capacity, amounts claimed by units, and
//! current usage.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};

use muster_base::ids::MachineId;
use muster_client::AgentClient;
use muster_cluster::ClusterView;
use muster_config::ClientSettings;
use muster_model::options::resources::ResourceAmounts;

use crate::terminal::this_machine;

const MAX_CONCURRENT_REQUESTS: usize = 128;

/// Time within which all agents together must report their usage.
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// CPU and memory in use on each machine, or the reason why that is unknown.
pub(super) type MachineUsage = BTreeMap<MachineId, Result<ResourceAmounts, String>>;

/// Fetches the current CPU and memory usage from the agents of the online machines among `ids`. Usage is not kept in
/// the store, because that would cause constant writes even in an idle cluster.
pub(super) async fn fetch_usage(
    settings: &ClientSettings,
    view: &ClusterView,
    ids: impl Iterator<Item = &MachineId>,
) -> MachineUsage {
    let agents =
        AgentClient::new(settings, view.machine_infos(), this_machine::machine_id_or_local(None).ok());
    let deadline = Instant::now() + USAGE_TIMEOUT;
    let request = async |id: &MachineId| {
        let agents = agents.as_ref().map_err(ToString::to_string)?;
        let response = agents.get(id, "usage", &[]).await?.read_to_end().await?;
        serde_json::from_str::<ResourceAmounts>(&response).map_err(|error| error.to_string())
    };
    let fetch = async |id: MachineId| {
        let usage = timeout_at(deadline, request(&id)).await;
        (id, usage.unwrap_or_else(|_| Err("the agent did not respond in time".into())))
    };
    let present = ids.filter(|id| view.machines.contains_key(*id)).cloned();
    stream::iter(present).map(fetch).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await
}

pub(super) fn format_amounts(amounts: Option<&ResourceAmounts>) -> String {
    amounts.map_or("unknown".into(), ToString::to_string)
}
