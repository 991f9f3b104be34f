//! Regression tests for problems that fleet's users reported. SSH, resources and reboots are covered elsewhere.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_client::{DeleteOptions, GetOptions, KeyNode, PutOptions};
use muster_model::records::machine::MachineInfo;
use muster_model::records::unit::DesiredUnitState;
use muster_model::{self as model, REBALANCE_REQUEST_KEY};

use crate::common;
use common::machines::*;
use common::relay::{Relay, RelayAction};

/// Restarting or reconfiguring fleetd killed all units on its host (fleet#1086, #1470).
#[test]
fn restarted_agent_adopts_running_units() {
    with_machine(async |etcd, mut machine, client| {
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the unit", async || machine.is_active("a.service")).await;
        until("its state", async || {
            state(&client, "m1", "a.service").await.is_some_and(|s| s.unit_generation == 1)
        })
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
        // Starting a second unit proves that the agent has reconciled.
        launch(&client, "b.service", PLAIN_UNIT).await;
        until("another unit", async || machine.is_active("b.service")).await;
        assert_eq!(machine.systemd.get(&name("a.service")), before);
        let calls = machine.systemd.calls();
        assert!(!calls.iter().any(|call| call.contains("a.service")), "{calls:?}");
    });
}

/// fleet treated an etcd outage as the loss of every machine, and stopped or moved healthy units (fleet#1289, #1145,
/// #746).
#[test]
fn store_outage_longer_than_ttl_moves_and_stops_no_unit() {
    with_etcd(async |mut etcd| {
        let mut machines = ["m1", "m2"].map(Machine::with_short_ttl);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let units = ["a.service", "b.service", "c.service"];
        for unit in units {
            launch(&client(&etcd), unit, PLAIN_UNIT).await;
        }
        let pids = |machines: &[Machine]| -> BTreeMap<&str, Vec<Option<u32>>> {
            let pid =
                |unit: &str, machine: &Machine| machine.systemd.get(&name(unit)).and_then(|s| s.main_pid);
            units.iter().map(|unit| (*unit, machines.iter().map(|m| pid(unit, m)).collect())).collect()
        };
        until("three units", async || units.iter().all(|unit| machines.iter().any(|m| m.is_active(unit))))
            .await;
        let before = pids(&machines);

        etcd.kill();
        let outage_start = Instant::now();
        until("an outage longer than the TTL", async || outage_start.elapsed() > PRESENCE_TTL * 2).await;
        assert_eq!(pids(&machines), before);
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
        launch(&client, "late.service", PLAIN_UNIT).await;
        until("a new unit to start", async || {
            machines.iter().any(|machine| machine.is_active("late.service"))
        })
        .await;
        let outage_end = Instant::now();
        until("the presence TTL to pass", async || {
            outage_end.elapsed() > PRESENCE_TTL + Duration::from_secs(1)
        })
        .await;
        assert_eq!(pids(&machines), before);
    });
}

/// fleet kept listing destroyed units and left their files in etcd (fleet#1627, #1290).
#[test]
fn stop_keeps_unit_loaded_and_destroy_removes_it() {
    with_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the unit", async || machine.is_active("a.service")).await;
        let file = machine.disk.path().join("run/units/a.service");
        let drop_in = machine.disk.path().join("systemd/a.service.d/50-muster.conf");
        let token = std::fs::read_to_string(&drop_in).expect("a drop-in");
        let generation = read_placement(&client, "a.service").await.expect("a placement").generation;
        assert!(token.contains(&format!("MUSTER_GENERATION={generation}\n")), "{token}");

        put_unit(&client, "a.service", PLAIN_UNIT, DesiredUnitState::Loaded, 2).await;
        until("the stop", async || {
            state(&client, "m1", "a.service").await.is_some_and(|s| s.unit_generation == 2)
        })
        .await;
        assert!(!machine.is_active("a.service") && file.exists());

        client.delete("/muster/units/a.service", &DeleteOptions::default()).await.expect("a removal");
        until("the unit's files to be removed", async || !file.exists() && !drop_in.exists()).await;
        until("the unit state to be deleted", async || state(&client, "m1", "a.service").await.is_none())
            .await;
        assert!(read_placement(&client, "a.service").await.is_none());

        // A recreated unit gets a higher fencing token, although no record of the old one remains.
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the unit again", async || machine.is_active("a.service")).await;
        assert!(read_placement(&client, "a.service").await.expect("a placement").generation > generation);
    });
}

