//! `muster lock` guarantees mutual exclusion on real machines when the holder crashes, hangs or is partitioned.

use crate::common;

use std::collections::BTreeMap;
use std::time::Duration;

use common::TIMEOUT;
use common::lab::{Lab, Machine, sample_until, wait_for};
use common::seeded_rng::SeededRng;

/// Shorter than the time after which systemd kills a service that does not stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);

/// Script that logs its fencing token and the lab's shared clock every 20 ms for two seconds.
const WORKER: &str = "#!/bin/bash\nfor n in $(seq 100); do echo \"$MUSTER_FENCING_TOKEN $(date +%s%N)\" >>/root/worked; sleep 0.02; done";
const CONTENDER_UNIT: &str = "[Service]\nExecStart=/bin/sh -c 'muster lock job --ttl 15s -- /usr/local/bin/worker; true'\nRestart=always\nRestartSec=0.1\n";

/// Returns the first and last timestamp that each command logged, by fencing token.
fn logged_spans(lab: &Lab) -> BTreeMap<u64, (u64, u64)> {
    let mut spans: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for machine in lab.machines() {
        let output = machine.run(&["cat", "/root/worked"]);
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let mut numbers = line.split(' ').filter_map(|word| word.parse().ok());
            let (Some(token), Some(time)) = (numbers.next(), numbers.next()) else { continue };
            let span = spans.entry(token).or_insert((time, time));
            *span = (span.0.min(time), span.1.max(time));
        }
    }
    spans
}

/// The machine whose command has the lock now.
fn holder<'a>(lab: &'a Lab) -> Option<Machine<'a>> {
    let output = lab.machines().find_map(|machine| {
        let output = machine.run(&["muster", "lock", "ls", "job"]);
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    })?;
    let line = output.lines().find(|line| line.contains(" holding "))?;
    let name = line.split_whitespace().nth(2)?.to_string();
    lab.machines().find(|machine| machine.name() == name)
}

#[test]
fn lock_stays_exclusive_when_holder_fails() {
    let rounds: usize =
        std::env::var("MUSTER_TEST_TIMES").ok().and_then(|text| text.parse().ok()).unwrap_or(2);
    let seed = crate::common::seed();
    let mut rng = SeededRng::new(seed, 0);
    let lab = Lab::up(3);
    for machine in lab.machines() {
        machine.write("/usr/local/bin/worker", WORKER);
        machine.ok(&["chmod", "+x", "/usr/local/bin/worker"]);
        machine.write("/etc/systemd/system/everybody.service", CONTENDER_UNIT);
        machine.ok(&["systemctl", "start", "everybody.service"]);
    }
    // The final count needs one command before the first fault, and one per round.
    wait_for("the first command to write", TIMEOUT, || !logged_spans(&lab).is_empty());
    let first = rng.below(3);
    for round in 0..rounds {
        let mut found = None;
        sample_until("a lock holder", TIMEOUT, || {
            found = holder(&lab);
            found.is_some()
        });
        let machine = found.expect("it was found");
        let find_holder_pid = "systemctl show -P MainPID 'muster-lock-job-*'";
        let fault = (first + round) % 3;
        println!("round {round}: {} {}", machine.name(), ["is killed", "hangs", "is cut off"][fault]);
        match fault {
            0 => drop(machine.run(&["sh", "-c", &format!("kill -KILL $({find_holder_pid})")])),
            1 => drop(machine.run(&["sh", "-c", &format!("kill -STOP $({find_holder_pid})")])),
            _ => machine.cut(),
        }
        let before = logged_spans(&lab).into_keys().next_back().unwrap_or_default();
        let others = || {
            let others = lab.machines().filter(|other| other.name() != machine.name());
            let count = |other: Machine<'_>| other.run(&["tail", "-n1", "/root/worked"]).stdout;
            others.map(count).any(|line| {
                let line = String::from_utf8_lossy(&line).into_owned();
                line.split(' ')
                    .next()
                    .and_then(|token| token.parse::<u64>().ok())
                    .is_some_and(|token| token > before)
            })
        };
        wait_for("another machine to acquire the lock", TIMEOUT, others);
        machine.heal();
        assert_no_overlap(&logged_spans(&lab));
    }
    let spans = logged_spans(&lab);
    println!("{} commands had the lock", spans.len());
    assert_no_overlap(&spans);
    assert!(spans.len() > rounds, "{spans:?}");
}

fn assert_no_overlap(spans: &BTreeMap<u64, (u64, u64)>) {
    let in_order: Vec<_> = spans.iter().collect();
    for pair in in_order.windows(2) {
        assert!(pair[0].1.1 < pair[1].1.0, "overlapping lock holders: {pair:?}");
    }
}

/// A `systemctl` whose first call dies of SIGTERM, as it does if systemd is just stopping the calling service.
const INTERRUPTED_SYSTEMCTL: &str =
    "#!/bin/sh\nmkdir /root/interrupted && kill $$\nexec /usr/bin/systemctl \"$@\"";

/// A `systemd-run` that waits for the file `/root/go` before it creates the unit.
const SLOW_SYSTEMD_RUN: &str = "#!/bin/sh\ntouch /root/waiting\nuntil test -e /root/go; do sleep 0.1; done\nexec /usr/bin/systemd-run \"$@\"";

/// A `systemctl` that creates `/root/go` after it has run.
const REPORTING_SYSTEMCTL: &str =
    "#!/bin/sh\n/usr/bin/systemctl \"$@\"\nstatus=$?\ntouch /root/go\nexit $status";

