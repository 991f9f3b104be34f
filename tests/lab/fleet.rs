//! A link named fleetctl on real machines: what it prints and how it ends, beside what fleetctl 1.0.0 was seen to print.

use crate::common;

use common::lab::{Lab, Machine};

const FILES: [(&str, &str); 5] = [
    ("hello.service", "[Unit]\nDescription=Hello\n\n[Service]\nExecStart=/bin/sleep infinity\n"),
    ("bad.service", "[Service]\nExecStart=/bin/false\n"),
    ("glob.service", "[Service]\nExecStart=/bin/sleep infinity\n\n[X-Fleet]\nGlobal=true\n"),
    ("tmpl@.service", "[Service]\nExecStart=/bin/sleep infinity\n"),
    ("nowhere.service", "[Service]\nExecStart=/bin/sleep infinity\n\n[X-Fleet]\nMachineMetadata=a=b\n"),
];

/// Runs a command line of fleetctl that must end with this status. M stands for the machine in what it prints on standard output and on
/// standard error.
#[track_caller]
fn ends(machine: Machine<'_>, line: &str, status: i32, [out, err]: [&str; 2]) {
    let id = machine.ok(&["cat", "/etc/machine-id"]);
    let place = format!("{}.../{}", &id[..8], machine.address());
    let words: Vec<&str> = std::iter::once("/usr/local/bin/fleetctl").chain(line.split(' ')).collect();
    let output = machine.command(&words).current_dir("/").output().expect("it runs");
    let [said, told] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).replace(&place, "M"));
    assert_eq!(
        (output.status.code(), said.trim_end_matches('\n'), told.trim()),
        (Some(status), out, err),
        "{line}"
    );
}

#[test]
fn fleetctl_prints_and_ends_as_it_did_with_fleet() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.ok(&["ln", "-s", "/usr/bin/muster", "/usr/local/bin/fleetctl"]);
    for (name, text) in FILES {
        machine.write(&format!("/root/{name}"), text);
    }
    let hello = "/root/hello.service";
    let list =
        |state: &str| format!("UNIT\t\tHASH\tDSTATE\t\tSTATE\t\tTARGET\nhello.service\t3585129\t{state}");
    ends(machine, "list-units", 0, ["UNIT\tMACHINE\tACTIVE\tSUB", ""]);
    ends(machine, &format!("submit {hello}"), 0, ["Unit hello.service inactive", ""]);
    ends(machine, "list-unit-files", 0, [&list("inactive\tinactive\t-"), ""]);
    ends(machine, "load hello.service", 0, ["Unit hello.service loaded on M", ""]);
    ends(machine, "start hello.service", 0, ["Unit hello.service launched on M", ""]);
    ends(machine, "start hello", 0, ["", ""]);
    ends(machine, "list-unit-files", 0, [&list("launched\tlaunched\tM"), ""]);
    let units = "UNIT\t\tMACHINE\t\t\tACTIVE\tSUB\nhello.service\tM\tactive\trunning";
    ends(machine, "list-units", 0, [units, ""]);
    ends(machine, "cat hello.service", 0, [FILES[0].1.trim_end(), ""]);
    assert!(machine.ok(&["/usr/local/bin/fleetctl", "status", "hello"]).contains("Active: active (running)"));
    let stopped = "Successfully stopped units [hello.service].";
    ends(machine, "stop hello.service", 0, ["Unit hello.service loaded on M", stopped]);
    let unloaded = "Successfully unloaded units [hello.service].";
    ends(machine, "unload hello.service", 0, ["Unit hello.service inactive", unloaded]);
    ends(machine, "status hello.service", 1, ["", "Unit hello.service does not appear to be loaded."]);
    ends(machine, "start --no-block hello.service", 0, ["Triggered unit hello.service start", ""]);
    let failed = "Failed to find an active unit bad.service within 2s";
    let bad = "Unit bad.service inactive\nUnit bad.service launched on M";
    ends(machine, "start /root/bad.service", 1, [bad, failed]);
    let waits = "Unit nowhere.service is pending: no machine has a=b\ntimed out waiting for unit nowhere.service to report state launched";
    ends(
        machine,
        "start --block-attempts=1 /root/nowhere.service",
        1,
        ["Unit nowhere.service inactive", waits],
    );
    let global = "Unit glob.service \nTriggered global unit glob.service start";
    ends(machine, "start /root/glob.service", 0, [global, ""]);
    ends(machine, "submit /root/tmpl@.service", 0, ["Unit tmpl@.service inactive", ""]);
    let template = "Error starting units: googleapi: Error 400: cannot activate template \"tmpl@.service\"";
    ends(machine, "start tmpl@", 1, ["", template]);
    machine.write(hello, "[Service]\nExecStart=/bin/sleep 1d\n");
    let differs = format!(
        "WARNING: Unit hello.service in registry differs from local unit file {hello}. Add --replace to override."
    );
    ends(machine, &format!("submit {hello}"), 0, ["", &differs]);
    let unknown = "unable to find Unit(gone.service) in Registry or on filesystem";
    for verb in ["submit", "load", "start", "restart"] {
        ends(machine, &format!("{verb} gone.service"), 1, ["", &format!("Error creating units: {unknown}")]);
    }
    for verb in ["stop", "unload", "destroy"] {
        ends(machine, &format!("{verb} gone.service"), 0, ["", "Units not found in registry"]);
    }
    ends(machine, "cat gone.service", 1, ["", "Unit gone.service not found"]);
    ends(machine, "journal gone.service", 1, ["", "Unit gone.service does not exist."]);
    ends(machine, "destroy hello.service", 0, ["Destroyed hello.service", ""]);
    step!(replicas_are_units_as_well(machine));
    step!(the_same_through_the_socket(machine));
}

/// fleet had none; its client can do with them what it can do with others.
fn replicas_are_units_as_well(machine: Machine<'_>) {
    machine
        .write("/root/rep@.service", "[Service]\nExecStart=/bin/sleep infinity\n\n[X-Muster]\nReplicas=2\n");
    machine.ok(&["/usr/local/bin/fleetctl", "start", "--block-attempts=10", "/root/rep@.service"]);
    let listed =
        machine.ok(&["/usr/local/bin/fleetctl", "list-unit-files", "--no-legend", "--fields=unit,state"]);
    for line in ["rep@.service\tlaunched", "rep@1.service\tlaunched", "rep@2.service\tlaunched"] {
        assert!(listed.contains(line), "{listed}");
    }
    // What is started is loaded already.
    machine.ok(&["/usr/local/bin/fleetctl", "load", "rep@.service"]);
    assert!(machine.ok(&["/usr/local/bin/fleetctl", "status", "rep@2"]).contains("active (running)"));
    machine.ok(&["/usr/local/bin/fleetctl", "stop", "--block-attempts=10", "rep@.service"]);
    machine.ok(&["/usr/local/bin/fleetctl", "destroy", "rep@.service"]);
}

/// What programs find that ask for themselves.
fn the_same_through_the_socket(machine: Machine<'_>) {
    assert_eq!(machine.ok(&["stat", "-c", "%U %a", "/run/muster/fleet.sock"]), "root 660");
    let socket = "--endpoint=unix:///run/muster/../muster/fleet.sock";
    let listed =
        machine.ok(&["/usr/local/bin/fleetctl", socket, "list-units", "--no-legend", "--fields=unit,active"]);
    assert!(listed.contains("glob.service\tactive"), "{listed}");
    machine.ok(&["systemctl", "restart", "muster-agent"]);
    machine.ok(&["/usr/local/bin/fleetctl", socket, "destroy", "glob.service"]);
}
