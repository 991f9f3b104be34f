//! Finds machines that need a reboot but have no reboot request, so that an operator can request one. Checks all reboot
//! groups.

use super::Finding;
use crate::cli::commands::reboot::reboot_request_command_line;
use crate::client::Client;
use crate::model::REBOOT_DIR;
use crate::model::records::reboot::{RebootdInfo, parse_group_from_key, parse_rebootd_info_key};

pub(super) async fn check_required_reboots(client: &Client) -> Vec<Finding> {
    let records = match client.read_tree(REBOOT_DIR).await {
        Ok(tree) => tree.files,
        Err(error) => return vec![Finding::unknown("reboot", format!("not checked: {error}"))],
    };
    let findings = records.iter().filter_map(|(key, file)| {
        let (id, group) = (parse_rebootd_info_key(key)?, parse_group_from_key(key)?);
        let member: RebootdInfo = serde_json::from_str(&file.value).ok()?;
        let required = member.required_reboot.filter(|_| !records.contains_key(&group.request_key(&id)))?;
        let name = format!("{}/{}", member.hostname, id.short());
        let message = format!("{name} needs a reboot: {}", required.reason);
        Some(Finding::failed("reboot", message, reboot_request_command_line(group.as_str(), &name)))
    });
    findings.collect()
}
