//! End-to-end test on three machines: cluster formation, placement, loss and return of a machine, a rollout, a lost
//! heartbeat and a one-minute store outage.

use crate::common;

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::http::{self, Connection};
use common::lab::{Lab, Machine, WRITE_INTERVAL, sample_until, wait_for};
use common::writer::{AcknowledgedWrites, Writer};
use serde_json::Value;

const PRESENCE_TTL: Duration = Duration::from_secs(10);
/// Time allowed after a TTL expires to reschedule and start a unit.
const MAX_REACTION_TIME: Duration = Duration::from_secs(4);
/// Timeout for three sequential reboots.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(360);
/// Duration of the store outage in the last step.
const OUTAGE: Duration = Duration::from_secs(60);
const BEAT_TTL: Duration = Duration::from_secs(5);

const WEB: [&str; 3] = ["web@1.service", "web@2.service", "web@3.service"];
const ROAM: [&str; 3] = ["roam@1.service", "roam@2.service", "roam@3.service"];
const STORE: &str = "muster-store.service";
const SEMAPHORE: &str = "/v2/keys/coreos.com/updateengine/rebootlock/semaphore";

const WEB_TEXT: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service";
const ROAM_TEXT: &str = "[Service]\nExecStart=/bin/sleep infinity";
/// Beats once a second and notes when its last beat began and when that was acknowledged, in nanoseconds.
const BEATER_TEXT: &str = r#"[Service]
ExecStart=/bin/sh -c 'while :; do began=$$(date +%%s%%N); \
    muster heartbeat beat beater --ttl 5s && echo $${began} $$(date +%%s%%N) >/run/beat.new && mv /run/beat.new /run/beat; sleep 1; done'"#;
/// Freezes the service just after a beat, so that none is in flight, and prints the times of that beat.
const FREEZE: &str = "last=$(cat /run/beat); while [ \"$(cat /run/beat)\" = \"$last\" ]; do sleep 0.02; done
    systemctl kill --signal=STOP beater.service && cat /run/beat";
const HOOK_TEXT: &str = "echo $MUSTER_HEARTBEAT_NAME $MUSTER_HEARTBEAT_EVENT $(date +%s%N) >>/root/events";

#[test]
fn cluster_survives_machine_loss_reboots_hang_and_outage() {
    let lab = Lab::up_timed(3);
    lab.enter_network();
    step!(members_agree_on_leader(&lab));
    step!(units_are_spread(&lab));
    step!(units_move_off_lost_machine(&lab));
    step!(lost_machine_rejoins(&lab));
    step!(all_reboot_in_turn(&lab));
    step!(hung_service_loses_heartbeat(&lab));
    step!(units_survive_store_outage(&lab));
}

fn members_agree_on_leader(lab: &Lab) {
    let mut seen = BTreeSet::new();
    wait_for("each machine to see three members and the same leader", TIMEOUT, || {
        seen = lab.machines().map(members_and_leaders).collect();
        let three =
            |(members, leaders): &(Vec<String>, Vec<String>)| members.len() == 3 && leaders.len() == 1;
        seen.len() == 1 && seen.iter().all(three)
    });
    println!("  members and leader: {seen:?}");
}

fn units_are_spread(lab: &Lab) {
    let two = lab.machine(2);
    two.write("/root/units/web@.service", WEB_TEXT);
    two.write("/root/units/roam@.service", ROAM_TEXT);
    two.ok(&["muster", "unit", "submit", "/root/units/web@.service", "/root/units/roam@.service"]);
    two.ok(&["muster", "unit", "start", WEB[0], WEB[1], WEB[2]]);
    two.ok(&["muster", "unit", "start", ROAM[0], ROAM[1], ROAM[2]]);
    for machine in lab.machines() {
        let output = machine.run(&["systemctl", "is-active", WEB[0], WEB[1], WEB[2]]).stdout;
        let active = String::from_utf8_lossy(&output).lines().filter(|line| *line == "active").count();
        assert_eq!(active, 1, "systemd of {} runs one web@", machine.name());
    }
    let running: BTreeSet<_> = running_units(lab).into_keys().collect();
    assert_eq!(listed_units(two), running, "what muster lists as active is what systemd runs");
}

