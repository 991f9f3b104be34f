//! Tests enrollment, TLS and access control on real machines with an untrusted network.

use std::io::{ErrorKind, Read, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use muster_trust::fingerprint::Fingerprint;
use muster_trust::token::ParsedJoinToken;

use crate::common;
use crate::common::TIMEOUT;
use common::lab::{Lab, Machine, REPORT_TIMEOUT, wait_for};

/// A key and a value that must never appear on the network in plaintext.
const KEY: &str = "a-key-that-nobody-reads";
const VALUE: &str = "a-value-that-nobody-reads";
/// Marker sent in plaintext to prove that the packet capture works.
const PLAINTEXT_MARKER: &str = "a-word-that-everybody-reads";

/// `ETH_P_ALL`; see packet(7).
const ALL_PROTOCOLS: u16 = 3;

/// Captures all packets on the lab's network.
struct PacketCapture {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<u8>>,
}

impl PacketCapture {
    fn start(lab: &Lab) -> Self {
        let open = || {
            lab.enter_network();
            let protocol = Protocol::from(i32::from(ALL_PROTOCOLS.to_be()));
            let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).expect("root may listen");
            socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a time limit");
            socket.set_recv_buffer_size(64 << 20).expect("room for packets");
            socket
        };
        // Use a separate thread, because entering the network namespace is permanent.
        let mut socket = std::thread::scope(|scope| scope.spawn(open).join()).expect("the network is there");
        let stop = Arc::new(AtomicBool::new(false));
        let ended = stop.clone();
        let captured = std::thread::spawn(move || {
            let (mut all, mut packet) = (Vec::new(), vec![0; 64 << 10]);
            // Keep reading for a second after the stop, to drain queued packets.
            let mut until = None;
            while until.is_none_or(|until| Instant::now() < until) {
                if until.is_none() && ended.load(Ordering::Relaxed) {
                    until = Some(Instant::now() + Duration::from_secs(1));
                }
                match socket.read(&mut packet) {
                    Ok(length) => all.extend_from_slice(&packet[..length]),
                    Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            all
        });
        Self { stop, thread: captured }
    }

    fn finish(self) -> Vec<u8> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("it has listened to the end")
    }
}

fn contains_text(bytes: &[u8], word: &str) -> bool {
    bytes.windows(word.len()).any(|window| window == word.as_bytes())
}

/// Runs `muster join` with `line` as its input. Returns whether it succeeded, and its output.
fn join(machine: &Machine<'_>, line: &str) -> (bool, String) {
    let mut command = machine.command(&["muster", "join", "-"]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("spawn the command");
    child.stdin.take().expect("a pipe").write_all(line.as_bytes()).expect("write to stdin");
    let output = child.wait_with_output().expect("run the command");
    let printed = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&printed).into_owned())
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_init_and_join_create_encrypted_authenticated_cluster() {
    let lab = Lab::up_installed(3);
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    let capture = PacketCapture::start(&lab);

    let line = one.ok(&["muster", "init"]);
    assert_eq!(one.ok(&["muster", "init"]).split('_').next(), line.split('_').next(), "it may be run again");
    for machine in [&two, &three] {
        let (joined, output) = join(machine, &line);
        assert!(joined && output.contains("as a store member"), "{output}");
    }
    // Members of the group `muster` may restart services but must not read the keys.
    let keys = "cd /etc/muster/tls && stat -c '%n %U:%G %a' *.key";
    let keys = one.ok(&["bash", "-c", keys]);
    assert!(keys.contains("store.key root:muster-keys 640") && !keys.contains(":muster "), "{keys}");
    // The sandboxed agent can renew a certificate after an address change.
    let serial = || one.ok(&["sha256sum", "/etc/muster/tls/store.crt"]);
    let before = serial();
    one.ok(&["ip", "address", "add", "10.77.0.99/24", "dev", "host0"]);
    one.ok(&["systemctl", "restart", "muster-agent"]);
    wait_for("a certificate for the new address", TIMEOUT, || serial() != before);
    let status = two.status();
    assert_eq!(status.matches(" healthy ").count(), 3, "{status}");
    assert!(status.contains("https://") && !status.contains("http://"), "{status}");
    wait_for_three_voters(&three);

    three.ok(&["muster", "kv", "set", &format!("/{KEY}"), VALUE]);
    assert_eq!(one.ok(&["muster", "kv", "get", &format!("/{KEY}")]), VALUE);
    let guest = "muster --endpoints https://10.77.0.11:2379 --cert /etc/muster/tls/machine.crt --key /etc/muster/tls/machine.key";
    assert!(
        !two.succeeds(&["sh", "-c", &format!("{guest} kv get /{KEY}")]),
        "a machine certificate must not read other keys"
    );
    let anonymous =
        ["curl", "-s", "--cacert", "/etc/muster/tls/ca.crt", "https://m1:2379/v2/keys/?recursive=true"];
    for change in [&[][..], &["-X", "PUT", "-d", "value=x"]] {
        let response = two.ok(&[&anonymous[..], change].concat());
        assert!(
            response.contains("110") && !response.contains("muster"),
            "without a certificate: {response}"
        );
    }
    for request in [&["-XGET"][..], &["-XPUT", "-dvalue=x"]] {
        let url = format!("{}/v2/keys/muster/tokens/x", one.url());
        let answer =
            lab.exec(&[&["curl", "-sk"], request, &[url.as_str()]].concat()).output().expect("curl runs");
        let answer = String::from_utf8_lossy(&answer.stdout).into_owned();
        assert!(
            answer.contains("\"errorCode\":110"),
            "a client without a certificate was allowed {request:?}: {answer}"
        );
    }
    two.ok(&["bash", "-c", &format!("echo {PLAINTEXT_MARKER} >/dev/udp/10.77.0.11/9")]);
    step!(first_machine_works_without_local_store(&one, &three));
    let captured = capture.finish();
    assert!(contains_text(&captured, PLAINTEXT_MARKER), "the capture missed the plaintext marker");
    for word in [KEY, VALUE] {
        assert!(!contains_text(&captured, word), "{word} went over the network openly");
    }

    step!(ca_rotation_loses_no_write([&one, &two, &three]));
    step!(store_starts_when_unsealing_fails(&three));
    step!(removed_machine_loses_access_and_can_rejoin(&one, &three));
    for machine in [&one, &two, &three] {
        assert_no_leaked_secrets(machine, &line);
    }
    step!(revoked_user_certificate_is_rejected(&one));
    step!(scheduler_recovers_from_invalid_lease(&one));
    step!(store_refuses_to_run_as_root(&one));
    step!(removal_that_breaks_quorum_is_refused([&one, &two, &three]));
    step!(first_machine_can_leave(&one, &two));
}

/// Until all three members vote, the store cannot tolerate the loss of a voter.
fn wait_for_three_voters(machine: &Machine<'_>) {
    wait_for("three voters", TIMEOUT, || {
        let members = machine.ok(&["muster", "member", "ls"]);
        members.matches("  voter ").count() == 2 && members.contains("  leader ")
    });
}

/// Asserts that no token or private key appears in the journal or in a command line.
fn assert_no_leaked_secrets(machine: &Machine<'_>, line: &str) {
    let token = line.split_whitespace().find(|word| word.starts_with("muster1_")).expect("a token");
    let secret = token.parse::<ParsedJoinToken>().expect("a token").secret;
    let output =
        machine.ok(&["sh", "-c", "journalctl --no-pager -o json; cat /proc/[0-9]*/cmdline | tr '\\0' ' '"]);
    assert!(output.contains("muster-agent"), "the journal has no agent entries");
    for word in ["muster1_", secret.reveal().as_str(), "PRIVATE KEY"] {
        assert!(!output.contains(word), "a secret appears in the journal or the list of processes: {word}");
    }
}

fn first_machine_works_without_local_store(one: &Machine<'_>, three: &Machine<'_>) {
    // The agent saves the members in the configuration, and was restarted after they joined.
    wait_for("the members in the configuration", TIMEOUT, || {
        one.ok(&["cat", "/etc/muster/muster.toml"]).contains("https://10.77.0.13:2379")
    });
    one.ok(&["systemctl", "stop", "muster-store"]);
    assert_eq!(one.ok(&["muster", "kv", "get", &format!("/{KEY}")]), VALUE);
    // With an empty data directory, the node must fail instead of bootstrapping a new cluster.
    one.ok(&["mv", "/var/lib/muster/store", "/var/lib/muster/kept"]);
    one.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    wait_for("the empty node to end", TIMEOUT, || {
        one.ok(&["systemctl", "show", "-P", "ActiveState", "muster-store"]) == "failed"
    });
    one.ok(&["sh", "-c", "rm -rf /var/lib/muster/store && mv /var/lib/muster/kept /var/lib/muster/store"]);
    one.start_store();
    wait_for("three healthy members", TIMEOUT, || three.status().matches(" healthy ").count() == 3);
}

/// Writes consecutive numbers, each with a new process and therefore a new TLS handshake.
const WRITER: &str = r#"
n=0
while [ ! -e /root/enough ]; do
    n=$((n + 1))
    if muster kv set "/numbers/$n" "$n" >/dev/null 2>>/root/complaints; then echo "$n" >>/root/written; fi
    sleep 0.1
done"#;

/// Starts a CA rotation and kills the command as soon as the rotation is visible.
const INTERRUPTED_ROTATION: &str = r#"
muster cert rotate-ca &
until muster cert rotate-ca --status | grep step; do sleep 0.1; done
kill -KILL $!"#;

fn ca_rotation_loses_no_write(machines: [&Machine<'_>; 3]) {
    let [one, two, three] = machines;
    let runs = |machine: &&Machine<'_>| {
        machine.ok(&[
            "systemctl",
            "show",
            "-P",
            "InvocationID",
            "muster-store",
            "muster-agent",
            "muster-rebootd",
        ])
    };
    let before = machines.each_ref().map(runs);
    let authority = || one.ok(&["sha256sum", "/etc/muster/tls/ca.crt"]);
    let old = authority();
    let mut writer = three.spawn(&["bash", "-c", WRITER]);
    let count =
        || three.ok(&["sh", "-c", "cat /root/written 2>/dev/null | wc -l"]).parse::<usize>().unwrap_or(0);
    wait_for("the first writes", TIMEOUT, || count() > 3);
    machines.iter().for_each(|machine| drop(machine.ok(&["muster", "cert", "renew"])));

    // Interrupt the rotation and finish it on another machine.
    one.ok(&["bash", "-c", INTERRUPTED_ROTATION]);
    let status = one.status();
    assert!(status.contains("CA rotation in progress"), "{status}");
    let output = two.ok(&["muster", "cert", "rotate-ca"]);
    assert!(output.contains("the cluster has a new CA"), "{output}");
    assert_ne!(authority(), old);
    let (status, listed) = (one.status(), one.ok(&["muster", "cert", "ls"]));
    assert!(!status.contains("CA\n") && !listed.contains("CA "), "{status}\n{listed}");

    three.ok(&["touch", "/root/enough"]);
    writer.wait().expect("wait for the process");
    let errors = three.ok(&["sh", "-c", "cat /root/complaints"]);
    assert_eq!(errors, "", "writes have failed");
    let stored = three.ok(&["muster", "kv", "ls", "/numbers"]);
    assert_eq!(stored.lines().count(), count(), "acknowledged writes are missing");
    assert_eq!(machines.each_ref().map(runs), before, "something was restarted");
}

/// Simulates a disk moved from another machine, or a lost TPM.
fn store_starts_when_unsealing_fails(machine: &Machine<'_>) {
    let sealed = "/etc/credstore.encrypted/muster-authority.key";
    machine.ok(&["sh", "-c", &format!("echo c3RyYW5nZQ== >{sealed}")]);
    machine.ok(&["systemctl", "restart", "muster-store", "muster-agent"]);
    wait_for("the key from another member", TIMEOUT, || {
        machine.succeeds(&["systemd-creds", "decrypt", "--name=muster-authority.key", sealed, "/dev/null"])
            && machine.succeeds(&["test", "-s", "/run/muster-store/authority.key"])
    });
    wait_for("the unsealing error in the journal", TIMEOUT, || {
        let journal = machine.ok(&["journalctl", "-u", "muster-store", "-o", "cat"]);
        journal.lines().any(|line| line.contains("cannot unseal ") && line.contains(" on this machine"))
    });
}

fn removed_machine_loses_access_and_can_rejoin(one: &Machine<'_>, three: &Machine<'_>) {
    let at_one = "muster --endpoints https://10.77.0.11:2379 kv";
    let seen = || three.ok(&["sh", "-c", "cat /root/seen 2>/dev/null || true"]);
    let mut watching = three.spawn(&["sh", "-c", &format!("{at_one} watch --forever /watched >/root/seen")]);
    wait_for("the watch", TIMEOUT, || {
        one.ok(&["muster", "kv", "set", "/watched", "before"]);
        seen().contains("before")
    });
    // Removing a machine also deletes the keys that it wrote without a TTL.
    let id = three.ok(&["cat", "/etc/machine-id"]);
    let beat =
        r#"{"since":"2026-01-31T12:00:00Z","ttl":600,"address":"10.66.6.6","port":5432,"source":"beat"}"#;
    let (own, guard) = (format!("/muster/heartbeats/db/{id}"), format!("/muster/guards/{id}"));
    let pair = "--cert /etc/muster/tls/machine.crt --key /etc/muster/tls/machine.key";
    for write in
        [format!("set {own} '{beat}'"), format!("mkdir {guard}"), "set /muster/budgets/b/junk x".into()]
    {
        three.ok(&["sh", "-c", &format!("muster {pair} kv {write}")]);
    }
    assert!(one.ok(&["muster", "heartbeat", "ls"]).contains("10.66.6.6"));
    let records = one.run(&["muster", "--timeout", REPORT_TIMEOUT, "doctor"]);
    let fix = "muster kv rm --recursive /muster/budgets/b";
    assert!(String::from_utf8_lossy(&records.stdout).contains(fix));
    one.ok(&["sh", "-c", fix]);
    one.ok(&["muster", "machine", "remove", "--yes", "m3"]);
    assert!(!one.ok(&["muster", "heartbeat", "ls"]).contains("10.66.6.6"));
    for key in [&own, &guard] {
        assert!(!one.succeeds(&["muster", "kv", "ls", key]), "{key}");
    }
    let mut control = one.spawn(&["sh", "-c", &format!("{at_one} watch --forever /watched >/root/seen")]);
    wait_for("another watch", TIMEOUT, || {
        one.ok(&["muster", "kv", "set", "/watched", "after"]);
        one.ok(&["sh", "-c", "cat /root/seen 2>/dev/null || true"]).contains("after")
    });
    assert!(!seen().contains("after"), "{}", seen());
    let refused = three.run(&["sh", "-c", &format!("{at_one} get /watched")]);
    assert!(!refused.status.success(), "{refused:?}");
    for child in [&mut watching, &mut control] {
        child.kill().expect("it runs or has ended");
        child.wait().expect("wait for the process");
    }

    // The node must learn of its removal, or it would retry its peers forever.
    wait_for("the removed node to exit", TIMEOUT, || {
        three.ok(&["systemctl", "show", "-P", "ExecMainStatus", "muster-store"]) == "3"
    });
    let left = three.run(&["muster", "leave"]);
    let output = String::from_utf8_lossy(&left.stderr).into_owned();
    assert!(
        !left.status.success() && output.contains("was removed from its cluster: run `muster leave --force`"),
        "{output}"
    );
    three.ok(&["muster", "leave", "--force"]);
    machine_without_store_joins_and_leaves(one, three);
    let line = one.ok(&["muster", "token", "create"]);
    let word = line.split_whitespace().find(|word| word.starts_with("muster1_")).expect("a token");
    let token: ParsedJoinToken = word.parse().expect("a token");
    // Simulate a different cluster at the same address.
    let other = ParsedJoinToken::new(token.addresses().to_vec(), Fingerprint([7; 32]), token.secret.clone());
    let (joined, output) = join(three, &other.expect("a token").reveal());
    assert!(!joined && output.contains("does not match the token"), "{output}");
    let (joined, output) = join(three, &line);
    assert!(joined, "{output}");
    wait_for("three members", TIMEOUT, || one.status().matches(" healthy ").count() == 3);
    let used = one.ok(&["muster", "token", "ls"]);
    assert!(used.lines().any(|line| line.contains("  0  ") && line.ends_with("m3")), "{used}");
}

fn machine_without_store_joins_and_leaves(one: &Machine<'_>, three: &Machine<'_>) {
    let (joined, output) = join(three, &one.ok(&["muster", "token", "create", "--no-store"]));
    assert!(joined && output.contains("without a store node"), "{output}");
    wait_for("the machine", TIMEOUT, || one.sees("m3"));
    let logs = ["muster", "unit", "logs", "-m", "m3", "-n", "1", "muster-agent"];
    wait_for("the logs of m3", TIMEOUT, || {
        let output = one.run(&logs);
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("muster-agent[")
    });
    three.run(&["systemctl", "start", "--no-block", "muster-store"]);
    wait_for("the store to refuse to bootstrap", TIMEOUT, || {
        three.ok(&["systemctl", "show", "-P", "ExecMainStatus", "muster-store"]) == "64"
    });
    three.ok(&["muster", "leave"]);
    let known = one.ok(&["muster", "machine", "ls"]);
    assert!(!known.contains("m3"), "it is gone at once: {known}");
}

fn revoked_user_certificate_is_rejected(one: &Machine<'_>) {
    one.ok(&["muster", "user", "cert", "ann", "--out", "/root"]);
    one.ok(&["muster", "user", "grant", "ann", "--roles", "viewer"]);
    let as_ann = ["muster", "--cert", "/root/ann.crt", "--key", "/root/ann.key", "machine", "ls"];
    assert!(one.ok(&as_ann).contains("m1"));
    one.ok(&["muster", "cert", "revoke", "ann"]);
    wait_for("the certificate to be refused", crate::common::time_limit(Duration::from_secs(5)), || {
        !one.succeeds(&as_ann)
    });
    one.ok(&["muster", "user", "cert", "bob", "--out", "/root"]);
    one.ok(&["muster", "user", "grant", "bob", "--roles", "viewer"]);
    let as_bob = ["muster", "--cert", "/root/bob.crt", "--key", "/root/bob.key", "machine", "ls"];
    assert!(one.ok(&as_bob).contains("m1"));
    one.ok(&["muster", "user", "remove", "bob"]);
    one.ok(&["muster", "user", "add", "bob:password"]);
    one.ok(&["muster", "user", "grant", "bob", "--roles", "viewer"]);
    assert!(!one.succeeds(&as_bob), "the removed user's certificate must be revoked");
    for user in ["ann", "nobody", "root"] {
        assert!(!one.succeeds(&["muster", "cert", "revoke", user]), "revocation must fail for {user}");
    }
}

/// Any machine certificate, including a stolen one, can write the scheduler lease.
fn scheduler_recovers_from_invalid_lease(one: &Machine<'_>) {
    let lease = "/muster/lease/engine";
    let is_taken = || {
        let holder = one.run(&["muster", "kv", "get", lease]);
        holder.status.success() && String::from_utf8_lossy(&holder.stdout).contains("holder")
    };
    wait_for("a scheduler", TIMEOUT, is_taken);
    one.ok(&["muster", "kv", "set", lease, "mine for ever"]);
    wait_for("a scheduler to replace the lease without a TTL", TIMEOUT, is_taken);
    one.ok(&["muster", "kv", "rm", lease]);
    // The scheduler may recreate the lease first.
    if one.succeeds(&["muster", "kv", "mkdir", lease]) {
        wait_for("a scheduler to replace the directory", TIMEOUT, is_taken);
    }
}

fn store_refuses_to_run_as_root(one: &Machine<'_>) {
    let refused = one.run(&["muster", "store", "--force-new-cluster"]);
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(64) && output.contains("runuser -u muster --"), "{output}");
}

