//! Commands under a lock on real machines: whatever happens to the one that has it, there are never two.

use crate::common;

use std::collections::BTreeMap;
use std::time::Duration;

use common::chance::Chance;
use common::lab::{Lab, Machine, sample_until, wait_for};

const SOON: Duration = Duration::from_secs(90);

/// Notes that it runs, every 20 ms for two seconds, by the clock that all machines of a lab share.
const WORKER: &str = "#!/bin/bash\nfor n in $(seq 100); do echo \"$MUSTER_FENCING_TOKEN $(date +%s%N)\" >>/root/worked; sleep 0.02; done";
const EVERYBODY: &str = "[Service]\nExecStart=/bin/sh -c 'muster lock job --ttl 15s -- /usr/local/bin/worker; true'\nRestart=always\nRestartSec=0.1\n";

/// What every command has noted: from when until when it ran, by its fencing token.
fn worked(lab: &Lab) -> BTreeMap<u64, (u64, u64)> {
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
    let said = lab.machines().find_map(|machine| {
        let said = machine.run(&["muster", "lock", "ls", "job"]);
        said.status.success().then(|| String::from_utf8_lossy(&said.stdout).into_owned())
    })?;
    let line = said.lines().find(|line| line.contains(" holding "))?;
    let name = line.split_whitespace().nth(2)?.to_string();
    lab.machines().find(|machine| machine.name() == name)
}

#[test]
fn there_are_never_two_whatever_happens_to_the_one_that_has_the_lock() {
    let rounds: usize =
        std::env::var("MUSTER_TEST_TIMES").ok().and_then(|text| text.parse().ok()).unwrap_or(2);
    let seed = std::env::var("MUSTER_TEST_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let mut chance = Chance::new(seed, 0);
    let lab = Lab::up(3);
    for machine in lab.machines() {
        machine.write("/usr/local/bin/worker", WORKER);
        machine.ok(&["chmod", "+x", "/usr/local/bin/worker"]);
        machine.write("/etc/systemd/system/everybody.service", EVERYBODY);
        machine.ok(&["systemctl", "start", "everybody.service"]);
    }
    // The final count needs one command before the first fault, and one per round.
    wait_for("the first command to write", SOON, || !worked(&lab).is_empty());
    let first = chance.below(3);
    for round in 0..rounds {
        let mut found = None;
        sample_until("somebody to have the lock", SOON, || {
            found = holder(&lab);
            found.is_some()
        });
        let machine = found.expect("it was found");
        // Not systemd-run, which has the same words behind its own.
        let keeper = "pgrep -f '^/usr/bin/muster lock job .*--inside' | head -1";
        let fault = (first + round) % 3;
        println!("round {round}: {} {}", machine.name(), ["is killed", "hangs", "is cut off"][fault]);
        match fault {
            0 => drop(machine.run(&["sh", "-c", &format!("kill -KILL $({keeper})")])),
            1 => drop(machine.run(&["sh", "-c", &format!("kill -STOP $({keeper})")])),
            _ => machine.cut(),
        }
        let before = worked(&lab).into_keys().next_back().unwrap_or_default();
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
        wait_for("another to have it", SOON, others);
        machine.heal();
        expect_one_at_a_time(&worked(&lab));
    }
    let spans = worked(&lab);
    println!("{} commands had the lock", spans.len());
    expect_one_at_a_time(&spans);
    assert!(spans.len() > rounds, "{spans:?}");
}

fn expect_one_at_a_time(spans: &BTreeMap<u64, (u64, u64)>) {
    let in_order: Vec<_> = spans.iter().collect();
    for pair in in_order.windows(2) {
        assert!(pair[0].1.1 < pair[1].1.0, "two at one time: {pair:?}");
    }
}
