//! `GET /muster/v1/patch-history`: what this machine's package manager has installed, for `muster patch history`.
//!
//! A script for each package manager reads its logs and changelogs, within the agent's read-only sandbox. It takes a time in Unix
//! seconds, and prints these lines, with tabs between the fields:
//!
//! - `begins SECONDS`: the time of the oldest entry that the logs still have.
//! - `change SECONDS PACKAGE OLD NEW CVES`: a completed change, oldest first. `-` stands for no version or no ids. The ids are
//!   separated by commas, and end with `?` if there may be more.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use hyper::{Request, Response, StatusCode};
use jiff::Timestamp;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::bytes::Bytes;
use url::form_urlencoded;

use muster_config::{Config, RebootdFragment, RebootdSettings};
use muster_daemon::http;
use muster_model::package_history::{HistoryLine, HistoryQuery, HistorySummary};
use muster_reboot::host::checks::RebootChecks;
use muster_reboot::host::{RebootHost, SystemdRebootHost};
use muster_systemd::Bus;

use super::clients::StoreClients;
use super::fleet::AgentApiError;

/// Package managers with their scripts, in the order of the patch drivers.
const SCRIPTS: [(&str, &str); 2] =
    [("/usr/bin/apt-get", include_str!("dpkg.sh")), ("/usr/bin/dnf", include_str!("dnf.sh"))];
const MAX_OUTPUT_BYTES: u64 = 32 << 20;
const MAX_ERROR_BYTES: u64 = 4096;
/// Time for the wait for another request, for the script, and for the check whether a reboot is needed.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

/// A request takes seconds of a processor, so the agent answers one at a time.
static READER: Semaphore = Semaphore::const_new(1);

pub(super) async fn history_response(
    clients: &StoreClients,
    request: &Request<Bytes>,
) -> Result<Response<String>, AgentApiError> {
    clients.authorize_viewer(request, "reading the patch history").await?;
    let mut query = HistoryQuery::default();
    for (name, value) in form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()) {
        query.add(&name, &value).map_err(AgentApiError::bad_request)?;
    }
    let _permit = timeout(STEP_TIMEOUT, READER.acquire()).await.map_err(|_| {
        AgentApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "too many clients are reading this machine's history",
        )
    })?;
    let (output, reboot) = tokio::join!(
        timeout(STEP_TIMEOUT, run_script(query.since)),
        timeout(STEP_TIMEOUT, Box::pin(check_reboot()))
    );
    let output = output.unwrap_or_else(|_| Err("reading the package manager's logs takes too long".into()));
    let (mut changes, mut summary) = output
        .and_then(|output| query.select(&output))
        .unwrap_or_else(|error| (Vec::new(), HistorySummary { error: Some(error), ..Default::default() }));
    if let Ok(Some((booted, reason))) = reboot {
        for change in &mut changes {
            change.awaits_reboot = Some(reason.is_some() && change.time.as_second() >= booted.as_second());
        }
        summary.reboot_reason = reason;
    }
    let lines = changes.into_iter().map(HistoryLine::Change).chain([HistoryLine::End(summary)]);
    Ok(http::text_response(
        StatusCode::OK,
        lines.map(|line| format!("{}\n", json!(line))).collect::<String>(),
    ))
}

/// Returns the time of the boot, and why the machine needs a reboot. Returns `None` if systemd or the settings cannot be read.
async fn check_reboot() -> Option<(Timestamp, Option<String>)> {
    let fragment: RebootdFragment = Config::load_default().ok()?.section().ok()?;
    let (settings, host) = (RebootdSettings::try_from(fragment).ok()?, SystemdRebootHost::new(Bus::system()));
    let booted = host.userspace_start_time().await.ok()?;
    Some((booted, RebootChecks::default().describe_pending_updates(&host, &settings).await))
}

async fn run_script(since: Option<Timestamp>) -> Result<String, String> {
    let (_, script) = SCRIPTS
        .iter()
        .find(|(manager, _)| Path::new(manager).exists())
        .ok_or("the machine has neither apt nor dnf")?;
    let since = since.map_or(0, |since| since.as_second().max(0)).to_string();
    let run = async {
        let mut child = Command::new("/bin/sh")
            .args(["-c", script, "patch-history", &since])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let (stdout, stderr) = (child.stdout.take().expect("piped"), child.stderr.take().expect("piped"));
        let (output, errors) =
            tokio::try_join!(read_text(stdout, MAX_OUTPUT_BYTES), read_text(stderr, MAX_ERROR_BYTES))?;
        std::io::Result::Ok((output, errors, child.wait().await?))
    };
    let (output, errors, status) =
        run.await.map_err(|error| format!("cannot read the package manager's logs: {error}"))?;
    match errors.lines().next_back() {
        _ if output.len() as u64 >= MAX_OUTPUT_BYTES => {
            Err(format!("the history exceeds {} MiB; use --since", MAX_OUTPUT_BYTES >> 20))
        }
        _ if status.success() => Ok(output),
        Some(error) => Err(error.into()),
        None => Err(format!("reading the package manager's logs ended with {status}")),
    }
}

/// Closes the pipe at the limit, which ends the writer.
async fn read_text(pipe: impl AsyncReadExt + Unpin, limit: u64) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    pipe.take(limit).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
