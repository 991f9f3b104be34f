//! Tests agents with a fake systemd against a real etcd.

mod faults;

use std::time::{Duration, Instant};

use muster_agent::AgentError;
use muster_client::{DeleteOptions, GetOptions, KeyNode, PutOptions};
use muster_model::records::machine::{MachineInfo, RefusedMachineRecord};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::{self as model, unitfile};
use muster_systemd::{Systemd, UnitLookupResult};

use crate::common;
use common::machines::*;
use common::relay::{Relay, RelayAction};

#[test]
fn units_spread_and_move_or_stay_pending_after_machine_loss() {
    with_etcd(async |etcd| {
        let mut machines = ["m1", "m2", "m3"].map(Machine::with_short_ttl);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        for unit in ["web@1.service", "web@2.service", "web@3.service"] {
            launch(&client, unit, CONFLICTING_UNIT).await;
        }
        launch(&client, "free.service", PLAIN_UNIT).await;
        let host_of =
            |machines: &[Machine], unit: &str| machines.iter().position(|machine| machine.is_active(unit));
        let units = ["web@1.service", "web@2.service", "web@3.service", "free.service"];
        until("four active units", async || units.iter().all(|unit| host_of(&machines, unit).is_some()))
            .await;
        let mut hosts: Vec<_> = units[..3].iter().map(|unit| host_of(&machines, unit)).collect();
        hosts.sort();
        assert_eq!(hosts, [Some(0), Some(1), Some(2)]);

        // Kill the machine that runs `free.service`. Its web unit conflicts on all other machines.
        let dead = host_of(&machines, "free.service").expect("a machine");
        let unplaced = units[..3].iter().find(|unit| machines[dead].is_active(unit)).expect("a web unit");
        machines[dead].kill_agent();
        let survivors: Vec<&Machine> =
            machines.iter().enumerate().filter(|(n, _)| *n != dead).map(|(_, machine)| machine).collect();
        let took =
            until("the free unit elsewhere", async || survivors.iter().any(|m| m.is_active("free.service")))
                .await;
        assert_in_time!(took <= PRESENCE_TTL + Duration::from_secs(2), "it took {took:?}");
        until("a reason", async || {
            read_placement(&client, unplaced).await.is_some_and(|record| record.machine.is_none())
        })
        .await;
        let reason = read_placement(&client, unplaced).await.expect("a record").reason;
        assert!(reason.contains("conflicts with web@"), "{reason}");
        let calls = survivors.iter().flat_map(|machine| machine.systemd.calls()).collect::<Vec<_>>();
        assert!(!calls.iter().any(|call| call.starts_with("stop")), "{calls:?}");
    });
}

#[test]
fn wiped_or_corrupt_registry_stops_no_unit() {
    with_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN_UNIT).await;
        launch(&client, "b.service", PLAIN_UNIT).await;
        until("both units", async || machine.is_active("a.service") && machine.is_active("b.service")).await;
        machine.systemd.clear_calls();

        let nonsense = PutOptions { value: Some("nonsense".into()), ..Default::default() };
        client.put("/muster/units/a.service", &nonsense).await.expect("a write");
        // Placing another unit forces the scheduler and the agent to reconcile.
        launch(&client, "c.service", PLAIN_UNIT).await;
        until("a third unit", async || machine.is_active("c.service")).await;
        let everything = DeleteOptions { recursive: true, ..Default::default() };
        client.delete("/muster/units", &everything).await.expect("a removal");
        let since = Instant::now();
        until("the observation period", async || since.elapsed() > Duration::from_secs(1)).await;
        let calls = machine.systemd.calls();
        assert!(!calls.iter().any(|call| call.starts_with("stop")), "{calls:?}");
    });
}

