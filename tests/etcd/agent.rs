//! What agents do and leave undone, against a real etcd.

mod faults;

use crate::common;

use std::time::{Duration, Instant};

use common::machines::*;
use common::relay::{Act, Relay};
use muster::agent::AgentError;
use muster::client::{DeleteOptions, GetOptions, KeyNode, PutOptions};
use muster::model::machine::{MachineInfo, RefusedMachineRecord};
use muster::model::unit::{DesiredUnitState, UnitRecord};
use muster::model::{self, unitfile};
use muster::systemd::{Systemd, UnitOrigin};

#[test]
fn units_spread_move_when_a_machine_dies_and_wait_with_a_reason() {
    in_a_cluster(async |etcd| {
        let mut machines = ["m1", "m2", "m3"].map(Machine::new);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        for unit in ["web@1.service", "web@2.service", "web@3.service"] {
            launch(&client, unit, SHY).await;
        }
        launch(&client, "free.service", PLAIN).await;
        let up = |machines: &[Machine], unit: &str| machines.iter().position(|machine| machine.active(unit));
        let units = ["web@1.service", "web@2.service", "web@3.service", "free.service"];
        until("four active units", async || units.iter().all(|unit| up(&machines, unit).is_some())).await;
        let mut homes: Vec<_> = units[..3].iter().map(|unit| up(&machines, unit)).collect();
        homes.sort();
        assert_eq!(homes, [Some(0), Some(1), Some(2)]);

        // The machine with the free unit dies, and its web unit finds no other place.
        let dead = up(&machines, "free.service").expect("a machine");
        let homeless = units[..3].iter().find(|unit| machines[dead].active(unit)).expect("a web unit");
        machines[dead].kill_agent();
        let survivors: Vec<&Machine> =
            machines.iter().enumerate().filter(|(n, _)| *n != dead).map(|(_, machine)| machine).collect();
        let took =
            until("the free unit elsewhere", async || survivors.iter().any(|m| m.active("free.service")))
                .await;
        assert!(took <= TTL + Duration::from_secs(2), "it took {took:?}");
        until("a reason", async || {
            schedule(&client, homeless).await.is_some_and(|record| record.machine.is_none())
        })
        .await;
        let reason = schedule(&client, homeless).await.expect("a record").reason;
        assert!(reason.contains("conflicts with web@"), "{reason}");
        let calls = survivors.iter().flat_map(|machine| machine.systemd.calls()).collect::<Vec<_>>();
        assert!(!calls.iter().any(|call| call.starts_with("stop")), "{calls:?}");
    });
}

#[test]
fn a_wiped_or_broken_registry_stops_nothing() {
    with_a_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN).await;
        launch(&client, "b.service", PLAIN).await;
        until("both units", async || machine.active("a.service") && machine.active("b.service")).await;
        machine.systemd.clear_calls();

        let nonsense = PutOptions { value: Some("nonsense".into()), ..Default::default() };
        client.put("/muster/units/a.service", &nonsense).await.expect("a write");
        // The engine and the agent look at everything to place this one.
        launch(&client, "c.service", PLAIN).await;
        until("a third unit", async || machine.active("c.service")).await;
        let everything = DeleteOptions { recursive: true, ..Default::default() };
        client.delete("/muster/units", &everything).await.expect("a removal");
        let since = Instant::now();
        until("time to do harm", async || since.elapsed() > Duration::from_secs(1)).await;
        let calls = machine.systemd.calls();
        assert!(!calls.iter().any(|call| call.starts_with("stop")), "{calls:?}");
    });
}

#[test]
fn a_unit_that_hangs_or_fails_holds_up_nobody_and_one_stopped_by_hand_is_not_fought() {
    with_a_machine(async |_etcd, machine, client| {
        machine.systemd.block_jobs(&name("hangs.service"));
        machine.systemd.fail_start(&name("fails.service"));
        machine.systemd.refuse_start(&name("refused.service"), "Unit has a bad setting.");
        for unit in ["fails.service", "hangs.service", "refused.service", "works.service"] {
            launch(&client, unit, PLAIN).await;
        }
        until("the unit that works", async || machine.active("works.service")).await;
        until("the failure", async || {
            state(&client, "m1", "fails.service")
                .await
                .is_some_and(|s| s.active == "failed" && s.request == 1)
        })
        .await;
        until("the refusal", async || {
            let refused = state(&client, "m1", "refused.service").await;
            refused.is_some_and(|state| state.problem.contains("bad setting") && state.request == 1)
        })
        .await;
        assert!(!machine.active("hangs.service"));
        machine.systemd.unblock_jobs();
        until("the unit that hung", async || machine.active("hangs.service")).await;

        machine.systemd.set_active_state(&name("works.service"), "inactive");
        until("what was done by hand", async || {
            state(&client, "m1", "works.service").await.is_some_and(|state| state.active == "inactive")
        })
        .await;
        want(&client, "works.service", PLAIN, DesiredUnitState::Launched, 2).await;
        until("the unit, asked for again", async || machine.active("works.service")).await;
        let starts = machine.systemd.calls().iter().filter(|call| *call == "start works.service").count();
        assert_eq!(starts, 2);
    });
}

