//! Reads the cluster's problems and rollouts.

use std::collections::BTreeMap;

use serde_json::json;
use sha2::{Digest, Sha256};

use muster_base::clock::wall_time;
use muster_base::util::collect::CollectMap;
use muster_base::util::text::to_hex;
use muster_client::Client;
use muster_cluster::patch::PatchRecords;
use muster_cluster::{ClusterView, RecordKey, Snapshot, reboot_groups};
use muster_heartbeat::expected::{ExpectationStatus, expectation_statuses};
use muster_heartbeat::selection::SelectionChange;
use muster_model::REBOOT_DIR;
use muster_model::records::notify::Mute;
use muster_model::records::reboot::{RebootGroup, RebootPhase, parse_group_from_key};
use muster_status::problems::{Problem, failed_run_problem, undecided_patch_problems};
use muster_status::report::ReportPart;
use muster_status::report::live::StatusWatcher;

use super::ledger::Topic;
use super::observation::{Observation, Presence, Sighting};

/// Limit on the failed runs that the ledger remembers, which must fit in one key. Further ones count only while they are a problem.
const MAX_FAILED_RUNS: usize = 5000;

pub(super) struct ClusterReading {
    pub observation: Observation,
    /// `None` if the records could not be read, as for `mutes`.
    pub expectations: Option<Vec<ExpectationStatus>>,
    pub mutes: Option<Vec<Mute>>,
    pub selection_changes: Vec<SelectionChange>,
}

/// Reads the problems. Reads the rollouts too with `wants_rollouts`, or if a channel reports them.
pub(super) async fn read_cluster(
    client: &Client,
    watcher: &mut StatusWatcher<'_>,
    wants_rollouts: bool,
) -> ClusterReading {
    let report = watcher.report().await;
    let mut observation = Observation::of_problems(report.problems(wall_time()));
    let ReportPart::Read(cluster) = &report.cluster else {
        return ClusterReading {
            observation,
            expectations: None,
            mutes: None,
            selection_changes: Vec::new(),
        };
    };
    let snapshot = &cluster.view.snapshot;
    observation.undecided = report.reboot_groups().flat_map(undecided_patch_problems).collect();
    observation.failed_runs = failed_runs(&cluster.view);
    if wants_rollouts || snapshot.channels.all_valid().any(|(_, channel)| channel.content.reboots) {
        for (group, presence) in reboot_rollouts(snapshot) {
            let [start, end] =
                ["started", "ended"].map(|verb| format!("A reboot rollout has {verb} in group {group}"));
            observation.sightings.push(Sighting {
                id: format!("reboot-rollout/{group}"),
                topic: Topic::Rollout { start, end },
                presence,
            });
            observation.sightings.extend(patch_rollout(client, &group).await);
        }
    }
    ClusterReading {
        observation,
        expectations: Some(expectation_statuses(snapshot)),
        mutes: Some(mutes_of(snapshot)),
        selection_changes: SelectionChange::find_all(&cluster.view),
    }
}

fn failed_runs(view: &ClusterView) -> BTreeMap<String, Problem> {
    let receipts = view
        .snapshot
        .receipts
        .all_valid()
        .filter(|((name, _), _)| view.snapshot.expectations.valid(name).is_some());
    let failures = receipts.filter_map(|((name, source), receipt)| {
        let run = receipt.last_failure()?;
        let id = to_hex(&Sha256::digest(json!([source.key(name), run]).to_string())[..8]);
        Some((id, failed_run_problem(view, name, source, &run)))
    });
    failures.take(MAX_FAILED_RUNS).collect_map()
}

pub(super) fn mutes_of(snapshot: &Snapshot) -> Vec<Mute> {
    snapshot.mutes.to_map().into_values().collect()
}

/// Lists all groups. A rollout lasts from the first machine's turn until no machine of the group waits.
fn reboot_rollouts(snapshot: &Snapshot) -> BTreeMap<RebootGroup, Presence> {
    let mut groups = BTreeMap::new();
    let known = reboot_groups(snapshot.keys_below(REBOOT_DIR));
    for key in snapshot.keys_below(REBOOT_DIR) {
        let Some(group) = parse_group_from_key(key).filter(|group| known.contains(group)) else { continue };
        let presence = groups.entry(group).or_insert(Presence::Gone);
        let Some(RecordKey::Reboot(id)) = RecordKey::parse(key) else { continue };
        match snapshot.reboots.valid(&(id, key.clone())).filter(|record| record.patch.is_none()) {
            Some(record) if record.phase >= RebootPhase::Draining => *presence = Presence::Present,
            Some(_) if *presence == Presence::Gone => *presence = Presence::Suspended,
            _ => {}
        }
    }
    groups
}

/// Returns the group's latest patch rollout. Unreadable records are a problem of their own.
async fn patch_rollout(client: &Client, group: &RebootGroup) -> Option<Sighting> {
    let progress = PatchRecords::new(client, group).read_rollout().await.ok()?.current()?;
    let number = progress.order.number;
    let (presence, end) = match progress.is_active() {
        true => (Presence::Present, format!("patch rollout {number} has ended")),
        false => (Presence::Gone, progress.describe()),
    };
    let [start, end] =
        [format!("patch rollout {number} has started"), end].map(|text| format!("In group {group}, {text}"));
    Some(Sighting {
        id: format!("patch-rollout/{group}/{number}"),
        topic: Topic::Rollout { start, end },
        presence,
    })
}
