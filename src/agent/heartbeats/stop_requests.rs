//! Writes the requests of planned stops, and reads their permits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_client::{DeleteOptions, PutOptions, WriteOp};
use muster_heartbeat::supervise::UnitHealth;
use muster_model::records::heartbeat::{HeartbeatRecord, parse_heartbeat_key};
use muster_model::records::machine::SchedulerLease;
use muster_model::stops::{StopPermit, parse_stop_request_key, stop_permit_key, stop_request_key};
use muster_model::tree::DirectoryTree;
use muster_model::{Key, SCHEDULER_LEASE_KEY};

use super::UnitHeartbeatSender;
use super::key_sync::{DesiredHeartbeat, HeartbeatKeyCache};
use crate::stops::{ObservedCopy, RequestWrite, StopProtocol};

/// Time between two reads of the scheduler lease while a permit has arrived and no scheduler holds the lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the unit whose heartbeat has this key.
pub(super) fn unit_of_key(key: &str) -> Option<UnitName> {
    parse_heartbeat_key(key)?.0.as_str().parse().ok()
}

/// Returns the copies that have the `wanted` heartbeats. `unchecked` are those whose health is not known yet.
pub(super) fn observed_copies(
    wanted: &BTreeMap<String, DesiredHeartbeat>,
    unchecked: &BTreeSet<&UnitName>,
) -> BTreeMap<UnitName, ObservedCopy> {
    let copies = wanted.iter().filter_map(|(key, heartbeat)| {
        let (unit, record) =
            (unit_of_key(key)?, serde_json::from_str::<HeartbeatRecord>(&heartbeat.value).ok()?);
        let (name, _) = parse_heartbeat_key(key)?;
        let service = record.service_info.service.unwrap_or_else(|| name.service().into());
        let may_serve = heartbeat.health == UnitHealth::Healthy || unchecked.contains(&unit);
        Some((unit, ObservedCopy { service, pid: record.pid, may_serve }))
    });
    copies.collect_map()
}

/// Returns the index of each request in a machine's directory.
pub(super) fn request_indexes(directory: &DirectoryTree) -> BTreeMap<UnitName, u64> {
    let requests = directory.files.iter();
    requests
        .filter_map(|(key, file)| Some((parse_stop_request_key(key)?.0, file.modified_index)))
        .collect_map()
}

#[derive(serde::Serialize)]
struct RequestValue<'a> {
    #[serde(flatten)]
    request: &'a muster_model::stops::StopRequest,
    /// Index of the request that this one overwrites. A write of the same value would not wake the scheduler.
    #[serde(skip_serializing_if = "Option::is_none")]
    replaces: Option<u64>,
}

impl UnitHeartbeatSender {
    /// Passes the permits of the open requests on to their stops. Returns false if the store has not answered.
    pub(super) async fn receive_permits(&mut self) -> bool {
        let open = self.stops.read(StopProtocol::open_requests);
        let permit_of = |(unit, index): (UnitName, u64)| {
            let key = stop_permit_key(&self.me, &unit);
            let permit: StopPermit =
                self.assignments.read(|tree| serde_json::from_str(&tree.files.get(&key)?.value).ok())??;
            (permit.request == index).then_some((unit, permit))
        };
        let permits: BTreeMap<_, _> = open.into_iter().filter_map(permit_of).collect_map();
        self.lease_poll_at.take_if(|due| *due <= Instant::now());
        if permits.is_empty() {
            return true;
        }
        match self.client.read_record(&Key::<SchedulerLease>::new(SCHEDULER_LEASE_KEY)).await {
            Ok(Some(lease)) => {
                self.stops.update(|stops, _| stops.receive_permits(&permits, lease.record.term))
            }
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot read the scheduler lease; planned stops wait");
                return false;
            }
        }
        true
    }

    /// Brings the requests up to date. Returns whether all writes succeeded.
    pub(super) async fn write_requests(&mut self, keys: &mut HeartbeatKeyCache) -> bool {
        let planned = self.stops.read(StopProtocol::request_writes);
        let operation = |RequestWrite { unit, request, prev_index }: &RequestWrite| {
            let (key, prev_index) = (stop_request_key(&self.me, unit), *prev_index);
            let Some(request) = request else {
                return WriteOp::Delete(key, DeleteOptions { prev_index, ..Default::default() });
            };
            tracing::info!(%unit, reason = ?request.reason, "asking the scheduler for a permit to stop a serving copy");
            let value = serde_json::to_string(&RequestValue { request, replaces: prev_index }).ok();
            let prev_exist = prev_index.is_none().then_some(false);
            WriteOp::Put(key, PutOptions { value, prev_index, prev_exist, ..Default::default() })
        };
        let writes = Vec::from_iter(planned.iter().map(operation));
        let outcomes = if writes.is_empty() { Vec::new() } else { self.client.write_all(&writes).await };
        let is_written = outcomes.iter().all(Result::is_ok);
        for (write, outcome) in planned.into_iter().zip(outcomes) {
            let outcome = outcome
                .inspect_err(|error| tracing::debug!(%error, "cannot write the request of a stop; retrying"));
            let index = outcome.ok().map(|response| response.node.modified_index);
            keys.index = keys.index.max(index.unwrap_or_default());
            self.stops.update(|stops, _| stops.record_request_write(write, index));
        }
        let is_waiting = !self.stops.read(StopProtocol::open_requests).is_empty();
        self.lease_poll_at =
            is_waiting.then(|| self.lease_poll_at.unwrap_or(Instant::now() + LEASE_POLL_INTERVAL));
        is_written
    }
}
