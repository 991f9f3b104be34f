//! Restores a backup into the running cluster.

use std::path::Path;

use serde::Serialize;

use muster_base::ids::UnitName;
use muster_base::util::text::to_hex;
use muster_client::grpc::V3Client;
use muster_client::{Client, ClientError, FailureKind};
use muster_cluster::restore::RestoreEffects;
use muster_config::ClientSettings;
use muster_format::VERSION_0_3;
use muster_proto::{AuthStatusRequest, LeaseLeasesRequest};
use muster_setup::remote::access::RequiredAccess;
use muster_setup::restore::{MergedBackup, UploadObserver};
use muster_store::{BackupAccessControl, BackupSummary, KeyCounts, V3Counts};

use super::super::backup::{
    ProgressLine, render_key_count, render_summary, render_v3_counts, verify_backup_file,
};
use super::secrets::{require_readable, restore_secrets};
use super::warnings::{warn_of_lower_term, warn_of_open_apis};
use crate::terminal::consent::Consent;
use crate::{Context, Failure, Format, block_on};

/// Leaves room for the revisions to come.
const MAX_REVISION_BUMP: u64 = 1 << 60;

#[derive(Serialize)]
struct RestoreResultJson {
    index: u64,
    keys: u64,
    directories: u64,
    sha256: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    v3: Option<V3Counts>,
    units: RestoreEffects,
}

pub(super) fn run(
    path: &Path,
    consent: Consent,
    revision_bump: u64,
    context: &Context,
) -> Result<(), Failure> {
    let settings = context.client_settings_for(RequiredAccess::Root)?;
    let (client, summary) = (Client::new(&settings)?, verify_backup_file(path)?);
    if revision_bump >= MAX_REVISION_BUMP {
        return Err(Failure::usage("--bump-revision is too large: it must be below 2^60"));
    }
    let mut merged = MergedBackup::new(path, &summary)?.with_bumped_revision(revision_bump);
    let (index, secrets) = block_on(async {
        let live = read_v3_state(&settings).await;
        if let Some((_, leases @ 1..)) = live {
            errln!(
                "muster: warning: the restore replaces the cluster's {leases} v3 lease(s); a lock or election that \
                 rests on one can get a second holder"
            );
        }
        if summary.has_secrets && summary.info.secret_keys.is_empty() {
            errln!(
                "muster: warning: the backup has no key, so a secret that the cluster has changed or never had may become unreadable"
            );
        }
        if !consent.yes {
            confirm_restore(path, &summary, &mut merged, &client).await?;
        }
        let access = keep_access_control(&mut merged, summary.access, &client, &settings).await?;
        let index = merged.upload_and_commit(&client, &mut ProgressLine::new("sent")).await?;
        warn_of_lower_term(&merged, &summary, live.map(|(revision, _)| revision));
        if summary.required_version < VERSION_0_3
            && summary.access.is_v2_enabled
            && let Err(error) = client.extend_builtin_roles().await
        {
            errln!(
                "muster: warning: the built-in roles are those of an earlier release: {error}; run `muster role setup`"
            );
        }
        let secrets = if summary.has_secrets {
            restore_secrets(&client, path, &summary).await.and_then(|response| require_readable(&response))
        } else {
            Ok(())
        };
        access.into_iter().for_each(warn_of_open_apis);
        Ok((index, secrets))
    })?;
    let counts = summary.counts;
    let sha256 = to_hex(&summary.sha256);
    match context.output {
        Format::Json => {
            let document = RestoreResultJson {
                index,
                keys: counts.keys,
                directories: counts.directories,
                sha256,
                v3: summary.v3,
                units: merged.effects(),
            };
            jsonln!(serde_json::to_string(&document)?);
        }
        Format::Simple | Format::Extended => {
            outln!("Restored: {}\nIndex: {index}\nSHA-256: {sha256}", render_key_count(&summary));
            out!("{}{}", render_v3_counts(&summary), render_effects(&merged.effects()));
        }
    }
    secrets
}

/// Returns the cluster's v3 revision and its number of leases. Only warnings depend on them, so any error gives `None`.
async fn read_v3_state(settings: &ClientSettings) -> Option<(i64, usize)> {
    let response = V3Client::new(settings).ok()?.call_idempotent(LeaseLeasesRequest {}).await.ok()?;
    Some((response.header?.revision, response.leases.len()))
}

/// Returns the access control after the restore, which leaves it on. Returns `None` if the cluster keeps its v2 users and roles.
async fn keep_access_control(
    merged: &mut MergedBackup<'_>,
    mut access: BackupAccessControl,
    client: &Client,
    settings: &ClientSettings,
) -> Result<Option<BackupAccessControl>, Failure> {
    let has_v2_auth = match client.is_auth_enabled().await {
        Err(ClientError::Malformed { attempt }) if matches!(attempt.kind, FailureKind::NoRoute { .. }) => {
            false
        }
        answer => answer?,
    };
    if has_v2_auth && merged.keep_access_control(client).await? {
        errln!("muster: the cluster keeps its v2 users and roles, because those of the backup would open it");
        return Ok(None);
    }
    access.is_v2_enabled |= has_v2_auth;
    access.is_v3_enabled |= is_v3_protected(settings).await;
    Ok(Some(access))
}

async fn is_v3_protected(settings: &ClientSettings) -> bool {
    let Ok(client) = V3Client::new(settings) else { return false };
    client.call_idempotent(AuthStatusRequest {}).await.is_ok_and(|status| status.enabled)
}

async fn confirm_restore(
    path: &Path,
    summary: &BackupSummary,
    merged: &mut MergedBackup<'_>,
    client: &Client,
) -> Result<(), Failure> {
    let endpoints: Vec<String> = client.endpoints().iter().map(ToString::to_string).collect();
    merged.read_cluster(client).await?;
    err!("{}{}", render_summary(path, summary, Format::Extended)?, render_effects(&merged.effects()));
    Consent::default()
        .confirm([format!("Replace ALL keys of the cluster at {} with this backup?", endpoints.join(","))])
}

/// Returns a line for each kind of effect that the restore has.
fn render_effects(effects: &RestoreEffects) -> String {
    let names = |units: &[UnitName]| Vec::from_iter(units.iter().map(UnitName::to_string));
    let keeps = effects
        .keeps
        .iter()
        .map(|(unit, home)| format!("{unit} on {home} (moved since the backup)"))
        .collect();
    let leaves = effects.leaves_data.iter().map(|(unit, data)| format!("{data} of {unit}")).collect();
    let lacks =
        effects.lacks_data.iter().map(|(unit, data, host)| format!("{data} of {unit} (on {host})")).collect();
    let lists = [
        ("Keeps", keeps),
        ("Stops", names(&effects.stops)),
        ("Starts", names(&effects.starts)),
        ("Changes", names(&effects.changes)),
        ("No longer sticky, and free to start on an old copy", names(&effects.loses_home)),
        ("Data that is no longer used, although it may be the newest", leaves),
        ("Empty or old, because the data has stayed behind", lacks),
        (
            "Secrets whose present value a unit keeps until `muster unit unload` and `start`",
            effects.clashing_secrets.iter().map(ToString::to_string).collect(),
        ),
    ];
    let lists = lists.into_iter().filter(|(_, items)| !items.is_empty());
    lists.map(|(title, items)| format!("{title}: {}\n", items.join(", "))).collect()
}

impl UploadObserver for ProgressLine {
    fn sent(&mut self, bytes: u64, counts: KeyCounts) {
        self.show(bytes, Some(counts));
    }
}
