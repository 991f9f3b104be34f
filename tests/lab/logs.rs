//! What units write, read from any machine without ssh.

use crate::common;

use std::cell::Cell;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Output};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use common::lab::{Lab, Machine, wait_for};

const SOON: Duration = Duration::from_secs(30);
/// It writes down when it writes.
const TICK: &str = "[Service]\nExecStart=/bin/sh -c 'while :; do date +%%s%%N; sleep 0.2; done'\n";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn refused(output: &Output, why: &str) {
    let said = text(&output.stderr);
    assert!(output.status.code() == Some(1) && said.contains(why), "{said}{}", text(&output.stdout));
}

#[test]
fn what_units_write_is_read_from_every_machine_and_followed_where_they_go() {
    let lab = Lab::up_timed(3);
    let one = lab.machine(1);
    one.write("/root/tick@.service", TICK);
    one.write("/root/all.service", &format!("{TICK}[X-Fleet]\nGlobal=true\n"));
    one.ok(&["muster", "unit", "start", "/root/tick@1.service", "/root/tick@2.service", "/root/all.service"]);

    for machine in lab.machines() {
        wait_for("three lines of its own", SOON, || {
            let said = machine.ok(&["muster", "unit", "logs", "-n", "3", "tick@1"]);
            said.lines().count() == 3 && said.lines().all(|line| line.contains(" tick@1["))
        });
    }
    step!(several_are_told_in_the_order_of_time(one));
    step!(lines_come_at_once(one));
    step!(only_some_may_read_all(one));
    step!(no_entry_is_lost_after_the_cursor_of_another_unit(one));
    step!(whoever_is_revoked_hears_no_more(one));
    step!(a_follower_goes_with_the_unit(&lab));
    step!(a_reader_that_takes_nothing_costs_little(one));

    one.ok(&["muster", "unit", "destroy", "tick@1"]);
    wait_for("the last lines of a destroyed unit", SOON, || {
        one.ok(&["muster", "unit", "logs", "-n", "5", "tick@1"]).contains("Stopped tick@1.service")
    });
    refused(&one.run(&["muster", "unit", "logs", "nonsense"]), "unit nonsense.service not found");
    refused(&one.run(&["muster", "unit", "logs", "all", "nonsense"]), "unit nonsense.service not found");
    refused(&one.run(&["muster", "unit", "logs", "-g", "(", "all"]), "(");
    step!(the_last_ones_of_a_span_are_told(one));
    let said = one.ok(&["muster", "-o", "json", "unit", "logs", "-n", "6", "-g", "^[0-9]", "all"]);
    let time = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["time_us"].as_i64();
    let times: Vec<i64> = said.lines().filter_map(time).collect();
    assert!(times.len() == 6 && times.is_sorted(), "the last ones that match, in their order: {said}");
    assert!(
        one.ok(&["muster", "unit", "logs", "muster-agent"]).contains("muster-agent["),
        "any unit will do"
    );

    step!(whoever_cannot_be_asked_is_named(&lab));
}

fn the_last_ones_of_a_span_are_told(one: Machine<'_>) {
    let age_of_first = |span: &[&str]| {
        let asked = ["muster", "-o", "json", "unit", "logs", "-m", "m1", "-n", "3"];
        let said = one.ok(&[&asked[..], span, &["all"]].concat());
        let read = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["time_us"].as_u64();
        let times: Vec<u64> = said.lines().filter_map(read).collect();
        assert!(times.len() == 3 && times.is_sorted(), "{said}");
        UNIX_EPOCH.elapsed().expect("it is later than 1970") - Duration::from_micros(times[0])
    };
    let (early, late) = (Duration::from_secs(4), Duration::from_secs(8));
    assert!(age_of_first(&["--since", "1h"]) < early);
    let before = age_of_first(&["--until", "4s"]);
    assert!(before > early && before < late, "{before:?}");
}