fn units_move_off_lost_machine(lab: &Lab) {
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    let (web, roam) = (unit_on(three, "web@"), unit_on(three, "roam@"));
    let was_leader = leader(one).as_deref() == Some("m3");
    let writer = Writer::start_with_interval(urls(lab), "loss", WRITE_INTERVAL);

    let started = Instant::now();
    three.kill();
    let is_active = |machine: Machine<'_>| machine.succeeds(&["systemctl", "is-active", "--quiet", &roam]);
    sample_until(&format!("{roam} to run elsewhere"), TIMEOUT, || is_active(one) || is_active(two));
    let moved = started.elapsed();
    assert_in_time!(moved <= PRESENCE_TTL + MAX_REACTION_TIME, "{roam} ran elsewhere only after {moved:?}");

    sample_until(
        &format!("the reason why {web} cannot be placed"),
        crate::common::time_limit(MAX_REACTION_TIME),
        || {
            let units = json(one, &["muster", "-o", "json", "unit", "ls"]);
            let row = units.as_array().and_then(|rows| rows.iter().find(|row| row["unit"] == web.as_str()));
            row.is_some_and(|row| {
                row["machine"].is_null()
                    && row["note"].as_str().is_some_and(|note| note.contains("conflicts"))
            })
        },
    );
    let written = writer.stop();
    println!(
        "  m3 {} the store; {roam} ran elsewhere after {moved:.1?}",
        if was_leader { "led" } else { "followed" }
    );
    report(&written);
    for machine in [one, two] {
        assert_nothing_lost(&written, machine);
    }
    assert_in_time!(written.longest_gap() < PRESENCE_TTL, "the store must stay available");
}

fn lost_machine_rejoins(lab: &Lab) {
    let three = lab.machine(3);
    let before = running_units(lab);
    assert_eq!(before.len(), WEB.len() + ROAM.len() - 1, "all but one run on two machines: {before:?}");
    let started = Instant::now();
    three.start();
    three.wait_until_booted(None);
    let booted = started.elapsed();
    wait_for("the same index on all three", TIMEOUT, || same_index(lab));
    let caught_up = started.elapsed();
    wait_for("the unit of m3 to run again", TIMEOUT, || {
        running_units(lab).keys().any(|(machine, unit)| machine == "m3" && unit.starts_with("web@"))
    });
    println!(
        "  booted after {booted:.1?}, store caught up after {caught_up:.1?}, unit after {:.1?}",
        started.elapsed()
    );
    assert_kept(lab, &before);
}

