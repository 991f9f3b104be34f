//! What fleet's users complained about, each as a test that fleet would fail. Those about sessions over SSH, resources and reboots are elsewhere.

use crate::common;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use common::machines::*;
use common::relay::{Act, Relay};
use muster::client::{DeleteOptions, GetOptions, KeyNode, PutOptions};
use muster::model::machine::MachineInfo;
use muster::model::unit::DesiredUnitState;
use muster::model::{self, BALANCE_REQUEST};

/// 7: restarting or reconfiguring fleetd killed all units of its host (fleet#1086, #1470).
#[test]
fn a_restarted_agent_adopts_what_runs() {
    with_a_machine(async |etcd, mut machine, client| {
        launch(&client, "a.service", PLAIN).await;
        until("the unit", async || machine.active("a.service")).await;
        until("its state", async || state(&client, "m1", "a.service").await.is_some_and(|s| s.request == 1))
            .await;
        let before = machine.systemd.get(&name("a.service"));

        machine.stop_agent().await.expect("an orderly end");
        let info: MachineInfo = read(&client, "/muster/machines/m1/info").await.expect("still present");
        assert!(info.agent_stopped);
        machine.systemd.clear_calls();
        machine.start_agent(&etcd);
        until("the agent", async || {
            read::<MachineInfo>(&client, "/muster/machines/m1/info")
                .await
                .is_some_and(|info| !info.agent_stopped)
        })
        .await;
        // A second unit shows that the agent has looked at everything.
        launch(&client, "b.service", PLAIN).await;
        until("another unit", async || machine.active("b.service")).await;
        assert_eq!(machine.systemd.get(&name("a.service")), before);
        let calls = machine.systemd.calls();
        assert!(!calls.iter().any(|call| call.contains("a.service")), "{calls:?}");
    });
}

/// 1 and 3: an etcd that did not answer looked like the death of every machine, and stopped or moved what ran well (fleet#1289, #1145, #746).
#[test]
fn a_store_that_is_away_longer_than_the_ttl_moves_and_stops_nothing() {
    in_a_cluster(async |mut etcd| {
        let mut machines = ["m1", "m2"].map(Machine::new);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let units = ["a.service", "b.service", "c.service"];
        for unit in units {
            launch(&client(&etcd), unit, PLAIN).await;
        }
        let homes = |machines: &[Machine]| -> BTreeMap<&str, Vec<Option<u32>>> {
            let pid =
                |unit: &str, machine: &Machine| machine.systemd.get(&name(unit)).and_then(|s| s.main_pid);
            units.iter().map(|unit| (*unit, machines.iter().map(|m| pid(unit, m)).collect())).collect()
        };
        until("three units", async || units.iter().all(|unit| machines.iter().any(|m| m.active(unit)))).await;
        let before = homes(&machines);

        etcd.kill();
        let away = Instant::now();
        until("an outage longer than the TTL", async || away.elapsed() > TTL * 2).await;
        assert_eq!(homes(&machines), before);
        etcd.restart();
        let client = client(&etcd);
        until("both machines", async || {
            let mut present = 0;
            for machine in ["m1", "m2"] {
                let info = read::<MachineInfo>(&client, &format!("/muster/machines/{machine}/info")).await;
                present += usize::from(info.is_some());
            }
            present == 2
        })
        .await;
        launch(&client, "late.service", PLAIN).await;
        until("work goes on", async || machines.iter().any(|machine| machine.active("late.service"))).await;
        let back = Instant::now();
        until("time enough to bury the living", async || back.elapsed() > TTL + Duration::from_secs(1)).await;
        assert_eq!(homes(&machines), before);
    });
}