fn several_are_told_in_the_order_of_time(one: Machine<'_>) {
    wait_for("all machines to have written", SOON, || {
        let said = one.ok(&["muster", "unit", "logs", "-n", "100", "all"]);
        ["m1 ", "m2 ", "m3 "].iter().all(|name| said.contains(name)) && said.lines().count() > 15
    });
    let said =
        one.ok(&["muster", "-o", "json", "unit", "logs", "--since", "10s", "-g", "^[0-9]", "all", "tick@*"]);
    let read = |line: &str| serde_json::from_str::<serde_json::Value>(line).expect("an object in each line");
    let entries: Vec<serde_json::Value> = said.lines().map(read).collect();
    let times: Vec<i64> = entries.iter().filter_map(|entry| entry["time_us"].as_i64()).collect();
    assert!(times.len() > 10 && times.is_sorted(), "{said}");
    for unit in ["all.service", "tick@1.service", "tick@2.service"] {
        assert!(entries.iter().any(|entry| entry["unit"] == unit), "{unit}: {said}");
    }
}

/// Beside journalctl on the unit's own machine, which hears of a line a quarter of a second later.
fn lines_come_at_once(one: Machine<'_>) {
    let median = |command: &str| {
        let script = format!(
            "timeout 8 {command} | while read -r line; do n=${{line##* }}; now=$(date +%s%N); echo $(( (now-n)/1000 )); done | sort -n"
        );
        let said = one.ok(&["bash", "-c", &script]);
        let times: Vec<i64> = said.lines().filter_map(|line| line.parse().ok()).collect();
        assert!(times.len() > 10, "{said}");
        times[times.len() / 2]
    };
    let (ours, theirs) =
        (median("muster unit logs -f -n 0 -m m2 -m m3 all"), median("journalctl -f -n 0 -o cat -u all"));
    println!(
        "a line until it is printed, median: {ours} us on another machine, journalctl on its own {theirs} us"
    );
    assert!(ours * 2 < theirs, "{ours} us, journalctl itself {theirs} us");
}

