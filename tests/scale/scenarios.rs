//! The scenarios that run a store. contrib/doc/development/scale.md describes them.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::time::sleep;

use muster_client::{Client, GetOptions, Mirror};
use muster_model::records::reboot::RebootGroup;
use muster_model::records::serving::SERVING_DIR;
use muster_model::{
    HEARTBEATS_DIR, MACHINES_DIR, PLACEMENTS_DIR, REBALANCE_DIR, REBALANCE_REQUEST_KEY, RecordTime,
};
use muster_reboot::lock::RebootLock;

use crate::commands;
use crate::counters::{
    accepted_connections, connection_attempts, cpu_seconds, disk_bytes, network_bytes, resident_bytes,
    wakeups,
};
use crate::machines::{Machines, SCHEDULER, Services, machine_id};
use crate::probes::{DNS_ADDRESS, LatencyProbe};
use crate::progress::{begin_step, megabytes, milliseconds, observe, report, seconds, timed};
use crate::scheduler::Scheduler;
use crate::store::{
    MEMBERS, Process, Store, binary, client_command, client_settings, client_url, dashboard_stream_command,
    run_client,
};
use crate::workload::{
    POLL_INTERVAL, UNITS_PER_MACHINE, UNPLACEABLE, active_units, put_value, submit_units, wait_for,
    wait_for_machines, wait_for_mirror, wait_for_units,
};

/// Time for the effects of the previous step to end.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The agents' default.
const PRESENCE_TTL: Duration = Duration::from_secs(10);
/// Time over which a rate is measured. Covers whole refresh cycles.
const SAMPLE_TIME: Duration = PRESENCE_TTL;
const LISTING_INTERVAL: Duration = Duration::from_millis(250);
const SECONDS_PER_DAY: f64 = 86_400.0;
/// Each idle watch is renewed once in this time.
const WATCH_CYCLE: Duration = Duration::from_secs(50);
/// They take about a [`WATCH_CYCLE`].
const MEASURED_REBOOTS: usize = 14;
const VIEWERS: usize = 10;
const UPDATED_REPLICAS: usize = 10;
/// Machines and units start in batches, because all machines share this computer's processors and one open-file limit.
const MACHINES_PER_BATCH: usize = 50;
const MAX_UNITS_PER_BATCH: usize = 250;

struct Cluster {
    machines: Machines,
    scheduler: Scheduler,
    store: Store,
    size: usize,
    unit_count: usize,
}

impl Cluster {
    async fn start(size: usize, services: Services) -> Self {
        let store = Store::start().await;
        let scheduler = Scheduler::start();
        let mut machines = Machines::new();
        timed("register all machines", async {
            for first in (1..size).step_by(MACHINES_PER_BATCH) {
                let end = size.min(first + MACHINES_PER_BATCH);
                begin_step("register a batch of machines");
                machines.start(&client_settings(), first..end, services);
                wait_for_machines(&store.client, end).await;
            }
        })
        .await;
        Self { machines, scheduler, store, size, unit_count: 0 }
    }

    async fn with_units(size: usize, services: Services) -> Self {
        let mut cluster = Self::start(size, services).await;
        cluster.start_units(size * UNITS_PER_MACHINE, "").await;
        observe(SETTLE_TIME).await;
        cluster
    }

    async fn submit(&mut self, count: usize, options: &str) {
        submit_units(&self.store.client, self.unit_count..self.unit_count + count, options).await;
        self.unit_count += count;
    }

    async fn start_units(&mut self, count: usize, options: &str) {
        timed("start all units", async {
            let (mut mirror, total) =
                (Mirror::open(&self.store.client, MACHINES_DIR), self.unit_count + count);
            while self.unit_count < total {
                begin_step("start a batch of units");
                self.submit(MAX_UNITS_PER_BATCH.min(self.size).min(total - self.unit_count), options).await;
                wait_for_mirror(&mut mirror, |tree| active_units(tree) == self.unit_count).await;
            }
        })
        .await;
        self.scheduler.report_stall();
    }

    /// Waits until `directory` has one key per unit.
    async fn wait_for_unit_keys(&self, directory: &str) {
        let is_of_unit = |key: &&String| !key.starts_with(SERVING_DIR);
        wait_for(&self.store.client, directory, |tree| {
            tree.files.keys().filter(is_of_unit).count() == self.unit_count
        })
        .await;
    }
}

/// Returns the increase of `counter` per second.
async fn rate(counter: impl AsyncFn() -> f64) -> f64 {
    let (before, started) = (counter().await, Instant::now());
    observe(SAMPLE_TIME).await;
    (counter().await - before) / started.elapsed().as_secs_f64()
}

