//! A user's job under `muster heartbeat`, through coordinated and other reboots.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, wait_for};

#[test]
#[ignore = "reboots twice; tests/run --long runs it"]
fn long_a_reboot_waits_for_a_users_job_or_is_named_as_its_end() {
    let lab = Lab::up(3);
    let (one, two) = (lab.machine(1), lab.machine(2));
    let wait_for_output = |command: &str, part: &str| {
        wait_for(part, TIMEOUT, || String::from_utf8_lossy(&one.run(&[command]).stdout).contains(part));
    };
    // Like cron, this unit leaves its job running when it stops.
    let start_job = || {
        two.ok(&["touch /run/hold && systemd-run --uid=nobody -p KillMode=process sh -c \
             'muster heartbeat --name dump -- sh -c \"while [ -e /run/hold ]; do sleep 1; done\"; true'"]);
        wait_for_output("muster heartbeat ls dump", "command");
    };
    one.ok(&["muster heartbeat expect dump --every 1day --grace 1h --machine m2 --user nobody"]);
    let boot = two.boot_id();
    start_job();
    one.ok(&["muster reboot request -m m2"]);
    wait_for_output("muster reboot status", "the job dump of user nobody is running");
    two.ok(&["systemctl restart muster-agent"]);
    assert_eq!(two.boot_id(), boot);
    two.ok(&["rm /run/hold"]);
    two.wait_until_booted(boot.as_deref());
    wait_for_output("muster heartbeat ls dump", "on time");

    let boot = two.boot_id();
    start_job();
    two.run(&["systemctl reboot"]);
    two.wait_until_booted(boot.as_deref());
    wait_for_output("muster status", "dump failed on m2: a reboot or shutdown of the machine ended the job");
}