/// 11: destroyed units were listed still, and their files stayed in etcd (fleet#1627, #1290).
#[test]
fn stopped_means_loaded_and_destroyed_means_gone() {
    with_a_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN).await;
        until("the unit", async || machine.active("a.service")).await;
        let file = machine.disk.path().join("run/units/a.service");
        let drop_in = machine.disk.path().join("systemd/a.service.d/50-muster.conf");
        let token = std::fs::read_to_string(&drop_in).expect("a drop-in");
        let generation = schedule(&client, "a.service").await.expect("a placement").generation;
        assert!(token.contains(&format!("MUSTER_GENERATION={generation}\n")), "{token}");

        want(&client, "a.service", PLAIN, DesiredUnitState::Loaded, 2).await;
        until("the stop", async || state(&client, "m1", "a.service").await.is_some_and(|s| s.request == 2))
            .await;
        assert!(!machine.active("a.service") && file.exists());

        client.delete("/muster/units/a.service", &DeleteOptions::default()).await.expect("a removal");
        until("the end of it", async || !file.exists() && !drop_in.exists()).await;
        until("silence about it", async || state(&client, "m1", "a.service").await.is_none()).await;
        assert!(schedule(&client, "a.service").await.is_none());

        // A unit of the same name has a greater token, although nothing is left of the old one.
        launch(&client, "a.service", PLAIN).await;
        until("the unit again", async || machine.active("a.service")).await;
        assert!(schedule(&client, "a.service").await.expect("a placement").generation > generation);
    });
}

/// 2: when a machine was back, its units were stopped at once, before they ran elsewhere (fleet#1690, #440).
#[test]
fn after_a_partition_the_old_copy_goes_only_once_the_new_one_runs() {
    in_a_cluster(async |etcd| {
        let way = Relay::start(&etcd.url(), |_| Act::Pass);
        let [mut one, mut two] = ["m1", "m2"].map(Machine::new);
        one.start_agent_at(&way.url);
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN).await;
        until("the unit", async || one.active("a.service")).await;
        two.start_agent(&etcd);
        two.systemd.block_jobs(&name("a.service"));
        way.cut();
        until("its start elsewhere", async || two.systemd.calls().contains(&"start a.service".into())).await;
        way.heal();
        until("the machine to be back", async || state(&client, "m1", "a.service").await.is_some()).await;
        let since = Instant::now();
        until("time to do harm", async || since.elapsed() > Duration::from_secs(1)).await;
        assert!(one.active("a.service"), "nobody else has it yet");
        two.systemd.unblock_jobs();
        until("the change", async || two.active("a.service") && !one.active("a.service")).await;
    });
}

/// 5: a machine that joined or came back stayed empty (fleet#1023, #922).
#[test]
fn a_machine_that_joins_gets_its_share_when_somebody_asks() {
    in_a_cluster(async |etcd| {
        let [mut one, mut two] = ["m1", "m2"].map(Machine::new);
        one.start_agent(&etcd);
        let client = client(&etcd);
        let units = ["a.service", "b.service", "c.service", "d.service"];
        for unit in units {
            launch(&client, unit, PLAIN).await;
        }
        until("all units", async || units.iter().all(|unit| one.active(unit))).await;
        two.start_agent(&etcd);
        let ask = PutOptions { value: Some("{}".into()), ..Default::default() };
        client.put(BALANCE_REQUEST, &ask).await.expect("a request");
        let count = |machine: &Machine| units.iter().filter(|unit| machine.active(unit)).count();
        until("both to have as many", async || (count(&one), count(&two)) == (2, 2)).await;
        until("an answer", async || client.get(BALANCE_REQUEST, &GetOptions::linearizable()).await.is_err())
            .await;
    });
}

/// 6: a unit could be changed only by destroying it (fleet#760, #960).
#[test]
fn a_unit_gets_another_text_where_it_is() {
    in_a_cluster(async |etcd| {
        let mut machines = ["m1", "m2"].map(Machine::new);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN).await;
        until("the unit", async || machines.iter().any(|machine| machine.active("a.service"))).await;
        let home = machines.iter().position(|machine| machine.active("a.service")).expect("a machine");
        let placed = schedule(&client, "a.service").await.expect("a placement");
        want(&client, "a.service", "[Service]\nExecStart=/bin/sleep 1d\n", DesiredUnitState::Launched, 2)
            .await;
        until("the new text", async || {
            let state = state(&client, &machines[home].name, "a.service").await;
            state.is_some_and(|state| state.request == 2 && state.active == "active")
        })
        .await;
        let text = std::fs::read_to_string(machines[home].disk.path().join("run/units/a.service"));
        assert!(text.expect("a file").contains("sleep 1d"));
        assert_eq!(schedule(&client, "a.service").await.expect("a placement"), placed);
    });
}

