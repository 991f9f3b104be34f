//! Kills a single node repeatedly under load and checks that no acknowledged write is lost.

use crate::common;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::http::Connection;
use common::store::Cluster;

const KILLS: usize = 20;
const WRITERS: usize = 8;

/// Time within which the writers must get their first acknowledgements.
const WRITER_START_TIMEOUT: Duration = crate::common::TIMEOUT;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
struct WriterResult {
    /// The last acknowledged value of each key.
    last: BTreeMap<String, String>,
    acknowledged: usize,
    /// Whether a write was in flight when the node was killed.
    interrupted: bool,
}

/// Writes this writer's keys until `stop` is set or the node dies. Adds each acknowledged write to the shared counter
/// `all`.
fn write(url: &str, writer: usize, round: usize, all: &AtomicUsize, stop: &AtomicBool) -> WriterResult {
    let mut written = WriterResult::default();
    let Ok(mut connection) = Connection::open(url) else { return written };
    for count in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("/load/{writer}/{}", count % 50);
        let value = format!("{round}-{count}");
        match connection.request("PUT", &format!("/v2/keys{key}"), Some(&format!("value={value}"))) {
            Ok(answer) if answer.status < 300 => {
                written.last.insert(key, value);
                written.acknowledged += 1;
                all.fetch_add(1, Ordering::Relaxed);
            }
            // The node died, so the outcome of the last write is unknown.
            _ => {
                written.interrupted = true;
                break;
            }
        }
    }
    written
}

/// Parses a value of the form `round-count`.
fn parse_sequence(value: &str) -> (u64, u64) {
    let (round, count) = value.split_once('-').expect("a value that a writer wrote");
    (round.parse().expect("a round"), count.parse().expect("a count"))
}

#[derive(Default)]
struct KillStats {
    kills: usize,
    acknowledged: usize,
    /// Writes that were under way when the node was killed.
    interrupted: usize,
}

/// Repeatedly kills the only node of `cluster` under writes, printing progress.
///
/// # Errors
/// An acknowledged write is lost, or the node does not restart.
fn kill_under_load(cluster: &mut Cluster, kills: usize) -> Result<KillStats, String> {
    let mut acknowledged: BTreeMap<String, String> = BTreeMap::new();
    let mut stats = KillStats::default();
    let url = cluster.nodes[0].url();
    let (began, mut last_report) = (Instant::now(), Instant::now());
    for round in 0..kills {
        let (all, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
        let results: Vec<WriterResult> = std::thread::scope(|scope| {
            let (url, all, stop) = (&url, &all, &stop);
            let writers: Vec<_> =
                (0..WRITERS).map(|w| scope.spawn(move || write(url, w, round, all, stop))).collect();
            std::thread::sleep(Duration::from_millis(150 + 37 * round as u64 % 200));
            // On a busy machine the writers may not have started yet.
            let load = Instant::now();
            while all.load(Ordering::Relaxed) < WRITERS && load.elapsed() < WRITER_START_TIMEOUT {
                std::thread::sleep(Duration::from_millis(2));
            }
            cluster.nodes[0].kill();
            stop.store(true, Ordering::Relaxed);
            writers.into_iter().map(|w| w.join().expect("a writer")).collect()
        });
        let interrupted = results.iter().filter(|written| written.interrupted).count();
        assert!(all.into_inner() >= WRITERS, "hardly anything was written in round {round}");
        assert!(interrupted > 0, "no write was under way in round {round}");
        stats.kills += 1;
        stats.interrupted += interrupted;
        stats.acknowledged += results.iter().map(|written| written.acknowledged).sum::<usize>();
        acknowledged.extend(results.into_iter().flat_map(|written| written.last));
        if cluster.nodes[0].try_start().is_err() {
            return Err(format!("round {round}: the node does not start again"));
        }
        verify_acknowledged(&url, &acknowledged).map_err(|reason| format!("round {round}: {reason}"))?;
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            let seconds = began.elapsed().as_secs();
            println!("{seconds:>6} s  {} kills, {} acknowledged writes", stats.kills, stats.acknowledged);
        }
    }
    Ok(stats)
}

/// Checks that each key holds its last acknowledged value or a newer one.
fn verify_acknowledged(url: &str, acknowledged: &BTreeMap<String, String>) -> Result<(), String> {
    let mut connection = Connection::open(url).expect("the node is back");
    for (key, value) in acknowledged {
        let answer = connection.request("GET", &format!("/v2/keys{key}"), None).expect("receive a response");
        let found = answer.json()["node"]["value"].as_str().map(str::to_string);
        let Some(found) = found else { return Err(format!("{key} is lost: {}", answer.text())) };
        if parse_sequence(&found) < parse_sequence(value) {
            return Err(format!("{key} is {found}, acknowledged was {value}"));
        }
    }
    Ok(())
}