fn only_some_may_read_all(one: Machine<'_>) {
    for (name, role) in [("ann", "viewer"), ("bob", "operator"), ("viewer", "viewer")] {
        one.ok(&["muster", "user", "cert", name, "--out", "/root"]);
        one.ok(&["muster", "user", "grant", name, "--roles", role]);
    }
    let by = |name: &str, unit: &str| {
        let (cert, key) = (format!("/root/{name}.crt"), format!("/root/{name}.key"));
        one.run(&["muster", "--cert", &cert, "--key", &key, "unit", "logs", "-m", "m2", "-n", "1", unit])
    };
    assert!(by("viewer", "all").status.success());
    refused(&by("viewer", "muster-agent"), "is not a cluster unit");
    assert!(by("ann", "all").status.success(), "by her role, whatever she is called");
    refused(&by("ann", "muster-agent"), "is not a cluster unit");
    assert!(by("bob", "muster-agent").status.success(), "who may change units may read everything");
    one.ok(&["muster", "user", "revoke", "ann", "--roles", "viewer"]);
    let ann = ["curl", "-sk", "--cert", "/root/ann.crt", "--key", "/root/ann.key"];
    let journal = "https://10.77.0.12:2390/muster/v1/journal?unit=all.service";
    let told = one.ok(&[&ann[..], &[journal]].concat());
    assert!(told.contains("ann may not read all.service"), "{told}");
    let machine = ["--cert", "/etc/muster/tls/machine.crt", "--key", "/etc/muster/tls/machine.key"];
    let agent = "https://10.77.0.12:2390/muster/v1/journal?unit=all.service";
    let mut stolen = vec!["curl", "-sk"];
    stolen.extend(machine);
    stolen.push(agent);
    assert!(one.ok(&stolen).contains("may not read all.service"));
    assert!(!one.succeeds(&["curl", "-sk", agent]), "without a certificate nobody is let in");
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

fn whoever_is_revoked_hears_no_more(one: Machine<'_>) {
    let shown = ["curl", "-skN", "--cert", "/root/viewer.crt", "--key", "/root/viewer.key"];
    let figures = [&shown[..], &["https://10.77.0.12:2390/metrics"]].concat();
    assert!(one.ok(&figures).contains("muster_agent_"), "everybody with a certificate may read figures");
    let journal = "https://10.77.0.12:2390/muster/v1/journal?unit=all.service&follow=true";
    let mut follower = one.spawn(&[&shown[..], &[journal]].concat());
    let mut lines = BufReader::new(follower.stdout.take().expect("it is piped")).lines();
    let first = lines.next().expect("a line").expect("text");
    assert!(first.contains("MESSAGE"), "{first}");
    one.ok(&["muster", "cert", "revoke", "viewer"]);
    let last = lines.map_while(Result::ok).last().expect("the end");
    assert!(last.contains("was revoked"), "{last}");
    end(follower);
    assert!(one.ok(&figures).contains("was revoked"));
}

fn a_follower_goes_with_the_unit(lab: &Lab) {
    let one = lab.machine(1);
    let home = lab.home("tick@2.service").name();
    let mut follower = one.spawn(&["muster", "unit", "logs", "-f", "-n", "1", "tick@2"]);
    let mut lines =
        BufReader::new(follower.stdout.take().expect("it is piped")).lines().map_while(Result::ok);
    let mut heard = Vec::new();
    let mut until = |such: &dyn Fn(&str) -> bool| {
        for line in lines.by_ref() {
            heard.push(line);
            if such(heard.last().expect("it was just pushed")) {
                return;
            }
        }
        panic!("the follower has ended: {heard:?}");
    };
    until(&|line| line.starts_with(&format!("{home} ")) && line.contains("tick@2["));
    one.ok(&["muster", "machine", "drain", &home]);
    // The two lines come from different machines, in either order.
    let (has_moved, has_stopped) = (Cell::new(false), Cell::new(false));
    until(&|line| {
        let is_from_home = line.starts_with(&format!("{home} "));
        has_moved.set(has_moved.get() || (!is_from_home && line.contains("tick@2[")));
        has_stopped.set(has_stopped.get() || (is_from_home && line.contains("Stopped")));
        has_moved.get() && has_stopped.get()
    });
    // Also back to where it was before, without what was told already.
    one.ok(&["muster", "machine", "undrain", &home]);
    let other = lab.home("tick@2.service").name();
    one.ok(&["muster", "machine", "drain", &other]);
    until(&|line| !line.starts_with(&format!("{other} ")) && line.contains("tick@2["));
    one.ok(&["muster", "machine", "undrain", &other]);
    end(follower);
    let mut times: Vec<&str> =
        heard.iter().filter_map(|line| line.split_once("tick@2[")?.1.split(' ').nth(1)).collect();
    let count = times.len();
    times.sort();
    times.dedup();
    assert_eq!(times.len(), count, "nothing is told twice: {heard:?}");
}

fn end(mut child: Child) {
    child.kill().expect("it runs");
    child.wait().expect("it has ended");
}

/// Megabytes wait for somebody who does not read.
fn a_reader_that_takes_nothing_costs_little(one: Machine<'_>) {
    one.write(
        "/root/loud.service",
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nLogRateLimitIntervalSec=0\nExecStart=/bin/sh -c 'head -c 30000000 /dev/zero | tr \"\\\\0\" x | fold -w 1000'\n[X-Fleet]\nMachineID=m1\n",
    );
    one.ok(&["muster", "unit", "start", "--wait", "4m", "/root/loud.service"]);
    let memory = || {
        let pid = one.ok(&["systemctl", "show", "-P", "MainPID", "muster-agent"]);
        let status = one.ok(&["cat", &format!("/proc/{pid}/status")]);
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("it has memory");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number")
    };
    let before = memory();
    let mut idle: Vec<Child> =
        (0..4).map(|_| one.spawn(&["muster", "unit", "logs", "-n", "all", "loud"])).collect();
    for reader in &mut idle {
        let mut byte = [0];
        reader.stdout.as_mut().expect("it is piped").read_exact(&mut byte).expect("it has begun");
    }
    // Longer than it takes to read all of it.
    thread::sleep(Duration::from_secs(3));
    let after = memory();
    idle.into_iter().for_each(end);
    assert!(after < before + 8 * 1024, "{before} kB before, {after} kB with four idle readers");
}

fn whoever_cannot_be_asked_is_named(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    two.write("/etc/muster/muster.toml.d/quiet.toml", "[agent]\nlisten = \"\"");
    two.ok(&["systemctl", "restart", "muster-agent"]);
    wait_for("it to be known", SOON, || {
        let said = one.run(&["muster", "unit", "logs", "-n", "1", "all"]);
        said.status.code() == Some(1)
            && text(&said.stderr).contains("skipped machines")
            && text(&said.stderr).contains("m2/")
    });
    let said = two.ok(&["muster", "unit", "logs", "-m", "m2", "-n", "1", "all"]);
    assert!(said.starts_with("m2 "), "here a socket will do: {said}");
}