#[test]
fn bad_units_block_no_others_and_manual_stop_is_kept() {
    with_machine(async |_etcd, machine, client| {
        machine.systemd.block_jobs(&name("hangs.service"));
        machine.systemd.fail_start(&name("fails.service"));
        machine.systemd.refuse_start(&name("refused.service"), "Unit has a bad setting.");
        for unit in ["fails.service", "hangs.service", "refused.service", "works.service"] {
            launch(&client, unit, PLAIN_UNIT).await;
        }
        until("the unit that works", async || machine.is_active("works.service")).await;
        until("the failure", async || {
            state(&client, "m1", "fails.service")
                .await
                .is_some_and(|s| s.active.is_failed() && s.unit_generation == 1)
        })
        .await;
        until("the refusal", async || {
            let refused = state(&client, "m1", "refused.service").await;
            refused.is_some_and(|state| state.error.contains("bad setting") && state.unit_generation == 1)
        })
        .await;
        assert!(!machine.is_active("hangs.service"));
        machine.systemd.unblock_jobs();
        until("the unit that hung", async || machine.is_active("hangs.service")).await;

        machine.systemd.set_active_state(&name("works.service"), "inactive");
        until("the manual stop to be reported", async || {
            state(&client, "m1", "works.service").await.is_some_and(|state| state.active.is_inactive())
        })
        .await;
        put_unit(&client, "works.service", PLAIN_UNIT, DesiredUnitState::Launched, 2).await;
        until("the unit to restart on request", async || machine.is_active("works.service")).await;
        let starts = machine.systemd.calls().iter().filter(|call| *call == "start works.service").count();
        assert_eq!(starts, 2);
    });
}

#[test]
fn duplicate_machine_id_is_rejected_and_recorded() {
    with_etcd(async |etcd| {
        let mut one = Machine::with_short_ttl("twin");
        one.start_agent(&etcd);
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the first machine's unit", async || {
            state(&client, "twin", "a.service").await.is_some_and(|state| state.active.is_running())
        })
        .await;
        let before = read_presence(&client, "twin").await.expect("the first");
        // Repeat, so that the outcome cannot depend on timing.
        for round in 0..3 {
            let mut two = Machine { boot_id: format!("another-{round}"), ..Machine::with_short_ttl("twin") };
            two.start_agent(&etcd);
            let (_, task) = two.agent.take().expect("an agent");
            let ended =
                tokio::time::timeout(WAIT_TIMEOUT, task).await.expect("completion").expect("no panic");
            let error = ended.expect_err("a refusal");
            std::assert_matches!(error, AgentError::Duplicate(_));
            assert!(error.to_string().contains("in use by the running machine twin"), "{error}");
            assert_eq!(two.systemd.calls(), Vec::<String>::new());
            let note = format!("/muster/refused/twin/another-{round}");
            assert_eq!(read::<RefusedMachineRecord>(&client, &note).await.expect("a note").hostname, "twin");
        }
        assert_eq!(read_presence(&client, "twin").await.expect("the first"), before);
        assert!(one.is_active("a.service"));
    });
}

