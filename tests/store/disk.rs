//! Full disks, I/O errors and bounds on disk usage.

use crate::common;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use common::http::Connection;
use common::store::{Cluster, Node};
use common::{TIMEOUT, wait_for};

/// A size-limited tmpfs that is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts the tmpfs, or reports the test as skipped and returns `None`.
    fn mount(directory: &Path, size: &str) -> Option<Self> {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(directory);
        if !nix::unistd::geteuid().is_root() || !mount.status().is_ok_and(|status| status.success()) {
            common::skip("a file system can be mounted by root only");
            return None;
        }
        Some(Self(directory.to_path_buf()))
    }

    fn remount(&self, options: &str) {
        let status = Command::new("mount").args(["-o", &format!("remount,{options}")]).arg(&self.0).status();
        assert!(status.is_ok_and(|status| status.success()), "{options}");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because an exiting node may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Writes numbered keys and returns the number of the first write that fails.
fn write_until_it_fails(node: &Node, from: u64) -> u64 {
    let value = "x".repeat(10_000);
    let mut connection = Connection::open(&node.url()).expect("set up the connection");
    for number in from..from + 100_000 {
        let put = connection.request("PUT", &format!("/v2/keys/d/{number}"), Some(&format!("value={value}")));
        if !put.is_ok_and(|answer| answer.status < 300) {
            return number;
        }
    }
    panic!("the disk never failed");
}

fn wait_for_end(node: &mut Node) -> ExitStatus {
    let began = Instant::now();
    loop {
        if let Some(status) = node.try_wait() {
            return status;
        }
        assert!(began.elapsed() < TIMEOUT, "the node goes on with a disk that fails");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Asserts that the first `count` keys exist.
fn assert_keys_exist(node: &Node, count: u64) {
    let mut connection = Connection::open(&node.url()).expect("set up the connection");
    for number in 0..count {
        let answer =
            connection.request("GET", &format!("/v2/keys/d/{number}"), None).expect("receive a response");
        assert_eq!(answer.status, 200, "acknowledged and lost: {number} of {count}: {}", answer.text());
    }
}

/// Returns the last fatal error in the first node's log.
fn fatal_error(cluster: &Cluster) -> String {
    let log = std::fs::read_to_string(cluster.directory().join("n0.log")).expect("the log");
    log.lines()
        .rfind(|line| line.starts_with("muster:"))
        .unwrap_or_else(|| panic!("no fatal error in the log:\n{log}"))
        .to_string()
}

#[test]
fn io_error_stops_node_without_losing_acknowledged_writes() {
    let mut cluster = Cluster::start(1, &[]);
    let value = "x".repeat(1000);
    for number in 0..20 {
        let put =
            cluster.nodes[0].request("PUT", &format!("/v2/keys/d/{number}"), Some(&format!("value={value}")));
        assert!(put.status < 300);
    }
    // The limit also applies to the node's log output, which stays smaller.
    cluster.nodes[0].limit_file_size(256 << 10);
    let count = write_until_it_fails(&cluster.nodes[0], 20);
    let status = wait_for_end(&mut cluster.nodes[0]);
    assert_eq!(status.code(), Some(1), "{status}");
    let message = fatal_error(&cluster);
    assert!(
        message.contains("File too large") && message.contains("stopped to protect its data"),
        "{message}"
    );
    cluster.nodes[0].start();
    assert_keys_exist(&cluster.nodes[0], count);
}

/// Returns the bytes allocated on disk for a directory tree, without the journal, which has a limit of its own.
fn disk_usage(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).expect("access the directory").flatten();
    let entries = entries.filter(|entry| entry.file_name() != "journal");
    // A file may be deleted during the scan.
    let sizes = entries.filter_map(|entry| {
        let meta = entry.metadata().ok()?;
        Some(if meta.is_dir() { disk_usage(&entry.path()) } else { meta.blocks() * 512 })
    });
    sizes.sum()
}

/// Overwrites 10,000 keys until the log has been compacted many times.
#[test]
fn disk_usage_is_bounded_under_steady_writes() {
    const KEYS: u64 = 10_000;
    const VALUE_BYTES: usize = 100;
    const SEGMENT_BYTES: u64 = 16 << 20;
    /// Allowed ratio of snapshot size to payload. Two snapshots coexist during replacement, each with history and
    /// per-key overhead.
    const MAX_SNAPSHOT_RATIO: u64 = 6;
    let writes =
        std::env::var("MUSTER_TORTURE_WRITES").map_or(40_000, |text| text.parse().expect("a number"));
    let cluster = Cluster::start(1, &["--snapshot-count", "400", "--history-events", "1000"]);
    let url = cluster.nodes[0].url();
    let (next, peak) = (AtomicU64::new(0), AtomicU64::new(0));
    let data = cluster.directory().join("n0");
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                let mut connection = Connection::open(&url).expect("set up the connection");
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= writes {
                        return;
                    }
                    let form = format!("value={number:0VALUE_BYTES$}");
                    let target = format!("/v2/keys/steady/{}", number % KEYS);
                    let put = connection.request("PUT", &target, Some(&form));
                    assert!(put.is_ok_and(|answer| answer.status < 300));
                    if number.is_multiple_of(500) {
                        peak.fetch_max(disk_usage(&data), Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let payload = KEYS * (VALUE_BYTES as u64 + "/steady/1234".len() as u64);
    let peak = peak.into_inner();
    println!("{writes} writes: at most {peak} bytes on disk for {payload} bytes of keys and values");
    // Retained entries span at most two segments, and a third is preallocated.
    assert!(
        peak < MAX_SNAPSHOT_RATIO * payload + 3 * SEGMENT_BYTES,
        "{peak} bytes on disk for {payload} bytes of data"
    );
}

/// Base of the disk budget in these tests; the default is 512 MiB.
const BASE_BUDGET_BYTES: u64 = 256 << 20;

/// Starts a cluster with the reduced disk budget.
fn start_with_small_budget(count: usize) -> Cluster {
    let mut cluster = Cluster::start(count, &[]);
    for node in &mut cluster.nodes {
        node.terminate();
        node.environment.push(("MUSTER_TEST_DISK_BASE".into(), BASE_BUDGET_BYTES.to_string()));
    }
    cluster.nodes.iter_mut().for_each(Node::launch);
    cluster.nodes.iter_mut().for_each(Node::wait_until_healthy);
    cluster
}

fn metric(node: &Node, name: &str) -> u64 {
    let metrics = node.request("GET", "/metrics", None).text();
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name}")).parse().expect("a number")
}

/// Fills the log of node `full` until a write times out and checks that reads succeed meanwhile. Then allows a snapshot
/// and checks that writes resume.
fn assert_full_log_blocks_only_writes(mut cluster: Cluster, leader: usize, full: usize) {
    let hold = cluster.directory().join("hold");
    std::fs::write(&hold, "").expect("access the file");
    let node = &mut cluster.nodes[full];
    node.terminate();
    node.environment.push(("MUSTER_TEST_DISK_BASE".into(), "0".into()));
    node.environment.push(("MUSTER_TEST_HOLD_SNAPSHOTS".into(), hold.display().to_string()));
    node.start();
    wait_for("a leader", TIMEOUT, || cluster.leader() == leader);
    let url = cluster.nodes[leader].url();
    let form = format!("value={}", "x".repeat(1_000_000));
    let put = |key: &str| {
        let mut connection = Connection::open_with_timeout(&url, TIMEOUT).expect("set up the connection");
        connection
            .request("PUT", &format!("/v2/keys/large/{key}"), Some(&form))
            .expect("receive a response")
            .status
    };
    let longest = std::thread::scope(|scope| {
        let writing = scope.spawn(|| while put("one") < 300 {});
        wait_for("a full log", TIMEOUT, || metric(&cluster.nodes[full], "muster_disk_writes_held_total") > 0);
        let mut longest = Duration::ZERO;
        while !writing.is_finished() {
            for node in &cluster.nodes {
                let began = Instant::now();
                let answer = node.request("GET", "/v2/keys/large?recursive=false", None);
                assert_eq!(answer.status, 200, "{}: {}", node.name(), answer.text());
                longest = longest.max(began.elapsed());
            }
        }
        longest
    });
    println!("the longest read while writes waited: {longest:?}");
    assert_in_time!(longest < Duration::from_secs(2), "a read waited for {longest:?}");
    assert_eq!(cluster.leader(), leader, "the leader changed");
    std::fs::remove_file(&hold).expect("the file");
    wait_for("writes to resume", TIMEOUT, || put("two") < 300);
    let copy = "/v2/keys/large/two?quorum=false";
    for node in &cluster.nodes {
        wait_for("the write to replicate", TIMEOUT, || node.request("GET", copy, None).status == 200);
    }
}

#[test]
fn full_follower_log_blocks_writes_but_not_heartbeats_or_reads() {
    let cluster = Cluster::start(2, &[]);
    let leader = cluster.leader();
    assert_full_log_blocks_only_writes(cluster, leader, 1 - leader);
}

#[test]
fn full_log_blocks_writes_but_not_reads() {
    assert_full_log_blocks_only_writes(Cluster::start(1, &[]), 0, 0);
}

#[test]
fn leader_without_quorum_rejects_writes_before_appending() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let others: Vec<usize> = (0..3).filter(|other| *other != leader).collect();
    for other in &others {
        cluster.nodes[*other].kill();
    }
    let node = &cluster.nodes[leader];
    wait_for("the leader to notice the quorum loss", TIMEOUT, || metric(node, "etcd_server_has_leader") == 0);
    let bytes = || metric(node, "etcd_disk_wal_write_bytes_total");
    let (before, form) = (bytes(), format!("value={}", "x".repeat(1_000_000)));
    std::thread::scope(|scope| {
        for number in 0..8 {
            let (url, form) = (node.url(), &form);
            scope.spawn(move || {
                let mut connection =
                    Connection::open_with_timeout(&url, TIMEOUT).expect("set up the connection");
                let put = connection.request("PUT", &format!("/v2/keys/lost/{number}"), Some(form));
                let answer = put.expect("receive a response");
                assert_eq!(answer.json()["cause"], "etcdserver: no leader", "{}", answer.text());
            });
        }
    });
    assert!(bytes() - before < 100_000, "{} bytes came into the log", bytes() - before);
    for other in &others {
        cluster.nodes[*other].launch();
    }
    for other in &others {
        cluster.nodes[*other].wait_until_healthy();
    }
    for number in 0..8 {
        let target = format!("/v2/keys/lost/{number}");
        assert_eq!(cluster.nodes[leader].request("GET", &target, None).status, 404, "{number}");
    }
}

/// Returns the highest disk usage of any of the directories while `work` runs.
fn peak_disk_usage(directories: &[PathBuf], work: impl FnOnce()) -> u64 {
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watch = scope.spawn(|| {
            let mut peak = 0;
            while !done.load(Ordering::Acquire) {
                peak = directories.iter().map(|directory| disk_usage(directory)).fold(peak, u64::max);
                std::thread::sleep(Duration::from_millis(2));
            }
            peak
        });
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        done.store(true, Ordering::Release);
        let peak = watch.join().expect("the measurement");
        worked.map_or_else(|panic| std::panic::resume_unwind(panic), |()| peak)
    })
}