fn percent_of_core(cpu_seconds: f64, elapsed_seconds: f64) -> String {
    format!("{:.2} % of a core", cpu_seconds / elapsed_seconds * 100.0)
}

pub async fn units(size: usize) {
    let mut cluster = Cluster::with_units(size, Services::Agent).await;
    let (client, running) = (cluster.store.client.clone(), cluster.unit_count);

    let (lost, cpu) = (size.div_ceil(10), cpu_seconds(cluster.scheduler.pid()));
    cluster.machines.power_off(lost);
    timed("detect the loss of a tenth of the machines", wait_for_machines(&client, size - lost)).await;
    timed("restart their units elsewhere", wait_for_units(&client, running)).await;
    report("  scheduler CPU", format!("{:.2} s", cpu_seconds(cluster.scheduler.pid()) - cpu));
    cluster.scheduler.report_stall();

    timed("explain a tenth more units that fit nowhere", async {
        cluster.submit(running / 10, UNPLACEABLE).await;
        cluster.wait_for_unit_keys(PLACEMENTS_DIR).await;
    })
    .await;
    cluster.scheduler.report_stall();

    timed("rebalance the even cluster", async {
        let request = serde_json::json!({ "since": RecordTime::new(Timestamp::now()) });
        client
            .put(REBALANCE_REQUEST_KEY, &put_value(request.to_string()))
            .await
            .expect("request a rebalance");
        wait_for(&client, REBALANCE_DIR, |tree| !tree.files.contains_key(REBALANCE_REQUEST_KEY)).await;
    })
    .await;
    cluster.scheduler.report_stall();
}

