//! `muster cert rotate-ca`.

use std::time::Duration;

use serde_json::json;

use crate::cli::commands::cluster::{progress, require_root};
use crate::cli::commands::token;
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::Client;
use crate::clock::wall_time;
use crate::enrollment::{
    CaRotation, CertificateHolder, EnrollmentDir, EnrollmentError, EnrollmentFile, RotationProgress,
    RotationStatus,
};
use crate::model::builtin_roles;
use crate::model::lookup::{self, KnownMachine};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Number of consecutive polls without progress after which `muster cert rotate-ca` prints troubleshooting advice.
const POLLS_BEFORE_STALL_HINT: u32 = 20;

/// Replace the cluster's CA without downtime
///
/// Run this as root on a store member every few years, and whenever the CA key may have leaked, for example with a
/// stolen store member. Afterwards the old key is no longer trusted.
///
/// First, all machines trust the new CA in addition to the old one. Then all machines and users get certificates from
/// the new CA. Finally, the old CA is removed. The command lists the machines and users that it is waiting for. You can
/// interrupt it at any time and resume by running it again on any store member.
#[derive(clap::Args, Debug)]
pub(super) struct RotateCa {
    /// Skip these machines and users, which locks them out. To restore access, run `muster leave --force` and `muster
    /// join`, or `muster user cert`
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    without: Vec<String>,

    /// Only show the progress of the current rotation
    #[arg(long, conflicts_with = "without")]
    status: bool,
}

impl RotateCa {
    pub fn run(self, context: &Context) -> Result<(), Failure> {
        let client = Client::new(&context.client_settings()?)?;
        if self.status {
            return block_on(print_rotation_status(&client, context.output));
        }
        require_root()?;
        let directory = EnrollmentDir::system()?;
        if directory.read(EnrollmentFile::Store)?.is_none() {
            return Err(Failure::new("run this command on a store member: only members have the CA key"));
        }
        let rotation = CaRotation::new(client.clone(), directory);
        let rotation_status = block_on(async {
            let rotation_status = rotation.status(wall_time()).await?;
            let skipped = resolve_common_names(&rotation_status, &self.without)?;
            if rotation_status.ca_record.rotation.is_some() {
                progress!("resuming an unfinished CA rotation");
            }
            rotation.begin(&skipped, wall_time()).await?;
            complete_rotation(&rotation).await?;
            let rotation_status = rotation.status(wall_time()).await?;
            token::revoke_all_tokens(&client).await?;
            Ok::<_, Failure>(rotation_status)
        })?;
        let fingerprint = rotation_status.ca_fingerprints.first().cloned().unwrap_or_default();
        match context.output {
            Format::Json => {
                jsonln!(json!({ "authority": fingerprint, "since": rotation_status.ca_record.since }))
            }
            Format::Simple | Format::Extended => {
                outln!("the cluster has a new CA, SHA-256 {fingerprint}");
                outln!("existing join tokens are revoked: run `muster token create` for a new one");
            }
        }
        Ok(())
    }
}

/// Runs the remaining stages of a CA rotation and prints its progress.
async fn complete_rotation(rotation: &CaRotation) -> Result<(), Failure> {
    let (mut last_line, mut unchanged_polls) = (String::new(), 0);
    loop {
        let (line, change) = match rotation.advance_stage(wall_time()).await {
            Ok(None) => return Ok(()),
            Ok(Some(change)) => (change.to_string(), Some(change)),
            Err(EnrollmentError::Store(error)) if error.is_unavailable() => {
                (format!("waiting for the store: {error}"), None)
            }
            Err(error) => return Err(Failure::new(error)),
        };
        unchanged_polls = if line == last_line { unchanged_polls + 1 } else { 0 };
        if unchanged_polls == 0 {
            progress!("{line}");
        }
        last_line = line;
        match change {
            Some(change) if change.pending.is_empty() => continue,
            Some(change) if unchanged_polls == POLLS_BEFORE_STALL_HINT => {
                progress!("{}", stalled_rotation_hint(&change))
            }
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn print_rotation_status(client: &Client, format: Format) -> Result<(), Failure> {
    let rotation_status = RotationStatus::read(client, wall_time()).await?;
    let rotation_status = rotation_status.ok_or_else(|| Failure::new(EnrollmentError::NoAuthority))?;
    match (format, RotationProgress::from_status(&rotation_status)) {
        (Format::Json, change) => {
            let change = change.map(|change| {
                let missing: Vec<&String> =
                    change.pending.iter().map(|holder| &holder.display_name).collect();
                json!({ "stage": change.stage, "all": change.total, "missing": missing })
            });
            jsonln!(json!({ "authorities": rotation_status.ca_fingerprints, "change": change }));
        }
        (_, Some(change)) => outln!("{change}"),
        (_, None) => outln!("no CA rotation in progress"),
    }
    Ok(())
}

/// Resolves the machine and user names given to `--without` to certificate common names.
fn resolve_common_names(rotation_status: &RotationStatus, texts: &[String]) -> Result<Vec<String>, Failure> {
    let to_machine = |holder: &CertificateHolder| {
        let hostname = holder.display_name.rsplit_once('/').map(|(hostname, _)| hostname.to_string());
        Some(KnownMachine { id: holder.machine.clone()?, hostname })
    };
    let machines: Vec<KnownMachine> = rotation_status.holders.iter().filter_map(to_machine).collect();
    let find = |text: &String| {
        let is_user = |holder: &&CertificateHolder| holder.machine.is_none() && holder.name == *text;
        match rotation_status.holders.iter().find(is_user) {
            Some(user) => Ok(user.name.clone()),
            None => lookup::find(&machines, text).map(builtin_roles::machine_user_name).map_err(Failure::new),
        }
    };
    texts.iter().map(find).collect()
}

/// Returns advice for the operator about the machines and users that a stalled CA rotation is waiting for.
fn stalled_rotation_hint(change: &RotationProgress) -> String {
    let mut lines: Vec<String> = Vec::new();
    if change.pending.iter().any(|holder| holder.machine.is_some()) {
        lines.push(
            "start any unavailable machines; on the other listed machines, run `journalctl -u muster-agent` to find \
             the cause"
                .into(),
        );
    }
    for user in change.pending.iter().filter(|holder| holder.machine.is_none()) {
        lines.push(format!("{0} needs a new certificate: run `muster user cert {0}`", user.name));
    }
    let names: Vec<&str> = change.pending.iter().map(|holder| holder.display_name.as_str()).collect();
    lines.push(format!(
        "to lock them out instead, interrupt this command and run: muster cert rotate-ca --without {}",
        names.join(",")
    ));
    lines.join("\n")
}
