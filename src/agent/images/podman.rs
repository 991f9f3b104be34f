//! Lists containers and images, and removes images. podman runs as a transient service, because it cannot work in the agent's sandbox.

use std::time::Duration;

use muster_base::ids::UnitName;
use muster_systemd::Systemd;
use muster_systemd::transient::{TransientCommand, TransientUnitOutcome, capture_output};

use super::ledger::LocalImage;

const PODMAN_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_OUTPUT_BYTES: u64 = 32 << 20;

pub(super) async fn list_images(systemd: &Systemd) -> Result<Vec<LocalImage>, String> {
    let output = run(systemd, &["images", "--all", "--format=json"]).await?;
    let mut images: Vec<LocalImage> = serde_json::from_slice(&output)
        .map_err(|error| format!("cannot parse podman's list of images: {error}"))?;
    images.dedup_by(|later, earlier| later.id == earlier.id);
    Ok(images)
}

/// Returns whether there is a container `name` that `unit` has not created. podman labels each with the unit that runs it.
pub(crate) async fn has_foreign_container(
    systemd: &Systemd,
    name: &str,
    unit: &UnitName,
) -> Result<bool, String> {
    let format = r#"--format={{.Names}} {{index .Labels "PODMAN_SYSTEMD_UNIT"}}"#;
    let output = run(systemd, &["ps", "--all", format]).await?;
    let is_foreign = |line: &str| {
        line.split_once(' ').is_some_and(|(found, owner)| found == name && owner != unit.as_str())
    };
    Ok(String::from_utf8_lossy(&output).lines().any(is_foreign))
}

/// podman refuses to remove an image with several names, unless `--force` also removes its containers.
pub(super) async fn remove_image(systemd: &Systemd, image: &LocalImage) -> Result<(), String> {
    if image.names.len() > 1 {
        run(systemd, &["untag", &image.id]).await?;
    }
    run(systemd, &["rmi", "--no-prune", &image.id]).await.map(drop)
}

async fn run(systemd: &Systemd, arguments: &[&str]) -> Result<Vec<u8>, String> {
    let argv = ["/usr/bin/env", "podman"].iter().chain(arguments).map(ToString::to_string).collect();
    let command = TransientCommand::new("images", argv, PODMAN_TIMEOUT);
    let run = |command| async move { systemd.run_command(&command).await };
    match capture_output(command, MAX_OUTPUT_BYTES, run).await? {
        (TransientUnitOutcome::Exited(0), bytes) => Ok(bytes),
        (outcome, _) => Err(format!(
            "`podman {}` {outcome}; see `journalctl -u 'muster-run-images-*'`",
            arguments.join(" ")
        )),
    }
}
