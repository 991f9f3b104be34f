//! Notifications and expected heartbeats, with real stores and senders on loopback.

mod mail;

use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::daemon::Daemon;
use crate::common::etcd::Etcd;
use crate::common::receiver::{NO_ANSWER, Receiver, URL_MARKER};
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, http, wait_for};

pub(super) struct Fixture {
    pub directory: tempfile::TempDir,
    pub endpoints: String,
    api: &'static str,
    receiver: Receiver,
}

impl Fixture {
    fn new(endpoints: String, api: &'static str) -> Self {
        Self {
            directory: tempfile::tempdir().expect("a directory"),
            endpoints,
            api,
            receiver: Receiver::start("127.0.0.1"),
        }
    }

    pub(super) fn with_store(members: usize) -> (Self, Cluster) {
        let mut fixture = Self::new(String::new(), "2");
        fixture.ok("umask 077; head -c 32 /dev/urandom | base64 >key");
        let key = fixture.directory.path().join("key").display().to_string();
        let cluster = Cluster::start(members, &["--secret-key-file", &key]);
        fixture.endpoints = Vec::from_iter(cluster.nodes.iter().map(|node| node.url())).join(",");
        (fixture, cluster)
    }

    /// Returns a shell command in which `$M` is the program.
    pub(super) fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(&self.directory).envs([
            ("M", env!("CARGO_BIN_EXE_muster")),
            ("MUSTER_ENDPOINTS", &self.endpoints),
            ("MUSTER_CLIENT_API", self.api),
            ("MUSTER_AGENT_RUN_DIRECTORY", &self.directory.path().display().to_string()),
            ("MUSTER_TEST_NOTIFY_SPEED", "30"),
        ]);
        command
    }

    fn run(&self, script: &str) -> (i32, String) {
        let output = self.command(script).output().expect("a shell");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!text.contains(URL_MARKER), "{script}: {text}");
        (output.status.code().expect("an exit status"), text)
    }

    #[track_caller]
    pub(super) fn expect(&self, script: &str, status: i32, part: &str) -> String {
        let (actual, text) = self.run(script);
        assert!(actual == status && text.contains(part), "{script}: status {actual}: {text}");
        text
    }

    #[track_caller]
    pub(super) fn ok(&self, script: &str) -> String {
        self.expect(script, 0, "")
    }

    #[track_caller]
    pub(super) fn wait_for_output(&self, script: &str, part: &str) {
        wait_for(&format!("{part} from {script}"), TIMEOUT, || self.run(script).1.contains(part));
    }

    fn start(&self, arguments: &str) -> Daemon {
        Daemon::start(
            &mut self.command(&format!("exec $M notify {arguments}")),
            &self.directory.path().join("log"),
        )
    }

    fn add(&self, name: &str, format: &str) {
        self.ok(&format!("echo {} | $M notify add {name} --format {format}", self.receiver.url(name)));
    }

    fn fail_job(&self, name: &str) {
        self.ok(&format!("$M heartbeat expect {name} --every 1day"));
        self.wait_for_output(
            &format!("$M heartbeat --machine m1 --name {name} -- false; $M heartbeat ls {name}"),
            "failed (status 1)",
        );
    }

    /// Returns the state and id of each problem in a message to the channel `ops`.
    #[track_caller]
    fn problems(&self, number: usize) -> Vec<String> {
        let message = self.receiver.request("ops", number).json();
        let problems = message["problems"].as_array().expect("a list").iter();
        problems.map(|it| format!("{} {}", it["state"], it["id"]).replace('"', "")).collect()
    }
}

#[test]
fn dropped_options_and_patterns_that_select_nothing_are_named() {
    let (it, _cluster) = Fixture::with_store(1);
    assert!(!it.ok("$M heartbeat expect dump --every 1h").contains("warning"));
    it.expect("$M heartbeat expect dump --grace 2h", 0, "had other options: --every 3600s --grace 60s");
    let add = format!("echo {} | $M notify add ops", it.receiver.url("ops"));
    let text =
        it.expect(&format!("{add} --format slack --units dump,dupm --logs"), 0, "matches dupm.service");
    assert_eq!(text.matches("warning").count(), 1, "{text}");
    it.expect(&add, 0, "had other options: --format slack --units dump.service,dupm.service --logs");
    it.expect("$M notify mute --for 1h --units dupm", 0, "matches dupm.service");
}

