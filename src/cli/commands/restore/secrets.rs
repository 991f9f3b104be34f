//! Makes the restored secrets readable with the cluster's own key.

use std::path::Path;

use muster_client::Client;
use muster_model::records::secret::ReencryptResponse;
use muster_setup::remote::access::RequiredAccess;
use muster_store::BackupSummary;
use muster_trust::secret_key::SecretKey;

use super::super::backup::verify_backup_file;
use crate::{Context, Failure, Format, block_on};

/// Runs `muster restore --only-secret-key`. Fails if a secret stays unreadable.
pub(super) fn run(path: &Path, context: &Context) -> Result<(), Failure> {
    let (client, summary) =
        (Client::new(&context.client_settings_for(RequiredAccess::Root)?)?, verify_backup_file(path)?);
    let response = block_on(restore_secrets(&client, path, &summary))?;
    if context.output == Format::Json {
        jsonln!(serde_json::to_string(&response)?);
    }
    require_readable(&response)
}

/// Fails without a message, which [`restore_secrets`] has printed.
pub(super) fn require_readable(response: &ReencryptResponse) -> Result<(), Failure> {
    if response.lost.is_empty() { Ok(()) } else { Err(Failure::new("")) }
}

/// Passes the backup's key, if it has one, to a member, and reports on standard error which secrets are readable.
pub(super) async fn restore_secrets(
    client: &Client,
    path: &Path,
    summary: &BackupSummary,
) -> Result<ReencryptResponse, Failure> {
    let keys = Vec::from_iter(summary.info.secret_keys.iter().copied().map(SecretKey));
    let response = client.reencrypt_secrets(&keys).await.map_err(|error| {
        Failure::new(format!(
            "the secrets may not be readable yet: {error}; then run `muster restore --only-secret-key {}`",
            path.display()
        ))
    })?;
    errln!(
        "muster: {} of {} secret(s) are readable",
        response.readable,
        response.readable + response.lost.len()
    );
    if !response.lost.is_empty() {
        errln!(
            "muster: neither the backup nor the cluster has the key of these secrets: {}; their units stay pending until you run `muster secret set` for each, or `muster notify add` for a channel",
            Vec::from_iter(response.lost.iter().map(ToString::to_string)).join(", ")
        );
    }
    Ok(response)
}
