//! Runs the contract of the simulation's systemd model on real systemd.

#[path = "../contracts/systemd.rs"]
mod cases;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use muster_base::ids::UnitName;
use muster_systemd::{Bus, Systemd, systemd1};

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, expect_success};

/// The held program of the cases. It reads words from a file that is named after its unit.
const WORK_SCRIPT: &str = r#"#!/bin/bash
[ -z "$2" ] || trap '' TERM
word=/root/contract/$(grep -o '[^/]*\.service$' /proc/self/cgroup | tail -1).word
while sleep 0.02; do
    [ -s "$word" ] || continue
    text=$(<"$word")
    rm "$word"
    case $text in
        ping) ;;
        ready) systemd-notify --ready ;;
        *) exit "$text" ;;
    esac
done"#;

#[test]
fn systemd_252_and_257_keep_the_contract() {
    let lab = Lab::boot(2, &["--bare"], &[("MUSTER_LAB_SUITE", "bookworm trixie")]);
    for (machine, version) in lab.machines().zip(["systemd 252", "systemd 257"]) {
        assert!(machine.ok(&["systemctl", "--version"]).starts_with(version));
        machine.write("/root/work", WORK_SCRIPT);
        let program = std::fs::File::open("/proc/self/exe").expect("open this program");
        let install = "cat >/root/tests && chmod +x /root/tests /root/work && mkdir /root/contract";
        expect_success(machine.command(&["sh", "-c", install]).stdin(program));
        let output =
            machine.ok(&["/root/tests", "--ignored", "--nocapture", "--exact", "contract::inside_a_machine"]);
        assert!(output.contains(" 1 passed"), "{version}: {output}");
    }
}

#[tokio::test]
#[ignore = "the test above runs it inside each machine"]
async fn inside_a_machine() {
    assert!(cases::Machine::directory(&ThisMachine).is_dir(), "this is not a lab machine");
    cases::run(ThisMachine).await;
}

struct ThisMachine;

impl cases::Machine for ThisMachine {
    fn directory(&self) -> PathBuf {
        "/root/contract".into()
    }

    fn state_directories(&self) -> PathBuf {
        "/var/lib".into()
    }

    async fn connect(&self) -> Systemd {
        systemd1::connect(Bus::system()).await.expect("connect to systemd")
    }

    async fn tell(&self, unit: &UnitName, word: &str) {
        let (path, deadline) = (self.directory().join(format!("{unit}.word")), Instant::now() + TIMEOUT);
        std::fs::write(&path, word).expect("write a word");
        while path.exists() {
            assert!(Instant::now() < deadline, "{unit} does not read {word}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