#[test]
fn every_format_is_delivered_beside_a_hanging_receiver_and_no_url_is_shown() {
    let (it, cluster) = Fixture::with_store(1);
    let _sender = it.start("serve");
    let url = it.receiver.url("bad");
    it.expect(&format!("echo '\"{url}\"' | $M notify add bad"), 64, "quotes");
    it.expect(&format!("echo x{url} | $M notify add bad"), 64, "https://");
    it.expect(&format!("$M notify add bad {url}"), 64, "standard input");
    it.expect("$M notify test bad", 1, "not found");
    it.ok("$M kv set /muster/settings/cluster/name 'a&b'");
    for format in ["json", "slack", "discord", "ntfy", "ping"] {
        it.add(format, format);
    }
    assert!(it.receiver.request("ping", 2).head.contains("content-length: 0"));
    it.receiver.answer("a-hang", NO_ANSWER);
    it.add("a-hang", "json");
    it.fail_job("dump");
    let [hang, json, slack, discord, ntfy] =
        ["a-hang", "json", "slack", "discord", "ntfy"].map(|name| it.receiver.request(name, 1));
    assert_in_time!(slack.at < hang.at + Duration::from_secs(5));
    assert_eq!([&json.json()["cluster"], &json.json()["state"]], ["a&b", "open"]);
    assert!(slack.body.starts_with(r#"{"text":"[a&amp;b] heartbeat dump failed on m1: exit status 1"#));
    assert!(
        discord.head.contains("?wait=true ") && discord.body.contains(r#""allowed_mentions":{"parse":[]}"#)
    );
    assert!(ntfy.head.contains("x-title: a&b: problem") && ntfy.body.starts_with("heartbeat dump"));
    it.wait_for_output("$M notify ls", "127.0.0.1 did not answer");
    it.ok("$M notify ls -o json; $M timeline; $M secret ls; cat log");
    it.expect(&format!("grep -rls {URL_MARKER} {}", cluster.directory().display()), 1, "");
    it.ok("$M notify rm slack");
    assert!(!it.ok("$M notify ls; $M secret ls").contains("slack"));
}

#[test]
fn a_rejecting_receiver_is_a_problem_elsewhere_and_stops_the_pings() {
    let (it, _cluster) = Fixture::with_store(1);
    let _sender = it.start("serve");
    it.receiver.answer("moved", "307 Moved\r\nLocation: /target/");
    it.add("moved", "json");
    it.expect("$M notify test moved", 1, "redirects are not followed");
    it.expect("$M status", 1, "notification channel moved is failing");
    it.add("ping", "ping");
    it.receiver.answer("ops", "429 Slow\r\nRetry-After: 7");
    it.add("ops", "json");
    let first = it.receiver.request("ops", 1);
    it.receiver.answer("ops", "204 None");
    assert_eq!(it.problems(2), ["open channel/moved"]);
    assert!(it.receiver.request("ops", 2).at >= first.at + Duration::from_secs(7));
    assert!(it.receiver.requests("ping").is_empty() && it.receiver.requests("target").is_empty());
    it.receiver.answer("moved", "200 OK");
    it.expect("$M notify test moved", 0, "delivered");
    it.receiver.request("ping", 1);
}

#[test]
fn pings_resume_when_an_undelivered_message_is_muted() {
    let (it, _cluster) = Fixture::with_store(1);
    it.receiver.answer("ops", "503 Busy\r\nRetry-After: 20");
    it.add("ops", "json");
    it.fail_job("dump");
    // At the usual speed, the wait would be long enough for a problem, which no mute ends.
    let mut serve = it.command("MUSTER_TEST_NOTIFY_SPEED=10 exec $M notify serve");
    let _sender = Daemon::start(&mut serve, &it.directory.path().join("log"));
    it.wait_for_output("$M notify ls", "retrying");
    it.ok("$M notify mute --for 1h");
    it.receiver.answer("ops", "200 OK");
    it.add("ping", "ping");
    it.receiver.request("ping", 1);
}

#[test]
fn a_new_sender_repeats_only_what_was_not_recorded() {
    let (it, _cluster) = Fixture::with_store(1);
    it.receiver.answer("ops", NO_ANSWER);
    it.add("ops", "json");
    it.expect("$M notify ls", 0, "no sender is active");
    it.ok("$M notify mute --for 1h --heartbeat muted");
    it.fail_job("muted");
    it.fail_job("dump");
    it.expect("$M kv rm /muster/notify/alive; $M status", 1, "notifications are not sent");
    let crashing = it.start("serve");
    let unrecorded = it.receiver.request("ops", 1).json();
    drop(crashing);
    let sent = it.receiver.requests("ops").len();
    it.receiver.answer("ops", "200 OK");
    let mut sender = it.start("serve");
    assert_eq!(it.receiver.request("ops", sent + 1).json()["id"], unrecorded["id"]);
    let _others = [it.start("serve"), it.start("serve")];
    assert!(sender.terminate().success());
    it.ok("$M notify mute --for 1s --heartbeat muted");
    assert_eq!(it.problems(sent + 2), ["open heartbeat/muted"]);
    it.ok("$M heartbeat beat dump --machine m1");
    assert_eq!(it.problems(sent + 3), ["resolved heartbeat/dump"]);
}

#[test]
fn a_sender_that_starts_without_a_quorum_reports_it_and_no_heartbeat_becomes_overdue() {
    let (it, mut cluster) = Fixture::with_store(3);
    it.add("ops", "json");
    it.add("ping", "ping");
    it.ok("$M heartbeat expect dump --every 5s --grace 35s");
    let expected_at = Instant::now();
    cluster.nodes[0].request("GET", "/v2/keys/?quorum=true", None);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let _sender = it.start("serve");
    assert_eq!(it.problems(1), ["open quorum"]);
    wait_for("the grace period to pass", TIMEOUT, || expected_at.elapsed() > Duration::from_secs(41));
    assert_eq!([it.receiver.requests("ops").len(), it.receiver.requests("ping").len()], [1, 0]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.launch());
    it.wait_for_output("$M heartbeat ls dump", "waiting");
    assert!(it.problems(2).contains(&"resolved quorum".to_string()));
    it.receiver.request("ping", 1);
}

#[test]
fn a_wrapped_job_is_silent_on_success_and_fails_if_it_cannot_start() {
    let (it, _cluster) = Fixture::with_store(1);
    it.ok("$M heartbeat expect dump --every 1day");
    let output = it.ok("$M heartbeat --machine m1 --name dump -- sleep 0.5 2>&1");
    assert!(!output.contains("created"), "{output}");
    it.wait_for_output(
        "$M heartbeat --machine m1 --name dump -- /no/such/program; $M heartbeat ls dump",
        "failed (status 127)",
    );
}

#[test]
fn a_result_from_a_store_outage_arrives_later_and_once() {
    let (it, mut cluster) = Fixture::with_store(1);
    it.ok("$M heartbeat expect dump --every 1day; $M heartbeat expect timed --every 1day");
    cluster.nodes[0].kill();
    let job = "$M heartbeat --machine m1 --name";
    // Without systemd-run, as without the right to use it, the wrapper waits itself.
    let mut timed = it
        .command(&format!("PATH=/nowhere TRIGGER_UNIT=a.timer {job} timed -- /bin/sh -c 'exit 8' 2>timed"))
        .spawn()
        .unwrap();
    it.expect(&format!("{job} dump -- sh -c 'exit 7'"), 7, "its result follows");
    it.wait_for_output("cat timed", "its result follows");
    assert_eq!(timed.try_wait().unwrap(), None);
    cluster.nodes[0].start();
    assert_eq!(timed.wait().unwrap().code(), Some(8));
    it.expect("$M heartbeat ls timed", 1, "failed (status 8)");
    it.wait_for_output("$M status", "heartbeat dump failed on m1: exit status 7");
    it.wait_for_output("$M why dump", "heartbeat dump failed on m1: exit status 7");
    it.ok(&format!("{job} dump -- true"));
    it.wait_for_output("$M timeline --unit dump", "heartbeat dump succeeded again on m1");
    assert_eq!(it.ok("$M timeline --unit dump --no-fold").lines().count(), 2);
}

#[test]
fn results_that_wait_for_the_store_disturb_no_run_and_the_last_one_counts() {
    let (fixture, mut cluster) = Fixture::with_store(1);
    fixture.ok("$M heartbeat expect dump --every 1day; cp $M muster");
    cluster.nodes[0].kill();
    let job = "heartbeat --machine m1 --name dump --";
    for _ in 0..3 {
        fixture.expect(&format!("flock -n lock $M {job} true"), 0, "its result follows");
    }
    // An upgrade replaces the program during the last run.
    fixture.expect(
        &format!("flock -n lock ./muster {job} sh -c 'rm muster; exit 7'"),
        7,
        "its result follows",
    );
    let terminated = "heartbeat --machine m1 --name other -- /bin/sh -c 'kill $PPID; exec /bin/sleep 300'";
    fixture.expect(
        &format!("PATH=/nowhere TRIGGER_UNIT=a.timer $M {terminated}"),
        143,
        "the store does not respond",
    );
    cluster.nodes[0].start();
    // Only the couriers work in the directory.
    let is_courier = |process: std::fs::DirEntry| {
        process.path().join("cwd").read_link().is_ok_and(|directory| directory == fixture.directory.path())
    };
    wait_for("the couriers to end", TIMEOUT, || {
        !std::fs::read_dir("/proc").expect("/proc").flatten().any(is_courier)
    });
    fixture.expect("$M heartbeat ls dump", 1, "failed (status 7)");
}

#[test]
fn a_failure_that_a_success_follows_at_once_is_reported() {
    let (fixture, _cluster) = Fixture::with_store(1);
    fixture.add("ops", "json");
    fixture.ok("$M heartbeat expect dump --every 1day");
    fixture
        .ok("for status in 7 0 0; do $M heartbeat --machine m1 --name dump -- sh -c \"exit $status\"; done");
    // On a busy computer, a result can follow its command. The sender starts only then, so that it cannot have seen the failure.
    fixture.wait_for_output("$M heartbeat ls dump --expected", "on time");
    let _sender = fixture.start("serve");
    assert!(fixture.receiver.request("ops", 1).body.contains("heartbeat dump failed on m1: exit status 7"));
    assert_eq!(fixture.problems(1), ["resolved failed-run/heartbeat/dump"]);
}

#[test]
fn a_job_that_is_terminated_has_failed_and_a_suspended_one_is_lost() {
    let (it, _cluster) = Fixture::with_store(1);
    it.ok("$M heartbeat expect dump --every 1day; $M heartbeat expect server --every 1day --running");
    let job = "sh -c 'trap \"exit 0\" TERM; kill $PPID; while sleep 0.1; do :; done'";
    for (name, status, state) in [("dump", 1, "failed (status 143)"), ("server", 0, "waiting")] {
        it.ok(&format!("$M heartbeat --machine m1 --name {name} -- {job}"));
        it.wait_for_output(&format!("$M heartbeat ls {name}; echo status $?"), &format!("status {status}\n"));
        it.expect(&format!("$M heartbeat ls {name}"), status, state);
    }
    let frozen =
        "exec $M heartbeat --machine m1 --name frozen --ttl 2s -- sh -c 'echo $$ >pid; exec sleep 300'";
    let _wrapper = Daemon::start(&mut it.command(frozen), &it.directory.path().join("log"));
    it.wait_for_output("$M heartbeat ls frozen", "command");
    it.ok("kill -STOP $(cat pid)");
    it.wait_for_output("$M heartbeat ls frozen", "no heartbeat of frozen is alive");
    it.ok("kill -CONT $(cat pid)");
    it.wait_for_output("$M heartbeat ls frozen", "command");
    it.ok("kill $(cat pid)");
}

#[test]
fn an_overdue_heartbeat_keeps_its_last_beat_and_is_in_the_timeline() {
    let (it, _cluster) = Fixture::with_store(1);
    let _sender = it.start("serve");
    it.ok("$M heartbeat expect dump --every 4s --grace 1s");
    it.wait_for_output("$M timeline", "heartbeat dump is overdue");
    wait_for("the last beat of an overdue heartbeat", TIMEOUT, || {
        it.ok("$M heartbeat beat dump --machine m1 --ttl 1s");
        it.wait_for_output("$M heartbeat ls dump", "overdue");
        it.wait_for_output("$M kv ls /muster/expected/.receipts/dump", "@overdue");
        it.run("$M heartbeat ls dump").1.contains("s ago")
    });
    it.wait_for_output("$M why dump", "heartbeat dump is overdue: its last beat came at");
    it.expect("$M timeline --unit dump", 0, "heartbeat dump is no longer overdue");
}

#[test]
fn an_endless_input_is_refused_with_its_limit() {
    let (it, _cluster) = Fixture::with_store(1);
    for command in [
        "kv set /a",
        "reboot policy set -",
        "reboot policy set /dev/zero",
        "-u ann kv ls",
        "heartbeat render /dev/zero --to -",
    ] {
        let (status, text) = it.run(&format!("$M {command} </dev/zero"));
        assert!(status != 0 && text.contains("exceeds the limit of"), "{command}: {text}");
    }
}

#[test]
fn a_ping_url_works_at_every_member_and_only_its_hash_is_stored() {
    let (it, cluster) = Fixture::with_store(3);
    it.ok("$M heartbeat expect dump --every 1s --grace 0s");
    it.wait_for_output("$M status", "heartbeat dump is overdue");
    it.expect("$M heartbeat ls dump", 1, "overdue");
    it.expect("$M heartbeat expect dump --every 0s", 64, "--every");
    let new_token = || {
        it.ok("$M heartbeat expect dump --every 1day --url 2>/dev/null | sed 's,.*/,,'").trim().to_string()
    };
    let (replaced, token) = (new_token(), new_token());
    let urls = Vec::from_iter(cluster.nodes.iter().map(|node| node.url()));
    let ping = |member: usize, method, path: &str| {
        http::request(&urls[member], method, &format!("/muster/v1/ping/{path}"), None).unwrap().status
    };
    assert_eq!(
        [ping(0, "GET", &token), ping(0, "POST", &replaced), ping(0, "POST", &format!("{token}/x"))],
        [405, 404, 400]
    );
    it.expect("$M heartbeat ls dump", 0, "waiting");
    let index = || cluster.nodes[0].request("GET", "/v2/keys/", None).index();
    let (before, started) = (index(), Instant::now());
    assert!((0..30).all(|count| ping(count % 3, "POST", &token) == 200));
    assert_eq!(ping(1, "POST", &format!("{token}/3")), 200);
    assert!(index() - before <= started.elapsed().as_secs() + 2);
    it.expect("$M status", 1, "heartbeat dump failed: exit status 3");
    assert_eq!(ping(2, "POST", &format!("{token}/0")), 200);
    it.expect("$M heartbeat ls dump --expected -o json", 0, r#""state":"on_time""#);
    it.expect(&format!("grep -rls -e {token} {}", cluster.directory().display()), 1, "");
    it.expect("$M heartbeat rm dump", 0, "no longer expected");
    assert_eq!(ping(0, "POST", &token), 404);
}

#[test]
fn a_running_command_meets_an_expectation_only_on_request() {
    let (it, _cluster) = Fixture::with_store(1);
    let script = "exec $M heartbeat --machine m1 --name dump -- tail --pid=$$ -f /dev/null";
    let _command = Daemon::start(&mut it.command(script), &it.directory.path().join("log"));
    it.ok("$M heartbeat expect dump --every 1s --grace 0s --running");
    it.wait_for_output("$M heartbeat ls dump --expected", "on time");
    it.ok("$M heartbeat expect dump --every 1s --grace 0s");
    it.wait_for_output("$M status", "heartbeat dump is overdue");
}

#[test]
fn watch_retries_its_command_with_the_json() {
    let (it, _cluster) = Fixture::with_store(1);
    let _watch = it.start("watch --exec 'if mkdir tried; then exit 1; fi; cat >>messages'");
    it.fail_job("dump");
    it.wait_for_output("cat messages", r#""state":"open""#);
    it.ok("$M heartbeat rm dump");
    it.wait_for_output("cat messages", r#""state":"resolved""#);
    assert_eq!(it.ok("cat messages").lines().count(), 2);
}

#[test]
fn with_etcd_the_url_comes_from_a_file() {
    let Some(etcd) = Etcd::start() else { return };
    for api in ["2", "3"] {
        let it = Fixture::new(etcd.url(), api);
        let _sender = it.start("serve");
        it.expect(&format!("echo {} | tee url | $M notify add ops", it.receiver.url("ops")), 1, "--url-file");
        it.expect("$M heartbeat expect dump --url", 1, "omit --url");
        it.ok("$M notify add ops --url-file url");
        it.fail_job("dump");
        assert_eq!(it.problems(1), ["open heartbeat/dump"]);
        it.ok("$M heartbeat beat dump --machine m1");
        assert_eq!(it.problems(2), ["resolved heartbeat/dump"]);
        it.ok("$M notify rm ops && $M heartbeat rm dump");
    }
}

#[test]
fn new_terms_of_an_expectation_keep_its_failed_run() {
    let (it, _cluster) = Fixture::with_store(1);
    it.fail_job("dump");
    it.ok("$M heartbeat expect dump --every 2day && $M heartbeat ls dump | grep 'failed (status 1)'");
}
