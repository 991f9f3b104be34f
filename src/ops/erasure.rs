//! Erases the past values of a key on all members of the store.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};

use muster_client::{Client, GetOptions, MemberStatus};
use muster_model::erasure::{ERASURE_REPORTS_DIR, ERASURE_REQUESTS_DIR, ErasureReport, ErasureRequest};
use muster_model::journal::{JournalChange, JournalQuery};

use super::OpsError;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default, Serialize)]
pub struct ErasureOutcome {
    pub key: String,
    /// Whether the key has a present value, which stays.
    pub exists: bool,
    /// Whether the journal that was asked has no change of the key, which suggests a typing error.
    #[serde(skip)]
    pub is_unknown: bool,
    /// Names of the members that have erased the values.
    pub erased: Vec<String>,
    /// The other members, each with the reason. The request stays in the store for them.
    pub pending: BTreeMap<String, String>,
}

/// Requests the erasure, and waits up to `timeout` for the members that are running.
pub async fn erase_past_values(
    client: &Client,
    key: &str,
    recursive: bool,
    timeout: Duration,
) -> Result<ErasureOutcome, OpsError> {
    let names: Vec<&str> = key.split('/').filter(|name| !name.is_empty()).collect();
    if key.is_empty() || names.iter().any(|name| matches!(*name, "." | "..")) {
        return Err(OpsError::Usage(format!("invalid key \"{key}\": expected a path without . and ..")));
    }
    let path = format!("/{}", names.join("/"));
    let request = ErasureRequest { key: path.trim_end_matches('/').into(), recursive };
    read_members(client).await?;
    let mut outcome = inspect_key(client, path, recursive).await?;
    let stored = match client.post(ERASURE_REQUESTS_DIR, &serde_json::json!(request).to_string(), None).await
    {
        Err(error) if error.is_denied() => {
            return Err(OpsError::Refused("erasing past values requires the root role".into()));
        }
        response => response?.node,
    };
    let began = Instant::now();
    while read_progress(client, stored.modified_index, &mut outcome).await? && began.elapsed() < timeout {
        sleep(POLL_INTERVAL).await;
    }
    if outcome.pending.is_empty() {
        // The members have carried out the earlier requests too.
        for (key, file) in client.read_tree(ERASURE_REQUESTS_DIR).await?.files {
            if file.modified_index <= stored.modified_index {
                client.delete_if_present(&key, false).await?;
            }
        }
    }
    Ok(outcome)
}

async fn read_members(client: &Client) -> Result<Vec<MemberStatus>, OpsError> {
    let members = client.member_statuses().await?.map(|it| it.members);
    members
        .ok_or_else(|| OpsError::Refused("the store is not Muster's, so it cannot erase past values".into()))
}

/// Refuses a present or former directory without `recursive`, because nothing would be erased.
async fn inspect_key(client: &Client, key: String, recursive: bool) -> Result<ErasureOutcome, OpsError> {
    let node = match client.get(&key, &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => None,
        response => Some(response?.node),
    };
    // Without a journal the answers are unknown; the log still has values to erase.
    let has_changes = async |recursive| {
        let page = client
            .read_journal_pages(&JournalQuery { limit: 100, ..JournalQuery::for_key(&key, recursive) })
            .await
            .ok()?;
        Some(page.entries.iter().any(|it| matches!(&it.change, JournalChange::Key(change) if !change.dir)))
    };
    let in_subtree = has_changes(true).await;
    let is_directory = match &node {
        Some(node) => node.dir,
        None => in_subtree == Some(true) && has_changes(false).await == Some(false),
    };
    if is_directory && !recursive {
        return Err(OpsError::Refused(format!(
            "{key} is or was a directory; use --recursive for the keys below it"
        )));
    }
    let exists = node.is_some();
    Ok(ErasureOutcome { key, exists, is_unknown: !exists && in_subtree == Some(false), ..Default::default() })
}

/// Updates `outcome` for the request at store index `index`. Returns whether a member may still be working on it.
async fn read_progress(client: &Client, index: u64, outcome: &mut ErasureOutcome) -> Result<bool, OpsError> {
    let reports = client.read_tree(ERASURE_REPORTS_DIR).await?.files;
    let mut is_in_progress = false;
    (outcome.erased, outcome.pending) = Default::default();
    for MemberStatus { member, running, .. } in read_members(client).await? {
        let report = reports.get(&ErasureReport::key(&member.id)).filter(|it| it.modified_index > index);
        let name = if member.name.is_empty() { member.id } else { member.name };
        let reason = match report.map(|it| ErasureReport::parse(it.value.as_bytes(), it.modified_index)) {
            Some(report) if report.index >= index => {
                outcome.erased.push(name);
                continue;
            }
            Some(ErasureReport { error: Some(error), .. }) => error,
            _ if running == Some(false) => "it is down, and erases the values when it returns".into(),
            report => {
                is_in_progress = true;
                match report {
                    Some(_) => "it is still erasing".into(),
                    None => "it has not begun".into(),
                }
            }
        };
        outcome.pending.insert(name, reason);
    }
    outcome.erased.sort();
    Ok(is_in_progress)
}
