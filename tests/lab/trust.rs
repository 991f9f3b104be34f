//! From bare machines and the package to a cluster over a network that nobody trusts, on real systemd machines.

use crate::common;

use std::io::{ErrorKind, Read, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use common::lab::{Lab, Machine, wait_for};
use muster::trust::fingerprint::Fingerprint;
use muster::trust::token::ParsedJoinToken;
use socket2::{Domain, Protocol, Socket, Type};

/// Words that stand in a key and a value; whoever can read the network must not read them.
const KEY: &str = "a-key-that-nobody-reads";
const VALUE: &str = "a-value-that-nobody-reads";
/// What is sent openly, so that it is known that the listener hears.
const CONTROL: &str = "a-word-that-everybody-reads";

/// Every protocol, as packet(7) wants it.
const ALL_PROTOCOLS: u16 = 3;

/// Hears everything that goes over the lab's network.
struct Eavesdropper {
    stop: Arc<AtomicBool>,
    heard: JoinHandle<Vec<u8>>,
}

impl Eavesdropper {
    fn listen(lab: &Lab) -> Self {
        let open = || {
            lab.enter_network();
            let protocol = Protocol::from(i32::from(ALL_PROTOCOLS.to_be()));
            let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).expect("root may listen");
            socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a time limit");
            socket.set_recv_buffer_size(64 << 20).expect("room for packets");
            socket
        };
        // Whoever enters that network stays there.
        let mut socket = std::thread::scope(|scope| scope.spawn(open).join()).expect("the network is there");
        let stop = Arc::new(AtomicBool::new(false));
        let ended = stop.clone();
        let heard = std::thread::spawn(move || {
            let (mut all, mut packet) = (Vec::new(), vec![0; 64 << 10]);
            // What was sent before the end may still be waiting to be read.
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
        Self { stop, heard }
    }

    fn end(self) -> Vec<u8> {
        self.stop.store(true, Ordering::Relaxed);
        self.heard.join().expect("it has listened to the end")
    }
}

fn holds(bytes: &[u8], word: &str) -> bool {
    bytes.windows(word.len()).any(|window| window == word.as_bytes())
}

/// Runs `muster join` with this on its standard input; what it says, and whether it succeeds.
fn join(machine: &Machine<'_>, line: &str) -> (bool, String) {
    let mut command = machine.command(&["muster", "join", "-"]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    child.stdin.take().expect("a pipe").write_all(line.as_bytes()).expect("it reads");
    let output = child.wait_with_output().expect("it ends");
    let said = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&said).into_owned())
}

#[test]
fn three_bare_machines_become_a_cluster_that_nobody_on_the_network_can_read() {
    let lab = Lab::up_installed(3);
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    let ear = Eavesdropper::listen(&lab);

    let line = one.ok(&["muster", "init"]);
    assert_eq!(one.ok(&["muster", "init"]).split('_').next(), line.split('_').next(), "it may be run again");
    for machine in [&two, &three] {
        let (joined, said) = join(machine, &line);
        assert!(joined && said.contains("as a store member"), "{said}");
    }
    // Whoever is in the group muster may restart services, and not read this.
    let keys = "cd /etc/muster/tls && stat -c '%n %U:%G %a' *.key";
    let keys = one.ok(&["bash", "-c", keys]);
    assert!(keys.contains("store.key root:muster-keys 640") && !keys.contains(":muster "), "{keys}");
    // The agent renews what does not fit any more, locked up as it is.
    let serial = || one.ok(&["sha256sum", "/etc/muster/tls/store.crt"]);
    let before = serial();
    one.ok(&["ip", "address", "add", "10.77.0.99/24", "dev", "host0"]);
    one.ok(&["systemctl", "restart", "muster-agent"]);
    wait_for("a certificate for the new address", Duration::from_secs(30), || serial() != before);
    let status = two.status();
    assert_eq!(status.matches(" healthy ").count(), 3, "{status}");
    assert!(status.contains("https://") && !status.contains("http://"), "{status}");
    wait_for_three_voters(&three);

    three.ok(&["muster", "kv", "set", &format!("/{KEY}"), VALUE]);
    assert_eq!(one.ok(&["muster", "kv", "get", &format!("/{KEY}")]), VALUE);
    let guest = "muster --endpoints https://10.77.0.11:2379 --cert /etc/muster/tls/machine.crt --key /etc/muster/tls/machine.key";
    assert!(
        !two.succeeds(&["sh", "-c", &format!("{guest} kv get /{KEY}")]),
        "a machine reads what is its own"
    );
    let stranger =
        ["curl", "-s", "--cacert", "/etc/muster/tls/ca.crt", "https://m1:2379/v2/keys/?recursive=true"];
    for change in [&[][..], &["-X", "PUT", "-d", "value=x"]] {
        let told = two.ok(&[&stranger[..], change].concat());
        assert!(told.contains("110") && !told.contains("muster"), "without a certificate: {told}");
    }
    for request in [&["-XGET"][..], &["-XPUT", "-dvalue=x"]] {
        let url = format!("{}/v2/keys/muster/tokens/x", one.url());
        let answer =
            lab.exec(&[&["curl", "-sk"], request, &[url.as_str()]].concat()).output().expect("curl runs");
        let answer = String::from_utf8_lossy(&answer.stdout).into_owned();
        assert!(answer.contains("\"errorCode\":110"), "whoever has no certificate may {request:?}: {answer}");
    }
    two.ok(&["bash", "-c", &format!("echo {CONTROL} >/dev/udp/10.77.0.11/9")]);
    step!(the_first_machine_finds_the_others_without_its_own_node(&one, &three));
    let heard = ear.end();
    assert!(holds(&heard, CONTROL), "nothing was heard at all");
    for word in [KEY, VALUE] {
        assert!(!holds(&heard, word), "{word} went over the network openly");
    }

    step!(the_authority_is_changed_under_a_writer_that_loses_nothing([&one, &two, &three]));
    step!(a_key_that_cannot_be_unsealed_keeps_no_node_from_starting(&three));
    step!(a_machine_that_is_removed_is_cut_off_at_once_and_may_join_again(&one, &three));
    for machine in [&one, &two, &three] {
        keeps_secrets(machine, &line);
    }
    step!(what_a_person_has_is_taken_back(&one));
    step!(whoever_blocks_the_engine_does_so_for_a_moment(&one));
    step!(root_does_not_start_the_services_node(&one));
    step!(a_member_that_the_store_needs_is_not_removed([&one, &two, &three]));
    step!(the_first_machine_leaves_and_the_others_go_on(&one, &two));
}

/// While one is not in yet, the store does without no other.
fn wait_for_three_voters(machine: &Machine<'_>) {
    wait_for("three voters", Duration::from_secs(30), || {
        let members = machine.ok(&["muster", "member", "ls"]);
        members.matches("  voter ").count() == 2 && members.contains("  leader ")
    });
}

/// What is secret stands neither in a log nor in the list of processes.
fn keeps_secrets(machine: &Machine<'_>, line: &str) {
    let token = line.split_whitespace().find(|word| word.starts_with("muster1_")).expect("a token");
    let secret = token.parse::<ParsedJoinToken>().expect("a token").secret;
    let said =
        machine.ok(&["sh", "-c", "journalctl --no-pager -o json; cat /proc/[0-9]*/cmdline | tr '\\0' ' '"]);
    assert!(said.contains("muster-agent"), "nothing was said at all");
    for word in ["muster1_", secret.reveal().as_str(), "PRIVATE KEY"] {
        assert!(!said.contains(word), "a secret stands in the journal or the list of processes: {word}");
    }
}

fn the_first_machine_finds_the_others_without_its_own_node(one: &Machine<'_>, three: &Machine<'_>) {
    // The agent writes them down, and was restarted since they joined.
    wait_for("the members in the configuration", Duration::from_secs(90), || {
        one.ok(&["cat", "/etc/muster/muster.toml"]).contains("https://10.77.0.13:2379")
    });
    one.ok(&["systemctl", "stop", "muster-store"]);
    assert_eq!(one.ok(&["muster", "kv", "get", &format!("/{KEY}")]), VALUE);
    // Without its data it would be a cluster of its own; with others to ask it is refused.
    one.ok(&["mv", "/var/lib/muster/store", "/var/lib/muster/kept"]);
    one.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    wait_for("the empty node to end", Duration::from_secs(60), || {
        one.ok(&["systemctl", "show", "-P", "ActiveState", "muster-store"]) == "failed"
    });
    one.ok(&["sh", "-c", "rm -rf /var/lib/muster/store && mv /var/lib/muster/kept /var/lib/muster/store"]);
    one.start_store();
    wait_for("three healthy members", Duration::from_secs(30), || {
        three.status().matches(" healthy ").count() == 3
    });
}

/// Writes one number after the other, each by a command of its own and so with a handshake of its own.
const WRITER: &str = r#"
n=0
while [ ! -e /root/enough ]; do
    n=$((n + 1))
    if muster kv set "/numbers/$n" "$n" >/dev/null 2>>/root/complaints; then echo "$n" >>/root/written; fi
    sleep 0.1
done"#;

/// Begins a change of the authority, and kills what drives it as soon as anybody can see it.
const BROKEN_OFF: &str = r#"
muster cert rotate-ca &
until muster cert rotate-ca --status | grep step; do sleep 0.1; done
kill -KILL $!"#;

fn the_authority_is_changed_under_a_writer_that_loses_nothing(machines: [&Machine<'_>; 3]) {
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
    wait_for("the first writes", Duration::from_secs(20), || count() > 3);
    machines.iter().for_each(|machine| drop(machine.ok(&["muster", "cert", "renew"])));

    // Broken off in the middle, and finished on another machine.
    one.ok(&["bash", "-c", BROKEN_OFF]);
    let status = one.status();
    assert!(status.contains("CA rotation in progress"), "{status}");
    let said = two.ok(&["muster", "cert", "rotate-ca"]);
    assert!(said.contains("the cluster has a new CA"), "{said}");
    assert_ne!(authority(), old);
    let (status, listed) = (one.status(), one.ok(&["muster", "cert", "ls"]));
    assert!(!status.contains("CA\n") && !listed.contains("CA "), "{status}\n{listed}");

    three.ok(&["touch", "/root/enough"]);
    writer.wait().expect("it ends");
    let complaints = three.ok(&["sh", "-c", "cat /root/complaints"]);
    assert_eq!(complaints, "", "writes have failed");
    let there = three.ok(&["muster", "kv", "ls", "/numbers"]);
    assert_eq!(there.lines().count(), count(), "acknowledged, and not there");
    assert_eq!(machines.each_ref().map(runs), before, "something was restarted");
}

/// Its disk came from another machine, or this one has lost its TPM.
fn a_key_that_cannot_be_unsealed_keeps_no_node_from_starting(machine: &Machine<'_>) {
    let sealed = "/etc/credstore.encrypted/muster-authority.key";
    machine.ok(&["sh", "-c", &format!("echo c3RyYW5nZQ== >{sealed}")]);
    machine.ok(&["systemctl", "restart", "muster-store", "muster-agent"]);
    wait_for("the key from another member", Duration::from_secs(30), || {
        machine.succeeds(&["systemd-creds", "decrypt", "--name=muster-authority.key", sealed, "/dev/null"])
            && machine.succeeds(&["test", "-s", "/run/muster-store/authority.key"])
    });
    wait_for("the unsealing error in the journal", Duration::from_secs(30), || {
        let journal = machine.ok(&["journalctl", "-u", "muster-store", "-o", "cat"]);
        journal.lines().any(|line| line.contains("cannot unseal ") && line.contains(" on this machine"))
    });
}

fn a_machine_that_is_removed_is_cut_off_at_once_and_may_join_again(one: &Machine<'_>, three: &Machine<'_>) {
    let at_one = "muster --endpoints https://10.77.0.11:2379 kv";
    let seen = || three.ok(&["sh", "-c", "cat /root/seen 2>/dev/null || true"]);
    let mut watching = three.spawn(&["sh", "-c", &format!("{at_one} watch --forever /watched >/root/seen")]);
    wait_for("the watch", Duration::from_secs(20), || {
        one.ok(&["muster", "kv", "set", "/watched", "before"]);
        seen().contains("before")
    });
    // What a machine has written without a TTL goes with it.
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
    let records = one.run(&["muster", "doctor"]);
    let mend = "muster kv rm --recursive /muster/budgets/b";
    assert!(String::from_utf8_lossy(&records.stdout).contains(mend));
    one.ok(&["sh", "-c", mend]);
    one.ok(&["muster", "machine", "remove", "m3"]);
    assert!(!one.ok(&["muster", "heartbeat", "ls"]).contains("10.66.6.6"));
    for key in [&own, &guard] {
        assert!(!one.succeeds(&["muster", "kv", "ls", key]), "{key}");
    }
    let mut control = one.spawn(&["sh", "-c", &format!("{at_one} watch --forever /watched >/root/seen")]);
    wait_for("another watch", Duration::from_secs(20), || {
        one.ok(&["muster", "kv", "set", "/watched", "after"]);
        one.ok(&["sh", "-c", "cat /root/seen 2>/dev/null || true"]).contains("after")
    });
    assert!(!seen().contains("after"), "{}", seen());
    let refused = three.run(&["sh", "-c", &format!("{at_one} get /watched")]);
    assert!(!refused.status.success(), "{refused:?}");
    for child in [&mut watching, &mut control] {
        child.kill().expect("it runs or has ended");
        child.wait().expect("it ends");
    }

    // Its node is told, and would look for the others for ever otherwise.
    wait_for("the end of its node", Duration::from_secs(30), || {
        three.ok(&["systemctl", "show", "-P", "ExecMainStatus", "muster-store"]) == "3"
    });
    let left = three.run(&["muster", "leave"]);
    let said = String::from_utf8_lossy(&left.stderr).into_owned();
    assert!(
        !left.status.success() && said.contains("was removed from its cluster: run `muster leave --force`"),
        "{said}"
    );
    three.ok(&["muster", "leave", "--force"]);
    a_machine_without_a_node_comes_and_goes(one, three);
    let line = one.ok(&["muster", "token", "create"]);
    let word = line.split_whitespace().find(|word| word.starts_with("muster1_")).expect("a token");
    let token: ParsedJoinToken = word.parse().expect("a token");
    // Somebody else's cluster at the same address.
    let other = ParsedJoinToken::new(token.addresses().to_vec(), Fingerprint([7; 32]), token.secret.clone());
    let (joined, said) = join(three, &other.expect("a token").reveal());
    assert!(!joined && said.contains("does not match the token"), "{said}");
    let (joined, said) = join(three, &line);
    assert!(joined, "{said}");
    wait_for("three members", Duration::from_secs(30), || one.status().matches(" healthy ").count() == 3);
    let used = one.ok(&["muster", "token", "ls"]);
    assert!(used.lines().any(|line| line.contains("  0  ") && line.ends_with("m3")), "{used}");
}

fn a_machine_without_a_node_comes_and_goes(one: &Machine<'_>, three: &Machine<'_>) {
    let (joined, said) = join(three, &one.ok(&["muster", "token", "create", "--no-store"]));
    assert!(joined && said.contains("without a store node"), "{said}");
    wait_for("the machine", Duration::from_secs(30), || one.sees("m3"));
    let logs = ["muster", "unit", "logs", "-m", "m3", "-n", "1", "muster-agent"];
    wait_for("what it writes", Duration::from_secs(30), || {
        let said = one.run(&logs);
        said.status.success() && String::from_utf8_lossy(&said.stdout).contains("muster-agent[")
    });
    three.run(&["systemctl", "start", "--no-block", "muster-store"]);
    wait_for("the node to end that would found a store of its own", Duration::from_secs(30), || {
        three.ok(&["systemctl", "show", "-P", "ExecMainStatus", "muster-store"]) == "64"
    });
    three.ok(&["muster", "leave"]);
    let known = one.ok(&["muster", "machine", "ls"]);
    assert!(!known.contains("m3"), "it is gone at once: {known}");
}

/// Such as a certificate on a laptop that was lost.
fn what_a_person_has_is_taken_back(one: &Machine<'_>) {
    one.ok(&["muster", "user", "cert", "ann", "--out", "/root"]);
    one.ok(&["muster", "user", "grant", "ann", "--roles", "viewer"]);
    let as_ann = ["muster", "--cert", "/root/ann.crt", "--key", "/root/ann.key", "machine", "ls"];
    assert!(one.ok(&as_ann).contains("m1"));
    one.ok(&["muster", "cert", "revoke", "ann"]);
    wait_for("the certificate to be refused", Duration::from_secs(5), || !one.succeeds(&as_ann));
    one.ok(&["muster", "user", "cert", "bob", "--out", "/root"]);
    one.ok(&["muster", "user", "grant", "bob", "--roles", "viewer"]);
    let as_bob = ["muster", "--cert", "/root/bob.crt", "--key", "/root/bob.key", "machine", "ls"];
    assert!(one.ok(&as_bob).contains("m1"));
    one.ok(&["muster", "user", "remove", "bob"]);
    one.ok(&["muster", "user", "add", "bob:password"]);
    one.ok(&["muster", "user", "grant", "bob", "--roles", "viewer"]);
    assert!(!one.succeeds(&as_bob), "what the former bob had is barred");
    for nobody in ["ann", "nobody", "root"] {
        assert!(
            !one.succeeds(&["muster", "cert", "revoke", nobody]),
            "there is nothing to take from {nobody}"
        );
    }
}

/// A machine's key is good for that, and may be a thief's.
fn whoever_blocks_the_engine_does_so_for_a_moment(one: &Machine<'_>) {
    let lease = "/muster/lease/engine";
    let is_taken = || {
        let holder = one.run(&["muster", "kv", "get", lease]);
        holder.status.success() && String::from_utf8_lossy(&holder.stdout).contains("holder")
    };
    wait_for("an engine", Duration::from_secs(30), is_taken);
    one.ok(&["muster", "kv", "set", lease, "mine for ever"]);
    wait_for("an engine in spite of a lease without an end", Duration::from_secs(60), is_taken);
    one.ok(&["muster", "kv", "rm", lease]);
    // The one that has lost it may be quicker.
    if one.succeeds(&["muster", "kv", "mkdir", lease]) {
        wait_for("an engine in spite of a directory", Duration::from_secs(60), is_taken);
    }
}

fn root_does_not_start_the_services_node(one: &Machine<'_>) {
    let refused = one.run(&["muster", "store", "--force-new-cluster"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(64) && said.contains("runuser -u muster --"), "{said}");
}

fn a_member_that_the_store_needs_is_not_removed([one, two, three]: [&Machine<'_>; 3]) {
    wait_for_three_voters(one);
    two.pause();
    let removed = one.run(&["muster", "machine", "remove", "m3"]);
    let said = String::from_utf8_lossy(&removed.stderr).into_owned();
    assert!(!removed.status.success() && said.contains("nothing was changed"), "{said}");
    three.ok(&["muster", "kv", "set", "/needed", "yes"]);
    two.resume();
    // No member may leave until the leader has heard from m2 again.
    wait_for("m2 to be healthy again", Duration::from_secs(60), || {
        one.status().matches(" healthy ").count() == 3
    });
}

/// The machine that has founded the cluster is one like the others.
fn the_first_machine_leaves_and_the_others_go_on(one: &Machine<'_>, two: &Machine<'_>) {
    let refused = one.run(&["muster", "machine", "remove", "m1"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && said.contains("run `muster leave` instead"), "{said}");
    one.ok(&["muster", "leave"]);
    assert!(!one.succeeds(&["test", "-e", "/etc/muster/tls/root.crt"]));
    wait_for("two members", Duration::from_secs(30), || two.status().matches(" healthy ").count() == 2);
}

/// One that fits anywhere, and one that fits beside no other of its kind.
const ROAM: &str = "[Service]\nExecStart=/bin/sleep infinity";
const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service";

#[test]
fn a_machine_that_leaves_stops_its_units_once_they_run_elsewhere() {
    let lab = Lab::up(3);
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    one.write("/root/roam@.service", ROAM);
    one.write("/root/web@.service", WEB);
    let units = ["/root/web@1.service", "/root/web@2.service", "/root/web@3.service", "/root/roam@1.service"];
    wait_for("the units to be started", Duration::from_secs(60), || {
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
    wait_for("every machine to have one", Duration::from_secs(30), || {
        lab.machines().all(|machine| !runs(&machine).is_empty())
    });
    step!(who_cannot_leave_stays_and_takes_units(&one, &two));
    let home =
        lab.machines().find(|machine| runs(machine).contains(&"roam@1.service".into())).expect("it runs");
    let others: Vec<_> =
        [one, two, three].into_iter().filter(|machine| machine.name() != home.name()).collect();

    let left = home.run(&["muster", "leave"]);
    let said = String::from_utf8_lossy(&left.stderr).into_owned();
    assert!(left.status.success(), "{said}");
    assert!(said.contains("roam@1.service: active (running) on "), "{said}");
    assert!(said.contains(": cannot be moved: ") && said.contains("conflicts with web@"), "{said}");
    assert_eq!(runs(&home), Vec::<String>::new());
    assert_eq!(others.iter().flat_map(runs).filter(|unit| unit == "roam@1.service").count(), 1);
    let members = others[0].ok(&["muster", "member", "ls"]);
    assert!(!members.contains(&home.address()), "{members}");
    assert!(!home.succeeds(&["test", "-e", "/etc/muster/muster.toml"]));
}

/// The store would lose its quorum, which shows when the units have gone already.
fn who_cannot_leave_stays_and_takes_units(home: &Machine<'_>, other: &Machine<'_>) {
    other.ok(&["systemctl", "stop", "muster-store"]);
    let left = home.run(&["muster", "leave", "--wait", "5s"]);
    let said = String::from_utf8_lossy(&left.stderr).into_owned();
    assert!(!left.status.success() && said.contains("only 1 of 2 voters would be running"), "{said}");
    let machines = home.ok(&["muster", "machine", "ls"]);
    assert!(!machines.contains("leaving the cluster"), "{machines}");
    let pinned = format!("{ROAM}\n[X-Fleet]\nMachineID={}", home.ok(&["cat", "/etc/machine-id"]));
    home.write("/root/pinned.service", &pinned);
    home.ok(&["muster", "unit", "start", "/root/pinned.service"]);
    home.ok(&["muster", "unit", "destroy", "pinned.service"]);
    other.ok(&["systemctl", "start", "muster-store"]);
    wait_for("all members to serve", Duration::from_secs(30), || {
        home.status().matches(" healthy ").count() == 3
    });
}
