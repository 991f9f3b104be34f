//! `check perf` and `check datascale`, with etcdctl's loads and thresholds.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep_until};

use muster_client::Client;
use muster_daemon::signals::ShutdownSignals;
use muster_proto::{
    Bytes, CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};

use super::arguments::V3CommandArgs;
use super::context::{V3Context, header_revision};
use super::keys::prefix_range;
use super::output::{invalid_input, print_json, unsupported_error};
use crate::Failure;

const PERF_TEST_SECONDS: u32 = 60;
const MIN_FRACTION_OF_TARGET_RATE: f64 = 0.9;
const MAX_LATENCY_SECONDS: f64 = 0.5;
const MAX_LATENCY_STDDEV_SECONDS: f64 = 0.1;
/// Timeout for deleting the written keys, and for compacting and defragmenting.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

struct Workload {
    clients: usize,
    writes: u32,
    /// Time between the starts of two writes.
    interval: Duration,
    key_bytes: usize,
    value_bytes: usize,
}

#[derive(Default)]
struct WriteMeasurements {
    /// Latency of each successful write, in seconds.
    latencies: Vec<f64>,
    errors: BTreeMap<String, usize>,
    elapsed: Duration,
}

/// Returns the workload that `--load` selects: the number of clients, the writes per second for `check perf`, and the
/// number of keys for `check datascale`.
fn workload_parameters(args: &V3CommandArgs) -> Result<(usize, u32, u32), Failure> {
    match args.string_flag_value("load") {
        "s" | "small" => Ok((50, 150, 10_000)),
        "m" | "medium" => Ok((200, 1000, 100_000)),
        "l" | "large" => Ok((500, 8000, 1_000_000)),
        "xl" | "xLarge" => Ok((1000, 15_000, 3_000_000)),
        other => Err(unsupported_error(format!("unknown load option {other}"))),
    }
}

pub(super) async fn check_performance(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let (clients, rate, _) = workload_parameters(args)?;
    let interval = Duration::from_secs(1) / rate;
    let load =
        Workload { clients, writes: rate * PERF_TEST_SECONDS, interval, key_bytes: 256, value_bytes: 1024 };
    require_unused_prefix(args, context).await?;
    let measured = write_keys(args.string_flag_value("prefix"), &load, context).await;
    clean_up_after_test(args, context).await?;
    let WriteMeasurements { latencies, errors, elapsed } = measured?;
    let count = latencies.len().max(1) as f64;
    let (throughput, mean) =
        (latencies.len() as f64 / elapsed.as_secs_f64(), latencies.iter().sum::<f64>() / count);
    let deviation = (latencies.iter().map(|latency| (latency - mean).powi(2)).sum::<f64>() / count).sqrt();
    let slowest = latencies.iter().copied().fold(0.0, f64::max);
    let checks = [
        (
            throughput > f64::from(rate) * MIN_FRACTION_OF_TARGET_RATE,
            "Throughput is",
            "FAIL: Throughput too low:",
        ),
        (slowest <= MAX_LATENCY_SECONDS, "Slowest request took", "Slowest request took too long:"),
        (deviation <= MAX_LATENCY_STDDEV_SECONDS, "Stddev is", "Stddev too high:"),
    ];
    let has_passed = errors.is_empty() && checks.iter().all(|(has_passed, ..)| *has_passed);
    if context.is_json_required() {
        let document = serde_json::json!({
            "passed": has_passed, "writes_per_second": throughput, "slowest_seconds": slowest,
            "stddev_seconds": deviation, "errors": errors,
        });
        print_json(&document.to_string())?;
    } else {
        print_errors(&errors)?;
        let figures =
            [format!("{throughput:.0} writes/s"), format!("{slowest:.6}s"), format!("{deviation:.6}s")];
        for ((has_passed, good, bad), figure) in checks.into_iter().zip(figures) {
            if has_passed { outln!("PASS: {good} {figure}") } else { outln!("{bad} {figure}") }
        }
        outln!("{}", if has_passed { "PASS" } else { "FAIL" });
    }
    if has_passed { Ok(()) } else { Err(Failure::new("")) }
}