pub async fn reboots(size: usize) {
    let mut cluster = Cluster::with_units(size, Services::AgentAndRebootd).await;
    let (client, group) = (&cluster.store.client, RebootGroup::default());
    let bytes = network_bytes();
    observe(WATCH_CYCLE).await;
    let idle_rate = (network_bytes() - bytes) / WATCH_CYCLE.as_secs_f64();

    // Hold the only slot until the queue is full.
    let (lock, holder) = (RebootLock::new(client.clone(), &group), machine_id(SCHEDULER));
    lock.acquire(&holder).await.expect("acquire the reboot lock");
    cluster.machines.require_reboots();
    let records = group.records_dir();
    let all_ready = wait_for(client, &records, |tree| {
        tree.files.values().filter(|file| file.value.contains(r#""ready":true"#)).count() == size - 1
    });
    timed("queue all machines", all_ready).await;
    forecast_reboots(client).await;
    observe(SETTLE_TIME).await;

    let wait_for_reboots = async |count| {
        while cluster.machines.reboot_count() < count {
            sleep(POLL_INTERVAL).await;
        }
    };
    lock.release(&holder).await.expect("release the reboot lock");
    timed("shut down the first machine", wait_for_reboots(1)).await;

    begin_step("reboot the next machines");
    let count = MEASURED_REBOOTS.min(size - 2);
    let (bytes, cpu, started) = (network_bytes(), cpu_seconds(cluster.scheduler.pid()), Instant::now());
    let connections = accepted_connections();
    wait_for_reboots(1 + count).await;
    let (bytes, time) = ((network_bytes() - bytes) / count as f64, started.elapsed() / count as u32);
    report("time per reboot", seconds(time));
    report("  connections", ((accepted_connections() - connections) / count as f64).round());
    report("  traffic", megabytes(bytes));
    report("  traffic above idle", megabytes(bytes - idle_rate * time.as_secs_f64()));
    report(
        "  scheduler CPU",
        format!("{:.2} s", (cpu_seconds(cluster.scheduler.pid()) - cpu) / count as f64),
    );
    cluster.scheduler.report_stall();
}

async fn forecast_reboots(client: &Client) {
    timed("forecast the reboots for the dashboard", async {
        let reply = client.get_raw(&client_url(0), "/ui/api/reboot-plan").await;
        let (status, body) = reply.expect("request the forecast");
        assert_eq!(status, 200, "{body}");
    })
    .await;
    timed("muster reboot plan", async { run_client(&["reboot", "plan"]) }).await;
}

pub async fn commands(size: usize, other_binary: Option<String>) {
    let cluster = Cluster::with_units(size.min(commands::RUNNING_MACHINES), Services::AgentAndRebootd).await;
    commands::add_subjects();
    let mut records = cluster.store.client.read_tree(muster_model::ROOT).await.expect("read the records");
    drop(cluster);
    commands::multiply(&mut records, size);
    commands::measure(&records, &Vec::from_iter([binary()].into_iter().chain(other_binary))).await;
}

pub async fn updates(size: usize) {
    const TEMPLATE: &str = "app@.service";
    let write_version = |version: u32| {
        let text = format!(
            "[Service]\nExecStart=/bin/app {version}\n[X-Muster]\nReplicas={UPDATED_REPLICAS}\n\
             Update=canary\nUpdateHealthy=1s\nUpdateDrain=1s\n"
        );
        std::fs::write(TEMPLATE, text).expect("write the unit file");
    };
    let mut cluster = Cluster::with_units(size, Services::Agent).await;
    let scheduler = cluster.scheduler.pid();
    let report_cpu_rate = async |name| {
        observe(SETTLE_TIME).await;
        report(name, percent_of_core(rate(async || cpu_seconds(scheduler)).await, 1.0));
    };
    write_version(1);
    timed("start a template's replicas", async { run_client(&["unit", "start", TEMPLATE]) }).await;
    report_cpu_rate("scheduler CPU without an update").await;

    write_version(2);
    timed("update the canary", async { run_client(&["unit", "update", TEMPLATE, "--watch"]) }).await;
    report_cpu_rate("scheduler CPU while the canary waits").await;

    let (cpu, started) = (cpu_seconds(scheduler), Instant::now());
    timed("update the other replicas", async { run_client(&["unit", "resume", TEMPLATE, "--watch"]) }).await;
    report("  scheduler CPU", percent_of_core(cpu_seconds(scheduler) - cpu, started.elapsed().as_secs_f64()));
    cluster.scheduler.report_stall();
}

pub async fn heartbeats(size: usize) {
    const OPTIONS: &str = "[X-Muster]\nHeartbeat=yes\nHeartbeatTTL=30s\n";
    let mut cluster = Cluster::start(size, Services::Agent).await;
    observe(SETTLE_TIME).await;
    let idle_rate = rate(async || cluster.store.writes().await).await;

    begin_step("start units one by one");
    let count = (size * 3).div_ceil(10);
    let pinned = format!("{OPTIONS}[X-Fleet]\nMachineID={}\n", machine_id(1));
    let (writes, started) = (cluster.store.writes().await, Instant::now());
    for _ in 0..count {
        cluster.submit(1, &pinned).await;
        sleep(POLL_INTERVAL).await;
    }
    cluster.wait_for_unit_keys(HEARTBEATS_DIR).await;
    // Presence refreshes come in bursts, so the idle rate applies only to whole cycles.
    let cycles = started.elapsed().div_duration_f64(SAMPLE_TIME).ceil();
    observe(SAMPLE_TIME.mul_f64(cycles).saturating_sub(started.elapsed())).await;
    let writes = cluster.store.writes().await - writes - idle_rate * started.elapsed().as_secs_f64();
    report(&format!("writes to start {count} units in turn on one machine"), format!("{writes:.0}"));

    cluster.start_units(size * UNITS_PER_MACHINE - count, OPTIONS).await;
    cluster.wait_for_unit_keys(HEARTBEATS_DIR).await;
    observe(SETTLE_TIME).await;
    let refresh_rate = rate(async || cluster.store.writes().await).await - idle_rate;
    report("heartbeat writes", format!("{refresh_rate:.0} /s"));
}

pub async fn dns(size: usize) {
    let mut cluster = Cluster::start(size, Services::Agent).await;
    begin_step("start the DNS server");
    let server = Process::spawn(&mut client_command(&["dns", "--listen", DNS_ADDRESS]));
    LatencyProbe::dns().finish();
    let report_server = |probe: LatencyProbe, cpu: f64| {
        report("  longest DNS query", milliseconds(probe.finish()));
        report("  DNS server CPU", format!("{:.2} s", cpu_seconds(server.pid()) - cpu));
    };

    let (probe, cpu) = (LatencyProbe::dns(), cpu_seconds(server.pid()));
    cluster.start_units(size * UNITS_PER_MACHINE, "[X-Muster]\nHeartbeat=web\nPort=%i\nProbePort=no\n").await;
    wait_for(&cluster.store.client, MACHINES_DIR, |tree| {
        tree.files.keys().filter(|key| key.contains("/beats/")).count() == cluster.unit_count
    })
    .await;
    observe(SETTLE_TIME).await;
    report_server(probe, cpu);

    let (probe, cpu) = (LatencyProbe::dns(), cpu_seconds(server.pid()));
    timed("start 100 units without heartbeats in turn", async {
        for _ in 0..100 {
            cluster.submit(1, "").await;
            sleep(POLL_INTERVAL).await;
        }
        wait_for_units(&cluster.store.client, cluster.unit_count).await;
    })
    .await;
    report_server(probe, cpu);
}

pub async fn outage(size: usize, duration: Duration) {
    let mut cluster = Cluster::with_units(size, Services::Agent).await;
    let (client, options) = (cluster.store.client.clone(), GetOptions::linearizable());
    cluster.store.kill_members();
    let latest_old_expiration = Timestamp::now() + PRESENCE_TTL;
    let attempts = connection_attempts();
    observe(duration).await;
    let attempt_rate = (connection_attempts() - attempts) / duration.as_secs_f64();
    report(
        &format!("connection attempts in an outage of {} s", duration.as_secs()),
        format!("{attempt_rate:.0} /s"),
    );

    let (attempts, restarted) = (connection_attempts(), Instant::now());
    let (connections, bytes) = (accepted_connections(), network_bytes());
    timed("restart the store", cluster.store.start_members()).await;
    let probes = MEMBERS.map(LatencyProbe::put);
    begin_step("all machines present");
    // TTLs do not run during an outage, so a presence counts only if it was refreshed or created afterwards.
    while !client.get(MACHINES_DIR, &options).await.is_ok_and(|listing| {
        let expirations =
            listing.node.nodes.iter().filter_map(|node| node.expiration.as_ref()?.parse::<Timestamp>().ok());
        expirations.filter(|expiration| *expiration > latest_old_expiration).count() == size
    }) {
        sleep(LISTING_INTERVAL).await;
    }
    report("all machines present, since the restart began", seconds(restarted.elapsed()));
    begin_step("all units active");
    wait_for_units(&client, cluster.unit_count).await;
    report("all units active, since the restart began", seconds(restarted.elapsed()));
    // Watches may reconnect later than the presence.
    observe(SAMPLE_TIME).await;
    report("  longest PUT on each member", probes.map(|probe| milliseconds(probe.finish())).join(", "));
    report("  connection attempts", connection_attempts() - attempts);
    report("  connections", accepted_connections() - connections);
    report("  traffic", megabytes(network_bytes() - bytes));
    report("  expired keys", cluster.store.metrics(0).await.sum("etcd_debugging_store_expires_total"));
    cluster.scheduler.report_stall();
}

pub async fn viewers(size: usize) {
    let mut cluster = Cluster::with_units(size, Services::Agent).await;
    timed("fleetctl list-units", async {
        let mut command = client_command(&["list-units", "--no-legend"]);
        let output = command.arg0("fleetctl").stdout(Stdio::piped()).output().expect("run fleetctl");
        assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), cluster.unit_count);
    })
    .await;
    let started = Instant::now();
    let bytes = cluster.store.metrics(0).await.0.len();
    report("scrape a member's metrics", format!("{}, {bytes} bytes", milliseconds(started.elapsed())));

    let idle_rate = rate(async || network_bytes()).await;
    // A full screen names the leader.
    let status = || client_command(&["status", "--watch"]);
    measure_viewers(&mut cluster, "status --watch: first screen of all viewers", status, "leader", idle_rate)
        .await;
    let pages = "web dashboard: first snapshot of all pages";
    measure_viewers(&mut cluster, pages, dashboard_stream_command, "event: snapshot", idle_rate).await;
}

