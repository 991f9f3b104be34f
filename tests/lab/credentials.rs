//! The delivery of files and secrets to services on systemd 252 and 257, and to containers.

use std::path::Path;
use std::time::Duration;

use crate::common::lab::{Lab, Machine, wait_for};
use crate::updates::answers_during;

const TIMEOUT: Duration = Duration::from_secs(180);

/// Writes the expected values to /srv. No command line contains their marker in one piece.
const VALUES: &str = r#"cd /srv
printf 'mark%s\0 "a" \047b\047 %%d $HOME \\n\377\n\n' er-db >db
printf ' mark%s "a" \047b\047 %%d $HOME `id` \\\n#é\r\n\n' er-token >token
printf ' mark%s "a" \047b\047 %%d $HOME \\ # é ' er-line >line
printf '\357\273\277[Service]\r\nExecStart=/bin/false \\\n# %%d $A "\0\351\n\n' >app.conf
printf '\357\273\277LEVEL=debug\r\n' >app.env"#;

/// Fails unless the calling service has received exactly those values.
const CHECK: &str = r#"set -ex
cmp /srv/db "$1/db"
cmp /srv/app.conf "$1/app.conf"
test "$LEVEL" = debug
set +x
printf %s "$TOKEN" | cmp /srv/token"#;

const OPTIONS: &str = "EnvironmentFile=%d/app.env
[X-Muster]
File=app.conf app.env
Secret=db
SecretEnvironment=TOKEN=token";

const COMMANDS: &str = "ExecStartPre=sh /srv/check %d
ExecStart=sh -c 'sh /srv/check %d && exec sleep infinity'
ExecReload=sh /srv/check %d
ExecReload=sh /srv/check $CREDENTIALS_DIRECTORY";

const CONTAINER: &str = "[Container]
Image=localhost/box:1
Network=none
User=1000
RunInit=true
Exec=sleep 100000
Volume=./app.conf:/etc/app.conf:ro
EnvironmentFile=app.env
Environment=TOKEN_FILE=%d/token
Secret=db,target=password,uid=1000,mode=0400
Secret=line,type=env,target=LINE
Secret=own
[X-Muster]
UpdateHealthy=0
Secret=db line token
SecretEnvironment=AGAIN=line";

const SERVICES: &str = "dynamic named";

#[track_caller]
fn shell(machine: Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", &format!("cd /srv\n{script}")])
}

#[test]
fn services_and_containers_get_their_files_and_secrets() {
    let lab = Lab::up_with_releases(2, "bookworm trixie+podman");
    for machine in lab.machines() {
        shell(machine, VALUES);
        machine.write("/srv/check", CHECK);
    }
    shell(lab.machine(1), "for name in db token line; do muster secret set $name <$name; done");
    step!(moved_unit_leaves_nothing_behind(&lab));
    step!(every_command_of_a_service_gets_the_exact_bytes(&lab));
    step!(container_reads_its_secrets_without_root(lab.machine(1), lab.machine(2)));
    step!(outage_and_agent_restart_restart_nothing(&lab));
    step!(units_start_after_a_boot_without_the_store(&lab));
    shell(lab.machine(1), "muster unit destroy --wait 3m box dynamic");
    shell(lab.machine(2), "muster leave");
    shell(lab.machine(1), "muster unit destroy --wait 3m named");
    lab.machines().for_each(wait_until_nothing_remains);
}

fn wait_until_nothing_remains(machine: Machine<'_>) {
    wait_for("the removal of the values", TIMEOUT, || {
        machine.succeeds(&[
            "test -z \"$(ls /run/muster/credentials)\" && ! grep -rq ciphertext /var/lib/muster-agent",
        ])
    });
    assert_eq!(
        files_with_marker(machine, "/run/muster /run/credentials /run/systemd /var/lib/containers"),
        ""
    );
}

