//! `muster unit logs` reads the logs of units from any machine, without SSH.

use crate::common;

use std::cell::Cell;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Output};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};

/// A unit that logs the current time five times a second.
const TICK: &str = "[Service]\nExecStart=/bin/sh -c 'while :; do date +%%s%%N; sleep 0.2; done'\n";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn assert_fails(output: &Output, reason: &str) {
    let printed = text(&output.stderr);
    assert!(output.status.code() == Some(1) && printed.contains(reason), "{printed}{}", text(&output.stdout));
}

#[test]
fn unit_logs_are_readable_and_followable_from_any_machine() {
    let lab = Lab::up_timed(3);
    let one = lab.machine(1);
    one.write("/root/tick@.service", TICK);
    one.write("/root/all.service", &format!("{TICK}[X-Fleet]\nGlobal=true\n"));
    one.ok(&["muster", "unit", "start", "/root/tick@1.service", "/root/tick@2.service", "/root/all.service"]);

    for machine in lab.machines() {
        wait_for("three log lines of tick@1", TIMEOUT, || {
            let output = machine.ok(&["muster", "unit", "logs", "-n", "3", "tick@1"]);
            output.lines().count() == 3 && output.lines().all(|line| line.contains(" tick@1["))
        });
    }
    step!(merged_logs_are_sorted_by_time(one));
    step!(follow_is_faster_than_journalctl(one));
    step!(roles_restrict_log_access(one));
    step!(no_entry_is_lost_after_the_cursor_of_another_unit(one));
    step!(revocation_ends_log_stream(one));
    step!(follow_continues_after_unit_moves(&lab));
    step!(stalled_readers_use_little_memory(one));

    one.ok(&["muster", "unit", "destroy", "tick@1"]);
    wait_for("the last lines of a destroyed unit", TIMEOUT, || {
        one.ok(&["muster", "unit", "logs", "-n", "5", "tick@1"]).contains("Stopped tick@1.service")
    });
    assert_fails(&one.run(&["muster", "unit", "logs", "nonsense"]), "unit nonsense.service not found");
    assert_fails(&one.run(&["muster", "unit", "logs", "all", "nonsense"]), "unit nonsense.service not found");
    assert_fails(&one.run(&["muster", "unit", "logs", "-g", "(", "all"]), "(");
    step!(line_limit_selects_end_of_time_range(one));
    let output = one.ok(&["muster", "-o", "json", "unit", "logs", "-n", "6", "-g", "^[0-9]", "all"]);
    let time = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["time_us"].as_i64();
    let times: Vec<i64> = output.lines().filter_map(time).collect();
    assert!(times.len() == 6 && times.is_sorted(), "the last ones that match, in their order: {output}");
    assert!(
        one.ok(&["muster", "unit", "logs", "muster-agent"]).contains("muster-agent["),
        "local units must be readable"
    );

    step!(unreachable_machines_are_reported(&lab));
}

fn line_limit_selects_end_of_time_range(one: Machine<'_>) {
    let age_of_first = |span: &[&str]| {
        let args = ["muster", "-o", "json", "unit", "logs", "-m", "m1", "-n", "3"];
        let output = one.ok(&[&args[..], span, &["all"]].concat());
        let read = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["time_us"].as_u64();
        let times: Vec<u64> = output.lines().filter_map(read).collect();
        assert!(times.len() == 3 && times.is_sorted(), "{output}");
        UNIX_EPOCH.elapsed().expect("it is later than 1970") - Duration::from_micros(times[0])
    };
    let (early, late) = (Duration::from_secs(4), Duration::from_secs(8));
    assert!(age_of_first(&["--since", "1h"]) < early);
    let before = age_of_first(&["--until", "4s"]);
    assert!(before > early && before < late, "{before:?}");
}

fn merged_logs_are_sorted_by_time(one: Machine<'_>) {
    wait_for("all machines to have written", TIMEOUT, || {
        let output = one.ok(&["muster", "unit", "logs", "-n", "100", "all"]);
        ["m1 ", "m2 ", "m3 "].iter().all(|name| output.contains(name)) && output.lines().count() > 15
    });
    let output =
        one.ok(&["muster", "-o", "json", "unit", "logs", "--since", "10s", "-g", "^[0-9]", "all", "tick@*"]);
    let read = |line: &str| serde_json::from_str::<serde_json::Value>(line).expect("an object in each line");
    let entries: Vec<serde_json::Value> = output.lines().map(read).collect();
    let times: Vec<i64> = entries.iter().filter_map(|entry| entry["time_us"].as_i64()).collect();
    assert!(times.len() > 10 && times.is_sorted(), "{output}");
    for unit in ["all.service", "tick@1.service", "tick@2.service"] {
        assert!(entries.iter().any(|entry| entry["unit"] == unit), "{unit}: {output}");
    }
}