/// Starts [`VIEWERS`] copies of `command`, waits until each has printed `first_output`, and measures them while units
/// start. `idle_rate` is the cluster's traffic without viewers, in bytes per second.
async fn measure_viewers(
    cluster: &mut Cluster,
    step: &'static str,
    command: impl Fn() -> Command,
    first_output: &str,
    idle_rate: f64,
) {
    let start_viewer = |number| {
        let path = format!("viewer{number}.txt");
        let screen = std::fs::File::create(&path).expect("create the output file");
        (Process::spawn(command().stdout(screen)), path)
    };
    let (viewers, screens): (Vec<_>, Vec<_>) = (0..VIEWERS).map(start_viewer).unzip();
    timed(step, async {
        for path in &screens {
            while !std::fs::read_to_string(path).is_ok_and(|text| text.contains(first_output)) {
                sleep(POLL_INTERVAL).await;
            }
        }
    })
    .await;
    observe(SETTLE_TIME).await;

    begin_step("watch one unit start per second");
    let total_cpu =
        |processes: &[Process]| processes.iter().map(|process| cpu_seconds(process.pid())).sum::<f64>();
    let (viewer_cpu, store_cpu) = (total_cpu(&viewers), total_cpu(&cluster.store.members));
    let (bytes, started) = (network_bytes(), Instant::now());
    while started.elapsed() < SAMPLE_TIME {
        tokio::join!(cluster.submit(1, ""), sleep(Duration::from_secs(1)));
    }
    let (elapsed, count) = (started.elapsed().as_secs_f64(), VIEWERS as f64);
    let viewer_rate = ((network_bytes() - bytes) / elapsed - idle_rate) / count;
    report("  traffic per viewer", format!("{:.0} kB/s", viewer_rate / 1e3));
    report("  CPU per viewer", percent_of_core((total_cpu(&viewers) - viewer_cpu) / count, elapsed));
    report(
        "  memory per viewer",
        megabytes(viewers.iter().map(|viewer| resident_bytes(viewer.pid())).sum::<f64>() / count),
    );
    report("  CPU of all members", percent_of_core(total_cpu(&cluster.store.members) - store_cpu, elapsed));
}