fn files_with_marker(machine: Machine<'_>, more_paths: &str) -> String {
    let paths = format!("/var/lib/muster* /var/log /run/log /tmp {more_paths}");
    shell(machine, &format!("grep -rlsE -D skip 'marker-(db|token|line)' {paths} || true"))
}

fn moved_unit_leaves_nothing_behind(lab: &Lab) {
    let admin = lab.machine(1);
    // The move ends only if this check passes.
    let check = "Heartbeat=yes\nHealthCheck=/usr/bin/cmp /srv/db %d/db";
    admin.write("/srv/mover.service", &format!("[Service]\n{COMMANDS}\n{OPTIONS}\n{check}"));
    shell(admin, "muster unit start --wait 3m mover");
    let old = lab.machine_running("mover.service");
    assert!(files_with_marker(old, "/run/muster").contains("secrets/db"));
    shell(admin, &format!("muster machine drain {}", old.name()));
    wait_until_nothing_remains(old);
    shell(admin, &format!("muster machine undrain {}; muster unit destroy --wait 3m mover", old.name()));
}

fn every_command_of_a_service_gets_the_exact_bytes(lab: &Lab) {
    let admin = lab.machine(1);
    for (name, user) in [("dynamic", "DynamicUser=yes"), ("named", "User=daemon")] {
        let text = format!("[Service]\n{user}\n{COMMANDS}\n{OPTIONS}\n[X-Fleet]\nGlobal=true");
        admin.write(&format!("/srv/{name}.service"), &text);
    }
    shell(admin, &format!("muster unit start --wait 3m {SERVICES}"));
    for machine in lab.machines() {
        wait_for_services(machine);
        shell(machine, &format!("systemctl reload {SERVICES}"));
        assert!(!shell(machine, "systemctl show named; systemctl cat named").contains("marker-"));
        assert_eq!(shell(machine, "stat -c %a:%U /run/muster/credentials"), "700:root");
    }
    let job = format!("[Service]\nType=oneshot\nExecStart=sh /srv/check %d\n{OPTIONS}\nSchedule=yearly");
    admin.write("/srv/job.service", &job);
    shell(
        admin,
        "muster unit drift; muster unit start job; muster unit run-now job; muster unit destroy job",
    );
}

/// Waits until both services have passed their checks.
fn wait_for_services(machine: Machine<'_>) {
    let script =
        format!("for unit in {SERVICES}; do cat /proc/$(systemctl show -P MainPID $unit)/comm || true; done");
    wait_for("the services", TIMEOUT, || shell(machine, &script) == "sleep\nsleep");
}

fn container_reads_its_secrets_without_root(admin: Machine<'_>, host: Machine<'_>) {
    shell(host, "lab-image localhost/box:1; printf podman | podman secret create own -");
    admin.write("/srv/other.container", "[Container]\nImage=localhost/box:1\nSecret=db,type=env");
    assert!(shell(admin, "muster unit submit other 2>&1").contains("add Secret=db to [X-Muster]"));
    admin.write("/srv/box.container", &format!("{CONTAINER}\nSecretEnvironment=LINES=token"));
    assert!(shell(admin, "! muster unit submit box 2>&1").contains("has a line break"));
    admin.write("/srv/box.container", &format!("{CONTAINER}\nKeyEnvironment=FLAG=/muster/flags/box"));
    admin.ok(&["muster", "kv", "set", "/muster/flags/box", "a \"$b\"\n%c"]);
    shell(admin, "muster unit start --wait 3m box");
    assert_eq!(shell(host, "podman exec systemd-box sh -c 'echo \"$FLAG\"'"), "a \"$b\"\n%c");
    // A unit with `KeyEnvironment=` would not start without the store.
    admin.write("/srv/box.container", CONTAINER);
    shell(admin, "muster unit start --replace --wait 3m box");
    check_container(host);
}

fn check_container(host: Machine<'_>) {
    let script = r#"(cat db app.conf token line line; echo podman 1000 debug 400) >expected
        podman exec systemd-box sh -c 'cd /run/secrets; cat password /etc/app.conf $TOKEN_FILE; printf %s "$LINE$AGAIN"
            echo $(cat own) $(id -u) $LEVEL $(stat -c %a password)' | cmp expected"#;
    shell(host, script);
}

