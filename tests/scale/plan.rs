//! How long the engine takes to find out what is to be done, without a store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use muster::ids::{MachineId, UnitName};
use muster::model;
use muster::model::tree::VersionedValue;
use muster::model::unit::ScheduleRecord;
use muster::schedule::cluster::ClusterEntries;
use muster::schedule::incremental::IncrementalPlanner;
use muster::schedule::{ClusterState, MachineState, PlacementAction, plan};

use super::scenario::{record, unit};

fn id(number: usize) -> MachineId {
    super::site::name(number).parse().expect("an id")
}

/// Machines and units, none of which is placed.
fn empty(machines: usize) -> ClusterState {
    let mut cluster = ClusterState { may_declare_dead: true, ..ClusterState::default() };
    for number in 0..machines {
        let machine = MachineState { hostname: super::site::name(number), ..MachineState::default() };
        cluster.machines.insert(id(number), machine);
    }
    for number in 0..machines * 10 {
        cluster.units.insert(unit(number), record(&unit(number), "h"));
    }
    cluster
}

/// Does what a plan says, and has it run.
fn carry_out(cluster: &mut ClusterState, actions: Vec<PlacementAction>) {
    for action in actions {
        let PlacementAction::Place { unit, machine, reason } = action else { continue };
        let record = ScheduleRecord {
            machine: Some(machine.clone()),
            generation: 1,
            reason,
            since: String::new(),
            request: 1,
            finished: None,
            failures: Default::default(),
        };
        cluster.running.insert(unit.clone(), [machine].into());
        cluster.schedule.insert(unit, record);
    }
}

/// The median of some tries.
fn median(mut work: impl FnMut() -> Duration) -> Duration {
    let mut times: Vec<Duration> = (0..9).map(|_| work()).collect();
    times.sort();
    times[times.len() / 2]
}

fn time(cluster: &ClusterState) -> Duration {
    median(|| {
        let began = Instant::now();
        std::hint::black_box(plan(cluster));
        began.elapsed()
    })
}

/// What the store would have of this cluster, by folder: units, schedule and machines.
fn files(cluster: &ClusterState) -> [BTreeMap<String, VersionedValue>; 3] {
    let file = |value: String| VersionedValue { value, modified_index: 1 };
    fn text(record: &impl serde::Serialize) -> String {
        serde_json::to_string(record).expect("a record")
    }
    let units = cluster.units.iter().map(|(unit, record)| (model::unit_record_key(unit), file(text(record))));
    let schedule =
        cluster.schedule.iter().map(|(unit, record)| (model::placement_key(unit), file(text(record))));
    let info = |id: &MachineId| {
        let text = format!(r#"{{"id":"{id}","hostname":"{id}","boot_id":"b"}}"#);
        (model::machine_info_key(id), file(text))
    };
    let state = |(unit, machines): (&UnitName, &BTreeSet<MachineId>)| {
        let text =
            r#"{"load":"loaded","active":"active","sub":"running","hash":"h","generation":1,"request":1}"#;
        machines.iter().map(|id| (model::unit_state_key(id, unit), file(text.into()))).collect::<Vec<_>>()
    };
    let machines = cluster.machines.keys().map(info).chain(cluster.running.iter().flat_map(state));
    [units.collect(), schedule.collect(), machines.collect()]
}

/// How long it takes to read what has changed and to find out what follows, when somebody wants a unit more.
fn one_more(cluster: &ClusterState) -> Duration {
    let [mut units, schedule, machines] = files(cluster);
    let nothing = BTreeMap::new();
    fn trees<'a>(
        all: [&'a BTreeMap<String, VersionedValue>; 3],
        nothing: &'a BTreeMap<String, VersionedValue>,
    ) -> ClusterEntries<'a> {
        let [units, schedule, machines] = all;
        ClusterEntries {
            units,
            schedule,
            machines,
            settings: nothing,
            assignments: nothing,
            reboots: nothing,
        }
    }
    let (mut kept, mut complaints) = ClusterState::read(&trees([&units, &schedule, &machines], &nothing));
    kept.may_declare_dead = true;
    let mut calm = IncrementalPlanner::new(&kept).expect("it is at rest");
    let mut number = cluster.units.len();
    median(|| {
        number += 1;
        let new = unit(number);
        let value = serde_json::to_string(&record(&new, "h")).expect("a record");
        units.insert(model::unit_record_key(&new), VersionedValue { value, modified_index: 2 });
        let began = Instant::now();
        kept.reread_units(
            &trees([&units, &schedule, &machines], &nothing),
            &[(new.clone(), BTreeSet::new())].into(),
            &mut complaints,
        );
        let actions = calm.plan_changes(&kept, [&new].into_iter()).expect("nothing more follows");
        let time = began.elapsed();
        assert!(matches!(actions.as_slice(), [PlacementAction::Place { .. }]), "{actions:?}");
        time
    })
}

/// Prints a line for this many machines with ten units each.
pub fn measure(machines: usize) {
    let mut cluster = empty(machines);
    let scratch = time(&cluster);
    let actions = plan(&cluster);
    carry_out(&mut cluster, actions);
    let one = one_more(&cluster);
    let mut torn = cluster.clone();
    for number in machines - (machines / 10).max(1)..machines {
        torn.machines.remove(&id(number));
    }
    let loss = time(&torn);
    println!(
        "plan, {machines} machines, {} units: from scratch {:.1} ms, after one change {:.2} ms, a tenth of the machines lost {:.1} ms",
        machines * 10,
        scratch.as_secs_f64() * 1e3,
        one.as_secs_f64() * 1e3,
        loss.as_secs_f64() * 1e3,
    );
}
