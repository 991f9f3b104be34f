//! Jobs under `muster heartbeat`, with a real store and the agent's socket.

use std::time::Instant;

use tokio::runtime::Runtime;

use muster_client::Client;
use muster_config::{ClientFragment, ClientSettings};
use muster_heartbeat::relay::RelayServer;

use super::notify::Fixture;
use crate::common::daemon::Daemon;
use crate::common::http;

/// Runs a copy of the program as a user who is not root and cannot use the store.
const AS_USER: &str = "cp -n $M muster; chmod 755 .; MUSTER_CERT=/missing MUSTER_KEY=/missing \
    $([ $(id -u) != 0 ] || echo setpriv --reuid=65534 --regid=65534 --clear-groups) ./muster";
const ALLOW_USER: &str = "--user 65534,$(id -u)";
/// A job that runs until the file `hold` is removed.
const HELD_JOB: &str = "sh -c 'while [ -e hold ]; do sleep 0.1; done; exit 5'";

/// Serves the socket as the agent of m1, until the runtime is dropped.
fn start_agent(fixture: &Fixture) -> Runtime {
    let (runtime, directory) = (Runtime::new().expect("a runtime"), fixture.directory.path());
    let fragment =
        ClientFragment { endpoints: Some(vec![fixture.endpoints.clone()]), ..ClientFragment::default() };
    runtime.block_on(async {
        let client = Client::new(&ClientSettings::try_from(fragment).expect("settings")).expect("a client");
        let server = RelayServer::bind(client, "m1".parse().expect("an id"), directory, directory).await;
        tokio::spawn(server.expect("the socket"));
    });
    runtime
}