/// fleet stopped the units of a returning machine before they ran elsewhere (fleet#1690, #440).
#[test]
fn old_copy_stops_after_partition_once_new_copy_runs() {
    with_etcd(async |etcd| {
        let relay = Relay::start(&etcd.url(), |_| RelayAction::Forward);
        let [mut one, mut two] = ["m1", "m2"].map(Machine::with_short_ttl);
        one.start_agent_at(&relay.url);
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the unit", async || one.is_active("a.service")).await;
        two.start_agent(&etcd);
        two.systemd.block_jobs(&name("a.service"));
        relay.cut();
        until("its start elsewhere", async || two.systemd.calls().contains(&"start a.service".into())).await;
        relay.heal();
        until("the machine to be back", async || state(&client, "m1", "a.service").await.is_some()).await;
        let since = Instant::now();
        until("the observation period", async || since.elapsed() > Duration::from_secs(1)).await;
        assert!(one.is_active("a.service"), "the old copy must run until the new one starts");
        two.systemd.unblock_jobs();
        until("the change", async || two.is_active("a.service") && !one.is_active("a.service")).await;
    });
}

/// In fleet, a new or returning machine stayed empty (fleet#1023, #922).
#[test]
fn rebalance_moves_units_to_new_machine() {
    with_etcd(async |etcd| {
        let [mut one, mut two] = ["m1", "m2"].map(Machine::new);
        one.start_agent(&etcd);
        let client = client(&etcd);
        let units = ["a.service", "b.service", "c.service", "d.service"];
        for unit in units {
            launch(&client, unit, PLAIN_UNIT).await;
        }
        until("all units", async || units.iter().all(|unit| one.is_active(unit))).await;
        two.start_agent(&etcd);
        // The scheduler must know m2 before the request. One pinned unit on each machine keeps the imbalance the same.
        for machine in [&one, &two] {
            let unit = format!("pinned-{}.service", machine.name);
            launch(&client, &unit, &format!("{PLAIN_UNIT}[X-Fleet]\nMachineID={}\n", machine.name)).await;
            until(&unit, async || machine.is_active(&unit)).await;
        }
        let request = PutOptions { value: Some("{}".into()), ..Default::default() };
        client.put(REBALANCE_REQUEST_KEY, &request).await.expect("a request");
        let count = |machine: &Machine| units.iter().filter(|unit| machine.is_active(unit)).count();
        until("balanced units", async || (count(&one), count(&two)) == (2, 2)).await;
        until("an answer", async || {
            client.get(REBALANCE_REQUEST_KEY, &GetOptions::linearizable()).await.is_err()
        })
        .await;
    });
}

/// In fleet, a unit could be changed only by destroying it (fleet#760, #960).
#[test]
fn unit_file_is_replaced_in_place() {
    with_etcd(async |etcd| {
        let mut machines = ["m1", "m2"].map(Machine::new);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the unit", async || machines.iter().any(|machine| machine.is_active("a.service"))).await;
        let host = machines.iter().position(|machine| machine.is_active("a.service")).expect("a machine");
        let placed = read_placement(&client, "a.service").await.expect("a placement");
        put_unit(&client, "a.service", "[Service]\nExecStart=/bin/sleep 1d\n", DesiredUnitState::Launched, 2)
            .await;
        until("the new text", async || {
            let state = state(&client, &machines[host].name, "a.service").await;
            state.is_some_and(|state| state.unit_generation == 2 && state.active.is_running())
        })
        .await;
        let text = std::fs::read_to_string(machines[host].disk.path().join("run/units/a.service"));
        assert!(text.expect("a file").contains("sleep 1d"));
        assert_eq!(read_placement(&client, "a.service").await.expect("a placement"), placed);
    });
}

/// fleet gave no reason why a unit could not be placed (fleet#559, #1364).
#[test]
fn unplaceable_unit_reports_reason() {
    with_machine(async |_etcd, _machine, client| {
        until("the machine", async || read_presence(&client, "m1").await.is_some()).await;
        launch(&client, "a.service", "[Service]\nExecStart=/x\n[X-Fleet]\nMachineMetadata=disk=ssd\n").await;
        until("a reason", async || {
            read_placement(&client, "a.service")
                .await
                .is_some_and(|record| record.reason.contains("disk=ssd"))
        })
        .await;
    });
}

