//! The CPU and memory that machines and units use now, as their agents report it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::json;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{AgentClient, Client};
use muster_model::options::resources::{ResourceAmounts, UnitUsage};
use muster_ops as ops;

use super::details::{read_machine, require_present_machine};
use super::error::ApiError;
use super::logs::require_access;
use super::sign_in::Session;
use super::{ApiCall, ApiResult, json_response};

/// Time that an agent has to report a usage.
const USAGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_MEASURED_COPIES: usize = 50;

async fn ask_agent<T: DeserializeOwned>(
    agents: &AgentClient,
    id: &MachineId,
    route: &str,
    parameters: &[(&str, String)],
) -> Result<T, String> {
    let request = async {
        let line = agents.get(id, route, parameters).await?.next().await?.unwrap_or_default();
        serde_json::from_slice(&line).map_err(|error| error.to_string())
    };
    let usage = tokio::time::timeout(USAGE_REQUEST_TIMEOUT, request).await;
    usage.unwrap_or_else(|_| Err("its agent did not respond in time".into()))
}

pub(crate) async fn show_machine_usage(call: &ApiCall, client: &Client) -> ApiResult {
    let id: MachineId = call.required_param("id")?;
    let machines = [(id.clone(), require_present_machine(client, &id).await?)].collect_map();
    let usage =
        ask_agent::<ResourceAmounts>(&call.dashboard.agent_client(&machines)?, &id, "usage", &[]).await;
    let name = &machines[&id].hostname;
    json_response(usage.map_err(|reason| ApiError::unavailable(format!("cannot ask {name}: {reason}")))?)
}

/// Responds with the usage of each copy, or the reason why it is unknown. A user needs the right to read the unit's log.
pub(crate) async fn show_unit_usage(call: &ApiCall, client: &Client, session: &Session) -> ApiResult {
    let parse = |text: &str| {
        let (unit, id) = text.split_once('/')?;
        Some((unit.parse::<UnitName>().ok()?, id.parse::<MachineId>().ok()?))
    };
    let copies: Option<Vec<_>> = call.required_param::<String>("copies")?.split(',').map(parse).collect();
    let copies = copies.filter(|copies| copies.len() <= MAX_MEASURED_COPIES).ok_or_else(|| {
        ApiError::bad_request(format!("expected at most {MAX_MEASURED_COPIES} copies as UNIT/MACHINE"))
    })?;
    let mut machines = BTreeMap::new();
    for (unit, id) in &copies {
        require_access(session, std::slice::from_ref(unit), ops::is_cluster_unit(client, unit).await?)
            .await?;
        machines.extend(read_machine(client, id).await?.map(|info| (id.clone(), info)));
    }
    let (agents, machines) = (&call.dashboard.agent_client(&machines)?, &machines);
    let measure = |(unit, id): (UnitName, MachineId)| async move {
        let usage = match machines.contains_key(&id) {
            true => ask_agent::<UnitUsage>(agents, &id, "unit-usage", &[("unit", unit.to_string())]).await,
            false => Err("the machine is unreachable".into()),
        };
        (format!("{unit}/{id}"), usage.map_or_else(|error| json!({ "error": error }), |usage| json!(usage)))
    };
    json_response(join_all(copies.into_iter().map(measure)).await.collect_map())
}