/// Compares the latency with a local `journalctl -f`, which takes about 250 ms.
fn follow_is_faster_than_journalctl(one: Machine<'_>) {
    let median = |command: &str| {
        let script = format!(
            "timeout 8 {command} | while read -r line; do n=${{line##* }}; now=$(date +%s%N); echo $(( (now-n)/1000 )); done | sort -n"
        );
        let output = one.ok(&["bash", "-c", &script]);
        let times: Vec<i64> = output.lines().filter_map(|line| line.parse().ok()).collect();
        assert!(times.len() > 10, "{output}");
        times[times.len() / 2]
    };
    let (ours, theirs) =
        (median("muster unit logs -f -n 0 -m m2 -m m3 all"), median("journalctl -f -n 0 -o cat -u all"));
    println!(
        "a line until it is printed, median: {ours} us on another machine, journalctl on its own {theirs} us"
    );
    assert_in_time!(ours * 2 < theirs, "{ours} us, journalctl itself {theirs} us");
}

fn roles_restrict_log_access(one: Machine<'_>) {
    for (name, role) in [("ann", "viewer"), ("bob", "operator"), ("viewer", "viewer")] {
        one.ok(&["muster", "user", "cert", name, "--out", "/root"]);
        one.ok(&["muster", "user", "grant", name, "--roles", role]);
    }
    let read_as = |name: &str, unit: &str| {
        let (cert, key) = (format!("/root/{name}.crt"), format!("/root/{name}.key"));
        one.run(&["muster", "--cert", &cert, "--key", &key, "unit", "logs", "-m", "m2", "-n", "1", unit])
    };
    assert!(read_as("viewer", "all").status.success());
    assert_fails(&read_as("viewer", "muster-agent"), "is not a cluster unit");
    assert!(read_as("ann", "all").status.success(), "access depends on the role, not the user name");
    assert_fails(&read_as("ann", "muster-agent"), "is not a cluster unit");
    assert!(read_as("bob", "muster-agent").status.success(), "operators may read all logs");
    one.ok(&["muster", "user", "revoke", "ann", "--roles", "viewer"]);
    let ann = ["curl", "-sk", "--cert", "/root/ann.crt", "--key", "/root/ann.key"];
    let journal = "https://10.77.0.12:2390/muster/v1/journal?unit=all.service";
    let response = one.ok(&[&ann[..], &[journal]].concat());
    assert!(response.contains("ann may not read all.service"), "{response}");
    let machine = ["--cert", "/etc/muster/tls/machine.crt", "--key", "/etc/muster/tls/machine.key"];
    let agent = "https://10.77.0.12:2390/muster/v1/journal?unit=all.service";
    let mut stolen = vec!["curl", "-sk"];
    stolen.extend(machine);
    stolen.push(agent);
    assert!(one.ok(&stolen).contains("may not read all.service"));
    assert!(!one.succeeds(&["curl", "-sk", agent]), "a client certificate is required");
}

fn no_entry_is_lost_after_the_cursor_of_another_unit(one: Machine<'_>) {
    let first_cursor = |entries: String| {
        let first: serde_json::Value =
            entries.lines().find_map(|line| serde_json::from_str(line).ok()).expect("an entry");
        first["__CURSOR"].as_str().unwrap_or_else(|| panic!("no cursor in {first}")).to_string()
    };
    let first_of = |unit: &str| first_cursor(one.ok(&["journalctl", "-o", "json", "-u", unit]));
    let first_after = |cursor: &str| {
        let curl =
            ["curl", "-skG", "--cert", "/root/viewer.crt", "--key", "/root/viewer.key", "--data-urlencode"];
        let url = "https://10.77.0.11:2390/muster/v1/journal?unit=all.service";
        first_cursor(one.ok(&[&curl[..], &[&format!("after={cursor}"), url]].concat()))
    };
    let first = first_of("all.service");
    assert_eq!(first_after(&first_of("muster-store.service")), first);
    assert_ne!(first_after(&first), first);
}

fn revocation_ends_log_stream(one: Machine<'_>) {
    let curl = ["curl", "-skN", "--cert", "/root/viewer.crt", "--key", "/root/viewer.key"];
    let get_metrics = [&curl[..], &["https://10.77.0.12:2390/metrics"]].concat();
    assert!(one.ok(&get_metrics).contains("muster_agent_"), "any valid certificate may read metrics");
    let journal = "https://10.77.0.12:2390/muster/v1/journal?unit=all.service&follow=true";
    let mut follower = one.spawn(&[&curl[..], &[journal]].concat());
    let mut lines = BufReader::new(follower.stdout.take().expect("piped stdout")).lines();
    let first = lines.next().expect("a line").expect("text");
    assert!(first.contains("MESSAGE"), "{first}");
    one.ok(&["muster", "cert", "revoke", "viewer"]);
    let last = lines.map_while(Result::ok).last().expect("the end");
    assert!(last.contains("was revoked"), "{last}");
    kill_and_wait(follower);
    assert!(one.ok(&get_metrics).contains("was revoked"));
}

