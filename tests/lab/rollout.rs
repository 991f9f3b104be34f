//! Five machines reboot, at most two at a time, under HTTP and store load.

use crate::common;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use common::TIMEOUT;
use common::http::Connection;
use common::lab::{Lab, Machine, WRITE_INTERVAL, binary, sample_until, wait_for};
use common::writer::{AcknowledgedWrites, Writer};
use jiff::Timestamp;
use serde_json::Value;

const MACHINES: usize = 5;
/// Number of machines, starting at m1, that run a store node.
const STORES: usize = 3;
/// Time allowed for a leader election and a reconnect.
const MAX_WRITE_GAP: Duration = Duration::from_secs(5);
/// Time after which the HTTP client tries the next machine.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Delay between two reads of the lock, which a machine holds for seconds. Quorum reads are costly in a debug build.
const HISTORY_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum seconds between two reboots. A machine exceeds this if it waits for a timeout instead of the lock release.
const MAX_HANDOVER_S: f64 = 15.0;

/// Journal `MESSAGE_ID`s that systemd logs at shutdown and when startup has finished.
const SHUTDOWN: &str = "98268866d1d54a499c4e98921d93bc40";
const STARTED: &str = "eed00a68ffd84e31882105fd973abdd1";

/// A reboot window that is always open.
const SETTINGS: &str = "[[rebootd.windows]]\nstart = \"*-*-* *:00/10\"\nlength = \"1h\"";

/// HTTP server that listens before systemd considers it started, and serves until SIGTERM.
const SERVER: &str = r#"#!/usr/bin/perl
use IO::Socket::INET;
my $door = IO::Socket::INET->new(LocalPort => 8080, Listen => 128, ReuseAddr => 1) or die $!;
fork and exit;
$SIG{TERM} = sub { $over = 1 };
until ($over) {
    my $customer = $door->accept or next;
    while (<$customer>) { last unless /\w/ }
    print $customer "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n";
}"#;
const WEB: &str = "[Service]\nType=forking\nExecStart=/usr/local/bin/web\n[X-Fleet]\nConflicts=web@*";

/// A thread that repeats a step until it is stopped or dropped.
struct BackgroundLoop<T> {
    stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<T>>,
}

impl<T: Default + Send + 'static> BackgroundLoop<T> {
    /// Calls `step` repeatedly with the accumulated result, including once before this returns and once after `stop` is
    /// called.
    fn start(interval: Duration, mut step: impl FnMut(&mut T) + Send + 'static) -> Self {
        let stopped = Arc::new(AtomicBool::new(false));
        let is_stopped = stopped.clone();
        let mut so_far = T::default();
        step(&mut so_far);
        let thread = thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                step(&mut so_far);
                thread::sleep(interval);
            }
            step(&mut so_far);
            so_far
        });
        Self { stopped, thread: Some(thread) }
    }

    fn stop(mut self) -> T {
        self.stopped.store(true, Ordering::Relaxed);
        self.thread.take().expect("it is stopped once").join().expect("it has not panicked")
    }
}

