//! The dashboard's Store page: statistics of the store node, and the key browser.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use muster_client::{Client, ClientError, GetOptions, KeyNode};
use muster_model::journal::JournalQuery;
use muster_model::records::reboot::RebootGroup;
use muster_model::tree::is_at_or_below;

use super::account::Account;
use super::{ApiCall, ApiResult, json_response};

const MAX_LISTED_CHILD_KEYS: usize = 1000;
const MAX_SEARCH_RESULTS: usize = 200;
const MAX_LISTED_CHANGES: usize = 50;
const MAX_PREVIEW_CHARS: usize = 200;
/// Timeout of the linearizable read that tests whether the store has a quorum.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the value of the unlabeled metric `name` from `text`, which is in Prometheus's text format.
fn metric_value(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.parse::<f64>().ok().map(|number| number as u64)
}

pub(crate) async fn show_store_status(client: &Client) -> ApiResult {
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

/// Returns the topmost keys at or below `key` that the permission `patterns` name. A prefix counts as a directory.
fn granted_keys(patterns: &[String], key: &str) -> Vec<KeyNode> {
    let mut granted = BTreeMap::<&str, bool>::new();
    for pattern in patterns {
        let path = pattern.strip_suffix('*').unwrap_or(pattern).trim_end_matches('/');
        if path.starts_with('/') && !path.contains('*') && is_at_or_below(path, key.trim_end_matches('/')) {
            *granted.entry(path).or_default() |= pattern.ends_with('*');
        }
    }
    let is_covered =
        |path: &str| path.match_indices('/').any(|(end, _)| granted.get(&path[..end]) == Some(&true));
    let topmost = granted.iter().filter(|(path, _)| !is_covered(path));
    topmost.map(|(path, dir)| KeyNode { key: path.to_string(), dir: *dir, ..KeyNode::default() }).collect()
}

async fn read_node(client: &Client, key: &str, recursive: bool) -> Result<KeyNode, ClientError> {
    let options = GetOptions { sorted: true, recursive, ..GetOptions::linearizable() };
    match client.get(key, &options).await {
        // The pattern `/app/*` allows reading the directory only as `/app/`.
        Err(error) if error.is_denied() && !key.ends_with('/') => {
            Ok(client.get(&format!("{key}/"), &options).await?.node)
        }
        response => Ok(response?.node),
    }
}

/// Responds with a key or directory. A directory that the user may not list shows the keys below it that the user's
/// roles name.
pub(crate) async fn list_keys(call: &ApiCall, client: &Client, account: &Account) -> ApiResult {
    let key = call.optional_param::<String>("key")?.unwrap_or_else(|| "/".into());
    let mut granted = granted_keys(&account.read_patterns(), &key);
    let is_granted_itself = granted.first().is_some_and(|it| it.dir && it.key == key.trim_end_matches('/'));
    let (node, is_partial) = match read_node(client, &key, false).await {
        Err(error) if error.is_not_found() && is_granted_itself => (granted.remove(0), false),
        Err(error) if error.is_denied() && !granted.is_empty() && !is_granted_itself => {
            (KeyNode { key, dir: true, nodes: granted, ..KeyNode::default() }, true)
        }
        node => (node?, false),
    };
    // A directory is writable if keys can be created in it.
    let target = if node.dir { format!("{}/-", node.key.trim_end_matches('/')) } else { node.key.clone() };
    let writable = account.permissions(&target).await.write;
    let mut listing = entry_json(&node, usize::MAX);
    listing["children"] =
        node.nodes.iter().take(MAX_LISTED_CHILD_KEYS).map(|it| entry_json(it, MAX_PREVIEW_CHARS)).collect();
    listing["omitted"] = node.nodes.len().saturating_sub(MAX_LISTED_CHILD_KEYS).into();
    listing["writable"] = writable.into();
    listing["partial"] = is_partial.into();
    json_response(listing)
}

/// Responds with the readable keys below a directory whose path or value contains each word of the query, in any case.
pub(crate) async fn search_keys(call: &ApiCall, client: &Client, account: &Account) -> ApiResult {
    let key = call.optional_param::<String>("key")?.unwrap_or_else(|| "/".into());
    let query = call.required_param::<String>("q")?.to_lowercase();
    let (granted, mut nodes) = (granted_keys(&account.read_patterns(), &key), Vec::new());
    match read_node(client, &key, true).await {
        Err(error) if error.is_not_found() => {}
        Err(error) if error.is_denied() && !granted.is_empty() => {
            for root in granted.into_iter().rev() {
                match read_node(client, &root.key, root.dir).await {
                    Err(error) if error.is_not_found() || error.is_denied() => {}
                    node => nodes.push(node?),
                }
            }
        }
        node => nodes.push(node?),
    }
    json_response(call.dashboard.run_blocking(move || find_matches(nodes, &query)).await?)
}

/// Searches `stack` from its end, depth first. `query` is in lower case.
fn find_matches(mut stack: Vec<KeyNode>, query: &str) -> Value {
    let (mut matches, mut omitted) = (Vec::new(), 0);
    while let Some(node) = stack.pop() {
        let text = format!("{} {}", node.key, node.value.as_deref().unwrap_or_default()).to_lowercase();
        if query.split_whitespace().all(|word| text.contains(word)) {
            match matches.len() < MAX_SEARCH_RESULTS {
                true => matches.push(entry_json(&node, MAX_PREVIEW_CHARS)),
                false => omitted += 1,
            }
        }
        stack.extend(node.nodes.into_iter().rev());
    }
    json!({ "matches": matches, "omitted": omitted })
}

pub(crate) async fn show_key_history(call: &ApiCall, client: &Client, account: &Account) -> ApiResult {
    let key = call.required_param::<String>("key")?;
    let query = JournalQuery::for_key(&key, false);
    let query = JournalQuery { newest_first: true, limit: MAX_LISTED_CHANGES + 1, ..query };
    let mut changes = client.read_journal_pages(&query).await?.entries;
    let is_truncated = changes.len() > MAX_LISTED_CHANGES;
    changes.truncate(MAX_LISTED_CHANGES);
    let writable = account.permissions(&key).await.write;
    json_response(json!({ "changes": changes, "truncated": is_truncated, "writable": writable }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn granted_keys_are_the_topmost_patterns() {
        let patterns = ["/app/*", "/app/a/*", "/apple", "/b/c", "/b/c/*", "/muster/*/x"].map(String::from);
        let list = |key| Vec::from_iter(granted_keys(&patterns, key).into_iter().map(|it| (it.key, it.dir)));
        assert_eq!(list("/"), [("/app".into(), true), ("/apple".into(), false), ("/b/c".into(), true)]);
        assert_eq!(list("/app"), [("/app".into(), true)]);
        assert!(list("/muster").is_empty());
    }

    #[test]
    fn a_search_counts_the_matches_beyond_its_limit() {
        let node =
            |number| KeyNode { key: format!("/k{number}"), value: Some("Blue".into()), ..KeyNode::default() };
        assert_eq!(find_matches((0..=MAX_SEARCH_RESULTS).map(node).collect(), "blue /k")["omitted"], 1);
    }
}