#[test]
fn a_node_killed_twenty_times_under_load_loses_no_acknowledged_write() {
    // Snapshot often, so that many kills interrupt a snapshot.
    let mut cluster = Cluster::start(1, &["--snapshot-count", "200"]);
    kill_under_load(&mut cluster, KILLS).unwrap_or_else(|reason| panic!("{reason}"));
}

#[test]
#[ignore = "contrib/torture --kills runs it"]
fn a_node_killed_as_often_as_asked_for_loses_no_acknowledged_write() {
    let kills = std::env::var("MUSTER_TORTURE_KILLS").map_or(1000, |text| text.parse().expect("a number"));
    let quick = ["--heartbeat-interval", "10", "--election-timeout", "50"];
    let mut cluster = Cluster::start(1, &[["--snapshot-count", "200"].as_slice(), &quick].concat());
    let began = Instant::now();
    match kill_under_load(&mut cluster, kills) {
        Ok(stats) => {
            println!("kills                {}", stats.kills);
            println!("acknowledged writes  {}", stats.acknowledged);
            println!("cut by a kill        {}        writes that were under way", stats.interrupted);
            println!("time                 {} s", began.elapsed().as_secs());
            println!("passed  no acknowledged write is lost\nverdict of {kills} kills: passed");
        }
        Err(reason) => {
            println!("FAILED  no acknowledged write is lost\n{reason}\nverdict of {kills} kills: FAILED");
            panic!("{reason}");
        }
    }
}

#[test]
fn a_store_that_acknowledges_before_it_flushes_is_caught() {
    if std::env::var_os("MUSTER_BIN").is_some() {
        return common::skip("only a test build of these sources has that fault");
    }
    let mut cluster = Cluster::start(1, &["--snapshot-count", "100000"]);
    cluster.nodes[0].kill();
    cluster.nodes[0].environment.push(("MUSTER_TEST_ACKNOWLEDGE_EARLY".into(), "1".into()));
    cluster.nodes[0].start();
    let caught = kill_under_load(&mut cluster, 5).err().expect("the injected write loss is detected");
    println!("{caught}");
}

#[test]
fn ttl_resumes_after_restart_and_excludes_downtime() {
    let mut cluster = Cluster::start(1, &[]);
    let node = &mut cluster.nodes[0];
    node.request("PUT", "/v2/keys/brief", Some("value=x&ttl=10"));
    node.kill();
    // Stay down for longer than the TTL.
    std::thread::sleep(Duration::from_secs(11));
    let since = Instant::now();
    node.start();
    assert_eq!(
        node.request("GET", "/v2/keys/brief", None).status,
        200,
        "the key expired while the node was down"
    );
    common::wait_for("the key to expire", TIMEOUT, || {
        node.request("GET", "/v2/keys/brief", None).status == 404
    });
    assert!(since.elapsed() > Duration::from_secs(2), "the key expired too early");
}

#[test]
fn corrupt_snapshot_fails_startup_with_its_file_name() {
    let mut cluster = Cluster::start(1, &["--snapshot-count", "20"]);
    let snapshots = cluster.directory().join("n0/snapshots");
    let newest = || {
        let files = std::fs::read_dir(&snapshots).expect("the folder of snapshots");
        files.filter_map(|f| f.ok().map(|f| f.path())).find(|f| f.extension().is_some_and(|e| e == "snap"))
    };
    let mut count = 0;
    common::wait_for("a snapshot", TIMEOUT, || {
        cluster.nodes[0].request("PUT", &format!("/v2/keys/k{count}"), Some("value=x"));
        count += 1;
        newest().is_some()
    });
    cluster.nodes[0].terminate();
    let path = newest().expect("the snapshot is still there");
    let mut bytes = std::fs::read(&path).expect("the snapshot");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).expect("the damage");
    cluster.nodes[0].launch();
    let log = cluster.directory().join("n0.log");
    let name = path.file_name().expect("a name").to_string_lossy().into_owned();
    common::wait_for("an error that names the file", TIMEOUT, || {
        let log = std::fs::read_to_string(&log).expect("the log");
        log.lines()
            .any(|line| line.starts_with("muster:") && line.contains(&name) && line.contains("damaged"))
    });
}

#[test]
fn data_directory_in_use_is_rejected() {
    let cluster = Cluster::start(1, &[]);
    let directory = cluster.directory().join("n0");
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_muster"))
        .args([
            "store",
            "--listen-client-urls",
            "http://127.0.0.1:0",
            "--listen-peer-urls",
            "http://127.0.0.1:0",
        ])
        .arg("--data-dir")
        .arg(&directory)
        .output()
        .expect("the second node ran");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("another process is using it") && stderr.contains("n0"), "{stderr}");
}
