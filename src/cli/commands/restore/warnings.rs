//! Warnings after a restore: which APIs need no credentials, and that Raft terms repeat.

use muster_setup::restore::MergedBackup;
use muster_store::{BackupAccessControl, BackupSummary};

/// Warns of what anonymous clients may do in a cluster with the backup's users and roles.
pub(super) fn warn_of_open_apis(access: BackupAccessControl) {
    let warning = match (access.is_v2_enabled, access.is_v3_enabled) {
        (false, false) => {
            "the v2 and v3 APIs are open: every client that can connect may read and write all keys; see `muster help \
             security`"
        }
        (false, true) => {
            "only the v3 user root may use the v2 API, which Muster's services need; see `muster help security`"
        }
        (true, _) if access.has_guest_permissions => {
            "the backup's role guest leaves v2 keys open to anonymous clients; check `muster role get guest`"
        }
        (true, _) => return,
    };
    errln!("muster: {warning}");
}

pub(crate) fn warn_about_new_cluster(summary: &BackupSummary) {
    warn_of_open_apis(summary.access);
    if summary.has_secrets {
        errln!(
            "muster: the backup has secrets; once the cluster runs, run `muster restore --only-secret-key` with this file"
        );
    }
}

/// Warns if a running cluster may be a new one with the id of the backup's. It then looks like a stale member of that one.
/// `live_revision` is its v3 revision before the restore.
pub(super) fn warn_of_lower_term(
    merged: &MergedBackup<'_>,
    summary: &BackupSummary,
    live_revision: Option<i64>,
) {
    // A new cluster with the same URLs has the same id, but fewer writes.
    let is_behind = live_revision.zip(summary.v3).is_some_and(|(revision, v3)| revision < v3.revision);
    // A snapshot of etcd does not have the id of its cluster.
    if (is_behind || !merged.is_same_cluster()) && (merged.has_same_id() || summary.info.cluster_id == 0) {
        errln!(
            "muster: if this cluster was built anew with the id of the backup's, it counts its Raft term anew; restart the \
             clients that refuse a lower term, such as Patroni"
        );
    }
}