/// Writes `bytes` in total from four clients, in values of `size` bytes.
fn write_steadily(url: &str, bytes: u64, size: usize, key: impl Fn(u64) -> String + Sync) {
    let next = AtomicU64::new(0);
    let form = format!("value={}", "x".repeat(size));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut connection =
                    Connection::open_with_timeout(url, TIMEOUT).expect("set up the connection");
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number * size as u64 >= bytes {
                        return;
                    }
                    let put = connection.request("PUT", &format!("/v2/keys{}", key(number)), Some(&form));
                    assert!(put.is_ok_and(|answer| answer.status < 300), "write {number}");
                }
            });
        }
    });
}

/// Returns the total number of bytes to write, by default more than the disk budget.
fn bytes_to_write() -> u64 {
    std::env::var("MUSTER_TORTURE_BYTES")
        .map_or(BASE_BUDGET_BYTES + BASE_BUDGET_BYTES / 4, |text| text.parse().expect("a number"))
}

#[test]
fn overwriting_large_values_stays_within_disk_budget() {
    const SIZE: usize = 1_000_000;
    let cluster = start_with_small_budget(1);
    let directories = [cluster.directory().join("n0")];
    let url = cluster.nodes[0].url();
    let peak = peak_disk_usage(&directories, || {
        write_steadily(&url, bytes_to_write(), SIZE, |n| format!("/large/{}", n % 4))
    });
    let bound = 3 * 4 * SIZE as u64 + BASE_BUDGET_BYTES;
    println!(
        "{} bytes written over 4 keys of {SIZE} bytes: at most {peak} bytes on disk of {bound}",
        bytes_to_write()
    );
    assert!(peak <= bound, "{peak} bytes on disk, {bound} are allowed");
    // Next, create and delete many keys.
    let peak = peak_disk_usage(&directories, || {
        for round in 0..2 {
            write_steadily(&url, 40_000_000, 100_000, |n| format!("/many/{round}/{n}"));
            let deleted =
                cluster.nodes[0].request("DELETE", &format!("/v2/keys/many/{round}?recursive=true"), None);
            assert!(deleted.status < 300, "{}", deleted.text());
        }
    });
    println!("40 MB written and deleted, twice: at most {peak} bytes on disk of {}", bound + 3 * 40_000_000);
    assert!(peak <= bound + 3 * 40_000_000, "{peak} bytes on disk");
}

