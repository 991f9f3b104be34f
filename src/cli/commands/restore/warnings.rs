//! Warnings after a restore: which APIs need no credentials, and that revisions repeat.

use muster_setup::restore::MergedBackup;
use muster_store::BackupSummary;

/// Warns of what anonymous clients may do in a cluster with the backup's users and roles.
pub(super) fn warn_of_open_apis(summary: &BackupSummary) {
    let access = summary.access;
    let warning = match (access.is_v2_enabled, access.is_v3_enabled) {
        (false, false) => {
            "the v2 and v3 APIs are open: every client that can connect may read and write all keys; see `muster help \
             security`"
        }
        (false, true) => {
            "the v3 API needs a login, but the v2 API is open: every client that can connect may read and write v2 \
             keys, unless every member runs with --enable-v2=false; see `muster help security`"
        }
        (true, _) if access.has_guest_permissions => {
            "the backup's role guest leaves v2 keys open to anonymous clients; check `muster role get guest`"
        }
        (true, _) => return,
    };
    errln!("muster: {warning}");
}

pub(crate) fn warn_about_new_cluster(summary: &BackupSummary, revision_bump: u64) {
    warn_of_open_apis(summary);
    if summary.has_secrets {
        errln!(
            "muster: the backup has secrets; once the cluster runs, run `muster restore --only-secret-key` with this file"
        );
    }
    warn_of_repeated_revisions(summary, revision_bump);
}

/// Warns if a running cluster is not the backup's, or may not be. `live_revision` is its v3 revision before the restore.
pub(super) fn warn_of_other_cluster(
    merged: &MergedBackup<'_>,
    summary: &BackupSummary,
    live_revision: Option<i64>,
    revision_bump: u64,
) {
    // A new cluster with the same URLs has the same id, but fewer writes.
    let is_behind = live_revision.zip(summary.v3).is_some_and(|(revision, v3)| revision < v3.revision);
    if !is_behind && merged.may_be_same_cluster() {
        warn_of_possibly_new_cluster();
    } else if is_behind || !merged.is_same_cluster() {
        warn_of_repeated_revisions(summary, revision_bump);
        // A snapshot of etcd does not have the id of its cluster.
        if merged.has_same_id() || summary.info.cluster_id == 0 {
            warn_of_lower_term();
        }
    }
}

/// Warns that a cluster other than the backup's goes on from the backup's revision.
fn warn_of_repeated_revisions(summary: &BackupSummary, revision_bump: u64) {
    if revision_bump == 0 {
        let seen = match summary.v3 {
            Some(v3) => format!("a revision after {}", v3.revision),
            None => format!("an index after {}", summary.index),
        };
        errln!(
            "muster: a client that has seen {seen} will miss writes; restart such clients, or restore with \
             --bump-revision 1000000000 --mark-compacted"
        );
    }
}

/// Warns that a new cluster with the id of the backup's looks like a stale member of that one.
fn warn_of_lower_term() {
    errln!(
        "muster: this cluster may have the id of the backup's, but counts its Raft term anew; restart the clients that refuse \
         a lower term, such as Patroni"
    );
}

fn warn_of_possibly_new_cluster() {
    errln!(
        "muster: if this cluster was built anew after the backup, restart its clients: they may have seen higher \
         revisions and Raft terms"
    );
}