fn all_reboot_in_turn(lab: &Lab) {
    let before: Vec<String> =
        lab.machines().map(|machine| machine.boot_id().expect("the machine is up")).collect();
    let writer = Writer::start_with_interval(urls(lab), "reboots", WRITE_INTERVAL);
    let index = http::request(&lab.machine(1).url(), "GET", SEMAPHORE, None).expect("a response").index();
    let lock = thread::spawn({
        let urls = urls(lab);
        move || watch_lock_holders(&urls, index + 1)
    });

    let started = Instant::now();
    let requests: Vec<_> =
        lab.machines().map(|machine| machine.spawn(&["muster", "reboot", "request"])).collect();
    for mut request in requests {
        assert!(request.wait().expect("wait for the process").success(), "a request for a reboot is taken");
    }
    let mut unavailable = Vec::new();
    sample_until("three new boots and a free lock", ROLLOUT_TIMEOUT, || {
        let boots: Vec<Option<String>> = lab.machines().map(|machine| machine.boot_id()).collect();
        let away: Vec<usize> = (1..=3).filter(|number| boots[number - 1].is_none()).collect();
        assert!(away.len() <= 1, "away at the same time: {away:?}");
        if !away.is_empty() && unavailable.last() != Some(&away) {
            unavailable.push(away);
        }
        let new =
            |(boot, before): (&Option<String>, &String)| boot.as_ref().is_some_and(|boot| boot != before);
        boots.iter().zip(&before).all(new) && lock.is_finished()
    });
    let written = writer.stop();
    let history = lock.join().expect("the lock could be watched");
    println!(
        "  done after {:.1?}; holders of the lock: {history:?}; seen away: {unavailable:?}",
        started.elapsed()
    );
    report(&written);

    let mut held: Vec<String> = history.into_iter().flatten().collect();
    held.sort();
    let mut ids: Vec<String> =
        lab.machines().map(|machine| machine.ok(&["cat", "/etc/machine-id"])).collect();
    ids.sort();
    assert_eq!(held, ids, "each machine held the lock once");
    let status = json(lab.machine(1), &["muster", "-o", "json", "reboot", "status"]);
    assert_eq!(status["available"], 1, "{status}");
    wait_for("the same index on all three", TIMEOUT, || same_index(lab));
    for machine in lab.machines() {
        assert_nothing_lost(&written, machine);
    }
    wait_for("every unit to run again", TIMEOUT, || running_units(lab).len() == WEB.len() + ROAM.len());
}

fn hung_service_loses_heartbeat(lab: &Lab) {
    let two = lab.machine(2);
    two.write("/root/units/beater.service", BEATER_TEXT);
    two.ok(&["muster", "unit", "start", "/root/units/beater.service"]);
    let is_active =
        |machine: &Machine<'_>| machine.succeeds(&["systemctl", "is-active", "--quiet", "beater"]);
    let host = lab.machines().find(is_active).expect("a machine runs the service");
    let watcher = lab.machines().find(|machine| machine.name() != host.name()).expect("there are others");
    watcher.write("/root/hook", HOOK_TEXT);
    let watch = ["muster", "heartbeat", "watch", "--exec", "sh /root/hook", "beater"];
    watcher.ok(&[&["systemd-run", "--quiet", "--unit=watcher"], &watch[..]].concat());
    let key = format!("/v2/keys/muster/heartbeats/beater/{}", host.ok(&["cat", "/etc/machine-id"]));
    let key_exists = || {
        let response = http::request(&watcher.url(), "GET", &key, None);
        response.is_ok_and(|response| response.status == 200)
    };
    wait_for("the first beat", TIMEOUT, key_exists);

    let beat = host.ok(&["sh", "-c", FREEZE]);
    let lost = wait_for_event(watcher, "lost");
    assert!(!key_exists(), "the key is gone");
    assert!(is_active(&host), "systemd still calls the service active");
    let beat: Vec<u64> = beat.split(' ').map(|word| word.parse().expect("nanoseconds")).collect();
    // The TTL starts between the sending and the acknowledgement of the beat.
    let [since_begun, since_acknowledged] = [beat[0], beat[1]].map(|at| Duration::from_nanos(lost - at));
    println!(
        "  the hook ran {since_acknowledged:.2?} after the last beat was acknowledged, {since_begun:.2?} after it began"
    );
    assert!(since_begun >= BEAT_TTL, "lost too early");
    assert_in_time!(since_acknowledged <= BEAT_TTL + MAX_REACTION_TIME, "lost too late");

    host.ok(&["systemctl", "kill", "--signal=CONT", "beater.service"]);
    wait_for_event(watcher, "back");
    assert!(key_exists(), "the key is there again");
}