#[test]
fn paused_follower_does_not_block_compaction_and_catches_up() {
    const SIZE: usize = 1_000_000;
    let cluster = start_with_small_budget(3);
    let leader = cluster.leader();
    let paused = (leader + 1) % 3;
    let directories: Vec<PathBuf> = (0..3).map(|n| cluster.directory().join(format!("n{n}"))).collect();
    let url = cluster.nodes[leader].url();
    cluster.nodes[paused].signal(nix::sys::signal::Signal::SIGSTOP);
    let peak = peak_disk_usage(&directories, || {
        write_steadily(&url, bytes_to_write(), SIZE, |n| format!("/large/{}", n % 4));
        cluster.nodes[paused].signal(nix::sys::signal::Signal::SIGCONT);
        let put = cluster.nodes[leader].request("PUT", "/v2/keys/after", Some("value=x"));
        assert!(put.status < 300);
        wait_for("the follower to catch up", TIMEOUT, || {
            let got = cluster.nodes[paused].try_request("GET", "/v2/keys/after?quorum=false", None);
            got.is_ok_and(|answer| answer.status == 200)
        });
    });
    let bound = 3 * 4 * SIZE as u64 + BASE_BUDGET_BYTES;
    println!(
        "{} bytes written while a follower slept: at most {peak} bytes on a disk of {bound}",
        bytes_to_write()
    );
    assert!(peak <= bound, "{peak} bytes on disk, {bound} are allowed");
    let sent = cluster.nodes.iter().any(|node| node.log().contains("snapshot sent"));
    assert!(sent, "it was not caught up by a snapshot");
}

