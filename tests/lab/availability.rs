//! Services stay reachable when addresses, their dependencies or their machines change.

use std::time::Duration;

use crate::common::lab::{Lab, Machine, wait_for};

const TIMEOUT: Duration = Duration::from_secs(120);
const DAEMON: &str = "[Service]\nExecStart=/bin/sleep infinity";

#[track_caller]
fn sh(machine: Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", script])
}

#[track_caller]
fn wait_until(machine: Machine<'_>, script: &str) {
    wait_for(script, TIMEOUT, || machine.succeeds(&["sh", "-ec", script]));
}

#[test]
fn services_are_announced_at_the_address_that_reaches_the_store() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    one.write("/root/web.service", &format!("{DAEMON}\n[X-Muster]\nHeartbeat=yes\nPort=80"));
    sh(one, "muster unit start /root/web.service; muster heartbeat beat own --ttl 1h --port 80");
    sh(one, "ip link add br7 type bridge; ip address add 10.0.3.1/24 dev br7; ip link set br7 up");
    // `added` is an address whose publication shows that the agent has chosen again.
    let expect = |address: &str, added: &str| {
        sh(one, &format!("ip address add {added}/32 dev host0"));
        wait_until(
            one,
            &format!("muster machine status m1 | grep -F {added}; muster heartbeat ls | grep web"),
        );
        let listing = sh(one, "muster heartbeat ls");
        assert_eq!(listing.matches(&format!("{address}:80")).count(), 2, "{listing}");
    };
    expect("10.77.0.11", "10.77.0.5");
    let configure = |text: &str| {
        sh(one, "mkdir -p /run/muster/muster.toml.d");
        one.write("/run/muster/muster.toml.d/address.toml", text);
        sh(one, "systemctl restart muster-agent");
    };
    sh(one, "ip route replace default dev br7");
    configure("[client]\nendpoints = ['https://127.0.0.1:2379']");
    expect("10.77.0.11", "10.77.0.6");
    configure("[agent]\naddress = 'br7'");
    expect("10.0.3.1", "10.77.0.7");
}
