//! `muster cert rotate-ca`.

use std::time::Duration;

use serde_json::json;

use crate::cli::cluster::{progress, require_root};
use crate::cli::{Context, Failure, Format, block_on, token};
use crate::client::Client;
use crate::clock::wall_time;
use crate::enrollment::{
    CaRotation, CertificateHolder, EnrollmentDir, EnrollmentError, EnrollmentFile, RotationProgress,
    RotationStatus,
};
use crate::model::builtin_roles;
use crate::model::lookup::{self, KnownMachine};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Number of consecutive polls without progress after which [`stalled_hint`] is printed.
const POLLS_BEFORE_HINT: u32 = 20;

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
        let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
        if self.status {
            return block_on(status(&client, context.output));
        }
        require_root()?;
        let folder = EnrollmentDir::system().map_err(Failure::new)?;
        if folder.read(EnrollmentFile::Store).map_err(Failure::new)?.is_none() {
            return Err(Failure::new(
                "run this on a member of the store: only those have the authority's key",
            ));
        }
        let rotation = CaRotation::new(client.clone(), folder);
        let scene = block_on(async {
            let scene = rotation.status(wall_time()).await.map_err(Failure::new)?;
            let without = resolve_holders(&scene, &self.without)?;
            if scene.trusted.change.is_some() {
                progress!("going on with a change that was begun before");
            }
            rotation.begin(&without, wall_time()).await.map_err(Failure::new)?;
            complete_rotation(&rotation).await?;
            let scene = rotation.status(wall_time()).await.map_err(Failure::new)?;
            token::revoke_all(&client).await?;
            Ok::<_, Failure>(scene)
        })?;
        let signs = scene.authorities.first().cloned().unwrap_or_default();
        match context.output {
            Format::Json => jsonln!(json!({ "authority": signs, "since": scene.trusted.since })),
            Format::Simple | Format::Extended => {
                outln!("the cluster has a new authority, SHA-256 {signs}");
                outln!("join tokens from before let nobody in any more: muster token create makes new ones");
            }
        }
        Ok(())
    }
}

/// Advances the rotation through its remaining stages and prints the progress.
async fn complete_rotation(rotation: &CaRotation) -> Result<(), Failure> {
    let (mut said, mut looks) = (String::new(), 0);
    loop {
        let (line, change) = match rotation.step(wall_time()).await {
            Ok(None) => return Ok(()),
            Ok(Some(change)) => (change.to_string(), Some(change)),
            Err(EnrollmentError::Store(error)) if error.is_unavailable() => {
                (format!("waiting for the store: {error}"), None)
            }
            Err(error) => return Err(Failure::new(error)),
        };
        looks = if line == said { looks + 1 } else { 0 };
        if looks == 0 {
            progress!("{line}");
        }
        said = line;
        match change {
            Some(change) if change.pending.is_empty() => continue,
            Some(change) if looks == POLLS_BEFORE_HINT => progress!("{}", stalled_hint(&change)),
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn status(client: &Client, format: Format) -> Result<(), Failure> {
    let scene = RotationStatus::read(client, wall_time()).await.map_err(Failure::new)?;
    let scene = scene.ok_or_else(|| Failure::new(EnrollmentError::NoAuthority))?;
    match (format, RotationProgress::from_status(&scene)) {
        (Format::Json, change) => {
            let change = change.map(|change| {
                let missing: Vec<&String> =
                    change.pending.iter().map(|bearer| &bearer.display_name).collect();
                json!({ "stage": change.stage, "all": change.total, "missing": missing })
            });
            jsonln!(json!({ "authorities": scene.authorities, "change": change }));
        }
        (_, Some(change)) => outln!("{change}"),
        (_, None) => outln!("the authority is not being changed"),
    }
    Ok(())
}

/// Resolves the machine and user names given to `--without` to certificate common names.
fn resolve_holders(scene: &RotationStatus, texts: &[String]) -> Result<Vec<String>, Failure> {
    let known = |bearer: &CertificateHolder| {
        let hostname = bearer.display_name.rsplit_once('/').map(|(hostname, _)| hostname.to_string());
        Some(KnownMachine { id: bearer.machine.clone()?, hostname })
    };
    let machines: Vec<KnownMachine> = scene.holders.iter().filter_map(known).collect();
    let find = |text: &String| {
        let is_person = |bearer: &&CertificateHolder| bearer.machine.is_none() && bearer.name == *text;
        match scene.holders.iter().find(is_person) {
            Some(person) => Ok(person.name.clone()),
            None => lookup::find(&machines, text).map(builtin_roles::machine_user_name).map_err(Failure::new),
        }
    };
    texts.iter().map(find).collect()
}

/// Tells the operator what to do about the certificate holders that block the rotation.
fn stalled_hint(change: &RotationProgress) -> String {
    let mut lines: Vec<String> = Vec::new();
    if change.pending.iter().any(|bearer| bearer.machine.is_some()) {
        lines.push(
            "machines that are away must be started; on others journalctl -u muster-agent says what is wrong"
                .into(),
        );
    }
    for person in change.pending.iter().filter(|bearer| bearer.machine.is_none()) {
        lines.push(format!("{0} needs another certificate: muster user cert {0}", person.name));
    }
    let names: Vec<&str> = change.pending.iter().map(|bearer| bearer.display_name.as_str()).collect();
    lines.push(format!(
        "to lock them out instead, break this off and run: muster cert rotate-ca --without {}",
        names.join(",")
    ));
    lines.join("\n")
}