#[test]
fn a_second_machine_with_the_same_id_touches_nothing_and_is_named_to_those_who_look_at_the_first() {
    in_a_cluster(async |etcd| {
        let mut one = Machine::new("twin");
        one.start_agent(&etcd);
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN).await;
        until("the first's unit", async || {
            state(&client, "twin", "a.service").await.is_some_and(|state| state.active == "active")
        })
        .await;
        let before = present(&client, "twin").await.expect("the first");
        // More than once: whoever comes second must not win by chance.
        for round in 0..3 {
            let mut two = Machine { boot: format!("another-{round}"), ..Machine::new("twin") };
            two.start_agent(&etcd);
            let (_, task) = two.agent.take().expect("an agent");
            let ended = tokio::time::timeout(LIMIT, task).await.expect("an end").expect("no panic");
            let error = ended.expect_err("a refusal");
            assert!(matches!(error, AgentError::Duplicate(_)), "{error:?}");
            assert!(error.to_string().contains("in use by the running machine twin"), "{error}");
            assert_eq!(two.systemd.calls(), Vec::<String>::new());
            let note = format!("/muster/refused/twin/another-{round}");
            assert_eq!(read::<RefusedMachineRecord>(&client, &note).await.expect("a note").hostname, "twin");
        }
        assert_eq!(present(&client, "twin").await.expect("the first"), before);
        assert!(one.active("a.service"));
    });
}

#[test]
fn a_machine_that_reboots_before_its_presence_has_expired_waits_for_that_and_is_no_duplicate() {
    with_a_machine(async |etcd, mut machine, client| {
        until("the machine", async || present(&client, "m1").await.is_some()).await;
        machine.kill_agent();
        machine.boot = "the-next-boot".into();
        machine.start_agent(&etcd);
        until("its next boot", async || {
            read::<MachineInfo>(&client, "/muster/machines/m1/info")
                .await
                .is_some_and(|info| info.boot_id == "the-next-boot" && !info.registering)
        })
        .await;
        machine.stop_agent().await.expect("it was no duplicate");
    });
}

#[test]
fn a_machine_that_was_cut_off_while_another_took_its_id_ends_and_harms_nobody() {
    in_a_cluster(async |etcd| {
        let way = Relay::start(&etcd.url(), |_| Act::Pass);
        let mut one = Machine::new("twin");
        one.start_agent_at(&way.url);
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN).await;
        until("the first's unit", async || one.active("a.service")).await;
        way.cut();
        until("the end of its presence", async || present(&client, "twin").await.is_none()).await;
        let mut two = Machine { boot: "another".into(), ..Machine::new("twin") };
        two.start_agent(&etcd);
        until("the second", async || {
            present(&client, "twin").await.is_some_and(|(boot_id, _)| boot_id == "another")
        })
        .await;
        // What is placed there now is the second's, and the first hears of it as soon as it hears anything.
        one.systemd.clear_calls();
        launch(&client, "b.service", PLAIN).await;
        until("the second's unit", async || two.active("b.service")).await;
        way.heal();
        let (_, task) = one.agent.take().expect("an agent");
        let ended = tokio::time::timeout(LIMIT, task).await.expect("an end").expect("no panic");
        assert!(matches!(ended, Err(AgentError::Duplicate(_))), "{ended:?}");
        assert_eq!(one.systemd.calls(), Vec::<String>::new());
        assert!(one.active("a.service"), "what it had goes on");
        let info: MachineInfo = read(&client, "/muster/machines/twin/info").await.expect("the second");
        assert_eq!((info.boot_id.as_str(), info.agent_stopped), ("another", false));
        two.stop_agent().await.expect("the second goes on");
    });
}