mod privileged {
    use super::*;

    #[test]
    fn full_disk_stops_node_without_losing_acknowledged_writes() {
        let mut cluster = Cluster::start(1, &[]);
        cluster.nodes[0].kill();
        let Some(disk) = SmallDisk::mount(&cluster.directory().join("n0"), "40m") else { return };
        cluster.nodes[0].start();
        let count = write_until_it_fails(&cluster.nodes[0], 0);
        assert!(count > 100, "only {count} fit");
        let status = wait_for_end(&mut cluster.nodes[0]);
        assert_eq!(status.code(), Some(1), "{status}");
        let message = fatal_error(&cluster);
        assert!(
            message.contains("No space left on device") && message.contains("stopped to protect its data"),
            "{message}"
        );
        // While the disk is still full, the node must fail at startup without reporting that it is ready.
        let ready =
            |cluster: &Cluster| cluster.nodes[0].log().matches("ready to serve client requests").count();
        let before = ready(&cluster);
        for _ in 0..2 {
            cluster.nodes[0].launch();
            assert_eq!(wait_for_end(&mut cluster.nodes[0]).code(), Some(1));
            let message = fatal_error(&cluster);
            assert!(
                message.contains("No space left on device") && message.contains("free up disk space"),
                "{message}"
            );
        }
        assert_eq!(ready(&cluster), before, "it said that it serves, on a full disk");
        disk.remount("size=160m");
        cluster.nodes[0].start();
        assert_keys_exist(&cluster.nodes[0], count);
        assert!(cluster.nodes[0].request("PUT", "/v2/keys/after", Some("value=x")).status < 300);
    }

