//! Units that the last release has stored get today's defaults while they run.

use std::path::{Path, PathBuf};

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, binary, wait_for};
use crate::workstation::{INIT, boot, expect, install_binary, run_as_ann, shell};

const SLEEP: &str = "ExecStart=/bin/sleep infinity";
const POSTGRES: &str = "User=postgres\nStateDirectory=rows\nKillSignal=SIGINT\n\
    ExecSearchPath=/usr/lib/postgresql/17/bin:/usr/bin\n\
    ExecStartPre=-initdb --no-sync --auth trust /var/lib/rows/data\n\
    ExecStart=postgres -D /var/lib/rows/data -p 5433 -k /tmp";
const STEPS: &str = "is updated and restarted in steps";

/// Each unit's name, its `[Service]` and `[X-Muster]`, and a change that `muster upgrade` must name.
const UNITS: [(&str, &str, &str, &str); 6] = [
    ("db", POSTGRES, "", "stays with its data in /var/lib/rows"),
    ("plain@", SLEEP, "Replicas=3", STEPS),
    ("vault", SLEEP, "Sticky=yes\nUpdate=rolling\nHeartbeat=yes", "a failed update is no longer reverted"),
    (
        "web@",
        "ExecStart=caddy respond --listen :808%i hello\nUser=caddy",
        "Replicas=3\nHeartbeat=yes\nPort=808%i",
        "its Port= is probed",
    ),
    ("worker", SLEEP, "", "stops before it starts on another machine"),
    ("app@", "ExecStart=/bin/sleep infinity\n[Unit]\nRequires=vault.service", "Replicas=3", STEPS),
];

fn processes(lab: &Lab) -> Vec<String> {
    let list = "systemctl show --property Id,InvocationID,MainPID db vault worker 'plain@*' 'web@*' 'app@*'";
    Vec::from_iter(lab.machines().take(3).map(|machine| shell(machine, &format!("{list} | sort"))))
}

fn query(machine: Machine<'_>, sql: &str) -> Option<String> {
    let output = machine.run(&["psql", "-h", "/tmp", "-p", "5433", "-U", "postgres", "-Atqc", sql]);
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().into())
}

#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn units_of_the_released_binary_get_the_new_defaults_without_a_restart() {
    let lab = boot(3);
    let workstation = lab.machine(4);
    let released = PathBuf::from(std::env::var_os("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN"));
    install_binary(workstation, &released);
    expect(workstation, INIT, 0, &[]);
    shell(workstation, "mkdir /home/ann/units");
    for (name, service, options, _) in UNITS {
        let text = format!("[Service]\n{service}\n[X-Muster]\n{options}\n");
        workstation.write(&format!("/home/ann/units/{name}.service"), &text);
    }
    expect(workstation, "muster apply units", 0, &[]);
    let home = lab.machine_running("db.service");
    wait_for("the database", TIMEOUT, || {
        query(home, "create table r as select generate_series(1, 100)").is_some()
    });
    let before = processes(&lab);

    install_binary(workstation, Path::new(binary()));
    let plan = expect(workstation, "muster upgrade --dry-run", 0, &[]);
    for (name, .., change) in UNITS {
        let names = |line: &str| line.starts_with(&format!("  {name}.service: ")) && line.contains(change);
        assert!(plan.lines().any(names), "{name}: {plan}");
    }
    expect(workstation, "muster upgrade", 0, &[]);
    wait_for("the migration", TIMEOUT, || {
        !run_as_ann(workstation, "muster upgrade --dry-run").1.contains("behave differently")
    });
    expect(workstation, "muster apply --dry-run units && muster status", 0, &["Healthy"]);
    assert_eq!(processes(&lab), before);

    expect(workstation, &format!("muster reboot request --machine {} --wait", home.name()), 0, &[]);
    wait_for("all rows", TIMEOUT, || query(home, "select count(*) from r").as_deref() == Some("100"));
    let left = expect(workstation, "muster unit data", 0, &[]);
    assert!(!left.contains("/var/lib/rows"), "{left}");
}