pub(super) async fn check_data_scale(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let (clients, _, writes) = workload_parameters(args)?;
    let load = Workload { clients, writes, interval: Duration::ZERO, key_bytes: 512, value_bytes: 512 };
    require_unused_prefix(args, context).await?;
    let before = resident_bytes(context).await?;
    if !context.is_json_required() {
        outln!(
            "Start data scale check for work load [{writes} key-value pairs, 1024 bytes per key-value, {clients} \
             concurrent clients]."
        );
    }
    let measured = write_keys(args.string_flag_value("prefix"), &load, context).await;
    let after = resident_bytes(context).await;
    clean_up_after_test(args, context).await?;
    let (errors, used) = (measured?.errors, after? - before);
    if context.is_json_required() {
        let document =
            serde_json::json!({ "passed": errors.is_empty(), "memory_bytes": used as i64, "errors": errors });
        print_json(&document.to_string())?;
    } else if errors.is_empty() {
        outln!("PASS: Approximate system memory used : {:.2} MB.", used / f64::from(1 << 20));
    } else {
        print_errors(&errors)?;
    }
    if errors.is_empty() { Ok(()) } else { Err(Failure::new("")) }
}

fn print_errors(errors: &BTreeMap<String, usize>) -> Result<(), Failure> {
    if !errors.is_empty() {
        outln!("FAIL: too many errors");
    }
    for (error, count) in errors {
        outln!("FAIL: ERROR({error}) -> {count}");
    }
    Ok(())
}

/// Reads the memory use of the first endpoint from its metrics.
async fn resident_bytes(context: &V3Context) -> Result<f64, Failure> {
    let (name, url) = &context.endpoints[0];
    let (_, metrics) = Client::new(&context.settings)?.get_raw(url, "/metrics").await?;
    let value =
        metrics.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes ")?.parse().ok());
    value.ok_or_else(|| Failure::new(format!("{name}/metrics has no process_resident_memory_bytes")))
}

async fn require_unused_prefix(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let prefix = args.string_flag_value("prefix");
    if prefix.is_empty() {
        return Err(invalid_input("--prefix must not be empty, because all keys with it are deleted"));
    }
    let (key, range_end) = prefix_range(prefix.as_bytes());
    match context.call(RangeRequest { key, range_end, count_only: true, ..Default::default() }).await?.count {
        0 => Ok(()),
        _ => Err(invalid_input(format!(
            "prefix {prefix:?} has keys. Delete with etcdctl del --prefix {prefix} first"
        ))),
    }
}

async fn write_keys(
    prefix: &str,
    load: &Workload,
    context: &V3Context,
) -> Result<WriteMeasurements, Failure> {
    let (start, value) = (Instant::now(), &Bytes::from(vec![0; load.value_bytes]));
    let write = |number: u32| async move {
        sleep_until(start + load.interval * number).await;
        let key = format!("{prefix}{number:0width$}", width = load.key_bytes).into();
        let sent_at = Instant::now();
        let outcome =
            context.client.call(PutRequest { key, value: value.clone(), ..Default::default() }).await;
        outcome.map(|_| sent_at.elapsed().as_secs_f64())
    };
    // A rate-limited test ends on time, even if the cluster was too slow for all its writes.
    let is_due = |_: &u32| {
        std::future::ready(load.interval.is_zero() || start.elapsed() < load.interval * load.writes)
    };
    let (mut signals, mut measured) = (ShutdownSignals::listen()?, WriteMeasurements::default());
    let mut writes =
        Box::pin(stream::iter(0..load.writes).take_while(is_due).map(write).buffer_unordered(load.clients));
    loop {
        tokio::select! {
            outcome = writes.next() => match outcome {
                Some(Ok(latency)) => measured.latencies.push(latency),
                Some(Err(error)) => *measured.errors.entry(error.to_string()).or_default() += 1,
                None => return Ok(WriteMeasurements { elapsed: start.elapsed(), ..measured }),
            },
            _ = signals.recv() => return Err(Failure::new("the check was interrupted")),
        }
    }
}

async fn clean_up_after_test(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let (client, failure) =
        (context.client.with_timeout(CLEANUP_TIMEOUT), |error| context.to_failure(&error));
    let report = |text: String| -> Result<(), Failure> {
        if !context.is_json_required() {
            outln!("{text}");
        }
        Ok(())
    };
    let (key, range_end) = prefix_range(args.string_flag_value("prefix").as_bytes());
    let deleted =
        client.call(DeleteRangeRequest { key, range_end, prev_kv: false }).await.map_err(failure)?;
    if args.is_flag_enabled("auto-compact") {
        let revision = header_revision(&deleted.header);
        report(format!("Compacting with revision {revision}"))?;
        client.call(CompactionRequest { revision, physical: true }).await.map_err(failure)?;
        report(format!("Compacted with revision {revision}"))?;
    }
    for (name, url) in context.endpoints.iter().filter(|_| args.is_flag_enabled("auto-defrag")) {
        report(format!("Defragmenting {name:?}"))?;
        client.with_endpoint(url.clone()).call(DefragmentRequest {}).await.map_err(failure)?;
        report(format!("Defragmented {name:?}"))?;
    }
    Ok(())
}