fn units_survive_store_outage(lab: &Lab) {
    let before = running_units(lab);
    assert_eq!(before.len(), WEB.len() + ROAM.len() + 1, "{before:?}");
    let stops: Vec<_> = lab.machines().map(|machine| machine.spawn(&["systemctl", "stop", STORE])).collect();
    for mut stop in stops {
        assert!(stop.wait().expect("wait for the process").success(), "the store stops");
    }
    assert_kept_for(lab, &before, OUTAGE);
    for machine in lab.machines() {
        assert!(
            !machine.succeeds(&["systemctl", "is-active", "--quiet", STORE]),
            "the store must have stayed stopped"
        );
        machine.ok(&["systemctl", "start", "--no-block", STORE]);
    }
    let started = Instant::now();
    wait_for("the store to serve again", TIMEOUT, || same_index(lab));
    let served = started.elapsed();
    wait_for("every machine to be registered and every unit listed again", TIMEOUT, || {
        listed_units(lab.machine(1)) == before.keys().cloned().collect()
    });
    println!("  the store served after {served:.1?}, all was listed after {:.1?}", started.elapsed());
    // Wait long enough for a live machine to be wrongly declared dead.
    assert_kept_for(lab, &before, PRESENCE_TTL + MAX_REACTION_TIME);
}

/// Maps (machine, unit) to the unit's main PID and invocation id.
type RunningUnits = BTreeMap<(String, String), String>;

/// Returns the test's units that systemd reports as active.
fn running_units(lab: &Lab) -> RunningUnits {
    let mut all = RunningUnits::new();
    let args = ["systemctl", "show", "-p", "Id,ActiveState,MainPID,InvocationID"];
    for machine in lab.machines() {
        // A machine that is down runs nothing.
        let output = machine.run(&[&args[..], &["web@*", "roam@*", "beater*"]].concat()).stdout;
        for block in String::from_utf8_lossy(&output).split("\n\n") {
            let fields: BTreeMap<&str, &str> =
                block.lines().filter_map(|line| line.split_once('=')).collect();
            if fields.get("ActiveState") == Some(&"active") {
                let run = format!("process {} of run {}", fields["MainPID"], fields["InvocationID"]);
                all.insert((machine.name(), fields["Id"].to_string()), run);
            }
        }
    }
    all
}

/// Asserts that no unit in `before` was stopped or restarted.
#[track_caller]
fn assert_kept(lab: &Lab, before: &RunningUnits) {
    let mut now = running_units(lab);
    now.retain(|place, _| before.contains_key(place));
    assert_eq!(&now, before);
}

#[track_caller]
fn assert_kept_for(lab: &Lab, before: &RunningUnits, time: Duration) {
    let started = Instant::now();
    while started.elapsed() < time {
        assert_kept(lab, before);
        // A restart between two checks shows in the invocation id.
        thread::sleep(Duration::from_secs(3));
    }
    assert_kept(lab, before);
}

/// Returns the (machine, unit) pairs that `muster unit ls` reports as active.
fn listed_units(from: Machine<'_>) -> BTreeSet<(String, String)> {
    let units = json(from, &["muster", "-o", "json", "unit", "ls"]);
    let active = units.as_array().into_iter().flatten().filter(|row| row["active"] == "active");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
    active.map(|row| (text(&row["hostname"]), text(&row["unit"]))).collect()
}

#[track_caller]
fn unit_on(machine: Machine<'_>, prefix: &str) -> String {
    let places = listed_units(machine);
    let mut here = places.iter().filter(|(name, unit)| *name == machine.name() && unit.starts_with(prefix));
    here.next().unwrap_or_else(|| panic!("{} runs one of {prefix}: {places:?}", machine.name())).1.clone()
}

