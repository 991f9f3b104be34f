//! Compares the output and exit statuses of the `fleetctl` link with those recorded from fleetctl 1.0.0.

use crate::common;

use common::lab::{Lab, Machine};

const FILES: [(&str, &str); 5] = [
    ("hello.service", "[Unit]\nDescription=Hello\n\n[Service]\nExecStart=/bin/sleep infinity\n"),
    ("bad.service", "[Service]\nExecStartPre=/bin/false\nExecStart=/bin/sleep infinity\n"),
    ("glob.service", "[Service]\nExecStart=/bin/sleep infinity\n\n[X-Fleet]\nGlobal=true\n"),
    ("tmpl@.service", "[Service]\nExecStart=/bin/sleep infinity\n"),
    ("nowhere.service", "[Service]\nExecStart=/bin/sleep infinity\n\n[X-Fleet]\nMachineMetadata=a=b\n"),
];

/// Runs fleetctl and asserts its exit status, standard output and standard error. `M` stands for the machine in the
/// expected output.
#[track_caller]
fn assert_fleetctl(machine: Machine<'_>, line: &str, status: i32, [out, err]: [&str; 2]) {
    let id = machine.ok(&["cat", "/etc/machine-id"]);
    let machine_label = format!("{}.../{}", &id[..8], machine.address());
    let args: Vec<&str> = std::iter::once("/usr/local/bin/fleetctl").chain(line.split(' ')).collect();
    let output = machine.command(&args).current_dir("/").output().expect("run the command");
    let [stdout, stderr] = [&output.stdout, &output.stderr]
        .map(|bytes| String::from_utf8_lossy(bytes).replace(&machine_label, "M"));
    assert_eq!(
        (output.status.code(), stdout.trim_end_matches('\n'), stderr.trim()),
        (Some(status), out, err),
        "{line}"
    );
}

#[test]
fn fleetctl_output_and_exit_status_match_fleet() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.ok(&["ln", "-s", "/usr/bin/muster", "/usr/local/bin/fleetctl"]);
    for (name, text) in FILES {
        machine.write(&format!("/root/{name}"), text);
    }
    let hello = "/root/hello.service";
    let list =
        |state: &str| format!("UNIT\t\tHASH\tDSTATE\t\tSTATE\t\tTARGET\nhello.service\t3585129\t{state}");
    assert_fleetctl(machine, "list-units", 0, ["UNIT\tMACHINE\tACTIVE\tSUB", ""]);
    assert_fleetctl(machine, &format!("submit {hello}"), 0, ["Unit hello.service inactive", ""]);
    assert_fleetctl(machine, "list-unit-files", 0, [&list("inactive\tinactive\t-"), ""]);
    assert_fleetctl(machine, "load hello.service", 0, ["Unit hello.service loaded on M", ""]);
    assert_fleetctl(machine, "start hello.service", 0, ["Unit hello.service launched on M", ""]);
    assert_fleetctl(machine, "start hello", 0, ["", ""]);
    assert_fleetctl(machine, "list-unit-files", 0, [&list("launched\tlaunched\tM"), ""]);
    let units = "UNIT\t\tMACHINE\t\t\tACTIVE\tSUB\nhello.service\tM\tactive\trunning";
    assert_fleetctl(machine, "list-units", 0, [units, ""]);
    assert_fleetctl(machine, "cat hello.service", 0, [FILES[0].1.trim_end(), ""]);
    assert!(machine.ok(&["/usr/local/bin/fleetctl", "status", "hello"]).contains("Active: active (running)"));
    let stopped = "Successfully stopped units [hello.service].";
    assert_fleetctl(machine, "stop hello.service", 0, ["Unit hello.service loaded on M", stopped]);
    let unloaded = "Successfully unloaded units [hello.service].";
    assert_fleetctl(machine, "unload hello.service", 0, ["Unit hello.service inactive", unloaded]);
    assert_fleetctl(
        machine,
        "status hello.service",
        1,
        ["", "Unit hello.service does not appear to be loaded."],
    );
    assert_fleetctl(machine, "start --no-block hello.service", 0, ["Triggered unit hello.service start", ""]);
    let failed = "Failed to find an active unit bad.service within 2s";
    let bad = "Unit bad.service inactive\nUnit bad.service launched on M";
    assert_fleetctl(machine, "start /root/bad.service", 1, [bad, failed]);
    let waits = "Unit nowhere.service is pending: no machine has a=b\ntimed out waiting for unit nowhere.service to report state launched";
    assert_fleetctl(
        machine,
        "start --block-attempts=1 /root/nowhere.service",
        1,
        ["Unit nowhere.service inactive", waits],
    );
    let global = "Unit glob.service \nTriggered global unit glob.service start";
    assert_fleetctl(machine, "start /root/glob.service", 0, [global, ""]);
    assert_fleetctl(machine, "submit /root/tmpl@.service", 0, ["Unit tmpl@.service inactive", ""]);
    let template = "Error starting units: googleapi: Error 400: cannot activate template \"tmpl@.service\"";
    assert_fleetctl(machine, "start tmpl@", 1, ["", template]);
    machine.write(hello, "[Service]\nExecStart=/bin/sleep 1d\n");
    let differs = format!(
        "WARNING: Unit hello.service in registry differs from local unit file {hello}. Add --replace to override."
    );
    assert_fleetctl(machine, &format!("submit {hello}"), 0, ["", &differs]);
    let unknown = "unable to find Unit(gone.service) in Registry or on filesystem";
    for verb in ["submit", "load", "start", "restart"] {
        assert_fleetctl(
            machine,
            &format!("{verb} gone.service"),
            1,
            ["", &format!("Error creating units: {unknown}")],
        );
    }
    for verb in ["stop", "unload", "destroy"] {
        assert_fleetctl(machine, &format!("{verb} gone.service"), 0, ["", "Units not found in registry"]);
    }
    assert_fleetctl(machine, "cat gone.service", 1, ["", "Unit gone.service not found"]);
    assert_fleetctl(machine, "journal gone.service", 1, ["", "Unit gone.service does not exist."]);
    assert_fleetctl(machine, "destroy hello.service", 0, ["Destroyed hello.service", ""]);
    step!(fleetctl_manages_replicas(machine));
    step!(fleetctl_works_through_socket(machine));
}

