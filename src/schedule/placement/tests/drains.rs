//! The forecast of reboots, compared with a full plan for each machine.

use muster_model::options::ties::Ties;

use super::random::settled;
use super::*;
use crate::placement::drains::forecast_drains;

const MACHINES: [&str; 5] = ["m1", "m2", "m3", "m4", "m5"];

/// Returns the moves of a full plan for a drain of `id`, and carries them out.
fn drain_with_full_plan(cluster: &mut ClusterView, id: &MachineId) -> Vec<(UnitName, MachineId)> {
    cluster.machines.get_mut(id).unwrap().will_reboot = true;
    let mut moves = Vec::new();
    for action in plan(cluster) {
        if let PlacementAction::Place { unit, machine, .. } = action {
            cluster.placements.get_mut(&unit).unwrap().machine = Some(machine.clone());
            cluster.running.insert(unit.clone(), [machine.clone()].into());
            moves.push((unit, machine));
        }
    }
    cluster.machines.get_mut(id).unwrap().will_reboot = false;
    moves.sort();
    moves
}

fn running(mut all: ClusterView, options: Vec<(String, UnitOptions)>) -> ClusterView {
    for (name, options) in options {
        let record: UnitRecord =
            serde_json::from_str(r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#).unwrap();
        all.units.insert(unit(&name), UnitRecord { options, ..record });
    }
    all.expand_units();
    let mut all = settled(all);
    all.running = all
        .placements
        .iter()
        .map(|(unit, it)| (unit.clone(), it.machine.iter().cloned().collect()))
        .collect();
    all
}

#[test]
fn each_drain_starts_from_the_placements_that_the_earlier_ones_leave() {
    let mut all = cluster(&MACHINES);
    for id in ["m1", "m4"] {
        all.machines.get_mut(&machine(id)).unwrap().metadata.insert("role".into(), "db".into());
    }
    all.machines.get_mut(&machine("m5")).unwrap().cordon = true;
    let requires = |name| UnitOptions {
        ties: Ties { requires: vec![unit(name)], ..Ties::default() },
        ..UnitOptions::default()
    };
    let mut options = vec![
        ("db.service".into(), with_role("db")),
        ("pinned.service".into(), UnitOptions { machine_id: Some("m2".into()), ..UnitOptions::default() }),
        ("agent.service".into(), UnitOptions { global: true, ..UnitOptions::default() }),
        ("app.service".into(), requires("cache.service")),
        ("cache.service".into(), UnitOptions::default()),
        (
            "log.service".into(),
            UnitOptions { machine_of: vec![unit("web@1.service")], ..UnitOptions::default() },
        ),
    ];
    options.extend((1..=3).map(|number| (format!("web@{number}.service"), conflicts("web@*.service"))));
    options.extend((1..=12).map(|number| (format!("worker@{number}.service"), UnitOptions::default())));
    let mut all = running(all, options);
    all.running.insert(unit("agent.service"), MACHINES.map(machine).into());

    let ids = MACHINES.map(machine);
    let forecasts = forecast_drains(all.clone(), &ids.each_ref());
    for (id, forecast) in ids.iter().zip(&forecasts) {
        assert_eq!(forecast.moves, drain_with_full_plan(&mut all, id), "{id}");
        let stops: &[&str] =
            if id.as_str() == "m2" { &["agent.service", "pinned.service"] } else { &["agent.service"] };
        assert_eq!(Vec::from_iter(forecast.stops.iter().map(UnitName::as_str)), stops, "{id}");
    }
    assert!(forecasts[..4].iter().all(|it| it.moves.len() > 2), "{forecasts:?}");
}

#[test]
fn a_pending_unit_takes_the_machine_that_a_reboot_has_emptied() {
    let webs = ["web@1.service", "web@2.service"].map(|name| (name.to_string(), UnitOptions::default()));
    let all = running(cluster(&["m1", "m2"]), webs.into());
    let all = running(all, vec![("lone.service".into(), conflicts("web@*.service"))]);
    let forecasts = forecast_drains(all, &[&machine("m1"), &machine("m2")]);
    assert_eq!(forecasts[0].moves, [(unit("web@1.service"), machine("m2"))]);
    assert_eq!(forecasts[1].moves, []);
    assert_eq!(forecasts[1].stops, ["web@1.service", "web@2.service"].map(unit).into());
}
