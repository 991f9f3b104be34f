//! Writes the receipts of expected heartbeats.

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_client::{Client, ClientError, PutOptions, RecordError};
use muster_model::records::expectation::{Expectation, Receipt, ReceiptSource};
use muster_model::records::heartbeat::HeartbeatName;
use muster_model::watched_jobs::JobResult;

/// Age from which a result counts as late. Ages are whole seconds, so it has then waited for at least one.
const MIN_LATE_RESULT_AGE_SECONDS: u64 = 2;

/// Gives all instances a full period and the grace period from now.
pub async fn restart_timer(
    client: &Client,
    name: &HeartbeatName,
    expectation: &Expectation,
) -> Result<(), ClientError> {
    let options = put_options(expectation, &Receipt::new(wall_time(), 0));
    client.put(&ReceiptSource::Timer.key(name), &options).await.map(drop)
}

/// Gives a newly expected machine the time for its first run, unless it has a receipt.
pub(crate) async fn write_placeholder(
    client: &Client,
    name: &HeartbeatName,
    expectation: &Expectation,
    machine: &MachineId,
) -> Result<(), ClientError> {
    let placeholder = Receipt { is_placeholder: true, ..Receipt::new(wall_time(), 0) };
    let options = PutOptions { prev_exist: Some(false), ..put_options(expectation, &placeholder) };
    match client.put(&ReceiptSource::Machine(machine.clone()).key(name), &options).await {
        Err(error) if error.is_conflict() => Ok(()),
        written => written.map(drop),
    }
}

fn put_options(expectation: &Expectation, receipt: &Receipt) -> PutOptions {
    let ttl = expectation.receipt_ttl_seconds(receipt.at, wall_time());
    PutOptions { value: serde_json::to_string(receipt).ok(), ttl: Some(ttl), ..PutOptions::default() }
}

/// Returns the expectations that the heartbeat `name` counts for, each with its own name.
pub(crate) async fn read_expectations(
    client: &Client,
    name: &HeartbeatName,
) -> Result<Vec<(HeartbeatName, Expectation)>, ClientError> {
    let mut expectations = Vec::new();
    for name in name.expectation_names() {
        match client.read_record(&Expectation::key(&name)).await {
            Ok(Some(stored)) => expectations.push((name, stored.record)),
            // Rights on the heartbeat's own key suffice: `muster-notify.service` notices a beat without a receipt.
            Err(RecordError::Store(error)) if !error.is_denied() => return Err(error),
            // `muster status` reports an invalid expectation.
            _ => {}
        }
    }
    Ok(expectations)
}

/// Leaves a receipt with each expectation that the heartbeat `name` counts for, and that `is_permitted` selects.
pub(super) async fn report_to_expectations(
    client: &Client,
    name: &HeartbeatName,
    machine: &MachineId,
    result: JobResult,
    is_permitted: impl Fn(&Expectation) -> bool,
) -> Result<(), ClientError> {
    for (name, expectation) in read_expectations(client, name).await? {
        if !is_permitted(&expectation) || result.was_stopped && expectation.counts_running_command {
            continue;
        }
        if expectation.calendar.is_some() && expectation.parse_calendar().is_none() {
            tracing::warn!(heartbeat = %name, "cannot read the calendar, so its longest gap applies; install tzdata");
        }
        let key = ReceiptSource::Machine(machine.clone()).key(&name);
        let written = merge_receipt(client, &key, &expectation, result).await;
        written.or_else(|error| if error.is_denied() { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Writes by compare-and-swap, because runs may overlap, and the results of a store outage all arrive at once.
/// [`Client::compare_and_swap`] would give up after a few conflicts, and so lose a result.
async fn merge_receipt(
    client: &Client,
    key: &str,
    expectation: &Expectation,
    JobResult { receipt, is_inferred, .. }: JobResult,
) -> Result<(), ClientError> {
    loop {
        let (file, now) = (client.read_value(key).await?, wall_time());
        let receipt = Receipt {
            is_late: receipt.at.age_seconds(now) >= MIN_LATE_RESULT_AGE_SECONDS,
            ..receipt.written_at(now)
        };
        let stored = file.as_ref().and_then(|file| serde_json::from_str::<Receipt>(&file.value).ok());
        let stored = stored.filter(|stored| !stored.is_placeholder);
        let merged = stored.map_or(receipt, |stored| receipt.merged_with(&stored, now));
        if stored.is_some_and(|stored| stored == merged || is_inferred && stored.at >= receipt.at) {
            return Ok(());
        }
        let options = PutOptions {
            prev_exist: file.is_none().then_some(false),
            prev_index: file.map(|file| file.modified_index),
            ..put_options(expectation, &merged)
        };
        match client.put(key, &options).await {
            Err(error) if error.is_conflict() => {}
            written => return written.map(drop),
        }
    }
}