/// fleet had no replicas, but fleetctl can manage them like other units.
fn fleetctl_manages_replicas(machine: Machine<'_>) {
    machine
        .write("/root/rep@.service", "[Service]\nExecStart=/bin/sleep infinity\n\n[X-Muster]\nReplicas=2\n");
    machine.ok(&["/usr/local/bin/fleetctl", "start", "--block-attempts=10", "/root/rep@.service"]);
    let listed =
        machine.ok(&["/usr/local/bin/fleetctl", "list-unit-files", "--no-legend", "--fields=unit,state"]);
    for line in ["rep@.service\tlaunched", "rep@1.service\tlaunched", "rep@2.service\tlaunched"] {
        assert!(listed.contains(line), "{listed}");
    }
    // Loading a started unit succeeds.
    machine.ok(&["/usr/local/bin/fleetctl", "load", "rep@.service"]);
    assert!(machine.ok(&["/usr/local/bin/fleetctl", "status", "rep@2"]).contains("active (running)"));
    machine.ok(&["/usr/local/bin/fleetctl", "stop", "--block-attempts=10", "rep@.service"]);
    machine.ok(&["/usr/local/bin/fleetctl", "destroy", "rep@.service"]);
}

/// Uses the socket on which other programs call the fleet API.
fn fleetctl_works_through_socket(machine: Machine<'_>) {
    assert_eq!(machine.ok(&["stat", "-c", "%U %a", "/run/muster/fleet.sock"]), "root 660");
    let socket = "--endpoint=unix:///run/muster/../muster/fleet.sock";
    let listed =
        machine.ok(&["/usr/local/bin/fleetctl", socket, "list-units", "--no-legend", "--fields=unit,active"]);
    assert!(listed.contains("glob.service\tactive"), "{listed}");
    machine.ok(&["systemctl", "restart", "muster-agent"]);
    machine.ok(&["/usr/local/bin/fleetctl", socket, "destroy", "glob.service"]);
}
