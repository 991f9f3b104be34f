//! Creates, refreshes and deletes a heartbeat key.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_client::{Client, GetOptions, PutOptions};
use muster_model::records::heartbeat::{
    HeartbeatCounters, HeartbeatName, HeartbeatRecord, HeartbeatSource, ServiceInfo, heartbeat_key,
};
use muster_model::watched_jobs::JobResult;
use muster_model::{RecordTime, machine_info_key};

use super::HeartbeatError;
use super::receipts::report_to_expectations;

const MAX_CREATE_ATTEMPTS: u32 = 5;

/// Writes the heartbeat of one service on one machine.
#[derive(Clone, Debug)]
pub struct HeartbeatSender {
    client: Client,
    name: HeartbeatName,
    machine: MachineId,
    key: String,
    ttl: u64,
    source: HeartbeatSource,
    pid: Option<u32>,
    service_info: ServiceInfo,
    machine_address: Option<watch::Receiver<Option<IpAddr>>>,
    counts: HeartbeatCounters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatOutcome {
    Refreshed,
    /// The key was created, either for the first time or after it had expired.
    Created,
}

impl HeartbeatSender {
    /// Creates a sender. `ttl` is in seconds and must be at least 1.
    pub fn new(
        client: Client,
        name: &HeartbeatName,
        id: &MachineId,
        ttl: u64,
        source: HeartbeatSource,
    ) -> Self {
        Self {
            client,
            name: name.clone(),
            machine: id.clone(),
            key: heartbeat_key(name, id),
            ttl,
            source,
            pid: None,
            service_info: ServiceInfo::default(),
            machine_address: None,
            counts: HeartbeatCounters::default(),
        }
    }

    pub fn with_pid(self, pid: Option<u32>) -> Self {
        Self { pid, ..self }
    }

    /// Returns the client URLs of the store that gets the heartbeats.
    pub fn endpoints(&self) -> Vec<String> {
        self.client.endpoints().into_iter().map(String::from).collect()
    }

    /// Sets the PID that later beats report, for example after a restart.
    pub fn set_pid(&mut self, pid: Option<u32>) {
        self.pid = pid;
    }

    /// Keeps the store endpoints up to date until the handle is dropped. See [`Client::spawn_endpoint_refresh`].
    pub fn spawn_endpoint_refresh(&self) -> AbortOnDropHandle<()> {
        self.client.spawn_endpoint_refresh()
    }

    /// Sets the address and other service details that beats report.
    pub fn with_service_info(self, service_info: ServiceInfo) -> Self {
        Self { service_info, ..self }
    }

    /// Makes beats report the machine's address. They wait until `address` has received a value.
    pub fn with_machine_address(self, address: watch::Receiver<Option<IpAddr>>) -> Self {
        Self { machine_address: Some(address), ..self }
    }

    fn current_service_info(&self) -> ServiceInfo {
        let address = self.machine_address.as_ref().and_then(|address| *address.borrow());
        ServiceInfo {
            machine_address: address.map(|address| address.to_string()),
            ..self.service_info.clone()
        }
    }

    /// Sets the counters and status text that later beats report.
    pub fn set_status(&mut self, counts: HeartbeatCounters, status: Option<String>) {
        (self.counts, self.service_info.status) = (counts, status);
    }