/// Parses a command's output as JSON. Returns null if the output is invalid.
fn json(machine: Machine<'_>, args: &[&str]) -> Value {
    let output = machine.run(args);
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// The names of the store's members and of those that lead, as `muster status` on a machine shows them.
fn members_and_leaders(machine: Machine<'_>) -> (Vec<String>, Vec<String>) {
    let status = json(machine, &["muster", "-o", "json", "status"]);
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let name = |member: &Value| member["name"].as_str().unwrap_or_default().to_string();
    let leaders = members.iter().filter(|member| member["leader"] == true).map(name).collect();
    (members.iter().map(name).collect(), leaders)
}

fn leader(machine: Machine<'_>) -> Option<String> {
    members_and_leaders(machine).1.pop()
}

fn urls(lab: &Lab) -> Vec<String> {
    lab.machines().map(|machine| machine.url()).collect()
}

/// Whether local reads on all nodes return the same `X-Etcd-Index`.
fn same_index(lab: &Lab) -> bool {
    let index = |url: String| {
        let mut connection = Connection::open_with_timeout(&url, Duration::from_secs(2)).ok()?;
        let response = connection.request("GET", "/v2/keys/?quorum=false", None).ok()?;
        (response.status == 200).then(|| response.index())
    };
    let indexes: BTreeSet<Option<u64>> = urls(lab).into_iter().map(index).collect();
    indexes.len() == 1 && !indexes.contains(&None)
}

fn report(written: &AcknowledgedWrites) {
    println!(
        "  the longest gap between two of {} successful writes: {:.0?}",
        written.count(),
        written.longest_gap()
    );
}

#[track_caller]
fn assert_nothing_lost(written: &AcknowledgedWrites, machine: Machine<'_>) {
    // A linearizable read makes the node apply every acknowledged write.
    machine.ok(&["muster", "--endpoints", &machine.url(), "kv", "ls", "/"]);
    let missing = written.missing_on(&machine.url());
    assert!(missing.is_empty(), "{} has lost acknowledged writes: {missing:?}", machine.name());
}

/// Watches the semaphore from `index` until every machine has held and released it. Returns the holders after each
/// change.
///
/// # Panics
/// On concurrent holders, a missed change or a timeout.
fn watch_lock_holders(urls: &[String], mut index: u64) -> Vec<Vec<String>> {
    let started = Instant::now();
    let mut history: Vec<Vec<String>> = Vec::new();
    let mut past_holders: BTreeSet<String> = BTreeSet::new();
    let mut nodes = urls.iter().cycle();
    while past_holders.len() < urls.len() || history.last().is_some_and(|holders| !holders.is_empty()) {
        assert!(started.elapsed() < ROLLOUT_TIMEOUT, "holders of the lock so far: {history:?}");
        let target = format!("{SEMAPHORE}?wait=true&waitIndex={index}");
        let url = nodes.next().expect("there is a node");
        // A rebooting node does not respond, so retry the same index on the next node.
        let response = Connection::open_with_timeout(url, Duration::from_secs(5))
            .and_then(|mut connection| connection.request("GET", &target, None));
        let Ok(response) = response else { continue };
        assert!(response.status == 200 || response.status >= 500, "{}", response.text());
        let Ok(event) = serde_json::from_slice::<Value>(&response.body) else { continue };
        let Some(at) = event["node"]["modifiedIndex"].as_u64() else { continue };
        let document = event["node"]["value"].as_str().expect("the semaphore is a document");
        let document: Value = serde_json::from_str(document).expect("the document is JSON");
        let holders = document["holders"].as_array().into_iter().flatten();
        let holders: Vec<String> = holders.filter_map(|id| id.as_str().map(str::to_string)).collect();
        assert!(holders.len() <= 1, "more than one holds the lock: {holders:?}");
        past_holders.extend(holders.iter().cloned());
        history.push(holders);
        index = at + 1;
    }
    history
}

/// Waits until the hook has logged `event` and returns its Unix time in nanoseconds.
#[track_caller]
fn wait_for_event(machine: Machine<'_>, event: &str) -> u64 {
    let mut at = None;
    wait_for(&format!("the hook to tell that the service is {event}"), TIMEOUT, || {
        let output = machine.run(&["cat", "/root/events"]).stdout;
        let output = String::from_utf8_lossy(&output);
        let mut times = output.lines().filter_map(|line| line.strip_prefix(&format!("beater {event} ")));
        at = times.next().and_then(|time| time.parse().ok());
        at.is_some()
    });
    at.expect("the condition held")
}
