//! Finds machines that need a reboot but have no reboot request, so an operator must request one. Covers all reboot
//! groups.

use super::Finding;
use crate::cli::reboot::request_command;
use crate::client::Client;
use crate::model::REBOOT_DIR;
use crate::model::reboot::{RebootdInfo, group_of, parse_rebootd_info_key};

pub(super) async fn check_required_reboots(client: &Client) -> Vec<Finding> {
    let records = match client.read_tree(REBOOT_DIR).await {
        Ok(tree) => tree.files,
        Err(error) => return vec![Finding::unknown("reboot", format!("not checked: {error}"))],
    };
    let findings = records.iter().filter_map(|(key, file)| {
        let (id, group) = (parse_rebootd_info_key(key)?, group_of(key)?);
        let member: RebootdInfo = serde_json::from_str(&file.value).ok()?;
        let required = member.required.filter(|_| !records.contains_key(&group.request_key(&id)))?;
        let name = format!("{}/{}", member.hostname, id.short());
        let message = format!("{name} needs a reboot: {}", required.reason);
        Some(Finding::failed("reboot", message, request_command(group.as_str(), &name)))
    });
    findings.collect()
}