    /// Returns the interval between heartbeats. It is a third of the TTL, so that one late heartbeat does not let the
    /// key expire.
    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.ttl) / 3
    }

    /// Sends one heartbeat: refreshes the key's TTL, or creates the key if it is missing.
    pub async fn beat(&self) -> Result<HeartbeatOutcome, HeartbeatError> {
        if let Some(mut address) = self.machine_address.clone() {
            // Only the clone marks the value as seen, so later beats do not wait.
            let _ = address.changed().await;
        }
        for _ in 0..MAX_CREATE_ATTEMPTS {
            match self.client.put(&self.key, &ttl_refresh_options(self.ttl)).await {
                Ok(response) => {
                    if let Some(value) = response.node.value.filter(|value| !self.is_record_up_to_date(value))
                    {
                        self.replace_stored_record(&value).await?;
                    }
                    return Ok(HeartbeatOutcome::Refreshed);
                }
                Err(error) if error.is_not_found() => {}
                Err(cause) => return Err(HeartbeatError::store("send the heartbeat")(cause)),
            }
            let creation = PutOptions { prev_exist: Some(false), ..self.put_options()? };
            match self.client.put(&self.key, &creation).await {
                Ok(_) => return Ok(HeartbeatOutcome::Created),
                // Another process sends heartbeats under the same name.
                Err(error) if error.is_already_exists() => {}
                Err(cause) => return Err(HeartbeatError::store("create the heartbeat")(cause)),
            }
        }
        Err(HeartbeatError::KeyVanished(MAX_CREATE_ATTEMPTS))
    }

    /// Reports a single beat or a finished command with its exit status, if the heartbeat is expected.
    pub async fn report_result(&self, result: JobResult) -> Result<(), HeartbeatError> {
        let reported =
            report_to_expectations(&self.client, &self.name, &self.machine, result, |_| true).await;
        reported.map_err(HeartbeatError::store("record the expected heartbeat"))
    }

    /// Subtracts `unhealthy_for` from the heartbeat key's TTL. The key then expires one full TTL after the service was
    /// last healthy.
    pub async fn shorten_ttl(&self, unhealthy_for: Duration) -> Result<(), HeartbeatError> {
        let remaining_ttl = self.ttl.saturating_sub(unhealthy_for.as_secs()).max(1);
        match self.client.put(&self.key, &ttl_refresh_options(remaining_ttl)).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() => Ok(()),
            Err(cause) => Err(HeartbeatError::store("shorten the heartbeat's TTL")(cause)),
        }
    }

    /// Returns whether clients can look up an address for the service. They can if the heartbeat has an address or
    /// its machine is registered in the store. If the store is unreachable, an address is assumed to exist.
    pub async fn has_address(&self) -> bool {
        if self.service_info.address.is_some() || self.current_service_info().machine_address.is_some() {
            return true;
        }
        let found = self.client.get(&machine_info_key(&self.machine), &GetOptions::default()).await;
        !found.is_err_and(|error| error.is_not_found())
    }

    /// Deletes the key, so that watchers see the heartbeat as stopped rather than lost.
    pub async fn stop(&self) -> Result<(), HeartbeatError> {
        let deleted = self.client.delete_if_present(&self.key, false).await;
        deleted.map(drop).map_err(HeartbeatError::store("delete the heartbeat"))
    }

    fn put_options(&self) -> Result<PutOptions, HeartbeatError> {
        let since = RecordTime::new(wall_time());
        let beat = HeartbeatRecord {
            since,
            ttl: self.ttl,
            source: self.source,
            pid: self.pid,
            service_info: self.current_service_info(),
            counters: self.counts,
            port_closed: false,
        };
        Ok(PutOptions {
            value: Some(serde_json::to_string(&beat)?),
            ttl: Some(self.ttl),
            ..PutOptions::default()
        })
    }

    /// Returns whether the stored JSON `value` equals the heartbeat record that this sender would write. The start time
    /// is ignored.
    fn is_record_up_to_date(&self, value: &str) -> bool {
        let expected = (self.ttl, self.source, self.pid, &self.current_service_info(), self.counts);
        serde_json::from_str::<HeartbeatRecord>(value).is_ok_and(|beat| {
            (beat.ttl, beat.source, beat.pid, &beat.service_info, beat.counters) == expected
        })
    }

    /// Overwrites the heartbeat record in the store, but only if its current value is `old`.
    async fn replace_stored_record(&self, old: &str) -> Result<(), HeartbeatError> {
        let options = PutOptions {
            prev_value: (!old.is_empty()).then(|| old.to_string()),
            prev_exist: Some(true),
            ..self.put_options()?
        };
        match self.client.put(&self.key, &options).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_compare_failed() || error.is_not_found() => Ok(()),
            Err(cause) => Err(HeartbeatError::store("update the heartbeat record")(cause)),
        }
    }
}

fn ttl_refresh_options(ttl: u64) -> PutOptions {
    PutOptions { ttl: Some(ttl), refresh: true, prev_exist: Some(true), ..PutOptions::default() }
}
