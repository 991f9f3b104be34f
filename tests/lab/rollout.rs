//! A group of five machines updates itself at night: all reboot, two at a time at most, while customers are served and the store is
//! written to; then with what can go wrong on the way.

use crate::common;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use common::http::Connection;
use common::lab::{Lab, Machine, WRITE_INTERVAL, binary, sample_until, wait_for};
use common::writer::{Writer, Written};
use jiff::Timestamp;
use serde_json::Value;

const MACHINES: usize = 5;
/// The first of them run a node of the store.
const STORES: usize = 3;
const SOON: Duration = Duration::from_secs(90);
/// A change of leader, and a connection to another node.
const CHANGE_OF_LEADER: Duration = Duration::from_secs(5);
/// How long a customer waits for a connection before trying the next machine.
const CONNECT: Duration = Duration::from_millis(200);
/// Delay between two customers.
const CUSTOMER_INTERVAL: Duration = Duration::from_millis(20);
/// Delay between two reads of the lock, which a machine holds for seconds. Quorum reads are costly in a debug build.
const HISTORY_INTERVAL: Duration = Duration::from_millis(200);

/// Most seconds between two reboots. A machine that waits for a timeout instead of the freed lock exceeds them.
const MAX_HANDOVER_S: f64 = 15.0;
/// How long the store is down.
const OUTAGE: Duration = Duration::from_secs(20);

/// systemd's names of what it says when a machine goes down, and when all is started.
const SHUTDOWN: &str = "98268866d1d54a499c4e98921d93bc40";
const STARTED: &str = "eed00a68ffd84e31882105fd973abdd1";

/// It is open now, whatever the time.
const SETTINGS: &str = "[[rebootd.windows]]\nstart = \"*-*-* *:00/10\"\nlength = \"1h\"";

/// Answers everybody until it is told to end, and begins to serve before it counts as started.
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

const BROKEN: &str = "[Service]\nType=oneshot\nExecStart=/bin/false\n[Install]\nWantedBy=multi-user.target";

/// Kills the coordinator once in each phase, as soon as it has said that this begins.
const KILLER: &str = r#"#!/bin/bash
mkdir -p /root/killed
journalctl -b -f -n all -o cat -u muster-rebootd | while read -r said from arrow phase reason; do
    case $said$arrow$phase in
        reboot:-\>draining | reboot:-\>leaving | reboot:-\>back | reboot:-\>checking | reboot:-\>releasing)
            mkdir "/root/killed/$phase" && systemctl kill -s KILL muster-rebootd ;;
    esac
done"#;
const KILLER_UNIT: &str = "[Service]\nExecStart=/usr/local/bin/killer\n[Install]\nWantedBy=multi-user.target";

/// What is done again and again beside the test until it is stopped or dropped.
struct Beside<T> {
    over: Arc<AtomicBool>,
    thread: Option<JoinHandle<T>>,
}

impl<T: Default + Send + 'static> Beside<T> {
    /// `step` is given what has come of it so far. It also runs once before this returns and once after `stop` is called.
    fn start(interval: Duration, mut step: impl FnMut(&mut T) + Send + 'static) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let is_over = over.clone();
        let mut so_far = T::default();
        step(&mut so_far);
        let thread = thread::spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                step(&mut so_far);
                thread::sleep(interval);
            }
            step(&mut so_far);
            so_far
        });
        Self { over, thread: Some(thread) }
    }

    fn stop(mut self) -> T {
        self.over.store(true, Ordering::Relaxed);
        self.thread.take().expect("it is stopped once").join().expect("it has not panicked")
    }
}

