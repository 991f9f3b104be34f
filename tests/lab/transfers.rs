//! Moves of sticky units with their data.

use std::time::Instant;

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

/// Appends its machine's name to its data at each start. It waits at its stop and fails its check while a file says so.
const COUNTER: &str = r#"[Service]
DynamicUser=yes
StateDirectory=counter
ExecStart=/bin/sh -c 'hostname >>/var/lib/counter/starts; exec sleep infinity'
ExecStop=/bin/sh -c 'while [ -e /run/hold-stop ]; do sleep 0.1; done'
[X-Muster]
Sticky=yes
Heartbeat=yes
HealthCheck=/bin/test ! -e /run/hold-start"#;

/// Lets a test halt a move before the copy is unpacked, or before it is installed.
const HOLDING_TAR: &str = r#"#!/bin/sh
case "$*" in *--no-recursion*) step=install ;; *--extract*) step=copy ;; *) step=none ;; esac
while [ -e /run/hold-$step ]; do touch /run/holding; sleep 0.1; done
exec /usr/bin/tar "$@""#;

#[track_caller]
fn sh(machine: Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", script])
}

#[track_caller]
fn wait_until(machine: Machine<'_>, script: &str) {
    wait_for(script, TIMEOUT, || machine.succeeds(&["sh", "-ec", script]));
}

#[track_caller]
fn assert_fails(machine: Machine<'_>, script: &str, expected: &str) {
    let output = machine.run(&["sh", "-ec", script]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && error.contains(expected), "{script}: {error}");
}

/// Starts the unit in `/root/FILE` on m1.
fn start_on_first(lab: &Lab, file: &str, text: &str) {
    lab.machine(1).write(&format!("/root/{file}"), text);
    let start = format!("muster unit start --wait 3m /root/{file}");
    sh(lab.machine(1), &format!("muster machine cordon m2 m3; {start}; muster machine uncordon m2 m3"));
}

