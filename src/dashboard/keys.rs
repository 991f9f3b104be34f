//! The dashboard's Store page: statistics of the store node, and the key browser.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::account::Account;
use super::{ApiCall, ApiResult, json_response};
use crate::client::{Client, GetOptions, KeyNode};
use crate::model::records::reboot::RebootGroup;

const MAX_LISTED_CHILD_KEYS: usize = 1000;
const MAX_PREVIEW_CHARS: usize = 200;
/// Timeout of the linearizable read that tests whether the store has a quorum.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the value of the unlabeled metric `name` from `text`, which is in Prometheus's text format.
fn metric_value(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.parse::<f64>().ok().map(|number| number as u64)
}

pub async fn show_store_status(client: &Client) -> ApiResult {
    let (key, options) = (RebootGroup::default().semaphore_key(), GetOptions::linearizable());
    // Fetch the metrics first, so that connecting does not count toward the latency measured below.
    let mut metrics = String::new();
    for endpoint in client.endpoints() {
        if let Ok((200, text)) = client.get_raw(&endpoint, "/metrics").await {
            metrics = text;
            break;
        }
    }
    let began = Instant::now();
    let has_quorum = match tokio::time::timeout(READ_TIMEOUT, client.get(&key, &options)).await {
        Ok(Err(error)) if error.is_denied() => return Err(error.into()),
        Ok(Err(error)) => error.is_not_found(),
        result => result.is_ok(),
    };
    json_response(json!({
        "index": metric_value(&metrics, "muster_keyspace_index"),
        "raft_term": metric_value(&metrics, "muster_raft_term"),
        "read_ms": has_quorum.then(|| began.elapsed().as_micros() as f64 / 1000.0),
        "keys": metric_value(&metrics, "muster_keyspace_files"),
        "size_bytes": metric_value(&metrics, "muster_keyspace_bytes"),
        // The v2 keyspace has no quota.
        "quota_bytes": null,
        "watchers": metric_value(&metrics, "etcd_debugging_store_watchers"),
    }))
}

fn entry_json(node: &KeyNode, max_chars: usize) -> Value {
    let value = (!node.dir)
        .then(|| node.value.as_deref().unwrap_or_default().chars().take(max_chars).collect::<String>());
    let key = if node.key.is_empty() { "/" } else { &node.key };
    json!({ "key": key, "dir": node.dir, "value": value, "ttl": node.ttl, "modified_index": node.modified_index })
}

pub async fn list_keys(call: &ApiCall, client: &Client, account: &Account) -> ApiResult {
    let key = call.optional_param::<String>("key")?.unwrap_or_else(|| "/".into());
    let node = client.get(&key, &GetOptions { sorted: true, ..GetOptions::linearizable() }).await?.node;
    // A directory is writable if keys can be created in it.
    let target = if node.dir { format!("{}/-", node.key.trim_end_matches('/')) } else { node.key.clone() };
    let writable = account.permissions(&target).await.write;
    let mut listing = entry_json(&node, usize::MAX);
    listing["children"] =
        node.nodes.iter().take(MAX_LISTED_CHILD_KEYS).map(|it| entry_json(it, MAX_PREVIEW_CHARS)).collect();
    listing["omitted"] = node.nodes.len().saturating_sub(MAX_LISTED_CHILD_KEYS).into();
    listing["writable"] = writable.into();
    json_response(listing)
}
