//! Finds machines, in any group, that need a reboot which only an operator can start.

use super::Finding;
use crate::cli::reboot::request_command;
use crate::client::Client;
use crate::model::REBOOT;
use crate::model::reboot::{Member, group_of, member_key};

pub(super) async fn check(client: &Client) -> Vec<Finding> {
    let records = match client.tree(REBOOT).await {
        Ok(tree) => tree.files,
        Err(error) => return vec![Finding::unknown("reboot", format!("not checked: {error}"))],
    };
    let findings = records.iter().filter_map(|(key, file)| {
        let (id, group) = (member_key(key)?, group_of(key)?);
        let member: Member = serde_json::from_str(&file.value).ok()?;
        let required = member.required.filter(|_| !records.contains_key(&group.request(&id)))?;
        let name = format!("{}/{}", member.hostname, id.short());
        let message = format!("{name} needs a reboot: {}", required.reason);
        Some(Finding::wrong("reboot", message, request_command(group.as_str(), &name)))
    });
    findings.collect()
}