/// Counts the active unit states under `node`.
fn count_active(node: &KeyNode) -> usize {
    let here = node.value.as_deref().is_some_and(|value| value.contains(r#""active":"active""#));
    usize::from(here) + node.nodes.iter().map(count_active).sum::<usize>()
}

/// In fleet, a few hundred units kept etcd and all agents busy (fleet#1448, #1163, #1119).
#[test]
fn idle_units_cause_no_store_writes() {
    with_etcd(async |etcd| {
        let mut machines = ["m1", "m2", "m3"].map(Machine::with_short_ttl);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        for number in 0..150 {
            launch(&client, &format!("u{number}.service"), PLAIN_UNIT).await;
        }
        let states = async || {
            let all = GetOptions { recursive: true, ..GetOptions::linearizable() };
            let response = client.get(model::MACHINES_DIR, &all).await.expect("machines");
            (count_active(&response.node), response.index)
        };
        until("all units", async || states().await.0 == 150).await;
        let index = async || states().await.1;
        // Wait for the remaining writes from the last starts.
        until("writes to settle", async || {
            let before = index().await;
            tokio::time::sleep(Duration::from_millis(500)).await;
            index().await - before < 10
        })
        .await;
        let (started, before) = (Instant::now(), index().await);
        until("the measurement period", async || started.elapsed() > Duration::from_secs(4)).await;
        // Three machines refresh their presence every 2 s, and one its lease.
        let (writes, seconds) = (index().await - before, started.elapsed().as_secs_f64());
        assert!((writes as f64) < 8.0 * seconds, "{writes} writes in {seconds:.1} s");
    });
}

/// fleet started units before all files were loaded, and removed files of units that were still stopping (fleet#997,
/// #1158, #1000).
#[test]
fn unit_file_exists_from_before_start_until_after_stop() {
    with_machine(async |_etcd, machine, client| {
        launch(&client, "a.service", PLAIN_UNIT).await;
        until("the unit", async || machine.is_active("a.service")).await;
        let calls = machine.systemd.calls();
        let at = |call: &str| calls.iter().position(|known| known.starts_with(call));
        assert!(at("link").expect("a link") < at("start a.service").expect("a start"), "{calls:?}");
        let file = machine.disk.path().join("run/units/a.service");
        machine.systemd.block_jobs(&name("a.service"));
        client.delete("/muster/units/a.service", &DeleteOptions::default()).await.expect("a removal");
        until("the stop", async || machine.systemd.calls().contains(&"stop a.service".into())).await;
        let since = Instant::now();
        until("the observation period", async || since.elapsed() > Duration::from_millis(500)).await;
        assert!(file.exists() && !machine.systemd.calls().iter().any(|call| call.starts_with("unlink")));
        machine.systemd.unblock_jobs();
        until("the unit's files to be removed", async || !file.exists()).await;
    });
}

/// fleet neither moved failed units nor gave up on them (fleet#1103, #304).
#[test]
fn on_failure_move_reschedules_failed_unit() {
    with_etcd(async |etcd| {
        let mut machines = ["m1", "m2"].map(Machine::new);
        machines[0].systemd.fail_start(&name("a.service"));
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let client = client(&etcd);
        launch(&client, "a.service", &format!("{PLAIN_UNIT}[X-Muster]\nOnFailure=move\n")).await;
        until("the unit elsewhere", async || machines[1].is_active("a.service")).await;
        assert!(!machines[0].is_active("a.service"));
        // A unit without `OnFailure=` is not retried.
        for machine in &machines {
            machine.systemd.fail_start(&name("b.service"));
        }
        launch(&client, "b.service", PLAIN_UNIT).await;
        until("the failure", async || read_placement(&client, "b.service").await.is_some()).await;
        let since = Instant::now();
        until("time for another try", async || since.elapsed() > Duration::from_millis(2500)).await;
        let starts = machines.iter().flat_map(|machine| machine.systemd.calls());
        assert_eq!(starts.filter(|call| call == "start b.service").count(), 1);
    });
}
