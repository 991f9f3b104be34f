//! Converts Quadlet texts to services, and pulls their images.

use std::net::Ipv4Addr;

use tokio_util::sync::CancellationToken;

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_model::unitfile;
use muster_model::unitfile::quadlet::{self, ContainerService, PULL_TIMEOUT, QuadletFiles};
use muster_systemd::quadlet_generator::{self, GeneratorError};
use muster_systemd::{JobResult, Systemd};

use super::files::AgentFiles;

/// Maximum length of podman's error message in a unit's state.
const MAX_PULL_ERROR_CHARS: usize = 400;

/// Returns the service for a Quadlet text, or `None` if the text is an ordinary unit file.
pub(crate) async fn convert_quadlet(
    unit: &UnitName,
    text: &str,
    container_dns: Option<Ipv4Addr>,
) -> Result<Option<ContainerService>, GeneratorError> {
    let Ok(Some(mut files)) = QuadletFiles::parse(text) else { return Ok(None) };
    // Validate again: a client other than `muster` may have stored the text, and its file names become local paths.
    quadlet::check(unit, text).map_err(GeneratorError::Rejected)?;
    if let Some(address) = container_dns {
        files.use_cluster_dns(address);
    }
    let generator = quadlet_generator::installed_path().ok_or(GeneratorError::NotInstalled)?;
    let generated = quadlet_generator::generate(&generator, &files.generator_input(unit)).await?;
    files.assemble_service(unit, &generated).map(Some).map_err(GeneratorError::Rejected)
}

/// Returns podman's name for the container or pod of a unit text, or `None` for an ordinary unit file.
pub(crate) fn podman_name(unit: &UnitName, text: &str) -> Option<String> {
    Some(QuadletFiles::parse(text).ok()??.podman_name(unit))
}

/// Pulls the container images of `service`. The pull runs as a separate systemd service, because the agent's sandbox
/// cannot run podman, and only systemd can provide the container's credentials. If `cancel` fires, stops the pull and
/// returns `Ok`.
///
/// Returns podman's output or, if the pull fails, the error message to publish in the unit's state.
pub(crate) async fn pull_images(
    systemd: &Systemd,
    files: &AgentFiles,
    unit: &UnitName,
    service: &ContainerService,
    cancel: &CancellationToken,
) -> Result<String, String> {
    if service.images.is_empty() {
        return Ok(String::new());
    }
    let images = service.images.join(", ");
    tracing::info!(%unit, %images, "pulling the unit's container images");
    // The service name is deterministic, so a restarted agent finds a pull that is still running and waits for it.
    let id: String = unitfile::hash(&service.render_image_pull_service(unit, "")).chars().take(16).collect();
    let instance = unit.instance().map(|instance| format!("@{instance}")).unwrap_or_default();
    let pull = async {
        let name = format!("muster-pull-{id}{instance}.service");
        let name = name.parse::<UnitName>().map_err(|error| error.to_string())?;
        let output_path = files.pull_output_path(&id);
        let text = service.render_image_pull_service(unit, &output_path.to_string_lossy());
        files.write_pull_service(&name, &text).map_err(|error| format_error_chain(&error))?;
        let result = match cancel.run_until_cancelled(systemd.start(&name, &|| {})).await {
            Some(result) => result,
            None => systemd.stop(&name).await,
        };
        let output = std::fs::read(&output_path).unwrap_or_default();
        if let Err(error) = remove_pull_service(systemd, files, &name, &id).await {
            tracing::warn!(%unit, %error, "cannot remove the temporary image pull service; that service stays loaded");
        }
        match result.map_err(|error| format_error_chain(&error))? {
            JobResult::Done => Ok(String::from_utf8_lossy(&output).into()),
            _ => Err(parse_pull_error(&String::from_utf8_lossy(&output)).unwrap_or_else(|| {
                let minutes = PULL_TIMEOUT.as_secs() / 60;
                format!(
                    "podman did not start, or was stopped (the limit is {minutes} minutes); see `muster unit logs {name}`"
                )
            })),
        }
    };
    let result: Result<String, String> = pull.await;
    result.map_err(|cause| format!("cannot pull {images}: {cause}"))
}

/// Removes the service that pulled an image, and its files. Also resets the service's failed state, because a failed
/// unit makes systemd report the machine as `degraded`.
async fn remove_pull_service(
    systemd: &Systemd,
    files: &AgentFiles,
    name: &UnitName,
    id: &str,
) -> Result<(), String> {
    files.remove_pull_service(name, id).map_err(|error| format_error_chain(&error))?;
    systemd.reset_failed(name).await.map_err(|error| format_error_chain(&error))?;
    // Release the agent's reference to the service, so that systemd can unload it.
    systemd.unlink(std::slice::from_ref(name)).await.map_err(|error| format_error_chain(&error))
}

/// Returns the error message at the end of podman's output, as one line.
fn parse_pull_error(output: &str) -> Option<String> {
    let lines: Vec<&str> = output.lines().collect();
    let first = lines.iter().rposition(|line| line.starts_with("Error: "))?;
    let words: Vec<&str> = lines[first..].iter().flat_map(|line| line.split_whitespace()).skip(1).collect();
    Some(words.join(" ").chars().filter(|c| !c.is_control()).take(MAX_PULL_ERROR_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_error_is_the_final_message_on_one_line() {
        let output =
            "Trying to pull a...\nlevel=warning msg=\"Failed. Error: x\"\nError: 2 errors:\n\t* a\n\t* b\n";
        assert_eq!(parse_pull_error(output).as_deref(), Some("2 errors: * a * b"));
        assert_eq!(parse_pull_error("Copying blob 1f\n"), None);
    }
}
