//! `muster cert rotate-ca`.

use serde_json::json;

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_enrollment::{EnrollmentError, RotationProgress, RotationStatus};
use muster_setup::certificates::rotate_ca;

use crate::terminal::say::{self, print_progress};
use crate::{Context, Failure, Format, block_on};

/// Replace the cluster's CA without downtime
///
/// Run this on a workstation or as root on a store member every few years, and whenever the CA key may have leaked, for example with a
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

    /// Internal: the workstation of this user runs the command
    #[arg(long, hide = true)]
    own_user: Option<String>,
}

impl RotateCa {
    pub(crate) fn run(self, context: &Context) -> Result<(), Failure> {
        let client = Client::new(&context.client_settings()?)?;
        if self.status {
            return block_on(print_rotation_status(&client, context.output));
        }
        if let Some(access) = context.own_cluster_access()? {
            let format = if context.output == Format::Json { "json" } else { "simple" };
            let mut arguments = ["-o", format, "cert", "rotate-ca"].map(String::from).to_vec();
            arguments.extend(self.without.iter().map(|name| format!("--without={name}")));
            return say::print_formatted(context.output, &access.rotate_ca(&arguments, print_progress)?);
        }
        let rotation_status = block_on(async {
            Ok(rotate_ca(&client, &self.without, self.own_user.as_deref(), print_progress).await?)
        })?;
        let fingerprint = rotation_status.ca_fingerprints.first().cloned().unwrap_or_default();
        match context.output {
            Format::Json => {
                jsonln!(json!({ "authority": fingerprint, "since": rotation_status.ca_record.since }))
            }
            Format::Simple | Format::Extended => {
                outln!("the cluster has a new CA, SHA-256 {fingerprint}");
                outln!("existing join tokens are revoked: run `muster token create` for a new one");
                outln!(
                    "a ca.crt handed out meanwhile still trusts the old CA: replace it with /etc/muster/tls/ca.crt"
                );
            }
        }
        Ok(())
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