impl<T> Drop for BackgroundLoop<T> {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct RequestStats {
    total: usize,
    /// Times of the requests that no machine answered.
    failed: Vec<Timestamp>,
}

/// Sends HTTP requests like a load balancer: round-robin, with failover to the next machine.
fn start_http_load(lab: &Lab) -> BackgroundLoop<RequestStats> {
    let urls: Vec<String> =
        lab.machines().map(|machine| format!("http://{}:8080", machine.address())).collect();
    let answers = |url: &String| {
        let mut connection = Connection::open_with_timeout(url, CONNECT_TIMEOUT)?;
        connection.set_read_timeout(Duration::from_secs(2))?;
        connection.request("GET", "/", None)
    };
    BackgroundLoop::start(REQUEST_INTERVAL, move |served: &mut RequestStats| {
        served.total += 1;
        let mut machines = urls.iter().cycle().skip(served.total % MACHINES).take(MACHINES);
        if !machines.any(|url| answers(url).is_ok_and(|response| response.body == b"ok\n")) {
            served.failed.push(Timestamp::now());
        }
    })
}

/// The lock holders and reboot phases in the store.
#[derive(Clone, Debug, Default, PartialEq)]
struct GroupState {
    holders: BTreeSet<String>,
    phases: BTreeMap<String, String>,
}

/// Each observed state of the group, with the time it was first seen.
type History = Vec<(Timestamp, GroupState)>;

fn read_group_state(connection: &mut Connection) -> std::io::Result<GroupState> {
    let mut read = |key: &str| {
        let response = connection.request("GET", &format!("/v2/keys/{key}?quorum=true"), None)?;
        if response.status >= 500 { Err(std::io::Error::other(response.text())) } else { Ok(response.json()) }
    };
    let document = |node: &Value| -> Value {
        serde_json::from_str(node["value"].as_str().unwrap_or_default()).unwrap_or_default()
    };
    let lock = document(&read("coreos.com/updateengine/rebootlock/semaphore")?["node"]);
    let ids = lock["holders"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let records = read("muster/reboot/default/holders")?;
    let records = records["node"]["nodes"].as_array().into_iter().flatten();
    let phase = |node: &Value| {
        let id = node["key"].as_str()?.rsplit('/').next()?.to_string();
        Some((id, document(node)["phase"].as_str()?.to_string()))
    };
    Ok(GroupState { holders: ids.map(Into::into).collect(), phases: records.filter_map(phase).collect() })
}

fn start_history(lab: &Lab) -> BackgroundLoop<History> {
    let mut nodes = store_urls(lab).into_iter().cycle();
    let mut connection = None;
    BackgroundLoop::start(HISTORY_INTERVAL, move |history: &mut History| {
        if connection.is_none() {
            let url = nodes.next().expect("there is a node");
            connection = Connection::open_with_timeout(&url, Duration::from_secs(2)).ok();
        }
        match connection.as_mut().map(read_group_state) {
            Some(Ok(group)) if history.last().is_none_or(|(_, last)| *last != group) => {
                history.push((Timestamp::now(), group));
            }
            Some(Ok(_)) => {}
            _ => connection = None,
        }
    })
}

fn store_urls(lab: &Lab) -> Vec<String> {
    lab.machines().take(STORES).map(|machine| machine.url()).collect()
}

/// Observations from one rollout.
struct Rollout {
    began: Timestamp,
    ended: Timestamp,
    /// Output of `muster reboot plan` before the rollout.
    plan: Value,
    served: RequestStats,
    written: AcknowledgedWrites,
    history: History,
}

/// Runs `muster` on this computer, which stays up.
fn muster(lab: &Lab, args: &[&str]) -> Output {
    let output = lab.exec(&[&[binary()], args].concat()).output();
    output.expect("contrib/lab can be run")
}

fn json(lab: &Lab, args: &[&str]) -> Value {
    let output = muster(lab, &[&["-o", "json"], args].concat());
    serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"))
}

/// Reboots all present machines and waits for the rollout to finish. Runs `meanwhile` right after the request.
fn roll_out(lab: &Lab, name: &str, meanwhile: impl FnOnce()) -> Rollout {
    println!("{name}");
    let plan = json(lab, &["reboot", "plan", "--all"]);
    let (http_load, writer, history) = (
        start_http_load(lab),
        Writer::start_with_interval(store_urls(lab), &name.replace(' ', "-"), WRITE_INTERVAL),
        start_history(lab),
    );
    let started = Timestamp::now();
    let requested = muster(lab, &["reboot", "request", "--all", "--reason", "update"]);
    assert!(requested.status.success(), "{requested:?}");
    meanwhile();
    let watched = muster(lab, &["reboot", "watch"]);
    assert!(watched.status.success(), "{watched:?}");
    let ended = Timestamp::now();
    let (served, written, history) = (http_load.stop(), writer.stop(), history.stop());
    Rollout { began: started, ended, plan, served, written, history }
}

/// Observed times of one machine's reboot.
struct RebootTimeline {
    name: String,
    id: String,
    locked: Timestamp,
    leaving: Timestamp,
    up: Timestamp,
    free: Timestamp,
}

impl Rollout {
    /// Asserts that the machines rebooted within the concurrency limit, without a failed request or a lost write.
    fn assert_invariants(&self, lab: &Lab, max_down: usize, rebooted: &[Machine<'_>]) {
        let downtimes: Vec<_> = rebooted.iter().map(|machine| downtime(*machine, self.began)).collect();
        let at = |time: Timestamp| downtimes.iter().filter(|(down, up)| *down <= time && time < *up).count();
        let at_once = downtimes.iter().map(|(down, _)| at(*down)).max().unwrap_or_default();
        let holders = self.history.iter().map(|(_, group)| group.holders.len()).max().unwrap_or_default();
        let (served, written) = (&self.served, &self.written);
        println!("  {} requests, {} failed", served.total, served.failed.len());
        println!("  {} writes, the longest gap {:.1?}", written.count(), written.longest_gap());
        println!("  away at once: {at_once}, holders of the lock at once: {holders}");
        assert!(at_once <= max_down && holders <= max_down, "{downtimes:?} {:?}", self.history);
        assert_eq!(
            self.history.last().map(|(_, group)| group),
            Some(&GroupState::default()),
            "the rollout must leave no holders or records"
        );
        assert!(served.failed.is_empty(), "requests failed at {:?}: {:?}", served.failed, self.history);
        for url in store_urls(lab) {
            wait_for("every acknowledged write", TIMEOUT, || written.missing_on(&url).is_empty());
        }
    }

    /// Returns the timelines in reboot order. With a limit of one machine, asserts that this is the planned order.
    fn timelines(&self, lab: &Lab, max_down: usize) -> Vec<RebootTimeline> {
        let mut timelines: Vec<RebootTimeline> =
            lab.machines().map(|machine| self.timeline(machine)).collect();
        timelines.sort_by_key(|timeline| timeline.locked);
        let turns = self.plan["turns"].as_array().expect("turns");
        let time = |turn: &Value, key: &str| -> Timestamp {
            turn[key].as_str().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{turn}"))
        };
        let planned = |timeline: &RebootTimeline| {
            time(turns.iter().find(|turn| turn["machine"] == *timeline.id).expect("a turn"), "from")
        };
        // With two slots, a machine that waits for another store node can be overtaken.
        let names = |timelines: &[&RebootTimeline]| {
            timelines.iter().map(|timeline| timeline.name.clone()).collect::<Vec<_>>().join(" ")
        };
        let rebooted: Vec<&RebootTimeline> = timelines.iter().collect();
        let mut planned_order = rebooted.clone();
        planned_order.sort_by_key(|timeline| planned(timeline));
        println!("  planned: {}; went: {}", names(&planned_order), names(&rebooted));
        assert!(
            max_down > 1 || names(&planned_order) == names(&rebooted),
            "{} {:?}",
            self.plan,
            self.history
        );
        let after = |time: Timestamp| time.duration_since(self.began).as_secs_f64();
        for RebootTimeline { name, locked, leaving, up, free, .. } in &timelines {
            let [locked, leaving, up, free] = [locked, leaving, up, free].map(|time| after(*time));
            println!(
                "  {name}: lock after {locked:.1} s, leaves {leaving:.1}, up {up:.1}, lock back {free:.1}"
            );
        }
        let planned = turns.iter().map(|turn| time(turn, "to")).max().expect("turns");
        println!("  planned to take {:.0} s, took {:.0} s", after(planned), after(self.ended));
        timelines
    }

    fn timeline(&self, machine: Machine<'_>) -> RebootTimeline {
        let id = machine.ok(&["cat", "/etc/machine-id"]);
        let first = |is: &dyn Fn(&GroupState) -> bool| {
            let found = self.history.iter().find(|(_, group)| is(group));
            found
                .unwrap_or_else(|| {
                    panic!("{} never reached the expected state: {:?}", machine.name(), self.history)
                })
                .0
        };
        // Use the last time the lock was held: if two store members take a slot at once, one releases it again.
        let without = |(_, group): &&(Timestamp, GroupState)| !group.holders.contains(&id);
        let before = self.history.iter().rev().skip_while(without).position(|it| without(&it));
        let held = self.history.iter().rev().skip_while(without).take(before.unwrap_or_default());
        let locked = held.last().expect("it has held the lock").0;
        let leaving = first(&|group| group.phases.get(&id).is_some_and(|phase| phase == "leaving"));
        let held = self.history.iter().rposition(|(_, group)| group.holders.contains(&id));
        let free = self.history.get(held.expect("it was seen") + 1).expect("the lock goes back").0;
        RebootTimeline {
            name: machine.name(),
            id,
            locked,
            leaving,
            up: downtime(machine, self.began).1,
            free,
        }
    }
}

/// Returns a machine's shutdown and startup times from its journal.
fn downtime(machine: Machine<'_>, since: Timestamp) -> (Timestamp, Timestamp) {
    let since = format!("--since=@{}", since.as_second());
    let time = |message: &str| {
        let message = format!("MESSAGE_ID={message}");
        let output = machine.ok(&["journalctl", "-q", "-o", "json", "-n", "1", &since, &message]);
        let output: Value =
            serde_json::from_str(&output).unwrap_or_else(|e| panic!("{}: {e}", machine.name()));
        let time = output["__REALTIME_TIMESTAMP"].as_str().expect("a time").parse().expect("a number");
        Timestamp::from_microsecond(time).expect("a time of today")
    };
    (time(SHUTDOWN), time(STARTED))
}

/// Starts a cluster with a replicated web service and an open reboot window.
fn start_web_cluster() -> Lab {
    let lab = Lab::up_timed(MACHINES);
    lab.enter_network();
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml.d/reboots.toml", SETTINGS);
        machine.write("/usr/local/bin/web", SERVER);
        machine.ok(&["chmod", "+x", "/usr/local/bin/web"]);
        machine.ok(&["systemctl", "restart", "muster-rebootd"]);
    }
    let one = lab.machine(1);
    one.write("/root/web@.service", WEB);
    one.ok(&["muster", "unit", "start", "/root/web@{1..3}.service"]);
    one.ok(&["muster", "reboot", "set-max", "2"]);
    lab
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_rollout_causes_no_downtime() {
    let lab = start_web_cluster();
    step!(two_reboot_at_a_time(&lab));
    step!(sequential_reboots_hand_over_quickly(&lab));
    step!(machine_reboots_out_of_turn(&lab));
}

fn two_reboot_at_a_time(lab: &Lab) {
    let rollout = roll_out(lab, "night", || {});
    rollout.assert_invariants(lab, 2, &lab.machines().collect::<Vec<_>>());
    rollout.timelines(lab, 2);
    let gap = rollout.written.longest_gap();
    assert_in_time!(gap < MAX_WRITE_GAP, "the store had no quorum for {gap:?}");
}

/// Measures the coordination overhead between sequential reboots.
fn sequential_reboots_hand_over_quickly(lab: &Lab) {
    let machines: Vec<_> = lab.machines().collect();
    muster(lab, &["reboot", "set-max", "1"]);
    let rollout = roll_out(lab, "one after the other", || {});
    rollout.assert_invariants(lab, 1, &machines);
    let timelines = rollout.timelines(lab, 1);
    for pair in timelines.windows(2) {
        let before = pair[1].leaving.duration_since(pair[0].free).as_secs_f64();
        let after = pair[1].free.duration_since(pair[1].up).as_secs_f64();
        println!("  {}: {before:.1} s until it leaves, {after:.1} s until the next may go", pair[1].name);
        assert_in_time!(before + after < MAX_HANDOVER_S, "{} has kept others waiting", pair[1].name);
    }
    muster(lab, &["reboot", "set-max", "2"]);
}

/// Returns a machine that is in the given reboot phase.
fn machine_in_phase<'a>(lab: &'a Lab, phase: &str) -> Option<Machine<'a>> {
    let status = json(lab, &["reboot", "status"]);
    let lines = status["machines"].as_array().into_iter().flatten();
    let name = lines.filter(|line| line["phase"] == phase).find_map(|line| line["hostname"].as_str())?;
    lab.machines().find(|machine| machine.name() == name)
}

fn wait_until_store_serves(lab: &Lab) {
    wait_for("the store to serve again", TIMEOUT, || muster(lab, &["kv", "ls", "/"]).status.success());
}

fn machine_reboots_out_of_turn(lab: &Lab) {
    let mut by_hand = None;
    let rollout = roll_out(lab, "one reboots out of turn", || {
        sample_until("a machine to shut down", TIMEOUT, || machine_in_phase(lab, "leaving").is_some());
        by_hand = machine_in_phase(lab, "waiting-for-lock");
        let machine = by_hand.expect("others wait");
        let before = machine.boot_id();
        machine.run(&["systemctl", "reboot"]);
        machine.wait_until_booted(before.as_deref());
        // Two store nodes may have been down at once.
        wait_until_store_serves(lab);
    });
    let sent = lab.machines().filter(|machine| Some(machine.name()) != by_hand.map(|it| it.name()));
    rollout.assert_invariants(lab, 2, &sent.collect::<Vec<_>>());
}