#[test]
fn reboot_within_presence_ttl_is_not_a_duplicate() {
    with_etcd(async |etcd| {
        let (client, mut machine) = (client(&etcd), Machine::with_short_ttl("m1"));
        machine.start_agent(&etcd);
        until("the machine", async || read_presence(&client, "m1").await.is_some()).await;
        machine.kill_agent();
        machine.boot_id = "the-next-boot".into();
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
fn partitioned_agent_exits_if_its_id_was_taken() {
    with_etcd(async |etcd| {
        let relay = Relay::start(&etcd.url(), |_| RelayAction::Forward);
        let mut one = Machine::with_short_ttl("twin");
        one.start_agent_at(&relay.url);
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the first machine's unit", async || one.is_active("a.service")).await;
        relay.cut();
        until("the end of its presence", async || read_presence(&client, "twin").await.is_none()).await;
        let mut two = Machine { boot_id: "another".into(), ..Machine::with_short_ttl("twin") };
        two.start_agent(&etcd);
        until("the second", async || {
            read_presence(&client, "twin").await.is_some_and(|(boot_id, _)| boot_id == "another")
        })
        .await;
        // The first machine sees this assignment when it reconnects, but must leave it to the second.
        one.systemd.clear_calls();
        launch(&client, "b.service", PLAIN_UNIT).await;
        until("the second machine's unit", async || two.is_active("b.service")).await;
        relay.heal();
        let (_, task) = one.agent.take().expect("an agent");
        let ended = tokio::time::timeout(WAIT_TIMEOUT, task).await.expect("completion").expect("no panic");
        std::assert_matches!(ended, Err(AgentError::Duplicate(_)));
        assert_eq!(one.systemd.calls(), Vec::<String>::new());
        assert!(one.is_active("a.service"), "its units must keep running");
        let info: MachineInfo = read(&client, "/muster/machines/twin/info").await.expect("the second");
        assert_eq!((info.boot_id.as_str(), info.agent_stopped), ("another", false));
        two.stop_agent().await.expect("the second goes on");
    });
}

#[test]
fn presence_survives_slow_state_publishing() {
    with_etcd(async |etcd| {
        let slow = Relay::start(&etcd.url(), |line| match line {
            line if line.starts_with("PUT") && line.contains("/units/") => {
                RelayAction::Delay(Duration::from_millis(300))
            }
            _ => RelayAction::Forward,
        });
        let mut machine = Machine::with_short_ttl("m1");
        machine.start_agent_at(&slow.url);
        let client = client(&etcd);
        until("the machine", async || read_presence(&client, "m1").await.is_some()).await;
        let (_, created) = read_presence(&client, "m1").await.expect("the machine");
        // Publishing these states sequentially would take five presence TTLs.
        let units: Vec<String> = (0..100).map(|n| format!("u{n}.service")).collect();
        for unit in &units {
            launch(&client, unit, PLAIN_UNIT).await;
        }
        until("all states", async || {
            let all = GetOptions::linearizable();
            let states = client.get("/muster/machines/m1/units", &all).await;
            let active =
                |node: &KeyNode| node.value.as_deref().is_some_and(|v| v.contains("\"active\":\"active\""));
            states.is_ok_and(|states| states.node.nodes.iter().filter(|node| active(node)).count() == 100)
        })
        .await;
        assert_eq!(
            read_presence(&client, "m1").await.expect("the machine").1,
            created,
            "it was never absent"
        );
    });
}

#[test]
fn local_and_reserved_unit_names_are_refused() {
    with_machine(async |_etcd, machine, client| {
        let (id, fragment) = ("host.service".into(), "/usr/lib/systemd/system/host.service".into());
        let origin =
            UnitLookupResult { id, load: "loaded".into(), fragment_path: fragment, active: "active".into() };
        machine.systemd.add_host_unit(&name("host.service"), origin);
        for (unit, reason) in [
            (
                "host.service",
                "a local unit with the same name is loaded (/usr/lib/systemd/system/host.service)",
            ),
            // The agent rejects reserved names even if the record bypassed the CLI.
            ("dbus.service", "it belongs to an essential system unit"),
        ] {
            launch(&client, unit, PLAIN_UNIT).await;
            until("the refusal", async || {
                let refused = state(&client, "m1", unit).await;
                refused.is_some_and(|s| s.refused && s.unit_generation == 1 && s.error.contains(reason))
            })
            .await;
            client
                .delete(&format!("/muster/units/{unit}"), &DeleteOptions::default())
                .await
                .expect("a removal");
            until("the unit state to be deleted", async || state(&client, "m1", unit).await.is_none()).await;
        }
        assert_eq!(machine.systemd.calls(), Vec::<String>::new());
        assert!(!machine.disk.path().join("run/units/host.service").exists());
        assert!(!machine.disk.path().join("systemd/host.service.d").exists());
    });
}

#[test]
fn failed_daemon_reload_is_reported_and_retried() {
    with_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the unit", async || machine.is_active("a.service")).await;
        machine.systemd.clear_calls();
        machine.systemd.set_daemon_reload_error(Some("no space in /run"));
        put_unit(&client, "a.service", CONFLICTING_UNIT, DesiredUnitState::Launched, 2).await;
        until("the failure", async || {
            state(&client, "m1", "a.service").await.is_some_and(|state| {
                state.error.contains("daemon-reload failed") && state.error.contains("no space in /run")
            })
        })
        .await;
        launch(&client, "b.service", PLAIN_UNIT).await;
        until("another unit", async || machine.is_active("b.service")).await;
        assert!(!machine.systemd.calls().contains(&"start a.service".into()), "it has the old text");
        machine.systemd.set_daemon_reload_error(None);
        until("the new text", async || {
            let state = state(&client, "m1", "a.service").await;
            state.is_some_and(|s| s.active.is_running() && s.unit_generation == 2 && s.error.is_empty())
        })
        .await;

        // A removed unit keeps its state record until systemd has unloaded it.
        machine.systemd.keep_loaded(&name("a.service"));
        machine.systemd.set_daemon_reload_error(Some("no space in /run"));
        client.delete("/muster/units/a.service", &DeleteOptions::default()).await.expect("a removal");
        until("the failure", async || {
            state(&client, "m1", "a.service").await.is_some_and(|s| s.error.contains("no space in /run"))
        })
        .await;
        machine.systemd.set_daemon_reload_error(None);
        until("the unit state to be deleted", async || state(&client, "m1", "a.service").await.is_none())
            .await;
    });
}

#[test]
fn name_conflicts_are_rechecked_after_daemon_reload() {
    with_machine(async |_etcd, machine, client| {
        let directory = machine.disk.path().join("lib");
        std::fs::create_dir(&directory).expect("create a directory");
        let file = directory.join("web.service");
        std::fs::write(&file, PLAIN_UNIT).expect("a file");
        machine.systemd.set_unit_path(&[directory]);
        launch(&client, "web.service", PLAIN_UNIT).await;
        until("the refusal", async || {
            let refused = state(&client, "m1", "web.service").await;
            refused.is_some_and(|s| {
                s.refused && s.error.contains(&format!("it conflicts with the local file {}", file.display()))
            })
        })
        .await;
        std::fs::remove_file(&file).expect("the file is there");
        Systemd::new(machine.systemd.clone()).reload().await.expect("the reload succeeds");
        until("the unit", async || machine.is_active("web.service")).await;

        // A name that was free is also checked again.
        let (text, record) = (format!("{PLAIN_UNIT}# late\n"), model::unit_record_key(&name("late.service")));
        put_unit(&client, "late.service", &text, DesiredUnitState::Inactive, 1).await;
        let key = model::unit_file_key(&unitfile::hash(&text));
        client.delete(&key, &DeleteOptions::default()).await.expect("a removal");
        let mut wanted: UnitRecord = read(&client, &record).await.expect("a record");
        (wanted.desired, wanted.generation) = (DesiredUnitState::Launched, 2);
        let put = |value: String| PutOptions { value: Some(value), ..Default::default() };
        client.put(&record, &put(serde_json::to_string(&wanted).expect("a record"))).await.expect("a record");
        until("the agent to report the missing unit file", async || {
            state(&client, "m1", "late.service").await.is_some_and(|s| s.error.contains("not in the store"))
        })
        .await;
        let (id, fragment) = ("late.service".into(), "/etc/systemd/system/late.service".into());
        let origin =
            UnitLookupResult { id, load: "loaded".into(), fragment_path: fragment, active: "active".into() };
        machine.systemd.add_host_unit(&name("late.service"), origin);
        Systemd::new(machine.systemd.clone()).reload().await.expect("the reload succeeds");
        client.put(&key, &put(text)).await.expect("a text");
        until("the refusal", async || state(&client, "m1", "late.service").await.is_some_and(|s| s.refused))
            .await;
        let calls = machine.systemd.calls();
        assert!(!calls.iter().any(|call| call.contains("late.service")), "{calls:?}");
    });
}

#[test]
fn local_unit_state_is_not_published_while_origin_is_unknown() {
    with_machine(async |_etcd, machine, client| {
        let (id, fragment) = ("host.service".into(), "/etc/systemd/system/host.service".into());
        let origin =
            UnitLookupResult { id, load: "loaded".into(), fragment_path: fragment, active: "active".into() };
        machine.systemd.add_host_unit(&name("host.service"), origin);
        machine.systemd.set_active_state(&name("host.service"), "active");
        machine.systemd.set_unit_lookup_error(Some("too busy"));
        launch(&client, "host.service", PLAIN_UNIT).await;
        let mut reported = None;
        until("the error to be reported", async || {
            reported = state(&client, "m1", "host.service").await;
            reported.is_some()
        })
        .await;
        let reported = reported.expect("the condition held");
        assert!(reported.error.contains("too busy"), "{reported:?}");
        assert_eq!(
            (reported.load.as_str(), reported.active.as_str(), reported.main_pid),
            ("not-found", "inactive", None)
        );
        machine.systemd.set_unit_lookup_error(None);
        until("the refusal", async || state(&client, "m1", "host.service").await.is_some_and(|s| s.refused))
            .await;
    });
}

#[test]
fn unit_not_found_starts_after_daemon_reload() {
    with_machine(async |_etcd, machine, client| {
        machine.systemd.hide_unit_until_reload(&name("a.service"));
        machine.systemd.set_daemon_reload_error(Some("no space in /run"));
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the failure", async || {
            let state = state(&client, "m1", "a.service").await;
            state.is_some_and(|s| s.error.contains("daemon-reload failed: ") && s.unit_generation == 0)
        })
        .await;
        machine.systemd.set_daemon_reload_error(None);
        until("the unit", async || {
            let state = state(&client, "m1", "a.service").await;
            state.is_some_and(|s| s.active.is_running() && s.unit_generation == 1 && s.error.is_empty())
        })
        .await;
    });
}

#[test]
fn the_state_left_by_a_late_start_check_is_deleted() {
    with_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the agent", async || machine.is_active("a.service")).await;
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