impl<T> Drop for Beside<T> {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

/// How customers were served.
#[derive(Default)]
struct Served {
    asked: usize,
    /// Nobody answered them.
    failed: Vec<Timestamp>,
}

/// Customers come as through a load balancer: each to the next machine, and on from there until one answers.
fn customers(lab: &Lab) -> Beside<Served> {
    let urls: Vec<String> =
        lab.machines().map(|machine| format!("http://{}:8080", machine.address())).collect();
    let answers = |url: &String| {
        let mut connection = Connection::open_within(url, CONNECT)?;
        connection.set_patience(Duration::from_secs(2))?;
        connection.request("GET", "/", None)
    };
    Beside::start(CUSTOMER_INTERVAL, move |served: &mut Served| {
        served.asked += 1;
        let mut machines = urls.iter().cycle().skip(served.asked % MACHINES).take(MACHINES);
        if !machines.any(|url| answers(url).is_ok_and(|answer| answer.body == b"ok\n")) {
            served.failed.push(Timestamp::now());
        }
    })
}

/// What the store says of the group's reboots.
#[derive(Clone, Debug, Default, PartialEq)]
struct Group {
    holders: BTreeSet<String>,
    phases: BTreeMap<String, String>,
}

/// Every state that the group was seen in, and from when.
type History = Vec<(Timestamp, Group)>;

fn look(connection: &mut Connection) -> std::io::Result<Group> {
    let mut read = |key: &str| {
        let answer = connection.request("GET", &format!("/v2/keys/{key}?quorum=true"), None)?;
        if answer.status >= 500 { Err(std::io::Error::other(answer.text())) } else { Ok(answer.json()) }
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
    Ok(Group { holders: ids.map(Into::into).collect(), phases: records.filter_map(phase).collect() })
}

fn history(lab: &Lab) -> Beside<History> {
    let mut nodes = stores(lab).into_iter().cycle();
    let mut connection = None;
    Beside::start(HISTORY_INTERVAL, move |history: &mut History| {
        if connection.is_none() {
            let url = nodes.next().expect("there is a node");
            connection = Connection::open_within(&url, Duration::from_secs(2)).ok();
        }
        match connection.as_mut().map(look) {
            Some(Ok(group)) if history.last().is_none_or(|(_, last)| *last != group) => {
                history.push((Timestamp::now(), group));
            }
            Some(Ok(_)) => {}
            _ => connection = None,
        }
    })
}

fn stores(lab: &Lab) -> Vec<String> {
    lab.machines().take(STORES).map(|machine| machine.url()).collect()
}

/// One roll-out, and what was seen of it.
struct Rollout {
    began: Timestamp,
    ended: Timestamp,
    /// `muster reboot plan`, asked beforehand.
    plan: Value,
    served: Served,
    written: Written,
    history: History,
}

/// Runs `muster` on this computer, which stays up.
fn muster(lab: &Lab, words: &[&str]) -> Output {
    let output = lab.exec(&[&[binary()], words].concat()).output();
    output.expect("contrib/lab can be run")
}

fn json(lab: &Lab, words: &[&str]) -> Value {
    let output = muster(lab, &[&["-o", "json"], words].concat());
    serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"))
}

/// Asks all machines that are there to reboot and follows them to the end, with `meanwhile` in the middle.
fn roll_out(lab: &Lab, name: &str, meanwhile: impl FnOnce()) -> Rollout {
    println!("{name}");
    let plan = json(lab, &["reboot", "plan", "--all"]);
    let (customers, writer, history) = (
        customers(lab),
        Writer::start_paced(stores(lab), &name.replace(' ', "-"), WRITE_INTERVAL),
        history(lab),
    );
    let began = Timestamp::now();
    let asked = muster(lab, &["reboot", "request", "--all", "--reason", "update"]);
    assert!(asked.status.success(), "{asked:?}");
    meanwhile();
    let watched = muster(lab, &["reboot", "watch"]);
    assert!(watched.status.success(), "{watched:?}");
    let ended = Timestamp::now();
    let (served, written, history) = (customers.stop(), writer.stop(), history.stop());
    Rollout { began, ended, plan, served, written, history }
}

/// A machine's way, as seen from outside.
struct Way {
    name: String,
    id: String,
    locked: Timestamp,
    leaving: Timestamp,
    up: Timestamp,
    free: Timestamp,
}

impl Rollout {
    /// What holds whatever happens: the machines went, at most `most` of them at a time, and nobody has noticed.
    fn judge(&self, lab: &Lab, most: usize, went: &[Machine<'_>]) {
        let away: Vec<_> = went.iter().map(|machine| absence(*machine, self.began)).collect();
        let at = |time: Timestamp| away.iter().filter(|(down, up)| *down <= time && time < *up).count();
        let at_once = away.iter().map(|(down, _)| at(*down)).max().unwrap_or_default();
        let holders = self.history.iter().map(|(_, group)| group.holders.len()).max().unwrap_or_default();
        let (served, written) = (&self.served, &self.written);
        println!("  {} customers, {} of them in vain", served.asked, served.failed.len());
        println!("  {} writes, the longest gap {:.1?}", written.count(), written.longest_gap());
        println!("  away at once: {at_once}, holders of the lock at once: {holders}");
        assert!(at_once <= most && holders <= most, "{away:?} {:?}", self.history);
        assert_eq!(self.history.last().map(|(_, group)| group), Some(&Group::default()), "all is over");
        assert!(served.failed.is_empty(), "nobody answered at {:?}: {:?}", served.failed, self.history);
        for url in stores(lab) {
            wait_for("every acknowledged write", SOON, || written.missing_on(&url).is_empty());
        }
    }

    /// The machines' ways in the order in which they went, which is the planned one if they went one after the other (`most` at a time).
    fn ways(&self, lab: &Lab, most: usize) -> Vec<Way> {
        let mut ways: Vec<Way> = lab.machines().map(|machine| self.way(machine)).collect();
        ways.sort_by_key(|way| way.locked);
        let turns = self.plan["turns"].as_array().expect("turns");
        let time = |turn: &Value, key: &str| -> Timestamp {
            turn[key].as_str().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{turn}"))
        };
        let planned =
            |way: &Way| time(turns.iter().find(|turn| turn["machine"] == *way.id).expect("a turn"), "from");
        // Of two that may go at once, the one that finds a node of the store just busy lets the other pass by.
        let names = |ways: &[&Way]| ways.iter().map(|way| way.name.clone()).collect::<Vec<_>>().join(" ");
        let went: Vec<&Way> = ways.iter().collect();
        let mut meant = went.clone();
        meant.sort_by_key(|way| planned(way));
        println!("  planned: {}; went: {}", names(&meant), names(&went));
        assert!(most > 1 || names(&meant) == names(&went), "{} {:?}", self.plan, self.history);
        let after = |time: Timestamp| time.duration_since(self.began).as_secs_f64();
        for Way { name, locked, leaving, up, free, .. } in &ways {
            let [locked, leaving, up, free] = [locked, leaving, up, free].map(|time| after(*time));
            println!(
                "  {name}: lock after {locked:.1} s, leaves {leaving:.1}, up {up:.1}, lock back {free:.1}"
            );
        }
        let planned = turns.iter().map(|turn| time(turn, "to")).max().expect("turns");
        println!("  planned to take {:.0} s, took {:.0} s", after(planned), after(self.ended));
        ways
    }

    fn way(&self, machine: Machine<'_>) -> Way {
        let id = machine.ok(&["cat", "/etc/machine-id"]);
        let first = |is: &dyn Fn(&Group) -> bool| {
            let found = self.history.iter().find(|(_, group)| is(group));
            found.unwrap_or_else(|| panic!("{} was not seen so: {:?}", machine.name(), self.history)).0
        };
        // Of two nodes of the store that take a slot at once, one gives it back.
        let without = |(_, group): &&(Timestamp, Group)| !group.holders.contains(&id);
        let before = self.history.iter().rev().skip_while(without).position(|it| without(&it));
        let held = self.history.iter().rev().skip_while(without).take(before.unwrap_or_default());
        let locked = held.last().expect("it has held the lock").0;
        let leaving = first(&|group| group.phases.get(&id).is_some_and(|phase| phase == "leaving"));
        let held = self.history.iter().rposition(|(_, group)| group.holders.contains(&id));
        let free = self.history.get(held.expect("it was seen") + 1).expect("the lock goes back").0;
        Way { name: machine.name(), id, locked, leaving, up: absence(machine, self.began).1, free }
    }
}

/// From when until when a machine was away, as its systemd says.
fn absence(machine: Machine<'_>, since: Timestamp) -> (Timestamp, Timestamp) {
    let since = format!("--since=@{}", since.as_second());
    let time = |message: &str| {
        let message = format!("MESSAGE_ID={message}");
        let told = machine.ok(&["journalctl", "-q", "-o", "json", "-n", "1", &since, &message]);
        let told: Value = serde_json::from_str(&told).unwrap_or_else(|e| panic!("{}: {e}", machine.name()));
        let time = told["__REALTIME_TIMESTAMP"].as_str().expect("a time").parse().expect("a number");
        Timestamp::from_microsecond(time).expect("a time of today")
    };
    (time(SHUTDOWN), time(STARTED))
}

/// Machines that serve customers, whoever of them is away, and may reboot at any time.
fn fleet() -> Lab {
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
fn a_group_updates_itself_at_night_and_nobody_notices() {
    let lab = fleet();
    let night = roll_out(&lab, "night", || {});
    night.judge(&lab, 2, &lab.machines().collect::<Vec<_>>());
    night.ways(&lab, 2);
    let gap = night.written.longest_gap();
    assert!(gap < CHANGE_OF_LEADER, "the store had no quorum for {gap:?}");
}

/// The time that one reboot after the other takes beyond that of the reboots themselves.
fn one_after_the_other(lab: &Lab) {
    let machines: Vec<_> = lab.machines().collect();
    muster(lab, &["reboot", "set-max", "1"]);
    let night = roll_out(lab, "one after the other", || {});
    night.judge(lab, 1, &machines);
    let ways = night.ways(lab, 1);
    for pair in ways.windows(2) {
        let before = pair[1].leaving.duration_since(pair[0].free).as_secs_f64();
        let after = pair[1].free.duration_since(pair[1].up).as_secs_f64();
        println!("  {}: {before:.1} s until it leaves, {after:.1} s until the next may go", pair[1].name);
        assert!(before + after < MAX_HANDOVER_S, "{} has kept others waiting", pair[1].name);
    }
    muster(lab, &["reboot", "set-max", "2"]);
}

/// The machine that stands so, if there is one.
fn in_phase<'a>(lab: &'a Lab, phase: &str) -> Option<Machine<'a>> {
    let status = json(lab, &["reboot", "status"]);
    let lines = status["machines"].as_array().into_iter().flatten();
    let name = lines.filter(|line| line["phase"] == phase).find_map(|line| line["hostname"].as_str())?;
    lab.machines().find(|machine| machine.name() == name)
}

fn one_reboots_out_of_turn(lab: &Lab) {
    let mut by_hand = None;
    let night = roll_out(lab, "one reboots out of turn", || {
        sample_until("one to leave", SOON, || in_phase(lab, "leaving").is_some());
        by_hand = in_phase(lab, "waiting-for-lock");
        let machine = by_hand.expect("others wait");
        let before = machine.boot_id();
        machine.run(&["systemctl", "reboot"]);
        machine.wait_until_booted(before.as_deref());
    });
    let sent = lab.machines().filter(|machine| Some(machine.name()) != by_hand.map(|it| it.name()));
    night.judge(lab, 2, &sent.collect::<Vec<_>>());
}

fn the_store_is_down_for_a_while(lab: &Lab) {
    let night = roll_out(lab, "the store is down", || {
        sample_until("one to leave", SOON, || in_phase(lab, "leaving").is_some());
        // One that is away has its node alone when it is back: that is no quorum.
        let nodes: Vec<_> = lab.machines().take(STORES).collect();
        nodes.iter().for_each(|machine| drop(machine.run(&["systemctl", "stop", "muster-store"])));
        let boots = || lab.machines().map(|machine| machine.boot_id()).collect::<Vec<_>>();
        let before = boots();
        thread::sleep(OUTAGE);
        // Slots can change hands until the last moment of the quorum, so the holders are counted, not named.
        let rebooted = boots().iter().zip(&before).filter(|(now, before)| now != before).count();
        assert!(rebooted <= 2, "{rebooted} machines rebooted with two slots and no store");
        for machine in nodes {
            machine.wait_until_booted(None);
            machine.ok(&["systemctl", "start", "--no-block", "muster-store"]);
        }
        wait_for("the store to serve again", SOON, || muster(lab, &["kv", "ls", "/"]).status.success());
    });
    night.judge(lab, 2, &lab.machines().collect::<Vec<_>>());
}

/// On every machine, as soon as the coordinator has said that the phase begins.
fn coordinators_are_killed_in_each_phase(lab: &Lab) {
    for machine in lab.machines() {
        machine.write("/usr/local/bin/killer", KILLER);
        machine.write("/etc/systemd/system/killer.service", KILLER_UNIT);
        machine.ok(&["chmod", "+x", "/usr/local/bin/killer"]);
        machine.ok(&["systemctl", "enable", "--now", "killer.service"]);
    }
    let night = roll_out(lab, "coordinators are killed", || {});
    night.judge(lab, 2, &lab.machines().collect::<Vec<_>>());
    for machine in lab.machines() {
        let killed = machine.ok(&["ls", "/root/killed"]);
        // A machine that leaves may be faster.
        let others: Vec<&str> = killed.lines().filter(|phase| *phase != "leaving").collect();
        assert_eq!(others, ["back", "checking", "draining", "releasing"]);
        machine.ok(&["systemctl", "disable", "--now", "killer.service"]);
    }
}

/// The first that goes, so that others have yet to.
fn one_comes_back_broken(lab: &Lab) {
    let first =
        lab.machines().min_by_key(|machine| machine.ok(&["cat", "/etc/machine-id"])).expect("machines");
    first.write("/etc/systemd/system/broken.service", BROKEN);
    first.ok(&["systemctl", "enable", "broken.service"]);
    let night = roll_out(lab, "one comes back broken", || {
        let watched = muster(lab, &["reboot", "watch"]);
        let said = String::from_utf8_lossy(&watched.stderr);
        let stopped = format!("stopped at {}/", first.name());
        assert!(watched.status.code() == Some(2) && said.contains(&stopped), "{watched:?}");
        first.ok(&["systemctl", "disable", "broken.service"]);
        first.ok(&["systemctl", "reset-failed"]);
        let is_stuck = || {
            let status = json(lab, &["reboot", "status"]);
            status["machines"].as_array().into_iter().flatten().any(|line| line["stuck"] == true)
        };
        wait_for("it to be well", SOON, || !is_stuck());
    });
    night.judge(lab, 2, &lab.machines().collect::<Vec<_>>());
}

/// The last machine becomes a copy of the one before it.
fn one_has_the_id_of_another(lab: &Lab) {
    let (original, copy) = (lab.machine(MACHINES - 1), lab.machine(MACHINES));
    let daemons = ["muster-agent.service", "muster-rebootd.service"];
    copy.ok(&["systemctl", "stop", daemons[0], daemons[1]]);
    wait_for("it to be absent", SOON, || !lab.machine(1).sees(&copy.name()));
    for file in ["/etc/machine-id", "/etc/muster/tls/machine.crt", "/etc/muster/tls/machine.key"] {
        copy.write(file, &original.ok(&["cat", file]));
    }
    let boot = copy.boot_id();
    // Whoever is there has the id, so the original stays until the copy has been refused.
    muster(lab, &["reboot", "pause", "--reason", "copied", "--machine", &original.name()]);
    let night = roll_out(lab, "one has the id of another", || {
        copy.run(&["systemctl", "start", "--no-block", daemons[0], daemons[1]]);
        for daemon in daemons {
            let state = || copy.ok(&["systemctl", "show", "-P", "ActiveState", daemon]);
            wait_for(&format!("{daemon} to end"), SOON, || state() == "failed");
        }
        muster(lab, &["reboot", "resume", "--machine", &original.name()]);
    });
    night.judge(lab, 2, &lab.machines().take(MACHINES - 1).collect::<Vec<_>>());
    assert_eq!(copy.boot_id(), boot, "nobody has asked the copy");
}

#[test]
fn whatever_happens_on_the_way_all_reboot_and_nobody_notices() {
    let lab = fleet();
    step!(one_after_the_other(&lab));
    step!(one_reboots_out_of_turn(&lab));
    step!(the_store_is_down_for_a_while(&lab));
    step!(coordinators_are_killed_in_each_phase(&lab));
    step!(one_comes_back_broken(&lab));
    step!(one_has_the_id_of_another(&lab));
}