fn outage_and_agent_restart_restart_nothing(lab: &Lab) {
    let on_all = |script: &str| lab.machines().map(|machine| shell(machine, script)).collect::<Vec<_>>();
    let invocations = || on_all(&format!("systemctl show -P InvocationID box {SERVICES}"));
    let before = invocations();
    shell(lab.machine(1), "muster secret set db <db");
    on_all("systemctl stop muster-store.service; systemctl restart muster-agent");
    on_all("systemctl start --no-block muster-store");
    lab.wait_until_agents_have_registered();
    // This command returns once both agents have reconciled the units.
    shell(lab.machine(1), &format!("muster unit start --wait 3m box {SERVICES}"));
    assert_eq!(invocations(), before);
}

fn units_start_after_a_boot_without_the_store(lab: &Lab) {
    for machine in lab.machines() {
        shell(machine, "systemctl mask muster-store.service");
    }
    lab.machines().for_each(|machine| machine.kill());
    lab.machines().for_each(|machine| machine.start());
    lab.machines().for_each(wait_for_services);
    wait_for("the container", TIMEOUT, || lab.machine(2).succeeds(&["systemctl", "is-active", "box"]));
    check_container(lab.machine(2));
    for machine in lab.machines() {
        assert_eq!(files_with_marker(machine, ""), "");
        shell(machine, "systemctl unmask muster-store.service; systemctl start --no-block muster-store");
    }
    lab.wait_until_agents_have_registered();
}

/// Answers the three commands of the example. Accepts each password for which /srv has a file.
const DATABASE: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $listener = IO::Socket::INET->new(LocalAddr => '127.0.0.1:6379', Listen => 128, ReuseAddr => 1) or die $!;
while (my $client = $listener->accept) {
    my ($password) = <$client> =~ /^AUTH shop (\w+)/;
    <$client>; <$client>;
    print $client (-f "/srv/$password" ? "+OK\r\n:" . ++$visits . "\r\n" : "-WRONGPASS\r\n-NOAUTH\r\n");
    close $client;
}"#;

#[test]
fn example_rotates_its_password_without_a_failed_request() {
    let lab = Lab::up_with_releases(1, "trixie+podman");
    lab.enter_network();
    let (machine, example) =
        (lab.machine(1), Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/examples/shop"));
    for name in ["shop@.container", "shop.env", "httpd.conf", "visits.cgi"] {
        let text = std::fs::read_to_string(example.join(name)).expect("read the example");
        // The test has a database of its own, on the host.
        let text = text.replace("db.service.muster", "127.0.0.1").replace("WaitFor=heartbeat:db", "");
        machine.write(&format!("/srv/shop/{name}"), &text.replace("PublishPort=809%i:809%i", "Network=host"));
    }
    machine.write("/srv/database", DATABASE);
    shell(machine, "lab-image docker.io/library/busybox:1.37; systemd-run perl /srv/database");
    shell(machine, "echo old >old; muster secret set shop-db <old; muster apply --wait 3m shop");
    wait_for("three healthy copies", TIMEOUT, || {
        machine.ok(&["muster", "heartbeat", "ls"]).matches("shop@").count() == 3
    });
    let rotation = "cd /srv && echo new >new && muster secret set shop-db <new && rm old";
    let (answers, output) = answers_during(&lab, "shop", || machine.run(&[rotation]));
    println!("{}{} requests", String::from_utf8_lossy(&output.stdout), answers.len());
    assert!(output.status.success() && !answers.is_empty(), "{output:?}");
    assert_eq!(answers.iter().find(|(status, text)| *status != 200 || !text.starts_with("visit ")), None);
    shell(machine, "for port in 8091 8092 8093; do curl --fail --silent http://127.0.0.1:$port/; done");
}