fn follow_continues_after_unit_moves(lab: &Lab) {
    let one = lab.machine(1);
    let host = lab.machine_running("tick@2.service").name();
    let mut follower = one.spawn(&["muster", "unit", "logs", "-f", "-n", "1", "tick@2"]);
    let mut lines =
        BufReader::new(follower.stdout.take().expect("piped stdout")).lines().map_while(Result::ok);
    let mut received = Vec::new();
    let mut until = |predicate: &dyn Fn(&str) -> bool| {
        for line in lines.by_ref() {
            received.push(line);
            if predicate(received.last().expect("it was just pushed")) {
                return;
            }
        }
        panic!("the follower has ended: {received:?}");
    };
    until(&|line| line.starts_with(&format!("{host} ")) && line.contains("tick@2["));
    one.ok(&["muster", "machine", "drain", &host]);
    // The two lines come from different machines, in either order.
    let (has_moved, has_stopped) = (Cell::new(false), Cell::new(false));
    until(&|line| {
        let is_from_home = line.starts_with(&format!("{host} "));
        has_moved.set(has_moved.get() || (!is_from_home && line.contains("tick@2[")));
        has_stopped.set(has_stopped.get() || (is_from_home && line.contains("Stopped")));
        has_moved.get() && has_stopped.get()
    });
    // Move the unit again, possibly back to its first machine. No line may be repeated.
    one.ok(&["muster", "machine", "undrain", &host]);
    let other = lab.machine_running("tick@2.service").name();
    one.ok(&["muster", "machine", "drain", &other]);
    until(&|line| !line.starts_with(&format!("{other} ")) && line.contains("tick@2["));
    one.ok(&["muster", "machine", "undrain", &other]);
    kill_and_wait(follower);
    let mut times: Vec<&str> =
        received.iter().filter_map(|line| line.split_once("tick@2[")?.1.split(' ').nth(1)).collect();
    let count = times.len();
    times.sort();
    times.dedup();
    assert_eq!(times.len(), count, "duplicate lines: {received:?}");
}

fn kill_and_wait(mut child: Child) {
    child.kill().expect("kill the process");
    child.wait().expect("the process exited");
}

/// Requests the whole log of loud.service, and reads only its first byte.
fn start_stalled_reader(one: Machine<'_>) -> Child {
    let mut reader = one.spawn(&["muster", "unit", "logs", "-n", "all", "loud"]);
    if reader.stdout.as_mut().expect("piped stdout").read_exact(&mut [0]).is_err() {
        panic!("the reader printed no log: {:?}", reader.wait_with_output());
    }
    reader
}

/// Readers stall while 30 MB of logs are pending.
fn stalled_readers_use_little_memory(one: Machine<'_>) {
    one.write(
        "/root/loud.service",
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nLogRateLimitIntervalSec=0\nExecStart=/bin/sh -c 'head -c 30000000 /dev/zero | tr \"\\\\0\" x | fold -w 1000'\n[X-Fleet]\nMachineID=m1\n",
    );
    one.ok(&["muster", "unit", "start", "--wait", "4m", "/root/loud.service"]);
    // journald may still be writing after the service has exited.
    one.ok(&["journalctl", "--sync"]);
    let memory = || {
        let pid = one.ok(&["systemctl", "show", "-P", "MainPID", "muster-agent"]);
        let status = one.ok(&["cat", &format!("/proc/{pid}/status")]);
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number")
    };
    let before = memory();
    let idle: Vec<Child> = (0..4).map(|_| start_stalled_reader(one)).collect();
    // Wait long enough for the agent to read the whole log.
    thread::sleep(Duration::from_secs(3));
    let after = memory();
    idle.into_iter().for_each(kill_and_wait);
    assert!(after < before + 8 * 1024, "{before} kB before, {after} kB with four idle readers");
}

fn unreachable_machines_are_reported(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    two.write("/etc/muster/muster.toml.d/quiet.toml", "[agent]\nlisten = \"\"");
    two.ok(&["systemctl", "restart", "muster-agent"]);
    wait_for("m2 to be reported as skipped", TIMEOUT, || {
        let output = one.run(&["muster", "unit", "logs", "-n", "1", "all"]);
        output.status.code() == Some(1)
            && text(&output.stderr).contains("skipped machines")
            && text(&output.stderr).contains("m2/")
    });
    let output = two.ok(&["muster", "unit", "logs", "-m", "m2", "-n", "1", "all"]);
    assert!(output.starts_with("m2 "), "local logs must be readable through the socket: {output}");
}