/// Starts [`HELD_JOB`], and waits until the agent lists it.
fn start_held_job(fixture: &Fixture, name: &str) -> Daemon {
    let program = AS_USER.replace("MUSTER_CERT", "exec env MUSTER_CERT");
    let script = format!("touch hold; {program} heartbeat --name {name} -- {HELD_JOB}");
    let job = Daemon::start(&mut fixture.command(&script), &fixture.directory.path().join("log"));
    fixture.wait_for_output("cat watched-jobs.json", &format!(r#"{{"name":"{name}","#));
    job
}

#[test]
fn a_user_runs_any_job_and_reports_only_what_is_allowed() {
    let (fixture, _cluster) = Fixture::with_store(1);
    let _agent = start_agent(&fixture);
    fixture.ok("$M heartbeat expect dump --every 1h; $M heartbeat --machine m1 --name dump -- false; true");
    for name in ["dump", "dump@1", "dump.service"] {
        let text = fixture.expect(
            &format!("{AS_USER} heartbeat --name {name} -- echo done"),
            0,
            "may not report dump;",
        );
        assert!(
            text.starts_with("done\n")
                && text.contains("expect dump --every 3600s --grace 60s --min 1 --user"),
            "{text}"
        );
        fixture.expect(&format!("{AS_USER} heartbeat beat {name}"), 1, "may not report");
    }
    fixture.expect("$M heartbeat ls dump", 1, "failed (status 1)");
    fixture.ok(&format!("$M heartbeat expect dump --every 1h {ALLOW_USER}"));
    assert_eq!(fixture.expect(&format!("{AS_USER} heartbeat --name dump -- sh -c 'exit 7'"), 7, ""), "");
    fixture.wait_for_output("$M status", "heartbeat dump failed on m1: exit status 7");
    fixture.ok(&format!("{AS_USER} heartbeat beat dump"));
    fixture.wait_for_output("$M heartbeat ls dump", "on time");
}

#[test]
fn a_job_runs_as_under_a_shell_whatever_is_wrong_with_the_settings() {
    let (fixture, _cluster) = Fixture::with_store(1);
    let _agent = start_agent(&fixture);
    fixture.ok("echo '[client' >broken.toml; echo 'cat; exit 9' >script; chmod +x script");
    for setting in
        ["MUSTER_CONFIG=broken.toml", "MUSTER_HEARTBEAT_TTL=0s", "MUSTER_LOG==", "MUSTER_ENDPOINTS=:"]
    {
        fixture.expect(
            &format!("echo input | {setting} $M heartbeat --machine m1 -- ./script"),
            9,
            "input\n",
        );
    }
    fixture.ok("nohup $M heartbeat --machine m1 -- sh -c 'kill -HUP $PPID $$' </dev/null");
    fixture.expect("$M heartbeat --ttl 0s -- echo ran", 64, "at least 1s");
}

#[test]
fn results_outlast_a_store_outage_and_the_agent_and_keep_their_permission() {
    let (fixture, mut cluster) = Fixture::with_store(1);
    let agent = start_agent(&fixture);
    fixture.ok(&format!(
        "$M heartbeat expect dump --every 1h {ALLOW_USER}; $M heartbeat expect other --every 1h"
    ));
    cluster.nodes[0].kill();
    for (name, status) in [("other", 0), ("dump", 7), ("dump", 0)] {
        assert_eq!(
            fixture.expect(
                &format!("{AS_USER} heartbeat --name {name} -- sh -c 'exit {status}'"),
                status,
                ""
            ),
            ""
        );
    }
    drop(agent);
    cluster.nodes[0].start();
    let _agent = start_agent(&fixture);
    fixture.wait_for_output("cat watched-jobs.json", r#""results":[]"#);
    fixture.expect("$M heartbeat ls dump", 0, "on time");
    fixture.wait_for_output("$M timeline --unit dump", "heartbeat dump failed on m1: exit status 7");
    fixture.expect("$M heartbeat ls other", 0, "waiting");
}

#[test]
fn a_run_outlasts_its_agent_and_fails_with_its_wrapper_or_its_machine() {
    let (fixture, _cluster) = Fixture::with_store(1);
    let agent = start_agent(&fixture);
    fixture.ok(&format!(
        "for name in lasting killed lost rebooted; do $M heartbeat expect $name --every 1h {ALLOW_USER}; done"
    ));
    drop(start_held_job(&fixture, "killed"));
    fixture.wait_for_output("$M status", "killed failed on m1: `muster heartbeat` was killed");
    let _lasting = start_held_job(&fixture, "lasting");
    fixture.wait_for_output("$M heartbeat ls lasting", "command");
    drop(agent);
    let agent = start_agent(&fixture);
    fixture.ok("rm hold");
    fixture.wait_for_output("$M status", "lasting failed on m1: exit status 5");
    let lost = start_held_job(&fixture, "lost");
    drop((agent, lost));
    let agent = start_agent(&fixture);
    fixture.wait_for_output("$M status", "lost failed on m1: the job ended while the agent was away");
    let rebooted = start_held_job(&fixture, "rebooted");
    drop((agent, rebooted));
    fixture.ok("rm hold jobs.sock");
    let _agent = start_agent(&fixture);
    fixture.wait_for_output(
        "$M status",
        "rebooted failed on m1: a reboot or shutdown of the machine ended the job",
    );
}

#[test]
fn a_success_elsewhere_hides_no_failure_and_more_machines_than_expected_are_named() {
    let (fixture, _cluster) = Fixture::with_store(1);
    fixture.expect("$M heartbeat expect dump --every 1day", 0, "a run that ends 1m later than usual");
    fixture.ok("for run in m2:false m3:true m4:false; do $M heartbeat --machine ${run%:*} --name dump -- ${run#*:}; done; true");
    fixture.expect(
        "$M heartbeat ls dump",
        1,
        "failed on m4, m2; 3 machines report, 1 expected; to judge each",
    );
    fixture.expect("$M status", 1, "heartbeat dump failed on m4: exit status 1; also on m2: exit status 1");
    fixture.expect("$M heartbeat expect dump --machine nowhere", 1, "not found");
    fixture.expect("$M heartbeat expect dump --on role=db", 1, "no machine matches");
}

#[test]
fn metadata_selects_the_machines_also_later_and_each_is_judged() {
    let (fixture, _cluster) = Fixture::with_store(1);
    let register = |id: &str| {
        let info = format!(r#"{{"id":"{id}","hostname":"{id}","boot_id":"b","metadata":{{"role":"db"}}}}"#);
        fixture.ok(&format!("$M kv set /muster/machines/{id}/info '{info}'"));
    };
    register("m1");
    let _sender =
        Daemon::start(&mut fixture.command("exec $M notify serve"), &fixture.directory.path().join("log"));
    let expect = "TZ=Asia/Tokyo $M heartbeat expect dump --at '0 0 1 1 *' --on role=db";
    let text =
        fixture.expect(expect, 0, r#"at "0 0 1 1 * Asia/Tokyo" on 1 machine, with a grace period of 1h"#);
    assert!(text.contains("-01-01 01:00:00 JST"), "{text}");
    fixture.ok("$M heartbeat beat dump --machine m1; $M kv rm /muster/expected/.receipts/dump/@timer");
    register("m2");
    fixture.wait_for_output("$M heartbeat ls dump", "1 of 2");
    fixture.expect("$M heartbeat ls dump", 0, "waiting");
    fixture.ok("$M kv rm /muster/expected/.receipts/dump/m2");
    fixture.expect("$M status", 1, "heartbeat dump is overdue on m2: no beat within 1h");
    fixture.expect("$M heartbeat expect dump --at 2001-01-01", 64, "every year");
}

#[test]
fn a_ping_url_takes_the_signals_of_healthchecks() {
    let (fixture, cluster) = Fixture::with_store(1);
    let output = "x".repeat(100_000);
    for schedule in ["--every 1day", "--at yearly"] {
        let token = fixture
            .ok(&format!("$M heartbeat expect dump {schedule} --grace 2s --url 2>/dev/null | sed 's,.*/,,'"));
        let ping = |suffix: &str| {
            let path = format!("/muster/v1/ping/{}{suffix}?rid=1", token.trim());
            assert_eq!(
                http::request(&cluster.nodes[0].url(), "POST", &path, Some(&output))
                    .expect("an answer")
                    .status,
                200
            );
        };
        ping("/fail");
        ["/log", "/start"].into_iter().for_each(ping);
        fixture.expect("$M heartbeat ls dump", 1, "failed (status 1)");
        ping("");
        fixture.expect("$M heartbeat ls dump", 0, "on time");
        let started = Instant::now();
        ping("/start");
        fixture.wait_for_output("$M status", "has not ended within 2s of its ping to /start");
        assert!(started.elapsed().as_secs() >= 2);
    }
}