fn start_counter(lab: &Lab) {
    for machine in lab.machines() {
        machine.write("/usr/local/bin/tar", HOLDING_TAR);
        sh(machine, "chmod +x /usr/local/bin/tar");
    }
    start_on_first(lab, "counter.service", COUNTER);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_sticky_group_moves_with_its_data() {
    let lab = Lab::up_with_releases(3, "trixie+podman");
    step!(start_counter(&lab));
    step!(a_full_disk_leaves_the_unit_at_home(&lab));
    step!(only_the_target_of_an_open_order_gets_data(&lab));
    step!(old_data_is_set_aside_only_by_force(&lab));
    step!(a_restore_leaves_the_unit_with_its_newest_data(&lab));
    step!(a_move_crosses_no_mount_point(&lab));
    step!(a_moved_timer_leaves_no_stamp(&lab));
    step!(no_script_with_require_data_starts_a_unit_empty(&lab));
    step!(a_drain_takes_volumes_along(&lab));
}

fn no_script_with_require_data_starts_a_unit_empty(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    let service = |lines: &str| format!("[Service]\nExecStart=/bin/sleep infinity\n{lines}");

    sh(one, "mkdir /root/shop");
    one.write("/root/shop/stock.service", &service("ReadWritePaths=-/var/lib/stock\n[X-Muster]\nSticky=yes"));
    one.write(
        "/root/shop/till.service",
        // A sticky member would hold the renamed unit on their home.
        &service("DynamicUser=yes\nStateDirectory=till\n[Unit]\nRequires=stock.service\n[X-Muster]\nOnFailure=move"),
    );
    sh(one, "muster machine cordon m2 m3; muster apply /root/shop; muster machine uncordon m2 m3");
    let command = "muster unit move stock --to m2 --with-data";
    sh(two, "mkdir -p /var/lib/till /var/lib/private/till");
    assert_fails(one, command, "/var/lib/till is no link to it");
    sh(two, "rmdir /var/lib/till");
    assert_fails(
        one,
        &format!("{command} --require-data"),
        "stock.service may start without its newest data",
    );
    let result = sh(one, &format!("{command} --yes"));
    assert!(
        result.contains("stock.service: /var/lib/stock was not copied")
            && result.contains("StateDirectory=stock"),
        "{result}"
    );
    sh(
        one,
        "cd /root/shop; mv stock.service depot.service; sed -i s/stock.service/depot.service/ till.service",
    );
    let apply = "muster apply /root/shop --name shop --prune --require-data --dry-run";
    assert_fails(one, apply, "depot.service may start without its newest data");
    sh(
        one,
        &format!(
            "printf '\\n[X-Fleet]\\nMachineID=m2\\n' >>/root/shop/depot.service; {apply} || test $? = 2"
        ),
    );
    sh(one, "muster unit destroy till stock; rm /root/shop/*");
    one.write(
        "/root/shop/bin@.service",
        &service("StateDirectory=bin-%i\n[X-Muster]\nSticky=yes\nReplicas=2"),
    );
    sh(one, "muster apply /root/shop; mv /root/shop/bin@.service /root/shop/box@.service");
    assert_fails(one, apply, "box@.service may start without its newest data");
    sh(one, "muster unit destroy bin@");
}

fn a_full_disk_leaves_the_unit_at_home(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    let command = "muster unit move counter --to m2 --with-data";
    sh(one, "head -c 3M /dev/urandom >/var/lib/counter/blob");
    sh(two, "mkdir /var/lib/counter; mount -t tmpfs -o size=2M tmpfs /var/lib/counter");
    assert_fails(one, &format!("{command} --dry-run"), "but only 2M is free");
    sh(two, "mount -o remount,size=8M /var/lib/counter; touch /run/hold-copy");
    sh(one, &format!("{command} --no-block"));
    wait_until(two, "rm /run/holding");
    sh(two, "mount -o remount,size=2M /var/lib/counter; rm /run/hold-copy");
    wait_until(one, "muster unit status counter | grep 'has failed: m2: .*no space is left'");
    wait_until(one, "systemctl is-active counter");
    wait_until(one, "{ muster status || :; } | grep 'counter.service has not moved to m2'");
    assert_eq!(
        sh(
            two,
            "ls -A /var/lib/counter; umount /var/lib/counter; rmdir /var/lib/counter; rm -f /run/holding"
        ),
        ""
    );
}

fn only_the_target_of_an_open_order_gets_data(lab: &Lab) {
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    let attribute = |call: &str| format!("perl -e 'require \"syscall.ph\"; {call}'");
    let arguments = r#"my ($path, $name, $value) = ("/var/lib/counter/blob", "user.kept", "yes");"#;
    sh(
        one,
        &attribute(&format!("{arguments} syscall(&SYS_setxattr, $path, $name, $value, 3, 0) == 0 or die")),
    );
    sh(two, "touch /run/hold-copy");
    sh(one, "muster unit move counter --to m2 --with-data --no-block");
    wait_until(two, "test -e /run/holding");
    assert_eq!(sh(two, "readlink /var/lib/counter"), "private/counter");
    wait_until(one, "muster why counter | grep 'move with data to m2'");
    wait_until(one, "muster unit ls | grep 'its data is being copied to m2'");
    let order = sh(one, "muster kv get /muster/balance/orders/counter.service");
    let id = &serde_json::from_str::<serde_json::Value>(&order).expect("a number")["id"];
    let fetch = format!(
        "curl -sk -o /dev/null -w '%{{http_code}}' --cert /etc/muster/tls/machine.crt --key /etc/muster/tls/machine.key \
         'https://{}:2390/muster/v1/data/archive?unit=counter.service&id={id}&index=0'",
        one.address()
    );
    assert_eq!([two, three].map(|machine| sh(machine, &fetch)), ["200", "403"]);
    sh(two, "rm /run/hold-copy");
    sh(one, "muster unit move counter --to m2 --with-data");
    wait_until(one, "muster unit data | grep 'counter.service *m1/.* /var/lib/counter'");
    wait_until(
        one,
        "muster kv get /muster/balance/reports/$(cat /etc/machine-id)/counter.service | grep closed",
    );
    assert_eq!(sh(two, &fetch), "403");
    assert_eq!(sh(two, "cat /var/lib/counter/starts"), "m1\nm1\nm2");
    let read = format!(
        "{arguments} $value = \"...\"; syscall(&SYS_getxattr, $path, $name, $value, 3); print $value"
    );
    assert_eq!(sh(two, &attribute(&read)), "yes");
}

fn old_data_is_set_aside_only_by_force(lab: &Lab) {
    let one = lab.machine(1);
    assert_fails(
        one,
        "muster unit move counter --to m1 --with-data",
        "m1 already has data in /var/lib/counter",
    );
    sh(one, "muster backup /root/on-m2; touch /var/lib/counter/stale");
    sh(one, "muster unit move counter --to m1 --with-data --force");
    assert_eq!(sh(one, "cd /var/lib/counter; ls -A; cat starts"), "blob\nstarts\nm1\nm1\nm2\nm1");
    sh(one, "ls $(muster unit data | grep -o '/var/lib/[^ ]*muster-old-[0-9a-f]*')/stale");
}

fn a_move_crosses_no_mount_point(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    let file = "[Service]\nStateDirectory=app uploads\nExecStart=/bin/sleep infinity\n[X-Muster]\nSticky=yes";
    start_on_first(lab, "app.service", file);
    for machine in [one, two] {
        sh(machine, "mkdir -p /srv/share /var/lib/app/share; mount --bind /srv/share /var/lib/app/share");
        sh(machine, "hostname | tee /var/lib/app/own >/srv/share/photo");
    }
    sh(
        one,
        "until grep -q uploads /var/lib/muster-agent/known-data.json; do sleep 0.2; done; rmdir /var/lib/uploads",
    );
    assert_fails(one, "muster unit move app --to m3 --with-data", "it has vanished");
    sh(one, "mkdir /var/lib/uploads");
    sh(two, "cd /var/lib/muster-agent; touch old-data.json; mv old-data.json kept; touch old-data.json");
    assert_fails(one, "muster unit move app --to m2 --with-data --force", "old-data.json");
    sh(two, "cd /var/lib/muster-agent; mv kept old-data.json; test -s old-data.json || rm old-data.json");
    sh(one, "muster unit move app --to m3 --without-data");
    assert_fails(one, "muster unit move app --to m3 --with-data", "which is still on m1");
    sh(one, "muster unit data | grep 'app.service .* moved without it'");
    sh(one, "muster unit move app --to m1 --without-data");
    let output = sh(one, "muster unit move app --to m2 --force --yes 2>&1");
    sh(one, "muster unit move app --to m2 --with-data; muster unit destroy app");
    assert!(output.contains("/var/lib/app/share is a mount point"), "{output}");
    assert_eq!(sh(two, "cd /var/lib; cat app/own app/share/photo app.muster-old-*/own"), "m1\nm2\nm2");
}

fn a_restore_leaves_the_unit_with_its_newest_data(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    let (show_pid, key) = ("systemctl show -P MainPID counter", "/muster/schedule/homes/counter.service");
    let pid = sh(one, show_pid);
    let summary = sh(one, "muster restore /root/on-m2 --yes");
    assert!(summary.contains("Keeps: counter.service on m1"), "{summary}");
    // The old home corrects a store that has lost the move.
    wait_until(two, "muster kv get /muster/balance/reports/$(cat /etc/machine-id)/old-data");
    let id = sh(two, "cat /etc/machine-id");
    sh(one, &format!(r#"muster kv set {key} '{{"machine":"{id}","hostname":"m2","moves":1}}'"#));
    wait_until(one, &format!("muster kv get {key} | grep \"^{{.machine.:.$(cat /etc/machine-id)\""));
    assert_eq!(sh(one, show_pid), pid);
    assert!(!two.succeeds(&["systemctl", "is-active", "counter"]));
}

fn a_drain_takes_volumes_along(lab: &Lab) {
    let one = lab.machine(1);
    lab.machines().for_each(|machine| drop(sh(machine, "lab-image localhost/web:1; mkdir /srv/host")));
    let container = "[Container]\nImage=localhost/web:1\nVolume=./data:/data\nVolume=/srv/host:/host\nRunInit=true\n\
        PodmanArgs=-v extra:/extra\nExec=sh -c 'echo started >>/data/log; exec sleep infinity'\n[X-Muster]\nSticky=yes";
    start_on_first(lab, "notes.container", container);
    let log = "cat /var/lib/containers/storage/volumes/muster-notes_data/_data/log";
    wait_until(one, log);
    let (three, show_pid) = (lab.machine(3), "systemctl show -P MainPID notes");
    let pid = sh(one, show_pid);
    sh(three, "podman tag localhost/web:1 localhost/other; podman untag localhost/other localhost/web:1");
    assert_fails(one, "muster unit move notes --to m3 --yes", "cannot pull localhost/web:1");
    assert_eq!(sh(one, show_pid), pid);
    sh(three, "podman tag localhost/other localhost/web:1");
    let output = sh(one, "muster machine drain m1 --with-data --yes 2>&1");
    for expected in [
        "/srv/host is not copied",
        "notes.service: extra (",
        "counter.service: moved to m3",
        "2 unit(s) moved",
    ] {
        assert!(output.contains(expected), "{output}");
    }
    wait_until(lab.machine_running("notes.service"), &format!("test $({log} | wc -l) = 2"));
    assert_eq!(sh(one, log), "started");
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_the_newest_data_is_used_after_a_power_cut_at_each_step() {
    let lab = Lab::up_with_releases(3, "trixie+podman");
    start_counter(&lab);
    let operator = lab.machine(3);
    for (step, kills_source) in
        ["stop", "copy", "install", "start"].into_iter().flat_map(|it| [(it, true), (it, false)])
    {
        let source = lab.machine_running("counter.service");
        let target = lab.machine(if source.name() == "m1" { 2 } else { 1 });
        let (holder, victim) =
            (if step == "stop" { source } else { target }, if kills_source { source } else { target });
        let mark = format!("before-{step}-{}", victim.name());
        sh(source, &format!("echo {mark} >>/var/lib/counter/starts; sync"));
        sh(holder, &format!("rm -f /run/holding; touch /run/hold-{step}"));
        sh(
            operator,
            &format!("muster unit move counter --to {} --with-data --force --no-block", target.name()),
        );
        wait_until(
            holder,
            match step {
                "stop" => "systemctl is-active counter | grep deactivating",
                "start" => "systemctl is-active counter",
                _ => "test -e /run/holding",
            },
        );
        let (boot, id) = (victim.boot_id(), sh(victim, "cat /etc/machine-id"));
        victim.kill();
        wait_until(operator, &format!("! muster kv get /muster/machines/{id}/info"));
        victim.start();
        victim.wait_until_booted(boot.as_deref());
        sh(holder, &format!("rm -f /run/hold-{step}"));
        let progress =
            "muster kv get /muster/schedule/transfers/counter.service | grep -Eo '\"(done|failed)\"'";
        wait_until(operator, &format!("{progress}; muster heartbeat ls | grep counter"));
        let outcome = sh(operator, progress);
        assert!(step != "start" || outcome == "\"done\"", "the move has been undone");
        let (home, other) = if outcome == "\"done\"" { (target, source) } else { (source, target) };
        wait_until(home, &format!("systemctl is-active counter; grep -x {mark} /var/lib/counter/starts"));
        wait_until(other, "! systemctl is-active counter && ! ls -d /var/lib/counter/.muster-move-*");
        println!("{step}, power cut of the {}: {outcome}", if kills_source { "source" } else { "target" });
    }
}

#[test]
#[ignore = "takes a minute; tests/run --long runs it"]
fn long_a_machine_is_removed_only_by_an_unambiguous_name_and_after_a_warning() {
    let lab = Lab::up_with_releases(3, "trixie+podman");
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    wait_until(three, "muster kv get /muster/reboot/default/members/$(cat /etc/machine-id) | grep has_agent");
    let old_id = sh(three, "cut -c1-8 /etc/machine-id");
    sh(three, "systemctl stop muster-rebootd muster-agent muster-store; umount /etc/machine-id || true");
    sh(three, "rm -rf /var/lib/muster*/* /etc/muster/tls/*; systemd-id128 new >/etc/machine-id");
    wait_until(one, "muster machine ls | grep unreachable");
    let token = sh(one, "muster member remove m3 >&2; muster token create --store | grep -o 'muster1_[^ ]*'");
    let output = sh(three, &format!("echo {token} | muster join - 2>&1"));
    assert!(output.contains(&format!("`muster machine remove {old_id}`")), "{output}");
    assert_fails(one, "muster machine remove m3", "is ambiguous");
    wait_until(one, "muster member ls | grep m3 | grep voter");
    sh(one, &format!("muster machine remove --yes {old_id}; muster member ls | grep m3"));

    start_on_first(&lab, "counter.service", COUNTER);
    sh(one, "muster unit move counter --to m3 --without-data");
    one.write(
        "/root/gone.service",
        "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nMachineID=m3\n[X-Muster]\nSticky=yes",
    );
    sh(one, "muster unit start /root/gone.service");
    wait_until(one, "muster kv get /muster/schedule/homes/gone.service");
    sh(one, "muster unit destroy gone");
    let output =
        sh(one, "muster machine remove --yes m3 2>&1; muster unit move counter --to m2 --without-data 2>&1");
    for expected in ["is up and runs counter.service", "may still run on m3", "the destroyed gone.service"] {
        assert!(output.contains(expected), "{output}");
    }
    wait_until(two, "systemctl is-active counter");
}

const POSTGRES: &str = "/usr/lib/postgresql/17/bin";

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_postgresql_moves_with_a_gigabyte_of_rows() {
    let lab = Lab::up_with_releases(3, "trixie+podman");
    lab.machines().for_each(|machine| drop(sh(machine, "lab-image localhost/web:1")));
    let start = |data: &str| {
        format!(
            "sh -c 'test -d {data} || {POSTGRES}/initdb -N -A trust -D {data}; exec {POSTGRES}/postgres -D {data} \
             -c max_wal_size=64MB -c unix_socket_directories='"
        )
    };
    let options =
        format!("[X-Muster]\nSticky=yes\nHeartbeat=yes\nHealthCheck={POSTGRES}/pg_isready -q -h 127.0.0.1");
    let plain = format!(
        "[Service]\nUser=postgres\nStateDirectory=plain\nKillSignal=SIGINT\nExecStart={}",
        start("/var/lib/plain/data")
    );
    // The lab has no registry, so the container takes its programs from the machine.
    let programs =
        ["/usr", "/lib", "/lib64", "/etc/passwd"].map(|path| format!("Volume={path}:{path}:ro\n")).concat();
    let boxed = format!(
        "[Container]\nImage=localhost/web:1\nUser={}\nNetwork=host\nStopSignal=SIGINT\n{programs}Volume=./data:/data:U\nExec={}",
        sh(lab.machine(1), "id -u postgres"),
        start("/data/data")
    );
    let query = |machine: Machine<'_>, sql: &str| {
        machine.ok(&["psql", "-h", "127.0.0.1", "-U", "postgres", "-Atc", sql])
    };
    let checksum = "SELECT count(*), sum(hashtextextended(id || text, 0)) FROM rows";
    for (file, text, directory) in [
        ("plain.service", plain, "/var/lib/plain"),
        ("boxed.container", boxed, "/var/lib/containers/storage/volumes/muster-boxed_data/_data"),
    ] {
        let (one, two) = (lab.machine(1), lab.machine(2));
        start_on_first(&lab, file, &format!("{text}\n{options}"));
        wait_until(one, &format!("{POSTGRES}/pg_isready -h 127.0.0.1"));
        query(
            one,
            "CREATE TABLE rows AS SELECT id, repeat(md5(id::text), 30) AS text FROM generate_series(1, 1100000) id",
        );
        let before = query(one, checksum);
        query(one, "CHECKPOINT");
        sh(one, "sync");
        let began = Instant::now();
        let output = sh(one, &format!("muster unit move {file} --to m2 --with-data 2>&1"));
        let moved = began.elapsed();
        assert_eq!(query(two, checksum), before);
        let began = Instant::now();
        sh(
            one,
            &format!(
                "mkdir /var/lib/piped; tar -C {directory} -cS . | tar -C /var/lib/piped -x; sync -f /var/lib/piped"
            ),
        );
        println!(
            "{output}\n{file}: {before}; the move took {moved:.1?}, a pipe on one machine {:.1?}",
            began.elapsed()
        );
        sh(one, &format!("muster unit destroy {file}; rm -r /var/lib/piped"));
    }
}

fn a_moved_timer_leaves_no_stamp(lab: &Lab) {
    let (one, stamp) = (lab.machine(1), "/var/lib/systemd/timers/stamp-nightly.timer");
    one.write("/root/nightly.service", "[Service]\nType=oneshot\nExecStart=/bin/true");
    one.write("/root/nightly.timer", "[Timer]\nOnCalendar=2199-01-01\nPersistent=true");
    sh(one, "muster unit start /root/nightly.timer");
    for (target, has_stamp) in [("m1", true), ("m2", false)] {
        sh(one, &format!("muster unit move nightly.service --to {target}"));
        wait_for("the stamp to follow the timer", TIMEOUT, || {
            one.run(&["test", "-e", stamp]).status.success() == has_stamp
        });
    }
    sh(one, "muster unit destroy nightly.timer");
}