/// 8: a unit that nothing could satisfy waited without a word (fleet#559, #1364).
#[test]
fn what_no_machine_can_run_says_why_at_once() {
    with_a_machine(async |_etcd, _machine, client| {
        until("the machine", async || present(&client, "m1").await.is_some()).await;
        launch(&client, "a.service", "[Service]\nExecStart=/x\n[X-Fleet]\nMachineMetadata=disk=ssd\n").await;
        until("a reason", async || {
            schedule(&client, "a.service").await.is_some_and(|record| record.reason.contains("disk=ssd"))
        })
        .await;
    });
}

/// How many units are said to be active below a node.
fn active(node: &KeyNode) -> usize {
    let here = node.value.as_deref().is_some_and(|value| value.contains(r#""active":"active""#));
    usize::from(here) + node.nodes.iter().map(active).sum::<usize>()
}

/// 9: a few hundred units kept etcd and all agents busy (fleet#1448, #1163, #1119).
#[test]
fn units_that_only_run_are_written_of_by_nobody() {
    in_a_cluster(async |etcd| {
        let mut machines = ["m1", "m2", "m3"].map(Machine::new);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        for number in 0..150 {
            launch(&client, &format!("u{number}.service"), PLAIN).await;
        }
        let states = async || {
            let all = GetOptions { recursive: true, ..GetOptions::linearizable() };
            let answer = client.get(model::MACHINES, &all).await.expect("machines");
            (active(&answer.node), answer.index)
        };
        until("all units", async || states().await.0 == 150).await;
        let index = async || states().await.1;
        // What came of the last ones is written still.
        until("rest", async || {
            let before = index().await;
            tokio::time::sleep(Duration::from_millis(500)).await;
            index().await - before < 10
        })
        .await;
        let (began, before) = (Instant::now(), index().await);
        until("some time", async || began.elapsed() > Duration::from_secs(4)).await;
        // Three machines refresh their presence each second, and one its lease every 0.7 s.
        let (writes, seconds) = (index().await - before, began.elapsed().as_secs_f64());
        assert!((writes as f64) < 8.0 * seconds, "{writes} writes in {seconds:.1} s");
    });
}

/// 12: units were started before systemd knew the files of all, and files taken away while the unit was stopping (fleet#997, #1158, #1000).
#[test]
fn files_are_there_before_the_first_start_and_until_the_stop_is_over() {
    with_a_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN).await;
        until("the unit", async || machine.active("a.service")).await;
        let calls = machine.systemd.calls();
        let at = |call: &str| calls.iter().position(|known| known.starts_with(call));
        assert!(at("link").expect("a link") < at("start a.service").expect("a start"), "{calls:?}");
        let file = machine.disk.path().join("run/units/a.service");
        machine.systemd.block_jobs(&name("a.service"));
        client.delete("/muster/units/a.service", &DeleteOptions::default()).await.expect("a removal");
        until("the stop", async || machine.systemd.calls().contains(&"stop a.service".into())).await;
        let since = Instant::now();
        until("time to do harm", async || since.elapsed() > Duration::from_millis(500)).await;
        assert!(file.exists() && !machine.systemd.calls().iter().any(|call| call.starts_with("unlink")));
        machine.systemd.unblock_jobs();
        until("the end of it", async || !file.exists()).await;
    });
}

/// 13: what had failed neither moved nor was given up (fleet#1103, #304).
#[test]
fn a_unit_that_fails_on_one_machine_runs_on_another() {
    in_a_cluster(async |etcd| {
        let mut machines = ["m1", "m2"].map(Machine::new);
        machines[0].systemd.fail_start(&name("a.service"));
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        launch(&client, "a.service", &format!("{PLAIN}[X-Muster]\nOnFailure=move\n")).await;
        until("the unit elsewhere", async || machines[1].active("a.service")).await;
        assert!(!machines[0].active("a.service"));
        // And one that does not ask for it is left as it is.
        for machine in &machines {
            machine.systemd.fail_start(&name("b.service"));
        }
        launch(&client, "b.service", PLAIN).await;
        until("the failure", async || schedule(&client, "b.service").await.is_some()).await;
        let since = Instant::now();
        until("time for another try", async || since.elapsed() > Duration::from_millis(2500)).await;
        let starts = machines.iter().flat_map(|machine| machine.systemd.calls());
        assert_eq!(starts.filter(|call| call == "start b.service").count(), 1);
    });
}
