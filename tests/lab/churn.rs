//! Nothing grows with time alone: jobs, updates, secrets and short-lived units come and go, beside three noisy units.

use std::time::{Duration, Instant};

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const NOISE: &str = r#"mkdir -p /root/noise && cd /root/noise
printf '[Service]\nExecStart=/bin/sh -c "sleep 1; echo no database; exit 1"\nRestart=always\nRestartSec=2\n' >crash.service
printf '#!/bin/sh\ndate +%%S | grep -q "^[024]"\n' >/tmp/check
muster run --stdin -- sh -c 'cat >/usr/local/bin/flap; chmod +x /usr/local/bin/flap' </tmp/check
printf '[Service]\nExecStart=sleep infinity\n[X-Muster]\nHeartbeat=yes\nHealthCheck=/usr/local/bin/flap\n' >flap.service
printf '[Service]\nType=oneshot\nExecStart=echo report written\n[X-Muster]\nSchedule=*:*:0/10\n' >often.service
muster unit start --no-block crash.service flap.service often.service"#;

/// Uses names that no other round has, given by `$1`.
const ROUND: &str = r#"set -e; mkdir -p /root/round && cd /root/round && rm -f ./*
printf %s "password $1" | muster secret set "pw$1"
printf '[Service]\nExecStart=sleep infinity\n[X-Muster]\nReplicas=3\nHeartbeat=yes\nUpdate=rolling\nUpdateHealthy=1s\nUpdateDrain=0\nSecret=%s\n' "pw$1" >"web-$1@.service"
printf '[Service]\nType=oneshot\nExecStart=true\n' >"once$1.service"
muster unit start "web-$1@.service" "once$1.service"
sed -i s/infinity/1d/ "web-$1@.service"
muster unit update --watch "web-$1@.service"
muster unit status "web-$1@.service" | grep -c 'Active: active' | grep -x 3
muster unit destroy "web-$1@.service" "once$1.service"
muster secret rm "pw$1""#;

/// Prints the anonymous memory in KiB and the descriptors of the agent and the store, then the loaded units.
const SAMPLE: &str = r#"for name in agent store; do
    pid=$(systemctl show -P MainPID muster-$name)
    awk '/^RssAnon/ { print $2 }' /proc/$pid/status; ls /proc/$pid/fd | wc -l
done
systemctl list-units --all --no-legend --plain | grep -c -e web -e once || true"#;

fn sample(machine: Machine) -> Vec<u64> {
    machine.ok(&["sh", "-c", SAMPLE]).lines().map(|line| line.parse().expect("a number")).collect()
}

/// Returns the keys that a round has made and that are still there.
fn keys_of_rounds(machine: Machine) -> Vec<String> {
    let keys =
        machine.ok(&["sh", "-c", "muster kv ls -r /muster; muster kv ls -r /muster/files/_history || true"]);
    keys.lines()
        .filter(|key| ["web-", "once", "/pw"].iter().any(|name| key.contains(name)))
        .map(String::from)
        .collect()
}

#[test]
#[ignore = "takes an hour; tests/run --long runs it"]
fn long_churn_leaves_nothing_behind() {
    let minutes =
        std::env::var("MUSTER_TEST_CHURN_MINUTES").map_or(60, |text| text.parse().expect("minutes"));
    let (lab, length) = (Lab::up(3), Duration::from_mins(minutes));
    let first = lab.machine(1);
    first.ok(&["sh", "-ec", NOISE]);
    let (began, mut warm) = (Instant::now(), None);
    println!(
        "minute, keys, journal KiB; per machine: agent KiB, descriptors, store KiB, descriptors, units of rounds"
    );
    for round in 1.. {
        first.ok(&["sh", "-c", ROUND, "sh", &round.to_string()]);
        wait_for("the round's keys to go", TIMEOUT, || keys_of_rounds(first).is_empty());
        wait_for("the round's units to go", TIMEOUT, || {
            lab.machines().all(|machine| sample(machine)[4] == 0)
        });
        let samples = Vec::from_iter(lab.machines().map(sample));
        let sizes = first.ok(&[
            "sh",
            "-c",
            "echo $(muster kv ls -r /muster | wc -l) $(du -sk /var/lib/muster/store/journal | cut -f1)",
        ]);
        println!("{} {} {samples:?}", began.elapsed().as_secs() / 60, sizes.trim());
        if began.elapsed() < length / 3 {
            continue;
        }
        // Caches and pools of connections have filled by now. The store's memory also holds its history of events.
        for (before, now) in warm.get_or_insert(samples.clone()).iter().zip(&samples) {
            assert!(now[0] <= before[0] * 3 / 2 + 2048, "the agent's memory: {before:?} {now:?}");
            assert!(now[1] <= before[1] + 30 && now[3] <= before[3] + 50, "descriptors: {before:?} {now:?}");
        }
        if began.elapsed() >= length {
            return;
        }
    }
}