pub async fn idle(size: usize, duration: Duration) {
    let Cluster { machines: _machines, mut scheduler, store, .. } =
        Cluster::with_units(size, Services::AgentAndRebootd).await;
    let member = store.members[0].pid();
    let counters =
        || [disk_bytes(member), network_bytes(), connection_attempts(), cpu_seconds(scheduler.pid())];
    let (before, counters_before, started) = (store.metrics(0).await, counters(), Instant::now());
    report_members(&store, duration).await;
    let (after, counters_after, elapsed) =
        (store.metrics(0).await, counters(), started.elapsed().as_secs_f64());
    let [disk, traffic, attempts, cpu] =
        std::array::from_fn(|index| counters_after[index] - counters_before[index]);
    let increase = |name| after.sum(name) - before.sum(name);
    let per_day = |bytes: f64| format!("{:.2} GB/day", bytes / elapsed * SECONDS_PER_DAY / 1e9);
    let per_second = |count: f64| format!("{:.1} /s", count / elapsed);

    let log = increase("etcd_disk_wal_write_bytes_total");
    let snapshots = increase("etcd_debugging_snap_save_total_duration_seconds_count");
    let snapshot_bytes = after.sum("muster_disk_snapshot_size_bytes");
    report("key writes", per_second(increase("etcd_debugging_store_writes_total")));
    report("log and snapshots written by a member", per_day(log + snapshots * snapshot_bytes));
    report("  log", per_day(log));
    report("  snapshots", format!("{snapshots} of {} in {elapsed:.0} s", megabytes(snapshot_bytes)));
    report("whole pages written by a member", per_day(disk));
    report("  log flushes", per_second(increase("etcd_disk_wal_fsync_duration_seconds_count")));
    // A full history keeps its size and advances its oldest index.
    report(
        "watch history used",
        per_second(increase("muster_history_events") + increase("muster_history_oldest_index")),
    );
    report("traffic", format!("{:.0} kB/s", traffic / elapsed / 1e3));
    report("new connections", per_second(attempts));
    let mut connections = Vec::new();
    for member in MEMBERS {
        connections.push(store.metrics(member).await.sum("muster_http_connections").to_string());
    }
    report("connections of each member", connections.join(", "));
    report(
        "scheduler",
        format!("{}, {}", percent_of_core(cpu, elapsed), megabytes(resident_bytes(scheduler.pid()))),
    );
    scheduler.report_stall();
}

pub async fn node() {
    let store = Store::start().await;
    // Threads from the startup exit after ten idle seconds and take their wake-up counts with them.
    observe(SAMPLE_TIME + SETTLE_TIME).await;
    report_members(&store, 2 * SAMPLE_TIME).await;
}

/// Prints each member's wake-ups, CPU use and memory over `duration`.
async fn report_members(store: &Store, duration: Duration) {
    let sample = || {
        MEMBERS
            .map(|member| store.members[member].pid())
            .map(|pid| [wakeups(pid), cpu_seconds(pid), resident_bytes(pid)])
    };
    let (before, started) = (sample(), Instant::now());
    observe(duration).await;
    let (after, elapsed) = (sample(), started.elapsed().as_secs_f64());
    for member in MEMBERS {
        let ([wakeups_before, cpu_before, _], [wakeups, cpu, memory]) = (before[member], after[member]);
        let is_leader = store.metrics(member).await.sum("etcd_server_is_leader") > 0.0;
        let (wakeup_rate, cpu) =
            ((wakeups - wakeups_before) / elapsed, percent_of_core(cpu - cpu_before, elapsed));
        report(
            if is_leader { "leader" } else { "follower" },
            format!("{wakeup_rate:.0} wake-ups/s, {cpu}, {}", megabytes(memory)),
        );
    }
}