#[test]
fn a_signal_ends_the_command_even_if_the_first_stop_fails() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    let start_holder = |name: &str, programs: &[(&str, &str)]| {
        for (program, script) in programs {
            machine.write(&format!("/root/{name}/{program}"), script);
            machine.ok(&["chmod", "+x", &format!("/root/{name}/{program}")]);
        }
        let options = format!("--unit={name} --setenv=PATH=/root/{name}:/usr/bin --property=KillMode=mixed");
        machine.ok(&["sh", "-c", &format!("systemd-run {options} muster lock {name} -- sleep infinity")]);
    };
    let stop_holder = |name: &str| {
        machine.ok(&["systemctl", "stop", "--no-block", name]);
        wait_for("the holder to end", STOP_TIMEOUT, || {
            !machine.ok(&["systemctl", "list-jobs"]).contains(name)
        });
        assert_eq!(machine.ok(&["systemctl", "list-units", "--no-legend", "muster-lock-*"]), "", "{name}");
        machine.ok(&["muster", "lock", name, "--wait", "10s", "--", "true"]);
    };

    start_holder("interrupted", &[("systemctl", INTERRUPTED_SYSTEMCTL)]);
    wait_for("the lock", TIMEOUT, || machine.ok(&["muster", "lock", "ls"]).contains("holding"));
    stop_holder("interrupted");

    // The signal arrives before the unit exists.
    start_holder("early", &[("systemd-run", SLOW_SYSTEMD_RUN), ("systemctl", REPORTING_SYSTEMCTL)]);
    wait_for("systemd-run to start", TIMEOUT, || machine.succeeds(&["test", "-e", "/root/waiting"]));
    stop_holder("early");
}

/// Ignores SIGTERM, in the foreground and in a session of its own.
const STUBBORN_WORKER: &str = "#!/bin/sh\ntrap '' TERM\n(setsid sleep 7001 &)\nexec sleep 7002";

#[test]
fn the_command_of_a_v3_lock_has_ended_before_the_next_holder_starts() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.write("/usr/local/bin/worker", STUBBORN_WORKER);
    machine.ok(&["chmod", "+x", "/usr/local/bin/worker"]);
    machine.ok(&["ln", "-s", "/usr/bin/muster", "/usr/local/bin/etcdctl"]);
    let etcdctl = "-E ETCDCTL_API=3 -p WorkingDirectory=/etc/muster/tls etcdctl --endpoints https://127.0.0.1:2379 \
                   --cacert ca.crt --cert root.crt --key root.key";
    let count_workers = "pgrep -cf ^sleep.700 || true";
    let run_next_holder =
        || machine.ok(&["muster", "kv", "--api", "3", "lock", "a/b", "--", "sh", "-c", count_workers]);
    for (front_end, fault) in [
        ("muster kv --api 3", "kill -STOP $(systemctl show -P MainPID 'muster-lock-*')"),
        (etcdctl, "kill -KILL $(systemctl show -P MainPID 'muster-lock-*')"),
        (etcdctl, "kill -KILL $(pgrep -fx 'sleep 7002')"),
    ] {
        let holder = format!("systemd-run --collect {front_end} lock a/b --guarded --ttl 9 worker");
        machine.ok(&["sh", "-c", &holder]);
        wait_for("the workers", TIMEOUT, || machine.ok(&["sh", "-c", count_workers]).trim() == "2");
        machine.ok(&["sh", "-c", fault]);
        assert_eq!(run_next_holder().trim(), "0", "{fault}");
    }

    // A unit would take the command out of its user or its sandbox.
    machine.ok(&["install", "-m", "644", "/etc/muster/tls/root.key", "/opt/root.key"]);
    let shows_unit = "muster --cert /etc/muster/tls/root.crt --key /opt/root.key kv --api 3 lock c $FLAG -- \
                      cat /proc/self/cgroup 2>&1; true";
    let run = |wrapper: &str| machine.ok(&Vec::from_iter(wrapper.split(' ').chain(["sh", "-c", shows_unit])));
    assert!(run("env").contains("muster-lock-"));
    let unguarded = run("env FLAG=--unguarded");
    assert!(unguarded.contains("0::/") && !unguarded.contains("muster-lock-"), "{unguarded}");
    for wrapper in [
        "runuser -u nobody --",
        "flock /root/further-file",
        "systemd-run --quiet --pipe --property=PrivateTmp=yes",
    ] {
        assert!(run(&format!("{wrapper} env FLAG=--guarded")).contains("--guarded needs root"), "{wrapper}");
    }
}

#[test]
fn the_unit_of_a_lock_passes_on_the_callers_settings_and_shows_them_to_nobody_else() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    let script = "printenv SECRET; printf %s \"$1\" | od -An -tx1; umask; ulimit -n; nice\n\
                  { systemctl show 'muster-lock-*'; cat /run/systemd/transient/* /dev/shm/*; } 2>&1 | grep -c hunter";
    machine.write("/root/show", &format!("{script}\ntrue\n"));
    for (front_end, settings) in
        [("muster lock", "0022 1024 0"), ("muster kv --api 3 lock --guarded", "0077 777 5")]
    {
        let call = format!(
            "umask 077; ulimit -n 777; SECRET=hunter2 BINARY=$'\\xff' nice -n 5 {front_end} a -- sh /root/show $'$\\xff'"
        );
        let shown = machine.ok(&["bash", "-c", &call]);
        assert_eq!(Vec::from_iter(shown.split_whitespace()).join(" "), format!("hunter2 24 ff {settings} 0"));
    }
}