fn removal_that_breaks_quorum_is_refused([one, two, three]: [&Machine<'_>; 3]) {
    wait_for_three_voters(one);
    two.pause();
    let removed = one.run(&["muster", "machine", "remove", "--yes", "m3"]);
    let output = String::from_utf8_lossy(&removed.stderr).into_owned();
    assert!(!removed.status.success() && output.contains("nothing was changed"), "{output}");
    three.ok(&["muster", "kv", "set", "/needed", "yes"]);
    two.resume();
    // No member may leave until the leader has heard from m2 again.
    wait_for("m2 to be healthy again", TIMEOUT, || one.status().matches(" healthy ").count() == 3);
}

/// The machine that bootstrapped the cluster has no special role.
fn first_machine_can_leave(one: &Machine<'_>, two: &Machine<'_>) {
    let refused = one.run(&["muster", "machine", "remove", "m1"]);
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && output.contains("run `muster leave` instead"), "{output}");
    one.ok(&["muster", "leave"]);
    assert!(!one.succeeds(&["test", "-e", "/etc/muster/tls/root.crt"]));
    wait_for("two members", TIMEOUT, || two.status().matches(" healthy ").count() == 2);
}

/// `ROAM` has no placement constraints. Instances of `WEB` conflict with each other.
const ROAM: &str = "[Service]\nExecStart=/bin/sleep infinity";
const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service";

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_leave_moves_units_before_stopping_them() {
    let lab = Lab::up(3);
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    one.write("/root/roam@.service", ROAM);
    one.write("/root/web@.service", WEB);
    let units = ["/root/web@1.service", "/root/web@2.service", "/root/web@3.service", "/root/roam@1.service"];
    wait_for("the units to be started", TIMEOUT, || {
        one.succeeds(&[&["muster", "unit", "start"], &units[..]].concat())
    });
    let runs = |machine: &Machine<'_>| {
        let list = ["systemctl", "list-units", "--plain", "--no-legend", "--state=active", "web@*", "roam@*"];
        machine
            .ok(&list)
            .lines()
            .filter_map(|line| line.split(' ').next())
            .map(str::to_string)
            .collect::<Vec<_>>()
    };
    wait_for("a unit on every machine", TIMEOUT, || lab.machines().all(|machine| !runs(&machine).is_empty()));
    step!(failed_leave_keeps_machine_schedulable(&one, &two));
    let host =
        lab.machines().find(|machine| runs(machine).contains(&"roam@1.service".into())).expect("it runs");
    let others: Vec<_> =
        [one, two, three].into_iter().filter(|machine| machine.name() != host.name()).collect();

    let left = host.run(&["muster", "leave", "--yes"]);
    let output = String::from_utf8_lossy(&left.stderr).into_owned();
    assert!(left.status.success(), "{output}");
    assert!(output.contains("roam@1.service: active (running) on "), "{output}");
    assert!(output.contains(": cannot be moved: ") && output.contains("conflicts with web@"), "{output}");
    assert_eq!(runs(&host), Vec::<String>::new());
    assert_eq!(others.iter().flat_map(runs).filter(|unit| unit == "roam@1.service").count(), 1);
    let members = others[0].ok(&["muster", "member", "ls"]);
    assert!(!members.contains(&host.address()), "{members}");
    assert!(!host.succeeds(&["test", "-e", "/etc/muster/muster.toml"]));
    step!(forced_leave_asks_before_it_deletes_the_last_copy(&others[0], &others[1]));
}

