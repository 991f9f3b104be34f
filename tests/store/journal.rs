//! The journal of a real node: history, past values, old watches, restarts, damage, rights and secrets.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

use crate::common::http::Connection;
use crate::common::store::{Cluster, Node};
use crate::common::{TIMEOUT, wait_for};

fn put(node: &Node, key: &str, value: &str) -> u64 {
    node.request("PUT", &format!("/v2/keys{key}"), Some(&format!("value={value}"))).index()
}

/// Runs `muster` with `line`, split at spaces.
fn run(node: &Node, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &node.url()]).args(line.split(' ')).output().expect("muster runs")
}

fn printed(node: &Node, line: &str) -> String {
    let output = run(node, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into()
}

fn refusal(node: &Node, line: &str) -> String {
    let output = run(node, line);
    assert!(!output.status.success(), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into()
}

/// Returns one field of each entry that `muster kv history` prints; `-` where it is absent.
fn history(node: &Node, arguments: &str, field: &str) -> Vec<String> {
    let json = printed(node, &format!("-o json kv history {arguments}"));
    let entries: Vec<Value> = serde_json::from_str(&json).expect("JSON");
    entries.iter().map(|entry| entry[field].as_str().unwrap_or("-").into()).collect()
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    // A running node may delete a directory meanwhile.
    let paths = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

#[test]
fn history_and_past_values_survive_restarts() {
    let mut cluster = Cluster::start(1, &[]);
    let node = &mut cluster.nodes[0];
    let first = put(node, "/d/k", "one");
    put(node, "/d/k", "two");
    node.kill();
    node.start();
    let removed = node.request("DELETE", "/v2/keys/d?recursive=true", None).index();
    node.terminate();
    node.start();
    put(node, "/d/k", "three");
    assert_eq!(history(node, "/d/k", "value"), ["one", "two", "-", "three"]);
    assert_eq!(printed(node, &format!("kv get /d/k --at {first}")), "one\n");
    assert_eq!(printed(node, &format!("kv get /d/k --at {}", removed - 1)), "two\n");
    assert_eq!(printed(node, "kv get /d/k --at now"), "three\n");
    for missing in [removed.to_string(), (first - 1).to_string(), "1h".into()] {
        assert!(refusal(node, &format!("kv get /d/k --at {missing}")).contains("Key not found"), "{missing}");
    }
    assert!(refusal(node, "kv get /d/k --at 99999").contains("in the future"));
    assert!(printed(node, "timeline").contains("became the store's leader"));
}

#[test]
fn a_crash_after_a_snapshot_leaves_no_gap() {
    let mut cluster = Cluster::start(1, &["--snapshot-count", "100"]);
    let node = &mut cluster.nodes[0];
    // The journal collects changes to Muster's own keys for a minute.
    let values = Vec::from_iter((0..150).map(|number| number.to_string()));
    for value in &values {
        put(node, "/muster/k", value);
    }
    wait_for("a snapshot", TIMEOUT, || node.log().contains("snapshot written"));
    node.kill();
    node.start();
    assert_eq!(history(node, "/muster/k", "value"), values);
}

#[test]
fn an_outage_is_in_the_timeline_and_why_works_during_it() {
    let mut cluster = Cluster::start(3, &[]);
    let [one, two, three] = &mut cluster.nodes[..] else { panic!("three nodes") };
    let expect =
        |node: &Node, line: &str, text: &str| wait_for(text, TIMEOUT, || printed(node, line).contains(text));
    wait_for("all names", TIMEOUT, || printed(one, "timeline").matches(") started").count() >= 3);
    put(one, "/muster/units/web.service", r#"{"desired":"launched"}"#);
    three.kill();
    expect(one, "timeline --severity error", &format!("{} is unreachable from {}", three.name(), one.name()));
    two.kill();
    expect(one, "timeline --severity error", "lost the quorum");
    assert!(!printed(one, "timeline --severity WARNING").contains("was submitted"));
    let why = printed(one, "why web");
    assert!(why.contains("was told to start") && why.contains("last known state"), "{why}");
    three.start();
    expect(one, "timeline", "has a quorum again");
    expect(one, "timeline", &format!("{} is reachable from", three.name()));
    one.terminate();
    one.start();
    let timeline = printed(one, "timeline");
    assert!(timeline.contains("lost the quorum") && !timeline.contains("misses"), "{timeline}");
}

#[test]
fn problems_that_time_causes_are_in_the_timeline() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let admission = r#"{"names":[],"machine":"m1","hostname":"one","since":"2020-01-01T00:00:00Z","until":"2020-02-01T00:00:00Z"}"#;
    put(node, &format!("/muster/certificates/admissions/{}", "a".repeat(16)), admission);
    put(node, "/muster/reboot/default/requests/m1", "why not");
    let wait_for_event = |text: &str| wait_for(text, TIMEOUT, || printed(node, "timeline").contains(text));
    wait_for_event("the certificate of one is overdue for renewal");
    wait_for_event("the reboot request for machine m1 is not picked up: the machine is unreachable");
    node.request("DELETE", "/v2/keys/muster/reboot/default/requests/m1", None);
    wait_for_event("the reboot request for machine m1 is no longer ignored");
}

#[test]
fn a_search_for_warnings_skips_routine_and_finds_the_same() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let report = |machine: &str, unit: &str, fields: &str| {
        let state = format!(r#"{{"load":"loaded","sub":"x","generation":1,{fields}}}"#);
        put(node, &format!("/muster/machines/{machine}/units/{unit}.service"), &state)
    };
    let place = |machine: &str| {
        put(
            node,
            "/muster/schedule/web.service",
            &format!(r#"{{"machine":"{machine}","generation":1,"since":""}}"#),
        )
    };
    let running = |pid: u32| format!(r#""active":"active","result":"success","main_pid":{pid}"#);
    report("m1", "db", r#""active":"failed","result":"exit-code""#);
    place("m1");
    report("m1", "web", &running(1));
    // Only routine entries show that these copies ran at once, and that the heartbeat was back between its losses.
    node.request("DELETE", "/v2/keys/muster/machines/m1?recursive=true", None);
    place("m2");
    report("m2", "web", &running(2));
    report("m1", "web", &running(1));
    for lost in ["2027-01-01T00:00:00Z", "2027-01-02T00:00:00Z"] {
        report("m2", "app", &format!(r#"{},"lost":"{lost}""#, running(3)));
        report("m2", "app", r#""active":"inactive""#);
        report("m2", "app", &running(4));
    }
    let last = (10..400).map(|pid| report("m2", "busy", &running(pid))).max().expect("an index");
    let entries = |topics: &str| {
        let page = node.request("GET", &format!("/muster/v1/journal?{topics}"), None).json();
        page["entries"].as_array().expect("entries").clone()
    };
    wait_for("the last entry", TIMEOUT, || entries("topic=cluster").iter().any(|it| it["index"] == last));
    assert!(entries("topic=cluster&topic=-routine").len() < 10);

    let all = printed(node, "-o json timeline -n 1000");
    let warnings = Vec::from_iter(all.lines().filter(|line| !line.contains(r#""severity":"info""#)));
    assert_eq!(Vec::from_iter(printed(node, "-o json timeline --severity warning").lines()), warnings);
    let count = |kind: &str| warnings.iter().filter(|line| line.contains(kind)).count();
    assert_eq!(["unit_duplicated", "heartbeat_lost"].map(count), [1, 2], "{warnings:#?}");
    assert!(warnings[0].contains("db.service"), "{warnings:#?}");
}

#[test]
fn a_directory_exists_from_its_first_key_until_its_removal() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let created = put(node, "/d/x/k", "one");
    let removed = node.request("DELETE", "/v2/keys/d?recursive=true", None).index();
    let recreated = put(node, "/d/x/k", "two");
    for key in ["/d", "/d/x"] {
        let at = |index: u64| refusal(node, &format!("kv get {key} --at {index}"));
        assert!(at(created - 1).contains("Key not found"), "{key}");
        assert!(at(created).contains("is a directory"), "{key}");
        assert!(at(removed).contains("Key not found"), "{key}");
        assert!(at(recreated).contains("is a directory"), "{key}");
    }
}

#[test]
fn watches_older_than_memory_continue_into_the_present() {
    let cluster = Cluster::start(1, &["--history-events", "10"]);
    let node = &cluster.nodes[0];
    let first = put(node, "/w/k", "0");
    let target = format!("/v2/keys/w?wait=true&recursive=true&waitIndex={}", first + 1);
    put(node, "/w/k", "1");
    let from_memory = node.request("GET", &target, None).text();
    for number in 2..150 {
        put(node, "/w/k", &number.to_string());
    }
    assert_eq!(node.request("GET", &target, None).text(), from_memory);
    let open = |target: &str| {
        let mut connection = Connection::open(&node.url()).expect("a connection");
        connection.send("GET", target, None).expect("send the request");
        assert_eq!(connection.read_head().expect("headers").status, 200);
        connection
    };
    let next_value = |connection: &mut Connection| {
        let event = connection.chunk().expect("an event").expect("an open stream");
        serde_json::from_slice::<Value>(&event).expect("JSON")["node"]["value"].clone()
    };
    let mut stream = open(&format!("{target}&stream=true"));
    let mut quiet = open(&format!("/v2/keys/quiet?wait=true&waitIndex={first}"));
    put(node, "/w/k", "150");
    put(node, "/quiet", "now");
    (1..=150).for_each(|number| assert_eq!(next_value(&mut stream), number.to_string()));
    assert_eq!(next_value(&mut quiet), "now");
}

#[test]
fn damage_costs_the_journal_and_says_so() {
    let mut cluster = Cluster::start(1, &[]);
    let node = &mut cluster.nodes[0];
    for name in ["db", "seal", "conf"] {
        put(node, "/k", name);
        assert_eq!(history(node, "/k", "value").last().expect("an entry"), name);
        node.terminate();
        for file in files_below(&node.data_dir().join("journal")).iter().filter(|file| file.ends_with(name)) {
            std::fs::write(file, vec![0x5a; 100_000]).expect("overwrite the file");
        }
        node.start();
        assert_eq!(printed(node, "kv get /k"), format!("{name}\n"));
        assert!(history(node, "/k", "reason")[0].contains("damaged"), "{name}");
        assert!(node.log().contains("the journal is damaged"), "{}", node.log());
    }
}

#[test]
fn changes_made_without_the_journal_are_a_gap() {
    let mut cluster = Cluster::start(1, &["--snapshot-count", "5", "--history-events", "3"]);
    let node = &mut cluster.nodes[0];
    let first = put(node, "/k", "recorded");
    assert_eq!(history(node, "/k", "value"), ["recorded"]);
    node.terminate();
    node.add_arguments(&["--journal=false"]);
    node.start();
    assert!(refusal(node, "timeline").contains("switched off"));
    let (missed, snapshots) = (put(node, "/k", "missed"), node.log().matches("snapshot written").count());
    wait_for("two snapshots", TIMEOUT, || {
        put(node, "/other", "x");
        node.log().matches("snapshot written").count() > snapshots + 1
    });
    node.terminate();
    node.remove_arguments(&["--journal=false"]);
    node.start();
    assert_eq!(history(node, "/k", "type"), ["key", "gap"]);
    assert_eq!(printed(node, &format!("kv get /k --at {first}")), "recorded\n");
    assert!(refusal(node, &format!("kv get /k --at {missed}")).contains("gap"));
    let watch = node.request("GET", &format!("/v2/keys/k?wait=true&waitIndex={}", first + 1), None);
    assert_eq!(watch.json()["errorCode"], 401);
}

#[test]
fn secrets_stay_out_of_the_journal() {
    let mut cluster = Cluster::start(1, &["--history-events", "1"]);
    let node = &mut cluster.nodes[0];
    let first = put(node, "/muster/tokens/SECRET1", "SECRET2");
    put(node, "/key", "-----BEGIN+PRIVATE+KEY-----SECRET3");
    put(node, "/key", "harmless");
    node.request("DELETE", "/v2/keys/muster?recursive=true", None);
    assert_eq!(history(node, "-r /", "value"), ["-", "-", "harmless", "-"]);
    assert!(refusal(node, &format!("kv get /key --at {}", first + 1)).contains("secret"));
    let watch = node.request("GET", &format!("/v2/keys/?wait=true&recursive=true&waitIndex={first}"), None);
    assert_eq!(watch.json()["errorCode"], 401);
    node.terminate();
    let journal = node.data_dir().join("journal");
    assert!(is_on_disk(&journal, "harmless") && !is_on_disk(&journal, "SECRET"));
}

#[tokio::test]
async fn every_member_names_the_user_and_shows_only_what_the_caller_may_read() {
    let cluster = Cluster::start(2, &[]);
    let [one, two] = &cluster.nodes[..] else { panic!("two nodes") };
    let settings = muster_config::ClientFragment { endpoints: Some(vec![one.url()]), ..Default::default() };
    let client = muster_client::Client::new(&settings.try_into().expect("settings")).expect("a client");
    for name in ["root", "ann"] {
        client.put_user(name, "pw").await.expect("a user");
    }
    for line in [
        "role add app",
        "role grant app --path /app/a* --readwrite",
        "user grant ann --roles app",
        "auth enable",
    ] {
        printed(one, &format!("kv {line}"));
    }
    printed(one, "-u root:pw kv role revoke guest --path /* --readwrite");
    wait_for("cluster version 0.2, from which the log names users", TIMEOUT, || {
        printed(one, "-u root:pw kv set /probe x");
        history(one, "/probe -u root:pw", "user").contains(&"root".into())
    });
    printed(one, "-u ann:pw kv set /app/a 1");
    printed(one, "-u root:pw kv set /app/a 2");
    printed(one, "-u root:pw kv set /app/b 3");
    printed(one, "-u root:pw kv set /muster/units/x.service {}");
    wait_for("the other member", TIMEOUT, || {
        history(two, "/app -r -u root:pw", "user") == ["ann", "root", "root"]
    });
    // The scheduler has recorded no author, as when the journal is slow.
    printed(one, "-u ann:pw kv set /app/a2 1");
    for conditions in
        [r#"{"waits_for":{"condition":"key:/app/a2"}}"#, r#"{"permit":{},"cause":"key\u0020/app/a2"}"#]
    {
        printed(
            one,
            &format!(
                r#"-u root:pw kv set /muster/schedule/y.service {{"machine":"m","conditions":{conditions}}}"#
            ),
        );
    }
    assert!(printed(one, "-u root:pw timeline --unit y").contains("may start on m: key /app/a2 (by ann)"));
    assert_eq!(history(two, "/app/a -u ann:pw", "value"), ["1", "2"]);
    for line in [
        "-u ann:pw kv history /app/b",
        "-u ann:pw kv history -r /",
        "-u ann:no kv history /app/a",
        "timeline",
    ] {
        refusal(two, line);
    }
    let (of_root, of_ann) = (printed(two, "-u root:pw timeline"), printed(two, "-u ann:pw timeline"));
    for line in ["x.service was submitted (by root)", "role app was changed"] {
        assert!(of_root.contains(line) && !of_ann.contains(line), "{of_root}\n{of_ann}");
    }
    assert_eq!(two.request("GET", "/muster/v1/journal?topic=cluster&limit=0", None).status, 400);
}

/// Returns whether a file below `directory` contains `text`.
fn is_on_disk(directory: &Path, text: &str) -> bool {
    Command::new("grep").args(["-rqsF", text]).arg(directory).status().expect("grep runs").success()
        || files_below(directory).iter().any(|file| is_in_compressed_chunk(file, text))
}

/// A compressed chunk of the journal is the byte 0xff and a DEFLATE stream.
fn is_in_compressed_chunk(file: &Path, text: &str) -> bool {
    let is_journal = file.iter().any(|name| name == "journal");
    // A running node may have deleted the file.
    let bytes = is_journal.then(|| std::fs::read(file).ok()).flatten().unwrap_or_default();
    (0..bytes.len()).filter(|at| bytes[*at] == 0xff).any(|at| {
        let mut expanded = Vec::new();
        let _ = flate2::bufread::DeflateDecoder::new(&bytes[at + 1..]).read_to_end(&mut expanded);
        String::from_utf8_lossy(&expanded).contains(text)
    })
}

#[test]
fn forget_erases_values_from_every_file_even_on_a_member_that_was_down() {
    let mut cluster = Cluster::start(3, &[]);
    let first = put(&cluster.nodes[0], "/app/password", "marker-one");
    put(&cluster.nodes[0], "/app/password", "marker-two");
    put(&cluster.nodes[0], "/app/password-hint", "kept");
    cluster.nodes[0].request("DELETE", "/v2/keys/app?recursive=true", None);
    for node in &cluster.nodes {
        wait_for("the value to be in the journal", TIMEOUT, || {
            is_on_disk(&node.data_dir().join("journal"), "marker-two")
        });
    }
    cluster.nodes[2].terminate();
    cluster.nodes[0].wait_until_healthy();
    assert!(refusal(&cluster.nodes[0], "kv forget /app").contains("use --recursive"));
    let output = run(&cluster.nodes[0], "-o json kv forget app//password/");
    let outcome: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    assert!(outcome["pending"][cluster.nodes[2].name()].is_string(), "{outcome}");

    cluster.nodes[2].start();
    for node in &mut cluster.nodes {
        wait_for("the values to leave the disk", TIMEOUT, || !is_on_disk(node.data_dir(), "marker-"));
        let watch =
            |key| node.request("GET", &format!("/v2/keys/app/{key}?wait=true&waitIndex={first}"), None);
        assert!(watch("password").text().contains("\"errorCode\":401"));
        node.kill();
        node.start();
        assert_eq!(history(node, "/app/password", "action")[..3], ["set", "set", "delete"]);
        assert!(!printed(node, "-o json kv history -r /").contains("marker-"));
        assert_eq!(history(node, "/app/password-hint", "value")[0], "kept");
    }
    wait_for("all members to erase", TIMEOUT, || {
        run(&cluster.nodes[0], "kv forget -r /app").status.success()
    });
    assert_eq!(history(&cluster.nodes[1], "/app/password-hint", "value")[0], "-");
    assert_eq!(printed(&cluster.nodes[0], "kv ls /muster/erasures/requests"), "");
}

#[test]
fn omitted_prefixes_and_pgp_keys_are_recorded_without_values() {
    let cluster = Cluster::start(1, &["--journal-omit-values", "/app/private/*,/m"]);
    let node = &cluster.nodes[0];
    let pgp = "-----BEGIN+PGP+PRIVATE+KEY+BLOCK-----marker";
    for (key, value) in [
        ("/app/private/a", "marker"),
        ("/musterx", "marker"),
        ("/muster/secrets/a", "marker"),
        ("/app/key", pgp),
    ] {
        put(node, key, value);
        put(node, key, value);
        assert_eq!(history(node, key, "value"), ["-", "-"]);
    }
    for key in ["/app/privateer", "/muster/flags/a"] {
        put(node, key, "kept");
        assert_eq!(history(node, key, "value"), ["kept"]);
    }
    assert!(!is_on_disk(&node.data_dir().join("journal"), "marker"));
}