    #[test]
    fn an_offline_backup_reads_a_full_or_read_only_disk() {
        let mut cluster = Cluster::prepare(1, &["--snapshot-count", "20"]);
        let (data, file) = (cluster.nodes[0].data_dir().to_path_buf(), cluster.directory().join("backup"));
        std::fs::create_dir_all(&data).expect("a data directory");
        let Some(disk) = SmallDisk::mount(&data, "64m") else { return };
        let node = &mut cluster.nodes[0];
        node.start();
        for number in 0..50 {
            assert_eq!(node.request("PUT", &format!("/v2/keys/{number}"), Some("value=x")).status, 201);
        }
        let backup = || {
            let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
            command
                .args(["backup", "-o", "json", "--force", "--data-dir"])
                .args([&data, &file])
                .env("TMPDIR", &data);
            let output = command.output().expect("muster runs");
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
        };
        assert!(backup().contains("another process is using it"));
        node.kill();
        let unfinished = data.join("snapshots/incoming-1.part");
        let full = std::fs::write(&unfinished, vec![0; 64 << 20]).expect_err("the disk is smaller");
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
        for mode in ["rw", "ro"] {
            // Remounting fails while a process that another test has just forked still holds the file open.
            let mut remount = Command::new("mount");
            remount.args(["-o", &format!("remount,{mode}")]).arg(&disk.0);
            wait_for("the remount", TIMEOUT, || remount.status().expect("mount runs").success());
            let summary = backup();
            assert!(summary.contains("\"keys\":50"), "{mode}: {summary}");
            assert!(unfinished.exists(), "the backup changed the data directory");
        }
    }

    #[test]
    fn the_journal_frees_space_while_only_v3_keys_are_written() {
        let mut cluster = Cluster::start(1, &["--journal-bytes", "33554432"]);
        let node = &mut cluster.nodes[0];
        node.kill();
        let Some(disk) = SmallDisk::mount(node.data_dir(), "2g") else { return };
        node.start();
        let has_part = |name: &str| node.data_dir().join("journal").join(name).exists();
        wait_for("a second part", TIMEOUT, || {
            node.request("PUT", "/v2/keys/a", Some(&format!("value={}", "x".repeat(500_000))));
            // A query waits until the change is in the journal.
            node.muster(&["kv", "history", "/b"]);
            has_part("00000002")
        });
        assert!(has_part("00000001"));
        disk.remount("size=500m");
        wait_for("the deletion of the first part", TIMEOUT, || {
            node.muster(&["kv", "--api", "3", "put", "k", "v"]);
            !has_part("00000001")
        });
    }
}