fn forced_leave_asks_before_it_deletes_the_last_copy(survivor: &Machine<'_>, other: &Machine<'_>) {
    other.ok(&["systemctl", "stop", "muster-store"]);
    let asked = survivor.run(&["sh", "-c", "echo no | script -qec 'muster leave --force' /dev/null"]);
    let output = String::from_utf8_lossy(&asked.stdout).into_owned();
    assert!(!asked.status.success() && output.contains("may be the last copy of the store"), "{output}");
    assert!(output.contains("cancelled; nothing was changed"), "{output}");
    other.ok(&["systemctl", "start", "muster-store"]);
    wait_for("both members to serve", TIMEOUT, || survivor.status().matches(" healthy ").count() == 2);
}

/// The leave would break the quorum, which is detected only after the drain.
fn failed_leave_keeps_machine_schedulable(host: &Machine<'_>, other: &Machine<'_>) {
    other.ok(&["systemctl", "stop", "muster-store"]);
    let left = host.run(&["muster", "leave", "--yes", "--wait", "5s"]);
    let output = String::from_utf8_lossy(&left.stderr).into_owned();
    assert!(!left.status.success() && output.contains("only 1 of 2 voters would be running"), "{output}");
    let machines = host.ok(&["muster", "machine", "ls"]);
    assert!(!machines.contains("leaving the cluster"), "{machines}");
    let pinned = format!("{ROAM}\n[X-Fleet]\nMachineID={}", host.ok(&["cat", "/etc/machine-id"]));
    host.write("/root/pinned.service", &pinned);
    host.ok(&["muster", "unit", "start", "/root/pinned.service"]);
    host.ok(&["muster", "unit", "destroy", "pinned.service"]);
    other.ok(&["systemctl", "start", "muster-store"]);
    wait_for("all members to serve", TIMEOUT, || host.status().matches(" healthy ").count() == 3);
}