#[test]
fn a_machine_stays_present_while_the_states_of_many_units_are_published_slowly() {
    in_a_cluster(async |etcd| {
        let slow = Relay::start(&etcd.url(), |line| match line {
            line if line.starts_with("PUT") && line.contains("/units/") => {
                Act::Delay(Duration::from_millis(300))
            }
            _ => Act::Pass,
        });
        let mut machine = Machine::new("m1");
        machine.start_agent_at(&slow.url);
        let client = client(&etcd);
        until("the machine", async || present(&client, "m1").await.is_some()).await;
        let (_, created) = present(&client, "m1").await.expect("the machine");
        // One after the other they would take ten times as long as the machine's presence lasts.
        let units: Vec<String> = (0..100).map(|n| format!("u{n}.service")).collect();
        for unit in &units {
            launch(&client, unit, PLAIN).await;
        }
        until("all states", async || {
            let all = GetOptions::linearizable();
            let states = client.get("/muster/machines/m1/units", &all).await;
            let active =
                |node: &KeyNode| node.value.as_deref().is_some_and(|v| v.contains("\"active\":\"active\""));
            states.is_ok_and(|states| states.node.nodes.iter().filter(|node| active(node)).count() == 100)
        })
        .await;
        assert_eq!(present(&client, "m1").await.expect("the machine").1, created, "it was never absent");
    });
}

#[test]
fn a_unit_whose_name_the_host_has_or_needs_is_refused_with_a_reason_and_the_hosts_own_is_left_alone() {
    with_a_machine(async |_etcd, machine, client| {
        let (id, fragment) = ("host.service".into(), "/usr/lib/systemd/system/host.service".into());
        let origin = UnitOrigin { id, load: "loaded".into(), fragment, active: "active".into() };
        machine.systemd.add_host_unit(&name("host.service"), origin);
        for (unit, why) in [
            (
                "host.service",
                "a local unit with the same name is loaded (/usr/lib/systemd/system/host.service)",
            ),
            // Whoever writes keys by hand is told by the machine.
            ("dbus.service", "it belongs to an essential system unit"),
        ] {
            launch(&client, unit, PLAIN).await;
            until("the refusal", async || {
                let refused = state(&client, "m1", unit).await;
                refused.is_some_and(|s| s.refused && s.request == 1 && s.problem.contains(why))
            })
            .await;
            client
                .delete(&format!("/muster/units/{unit}"), &DeleteOptions::default())
                .await
                .expect("a removal");
            until("silence about it", async || state(&client, "m1", unit).await.is_none()).await;
        }
        assert_eq!(machine.systemd.calls(), Vec::<String>::new());
        assert!(!machine.disk.path().join("run/units/host.service").exists());
        assert!(!machine.disk.path().join("systemd/host.service.d").exists());
    });
}

#[test]
fn files_that_systemd_does_not_read_are_a_failure_of_their_units_and_read_before_these_start() {
    with_a_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN).await;
        until("the unit", async || machine.active("a.service")).await;
        machine.systemd.clear_calls();
        machine.systemd.refuse_reload(Some("no space in /run"));
        want(&client, "a.service", SHY, DesiredUnitState::Launched, 2).await;
        until("the failure", async || {
            state(&client, "m1", "a.service").await.is_some_and(|state| {
                state.problem.contains("daemon-reload failed") && state.problem.contains("no space in /run")
            })
        })
        .await;
        launch(&client, "b.service", PLAIN).await;
        until("another unit", async || machine.active("b.service")).await;
        assert!(!machine.systemd.calls().contains(&"start a.service".into()), "it has the old text");
        machine.systemd.refuse_reload(None);
        until("the new text", async || {
            let state = state(&client, "m1", "a.service").await;
            state.is_some_and(|s| s.active == "active" && s.request == 2 && s.problem.is_empty())
        })
        .await;

        // Nor is a unit gone before systemd has forgotten it.
        machine.systemd.keep_loaded(&name("a.service"));
        machine.systemd.refuse_reload(Some("no space in /run"));
        client.delete("/muster/units/a.service", &DeleteOptions::default()).await.expect("a removal");
        until("the failure", async || {
            state(&client, "m1", "a.service").await.is_some_and(|s| s.problem.contains("no space in /run"))
        })
        .await;
        machine.systemd.refuse_reload(None);
        until("silence about it", async || state(&client, "m1", "a.service").await.is_none()).await;
    });
}

#[test]
fn a_name_is_looked_at_again_when_systemd_reads_its_files() {
    with_a_machine(async |_etcd, machine, client| {
        let folder = machine.disk.path().join("lib");
        std::fs::create_dir(&folder).expect("a folder");
        let file = folder.join("web.service");
        std::fs::write(&file, PLAIN).expect("a file");
        machine.systemd.set_unit_path(&[folder]);
        launch(&client, "web.service", PLAIN).await;
        until("the refusal", async || {
            let refused = state(&client, "m1", "web.service").await;
            refused.is_some_and(|s| {
                s.refused
                    && s.problem.contains(&format!("it conflicts with the local file {}", file.display()))
            })
        })
        .await;
        std::fs::remove_file(&file).expect("the file is there");
        Systemd::new(machine.systemd.clone()).reload().await.expect("nothing refuses it");
        until("the unit", async || machine.active("web.service")).await;

        // Nor does a name stay free that was.
        let (text, record) = (format!("{PLAIN}# late\n"), model::unit_record_key(&name("late.service")));
        want(&client, "late.service", &text, DesiredUnitState::Inactive, 1).await;
        let key = model::unit_file_key(&unitfile::hash(&text));
        client.delete(&key, &DeleteOptions::default()).await.expect("a removal");
        let mut wanted: UnitRecord = read(&client, &record).await.expect("a record");
        (wanted.desired, wanted.generation) = (DesiredUnitState::Launched, 2);
        let put = |value: String| PutOptions { value: Some(value), ..Default::default() };
        client.put(&record, &put(serde_json::to_string(&wanted).expect("a record"))).await.expect("a record");
        until("the agent to miss the text", async || {
            state(&client, "m1", "late.service").await.is_some_and(|s| s.problem.contains("not in the store"))
        })
        .await;
        let (id, fragment) = ("late.service".into(), "/etc/systemd/system/late.service".into());
        let origin = UnitOrigin { id, load: "loaded".into(), fragment, active: "active".into() };
        machine.systemd.add_host_unit(&name("late.service"), origin);
        Systemd::new(machine.systemd.clone()).reload().await.expect("nothing refuses it");
        client.put(&key, &put(text)).await.expect("a text");
        until("the refusal", async || state(&client, "m1", "late.service").await.is_some_and(|s| s.refused))
            .await;
        let calls = machine.systemd.calls();
        assert!(!calls.iter().any(|call| call.contains("late.service")), "{calls:?}");
    });
}

#[test]
fn while_systemd_does_not_tell_whose_a_name_is_nothing_of_the_hosts_own_unit_is_published() {
    with_a_machine(async |_etcd, machine, client| {
        let (id, fragment) = ("host.service".into(), "/etc/systemd/system/host.service".into());
        let origin = UnitOrigin { id, load: "loaded".into(), fragment, active: "active".into() };
        machine.systemd.add_host_unit(&name("host.service"), origin);
        machine.systemd.set_active_state(&name("host.service"), "active");
        machine.systemd.refuse_origins(Some("too busy"));
        launch(&client, "host.service", PLAIN).await;
        let mut told = None;
        until("what is in the way", async || {
            told = state(&client, "m1", "host.service").await;
            told.is_some()
        })
        .await;
        let told = told.expect("the condition held");
        assert!(told.problem.contains("too busy"), "{told:?}");
        assert_eq!(
            (told.load.as_str(), told.active.as_str(), told.main_pid),
            ("not-found", "inactive", None)
        );
        machine.systemd.refuse_origins(None);
        until("the refusal", async || state(&client, "m1", "host.service").await.is_some_and(|s| s.refused))
            .await;
    });
}

#[test]
fn a_unit_that_systemd_does_not_find_before_it_reads_its_files_starts_when_it_has_read_them() {
    with_a_machine(async |_etcd, machine, client| {
        machine.systemd.hide_until_reload(&name("a.service"));
        machine.systemd.refuse_reload(Some("no space in /run"));
        launch(&client, "a.service", PLAIN).await;
        until("the failure", async || {
            let state = state(&client, "m1", "a.service").await;
            state.is_some_and(|s| s.problem.contains("daemon-reload failed: ") && s.request == 0)
        })
        .await;
        machine.systemd.refuse_reload(None);
        until("the unit", async || {
            let state = state(&client, "m1", "a.service").await;
            state.is_some_and(|s| s.active == "active" && s.request == 1 && s.problem.is_empty())
        })
        .await;
    });
}

#[test]
fn the_state_left_by_a_late_start_check_is_deleted() {
    with_a_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN).await;
        until("the agent", async || machine.active("a.service")).await;
        let marker = r#"{"load":"not-found","active":"activating","sub":"dead","generation":0}"#;
        let put = PutOptions { value: Some(marker.into()), ..Default::default() };
        let key = "/muster/machines/m1/units/removed.service";
        client.put(key, &put).await.expect("a write");
        until("the deletion", async || {
            client.get(key, &GetOptions::linearizable()).await.is_err_and(|error| error.is_not_found())
        })
        .await;
    });
}
